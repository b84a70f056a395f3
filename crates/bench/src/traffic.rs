//! Senders and recipients, each with its own connection and task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt as _;
use parking_lot::Mutex;
use restante_client::{self as client, Client, Consumer, Producer, PublishAck, PublishAckFuture, SendError};
use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::JoinHandle;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, oneshot};

use super::Progress;
use super::clock::Clock;
use super::latency::Latency;
use super::ledger::Ledger;
use super::payload::{Id, PayloadGenerator};

/// Maximum deliveries processed per clock read and ack.
const BATCH_SIZE: usize = 256;

/// State shared by all senders and recipients.
#[derive(Debug, Clone)]
pub struct Common {
    /// The benchmark clock.
    pub clock: Clock,
    /// Generates and verifies payloads.
    pub generator: Arc<PayloadGenerator>,
    /// Live counters.
    pub progress: Arc<Progress>,
    /// Timing of all senders' publish acks.
    pub acks: Arc<Mutex<Gap>>,
    /// Notified when messages are delivered.
    pub arrived: Arc<Notify>,
}

/// Tracks the longest interval between events.
#[derive(Debug, Clone, Copy, Default)]
pub struct Gap {
    /// Time of the first event in nanoseconds, or 0 if there was none.
    pub first: u64,
    /// Time of the last event.
    pub last: u64,
    /// The longest interval between consecutive events.
    pub longest: u64,
}

impl Gap {
    /// Records an event.
    pub fn hit(&mut self, now: u64) {
        if self.first == 0 {
            self.first = now;
        } else {
            self.longest = self.longest.max(now.saturating_sub(self.last));
        }
        self.last = self.last.max(now);
    }
}

/// A recipient's statistics.
#[derive(Debug, Default)]
pub struct Received {
    /// The messages received.
    pub ledger: Ledger,
    /// Latency from scheduled send time to delivery.
    pub latency: Latency,
    /// Timing of deliveries.
    pub gap: Gap,
    /// The error that ended the consumer, if any.
    pub error: Option<String>,
}

/// A running consumer task.
pub struct Recipient {
    /// Its statistics so far.
    pub received: Arc<Mutex<Received>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Recipient {
    /// Attaches to the inbox of `name` and consumes until stopped.
    ///
    /// # Errors
    /// Attaching failed.
    pub async fn attach(
        client: Client,
        name: &Name,
        prefetch: u32,
        senders: usize,
        common: Common,
    ) -> Result<Self, client::Error> {
        let consumer = client.consume(name, prefetch).await?;
        let received = Arc::new(Mutex::new(Received { ledger: Ledger::new(senders), ..Received::default() }));
        let (stop, stopped) = oneshot::channel();
        let task = runtime::spawn(consume(client, consumer, Arc::clone(&received), common, stopped));
        Ok(Self { received, stop, task })
    }

    /// Flushes acks and stops the task.
    pub async fn stop(self) {
        // The task may have ended already.
        let _ = self.stop.send(());
        let _ = self.task.await;
    }
}

async fn consume(
    client: Client,
    mut consumer: Consumer,
    received: Arc<Mutex<Received>>,
    common: Common,
    mut stopped: oneshot::Receiver<()>,
) {
    loop {
        let mut next = tokio::select! {
            biased;
            _ = &mut stopped => break,
            next = consumer.next() => next,
        };
        let now = common.clock.now();
        let mut received = received.lock();
        let (mut last, mut first_copies) = (None, 0);
        for taken in 1.. {
            let delivery = match next {
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => {
                    received.error = Some(error.to_string());
                    break;
                }
                None => {
                    received.error.get_or_insert_with(|| "the consumer ended".to_owned());
                    break;
                }
            };
            last = Some(delivery.offset);
            match common.generator.read(&delivery.payload) {
                Some((id, due)) => {
                    first_copies += u64::from(received.ledger.record(id));
                    received.latency.record(due, now);
                }
                None => received.ledger.altered += 1,
            }
            if taken == BATCH_SIZE {
                break;
            }
            match consumer.next().now_or_never() {
                Some(one) => next = one,
                None => break,
            }
        }
        received.gap.hit(now);
        let ended = received.error.is_some();
        drop(received);
        if let Some(last) = last {
            consumer.ack_up_to(last);
        }
        common.progress.deliveries.fetch_add(first_copies, Relaxed);
        common.arrived.notify_one();
        if ended {
            return;
        }
    }
    if let Err(error) = consumer.flush().await {
        received.lock().error = Some(format!("cannot flush acks: {error}"));
    }
    drop(consumer);
    client.close().await;
}

/// How a sender chooses recipients.
#[derive(Debug, Clone)]
pub enum Route {
    /// Round-robin over all recipients.
    Spread(Arc<Vec<Name>>),
    /// Always the recipient at this index.
    One(usize, Arc<Vec<Name>>),
}

impl Route {
    fn of(&self, sender: usize, message: u64) -> (usize, &Name) {
        let (recipient, names) = match self {
            Self::Spread(names) => ((sender as u64 + message) as usize % names.len(), names),
            Self::One(recipient, names) => (*recipient, names),
        };
        (recipient, &names[recipient])
    }
}

/// A sender's statistics.
#[derive(Debug, Default)]
pub struct Sent {
    /// Number of sends, by recipient.
    pub to: BTreeMap<usize, u64>,
    /// Sequence numbers that got no publish ack, by recipient.
    pub unacked: BTreeMap<usize, BTreeSet<u64>>,
    /// Total number of sends.
    pub sent: u64,
    /// Number of publish acks.
    pub accepted: u64,
    /// Number of sends that failed or got no publish ack.
    pub errors: u64,
    /// The first error.
    pub first_error: Option<String>,
    /// Latency from scheduled send time to publish ack.
    pub latency: Latency,
    /// Timing of publish acks.
    pub gap: Gap,
}

impl Sent {
    fn failed(&mut self, error: &dyn std::fmt::Display) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }
}

/// A producer and its statistics.
pub struct Sender {
    index: usize,
    client: Client,
    producer: Producer,
    route: Route,
    common: Common,
    in_flight: VecDeque<InFlight>,
    sent: Sent,
}

struct InFlight {
    recipient: usize,
    id: Id,
    due: u64,
    ack: PublishAckFuture,
}

impl Sender {
    /// Opens a producer for `name`.
    ///
    /// # Errors
    /// Opening the producer failed.
    pub async fn open(
        client: Client,
        name: &Name,
        index: usize,
        route: Route,
        common: Common,
    ) -> Result<Self, client::Error> {
        let producer = client.open_producer(name).await?;
        let (in_flight, sent) = (VecDeque::new(), Sent::default());
        Ok(Self { index, client, producer, route, common, in_flight, sent })
    }

    /// Keeps `max_in_flight` sends in flight until time `until` (in nanoseconds) or `limit` sends, then waits for the
    /// remaining acks.
    pub async fn closed_loop(mut self, max_in_flight: usize, until: u64, limit: u64) -> Sent {
        loop {
            while self.in_flight.len() < max_in_flight && self.sent.sent < limit {
                let now = self.common.clock.now();
                if now >= until {
                    break;
                }
                if let Err(error) = self.send(now).await {
                    self.sent.failed(&error);
                    return self.finish().await;
                }
            }
            if self.in_flight.is_empty() {
                return self.finish().await;
            }
            let first = self.first_ack().await;
            self.record_acks(first);
        }
    }

    /// Sends a message for each time received from `due`, then waits for the remaining acks.
    pub async fn open_loop(mut self, mut due: UnboundedReceiver<u64>) -> Sent {
        let mut open = true;
        while open || !self.in_flight.is_empty() {
            let idle = self.in_flight.is_empty();
            tokio::select! {
                biased;
                first = self.first_ack(), if !idle => self.record_acks(first),
                next = due.recv(), if open => match next {
                    Some(due) => if let Err(error) = self.send(due).await {
                        self.sent.failed(&error);
                        return self.finish().await;
                    },
                    None => open = false,
                },
            }
        }
        self.finish().await
    }

    /// Sends one message and returns whether it was acked.
    pub async fn send_one(&mut self) -> Result<bool, client::Error> {
        self.send(self.common.clock.now()).await?;
        let before = self.sent.accepted;
        let ack = self.first_ack().await;
        self.record_acks(ack);
        Ok(self.sent.accepted > before)
    }

    /// Closes the connection and returns the statistics.
    pub async fn finish(self) -> Sent {
        let Self { client, producer, in_flight, mut sent, .. } = self;
        for InFlight { recipient, id, .. } in in_flight {
            sent.errors += 1;
            sent.unacked.entry(recipient).or_default().insert(id.sequence);
        }
        drop(producer);
        client.close().await;
        sent
    }

    async fn send(&mut self, due: u64) -> Result<(), client::Error> {
        let (recipient, name) = self.route.of(self.index, self.sent.sent);
        let sequence = self.sent.to.entry(recipient).or_default();
        let id = Id { sender: self.index as u16, sequence: *sequence };
        let ack = self.producer.send(name, self.common.generator.payload(id, due)).await?;
        *sequence += 1;
        self.sent.sent += 1;
        self.in_flight.push_back(InFlight { recipient, id, due, ack });
        Ok(())
    }

    /// Waits for the oldest in-flight send. A producer's publish acks arrive in order.
    fn first_ack(&mut self) -> impl Future<Output = Result<PublishAck, SendError>> {
        poll_fn(|context| match self.in_flight.front_mut() {
            Some(in_flight) => Pin::new(&mut in_flight.ack).poll(context),
            None => unreachable!("callers check that a send is in flight"),
        })
    }

    /// Records `first` and any following publish acks that are already available.
    fn record_acks(&mut self, first: Result<PublishAck, SendError>) {
        let now = self.common.clock.now();
        let accepted = self.sent.accepted;
        let mut result = first;
        loop {
            let Some(InFlight { recipient, id, due, .. }) = self.in_flight.pop_front() else { break };
            match result {
                Ok(_) => {
                    self.sent.accepted += 1;
                    self.sent.latency.record(due, now);
                    self.sent.gap.hit(now);
                }
                Err(error) => {
                    self.sent.failed(&error);
                    self.sent.unacked.entry(recipient).or_default().insert(id.sequence);
                }
            }
            match self.in_flight.front_mut().and_then(|next| (&mut next.ack).now_or_never()) {
                Some(next) => result = next,
                None => break,
            }
        }
        let accepted = self.sent.accepted - accepted;
        if accepted > 0 {
            self.common.acks.lock().hit(now);
            self.common.progress.acks.fetch_add(accepted, Relaxed);
        }
    }
}
