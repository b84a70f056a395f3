//! Reconnects and resends for client libraries that leave this to the application.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target, Workload};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::target::{Broker, RECONNECT_DELAY, Recovery};

const MAX_IN_FLIGHT: usize = 512;
/// After an error, a producer sends one message per interval until a publish ack arrives.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// A message without a publish ack is resent after this long.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits connecting, and queueing a message in the client.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that restarted servers have to accept a consumer or a message.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns `broker` as a target that outlasts the failures in `workload`.
pub fn wrap(broker: Arc<dyn Broker>, workload: Workload) -> Arc<dyn Target> {
    match workload.kills() && broker.recovery() != Recovery::ReconnectsAndResends {
        true => Arc::new(Retrying { broker, workload }),
        false => broker,
    }
}

struct Retrying {
    broker: Arc<dyn Broker>,
    workload: Workload,
}

#[async_trait]
impl Target for Retrying {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        self.broker.create_inboxes(inboxes).await
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        let producer = self.broker.producer(index).await?;
        // W8 kills the servers only after its last send, and a task in between would lower its fill rate.
        if self.workload == Workload::W8 {
            return Ok(producer);
        }
        let (messages, receiver) = mpsc::unbounded_channel();
        let task = Task {
            broker: Arc::clone(&self.broker),
            server: index,
            producer: Some(producer),
            connection: 0,
            queue: VecDeque::new(),
            in_flight: FuturesUnordered::new(),
            is_probing: false,
            next_attempt: Instant::now(),
            last_ack: Instant::now(),
        };
        tokio::spawn(task.run(receiver));
        Ok(Box::new(RetryingProducer(messages)))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let start = Instant::now();
        loop {
            // A broker without a leader may drop the request, so early attempts time out quickly. Later ones allow
            // for a broker that answers slowly.
            let limit = Duration::from_millis(if start.elapsed().as_secs() < 20 { 1500 } else { 12_000 });
            let attempt = timeout(limit, self.broker.consumer(index, inbox, Arc::clone(&sink))).await;
            if matches!(attempt, Ok(Ok(_))) || start.elapsed() > RECOVERY_TIMEOUT {
                return attempt?;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        self.broker.backlog(inboxes).await
    }
}

struct Message {
    inbox: Name,
    id: u64,
    payload: Bytes,
    acked: oneshot::Sender<()>,
}

struct RetryingProducer(mpsc::UnboundedSender<Message>);

#[async_trait]
impl Producer for RetryingProducer {
    async fn send(&mut self, inbox: &Name, id: u64, payload: Bytes) -> Result<PublishAck> {
        const TIMED_OUT: &str = "the broker did not recover in time";
        let (acked, ack) = oneshot::channel();
        self.0.send(Message { inbox: inbox.clone(), id, payload, acked }).context(TIMED_OUT)?;
        Ok(Box::pin(async { ack.await.context(TIMED_OUT) }))
    }
}

/// Retries each message of one producer until it gets a publish ack.
struct Task {
    broker: Arc<dyn Broker>,
    server: usize,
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
    last_ack: Instant,
}

impl Task {
    async fn run(mut self, mut messages: mpsc::UnboundedReceiver<Message>) {
        while !self.is_probing || self.last_ack.elapsed() < RECOVERY_TIMEOUT {
            while !self.is_probing && self.in_flight.len() < MAX_IN_FLIGHT && !self.queue.is_empty() {
                self.send_next().await;
            }
            tokio::select! {
                biased;
                Some((message, connection, outcome)) = self.in_flight.next() => match outcome {
                    Ok(()) => self.on_ack(message),
                    Err(_) => self.on_error(message, connection),
                },
                message = messages.recv() => match message {
                    Some(message) => self.queue.push_back(message),
                    None => return,
                },
                () = sleep_until(self.next_attempt), if self.is_probing && !self.queue.is_empty() => {
                    self.next_attempt = Instant::now() + PROBE_INTERVAL;
                    self.send_next().await;
                }
            }
        }
    }

    /// Sends the first queued message, or tries the next server if there is no connection.
    async fn send_next(&mut self) {
        let Some(producer) = &mut self.producer else {
            self.server += 1;
            self.connection += 1;
            self.producer = timeout(CALL_TIMEOUT, self.broker.producer(self.server)).await.ok().and_then(Result::ok);
            self.is_probing = true;
            self.next_attempt = Instant::now() + if self.producer.is_some() { Duration::ZERO } else { RECONNECT_DELAY };
            return;
        };
        let Some(message) = self.queue.pop_front() else { return };
        let connection = self.connection;
        let send = producer.send(&message.inbox, message.id, message.payload.clone());
        let Ok(Ok(ack)) = timeout(CALL_TIMEOUT, send).await else { return self.on_error(message, connection) };
        self.in_flight.push(Box::pin(async move {
            (message, connection, timeout(ACK_TIMEOUT, ack).await.unwrap_or_else(|elapsed| Err(elapsed.into())))
        }));
    }

    fn on_ack(&mut self, message: Message) {
        self.is_probing = false;
        self.last_ack = Instant::now();
        message.acked.send(()).ok();
    }

    fn on_error(&mut self, message: Message, connection: u64) {
        self.is_probing = true;
        self.queue.push_back(message);
        if connection == self.connection && self.broker.recovery() == Recovery::Manual {
            self.producer = None;
        }
    }
}
