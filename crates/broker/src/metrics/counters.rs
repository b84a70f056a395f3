//! Derives message counters from the effects of applied entries.
//!
//! Every server applies every entry, but counts only the sends it received and the acks of its own sessions. Summing
//! over servers gives the cluster's totals. A sessionless ack is counted by the request that makes it.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::Metrics;
use super::limits::Limit;
use restante_proto::client::{PresenceChange, SendFailure};
use restante_proto::{ErrorCode, Offset, Origin, RegistrationId, SendOutcome, SendRejection};
use restante_state::{Effect, Response};

/// Per-entry counts, flushed to [`Metrics`] after each entry. Only the apply task writes them, so they need no atomic
/// read-modify-write.
#[derive(Debug)]
pub struct Counters {
    /// The origin of this server's batches.
    origin: Origin,
    accepted: AtomicU64,
    duplicates: AtomicU64,
    rejected: AtomicU64,
    acked: AtomicU64,
    /// How much the most recent ack added to `acked`.
    last_acked: AtomicU64,
    /// The consumers attached through this server.
    consumers: Mutex<FxHashMap<RegistrationId, AckProgress>>,
}

#[derive(Debug)]
struct AckProgress {
    ack_floor: Offset,
    /// Expired and dropped messages above `ack_floor`. The floor will pass them, but they were not acked.
    withdrawn: u64,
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
            last_acked: AtomicU64::new(0),
            consumers: Mutex::default(),
        }
    }

    /// Counts one effect. Effects must be passed in order.
    pub fn effect(&self, metrics: &Metrics, effect: &Effect<'_>) {
        match effect {
            Effect::Sent { origin, count, duplicate: true, .. } if *origin == self.origin => {
                add(&self.duplicates, (*count).into())
            }
            Effect::Sent { origin, count, result, .. } if *origin == self.origin => self.sent(metrics, *count, result),
            // The preceding `Effect::Acked` was sessionless, so take it back.
            Effect::Responded { response: Response::Acked { .. }, .. } => {
                let acked = self.acked.load(Ordering::Relaxed).saturating_sub(self.last_acked.load(Ordering::Relaxed));
                self.acked.store(acked, Ordering::Relaxed);
            }
            Effect::Responded { origin, response: answer, .. } if *origin == self.origin => {
                self.answered(metrics, answer)
            }
            Effect::Acked { registration, up_to, .. } => {
                let acked = self.consumers.lock().get_mut(registration).map_or(0, |known| {
                    let passed = up_to.0.saturating_sub(known.ack_floor.0);
                    let withdrawn = known.withdrawn.min(passed);
                    *known =
                        AckProgress { ack_floor: known.ack_floor.max(*up_to), withdrawn: known.withdrawn - withdrawn };
                    passed - withdrawn
                });
                add(&self.acked, acked);
                self.last_acked.store(acked, Ordering::Relaxed);
            }
            Effect::Withdrawn { registration, .. } => {
                if let Some(known) = self.consumers.lock().get_mut(registration) {
                    known.withdrawn += 1;
                }
            }
            Effect::Fenced { registration, .. } | Effect::ConsumerLost { registration, .. } => {
                self.consumers.lock().remove(registration);
            }
            // The consumer detached. Later acks belong to another consumer and are counted by its server.
            Effect::Presence(event) if event.change == PresenceChange::Offline => {
                self.consumers.lock().remove(&event.client.registration);
            }
            _ => {}
        }
    }

    fn sent(&self, metrics: &Metrics, count: u32, result: &Result<SendOutcome, SendFailure>) {
        match result {
            Ok(SendOutcome::Accepted(_) | SendOutcome::Reached { .. } | SendOutcome::Scheduled(_)) => {
                add(&self.accepted, count.into());
            }
            Ok(SendOutcome::Rejected(reason)) => {
                add(&self.rejected, count.into());
                match reason {
                    SendRejection::InboxFull | SendRejection::NoCapacityForReceipt => metrics.hit(Limit::Inbox),
                    SendRejection::Recipients(unreached) if unreached.full > 0 => metrics.hit(Limit::Inbox),
                    SendRejection::TooManyScheduled { .. } => metrics.hit(Limit::Delayed),
                    SendRejection::TooManyInboxes { .. } => metrics.hit(Limit::Fanout),
                    SendRejection::NoSuchClient | SendRejection::NoSuchTopic | SendRejection::Recipients(_) => {}
                }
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

    fn answered(&self, metrics: &Metrics, answer: &Response) {
        match answer {
            Response::Attached { registration, acked, .. } => {
                self.consumers.lock().insert(*registration, AckProgress { ack_floor: *acked, withdrawn: 0 });
            }
            Response::Rejected(reason) => {
                if let Some(limit) = limit_of(reason) {
                    metrics.hit(limit);
                }
            }
            _ => {}
        }
    }

    /// Flushes the counts of the applied entry to `metrics`.
    pub fn applied(&self, metrics: &Metrics) {
        for (counted, counter) in [
            (&self.accepted, &metrics.accepted),
            (&self.duplicates, &metrics.duplicates),
            (&self.rejected, &metrics.rejected),
            (&self.acked, &metrics.acked),
        ] {
            let new = counted.load(Ordering::Relaxed);
            if new > 0 {
                counted.store(0, Ordering::Relaxed);
                counter.inc_by(new);
            }
        }
    }

    /// Forgets the local consumers after a snapshot replaced the state.
    pub fn installed(&self) {
        self.consumers.lock().clear();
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
        ErrorCode::DiskFull => Limit::Disk,
        ErrorCode::TopicFull { .. } => Limit::Fanout,
        _ => return None,
    })
}

/// Adds with a plain load and store, which is safe with a single writer.
fn add(counter: &AtomicU64, by: u64) {
    counter.store(counter.load(Ordering::Relaxed) + by, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::client::{ClientInfo, PresenceEvent};
    use restante_proto::sharing::Unreached;
    use restante_proto::{Epoch, Id, Name, Sequence, Time};

    const LOCAL: Origin = Origin { replica_id: 1, boot: 1 };

    fn sent(origin: Origin, result: Result<SendOutcome, SendFailure>) -> Effect<'static> {
        Effect::Sent { origin, producer: Id(1), sequence: Sequence(1), count: 1, result, duplicate: false }
    }

    fn duplicate(result: Result<SendOutcome, SendFailure>) -> Effect<'static> {
        Effect::Sent { origin: LOCAL, producer: Id(1), sequence: Sequence(1), count: 1, result, duplicate: true }
    }

    #[test]
    fn counts_local_accepted_duplicate_and_rejected_sends() {
        let (counters, metrics) = (Counters::new(LOCAL), Metrics::default());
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
        counters.applied(&metrics);
        counters.applied(&metrics);
        assert_eq!((metrics.accepted.get(), metrics.duplicates.get(), metrics.rejected.get()), (2, 2, 2));
        assert_eq!(metrics.limits.hits(Limit::Inbox), 1);
        assert_eq!(metrics.limits.hits(Limit::ProducerMaxInFlight), 1);
    }

    #[test]
    fn acks_are_counted_once_on_the_consumers_server() {
        let (counters, metrics) = (Counters::new(LOCAL), Metrics::default());
        let acked = |registration, up_to| Effect::Acked {
            registration: Id(registration),
            epoch: Epoch(1),
            up_to: Offset(up_to),
        };
        let answer = Response::Attached { registration: Id(5), epoch: Epoch(1), acked: Offset(10) };
        counters.effect(&metrics, &Effect::Responded { origin: LOCAL, request_id: 1, response: answer });
        counters.effect(&metrics, &acked(5, 12));
        counters.effect(&metrics, &acked(5, 12));
        counters.effect(&metrics, &acked(6, 100));
        counters.effect(&metrics, &Effect::Fenced { registration: Id(5), epoch: Epoch(1), by: None });
        counters.effect(&metrics, &acked(5, 20));
        counters.applied(&metrics);
        assert_eq!(metrics.acked.get(), 2);
    }

    #[test]
    fn withdrawn_messages_and_sessionless_acks_are_not_counted() {
        let (counters, metrics) = (Counters::new(LOCAL), Metrics::default());
        let (registration, epoch) = (Id(5), Epoch(1));
        let responded = |response| Effect::Responded { origin: LOCAL, request_id: 1, response };
        for effect in [
            responded(Response::Attached { registration, epoch, acked: Offset(0) }),
            Effect::Withdrawn { registration, offset: Offset(1), dropped: false },
            Effect::Acked { registration, epoch, up_to: Offset(3) },
            Effect::Acked { registration, epoch, up_to: Offset(9) },
            responded(Response::Acked { registration, epoch, up_to: Offset(9) }),
        ] {
            counters.effect(&metrics, &effect);
        }
        counters.applied(&metrics);
        assert_eq!(metrics.acked.get(), 2);
    }

    #[test]
    fn acks_after_detach_are_not_counted() {
        let (counters, metrics) = (Counters::new(LOCAL), Metrics::default());
        let answer = Response::Attached { registration: Id(5), epoch: Epoch(1), acked: Offset(0) };
        counters.effect(&metrics, &Effect::Responded { origin: LOCAL, request_id: 1, response: answer });
        let name = Name::new("a").unwrap();
        let client = ClientInfo {
            server: name.clone(),
            name,
            registration: Id(5),
            online: false,
            last_seen: Time(0),
            backlog: 3,
            backlog_bytes: 0,
            producers: 0,
        };
        let gone = PresenceEvent { index: 2, change: PresenceChange::Offline, client };
        counters.effect(&metrics, &Effect::Presence(Box::new(gone)));
        counters.effect(&metrics, &Effect::Acked { registration: Id(5), epoch: Epoch(1), up_to: Offset(3) });
        counters.applied(&metrics);
        assert_eq!(metrics.acked.get(), 0);
    }

    #[test]
    fn rejections_increment_the_matching_limit() {
        let answered =
            |reason| Effect::Responded { origin: LOCAL, request_id: 1, response: Response::Rejected(reason) };
        let rejected = |reason| sent(LOCAL, Ok(SendOutcome::Rejected(reason)));
        let (gone, full) = (Unreached { unknown: 1, full: 0 }, Unreached { unknown: 1, full: 2 });
        for (effect, limit) in [
            (answered(ErrorCode::TooManyClients { quota: 1 }), Some(Limit::Clients)),
            (answered(ErrorCode::TooManyProducers { quota: 1 }), Some(Limit::Producers)),
            (answered(ErrorCode::TooManyServers { limit: 1 }), Some(Limit::Servers)),
            (answered(ErrorCode::TooManyTopics { limit: 1 }), Some(Limit::Topics)),
            (answered(ErrorCode::TooManySubscriptions { limit: 1 }), Some(Limit::Subscriptions)),
            (answered(ErrorCode::TopicFull { limit: 1 }), Some(Limit::Fanout)),
            (answered(ErrorCode::NotRegistered), None),
            (rejected(SendRejection::InboxFull), Some(Limit::Inbox)),
            (rejected(SendRejection::NoCapacityForReceipt), Some(Limit::Inbox)),
            (rejected(SendRejection::Recipients(full)), Some(Limit::Inbox)),
            (rejected(SendRejection::Recipients(gone)), None),
            (rejected(SendRejection::TooManyScheduled { limit: 1 }), Some(Limit::Delayed)),
            (rejected(SendRejection::TooManyInboxes { inboxes: 2, limit: 1 }), Some(Limit::Fanout)),
            (sent(LOCAL, Err(SendFailure::Unavailable(ErrorCode::Busy))), Some(Limit::Fanout)),
            (sent(LOCAL, Err(SendFailure::TooManyInFlight { max_in_flight: 1 })), Some(Limit::ProducerMaxInFlight)),
        ] {
            let (counters, metrics) = (Counters::new(LOCAL), Metrics::default());
            counters.effect(&metrics, &effect);
            for one in Limit::ALL {
                assert_eq!(metrics.limits.hits(one), u64::from(Some(one) == limit), "{one:?} by {effect:?}");
            }
        }
    }
}
