//! Derives message counters from the effects of applied entries.
//!
//! Every server applies every entry, but counts only the sends and the acks that it received. Summing over servers
//! gives the cluster's totals.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Metrics;
use super::limits::Limit;
use restante_proto::routing::RoutingError;
use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, ExceededQuota, Origin, SendAck, SendOutcome, SendRejection};
use restante_state::{Effect, Response, StateMachine};

/// Per-entry counts, flushed to [`Metrics`] after each entry. Only the apply task writes them, so they need no atomic
/// read-modify-write.
#[derive(Debug)]
pub struct Counters {
    /// The origin of this server's batches.
    origin: Origin,
    accepted: AtomicU64,
    duplicates: AtomicU64,
    rejected: AtomicU64,
    /// [`StateMachine::acked_through`] after the previous entry.
    acked: AtomicU64,
}

impl Counters {
    /// Creates counters for the server whose batches carry `origin`.
    pub fn new(origin: Origin) -> Self {
        Self {
            origin,
            accepted: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            acked: AtomicU64::new(0),
        }
    }

    /// Counts one effect. Effects must be passed in order.
    pub fn effect(&self, metrics: &Metrics, effect: &Effect) {
        if let Effect::Sent {
            principal,
            result:
                Ok(SendAck { outcome: SendOutcome::Rejected(SendRejection::ShareExceeded(exceeded)), .. })
                | Err(SendFailure::Blocked(SendRejection::ShareExceeded(exceeded))),
            ..
        } = effect
        {
            metrics.limits.record_rejected_sender(*principal, *exceeded);
        }
        match effect {
            Effect::Sent { origin, count, duplicate: true, .. } if *origin == self.origin => {
                add(&self.duplicates, (*count).into())
            }
            Effect::Sent { origin, count, result, .. } if *origin == self.origin => self.sent(metrics, *count, result),
            Effect::Accepted { origin, outcomes, .. } if *origin == self.origin => {
                add(&self.accepted, outcomes.iter().map(|run| u64::from(run.count)).sum())
            }
            Effect::Responded { origin, response: Response::Rejected(reason), .. } if *origin == self.origin => {
                limit_of(reason).into_iter().for_each(|limit| metrics.hit(limit))
            }
            _ => {}
        }
    }

    fn sent(&self, metrics: &Metrics, count: u32, result: &Result<SendAck, SendFailure>) {
        match result.as_ref().map(|ack| &ack.outcome) {
            Ok(
                SendOutcome::Accepted(_)
                | SendOutcome::Reached { .. }
                | SendOutcome::Scheduled(_)
                | SendOutcome::Retained { .. }
                | SendOutcome::Merged(_)
                | SendOutcome::Replaced(_)
                | SendOutcome::Waiting,
            ) => {
                add(&self.accepted, count.into());
            }
            Ok(SendOutcome::Rejected(reason)) | Err(SendFailure::Blocked(reason)) => {
                add(&self.rejected, count.into());
                count_limit_hit(metrics, reason);
            }
            Err(failure) => {
                add(&self.rejected, count.into());
                match failure {
                    SendFailure::TooManyInFlight { .. } => metrics.hit(Limit::ProducerMaxInFlight),
                    SendFailure::Unavailable(ErrorCode::Busy) => metrics.hit(Limit::Fanout),
                    _ => {}
                }
            }
        }
    }

    /// Flushes the counts of the applied entry to `metrics`.
    pub fn applied(&self, metrics: &Metrics, state: &StateMachine) {
        let acked = state.acked_through(self.origin);
        metrics.acked.inc_by(acked.saturating_sub(self.acked.swap(acked, Ordering::Relaxed)));
        for (counted, counter) in [
            (&self.accepted, &metrics.accepted),
            (&self.duplicates, &metrics.duplicates),
            (&self.rejected, &metrics.rejected),
        ] {
            let new = counted.load(Ordering::Relaxed);
            if new > 0 {
                counted.store(0, Ordering::Relaxed);
                counter.inc_by(new);
            }
        }
    }

    /// Continues from a state that has replaced the previous one.
    pub fn installed(&self, state: &StateMachine) {
        self.acked.store(state.acked_through(self.origin), Ordering::Relaxed);
    }
}

/// Returns the limit that caused `reason`, if any.
fn limit_of(reason: &ErrorCode) -> Option<Limit> {
    Some(match reason {
        ErrorCode::TooManyClients { .. } => Limit::Clients,
        ErrorCode::TooManyRequesters { .. } => Limit::Requesters,
        ErrorCode::TooManyProducers { .. } => Limit::Producers,
        ErrorCode::TooManyServers { .. } => Limit::Servers,
        ErrorCode::TooManyBackups { .. } => Limit::Backups,
        ErrorCode::TooManyTopics { .. } => Limit::Topics,
        ErrorCode::TooManySubscriptions { .. } => Limit::Subscriptions,
        ErrorCode::TooManyConnections { .. } => Limit::Connections,
        ErrorCode::TooManyQueues { .. } => Limit::Queues,
        ErrorCode::TooManyConsumers { .. } => Limit::Consumers,
        ErrorCode::TooManyCursors { .. } => Limit::Cursors,
        ErrorCode::QuotaExceeded(ExceededQuota::StorageBytes(_)) => Limit::NamespaceStorage,
        ErrorCode::ShareExceeded(_) => Limit::Share,
        ErrorCode::TooMany { .. } => Limit::AccessObjects,
        ErrorCode::Routing(error) if matches!(**error, RoutingError::TooMany { .. }) => Limit::RoutingObjects,
        ErrorCode::DiskFull => Limit::Disk,
        ErrorCode::TopicFull { .. } => Limit::Fanout,
        _ => return None,
    })
}

/// Adds with a plain load and store, which is safe with a single writer.
fn add(counter: &AtomicU64, by: u64) {
    counter.store(counter.load(Ordering::Relaxed) + by, Ordering::Relaxed);
}

/// Counts the limit that has rejected or blocked a send, if it was one.
fn count_limit_hit(metrics: &Metrics, reason: &SendRejection) {
    match reason {
        SendRejection::InboxFull | SendRejection::NoCapacityForReceipt => metrics.hit(Limit::Inbox),
        SendRejection::Recipients(unreached) if unreached.full > 0 => metrics.hit(Limit::Inbox),
        SendRejection::TooManyScheduled { .. } => metrics.hit(Limit::Delayed),
        SendRejection::TooManyInboxes { .. } => metrics.hit(Limit::Fanout),
        SendRejection::QueueFull | SendRejection::LargerThanQueue => metrics.hit(Limit::Queue),
        SendRejection::SubscriberFull => metrics.hit(Limit::Subscriber),
        SendRejection::TooManyKeys { .. } => metrics.hit(Limit::Keys),
        SendRejection::TooManyLastValues { .. } => metrics.hit(Limit::Topics),
        SendRejection::StorageQuota { .. } => metrics.hit(Limit::NamespaceStorage),
        SendRejection::ShareExceeded(_) => metrics.hit(Limit::Share),
        SendRejection::LengthLimit => metrics.hit(Limit::QueueLength),
        SendRejection::NoSuchClient
        | SendRejection::NoSuchExchange
        | SendRejection::InternalExchange
        | SendRejection::PermissionDenied
        | SendRejection::PayloadTooLarge(_)
        | SendRejection::NoSuchQueue
        | SendRejection::NoSubscribers
        | SendRejection::Recipients(_)
        | SendRejection::KeyReused
        | SendRejection::PositionMismatch
        | SendRejection::Relation { .. }
        | SendRejection::DeliveryEnded(_) => {}
    }
}

/// Records that a send is still blocked, although it is not logged again.
pub(crate) fn record_blocked(metrics: &Metrics, sender: restante_state::Principal, reason: &SendRejection) {
    count_limit_hit(metrics, reason);
    if let SendRejection::ShareExceeded(exceeded) = reason {
        metrics.limits.record_rejected_sender(sender, *exceeded);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::messaging::sharing::Unreached;
    use restante_proto::{Id, Offset, Sequence};
    use restante_state::Principal;

    const LOCAL: Origin = Origin { replica_id: 1, boot: 1 };

    fn sent(origin: Origin, result: Result<SendOutcome, SendFailure>) -> Effect {
        Effect::Sent {
            origin,
            principal: Principal(0),
            producer: Id(1),
            sequence: Sequence(1),
            count: 1,
            result: result.map(|outcome| SendAck::new(outcome, Default::default())),
            duplicate: false,
        }
    }

    fn duplicate(result: Result<SendOutcome, SendFailure>) -> Effect {
        Effect::Sent {
            origin: LOCAL,
            principal: Principal(0),
            producer: Id(1),
            sequence: Sequence(1),
            count: 1,
            result: result.map(|outcome| SendAck::new(outcome, Default::default())),
            duplicate: true,
        }
    }

    #[test]
    fn counts_local_accepted_duplicate_and_rejected_sends() {
        let counters = Counters::new(LOCAL);
        let metrics = Metrics::default();
        let accepted = Ok(SendOutcome::Accepted(Offset(1)));
        let remote = Origin { replica_id: 2, boot: 1 };
        for effect in [
            sent(LOCAL, accepted.clone()),
            duplicate(accepted.clone()),
            sent(LOCAL, Ok(SendOutcome::Reached { inboxes: 0, full: 0 })),
            duplicate(Ok(SendOutcome::Reached { inboxes: 0, full: 0 })),
            // Received by another server, so not counted.
            sent(remote, accepted),
            sent(LOCAL, Ok(SendOutcome::Rejected(SendRejection::InboxFull))),
            sent(LOCAL, Err(SendFailure::TooManyInFlight { max_in_flight: 1 })),
        ] {
            counters.effect(&metrics, &effect);
        }
        counters.applied(&metrics, &StateMachine::new());
        counters.applied(&metrics, &StateMachine::new());
        assert_eq!((metrics.accepted.get(), metrics.duplicates.get(), metrics.rejected.get()), (2, 2, 2));
        assert_eq!(metrics.limits.hits(Limit::Inbox), 1);
        assert_eq!(metrics.limits.hits(Limit::ProducerMaxInFlight), 1);
    }

    #[test]
    fn rejections_increment_the_matching_limit() {
        let answered = |reason| Effect::Responded {
            origin: LOCAL,
            principal: Principal(0),
            request_id: 1,
            response: Response::Rejected(reason),
        };
        let rejected = |reason| sent(LOCAL, Ok(SendOutcome::Rejected(reason)));
        let gone = Unreached { unknown: 1, full: 0 };
        let full = Unreached { unknown: 1, full: 2 };
        for (effect, limit) in [
            (answered(ErrorCode::TooManyClients { quota: 1 }), Some(Limit::Clients)),
            (answered(ErrorCode::TooManyProducers { quota: 1 }), Some(Limit::Producers)),
            (answered(ErrorCode::TooManyServers { limit: 1 }), Some(Limit::Servers)),
            (answered(ErrorCode::TooManyTopics { limit: 1 }), Some(Limit::Topics)),
            (answered(ErrorCode::TooManySubscriptions { limit: 1 }), Some(Limit::Subscriptions)),
            (answered(ErrorCode::TopicFull { limit: 1 }), Some(Limit::Fanout)),
            (answered(ErrorCode::TooManyQueues { limit: 1 }), Some(Limit::Queues)),
            (answered(ErrorCode::TooManyConsumers { limit: 1 }), Some(Limit::Consumers)),
            (answered(ErrorCode::TooManyCursors { limit: 1 }), Some(Limit::Cursors)),
            (answered(ErrorCode::NotRegistered), None),
            (rejected(SendRejection::QueueFull), Some(Limit::Queue)),
            (rejected(SendRejection::SubscriberFull), Some(Limit::Subscriber)),
            (rejected(SendRejection::TooManyKeys { limit: 1 }), Some(Limit::Keys)),
            (rejected(SendRejection::InboxFull), Some(Limit::Inbox)),
            (rejected(SendRejection::NoCapacityForReceipt), Some(Limit::Inbox)),
            (rejected(SendRejection::Recipients(full)), Some(Limit::Inbox)),
            (rejected(SendRejection::Recipients(gone)), None),
            (rejected(SendRejection::TooManyScheduled { limit: 1 }), Some(Limit::Delayed)),
            (rejected(SendRejection::TooManyInboxes { inboxes: 2, limit: 1 }), Some(Limit::Fanout)),
            (sent(LOCAL, Err(SendFailure::Unavailable(ErrorCode::Busy))), Some(Limit::Fanout)),
            (sent(LOCAL, Err(SendFailure::TooManyInFlight { max_in_flight: 1 })), Some(Limit::ProducerMaxInFlight)),
        ] {
            let counters = Counters::new(LOCAL);
            let metrics = Metrics::default();
            counters.effect(&metrics, &effect);
            for one in Limit::ALL {
                assert_eq!(metrics.limits.hits(one), u64::from(Some(one) == limit), "{one:?} by {effect:?}");
            }
        }
    }
}
