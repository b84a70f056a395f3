//! The guarantee P12, stated apart from the rules that keep it: a copy ends only by an ack, by a rule that someone has stated, or with a
//! gap that its reader is told of.

use std::collections::BTreeSet;

use restante_proto::Id;

use crate::{Arrival, Destination, Event, Model, Removal, Role, Step, Stored, Table};

const STATED: &str = "a copy expires or is dropped only by a limit that was stated";
const TOLD: &str = "every missed copy is reported to its reader once";
pub(super) const RELEASED: &str = "a held copy is released as soon as its route has an owner with the permission";

/// Whether a broken rule is one of P12.
pub(crate) fn is_loss(rule: &str) -> bool {
    [STATED, TOLD, RELEASED].contains(&rule)
}

/// The missed messages that an inbox or a queue has yet to report.
fn unreported(of: &Destination) -> u64 {
    of.missed + of.messages.values().map(|stored| stored.history.missed).sum::<u64>()
}

impl Model {
    /// Checks that a copy which leaves its destination for `cause` has a limit that says so.
    pub(super) fn check_ending(&mut self, id: Id, stored: &Stored, cause: Removal) {
        let of @ Destination { queue, topic, .. } = &self.destinations[&id];
        let rules = queue.amqp.as_ref().map(|declared| &declared.rules);
        let is_stated = match cause {
            Removal::Expired => {
                stored.message.expires.is_some() || queue.settings.ttl_ms.or(topic.retention.max_age_ms).is_some()
            }
            Removal::Dropped if of.role == Role::Topic => {
                self.is_before_0_5() || topic.retention.max_messages.or(topic.retention.max_bytes).is_some()
            }
            Removal::Dropped => {
                of.drops_oldest() || rules.is_some_and(|it| it.max_length.or(it.max_length_bytes).is_some())
            }
            _ => true,
        };
        self.require(is_stated, STATED);
    }

    /// Checks that each message which the entry has skipped is either reported by a delivery, or still to be reported.
    pub(super) fn check_gaps(&mut self, before: &Table<Id, Destination>, steps: &[Step]) {
        let events = || steps.iter().flat_map(|step| &step.events);
        let skipped =
            events().filter_map(|event| if let Event::Skipped { place, .. } = event { Some(place.id) } else { None });
        let is_balanced = |id: Id| {
            let Some(after) = self.destinations.get(&id).filter(|it| it.bridge.is_none()) else { return true };
            let mut added = 0;
            let mut delivered = 0;
            for event in events().filter(|event| event.place().is_some_and(|place| place.id == id)) {
                match event {
                    Event::Skipped { .. } => added += 1,
                    Event::Stored { stored, cause: Arrival::Claimed | Arrival::Returned, .. } => {
                        added += stored.history.missed
                    }
                    Event::Removed { stored, cause, .. } if !cause.may_be_unread() => {
                        delivered += stored.history.missed
                    }
                    _ => {}
                }
            }
            before.get(&id).map_or(0, unreported) + added == unreported(after) + delivered
        };
        let is_told = BTreeSet::from_iter(skipped).into_iter().all(is_balanced);
        self.require(is_told, TOLD);
    }
}
