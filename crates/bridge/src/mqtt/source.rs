//! An MQTT broker as a source.

use std::convert::Infallible;
use std::future::pending;

use async_trait::async_trait;
use mqtt_proto::Protocol;
use restante_broker::ActiveBridge;
use restante_proto::bridge::{BridgeWait, BridgeWaitReason};
use restante_runtime as runtime;
use tokio::sync::{mpsc, oneshot};

use super::connection::Connection;
use super::reasons::Loss;
use super::subscriber::{Subscriber, subscriptions};
use super::{Memory, MqttBroker};
use crate::native::DeadLetters;
use crate::side::{Received, Source};

pub(crate) struct MqttSource {
    dead_letters: DeadLetters,
    is_session_new: bool,
    subscribed: oneshot::Receiver<()>,
    /// The subscriber bounds it. `None` says that the session of a bridge that is being deleted is empty.
    batches: mpsc::UnboundedReceiver<Option<Vec<Received>>>,
    commits: mpsc::UnboundedSender<u64>,
}

/// The other ends of the source's channels.
struct Channels {
    subscribed: Option<oneshot::Sender<()>>,
    batches: mpsc::UnboundedSender<Option<Vec<Received>>>,
    commits: mpsc::UnboundedReceiver<u64>,
}

impl MqttSource {
    /// Connects, and starts to subscribe, or to unsubscribe if the bridge is being deleted. The future runs the connection, and resolves
    /// when that is lost.
    pub async fn connect<'a>(
        broker: &MqttBroker<'_>,
        bridge: &ActiveBridge,
        memory: &'a mut Memory,
        dead_letters: DeadLetters,
    ) -> Result<(Self, impl Future<Output = BridgeWait> + use<'a>), BridgeWait> {
        let filters = bridge.definition.source.filters();
        let mut wanted = subscriptions(filters).map_err(|filter| {
            BridgeWait::new(BridgeWaitReason::Configuration, format_args!("MQTT cannot spell the filter {filter}"))
        })?;
        let mut unwanted = &subscriptions(&memory.former_filters).unwrap_or_default() - &wanted;
        if bridge.is_deleting {
            unwanted.append(&mut wanted);
        }

        let (mut connection, _) = broker.0.dial(true, &mut memory.dials).await?;
        let is_session_new = std::mem::take(&mut memory.dials.has_new_session);
        let may_differ = std::mem::take(&mut memory.dials.doubts_session) || is_session_new;
        memory.is_subscribed &= !may_differ;
        // On MQTT 3.1.1, every SUBSCRIBE gets the retained messages again.
        if memory.is_subscribed && connection.wire.protocol != Protocol::V500 {
            wanted.clear();
        }
        let mut subscriber = Subscriber::new(filters.to_vec(), bridge.is_deleting);
        // A wider filter may replace a narrower one, so this order leaves no gap.
        wanted.into_iter().for_each(|filter| subscriber.subscribe(&mut connection.wire, filter));
        unwanted.into_iter().for_each(|filter| subscriber.unsubscribe(&mut connection.wire, filter));

        let (subscribed_sender, subscribed) = oneshot::channel();
        let (batch_sender, batches) = mpsc::unbounded_channel();
        let (commits, commit_receiver) = mpsc::unbounded_channel();
        let channels =
            Channels { subscribed: Some(subscribed_sender), batches: batch_sender, commits: commit_receiver };
        let place = broker.0.place.clone();
        let run = async move {
            let Err(loss) = receive(connection, &mut subscriber, channels).await;
            if subscriber.is_settled() && !matches!(loss, Loss::FilterRefused(..)) {
                memory.is_subscribed = true;
                memory.former_filters.clear();
            }
            loss.wait(&place)
        };
        Ok((Self { dead_letters, is_session_new, subscribed, batches, commits }, run))
    }

    /// Whether the broker had no session with the bridge's client id.
    pub fn is_session_new(&self) -> bool {
        self.is_session_new
    }

    /// Waits until the broker has accepted the filters, or until its answer is stuck behind messages. Call it once.
    pub async fn subscribed(&mut self) {
        if (&mut self.subscribed).await.is_err() {
            // The connection's own future reports its loss.
            pending().await
        }
    }
}

async fn receive(
    mut connection: Connection,
    subscriber: &mut Subscriber,
    mut channels: Channels,
) -> Result<Infallible, Loss> {
    loop {
        let now = runtime::now();
        let messages = subscriber.receive(&mut connection.wire, now)?;
        if !messages.is_empty() {
            _ = channels.batches.send(Some(messages));
        }
        if let Some(subscribed) = channels.subscribed.take_if(|_| subscriber.is_settled() || !subscriber.wants_input())
        {
            _ = subscribed.send(());
        }
        if subscriber.poll_drain(&mut connection.wire, now) {
            connection.close().await;
            _ = channels.batches.send(None);
            return pending().await;
        }
        let deadline = subscriber.deadline();
        tokio::select! {
            biased;
            Some(up_to) = channels.commits.recv() => subscriber.commit(&mut connection.wire, up_to),
            stepped = connection.step(subscriber.wants_input()) => stepped?,
            () = runtime::sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
        }
    }
}

#[async_trait]
impl Source for MqttSource {
    async fn receive(&mut self) -> Result<Option<Vec<Received>>, BridgeWait> {
        match self.batches.recv().await {
            Some(batch) => Ok(batch),
            None => pending().await,
        }
    }

    fn commit(&mut self, up_to: u64) {
        _ = self.commits.send(up_to);
    }

    async fn dead_letter(&mut self, message: &Received, reason: &str) -> Result<(), BridgeWait> {
        self.dead_letters.store(message, reason).await
    }
}
