//! The index of the inboxes and queues for which copies are held.
//!
//! A held copy has no timer. Whatever may end its wait **wakes** its destination, whose copies are then examined before the next command.

use std::collections::BTreeSet;

use restante_proto::NamespaceId;

use super::destination::{Destination, Role};
use crate::index::log::LogId;

/// Derived from the [`Held`](super::destination::Held) of each destination.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    all: BTreeSet<LogId>,
    /// Those that exchanges can reach.
    queues: BTreeSet<(NamespaceId, LogId)>,
    woken: BTreeSet<LogId>,
}

impl Holders {
    pub fn insert(&mut self, holder: &Destination) {
        self.all.insert(holder.log_id());
        self.queues.extend((holder.role == Role::Queue).then_some((holder.namespace, holder.log_id())));
    }

    pub fn remove(&mut self, holder: &Destination) {
        self.all.remove(&holder.log_id());
        self.queues.remove(&(holder.namespace, holder.log_id()));
        self.woken.remove(&holder.log_id());
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = LogId> {
        self.all.iter().copied()
    }

    /// Notes that a route to the destination with this log has changed.
    #[inline]
    pub fn wake(&mut self, log: LogId) {
        if self.all.contains(&log) {
            self.woken.insert(log);
        }
    }

    /// Notes that a route between the exchanges of a namespace has changed.
    pub fn wake_queues(&mut self, namespace: NamespaceId) {
        let queues = self.queues.range((namespace, LogId(0))..=(namespace, LogId(u64::MAX)));
        self.woken.extend(queues.map(|(_, log)| *log));
    }

    /// Takes the first destination that was woken.
    #[inline]
    pub fn pop_woken(&mut self) -> Option<LogId> {
        self.woken.pop_first()
    }

    /// Forgets what the previous entry has woken after its last pass. A replica that has loaded a checkpoint since does not know it.
    pub fn clear_woken(&mut self) {
        self.woken.clear();
    }
}
