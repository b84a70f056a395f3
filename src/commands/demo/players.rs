//! The demo's clients. Each has its own connection, producer and consumer, and reports what it observes as events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_client::{Client, Consumer, Producer, PublishAckFuture};
use restante_proto::Name;
use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::JoinHandle;
use restante_runtime::{Instant, WatchReceiver};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::journal::{Accepted, Delivered, PlayerId, Sent};
use crate::common::connection;
use crate::common::failure::Failure;
use crate::local::process::Server;

/// An observation reported by a demo client.
#[derive(Debug)]
pub enum Event {
    Sent(PlayerId, Sent),
    PublishAck(PlayerId, Accepted),
    /// A send failed instead of receiving a publish ack.
    Failed(PlayerId, String),
    /// A message arrived with the expected payload.
    Delivered(PlayerId, Delivered),
    /// A delivery or publish ack did not match what was sent.
    Corrupted(PlayerId, String),
    /// The client connected to this server, or disconnected (`None`).
    Attached(PlayerId, Option<Name>),
    /// The client hit a fatal error.
    Ended(PlayerId, Failure),
}

/// A demo client.
pub struct Player {
    player: PlayerId,
    client: Client,
    sender: Arc<Sender>,
    stop: oneshot::Sender<()>,
    consumer_task: JoinHandle<()>,
}

/// The producer side of a demo client.
struct Sender {
    player: PlayerId,
    started_at: Instant,
    producer: Producer,
    events: mpsc::UnboundedSender<Event>,
    publish_acks: mpsc::UnboundedSender<(u64, PublishAckFuture)>,
    sent_count: Mutex<u64>,
}

/// Returns the client's registered name: `1`, `2`, …
pub fn name(player: PlayerId) -> Name {
    Name::new(&(player + 1).to_string()).unwrap_or_else(|error| unreachable!("{error}"))
}

/// Derives a message's payload, so the recipient can verify it. The first message is a readable greeting. Later ones
/// vary in length, to expose mixed-up payloads.
pub fn expected_payload(from: PlayerId, sequence: u64, to: PlayerId) -> String {
    let from = from + 1;
    let to = to + 1;
    if sequence == 1 {
        return format!("Hello {to}, this is {from}.");
    }
    let length = (sequence as usize * 37 + from * 11) % 400;
    format!("message {sequence} from {from} to {to} {:.>length$}", "")
}

impl Player {
    /// Connects to `server`, registers, opens a producer and starts consuming.
    pub async fn connect(
        player: PlayerId,
        server: &Server,
        servers: Vec<String>,
        started_at: Instant,
        events: mpsc::UnboundedSender<Event>,
    ) -> Result<Self, Failure> {
        let name = name(player);
        let connecting = async {
            let settings = connection::settings(servers, Some(server.name.clone()), Duration::from_secs(10));
            let client = Client::connect_with(settings).await?;
            client.register(&name).await?;
            let producer = client.open_producer(&name).await?;
            let consumer = client.consume(&name, limits::PREFETCH_DEFAULT).await?;
            Ok::<_, restante_client::Error>((client, producer, consumer))
        };
        let (client, producer, consumer) =
            connecting.await.map_err(|error| Failure::from(error).context(format_args!("client {name}")))?;
        let (stop, stopped) = oneshot::channel();
        let consumer_task = runtime::spawn(consume(player, started_at, consumer, events.clone(), stopped));
        runtime::spawn(watch_server(player, client.server(), events.clone()));
        let (publish_acks, pending) = mpsc::unbounded_channel();
        runtime::spawn(collect_publish_acks(player, started_at, pending, events.clone()));
        let sender = Sender { player, started_at, producer, events, publish_acks, sent_count: Mutex::new(0) };
        Ok(Self { player, client, sender: Arc::new(sender), stop, consumer_task })
    }

    pub async fn send(&self, to: PlayerId) -> Result<(), Failure> {
        self.sender.send(to).await
    }

    /// Spawns a task that sends `messages` to `others` in rotation, paced evenly over `time`.
    pub fn traffic(&self, others: Vec<PlayerId>, messages: u64, time: Duration) -> JoinHandle<()> {
        let sender = Arc::clone(&self.sender);
        runtime::spawn(async move {
            let start = runtime::now();
            for n in 0..messages {
                // Pace in 5 ms steps, because a timer per message would cost more than the send.
                let due = time.mul_f64(n as f64 / messages as f64);
                let due = Duration::from_millis(due.as_millis() as u64 / 5 * 5);
                runtime::sleep_until(start + due).await;
                let to = others[(n as usize + n as usize / others.len()) % others.len()];
                if let Err(failure) = sender.send(to).await {
                    drop(sender.events.send(Event::Ended(sender.player, failure)));
                    return;
                }
            }
        })
    }

    /// Stops the consumer, then closes the producer and the connection.
    pub async fn close(self) -> Result<(), Failure> {
        drop(self.stop);
        let _ = self.consumer_task.await;
        if let Some(sender) = Arc::into_inner(self.sender) {
            let closing = sender.producer.close().await;
            closing.map_err(|error| Failure::from(error).context(format_args!("client {}", name(self.player))))?;
        }
        self.client.close().await;
        Ok(())
    }
}

impl Sender {
    async fn send(&self, to: PlayerId) -> Result<(), Failure> {
        // Hold the lock through backpressure, so sequences are assigned in send order.
        let mut sent_count = self.sent_count.lock().await;
        let sequence = *sent_count + 1;
        let payload = expected_payload(self.player, sequence, to);
        drop(self.events.send(Event::Sent(self.player, Sent { to, sequence, at: self.started_at.elapsed() })));
        let pending = self
            .producer
            .send(&name(to), payload)
            .await
            .map_err(|error| Failure::from(error).context(format_args!("client {}", name(self.player))))?;
        *sent_count = sequence;
        drop(self.publish_acks.send((sequence, pending)));
        Ok(())
    }
}

/// Reports the outcome of each send, in send order.
async fn collect_publish_acks(
    player: PlayerId,
    started_at: Instant,
    mut pending: mpsc::UnboundedReceiver<(u64, PublishAckFuture)>,
    events: mpsc::UnboundedSender<Event>,
) {
    while let Some((sequence, publish_ack)) = pending.recv().await {
        let event = match publish_ack.await {
            Ok(publish_ack) if publish_ack.sequence.0 == sequence => {
                Event::PublishAck(player, Accepted { sequence, offset: publish_ack.offset.0, at: started_at.elapsed() })
            }
            Ok(publish_ack) => Event::Corrupted(
                player,
                format!("publish ack for sequence {} instead of {sequence}", publish_ack.sequence),
            ),
            Err(error) => Event::Failed(player, format!("sequence {sequence}: {error}")),
        };
        if events.send(event).is_err() {
            return;
        }
    }
}

/// Verifies, reports and acks deliveries until `stop` fires.
async fn consume(
    player: PlayerId,
    started_at: Instant,
    mut consumer: Consumer,
    events: mpsc::UnboundedSender<Event>,
    mut stop: oneshot::Receiver<()>,
) {
    loop {
        let next = tokio::select! {
            biased;
            next = consumer.next() => next,
            _ = &mut stop => break,
        };
        let delivery = match next {
            Some(Ok(delivery)) => delivery,
            Some(Err(error)) => {
                drop(events.send(Event::Ended(player, Failure::from(error))));
                return;
            }
            None => return,
        };
        let sequence = delivery.sequence.0;
        let offset = delivery.offset.0;
        let event = match sender_of(&delivery.from, sequence, player, &delivery.payload) {
            Some(from) => Event::Delivered(player, Delivered { from, sequence, offset, at: started_at.elapsed() }),
            None => {
                let from = &delivery.from;
                Event::Corrupted(
                    player,
                    format!("unexpected payload at offset {offset} (sequence {sequence} from {from})"),
                )
            }
        };
        if events.send(event).is_err() {
            return;
        }
        consumer.ack_up_to(delivery.offset);
    }
    // Ignore errors: a lost ack only causes a redelivery to a later consumer, and the demo has none.
    drop(consumer.close().await);
}

/// Returns the sender's id if `payload` is the expected one for this sender, sequence and recipient.
fn sender_of(from: &str, sequence: u64, to: PlayerId, payload: &Bytes) -> Option<PlayerId> {
    let from = from.parse::<usize>().ok()?.checked_sub(1)?;
    (expected_payload(from, sequence, to).as_bytes() == payload).then_some(from)
}

/// Reports every change of the client's server connection.
async fn watch_server(
    player: PlayerId,
    mut server: WatchReceiver<Option<restante_proto::ServerAddress>>,
    events: mpsc::UnboundedSender<Event>,
) {
    loop {
        let now = server.borrow_and_update().as_ref().map(|server| server.name.clone());
        if events.send(Event::Attached(player, now)).is_err() || server.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_identifies_sender_sequence_and_recipient() {
        let payload = |from, sequence, to| Bytes::from(expected_payload(from, sequence, to));
        assert_eq!(expected_payload(0, 1, 1), "Hello 2, this is 1.");
        assert_eq!(sender_of("1", 17, 3, &payload(0, 17, 3)), Some(0));
        assert_eq!(sender_of("2", 17, 3, &payload(0, 17, 3)), None, "another sender");
        assert_eq!(sender_of("1", 18, 3, &payload(0, 17, 3)), None, "another sequence");
        assert_eq!(sender_of("1", 17, 4, &payload(0, 17, 3)), None, "another recipient");
        assert_eq!(sender_of("1", 17, 3, &payload(0, 17, 3).slice(1..)), None, "cut");
        assert_eq!(sender_of("0", 1, 3, &payload(0, 1, 3)), None);
        assert_eq!(sender_of("alice", 1, 3, &payload(0, 1, 3)), None);
    }
}
