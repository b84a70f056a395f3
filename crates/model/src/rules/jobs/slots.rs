//! The concurrency limit of groups. A job of a group needs a **slot** while it is ready or leased.

use std::cmp::Reverse;

use restante_proto::{Id, Offset};

use crate::state::Rest;
use crate::{Destination, Model, Regrouping, Slot, Status, Work};

impl Destination {
    /// Whether the other jobs of its group leave a slot for the one at `offset`.
    fn has_slot_for(&self, offset: Offset) -> bool {
        let group = self.messages[&offset].group;
        let others =
            self.messages.iter().filter(|(at, it)| **at != offset && (it.group, it.slot) == (group, Slot::Held));
        self.queue
            .settings
            .group_concurrency_limit
            .is_none_or(|limit| !self.queue.is_collecting_slots() && (others.count() as u64) < limit)
    }

    /// Gives a slot to a job that is otherwise ready, or has it wait for one.
    pub(in crate::rules) fn take_slot(&mut self, offset: Offset) {
        if self.queue.settings.group_concurrency_limit.is_some()
            && self.messages[&offset].group != 0
            && !self.waits_for_key(offset)
        {
            self.messages[&offset].slot = if self.has_slot_for(offset) { Slot::Held } else { Slot::Awaited };
        }
    }
}

impl Model {
    /// Gives a free slot of a group to the oldest job of the highest priority that waits for one. Returns whether it did.
    pub(in crate::rules) fn pass_slot(&mut self, id: Id, group: u64) -> bool {
        let of = &mut self.destinations[&id];
        let waiting = of.messages.keys_where(|it| (it.group, it.slot) == (group, Slot::Awaited));
        let next = waiting.into_iter().min_by_key(|offset| Reverse(of.messages[offset].message.priority));
        let Some(offset) = next.filter(|offset| of.has_slot_for(*offset)) else { return false };
        of.messages[&offset].slot = Slot::Unused;
        self.make_ready(id, offset);
        true
    }

    /// A lower limit collects the slots and gives them out again. A higher one only gives out more.
    pub(in crate::rules) fn change_group_limit(&mut self, id: Id, old: Option<u64>) {
        let queue = &mut self.destinations[&id].queue;
        let new = queue.settings.group_concurrency_limit;
        if new != old {
            let collects = new.is_some() && (old.is_none() || new < old || queue.is_collecting_slots());
            queue.regrouping = Some((if collects { Regrouping::Collect } else { Regrouping::GiveOut }, Offset(0)));
            self.regroup(id);
        }
    }

    /// A running job keeps its slot, even beyond the limit.
    pub(in crate::rules) fn regroup(&mut self, id: Id) {
        while let Some((pass, from)) = self.destinations[&id].queue.regrouping {
            let of = self.destinations[&id].clone();
            let Some((&offset, job)) = of.messages.range(from..).next() else {
                self.destinations[&id].queue.regrouping =
                    (pass == Regrouping::Collect).then_some((Regrouping::GiveOut, Offset(0)));
                continue;
            };
            let position = match pass {
                Regrouping::Collect => (0, offset.0, 0),
                Regrouping::GiveOut => (1, offset.0, u64::MAX - self.stats(&of).blocked),
            };
            if !self.reaches(Work::Regrouping, self.log_of(id), position) {
                return self.leave(Work::Review, self.log_of(id), Some(Rest::All));
            }
            let needs_slot = job.group != 0 && !of.waits_for_key(offset) && !matches!(job.status, Status::Retrying(_));
            if pass == Regrouping::Collect && needs_slot {
                self.destinations[&id].messages[&offset].slot =
                    if job.is_leased() { Slot::Held } else { Slot::Awaited };
            } else if job.slot == Slot::Awaited && self.pass_slot(id, job.group) {
                // The slot may have gone to a later job with a higher priority.
                continue;
            }
            self.destinations[&id].queue.regrouping = Some((pass, Offset(offset.0 + 1)));
        }
    }
}
