//! The concurrency limit of groups.
//!
//! A job of a limited group needs a **slot** while it is ready or leased, and is blocked until it has one. So whatever is ready can
//! be leased, and a group at its limit costs the others nothing.

use std::io;

use super::work::Logs;
use crate::catalog::destination::{Queue, Regrouping};
use crate::index::annotations::Slot;
use crate::index::jobs::{SlotWaiter, slot_waiter_key};
use crate::index::store::inconsistent;

impl Logs<'_> {
    /// Whether a group may give out one more slot, apart from the `own` one of the job that asks.
    fn has_free_slot(&self, key: u32, group: u64, own: Slot) -> io::Result<bool> {
        let log = self.catalog.destinations.get(key).log_id();
        let queue = self.catalog.queue(key)?;
        let Some(limit) = queue.settings.group_concurrency_limit else { return Ok(true) };
        Ok(!matches!(queue.jobs.regrouping, Some(Regrouping::Block(..)))
            && self.index.jobs.held_slots(log, group)?.saturating_sub((own == Slot::Held).into()) < limit)
    }

    /// The group and the slot of the job at `offset`, if it has a group.
    pub(super) fn slot_of(&self, key: u32, offset: u64) -> io::Result<Option<(u64, Slot)>> {
        let annotation = self.catalog.destinations.get(key).annotation(self.index, offset)?;
        Ok(annotation.filter(|it| it.group != 0).map(|it| (it.group, it.slot)))
    }

    /// Gives a job that is about to be ready a slot if it needs one, or else blocks it and returns `false`.
    pub(super) fn take_slot(&mut self, key: u32, priority: u8, offset: u64) -> io::Result<bool> {
        let queue = self.catalog.queue(key)?;
        if queue.settings.group_concurrency_limit.is_none() || offset > queue.last_with_lane {
            return Ok(true);
        }
        let Some((group, own)) = self.slot_of(key, offset)? else { return Ok(true) };
        let is_free = self.has_free_slot(key, group, own)?;
        self.set_slot(key, offset, if is_free { Slot::Held } else { Slot::Awaited(priority) }).map(|()| is_free)
    }

    /// Ends the wait of a group's next job if there is a slot for it, and returns its priority and offset.
    pub(super) fn next_for_slot(&mut self, key: u32, group: u64) -> io::Result<Option<(u8, u64)>> {
        let log = self.catalog.destinations.get(key).log_id().0;
        let next = self.index.jobs.slot_waiters.first_in([log, group, 0, 0], [log, group, u64::MAX, u64::MAX])?;
        match next {
            Some(([.., order, offset], _)) if self.has_free_slot(key, group, Slot::Unused)? => {
                self.set_slot(key, offset, Slot::Unused).map(|()| Some((!(order as u8), offset)))
            }
            _ => Ok(None),
        }
    }

    /// Changes the slot of a job that has an annotation. Only [`Slot::Paused`] needs no group.
    pub(super) fn set_slot(&mut self, key: u32, offset: u64, slot: Slot) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let annotation = self.index.annotations.get_mut([log.0, offset])?;
        let annotation = annotation.ok_or_else(|| inconsistent("an annotation is missing"))?;
        let group = annotation.group;
        let before = std::mem::replace(&mut annotation.slot, slot);
        self.index.leave_slot(log, offset, group, before)?;
        match slot {
            Slot::Held => self.index.jobs.count_slot(log, group, 1)?,
            Slot::Awaited(priority) => {
                self.index.jobs.slot_waiters.insert(slot_waiter_key(log, group, priority, offset), SlotWaiter)
            }
            Slot::Unused | Slot::Paused => {}
        }
        let Queue { blocked, paused_jobs, .. } = self.catalog.queue_mut(key)?;
        *blocked = blocked.saturating_add(slot.blocks().into()).saturating_sub(before.blocks().into());
        *paused_jobs =
            paused_jobs.saturating_add((slot == Slot::Paused).into()).saturating_sub((before == Slot::Paused).into());
        Ok(())
    }
}
