//! What a restored cluster does at once, unless it is paused.

use std::io;

use restante_proto::{NamespaceId, Timestamp};
use serde::Serialize;

use super::pages::Reader;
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

impl Reader<'_> {
    /// See [`crate::StateMachine::overdue`].
    pub(crate) fn overdue(&self, utc: Timestamp) -> io::Result<Overdue> {
        let now = self.catalog.stamp().plus_ms(utc.0.saturating_sub(self.catalog.utc.0));
        let mut overdue = Overdue {
            message_ttls: self.index.timers.has_passed(TimerKind::Expiry, now),
            schedules: self
                .catalog
                .schedules
                .due_namespaces(now.utc)
                .flat_map(|it| self.catalog.schedules.due(it, now.utc))
                .count() as u64,
            ..Overdue::default()
        };
        for log in self.catalog.destinations.iter() {
            let (names, max_age_ms) = match log.queue() {
                Some(queue) => (&mut overdue.queues, queue.settings.ttl_ms),
                None => (&mut overdue.topics, log.topic().and_then(|topic| topic.retention.max_age_ms)),
            };
            if let Some(max_age_ms) = max_age_ms
                && let Some(oldest) = log.first_after(self.index, 0)?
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
