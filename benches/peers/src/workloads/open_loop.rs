//! W3 and W5: sends at a fixed rate, and in W5 a failover.
//!
//! Latency counts from the time at which a message was due, so a stall counts for every message that it delays.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{DELIVERY_TIMEOUT, SETTLE_TIME, attach_consumers, create_inboxes, open_producers};
use crate::ledger::{Latency, Ledger, Sink};
use crate::meter::Meter;
use crate::options::{Options, Workload};
use crate::target::{Producer, RECONNECT_DELAY, Recovery, Target};

/// The number of producers. Each sends to an inbox of its own.
const PAIRS: usize = 16;
const MAX_IN_FLIGHT: usize = 512;
/// After an error, a producer sends one message per interval until a publish ack arrives.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// A message without a publish ack is resent after this long, unless the client library resends it.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits connecting, and queueing a message in the client.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Producers give up this long after the last message was due.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
struct Message {
    id: u64,
    due: Duration,
}

pub async fn run(target: &Arc<dyn Target>, options: &Options) -> Result<Value> {
    let inboxes = create_inboxes(&**target, PAIRS).await?;
    let messages = options.messages.min(options.rate * options.duration.as_secs());
    let ledger = Ledger::new(messages, options.payload_bytes);
    let (_consumers, sinks) = attach_consumers(&**target, PAIRS, &inboxes, &ledger).await?;
    let producers = open_producers(&**target, PAIRS, &inboxes).await?;
    sleep(SETTLE_TIME).await;

    let meter = Meter::start(target.cluster().pids());
    let deadline = Instant::now() + options.duration + RETRY_TIMEOUT;
    let mut tasks = Vec::new();
    for (index, (producer, schedule)) in producers.into_iter().zip(pace(messages, options.rate, &ledger)).enumerate() {
        let task = Task {
            target: Arc::clone(target),
            ledger: Arc::clone(&ledger),
            inbox: inboxes[index].clone(),
            server: index,
            recovery: producer.recovery(),
            producer: Some(producer),
            connection: 0,
            queue: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
            is_probing: false,
            next_attempt: Instant::now(),
            last_ack: ledger.now(),
            outcome: Outcome::default(),
        };
        tasks.push(tokio::spawn(task.run(schedule, deadline)));
    }
    let is_failover = options.workload == Workload::Failover;
    if is_failover {
        sleep(options.duration / 3).await;
        target.cluster().kill(target.leader(&inboxes).await.context("cannot find the leader")?);
        if target.cluster().pids().is_empty() {
            // A single server has no failover, so it is restarted.
            sleep(Duration::from_secs(1)).await;
            target.cluster().start().await?;
        }
    }
    let mut all = Outcome::default();
    for task in tasks {
        let outcome = task.await?;
        all.acked.extend(outcome.acked);
        all.latency.merge(&outcome.latency);
        all.longest_pause = all.longest_pause.max(outcome.longest_pause);
        all.retries += outcome.retries;
    }
    let usage = meter.stop();
    if is_failover {
        // A message counts as lost only if it is still missing with all servers running. The pause lets duplicates
        // arrive.
        target.cluster().start().await?;
        sleep(Duration::from_secs(3)).await;
    }
    ledger.wait_for_count(all.acked.len() as u64, DELIVERY_TIMEOUT).await;
    Ok(json!({
        "publish_acks": all.acked.len(),
        "publish_ack_latency": all.latency.json(),
        "delivery_latency": Sink::latency(&sinks).json(),
        "longest_pause_s": all.longest_pause.as_secs_f64(),
        "retries": all.retries,
        "send_errors": messages - all.acked.len() as u64,
        "lost": all.acked.iter().filter(|&&id| !ledger.is_delivered(id)).count(),
        "duplicates": ledger.duplicates(),
        "usage": usage.json(),
    }))
}

/// Hands each message to the next producer when it is due. This uses a thread, because tokio's timers have a
/// resolution of 1 ms.
fn pace(messages: u64, rate: u64, ledger: &Arc<Ledger>) -> Vec<UnboundedReceiver<Message>> {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..PAIRS).map(|_| unbounded_channel()).unzip();
    let ledger = Arc::clone(ledger);
    std::thread::spawn(move || {
        // SAFETY: the call takes no pointers. It lowers this thread's timer slack from 50 µs to 1 µs.
        unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1000 as libc::c_ulong) };
        let start = ledger.now() + Duration::from_millis(5);
        for (id, sender) in (0..messages).zip(senders.iter().cycle()) {
            let due = start + Duration::from_nanos(id * 1_000_000_000 / rate);
            std::thread::sleep(due.saturating_sub(ledger.now()));
            sender.send(Message { id, due }).ok();
        }
    });
    receivers
}

#[derive(Default)]
struct Outcome {
    /// The ids of the messages that got a publish ack.
    acked: Vec<u64>,
    latency: Latency,
    /// The longest time between two publish acks of one producer.
    longest_pause: Duration,
    retries: u64,
}

/// A producer that retries each message until it gets a publish ack.
struct Task {
    target: Arc<dyn Target>,
    ledger: Arc<Ledger>,
    inbox: String,
    server: usize,
    recovery: Recovery,
    /// `None` while disconnected.
    producer: Option<Box<dyn Producer>>,
    /// Counts reconnects, so that a late error from an old connection does not close the current one.
    connection: u64,
    queue: VecDeque<Message>,
    /// Yields each message with the connection that it was sent on and its outcome.
    in_flight: FuturesUnordered<BoxFuture<'static, (Message, u64, Result<()>)>>,
    /// Set from an error until the next publish ack.
    is_probing: bool,
    /// When to probe or reconnect next.
    next_attempt: Instant,
    last_ack: Duration,
    outcome: Outcome,
}

impl Task {
    async fn run(mut self, mut schedule: UnboundedReceiver<Message>, deadline: Instant) -> Outcome {
        let mut is_open = true;
        while is_open || !self.queue.is_empty() || !self.in_flight.is_empty() {
            while !self.is_probing && self.in_flight.len() < MAX_IN_FLIGHT && !self.queue.is_empty() {
                self.send_next().await;
            }
            tokio::select! {
                biased;
                Some((message, connection, outcome)) = self.in_flight.next() => match outcome {
                    Ok(()) => self.on_ack(message),
                    Err(_) => self.on_error(message, connection),
                },
                message = schedule.recv(), if is_open => match message {
                    Some(message) => self.queue.push_back(message),
                    None => is_open = false,
                },
                () = sleep_until(deadline) => {
                    self.record_pause();
                    break;
                }
                () = sleep_until(self.next_attempt), if self.is_probing && !self.queue.is_empty() => {
                    self.next_attempt = Instant::now() + PROBE_INTERVAL;
                    self.send_next().await;
                }
            }
        }
        self.outcome
    }

    /// Sends the first queued message, or tries the next server if there is no connection.
    async fn send_next(&mut self) {
        let Some(producer) = &mut self.producer else {
            self.server += 1;
            self.connection += 1;
            self.producer = timeout(CALL_TIMEOUT, self.target.producer(self.server)).await.ok().and_then(Result::ok);
            self.is_probing = true;
            self.next_attempt = Instant::now() + if self.producer.is_some() { Duration::ZERO } else { RECONNECT_DELAY };
            return;
        };
        let Some(message) = self.queue.pop_front() else { return };
        let connection = self.connection;
        let send = producer.send(&self.inbox, message.id, self.ledger.payload(message.id, message.due));
        let Ok(Ok(ack)) = timeout(CALL_TIMEOUT, send).await else { return self.on_error(message, connection) };
        let limit = if self.recovery == Recovery::ReconnectsAndResends { RETRY_TIMEOUT } else { ACK_TIMEOUT };
        self.in_flight.push(Box::pin(async move {
            (message, connection, timeout(limit, ack).await.unwrap_or_else(|elapsed| Err(elapsed.into())))
        }));
    }

    fn on_ack(&mut self, message: Message) {
        self.is_probing = false;
        self.record_pause();
        self.outcome.latency.record(self.last_ack.saturating_sub(message.due));
        self.outcome.acked.push(message.id);
    }

    fn on_error(&mut self, message: Message, connection: u64) {
        self.is_probing = true;
        self.outcome.retries += 1;
        self.queue.push_back(message);
        if connection == self.connection && self.recovery == Recovery::Manual {
            self.producer = None;
        }
    }

    /// Ends the current pause between publish acks.
    fn record_pause(&mut self) {
        let now = self.ledger.now();
        self.outcome.longest_pause = self.outcome.longest_pause.max(now - self.last_ack);
        self.last_ack = now;
    }
}
