//! Removes messages from inboxes: by ack, expiry, overflow or deregistration.
//!
//! A purge or a deregistration can cover more messages than one entry may work on. A trim timer then continues in the
//! following entries, and the ack floor rises step by step.

use std::io;

use restante_proto::limits::PREFETCH_MAX;
use restante_proto::{Epoch, Offset, RegistrationId, Time};

use super::StateMachine;
use super::apply::EffectSink;
use super::deadline::Deadline;
use super::effect::Effect;
use super::expiry::expiry_key;
use super::inbox::Inbox;
use super::log::{Located, LogId, Span};
use super::receipts::{DueReceipt, ReleaseReason};
use super::store::inconsistent;
use super::timers::{Timer, TimerKey, TimerKind};

/// Work that one command may do. It covers a full prefetch window, so a consumer's ack is never continued later.
const COMMAND_WORK_MAX: u64 = PREFETCH_MAX as u64;
/// Work that one entry spends on earlier commands. It is lower, so that other traffic keeps its latency.
const TRIM_WORK_MAX: u64 = 4096;

impl StateMachine {
    pub(super) fn ack(
        &mut self,
        registration: RegistrationId,
        epoch: Epoch,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let Some(key) = self.registry.key(registration) else { return Ok(()) };
        // Epoch 0 means that the inbox never had a consumer, so no session can ack in it.
        if self.registry.get(key).inbox.epoch() == epoch && epoch != Epoch(0) {
            self.apply_ack(key, up_to, ranges, emit)?;
        }
        Ok(())
    }

    /// Acks all offsets up to `up_to` and those in `ranges`, ignoring offsets that do not exist. The caller must have
    /// checked the epoch.
    pub(super) fn apply_ack(
        &mut self,
        key: u32,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        self.client_mut(key).last_seen = self.time;
        let mut work_left = COMMAND_WORK_MAX;
        for (from, to) in [(Offset(0), up_to)].iter().chain(ranges) {
            self.ack_range(key, from.0, to.0, &mut work_left)?;
        }
        self.finish_ack(key, emit)
    }

    fn ack_range(&mut self, key: u32, mut from: u64, to: u64, work_left: &mut u64) -> io::Result<()> {
        let retains = self.inbox_settings(key).retain_messages > 0;
        let log = *self.registry.get(key).inbox.log;
        // Messages that are appended while a trim is waiting are not acked.
        let to = to.min(log.end());
        while from <= to {
            if *work_left == 0 {
                return self.trim_later(log.id(), from, to);
            }
            let Some(removed) = self.remove_first(key, from, to, ReleaseReason::Acked, retains)? else { break };
            from = removed.last() + 1;
            *work_left = work_left.saturating_sub(if retains { removed.count() } else { 1 });
        }
        Ok(())
    }

    fn finish_ack(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.trim_retained(key)?;
        let client = self.registry.get(key);
        emit(Effect::Acked { registration: client.id, epoch: client.inbox.epoch(), up_to: client.inbox.ack_floor() });
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Removes the first unacked message within `from..=to` from an inbox. Returns whether there was one.
    pub(super) fn withdraw(
        &mut self,
        key: u32,
        (from, to): (u64, u64),
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<bool> {
        let client = self.registry.get(key);
        let registration = client.id;
        let Some(Located { first, .. }) = client.inbox.log.first(&self.messages.spans, from, to)? else {
            return Ok(false);
        };
        self.remove_first(key, first, first, reason, false)?;
        emit(Effect::Withdrawn { registration, offset: Offset(first), dropped: reason == ReleaseReason::Dropped });
        Ok(true)
    }

    /// Removes the first consecutive messages of one run within `from..=to` from an inbox.
    fn remove_first(
        &mut self,
        key: u32,
        from: u64,
        to: u64,
        reason: ReleaseReason,
        retains: bool,
    ) -> io::Result<Option<Located>> {
        let log = &mut self.registry.get_mut(key).inbox.log;
        let Some(removed) = self.messages.remove_first(log, from, to)? else { return Ok(None) };
        if retains {
            self.retain(key, removed)?;
        }
        let bytes = self.release(removed.span, Some(reason))?;
        let usage = &mut self.client_mut(key).inbox.usage;
        usage.backlog_bytes = usage.backlog_bytes.saturating_sub(bytes);
        self.subtract_backlog(removed.count(), bytes);
        Ok(Some(removed))
    }

    fn subtract_backlog(&mut self, messages: u64, bytes: u64) {
        let counts = &mut self.messages.counts;
        counts.backlog = counts.backlog.saturating_sub(messages);
        counts.backlog_bytes = counts.backlog_bytes.saturating_sub(bytes);
    }

    /// Releases pending copies of messages, and returns the size of their contents. `reason` is `None` for a delayed
    /// message that reached no inbox. Call [`Self::issue_due_receipts`] afterwards.
    pub(super) fn release(&mut self, span: Span, reason: Option<ReleaseReason>) -> io::Result<u64> {
        let (bytes, expires_at, receipt) = self.messages.update(span.run, |run| {
            let bytes = run.sizes.sum(run.indexes(span)?);
            let pending = run.pending.checked_sub(span.count.into());
            run.pending = pending.ok_or_else(|| inconsistent("a run has more copies than it counts"))?;
            let Some(extra) = &mut run.extra else { return Ok((bytes, None, None)) };
            if let (Some(tracked), Some(reason)) = (&mut extra.tracked, reason) {
                reason.count_in(&mut tracked.outcome);
            }
            if run.pending > 0 {
                return Ok((bytes, None, None));
            }
            let (message, sent_by, sequence) = (span.run, run.producer, run.sequence);
            Ok((
                bytes,
                extra.expires_at,
                extra.tracked.map(|tracked| DueReceipt { message, sent_by, sequence, tracked }),
            ))
        })?;
        if let Some(expires_at) = expires_at {
            self.messages.timers.remove(expiry_key(expires_at, span.run))?;
        }
        if let Some(receipt) = receipt {
            self.messages.counts.tracked = self.messages.counts.tracked.saturating_sub(1);
            self.due_receipts.push(receipt);
        }
        Ok(bytes)
    }

    /// Releases the pending messages of an inbox whose client has deregistered.
    pub(super) fn drop_inbox(&mut self, inbox: &mut Inbox) -> io::Result<()> {
        self.messages.store_tail(&mut inbox.log);
        self.subtract_backlog(inbox.backlog(), inbox.backlog_bytes());
        self.drop_range(inbox.log.id(), inbox.log.floor() + 1, inbox.end(), &mut { COMMAND_WORK_MAX })
    }

    fn drop_range(&mut self, log: LogId, mut from: u64, to: u64, work_left: &mut u64) -> io::Result<()> {
        while from <= to {
            if *work_left == 0 {
                return self.trim_later(log, from, to);
            }
            let Some(removed) = self.messages.spans.remove_first(log, from, to)? else { break };
            self.release(removed.span, Some(ReleaseReason::Deregistered))?;
            from = removed.last() + 1;
            *work_left -= 1;
        }
        Ok(())
    }

    /// Leaves the removal of the offsets `from..=to` to later entries.
    fn trim_later(&mut self, log: LogId, from: u64, to: u64) -> io::Result<()> {
        let key = TimerKey { kind: TimerKind::Trim, deadline: Deadline::elapsed(Time(0)), ids: [log.0, to] };
        let from = match self.messages.timers.remove(key)? {
            Some(Timer::Trim { from: earlier }) => from.min(earlier),
            _ => from,
        };
        self.messages.timers.insert(key, Timer::Trim { from });
        Ok(())
    }

    /// Continues the acks and deregistrations that earlier entries did not finish.
    pub(super) fn continue_trims(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work_left = TRIM_WORK_MAX;
        while work_left > 0
            && let Some((TimerKey { ids: [log, to], .. }, Timer::Trim { from })) =
                self.messages.timers.pop_due(TimerKind::Trim, self.stamp())?
        {
            if let Some(key) = self.owner_of(LogId(log)) {
                self.ack_range(key, from, to, &mut work_left)?;
                self.finish_ack(key, emit)?;
            } else {
                self.drop_range(LogId(log), from, to, &mut work_left)?;
                self.issue_due_receipts(emit);
            }
            work_left = work_left.saturating_sub(1);
        }
        Ok(())
    }
}
