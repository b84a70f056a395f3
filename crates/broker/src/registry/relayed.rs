//! Holds relayed publishes for each session, and merges them with the deliveries from its inbox.
//!
//! A run is released once the messages that the inbox had before it are delivered. Until then, no later one is delivered.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use restante_proto::wire::peer::{RelayRecipient, RelayRun};
use restante_proto::{Offset, RegistrationId};
use restante_runtime::{self as runtime, Instant};

use crate::metrics::Metrics;
use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// A session misses new runs while it holds this many bytes.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The same while all runs together exceed the outbox memory. Sessions that keep up stay below it.
const HELD_BYTES_UNDER_PRESSURE: usize = 64 << 10;
/// Memory that a message takes besides its topic and its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// A relayed run, which all its recipients on this server share.
#[derive(Debug)]
pub struct Relayed {
    /// The messages.
    pub run: RelayRun,
    /// When this server received them. Their TTLs count from then.
    pub arrived: Instant,
    /// The packets of the messages for MQTT 3 and for MQTT 5. The first connection that needs them encodes them.
    pub packets: [OnceLock<Vec<Option<Bytes>>>; 2],
    bytes: usize,
    /// The bytes of all runs on this server.
    total: Arc<AtomicUsize>,
}

impl Drop for Relayed {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Relayed {
    /// Wraps a run that has just arrived.
    fn new(run: RelayRun, total: Arc<AtomicUsize>) -> Arc<Self> {
        let bytes =
            run.messages.iter().map(|(_, content)| content.len() + run.topic.len() + MESSAGE_OVERHEAD_BYTES).sum();
        total.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Self { run, arrived: runtime::now(), packets: Default::default(), bytes, total })
    }
}

/// The runs that a session has not taken yet.
#[derive(Default)]
pub(crate) struct HeldRuns {
    runs: VecDeque<(RelayRecipient, Arc<Relayed>)>,
    bytes: usize,
}

impl SessionRegistry {
    /// Queues a run for those of its `recipients` that are still connected.
    pub fn deliver_relayed(&self, run: RelayRun, recipients: &[RelayRecipient], metrics: &Metrics) {
        let count = run.messages.len() as u64;
        let relayed = Relayed::new(run, self.relayed_bytes.clone());
        let mut woken = Vec::with_capacity(recipients.len());
        let mut registry = self.lock();
        let budget = registry.batch_limits.pools.outbox_bytes.max(HELD_BYTES_MAX);
        let share = if self.relayed_bytes.load(Ordering::Relaxed) > budget {
            HELD_BYTES_UNDER_PRESSURE
        } else {
            HELD_BYTES_MAX
        };
        for recipient in recipients {
            let Some(id) = registry.session_of(recipient.inbox, recipient.epoch) else { continue };
            let Some(outbox) = registry.session(id).filter(|outbox| !outbox.ending) else { continue };
            if outbox.held.bytes >= share {
                metrics.mqtt.relay_dropped.inc_by(count);
                continue;
            }
            outbox.held.bytes += relayed.bytes;
            outbox.held.runs.push_back((*recipient, relayed.clone()));
            woken.push(outbox.wake.clone());
        }
        // Each woken session needs the lock at once.
        drop(registry);
        metrics.delivered.inc_by(count * woken.len() as u64);
        woken.iter().for_each(|wake| wake.notify_one());
    }
}

impl RegistryState {
    /// Releases the runs of a session that follow only delivered offsets. If others remain, their inbox becomes ready.
    pub fn release_relayed(&mut self, id: SessionId) {
        while let Some(RelayRecipient { inbox, after, .. }) = self.first_relayed(id) {
            if self.consumers.get(&inbox).is_none_or(|it| it.session != id) {
                return;
            }
            if self.consumers.get(&inbox).is_some_and(|it| it.fetching || it.next <= after.0) {
                self.requeue(inbox);
                return;
            }
            self.release_first_relayed(id);
        }
    }

    fn first_relayed(&self, id: SessionId) -> Option<RelayRecipient> {
        self.sessions.get(&id)?.held.runs.front().map(|(recipient, _)| *recipient)
    }

    /// The offset of `inbox` that the session's oldest held run follows.
    pub fn relayed_after(&self, id: SessionId, inbox: RegistrationId) -> Option<Offset> {
        self.first_relayed(id).filter(|it| it.inbox == inbox).map(|it| it.after)
    }

    /// Moves the session's oldest held run behind its queued events.
    pub fn release_first_relayed(&mut self, id: SessionId) {
        let Some(outbox) = self.session(id) else { return };
        let Some((_, relayed)) = outbox.held.runs.pop_front() else { return };
        outbox.held.bytes -= relayed.bytes;
        if outbox.held.runs.is_empty() {
            // Frees the memory of a burst, but keeps the smallest allocation for the next run.
            outbox.held.runs.shrink_to(4);
        }
        outbox.push_relayed(relayed);
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::messaging::consumer::ConsumerLink;
    use restante_proto::{ClusterId, Epoch, Id, Name, Origin, Sequence};

    use super::*;
    use crate::registry::author::Author;
    use crate::registry::consumers::LocalConsumer;

    #[test]
    fn runs_wait_for_the_inbox_and_are_dropped_beyond_the_share() {
        let name = Name::new("a").unwrap();
        let metrics = Metrics::default();
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, name.clone(), 1 << 20, usize::MAX, Default::default());
        let (id, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        let inbox = Id(1);
        let epoch = Epoch(1);
        let take = |next| {
            let mut registry = registry.lock();
            registry
                .consumers
                .insert(inbox, LocalConsumer::new(id, ConsumerLink { consumer: inbox, epoch, connection: 0 }, next));
            registry.release_relayed(id);
            registry.drain(id).relayed.len()
        };
        let messages = vec![(0, Bytes::from(vec![0; HELD_BYTES_MAX / 2]))];
        let run = RelayRun { index: 1, producer: Id(2), after: Sequence(0), from: name.clone(), topic: name, messages };
        let deliver = |epoch| {
            registry.deliver_relayed(run.clone(), &[RelayRecipient { inbox, epoch, after: Offset(1) }], &metrics)
        };
        assert_eq!(take(1), 0);
        (0..3).for_each(|_| deliver(epoch));
        assert_eq!((take(1), take(2), metrics.mqtt.relay_dropped.get()), (0, 2, 1));
        deliver(Epoch(2));
        deliver(epoch);
        assert_eq!(take(2), 1, "only the run for this connection");
        assert_eq!(registry.relayed_bytes.load(Ordering::Relaxed), 0);
    }
}
