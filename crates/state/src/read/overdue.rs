//! What a restored cluster does at once, unless it is paused.

use std::io;

use restante_proto::{NamespaceId, Time, Timestamp};
use serde::Serialize;

use super::pages::Reader;
use crate::catalog::destination::Destination;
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
            if self.exceeds_max_age(log, 0, now.elapsed)?
                || self.exceeds_max_age(log, log.spared_up_to(), now.elapsed)?
            {
                let names = if log.queue().is_some() { &mut overdue.queues } else { &mut overdue.topics };
                names.push(match self.catalog.access.namespaces.get(&log.namespace) {
                    Some(of) if log.namespace != NamespaceId::DEFAULT => format!("{}/{}", of.record.name, log.name),
                    _ => log.name.to_string(),
                });
            }
        }
        Ok(overdue)
    }

    /// Whether the first message after the offset `after` has reached the age limit of its log at `now`.
    fn exceeds_max_age(&self, log: &Destination, after: u64, now: Time) -> io::Result<bool> {
        if log.max_age_at(u64::MAX).is_none() {
            return Ok(false);
        }
        let Some(first) = log.first_after(self.index, after)? else { return Ok(false) };
        Ok(log.max_age_at(first.offset).is_some_and(|age_ms| first.entered_at.0.saturating_add(age_ms) <= now.0))
    }
}
