//! The pause of a restored cluster, and what it holds back.

use std::io;

use restante_proto::{NamespaceId, Stamp, Time, Timestamp};
use serde::Serialize;

use super::state::StateMachine;
use crate::index::timers::TimerKind;

/// What has become due since a state was backed up, and so happens as soon as a cluster runs with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Overdue {
    /// The queues with messages beyond the queue's TTL. Outside the default namespace, each is `NAMESPACE/NAME`.
    pub queues: Vec<String>,
    /// The retained topics with messages beyond their age limit, named in the same way.
    pub topics: Vec<String>,
    /// Whether the TTL of some single message has ended.
    pub message_ttls: bool,
    /// The number of schedules that are due.
    pub schedules: u64,
}

impl StateMachine {
    /// While a restored cluster is paused, the last stamp of its backup.
    ///
    /// A paused cluster runs no schedule, releases no delayed message, gives its consumers nothing, and lets nothing expire
    /// that it had then. Its clock goes on, so credentials and deduplication work as usual.
    pub fn paused_at(&self) -> Option<Stamp> {
        self.catalog.paused_at
    }

    /// The elapsed time by which messages expire, if it is `now` otherwise.
    pub fn expiry_time(&self, now: Time) -> Time {
        self.catalog.paused_at.map_or(now, |stamp| stamp.elapsed)
    }

    /// What is due at the instant `utc`, whether or not the cluster is paused. Reads one message of every log that has an
    /// age limit, so it is not for a running server.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn overdue(&self, utc: Timestamp) -> io::Result<Overdue> {
        let now = self.stamp().plus_ms(utc.0.saturating_sub(self.catalog.utc.0));
        let mut overdue = Overdue {
            message_ttls: self.index.timers.has_passed(TimerKind::Expiry, now),
            schedules: self.catalog.schedules.due(now.utc).count() as u64,
            ..Overdue::default()
        };
        for log in self.catalog.destinations.iter() {
            let (names, max_age_ms) = match log.queue() {
                Some(queue) => (&mut overdue.queues, queue.settings.ttl_ms),
                None => (&mut overdue.topics, log.topic().and_then(|topic| topic.retention.max_age_ms)),
            };
            if let Some(max_age_ms) = max_age_ms
                && let Some(oldest) = log.first_after(&self.index, 0)?
                && oldest.entered_at.0.saturating_add(max_age_ms) <= now.elapsed.0
            {
                names.push(match self.catalog.access.namespaces.get(&log.namespace) {
                    Some(of) if log.namespace != NamespaceId::DEFAULT => format!("{}/{}", of.record.name, log.name),
                    _ => log.name.to_string(),
                });
            }
        }
        Ok(overdue)
    }
}
