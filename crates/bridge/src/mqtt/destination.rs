//! An MQTT broker as a destination.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use mqtt_proto::v5;
use restante_proto::bridge::{Advance, BridgeWait, BridgeWaitReason};
use restante_runtime as runtime;
use tokio::sync::{mpsc, oneshot};

use super::connection::Connection;
use super::publisher::{Answer, Limits, Publisher, Suspect};
use super::reasons::Loss;
use super::{Memory, MqttBroker};
use crate::side::{Confirmation, Destination, Outgoing, Rejection};

/// The time that the source gets to store its commit after the connection is lost. Without it, a message at which the broker always closes
/// the connection would have its predecessors sent again each time.
const COMMIT_GRACE: Duration = Duration::from_millis(500);

type Reply = oneshot::Sender<Answer>;

pub(crate) struct MqttDestination {
    place: String,
    limits: Limits,
    suspect: Option<Suspect>,
    /// The window of the pump bounds it.
    messages: mpsc::UnboundedSender<(v5::Publish, Reply)>,
    /// After a connection was lost with unconfirmed messages, the next starts with one, and each confirmation adds one. A message that
    /// makes the broker close the connection thus ends up alone.
    window: Arc<AtomicUsize>,
    /// Set from a message that was not sent until the pump has learned of that. It would send the later ones a second time.
    is_blocked: Arc<AtomicBool>,
}

impl MqttDestination {
    /// Connects. The future runs the connection, and resolves when that is lost.
    pub async fn connect<'a>(
        broker: &MqttBroker<'_>,
        memory: &'a mut Memory,
    ) -> Result<(Self, impl Future<Output = BridgeWait> + use<'a>), BridgeWait> {
        let (mut connection, connack) = broker.0.dial(false, &mut memory.dials).await?;
        let limits = Limits::new(connection.wire.protocol, &connack);
        if !limits.has_acks {
            tracing::warn!("the broker has no QoS 1, so it may drop messages without telling the bridge");
        }
        if !limits.has_retain {
            tracing::warn!("the broker has no retained messages, so last values are sent as ordinary messages");
        }
        let place = broker.0.place.clone();
        let window = Arc::new(AtomicUsize::new(if memory.has_lost_messages { 1 } else { limits.window }));
        let (messages, mut queued) = mpsc::unbounded_channel();
        let suspect = memory.suspect.clone();
        let mut publisher = Publisher::new(place.clone(), suspect.clone());
        let destination = Self { place, limits, suspect, messages, window: window.clone(), is_blocked: Arc::default() };
        let run = async move {
            let Err(loss) = publish(&mut connection, &mut publisher, &mut queued, &window).await;
            drop(connection);
            let wait = publisher.on_loss(&loss);
            memory.has_lost_messages = !publisher.is_idle();
            memory.suspect = publisher.suspect;
            runtime::sleep(COMMIT_GRACE).await;
            wait
        };
        Ok((destination, run))
    }
}

async fn publish(
    connection: &mut Connection,
    publisher: &mut Publisher<Reply>,
    queued: &mut mpsc::UnboundedReceiver<(v5::Publish, Reply)>,
    window: &AtomicUsize,
) -> Result<Infallible, Loss> {
    loop {
        while let Some((answer, result)) = publisher.next_answer(&mut connection.wire)? {
            window.fetch_add(usize::from(result.is_ok()), Ordering::Relaxed);
            _ = answer.send(result);
        }
        tokio::select! {
            biased;
            Some((message, answer)) = queued.recv() => publisher.publish(&mut connection.wire, message, answer),
            stepped = connection.step(true) => stepped?,
        }
    }
}

#[async_trait]
impl Destination for MqttDestination {
    fn window(&self) -> usize {
        self.limits.window.min(self.window.load(Ordering::Relaxed))
    }

    async fn advance(&mut self, _: Advance) -> Confirmation {
        Box::pin(ready(Ok(())))
    }

    async fn send(&mut self, message: Outgoing) -> Confirmation {
        if self.is_blocked.load(Ordering::Relaxed) {
            let wait = BridgeWait::new(BridgeWaitReason::Starting, "an earlier message was refused");
            return Box::pin(ready(Err(Rejection::Later(wait))));
        }
        let publish = self.limits.publish_of(message, &self.place).and_then(|publish| {
            self.suspect.as_ref().and_then(|suspect| suspect.verdict_on(&publish)).map_or(Ok(publish), Err)
        });
        match publish {
            Ok(publish) => {
                let (answer, answered) = oneshot::channel();
                _ = self.messages.send((publish, answer));
                // The connection's own future reports its loss.
                Box::pin(async { if let Ok(result) = answered.await { result } else { pending().await } })
            }
            Err(reason) => {
                let is_blocked = self.is_blocked.clone();
                is_blocked.store(true, Ordering::Relaxed);
                Box::pin(async move {
                    is_blocked.store(false, Ordering::Relaxed);
                    Err(Rejection::Never(reason))
                })
            }
        }
    }

    fn obstacle(&self) -> Option<BridgeWait> {
        None
    }
}
