//! Routes the effects of applied entries to sessions and metrics.

use crate::metrics::skips::SkippedTarget;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::Origin;
use restante_proto::monitoring::history::interval_of;
use restante_runtime as runtime;
use restante_state::{BatchOutcome, Effect, StateMachine};

use crate::metrics::Metrics;
use crate::metrics::counters::Counters;
use crate::metrics::limits::Limit;
use crate::raft::{LocalClock, LogId};
use crate::registry::SessionRegistry;

/// Receives callbacks from the Raft apply task.
pub(crate) struct EffectRouter {
    origin: Origin,
    registry: Arc<SessionRegistry>,
    clock: Arc<LocalClock>,

    metrics: Arc<Metrics>,
    counters: Counters,
    /// The publish ack latency of the first of this server's batches in the current entry.
    latency: Mutex<Option<Duration>>,
}

impl EffectRouter {
    /// Creates the listener for the server whose batches carry `origin`.
    pub fn new(origin: Origin, registry: Arc<SessionRegistry>, clock: Arc<LocalClock>, metrics: Arc<Metrics>) -> Self {
        Self { origin, registry, clock, metrics, counters: Counters::new(origin), latency: Mutex::new(None) }
    }

    /// Counts an effect in the metrics.
    fn record_effect(&self, effect: &Effect) {
        if let Effect::Batch { origin, sequence, outcome: BatchOutcome::Applied } = *effect
            && origin == self.origin
            && let Some(latency) = self.metrics.batch_applied(sequence, runtime::now())
        {
            self.latency.lock().get_or_insert(latency);
        }
        if let Effect::TargetSkipped { namespace, name, is_queue, is_offline, is_suspended, messages } = effect {
            let target = SkippedTarget {
                namespace: *namespace,
                name: name.clone(),
                is_queue: *is_queue,
                is_suspended: *is_suspended,
            };
            let is_full_session = *is_offline && !*is_suspended;
            if is_full_session && self.metrics.mqtt.offline_skips.record(target.clone(), *messages) {
                tracing::warn!(
                    event = %"mqtt_offline_session_full",
                    client = name.as_str(),
                    "an offline MQTT session has reached its share of --offline-bytes, or --offline-session-bytes, and skips new \
                     messages"
                );
            } else if !is_full_session && self.metrics.skips.record(target, *messages) {
                tracing::warn!(
                    event = %"messages_skipped",
                    target = name.as_str(),
                    reason = if *is_suspended { "no owner of its routes has the permission" } else { "it is full or has used its share" },
                    "a queue or an inbox misses messages"
                );
            }
        }
        self.counters.effect(&self.metrics, effect);
    }

    /// Flushes the counts of the applied entry to the metrics and the history.
    fn record_entry(&self, state: &StateMachine) {
        let before = self.metrics.accepted.get();
        self.counters.applied(&self.metrics, state);
        let accepted = self.metrics.accepted.get() - before;
        if let Some(latency) = self.latency.lock().take().filter(|_| accepted > 0) {
            self.metrics.history.lock().record_latency(interval_of(state.time()), self.origin, latency, accepted);
        }
        if let Some(closed) = state.closed_intervals() {
            self.metrics.history.lock().record(closed);
        }
    }
}

impl crate::raft::ApplyListener for EffectRouter {
    fn effects(&self, effects: &[Effect]) {
        effects.iter().for_each(|effect| self.record_effect(effect));
        self.registry.effects(effects);
        // Overdue timers continue at once, like other unfinished work.
        if effects.iter().any(|effect| matches!(effect, Effect::Stopped(_))) {
            self.registry.trim_unfinished.notify_one();
        }
    }

    fn applied(&self, state: &StateMachine, id: LogId) {
        self.clock.record_applied(state.stamp(), id.leader_id.term);
        self.record_entry(state);
        let mut registry = self.registry.lock();
        registry.forget_applied_routes();
        registry.follow_pause(state);
        registry.review_lingering_acks(state);
        registry.batcher.time = state.time();
        registry.wake();
        let presence = registry.journal.applied(id.index);
        // Wake the forwarder only if it can send a batch or must update its resend timer.
        let forward = registry.batcher.can_forward() || registry.batcher.oldest_forwarded().is_some();
        drop(registry);
        self.registry.set_access_revision(state.access_revision());
        self.registry.set_bridge_revision(state.bridge_revision());
        if presence {
            self.registry.presence.notify_waiters();
        }
        if state.is_trimming() {
            self.registry.trim_unfinished.notify_one();
        }
        if forward {
            self.registry.forward.notify_one();
        }
        self.registry.applied.notify_waiters();
        self.registry.notify_capacity();
    }

    fn paused(&self) {
        self.metrics.hit(Limit::Unflushed);
    }

    fn installed(&self, state: &StateMachine, last: Option<LogId>) {
        self.clock.record_applied(state.stamp(), last.map_or(0, |id| id.leader_id.term));
        self.counters.installed(state);
        let mut registry = self.registry.lock();
        registry.batcher.time = state.time();
        let applied = state.last_sequence(registry.batcher.origin);
        registry.on_snapshot_installed(applied, state);
        registry.journal.installed(last.map_or(0, |id| id.index));
        drop(registry);
        self.registry.set_access_revision(state.access_revision());
        // The revisions of two states cannot be compared.
        self.registry.set_bridge_revision(state.bridge_revision());
        self.registry.bridges_changed.notify_waiters();
        self.registry.presence.notify_waiters();
        self.registry.forward.notify_one();
        self.registry.applied.notify_waiters();
        self.registry.notify_capacity();
    }
}
