//! Removes messages from logs: by ack, expiry, overflow or the deletion of their destination.
//!
//! An ack or a deletion can cover more messages than one entry may work on. A trim timer then continues in the
//! following entries, and the ack floor rises step by step.

use std::io;

use restante_proto::limits::PREFETCH_MAX;
use restante_proto::{Epoch, ErrorCode, Id, Offset, RegistrationId};

use super::StateMachine;
use super::activity::Event;
use super::apply::{CommandContext, EffectSink};
use super::effect::Effect;
use super::expiry::expiry_key;
use super::log::{CopyKind, Located, LogId, Span};
use super::receipts::{DueReceipt, ReleaseReason};
use super::registry::{Destination, Role};
use super::store::inconsistent;
use super::timers::{Timer, TimerKey, TimerKind};

/// Work that one command may do. It covers a full prefetch window, so a consumer's ack is never continued later.
const COMMAND_WORK_MAX: u64 = PREFETCH_MAX as u64;
/// Work that one entry spends on earlier commands. It is lower, so that other traffic keeps its latency.
const TRIM_WORK_MAX: u64 = 4096;

impl StateMachine {
    /// The key of an inbox, if the actor may ack there in `epoch`. `name` is that of `Command::Ack`.
    pub(super) fn inbox_to_ack(
        &self,
        context: CommandContext<'_>,
        registration: RegistrationId,
        epoch: Epoch,
        name: Option<&str>,
    ) -> Result<u32, ErrorCode> {
        let key = self.inbox_in(context.namespace(), registration).ok_or(ErrorCode::RegistrationEnded)?;
        let client = self.registry.get(key);
        let current = client.inbox.epoch();
        match name {
            Some(name) if &*client.name != name || !context.acting.may_use(client.owner) => {
                Err(ErrorCode::RegistrationEnded)
            }
            _ if epoch != current => Err(ErrorCode::EpochMismatch { current }),
            Some(_) if client.inbox.consumer.as_ref().is_some_and(|it| it.is_pushed) => {
                Err(ErrorCode::AttachedBySession)
            }
            // Epoch 0 means that nobody has ever attached.
            None if epoch == Epoch(0) || client.attached_by != context.principal() => Err(ErrorCode::NotOwner),
            _ => Ok(key),
        }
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
        self.destination_mut(key).last_seen = self.time;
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
            let inbox = &mut self.registry.get_mut(key).inbox;
            let Some(removed) = self.messages.remove_first(&mut inbox.log, from, to)? else { break };
            *work_left =
                work_left.saturating_sub(if retains { removed.count() } else { self.removal_work(key, removed) });
            if retains {
                self.retain(key, removed)?;
            }
            self.finish_removal(key, removed, Some(ReleaseReason::Acked))?;
            from = removed.last() + 1;
        }
        Ok(())
    }

    pub(super) fn finish_ack(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.trim_retained(key)?;
        let client = self.registry.get(key);
        emit(Effect::Acked { registration: client.id, epoch: client.inbox.epoch(), up_to: client.inbox.ack_floor() });
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Removes the message at `offset` unless it is leased. Returns whether it did.
    pub(super) fn withdraw(
        &mut self,
        key: u32,
        offset: u64,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<bool> {
        let Some(found) = self.first_unleased(key, offset, offset)? else { return Ok(false) };
        let Located { first, .. } = self.unready(key, found)?;
        self.remove_first(key, first, first, Some(reason))?;
        let Destination { id: registration, role, .. } = *self.registry.get(key);
        if role.is_inbox() {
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
        let log = &mut self.registry.get_mut(key).inbox.log;
        let Some(removed) = self.messages.remove_first(log, from, to)? else { return Ok(None) };
        self.finish_removal(key, removed, reason)?;
        Ok(Some(removed))
    }

    /// The work that it takes to remove messages: a span costs the same as one message, unless they may be annotated.
    pub(super) fn removal_work(&self, key: u32, found: Located) -> u64 {
        if found.first <= self.registry.get(key).details().annotated.last { found.count() } else { 1 }
    }

    /// Releases messages that were taken out of a log, and updates its counters.
    fn finish_removal(&mut self, key: u32, removed: Located, reason: Option<ReleaseReason>) -> io::Result<()> {
        self.remove_annotations(key, removed)?;
        let bytes = self.release(removed.span, reason)?;
        let destination = self.destination_mut(key);
        destination.inbox.usage.backlog_bytes = destination.inbox.usage.backlog_bytes.saturating_sub(bytes);
        if destination.role != Role::Topic {
            self.subtract_backlog(removed.count(), bytes);
        }
        reason.into_iter().for_each(|reason| self.count_ended(key, reason, removed.count()));
        Ok(())
    }

    fn subtract_backlog(&mut self, messages: u64, bytes: u64) {
        let counts = &mut self.messages.counts;
        counts.backlog = counts.backlog.saturating_sub(messages);
        counts.backlog_bytes = counts.backlog_bytes.saturating_sub(bytes);
    }

    /// The size of the contents of some messages.
    pub(super) fn content_bytes(&self, span: Span) -> io::Result<u64> {
        let run = self.messages.runs.get(span.run)?;
        Ok(run.sizes.sum(run.indexes(span)?))
    }

    /// Counts `copies` more copies of one message that is stored.
    pub(super) fn add_copies(&mut self, span: Span, copies: u32) -> io::Result<()> {
        self.messages.update(span.run, |run| {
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
    /// have replaced. Call [`Self::issue_due_receipts`] afterwards.
    pub(super) fn release(&mut self, span: Span, reason: Option<ReleaseReason>) -> io::Result<u64> {
        let (bytes, expires_at, receipt) = self.messages.update(span.run, |run| {
            let bytes = run.sizes.sum(run.indexes(span)?);
            let pending = run.pending.checked_sub(span.count.into());
            run.pending = pending.ok_or_else(|| inconsistent("a run has more copies than it counts"))?;
            let expires_at = run.extra.as_ref().and_then(|extra| extra.expires_at).filter(|_| run.pending == 0);
            let (message, sent_by, sequence) = (span.run, run.producer, run.sequence);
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
            self.messages.timers.remove(expiry_key(expires_at, span.run))?;
        }
        if let Some(receipt) = receipt {
            self.messages.counts.tracked = self.messages.counts.tracked.saturating_sub(1);
            self.due_receipts.push(receipt);
        }
        Ok(bytes)
    }

    /// Deletes an inbox, a queue or a topic's log, with its subscriptions and its pending and delayed messages.
    pub(super) fn remove_destination(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        match self.registry.get(key).role {
            Role::Anonymous => self.drop_last_values(key)?,
            _ => self.drop_session(key, emit)?,
        }
        self.clear_config(key)?;
        self.set_age_check(key, None)?;
        let mut destination = self.registry.remove(key);
        let held = destination.meter.held();
        self.activity.count(&mut destination, Event::Ended(ReleaseReason::Deregistered), held);
        let (log, has_delayed) = (destination.log_id(), destination.details().has_scheduled());
        let Destination { id, role, inbox, .. } = &mut destination;
        self.changes.registration_removed(*id, self.id_base);
        self.messages.store_tail(&mut inbox.log);
        if *role != Role::Topic {
            self.subtract_backlog(inbox.backlog(), inbox.backlog_bytes());
        }
        if role.is_counted() {
            ReleaseReason::Deregistered.add_to(&mut self.messages.counts.counters, inbox.backlog());
        }
        self.drop_range(log, inbox.log.floor() + 1, inbox.end(), &mut { COMMAND_WORK_MAX })?;
        emit(match role.is_inbox() {
            true => Effect::Fenced { registration: *id, epoch: inbox.epoch(), by: None },
            false => Effect::Changed { id: *id },
        });
        self.issue_due_receipts(emit);
        if has_delayed {
            self.drop_scheduled(log.0, Id(u64::MAX), emit)?;
        }
        Ok(())
    }

    /// Removes the rows of a deleted log's messages within `from..=to`.
    fn drop_range(&mut self, log: LogId, mut from: u64, to: u64, work_left: &mut u64) -> io::Result<()> {
        while from <= to {
            if *work_left == 0 {
                return self.trim_later(log, from, to);
            }
            *work_left -= 1;
            if let Some((row, _)) = self.messages.ready.first_in([log.0, 0, 0], [log.0, u64::MAX, u64::MAX])? {
                self.messages.ready.remove(row)?;
                continue;
            }
            let Some(removed) = self.messages.spans.remove_first(log, from, to)? else { break };
            if self.messages.annotations.len() > 0 {
                removed.offsets().try_for_each(|offset| self.messages.remove_annotation(log, offset).map(drop))?;
                *work_left = work_left.saturating_sub(removed.count() - 1);
            }
            self.release(removed.span, Some(ReleaseReason::Deregistered))?;
            from = removed.last() + 1;
        }
        Ok(())
    }

    /// Leaves the removal of the offsets `from..=to` to later entries.
    fn trim_later(&mut self, log: LogId, from: u64, to: u64) -> io::Result<()> {
        let key = TimerKey::trim(log, to);
        let from = match self.messages.timers.remove(key)? {
            Some(Timer::Trim { from: earlier }) => from.min(earlier),
            _ => from,
        };
        self.messages.timers.insert(key, Timer::Trim { from });
        Ok(())
    }

    /// Continues the removals that earlier entries did not finish.
    pub(super) fn continue_trims(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work_left = TRIM_WORK_MAX;
        while work_left > 0
            && let Some((TimerKey { ids: [log, to], .. }, timer)) =
                self.messages.timers.pop_due(TimerKind::Trim, self.stamp())?
        {
            match (timer, self.owner_of(LogId(log))) {
                (Timer::Trim { from }, Some(key)) => {
                    self.ack_range(key, from, to, &mut work_left)?;
                    self.finish_ack(key, emit)?;
                }
                (Timer::Trim { from }, None) => {
                    self.drop_range(LogId(log), from, to, &mut work_left)?;
                    self.issue_due_receipts(emit);
                }
                (Timer::Cancel { from, to }, _) => self.continue_dropping(log, (from, to), &mut work_left, emit)?,
                _ => drop(self.to_review.insert(LogId(log))),
            }
            work_left = work_left.saturating_sub(1);
        }
        Ok(())
    }
}
