//! Removes messages from logs: by ack, expiry or overflow.
//!
//! An ack or a deletion can cover more messages than one entry may work on. A trim timer then continues in the
//! following entries, and the ack floor rises step by step.
//!
//! Expiry uses stamped time and runs before an entry's commands, so every server expires a message at the same point in
//! the log. A consumer may already have received an expired message; its ack then has no effect, and the delivery
//! receipt reports the expiry. A leased message is the exception: it expires when its lease ends without an ack.

use std::io;

use restante_proto::Offset;
use restante_proto::routing::DeathReason;

use super::timers::DueTimers;
use super::work::Logs;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::entry::work::{COMMAND_WORK_MAX, COPY_UNITS, Work};
use crate::index::log::{CopyKind, Located, LogId};
use crate::index::reason::ReleaseReason;
use crate::index::timers::{Timer, TimerKind};

impl Logs<'_> {
    /// Acks all offsets up to `up_to` and those in `ranges`, ignoring offsets that do not exist. The caller must have
    /// checked the epoch.
    pub(crate) fn apply_ack(
        &mut self,
        key: u32,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        self.catalog.destination_mut(key).last_seen = self.catalog.time;
        let client = self.catalog.destinations.get_mut(key);
        let log = *client.inbox.log;
        if let Some(source) = client.bridge_mut().and_then(|end| end.source_mut()).filter(|it| !it.reads_topic()) {
            let acked = ranges.last().map_or(up_to, |(_, last)| *last).0.min(log.end());
            source.committed = Some((log.id(), acked.max(source.committed_in(log.id()).unwrap_or(0))));
        }
        let mut work_left = COMMAND_WORK_MAX;
        for (from, to) in [(Offset(0), up_to)].iter().chain(ranges) {
            self.ack_range(key, from.0, to.0, &mut work_left)?;
        }
        self.finish_ack(key, emit)
    }

    pub(super) fn ack_range(&mut self, key: u32, mut from: u64, to: u64, work_left: &mut u64) -> io::Result<()> {
        let retains = self.catalog.inbox_settings(key).retain_messages > 0;
        let log = *self.catalog.destinations.get(key).inbox.log;
        // Messages that are appended while a trim is waiting are not acked.
        let to = to.min(log.end());
        let mut messages = 0;
        let mut bytes = 0;
        while from <= to {
            if *work_left == 0 {
                self.index.trim_later(log.id(), from, to)?;
                break;
            }
            let destination = self.catalog.destinations.get_mut(key);
            let floor = destination.inbox.log.floor();
            let annotated = destination.details().annotated.last;
            let inbox = &mut destination.inbox;
            if !retains && from <= floor + 1 && annotated <= floor {
                let (count, size) = self.index.remove_inline(&mut inbox.log, to.min(floor + *work_left))?;
                if count > 0 {
                    messages += count;
                    bytes += size;
                    from = floor + count + 1;
                    *work_left -= count;
                    continue;
                }
            }
            let Some(mut removed) = self.index.remove_first(&mut inbox.log, from, to)? else { break };
            *work_left =
                work_left.saturating_sub(if retains { removed.count() } else { self.removal_work(key, &removed) });
            if retains {
                self.index.move_to_run(&mut removed);
                self.retain(key, &removed)?;
            }
            self.remove_annotations(key, &removed)?;
            bytes += self.release_removed(key, &removed, Some(ReleaseReason::Acked))?;
            messages += removed.count();
            from = removed.last() + 1;
        }
        if messages > 0 {
            self.count_removed(key, messages, bytes, Some(ReleaseReason::Acked));
        }
        Ok(())
    }

    /// Has the queue that feeds the bridge at `key` reviewed, if there is one.
    #[inline]
    pub(crate) fn refill_buffer(&mut self, key: u32) {
        let queue = self.catalog.destinations.feeding_queue(self.catalog.destinations.get(key));
        queue.into_iter().for_each(|queue| self.review_later(queue));
    }

    /// Has every queue that feeds a bridge reviewed.
    pub(crate) fn refill_all_buffers(&mut self) {
        Vec::from_iter(self.catalog.destinations.ends_of_queues()).into_iter().for_each(|key| self.refill_buffer(key));
    }

    pub(crate) fn finish_ack(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.refill_buffer(key);
        self.trim_retained(key)?;
        let client = self.catalog.destinations.get(key);
        emit(Effect::Acked { registration: client.id, epoch: client.inbox.epoch(), up_to: client.inbox.ack_floor() });
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Removes the message at `offset` unless it is leased. Returns whether it did.
    pub(crate) fn withdraw(
        &mut self,
        key: u32,
        offset: u64,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<bool> {
        let Some(found) = self.first_unleased(key, offset, offset)? else { return Ok(false) };
        let Located { first, .. } = self.unready(key, found)?;
        self.remove_first(key, first, first, Some(reason))?;
        let Destination { id: registration, role, .. } = *self.catalog.destinations.get(key);
        if role.is_inbox() {
            self.refill_buffer(key);
            emit(Effect::Withdrawn { registration, offset: Offset(first), dropped: reason != ReleaseReason::Expired });
        }
        Ok(true)
    }

    /// Removes the first consecutive messages of one run within `from..=to`. In a queue, they must be neither ready nor
    /// leased. `reason` is `None` if they will return.
    pub(super) fn remove_first(
        &mut self,
        key: u32,
        from: u64,
        to: u64,
        reason: Option<ReleaseReason>,
    ) -> io::Result<Option<Located>> {
        let log = &mut self.catalog.destinations.get_mut(key).inbox.log;
        let Some(removed) = self.index.remove_first(log, from, to)? else { return Ok(None) };
        if let (Role::Queue, Some(reason)) = (self.catalog.destinations.get(key).role, reason) {
            self.end_jobs(key, &removed, reason)?;
            if reason == ReleaseReason::Expired {
                self.hold_letters(key, &removed, DeathReason::Expired)?;
            }
        }
        let missed = self.remove_annotations(key, &removed)?;
        if reason.is_some_and(ReleaseReason::may_be_unread) {
            self.postpone_gap(key, missed);
        }
        let bytes = self.release_removed(key, &removed, reason)?;
        self.count_removed(key, removed.count(), bytes, reason);
        Ok(Some(removed))
    }

    /// The work that it takes to remove messages: a span costs the same as one message, unless they may be annotated.
    pub(super) fn removal_work(&self, key: u32, found: &Located) -> u64 {
        if found.first <= self.catalog.destinations.get(key).details().annotated.last { found.count() } else { 1 }
    }

    /// Releases messages that were taken out of the log at `key`, and returns the size of their contents.
    #[inline]
    fn release_removed(&mut self, key: u32, removed: &Located, reason: Option<ReleaseReason>) -> io::Result<u64> {
        let bytes = self.index.release_removed(removed, reason)?;
        if removed.span.copy == CopyKind::Replayed {
            let usage = &mut self.catalog.destination_mut(key).inbox.usage;
            usage.replayed = usage.replayed.saturating_sub(removed.count());
            usage.replayed_bytes = usage.replayed_bytes.saturating_sub(bytes);
        }
        Ok(bytes)
    }

    /// Updates a log's counters for released messages with `bytes` bytes of content.
    fn count_removed(&mut self, key: u32, messages: u64, bytes: u64, reason: Option<ReleaseReason>) {
        let destination = self.catalog.destination_mut(key);
        destination.inbox.usage.backlog_bytes = destination.inbox.usage.backlog_bytes.saturating_sub(bytes);
        if destination.role != Role::Topic {
            self.index.subtract_backlog(messages, bytes);
        }
        reason.into_iter().for_each(|reason| self.count_ended(key, reason, messages));
    }

    /// Drops a log's oldest messages until the new one fits, if that is its policy and possible. A log that exceeds a lowered quota
    /// drops only as much as it takes.
    pub(crate) fn free_capacity(
        &mut self,
        key: u32,
        bytes: u64,
        extra_slots: u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        // Dropping a message can append its receipt to the same inbox, so measure the inbox instead of counting.
        let used = |logs: &Self, slots: u64, bytes: u64| {
            let inbox = &logs.catalog.destinations.get(key).inbox;
            let slots = inbox.used_slots() + slots;
            (slots, counted_bytes(slots, inbox.used_bytes().saturating_add(bytes)))
        };
        let mut before = None;
        while self.catalog.lacks_capacity(key, bytes, extra_slots)
            && self.catalog.can_free_capacity(key, bytes, extra_slots)
        {
            let before = *before.get_or_insert(used(self, 0, 0));
            let after = used(self, 1 + extra_slots, bytes);
            let grows = after.0 > before.0 || after.1 > before.1;
            if !grows && !self.catalog.must_shrink(key, bytes, extra_slots) {
                break;
            }
            let Some(oldest) = self.oldest_unleased(key)? else { break };
            if !grows && !self.budget.allows(self.turn(Task::Drop, key)) {
                self.report_stop_in(Work::Overflow, key, oldest.first);
                break;
            }
            self.withdraw(key, oldest.first, ReleaseReason::Dropped, emit)?;
            self.budget.spend(self.turn(Task::Drop, key), 1);
            self.work.sending += COPY_UNITS;
            self.issue_due_receipts(emit);
        }
        Ok(())
    }

    /// Withdraws the messages whose TTL has elapsed.
    pub(crate) fn expire(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        self.budget.start_pass(Task::Expire);
        let mut due = DueTimers::new(TimerKind::Expiry, Task::Expire, Work::Expiry);
        while let Some((turn, _, Timer::Expiry { slots, .. })) = due.pop(self)? {
            self.budget.spend(turn, 1 + slots.len() as u64);
            for (log, offset) in slots {
                if let Some(key) = self.catalog.owner_of(log) {
                    self.withdraw(key, offset, ReleaseReason::Expired, emit)?;
                }
            }
            self.issue_due_receipts(emit);
        }
        self.report_overdue(Work::Expiry, TimerKind::Expiry);
        Ok(())
    }

    /// Releases the messages of a deleted log within `from..=to`, as far as `work_left` allows.
    pub(crate) fn release_deleted(&mut self, log: LogId, from: u64, to: u64, work_left: &mut u64) -> io::Result<()> {
        let Some(next) = self.index.drop_range(log, from, to, work_left)? else { return Ok(()) };
        self.report_stop(Work::Release, log.0, (0, next, 0));
        if next == from {
            // The rows of the ready sets and of the tier go first.
            self.report_stop(Work::Cleanup, log.0, (0, 0, 0));
        }
        Ok(())
    }
}
