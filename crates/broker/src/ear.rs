//! Routes the effects of applied entries to sessions and metrics.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use super::clock::ClusterClock;
use super::delivery;
use super::hub::SessionRegistry;
use crate::metrics::Metrics;
use crate::metrics::tally::Counters;
use crate::raft::LogId;
use restante_proto::Origin;
use restante_runtime as runtime;
use restante_state::{BatchOutcome, Effect, StateMachine};

/// Receives callbacks from the Raft apply task.
pub(super) struct ApplyListener {
    origin: Origin,
    registry: Arc<SessionRegistry>,
    clock: Arc<ClusterClock>,
    fetches: UnboundedSender<delivery::Fetch>,
    metrics: Arc<Metrics>,
    counters: Counters,
}

impl ApplyListener {
    /// Creates the listener for the server whose batches carry `origin`.
    pub fn new(
        origin: Origin,
        registry: Arc<SessionRegistry>,
        clock: Arc<ClusterClock>,
        fetches: UnboundedSender<delivery::Fetch>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { origin, registry, clock, fetches, metrics, counters: Counters::new(origin) }
    }
}

impl crate::raft::ApplyListener for ApplyListener {
    fn effect(&self, effect: Effect<'_>) {
        if let Effect::Batch { origin, sequence, outcome: BatchOutcome::Applied } = effect
            && origin == self.origin
        {
            self.metrics.batch_applied(sequence, runtime::now());
        }
        self.counters.effect(&self.metrics, &effect);
        self.registry.effect(&effect);
    }

    fn applied(&self, state: &StateMachine, id: LogId) {
        self.clock.applied(state.time(), id.leader_id.term);
        self.counters.applied(&self.metrics);
        let mut registry = self.registry.lock();
        for fetch in delivery::deliver(state, &mut registry) {
            // The receiver is dropped only when the node stops.
            let _ = self.fetches.send(fetch);
        }
        self.metrics.record_deliveries(&mut registry.delivered, self.clock.now());
        registry.wake();
        let presence = registry.journal.applied(id.index);
        // Wake the forwarder only if it can send a batch or must update its resend timer.
        let forward = registry.batcher.can_forward() || registry.batcher.oldest_forwarded().is_some();
        drop(registry);
        if presence {
            self.registry.presence.notify_waiters();
        }
        if forward {
            self.registry.forward.notify_one();
        }
        self.registry.applied.notify_waiters();
        self.registry.notify_capacity();
    }

    fn installed(&self, state: &StateMachine, last: Option<LogId>) {
        self.clock.applied(state.time(), last.map_or(0, |id| id.leader_id.term));
        self.counters.installed();
        let mut registry = self.registry.lock();
        let applied = state.last_sequence(registry.batcher.origin);
        registry.on_snapshot_installed(applied, state);
        registry.journal.installed(state.applied());
        drop(registry);
        self.registry.presence.notify_waiters();
        self.registry.forward.notify_one();
        self.registry.applied.notify_waiters();
        self.registry.notify_capacity();
    }
}
