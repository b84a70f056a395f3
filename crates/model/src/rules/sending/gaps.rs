//! Gaps: the reader of an inbox or a queue is told how many publishes it has missed.

use std::sync::Arc;

use restante_proto::{Id, Offset};

use crate::{Arrival, Destination, Event, Message, Model, Removal, Role, Stored};

impl Destination {
    /// Whether the last message that entered is pending, and no consumer can have received it.
    fn has_unseen_end(&self) -> bool {
        let is_unseen = |last: &Stored| match self.role {
            Role::Queue => !last.is_leased(),
            _ => self.end > self.inbox.redelivered_up_to.max(self.inbox.possibly_seen_up_to).max(self.window_end()),
        };
        self.messages.get(&self.end).is_some_and(is_unseen)
    }
}

impl Model {
    /// Counts a message that an inbox or a queue misses. Its newest message reports that if it can, and otherwise a later one.
    pub(in crate::rules) fn skip(&mut self, id: Id, message: &Arc<Message>) {
        self.count(id, |counters| counters.received += 1);
        self.count(id, |counters| counters.skipped += 1);
        self.emit(Event::Skipped { place: self.place(id), message: message.clone() });
        if self.is_before_0_5() || self.destinations[&id].bridge.is_some() {
            return;
        }
        let has_held = self.held_for(id).next().is_some();
        let of = &mut self.destinations[&id];
        of.missed += 1;
        if !has_held && of.has_unseen_end() {
            let end = of.end;
            of.messages[&end].history.missed += std::mem::take(&mut of.missed);
        }
    }

    /// Appends a copy that a subscription or a binding has routed. It reports what no other message does yet.
    pub(in crate::rules) fn append_routed(&mut self, id: Id, mut stored: Stored, cause: Arrival) -> Offset {
        stored.history.missed += std::mem::take(&mut self.destinations[&id].missed);
        self.append(id, stored, cause)
    }

    /// Leaves the gap that a removed message was to report to a later one, unless a consumer has had the message.
    pub(in crate::rules) fn keep_gap(&mut self, id: Id, stored: &Stored, cause: Removal) {
        if cause.may_be_unread() {
            self.destinations[&id].missed += stored.history.missed;
        }
    }
}

impl Removal {
    /// Whether a message can end in this way before a consumer has received it.
    pub(crate) fn may_be_unread(self) -> bool {
        matches!(self, Self::Expired | Self::Dropped | Self::Purged | Self::Cancelled | Self::Replaced)
    }
}
