//! Senders and recipients, each with its own connection and task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use restante_client::{
    self as client, BatchError, Client, Consumer, Message, Producer, PublishAck, PublishAckFuture, Recipients,
    SendError,
};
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
pub const BATCH_SIZE: usize = 1024;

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

impl Common {
    /// Verifies `payloads` and enters them in `ledger`. Calls `on_message` with the id and the scheduled time of each
    /// intact one.
    pub fn verify<'a>(
        &self,
        payloads: impl IntoIterator<Item = &'a [u8]>,
        ledger: &mut Ledger,
        mut on_message: impl FnMut(Id, u64),
    ) {
        let before = ledger.delivered;
        for payload in payloads {
            match self.generator.read(payload) {
                Some((id, due)) => {
                    ledger.record(id);
                    on_message(id, due);
                }
                None => ledger.altered += 1,
            }
        }
        self.progress.deliveries.fetch_add(ledger.delivered - before, Relaxed);
    }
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
        let next = tokio::select! {
            biased;
            _ = &mut stopped => break,
            next = consumer.next_batch(BATCH_SIZE) => next,
        };
        let now = common.clock.now();
        let Received { ledger, latency, gap, error } = &mut *received.lock();
        match next {
            Some(Ok(batch)) => {
                common.verify(batch.iter().map(|message| &message.payload[..]), ledger, |_, due| {
                    latency.record(due, now)
                });
                gap.hit(now);
                batch.ack();
                common.arrived.notify_one();
            }
            Some(Err(ended)) => return *error = Some(ended.to_string()),
            None => return *error = Some("the consumer ended".to_owned()),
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
    /// Round-robin over all recipients, starting at this index.
    Spread(usize, Arc<Vec<Name>>),
    /// Always the recipient at this index.
    One(usize, Arc<Vec<Name>>),
}

impl Route {
    /// The recipient's index and name for a sender's `message`, counting from 0, and the number of earlier messages to
    /// that recipient.
    fn of(&self, message: u64) -> (usize, &Name, u64) {
        match self {
            Self::Spread(first, names) => {
                let recipient = (first + message as usize) % names.len();
                (recipient, &names[recipient], message / names.len() as u64)
            }
            Self::One(recipient, names) => (*recipient, &names[*recipient], message),
        }
    }

    /// How many of a sender's first `sent` messages go to `recipient`.
    fn count(&self, sent: u64, recipient: usize) -> u64 {
        match self {
            Self::Spread(first, names) => {
                let earlier = (recipient + names.len() - first % names.len()) % names.len();
                sent.saturating_sub(earlier as u64).div_ceil(names.len() as u64)
            }
            Self::One(one, _) if *one == recipient => sent,
            Self::One(..) => 0,
        }
    }
}

/// The keys of a sender's messages.
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    /// The messages have no keys.
    None,
    /// All senders use the same key.
    One,
    /// Each sender takes this many keys of its own in turn.
    PerSender(u64),
}

/// What a sender's messages are like, apart from their payloads.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// Makes a destination of a name in the sender's route.
    pub to: fn(Name) -> Recipients,
    /// The TTL of each message.
    pub ttl: Option<Duration>,
    /// Their keys.
    pub keys: Keys,
    /// Whether each has an idempotency key of its own.
    pub idempotent: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self { to: Recipients::Client, ttl: None, keys: Keys::None, idempotent: false }
    }
}

/// A sender's statistics.
#[derive(Debug, Default)]
pub struct Sent {
    /// Where the sends went. `None` if the sender's task panicked.
    pub route: Option<Route>,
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
    /// The number of sends to `recipient`.
    pub fn to(&self, recipient: usize) -> u64 {
        self.route.as_ref().map_or(0, |route| route.count(self.sent, recipient))
    }

    /// The number of publish acks for sends to `recipient`.
    pub fn accepted_by(&self, recipient: usize) -> u64 {
        self.to(recipient) - self.unacked.get(&recipient).map_or(0, |unacked| unacked.len() as u64)
    }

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
    shape: Shape,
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
        Ok(Self { index, client, producer, route, shape: Shape::default(), common, in_flight, sent })
    }

    /// Gives the messages of single sends this shape.
    pub fn with_shape(self, shape: Shape) -> Self {
        Self { shape, ..self }
    }

    /// Keeps `max_in_flight` sends in flight until time `until` (in nanoseconds) or `limit` sends, then waits for the
    /// remaining acks.
    pub async fn closed_loop(mut self, max_in_flight: usize, until: u64, limit: u64) -> Sent {
        loop {
            // Sends that refill the window together share one reading of the clock.
            let now = self.common.clock.now();
            while self.in_flight.len() < max_in_flight && self.sent.sent < limit && now < until {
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

    /// Like [`Sender::closed_loop`], with `batches` calls of `send_batch` in flight that have `size` messages each. The
    /// route must have one recipient.
    pub async fn batch_loop(mut self, size: u64, batches: usize, until: u64, limit: u64) -> Sent {
        let mut in_flight = VecDeque::new();
        let mut open = true;
        loop {
            let now = self.common.clock.now();
            open &= self.sent.sent < limit && now < until;
            if open && in_flight.len() < batches {
                let (recipient, name, sequence) = self.route.of(self.sent.sent);
                let (first, count) = (Id { sender: self.index as u16, sequence }, size.min(limit - self.sent.sent));
                match self.producer.send_batch(name, self.common.generator.payloads(first, count, now)).await {
                    Ok(acks) => {
                        self.sent.sent += count;
                        in_flight.push_back((recipient, sequence, count, now, acks));
                    }
                    Err(error) => {
                        self.sent.failed(&error);
                        open = false;
                    }
                }
                continue;
            }
            let Some((recipient, first, mut count, due, acks)) = in_flight.pop_front() else {
                return self.finish().await;
            };
            for (index, error) in acks.await.err().iter().flat_map(BatchError::failures) {
                self.sent.failed(error);
                self.sent.unacked.entry(recipient).or_default().insert(first + index as u64);
                count -= 1;
            }
            let now = self.common.clock.now();
            self.sent.latency.record_many(due, now, count);
            self.count_acks(count, now);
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
        let Self { client, producer, route, in_flight, mut sent, .. } = self;
        sent.route = Some(route);
        for InFlight { recipient, id, .. } in in_flight {
            sent.errors += 1;
            sent.unacked.entry(recipient).or_default().insert(id.sequence);
        }
        drop(producer);
        client.close().await;
        sent
    }

    async fn send(&mut self, due: u64) -> Result<(), client::Error> {
        let (recipient, name, sequence) = self.route.of(self.sent.sent);
        let id = Id { sender: self.index as u16, sequence };
        let mut message = Message::new(self.common.generator.payload(id, due));
        if let Some(ttl) = self.shape.ttl {
            message = message.ttl(ttl);
        }
        message = match self.shape.keys {
            Keys::None => message,
            Keys::One => message.key("first"),
            Keys::PerSender(keys) => message.key((self.index as u64 * keys + sequence % keys).to_string()),
        };
        if self.shape.idempotent {
            // Keys are hashed, so the cluster sees these as random.
            message = message.idempotency_key(self.sent.sent.to_string());
        }
        let ack = self.producer.send_to((self.shape.to)(name.clone()), message).await?;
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
        let mut accepted = 0;
        let mut result = first;
        loop {
            let Some(InFlight { recipient, id, due, .. }) = self.in_flight.pop_front() else { break };
            match result {
                Ok(_) => {
                    accepted += 1;
                    self.sent.latency.record(due, now);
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
        self.count_acks(accepted, now);
    }

    fn count_acks(&mut self, accepted: u64, now: u64) {
        if accepted > 0 {
            self.sent.accepted += accepted;
            self.sent.gap.hit(now);
            self.common.acks.lock().hit(now);
            self.common.progress.acks.fetch_add(accepted, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_counts_match_its_choices() {
        let names = Arc::new(["a", "b", "c"].map(|name| Name::new(name).unwrap()).to_vec());
        for route in [Route::Spread(0, names.clone()), Route::Spread(5, names.clone()), Route::One(1, names)] {
            let mut counts = [0; 3];
            for message in 0..8 {
                assert_eq!([0, 1, 2].map(|recipient| route.count(message, recipient)), counts, "{route:?}");
                let (recipient, _, earlier) = route.of(message);
                assert_eq!(earlier, counts[recipient]);
                counts[recipient] += 1;
            }
        }
    }
}
