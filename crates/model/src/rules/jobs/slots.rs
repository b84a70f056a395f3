//! The concurrency limit of groups. A job of a group needs a **slot** while it is ready or leased.
//!
//! A [paused](super::controls) job is blocked in the same way, and has no slot.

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

    fn needs_slot(&self, offset: Offset) -> bool {
        self.queue.settings.group_concurrency_limit.is_some() && self.messages[&offset].group != 0
    }
}

impl Model {
    /// Pauses a job that is otherwise ready, gives it a slot, or has it wait for one.
    pub(in crate::rules) fn take_slot(&mut self, id: Id, offset: Offset) {
        let of = &mut self.destinations[&id];
        if of.is_job_paused(offset) && !of.waits_for_key(offset) {
            let group = of.messages[&offset].group;
            if std::mem::replace(&mut of.messages[&offset].slot, Slot::Paused) == Slot::Held {
                self.pass_slot(id, group);
            }
        } else if of.needs_slot(offset) && !of.waits_for_key(offset) {
            of.messages[&offset].slot = if of.has_slot_for(offset) { Slot::Held } else { Slot::Awaited };
        }
    }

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
        let has_pauses = self.destinations[&id].has_pauses();
        let queue = &mut self.destinations[&id].queue;
        let new = queue.settings.group_concurrency_limit;
        if new != old {
            let collects = new.is_some() && (old.is_none() || new < old || queue.is_collecting_slots());
            // An unfinished change of the pauses must not be dropped.
            let collects = collects || (has_pauses && queue.is_collecting_slots());
            queue.regrouping = Some((if collects { Regrouping::Collect } else { Regrouping::GiveOut }, Offset(0)));
            self.regroup(id);
        }
    }

    /// A running job keeps its slot, even beyond the limit, and is not paused.
    fn collect_slot(&mut self, id: Id, offset: Offset) {
        let of = &mut self.destinations[&id];
        let job = &of.messages[&offset];
        of.messages[&offset].slot = match job.status {
            Status::Leased(..) if of.needs_slot(offset) => Slot::Held,
            Status::Leased(..) | Status::Retrying(_) => return,
            Status::Waiting if of.waits_for_key(offset) => return,
            Status::Waiting if of.is_job_paused(offset) => Slot::Paused,
            Status::Waiting if job.slot == Slot::Paused => {
                of.messages[&offset].slot = Slot::Unused;
                return self.make_ready(id, offset);
            }
            Status::Waiting if of.needs_slot(offset) => Slot::Awaited,
            Status::Waiting => return,
        };
    }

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
            if pass == Regrouping::Collect {
                self.collect_slot(id, offset);
            } else if job.slot == Slot::Awaited && self.pass_slot(id, job.group) {
                // The slot may have gone to a later job with a higher priority.
                continue;
            }
            self.destinations[&id].queue.regrouping = Some((pass, Offset(offset.0 + 1)));
        }
    }
}
