//! Keeps the jobs of one unique key from overlapping.
//!
//! `until_ended` and debounced jobs (see [`Exclusion`]) that share a unique key must run one at a time. Each key
//! therefore has a FIFO wait list, called its **line**, in the order in which the jobs were sent or redriven. Only the
//! job at the head may enter the queue and be leased. The others are stored like delayed messages until it has ended.
//! While they wait, they hold neither an ordering key nor a concurrency slot of a group, because the head or its
//! continuation might need those.

use std::io;

use restante_proto::Id;
use restante_proto::job::JobState;

use super::work::Logs;
use crate::index::annotations::{Slot, chain_key};
use crate::index::deadline::Deadline;
use crate::index::delays::Delayed;
use crate::index::log::{Located, LogId};
use crate::index::relations::{Exclusion, InLine, JobKey, Node, UniqueJob, Verdict};
use crate::index::timers::{Timer, TimerKey};

/// Whether a due or redriven job may enter its queue, given the other jobs of its unique key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    Enters,
    AwaitsTurn,
    /// The job is debounced and must not run, because a newer job with its key was sent.
    IsSuperseded,
}

impl Logs<'_> {
    /// The first job in the line of `unique` in `log`.
    fn first_in_line(&self, log: u64, unique: u128) -> io::Result<Option<InLine>> {
        let [_, high, low] = chain_key(LogId(log), unique);
        Ok(self.index.jobs.lines.first([log, high, low, 0], [log, high, low, u64::MAX])?.map(|(_, first)| *first))
    }

    /// The last job in the line of `unique` in `log`. Rows can only be read forwards, so it bisects the positions.
    fn last_in_line(&self, log: u64, unique: u128) -> io::Result<Option<InLine>> {
        let [_, high, low] = chain_key(LogId(log), unique);
        let first_from = |position| self.index.jobs.lines.first([log, high, low, position], [log, high, low, u64::MAX]);
        let Some(([.., mut position], mut last)) = first_from(0)? else { return Ok(None) };
        let mut end = u64::MAX;
        // Most lines end with their first job, so the next position is tried first.
        let mut probe = position.saturating_add(1);
        while position < end {
            match first_from(probe)? {
                Some(([.., later], job)) => {
                    position = later;
                    last = job;
                }
                None => end = probe - 1,
            }
            probe = position.midpoint(end).saturating_add(1);
        }
        Ok(Some(*last))
    }

    /// If `job` is at the head of its key's wait list, returns the newest job of that key, unless that is `job` itself.
    pub(super) fn last_behind(&self, job @ [log, _]: JobKey) -> io::Result<Option<JobKey>> {
        let Some(unique) = self.index.jobs.node(job)?.unique else { return Ok(None) };
        let last = self.index.jobs.unique.get(chain_key(LogId(log), unique))?.map(|last| [log, last.id.0]);
        let is_first = self.first_in_line_of(job)? == Some(job);
        Ok(last.filter(|last| is_first && *last != job))
    }

    /// The first job in the line that `job` is in, if any.
    pub(super) fn first_in_line_of(&self, job @ [log, _]: JobKey) -> io::Result<Option<JobKey>> {
        let Node { unique: Some(unique), position: Some(_), .. } = self.index.jobs.node(job)? else { return Ok(None) };
        Ok(self.first_in_line(log, unique)?.map(|first| [log, first.id.0]))
    }

    /// Puts `job` at the end of the line of its key, unless it is in it. Returns whether it is the first.
    pub(crate) fn join_line(&mut self, job @ [log, id]: JobKey, admits: JobKey) -> io::Result<bool> {
        let node = self.index.jobs.node(job)?;
        let (Some(unique), Some(key)) = (node.unique, self.catalog.owner_of(LogId(log))) else { return Ok(true) };
        let row @ [_, high, low] = chain_key(LogId(log), unique);
        match self.index.jobs.unique.get(row)?.map(|last| [log, last.id.0]) {
            None => self.index.jobs.unique.insert(row, UniqueJob { id: Id(id), since: self.catalog.time }),
            // A job from release 0.3 or with `until_started` is not in the wait list yet. Add it first, so that it runs
            // first.
            Some(last) if last != job && self.first_in_line(log, unique)?.is_none() && self.is_live(last)? => {
                self.join_line(last, last)?;
            }
            Some(_) => {}
        }
        let next = &mut self.catalog.queue_mut(key)?.jobs.next_position;
        let position = node.position.unwrap_or(*next);
        *next = (*next).max(position.saturating_add(1));
        self.change_node(job, |node| node.position = Some(position))?;
        self.index.jobs.lines.put([log, high, low, position], InLine { id: Id(id), admits })?;
        Ok(self.first_in_line_of(job)? == Some(job))
    }

    /// Whether a job is active, and is not about to be cancelled or suspended.
    pub(crate) fn is_live(&self, job: JobKey) -> io::Result<bool> {
        Ok(self.index.jobs.node(job)?.is_active() && (self.index.due.get(job)?.is_none() || self.will_deliver(job)?))
    }

    /// Takes a job out of its line, if it is in one.
    pub(crate) fn leave_line(&mut self, job @ [log, _]: JobKey) -> io::Result<()> {
        let Some(Node { unique: Some(unique), position: Some(position), .. }) =
            self.index.jobs.nodes.get(job)?.map(|node| node.into_owned())
        else {
            return Ok(());
        };
        self.change_node(job, |node| node.position = None)?;
        let [_, high, low] = chain_key(LogId(log), unique);
        if let Some(left) = self.index.jobs.lines.remove([log, high, low, position])?.filter(|it| it.admits != job) {
            self.end_wait_for_turn(left.admits)?;
        }
        self.pass_turn(log, unique)
    }

    /// Has the next entry deliver the first job of a line, if that waits for its turn.
    pub(crate) fn pass_turn(&mut self, log: u64, unique: u128) -> io::Result<()> {
        self.first_in_line(log, unique)?.map_or(Ok(()), |first| self.end_wait_for_turn(first.admits))
    }

    /// Makes a waiting job due. A job whose sender was deleted is left unchanged, because the sweep of delayed messages
    /// cancels it.
    fn end_wait_for_turn(&mut self, job: JobKey) -> io::Result<()> {
        if self.catalog.owner_of(LogId(job[0])).is_some()
            && self.index.scheduled_copy(job)?.is_some_and(|it| it.is_waiting && !self.is_cancelled(&it))
            && let Some(delayed) = self.unschedule(job)?
        {
            self.reschedule(Deadline::elapsed(self.catalog.time), Delayed { is_waiting: false, ..delayed })?;
        }
        Ok(())
    }

    /// Decides on a scheduled job that is due, or on a dead letter that returns to its queue. It joins its line if it has left that.
    pub(super) fn enter(&mut self, job: JobKey) -> io::Result<Entry> {
        let node = self.index.jobs.nodes.get(job)?;
        if node.is_none_or(|node| node.exclusion.is_none() || node.unique.is_none()) {
            return Ok(Entry::Enters);
        }
        if self.is_superseded(job)? {
            return Ok(Entry::IsSuperseded);
        }
        Ok(if self.join_line(job, job)? { Entry::Enters } else { Entry::AwaitsTurn })
    }

    /// Whether a debounced job is outdated: it has left its key's wait list, and a newer job with that key was sent.
    pub(super) fn is_superseded(&self, job @ [log, id]: JobKey) -> io::Result<bool> {
        let Some(Node { exclusion: Some(Exclusion::Debounced), unique: Some(unique), position: None, .. }) =
            self.index.jobs.nodes.get(job)?.as_deref().cloned()
        else {
            return Ok(false);
        };
        Ok(self.index.jobs.unique.get(chain_key(LogId(log), unique))?.is_none_or(|last| last.id.0 != id))
    }

    /// The job whose unique key the dead letter `job` must acquire when it is redriven: `job` itself, or else the job
    /// that it continues.
    pub(super) fn key_owner(&self, job: JobKey) -> io::Result<Option<JobKey>> {
        let has_key = |node: &Node| node.exclusion.is_some() && node.unique.is_some();
        Ok(match self.index.jobs.nodes.get(job)?.filter(|node| node.ended == Some(JobState::DeadLettered)) {
            Some(node) if has_key(&node) => Some(job),
            Some(node) => match node.continues {
                Some(earlier) if has_key(&self.index.jobs.node(earlier)?) => Some(earlier),
                _ => None,
            },
            None => None,
        })
    }

    /// Frees the key of a job that is no longer active. Its node remembers the key for as long as a redrive or a retry could bring it back.
    pub(super) fn update_key(&mut self, job: JobKey) -> io::Result<()> {
        let node = self.index.jobs.node(job)?;
        let may_return = match node.exclusion {
            Some(_) if self.is_kept(job)? => true,
            Some(Exclusion::UntilEnded) => node.verdict() == Verdict::Retryable,
            Some(Exclusion::Debounced) => node.is_dead_letter,
            None => false,
        };
        if node.is_active() { Ok(()) } else { self.free_key(job, may_return) }
    }

    pub(super) fn free_key(&mut self, job @ [log, id]: JobKey, may_return: bool) -> io::Result<()> {
        let Node { unique: Some(unique), exclusion, .. } = self.index.jobs.node(job)? else { return Ok(()) };
        self.leave_line(job)?;
        let row = chain_key(LogId(log), unique);
        // A cancelled job leaves the key to the jobs that are still in its line, so that a later send can replace the newest.
        let stays_last = may_return
            && exclusion == Some(Exclusion::Debounced)
            && !(self.is_kept(job)? && self.first_in_line(log, unique)?.is_some());
        if !stays_last
            && let Some(last) = self.index.jobs.unique.get(row)?.map(|last| *last).filter(|last| last.id.0 == id)
        {
            match self.last_in_line(log, unique)? {
                Some(newest) => self.index.jobs.unique.put(row, UniqueJob { id: newest.id, ..last })?,
                None => drop(self.index.jobs.unique.remove(row)?),
            }
        }
        self.change_node(job, |node| node.unique = node.unique.filter(|_| may_return))
    }

    /// Raises the priority of a unique job in the log of the queue at `key`.
    pub(crate) fn raise_priority(&mut self, key: u32, job: &Located, priority: u8) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let offset = job.first;
        let annotation = queue.annotation(self.index, offset)?.unwrap_or_default().into_owned();
        let is_ready = !annotation.is_blocked()
            && annotation.retry_at.is_none()
            && !self.catalog.queue(key)?.leased.contains(&offset);
        if is_ready {
            self.unready(key, job.clone())?;
        }
        self.index.runs.get_mut(job.span.run)?.extra_mut().priority = priority;
        if annotation.link.is_some() {
            self.index.link_mut(log, offset)?.priority = priority;
        }
        if annotation.slot.is_awaited() {
            self.set_slot(key, offset, Slot::Awaited(priority))?;
        }
        if let Some(at) = annotation.retry_at
            && let Some(Timer::Retry { priority: own, .. }) =
                self.index.timers.get_mut(TimerKey::retry(at, log, offset))?
        {
            *own = priority;
        }
        if is_ready { self.make_ready(key, priority, job.offsets()) } else { Ok(()) }
    }
}
