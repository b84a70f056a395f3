//! Applies a changed concurrency limit of groups, and changed pauses of tasks and groups, to the jobs that a queue already has.

use std::io;

use super::work::Logs;
use crate::catalog::destination::Regrouping;
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::annotations::Slot;
use crate::index::log::Located;

impl Logs<'_> {
    /// Starts to apply the limit that has replaced `old`.
    pub(super) fn apply_group_limit(&mut self, key: u32, old: Option<u64>) -> io::Result<()> {
        let queue = self.catalog.queue_mut(key)?;
        let was_blocking = matches!(queue.jobs.regrouping, Some(Regrouping::Block(..)));
        if was_blocking && queue.has_pauses() && queue.settings.group_concurrency_limit != old {
            return self.apply_pauses(key);
        }
        queue.jobs.regrouping = Some(match queue.settings.group_concurrency_limit {
            new if new == old => return Ok(()),
            Some(new) if was_blocking || old.is_none_or(|old| new < old) => Regrouping::Block(0, queue.last_with_lane),
            _ => Regrouping::Admit(0),
        });
        self.regroup(key)
    }

    /// Starts to apply the current pauses. The pass applies the current limit too, so it can replace an unfinished one.
    pub(crate) fn apply_pauses(&mut self, key: u32) -> io::Result<()> {
        let end = self.catalog.destinations.get(key).inbox.end();
        self.catalog.queue_mut(key)?.jobs.regrouping = Some(Regrouping::Block(0, end));
        self.regroup(key)
    }

    /// Continues the [`Regrouping`] of a queue, as far as the budget allows.
    pub(super) fn regroup(&mut self, key: u32) -> io::Result<()> {
        while let Some(pass @ (Regrouping::Block(from, _) | Regrouping::Admit(from))) =
            self.catalog.queue(key)?.jobs.regrouping
        {
            let log = &self.catalog.destinations.get(key).inbox.log;
            let is_first = matches!(pass, Regrouping::Block(..));
            let last =
                if let Regrouping::Block(_, last) = pass { last } else { self.catalog.queue(key)?.last_with_lane };
            let Some(job) = log.first(&self.index.spans, from, last)?.map(Located::head) else {
                self.catalog.queue_mut(key)?.jobs.regrouping = is_first.then_some(Regrouping::Admit(0));
                continue;
            };
            if !self.budget.allows(self.turn(Task::Sweep, key)) {
                let blocked = if is_first { 0 } else { u64::MAX - self.catalog.queue(key)?.blocked };
                self.report_stop(Work::Regrouping, log.id().0, ((!is_first).into(), job.first, blocked));
                return self.review_in_next_entry(key);
            }
            self.budget.spend(self.turn(Task::Sweep, key), 1);
            let next = match self.slot_of(key, job.first)? {
                _ if is_first => self.block(key, &job).map(|()| Regrouping::Block(job.first + 1, last))?,
                // The slot may go to a later job with a higher priority.
                Some((group, Slot::Awaited(_))) if self.pass_slot(key, group)? => Regrouping::Admit(job.first),
                _ => Regrouping::Admit(job.first + 1),
            };
            self.catalog.queue_mut(key)?.jobs.regrouping = Some(next);
        }
        Ok(())
    }

    /// Pauses or resumes a job that is not leased. If groups are limited, it also gives a leased job of a group a slot, and has a
    /// ready one wait for a slot.
    fn block(&mut self, key: u32, job: &Located) -> io::Result<()> {
        let offset = job.first;
        let annotation = self.catalog.destinations.get(key).annotation(self.index, offset)?.unwrap_or_default();
        if annotation.link.is_some_and(|link| link.previous != 0) || annotation.retry_at.is_some() {
            return Ok(());
        }
        let slot = annotation.slot;
        let queue = self.catalog.queue(key)?;
        let is_limited = annotation.group != 0 && queue.settings.group_concurrency_limit.is_some();
        if queue.leased.contains(&offset) {
            return if is_limited { self.set_slot(key, offset, Slot::Held) } else { Ok(()) };
        }
        let priority = self.index.run_of(job)?.priority();
        let new_slot = match (self.is_job_paused(key, offset)?, slot) {
            (true, _) => Slot::Paused,
            (false, Slot::Paused) => {
                self.set_slot(key, offset, Slot::Unused)?;
                return self.make_ready(key, priority, job.offsets());
            }
            (false, Slot::Unused | Slot::Held) if is_limited => Slot::Awaited(priority),
            (false, _) => return Ok(()),
        };
        self.unready(key, job.clone())?;
        self.annotate(key, offset)?;
        self.set_slot(key, offset, new_slot)
    }
}
