//! Decides how long the acks of queue consumers stay in the open batch.
//!
//! An ack that holds nothing up lingers, so that it shares the log entry of the next command. Whether it holds something up can
//! change with every entry, so the lingering acks are reviewed when they are batched and after each entry.
//!
//! A reader may wait for a job's result at any server. Its server therefore [announces](crate::replication::result_readers) the
//! queue to the others, and the acks of that queue do not linger for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::queue::Settlement;
use restante_proto::request::command::Command;
use restante_proto::{ConsumerId, Id};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::{Principal, StateMachine};

use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// How often a queue is announced while a reader waits for one of its results.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a queue's acks are not delayed after an announcement. It exceeds the interval, so that there is no gap between two.
const ANNOUNCEMENT_LIFETIME: Duration = ANNOUNCE_INTERVAL.saturating_mul(2);

/// The settlements in the open batch that are lingering, and the queues whose results are awaited.
#[derive(Debug, Default)]
pub(crate) struct LingeringAcks {
    /// The sequence of the last batch in which a settlement has lingered.
    pub batch: u64,
    /// The consumers of the settlements in that batch, while it lingers.
    consumers: Vec<ConsumerId>,
    /// How many of `consumers` were reviewed since the last entry.
    reviewed: usize,
    /// The readers at this server, by queue.
    readers: BTreeMap<Id, Readers>,
    /// Until when a reader at any server may be waiting, by queue.
    awaited_until: BTreeMap<Id, Instant>,
}

#[derive(Debug, Default)]
struct Readers {
    waiting: usize,
    /// When the queue must be announced again. `None` if it has not been announced yet.
    announce_at: Option<Instant>,
}

impl LingeringAcks {
    fn is_awaited(&self, queue: Id, now: Instant) -> bool {
        self.readers.contains_key(&queue) || self.awaited_until.get(&queue).is_some_and(|until| now < *until)
    }

    /// Whether a settlement was batched since the last review.
    pub fn needs_review(&self) -> bool {
        self.reviewed < self.consumers.len()
    }

    /// Returns the queues to announce now, and when to call it again. It forgets the queues whose readers have left.
    pub fn take_announcements(&mut self, now: Instant) -> (Vec<Id>, Option<Instant>) {
        self.readers.retain(|_, it| it.waiting > 0 || it.announce_at.is_none_or(|at| now < at));
        let is_due = self.readers.values().any(|it| it.announce_at.is_some_and(|at| at <= now));
        let mut queues = Vec::new();
        // All queues are repeated together, so that many readers cost one message for each interval.
        for (queue, readers) in &mut self.readers {
            if readers.announce_at.is_none() || (is_due && readers.waiting > 0) {
                readers.announce_at = Some(now + ANNOUNCE_INTERVAL);
                queues.push(*queue);
            }
        }
        (queues, self.readers.values().filter_map(|it| it.announce_at).min())
    }
}

/// A guard that marks a queue as having a client that waits for a job's result, so that the queue's acks are not delayed.
pub(crate) struct ResultReader<'a> {
    registry: &'a SessionRegistry,
    queue: Id,
}

impl Drop for ResultReader<'_> {
    fn drop(&mut self) {
        if let Some(readers) = self.registry.lock().lingering.readers.get_mut(&self.queue) {
            readers.waiting -= 1;
        }
    }
}

impl SessionRegistry {
    /// Records that a reader at this server waits for the end of a job of `queue`. The caller holds the lock of `state`.
    pub fn add_result_reader(&self, queue: Id, state: &StateMachine) -> ResultReader<'_> {
        let mut registry = self.lock();
        let readers = registry.lingering.readers.entry(queue).or_default();
        readers.waiting += 1;
        if readers.announce_at.is_none() {
            self.result_reader_arrived.notify_one();
            registry.review_lingering_acks(state);
            self.forward.notify_one();
        }
        ResultReader { registry: self, queue }
    }

    /// Records another server's announcement that readers wait for results of `queues`. The caller holds the lock of `state`.
    pub fn on_results_awaited(&self, queues: &[Id], state: &StateMachine) {
        let now = runtime::now();
        let mut registry = self.lock();
        let awaited_until = &mut registry.lingering.awaited_until;
        awaited_until.retain(|_, until| now < *until);
        awaited_until.extend(queues.iter().map(|queue| (*queue, now + ANNOUNCEMENT_LIFETIME)));
        registry.review_lingering_acks(state);
        self.forward.notify_one();
    }

    /// Forwards the lingering acks, and waits until they are applied.
    pub async fn commit_lingering_acks(&self) {
        let batch = self.lock().lingering.batch;
        self.batch_applied(batch).await;
    }
}

impl RegistryState {
    /// Whether a `Settle` of the session `id` may linger, as far as that depends on the command and on its client.
    pub(super) fn may_settle_linger(&mut self, id: SessionId, principal: Principal, command: &Command<'_>) -> bool {
        let Command::Settle { consumer, started, ref settlements, prefetch, .. } = *command else { return false };
        let lingers_acks = self.sessions.get(&id).is_some_and(|it| it.lingers_acks);
        let only_acks = settlements.iter().all(|(_, it)| matches!(it, Settlement::Ack | Settlement::Complete(_)));
        let may_linger = self.unavailable.is_none() && (settlements.is_empty() || (lingers_acks && only_acks));
        let is_own = self.is_consumer_of(consumer, principal);
        let Some(local) = self.consumers.get_mut(&consumer).filter(|_| is_own) else {
            // The consumer of a `basic.get` is not attached to a session.
            return may_linger && !settlements.is_empty() && prefetch.is_none();
        };
        let changes_prefetch = prefetch.is_some_and(|change| local.is_new_prefetch(change));
        let awaits_start = std::mem::take(&mut local.awaits_start);
        // A client that cannot ask for a flush may be waiting for this reply, in order to report the start of a later job.
        let has_more_to_report = !lingers_acks && started.0.saturating_add(1) < local.next;
        may_linger && !changes_prefetch && !awaits_start && !has_more_to_report && local.receipt_range.is_none()
    }

    /// Records that a settlement of `consumer` was just added to the open batch, where it may linger.
    pub(super) fn note_lingering(&mut self, consumer: ConsumerId) {
        let batch = self.batcher.next_sequence();
        let lingering = &mut self.lingering;
        if std::mem::replace(&mut lingering.batch, batch) != batch {
            lingering.consumers.clear();
            lingering.reviewed = 0;
        }
        if self.batcher.is_lingering() && lingering.consumers.last() != Some(&consumer) {
            lingering.consumers.push(consumer);
        }
    }

    /// Ends the linger period if something waits for one of the lingering acks. The caller must then wake the forwarder.
    pub fn review_lingering_acks(&mut self, state: &StateMachine) {
        self.lingering.reviewed = 0;
        self.review_new_acks(state);
    }

    /// Like [`Self::review_lingering_acks`], for only the acks that were batched since the last review.
    pub fn review_new_acks(&mut self, state: &StateMachine) {
        let lingering = &mut self.lingering;
        if lingering.batch != self.batcher.next_sequence() || !self.batcher.is_lingering() {
            lingering.consumers.clear();
            lingering.reviewed = 0;
            return;
        }
        let new = std::mem::replace(&mut lingering.reviewed, lingering.consumers.len())..;
        let now = runtime::now();
        let is_awaited = |consumer: &ConsumerId| {
            state.ack_urgency(*consumer).is_none_or(|(queue, is_urgent)| is_urgent || lingering.is_awaited(queue, now))
        };
        if lingering.consumers[new].iter().any(is_awaited) {
            self.batcher.flush();
        } else {
            runtime::probe(Probe::QueueAckLingered);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_announced_once_for_each_interval_and_forgotten_after_its_last_reader() {
        let mut lingering = LingeringAcks::default();
        let start = runtime::now();
        let [second, third] = [1, 2].map(|intervals| start + intervals * ANNOUNCE_INTERVAL);
        lingering.readers.entry(Id(1)).or_default().waiting = 1;
        assert_eq!(lingering.take_announcements(start), (vec![Id(1)], Some(second)));
        lingering.readers.entry(Id(2)).or_default();
        assert_eq!(lingering.take_announcements(start), (vec![Id(2)], Some(second)), "its reader has left already");
        assert_eq!(lingering.take_announcements(second), (vec![Id(1)], Some(third)));
        lingering.readers.entry(Id(1)).or_default().waiting = 0;
        assert_eq!(lingering.take_announcements(third), (Vec::new(), None));
    }
}
