//! Reviews the logs that an entry has changed: continues purges, enforces age and size limits, and leases messages.
//!
//! The limits are read from the settings each time, so a change applies to the messages that are already stored. Work
//! that exceeds the entry's budget leaves a timer, by which the next entry continues.

use std::io;

use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, NamespaceId, Offset, Time};

use super::settings::work_of;
use super::work::Logs;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::context::{EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::entry::work::Work;
use crate::index::delays::scheduled_log;
use crate::index::log::{Located, LogId};
use crate::index::reason::ReleaseReason;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    pub(crate) fn review_logs(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        if self.to_review.is_empty() {
            return Ok(());
        }
        // A message can arrive after its deadline, and must not be leased then.
        self.expire(emit)?;
        self.route_due_letters(emit)?;
        for log in std::mem::take(&mut self.to_review) {
            let Some(key) = self.catalog.owner_of(log) else { continue };
            self.enforce_limits(key, emit)?;
            if self.catalog.destinations.get(key).role == Role::Queue {
                self.expire_results(key)?;
                self.expire_cancelled(key)?;
                self.regroup(key)?;
                self.dispatch(key, emit)?;
            } else if let Some(queue) = self.catalog.destinations.feeding_queue(self.catalog.destinations.get(key)) {
                // A purge may have made room in a bridge's buffer after its queue has had its turn.
                self.review_in_next_entry(queue)?;
            }
        }
        Ok(())
    }

    /// Enforces the limits of the logs whose oldest message may have reached its age limit.
    pub(crate) fn check_ages(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        while self.may_remove(Task::Remove.into())
            && let Some((TimerKey { ids: [log, _], .. }, _)) =
                self.index.timers.pop_due(TimerKind::Age, self.catalog.stamp())?
        {
            self.spend_removal(Task::Remove.into(), 1);
            if let Some(key) = self.catalog.owner_of(LogId(log)) {
                self.catalog.destination_mut(key).details_mut().age_check = None;
                self.enforce_limits(key, emit)?;
            }
        }
        self.report_overdue(Work::AgeChecks, TimerKind::Age);
        Ok(())
    }

    pub(crate) fn purge(
        &mut self,
        namespace: NamespaceId,
        address: &Address,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let key = self.catalog.destinations.resolve(namespace, address).ok_or_else(|| match address {
            Address::Inbox(_) => ErrorCode::NotRegistered,
            Address::Queue(_) => ErrorCode::NoSuchQueue,
            Address::Topic(_) => ErrorCode::NotRetained,
            Address::Broadcast => ErrorCode::InvalidSetting("name the inbox, queue or topic to purge".into()),
        })?;
        let destination = self.catalog.destination_mut(key);
        let in_flight = destination.queue().map_or(0, |queue| queue.in_flight);
        let messages = destination.messages().saturating_sub(in_flight) + destination.held_messages();
        destination.details_mut().purge = Some((0, destination.inbox.end()));
        if let Some(queue) = &mut destination.details_mut().queue {
            queue.cancelled.purged_up_to = queue.cancelled.last_number;
        }
        if let Some(held) = &mut destination.details_mut().held {
            held.purged_below = held.next;
        }
        self.catalog.wake_subscriber(key);
        self.enforce_limits(key, emit)?;
        self.review_later(key);
        Ok(Outcome::Removed { messages, more: false, as_of: None })
    }

    fn enforce_limits(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let is_complete = self.trim_tier(key)?
            && self.continue_purge(key, emit)?
            && self.remove_replaced(key)?
            && self.remove_oldest(key)?;
        self.issue_due_receipts(emit);
        if is_complete { Ok(()) } else { self.review_in_next_entry(key) }
    }

    /// Removes the first messages of `found`, which are the oldest that are not leased, and returns them.
    fn trim(&mut self, key: u32, found: Located, reason: ReleaseReason) -> io::Result<Located> {
        let found = self.unready(key, found)?;
        let makes_letters =
            reason == ReleaseReason::Expired && self.catalog.destinations.get(key).dead_letter_exchange().is_some();
        let rows = if makes_letters { found.count() } else { self.removal_work(key, &found) };
        self.spend_removal(self.turn(Task::Remove, key), rows);
        self.remove_first(key, found.first, found.last(), Some(reason))?;
        if let Some(topic) = &mut self.catalog.destination_mut(key).details_mut().topic {
            topic.trimmed = topic.trimmed.max(found.last());
        }
        Ok(found)
    }

    /// Returns whether no purge is left.
    fn continue_purge(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<bool> {
        let Destination { id: registration, role, inbox, .. } = self.catalog.destinations.get(key);
        let Some((mut from, to)) = self.catalog.destinations.get(key).details().purge else { return Ok(true) };
        let registration = *registration;
        let is_inbox = *role == Role::Client;
        // An inbox's consumer may have received its prefetch window.
        let window_end = inbox
            .consumer
            .as_ref()
            .map_or(Ok(0), |consumer| inbox.log.nth_offset(&self.index.spans, consumer.prefetch.into()))?;
        let rest = loop {
            let Some(found) = self.first_unleased(key, from, to)? else { break None };
            if !self.may_remove(self.turn(Task::Remove, key)) {
                // The tier was purged first.
                let after_tier = self.catalog.destinations.get(key).tier().end.saturating_add(1);
                self.report_stop_in(Work::Purge, key, from.max(after_tier));
                break Some((from, to));
            }
            let removed = self.trim(key, found, ReleaseReason::Purged)?;
            for offset in removed.first..=removed.last().min(window_end) {
                emit(Effect::Withdrawn { registration, offset: Offset(offset), dropped: true });
            }
            from = removed.last() + 1;
        };
        self.catalog.destination_mut(key).details_mut().purge = rest;
        if is_inbox {
            self.finish_ack(key, emit)?;
        }
        Ok(rest.is_none())
    }

    /// Continues to remove the replaced messages of a topic that has started to keep only the last of each key. Returns
    /// whether none is left.
    fn remove_replaced(&mut self, key: u32) -> io::Result<bool> {
        let Some(mut from) = self.catalog.destinations.get(key).topic().and_then(|topic| topic.compact_from) else {
            return Ok(true);
        };
        let rest = loop {
            let destination = self.catalog.destinations.get(key);
            let Some(found) = self.first_unleased(key, from, destination.details().annotated.last)? else { break None };
            if !self.may_remove(self.turn(Task::Remove, key)) {
                self.report_stop_in(Work::Compaction, key, from);
                break Some(from);
            }
            let link = destination.annotation(self.index, found.first)?.and_then(|annotation| annotation.link);
            if link.is_some_and(|link| link.next != 0) {
                self.remove_first(key, found.first, found.first, Some(ReleaseReason::Replaced))?;
            }
            self.spend_removal(self.turn(Task::Remove, key), 1);
            from = found.first + 1;
        };
        if let Some(topic) = &mut self.catalog.destination_mut(key).details_mut().topic {
            topic.compact_from = rest;
        }
        Ok(rest.is_none())
    }

    /// Removes the messages of a queue or topic that exceed its age limit or, if it drops the oldest, its size limits.
    /// Returns whether none is left.
    fn remove_oldest(&mut self, key: u32) -> io::Result<bool> {
        let destination = self.catalog.destinations.get(key);
        if !matches!(destination.role, Role::Queue | Role::Topic) {
            return Ok(true);
        }
        let max_age_ms = destination.max_age_at(u64::MAX);
        let has_tier = destination.tier().messages > 0;
        if max_age_ms.is_none() {
            self.set_age_check(key, None)?;
        }
        // The tiered messages are the oldest, and what is left of them is within the limits.
        if has_tier {
            return self.check_age_by(key, self.tier_expires_at(key)).map(|()| true);
        }
        while (max_age_ms.is_some() || self.catalog.excess(key) != (0, 0))
            && let Some(oldest) = self.oldest_unleased(key)?
        {
            let deadlines = self.age_deadlines(key, &oldest)?;
            let next_check = deadlines.iter().flatten().map(|(_, at)| *at).min();
            let expired = deadlines.into_iter().flatten().find(|(_, at)| self.catalog.has_expired(*at));
            // Messages are removed in the order of their offsets, so that one offset says how far the work has come.
            let (found, reason) = match expired {
                Some((found, _)) if found.first == oldest.first => (found, ReleaseReason::Expired),
                _ if let Some(part) = self.excess_part(key, oldest)? => (part, ReleaseReason::Dropped),
                Some((found, _)) => (found, ReleaseReason::Expired),
                None => return self.check_age_by(key, next_check).map(|()| true),
            };
            if !self.may_remove(self.turn(Task::Remove, key)) {
                self.report_stop_in(Work::Limits, key, found.first);
                return Ok(false);
            }
            self.trim(key, found, reason)?;
        }
        Ok(true)
    }

    /// The first messages of `found` that are in excess, if any.
    fn excess_part(&self, key: u32, found: Located) -> io::Result<Option<Located>> {
        let (messages, bytes) = self.catalog.excess(key);
        let run = self.index.run_of(&found)?;
        let mut count = 0;
        let mut freed = 0;
        while count < found.count() && (count < messages || freed < bytes) {
            freed += counted_bytes(1, run.bytes_of(found.span.slice(count, 1))?);
            count += 1;
        }
        let last = found.first + count - 1;
        Ok(found.clamp(0, last))
    }

    /// Has a log's age checked at `at` or before. An earlier check finds nothing to remove, and then sets the next one.
    fn check_age_by(&mut self, key: u32, at: Option<Time>) -> io::Result<()> {
        self.set_age_check(key, self.catalog.destinations.get(key).details().age_check.into_iter().chain(at).min())
    }

    pub(crate) fn set_age_check(&mut self, key: u32, at: Option<Time>) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let before = self.catalog.destinations.get(key).details().age_check;
        if before != at {
            self.catalog.destination_mut(key).details_mut().age_check = at;
            if let Some(before) = before {
                self.index.timers.remove(TimerKey::age(before, log))?;
            }
            at.into_iter().for_each(|at| self.index.timers.insert(TimerKey::age(at, log), Timer::Age));
        }
        Ok(())
    }

    /// Takes the unfinished work whose turn it is.
    fn next_trim(&mut self) -> io::Result<Option<(TimerKey, Timer)>> {
        if self.index.timers.count(TimerKind::Trim) == 0 {
            self.catalog.turns.log = 0;
            return Ok(None);
        }
        let next = self.index.timers.pop_trim_from(self.catalog.turns.log)?;
        if let Some((TimerKey { ids: [log, _], .. }, _)) = next.as_ref().filter(|_| self.budget.is_shared()) {
            self.catalog.turns.log = log.wrapping_add(1);
        }
        Ok(next)
    }

    /// Continues the work that earlier entries did not finish. The logs take turns, so a large one holds up no other.
    pub(crate) fn continue_trims(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        while self.budget.allows(Task::Continue)
            && !self.work.has_stopped_sweep
            && let Some((TimerKey { ids: [log, to], .. }, timer)) = self.next_trim()?
        {
            let owner = self.catalog.owner_of(LogId(log));
            let (work, subject) = match &timer {
                Timer::Trim { .. } => (owner.map_or(Work::Release, |_| Work::Ack), log),
                Timer::Sweep(sweep) => (work_of(sweep), log),
                Timer::Cancel { from, .. } => (Work::Cancellation, scheduled_log(log).map_or(*from, |log| log.0)),
                _ => (Work::Review, log),
            };
            self.report_resumed(work, subject, (0, 0, 0));
            match (timer, owner) {
                (Timer::Trim { from }, Some(key)) => {
                    self.with_rows(Task::Continue, |logs, left| logs.ack_range(key, from, to, left))?;
                    self.finish_ack(key, emit)?;
                }
                (Timer::Trim { from }, None) => {
                    self.with_rows(Task::Continue, |logs, left| logs.release_deleted(LogId(log), from, to, left))?;
                    self.issue_due_receipts(emit);
                }
                (Timer::Sweep(sweep), _) => self.sweep(LogId(log), sweep, emit)?,
                (Timer::Cancel { from, to }, _) => {
                    self.with_rows(Task::Continue, |logs, left| logs.continue_dropping(log, (from, to), left, emit))?;
                }
                _ => drop(self.to_review.insert(LogId(log))),
            }
            self.budget.spend(Task::Continue, 1);
        }
        Ok(())
    }
}
