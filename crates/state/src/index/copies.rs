//! Counts the copies of stored messages, and maintains the timers and annotations that refer to them.

use std::borrow::Cow;
use std::io;

use restante_proto::{MessageId, Name};

use super::annotations::{Annotation, ChainEnd, DeadJobLink, KeyLink, Slot, chain_key};
use super::deadline::Deadline;
use super::delays::{Delayed, Due};
use super::inline::Inline;
use super::jobs::slot_waiter_key;
use super::log::{CopyKind, Located, LogId, Span};
use super::reason::ReleaseReason;
use super::runs::{DueReceipt, Run};
use super::store::inconsistent;
use super::summaries::{JobSummary, SUMMARIES_PER_ROW, Summaries};
use super::tables::Index;
use super::timers::{Timer, TimerKey, delay_key, expiry_key};

impl Index {
    pub fn link_mut(&mut self, log: LogId, offset: u64) -> io::Result<&mut KeyLink> {
        let annotation = self.annotations.get_mut([log.0, offset])?;
        annotation.and_then(|annotation| annotation.link.as_mut()).ok_or_else(|| inconsistent("a key chain is broken"))
    }

    /// Removes a message's annotation and its retry timer, and joins its neighbours in the chain of its key.
    pub fn remove_annotation(&mut self, log: LogId, offset: u64) -> io::Result<Option<Annotation>> {
        let Some(annotation) = self.annotations.remove([log.0, offset])? else { return Ok(None) };
        if let Some(at) = annotation.retry_at {
            self.timers.remove(TimerKey::retry(at, log, offset))?;
        }
        self.leave_slot(log, offset, annotation.group, annotation.slot)?;
        if let Some(DeadJobLink { origin, id, list }) = annotation.dead_job {
            list.map(|list| self.jobs.dead.remove([log.0, list, offset])).transpose()?;
            if self.jobs.nodes.get_mut([origin.0, id.0])?.is_some_and(|node| std::mem::take(&mut node.is_dead_letter)) {
                self.jobs.mark([origin.0, id.0])?;
            }
        }
        if let Some(late) = annotation.late {
            self.late.remove([log.0, late.id.0, offset])?;
        }
        let Some(KeyLink { hash, previous, next, .. }) = annotation.link else { return Ok(Some(annotation)) };
        if previous != 0 {
            self.link_mut(log, previous)?.next = next;
        }
        if next != 0 {
            self.link_mut(log, next)?.previous = previous;
        } else if self.chains.remove(chain_key(log, hash))?.is_some() && previous != 0 {
            self.chains.insert(chain_key(log, hash), ChainEnd(previous));
        }
        Ok(Some(annotation))
    }

    /// Removes what counts or lists the former `slot` of the job at `offset`.
    pub fn leave_slot(&mut self, log: LogId, offset: u64, group: u64, slot: Slot) -> io::Result<()> {
        match slot {
            Slot::Unused | Slot::Paused => Ok(()),
            Slot::Held => self.jobs.count_slot(log, group, -1),
            Slot::Awaited(priority) => {
                self.jobs.slot_waiters.remove(slot_waiter_key(log, group, priority, offset)).map(drop)
            }
        }
    }

    pub(crate) fn insert_delayed(&mut self, due: Deadline, delayed: Delayed) -> io::Result<()> {
        let row = [delayed.to.schedule(), delayed.span.first_message().0];
        self.due.insert(row, Due(due));
        self.timers.insert(delay_key(row, Due(due)), Timer::Delay(delayed));
        Ok(())
    }

    /// Whether a job is kept out of its queue because it waits for its dependencies or its unique key.
    pub(crate) fn is_waiting(&self, job: [u64; 2]) -> io::Result<bool> {
        Ok(self.scheduled_copy(job)?.is_some_and(|delayed| delayed.is_waiting))
    }

    /// The delayed copy under this row of the schedule, if there is one.
    pub(crate) fn scheduled_copy(&self, row: [u64; 2]) -> io::Result<Option<Delayed>> {
        let Some(due) = self.due.get(row)? else { return Ok(None) };
        match self.timers.get(delay_key(row, *due))?.as_deref() {
            Some(Timer::Delay(delayed)) => Ok(Some(delayed.clone())),
            _ => Err(inconsistent("a scheduled message has no timer")),
        }
    }

    /// Takes a copy that will return at another offset out of its expiry timer, so that retries do not grow the timer.
    pub(crate) fn cancel_expiry(&mut self, span: Span, slot: (LogId, u64)) -> io::Result<()> {
        let Some(deadline) = self.runs.get(span.run)?.expiry_of(span) else { return Ok(()) };
        if let Some(Timer::Expiry { slots, .. }) = self.timers.get_mut(expiry_key(deadline, span.run))? {
            slots.retain(|other| *other != slot);
        }
        Ok(())
    }

    pub(crate) fn subtract_backlog(&mut self, messages: u64, bytes: u64) {
        let counts = &mut self.counts;
        counts.backlog = counts.backlog.saturating_sub(messages);
        counts.backlog_bytes = counts.backlog_bytes.saturating_sub(bytes);
    }

    /// The size of the contents of some messages, with the excess of a long topic.
    pub(crate) fn content_bytes(&self, span: Span) -> io::Result<u64> {
        self.runs.get(span.run)?.bytes_of(span)
    }

    /// The run of some messages in a log. That of an inline message is made for the occasion.
    pub(crate) fn run_of(&self, found: &Located) -> io::Result<Cow<'_, Run>> {
        match &found.inline {
            Some(inline) => Ok(Cow::Owned(Run::of_inline(found.span.run, inline))),
            None => self.runs.get(found.span.run),
        }
    }

    /// Like [`Self::content_bytes`], for messages in a log.
    pub(crate) fn bytes_of(&self, found: &Located) -> io::Result<u64> {
        found.inline.as_ref().map_or_else(|| self.content_bytes(found.span), |inline| Ok(inline.len().into()))
    }

    /// Counts one more copy of a message in a log. An inline message gets a run for that copy, and the caller must remove
    /// the message from its log next.
    pub(crate) fn add_copy(&mut self, found: &Located, copy: CopyKind) -> io::Result<()> {
        let Some(inline) = &found.inline else { return self.add_copies(Span { copy, ..found.span }, 1) };
        self.counts.messages += 1;
        self.counts.content_bytes += u64::from(inline.len());
        self.insert_run_for(found.span.run, inline);
        Ok(())
    }

    fn insert_run_for(&mut self, id: MessageId, inline: &Inline) {
        let mut run = Run::of_inline(id, inline);
        self.summarize(id, &mut run, inline.content());
        self.runs.insert_copied(id, run, inline.content());
    }

    /// The summary of each of some jobs. Empty if they have none.
    ///
    /// The rows stay in memory until the next flush, because the jobs that follow need them too.
    pub(crate) fn summaries_of(&mut self, jobs: &Located) -> io::Result<Vec<JobSummary>> {
        if let Some(inline) = &jobs.inline {
            let rows =
                inline.run.origin.map(|origin| Summaries::of(origin, [inline.len()].into_iter(), inline.content()));
            return Ok(Vec::from_iter(rows.and_then(|rows| rows.first()?.get(0))));
        }
        let run = self.runs.get_mut(jobs.span.run)?;
        let positions = if run.has_summaries { run.indexes(jobs.span)? } else { 0..0 };
        let summary = |position| {
            let row = self.jobs.summaries.get_mut([jobs.span.run.0, (position / SUMMARIES_PER_ROW) as u64])?;
            row.and_then(|row| row.get(position % SUMMARIES_PER_ROW))
                .ok_or_else(|| inconsistent("a job has no summary"))
        };
        positions.map(summary).collect()
    }

    /// The task of one job, if its summary has one.
    pub(crate) fn task_of(&mut self, job: &Located) -> io::Result<Option<Name>> {
        Ok(self.summaries_of(job)?.pop().and_then(|summary| summary.task))
    }

    /// Gives an inline message that was taken out of its log a run, which is yet to be released.
    pub(crate) fn move_to_run(&mut self, removed: &mut Located) {
        if let Some(inline) = removed.inline.take() {
            self.insert_run_for(removed.span.run, &inline);
        }
    }

    /// Like [`Self::release`], for messages that were taken out of a log.
    #[inline]
    pub(crate) fn release_removed(&mut self, removed: &Located, reason: Option<ReleaseReason>) -> io::Result<u64> {
        let Some(inline) = &removed.inline else { return self.release(removed.span, reason) };
        if let Some(expires_at) = inline.run.expires_at {
            self.timers.remove(expiry_key(expires_at, removed.span.run))?;
        }
        self.counts.messages = self.counts.messages.saturating_sub(1);
        self.counts.content_bytes = self.counts.content_bytes.saturating_sub(inline.len().into());
        Ok(inline.len().into())
    }

    /// Counts `copies` more copies of one message that is stored.
    pub(crate) fn add_copies(&mut self, span: Span, copies: u32) -> io::Result<()> {
        self.update(span, |run| {
            run.pending = run.pending.saturating_add(copies);
            if let Some(Some(tracked)) = run.tracked_mut()
                && span.copy == CopyKind::Sent
            {
                tracked.copies = tracked.copies.saturating_add(copies);
            }
            Ok(())
        })
    }

    /// Releases copies of messages, and returns the size of their contents. `reason` is `None` for a copy that others
    /// have replaced. Call `Logs::issue_due_receipts` afterwards.
    pub(crate) fn release(&mut self, span: Span, reason: Option<ReleaseReason>) -> io::Result<u64> {
        let (bytes, expires_at, receipt) = self.update(span, |run| {
            let bytes = run.bytes_of(span)?;
            let pending = run.pending.checked_sub(span.count.into());
            run.pending = pending.ok_or_else(|| inconsistent("a run has more copies than it counts"))?;
            let expires_at = run.extra.as_ref().and_then(|extra| extra.expires_at).filter(|_| run.pending == 0);
            let message = span.run;
            let sent_by = run.producer;
            let sequence = run.sequence;
            let Some(progress) = run.tracked_mut() else { return Ok((bytes, expires_at, None)) };
            if let Some(tracked) = progress.as_mut().filter(|_| span.copy == CopyKind::Sent) {
                reason.into_iter().for_each(|reason| reason.count_in(&mut tracked.outcome));
                tracked.copies = tracked.copies.saturating_sub(1);
            }
            let tracked = progress.take_if(|tracked| tracked.copies == 0);
            let receipt = tracked.map(|tracked| DueReceipt { message, sent_by, sequence, tracked });
            Ok((bytes, expires_at, receipt))
        })?;
        if let Some(expires_at) = expires_at {
            self.timers.remove(expiry_key(expires_at, span.run))?;
        }
        if let Some(receipt) = receipt {
            self.counts.tracked = self.counts.tracked.saturating_sub(1);
            self.due_receipts.push(receipt);
        }
        Ok(bytes)
    }

    /// Removes the rows of a deleted log's messages within `from..=to`. Returns the next offset if the work runs out.
    pub(crate) fn drop_range(
        &mut self,
        log: LogId,
        mut from: u64,
        to: u64,
        work_left: &mut u64,
    ) -> io::Result<Option<u64>> {
        while from <= to {
            if *work_left == 0 {
                return self.trim_later(log, from, to).map(|()| Some(from));
            }
            *work_left -= 1;
            if let Some((row, _)) = self.ready.first_in([log.0, 0, 0], [log.0, u64::MAX, u64::MAX])? {
                self.ready.remove(row)?;
                continue;
            }
            if let Some((row, _)) = self.tiered.first_in([log.0, 0], [log.0, u64::MAX])? {
                self.tiered.remove(row)?;
                continue;
            }
            let Some(removed) = self.spans.remove_first(log, from, to)? else { break };
            self.ranks.set_present(log, &removed, false)?;
            if self.annotations.len() > 0 {
                removed.offsets().try_for_each(|offset| self.remove_annotation(log, offset).map(drop))?;
                *work_left = work_left.saturating_sub(removed.count() - 1);
            }
            self.release_removed(&removed, Some(ReleaseReason::Deregistered))?;
            from = removed.last() + 1;
        }
        Ok(None)
    }

    /// Leaves the removal of the offsets `from..=to` to later entries.
    pub(crate) fn trim_later(&mut self, log: LogId, from: u64, to: u64) -> io::Result<()> {
        let key = TimerKey::trim(log, to);
        let from = match self.timers.remove(key)? {
            Some(Timer::Trim { from: earlier }) => from.min(earlier),
            _ => from,
        };
        self.timers.insert(key, Timer::Trim { from });
        Ok(())
    }
}
