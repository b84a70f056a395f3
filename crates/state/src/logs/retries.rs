//! Failed attempts in queues and inboxes: their count, the backoff, and dead-lettering.
//!
//! In a queue, a message keeps its offset while it waits for a retry, and so keeps blocking its key. An inbox delivers
//! in offset order, so a nacked message leaves its offset and is scheduled like a delayed one.

use std::io;

use restante_proto::limits::{ERROR_BYTES_MAX, SHORT_ERROR_BYTES};
use restante_proto::queue::{DeadLetter, History, LeaseStatus, Nack, QueueSettings, RetryPolicy};
use restante_proto::{Offset, Time};

use super::append::Arrival;
use super::timers::DueTimers;
use super::work::Logs;
use crate::catalog::destination::{Role, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::annotations::Labels;
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo};
use crate::index::log::{CopyKind, Located, LogId, Span};
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    /// Applies a nack to a message in an inbox, or to one whose lease has just been removed.
    pub(crate) fn nack(&mut self, key: u32, offset: u64, nack: &Nack, emit: EffectSink<'_>) -> io::Result<LeaseStatus> {
        let found = self.message_at(key, offset)?;
        let (attempts, delay_ms, is_last) = match nack {
            Nack::Release | Nack::Postpone { .. } => {
                let delay_ms = if let Nack::Postpone { delay_ms } = nack { Some(*delay_ms) } else { None };
                let history = self.history_mut(key, offset)?;
                history.deliveries = history.deliveries.saturating_add(1);
                // A released message may not have run.
                history.is_suspect &= delay_ms.is_none();
                self.annotate(key, offset)?.backoff_from = None;
                return self.give_back(key, found, delay_ms.unwrap_or(0), emit).map(|()| LeaseStatus::Released);
            }
            Nack::Retry { delay_ms, error } => {
                let attempts = self.count_failure(key, offset, error.as_deref(), true)?;
                (attempts, *delay_ms, self.catalog.destinations.get(key).retry_policy().is_exhausted(attempts))
            }
            Nack::DeadLetter { reason } => (self.count_failure(key, offset, Some(reason), true)?, None, true),
        };
        self.retry_or_dead_letter(key, found, (attempts, is_last), delay_ms, emit)
    }

    /// Makes a message whose lease has just been removed a suspect. It counts an attempt only if it was held alone.
    pub(super) fn suspect(
        &mut self,
        key: u32,
        offset: u64,
        error: &str,
        is_alone: bool,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let attempts = self.count_failure(key, offset, Some(error), is_alone)?;
        self.history_mut(key, offset)?.is_suspect = true;
        let queue = self.catalog.queue_mut(key)?;
        queue.last_with_lane = queue.last_with_lane.max(offset);
        let is_last = is_alone && queue.settings.retry.is_exhausted(attempts);
        self.retry_or_dead_letter(key, self.message_at(key, offset)?, (attempts, is_last), None, emit).map(drop)
    }

    fn retry_or_dead_letter(
        &mut self,
        key: u32,
        found: Located,
        (attempts, is_last): (u32, bool),
        delay_ms: Option<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<LeaseStatus> {
        if is_last && self.can_dead_letter(key, self.index.bytes_of(&found)?) {
            return self.dead_letter(key, found, emit).map(|()| LeaseStatus::DeadLettered);
        }
        let policy = self.catalog.destinations.get(key).retry_policy();
        let (backoff_ms, now) = (policy.backoff_after(found.span.first_message(), attempts), self.catalog.time);
        self.annotate(key, found.first)?.backoff_from = delay_ms.is_none().then_some(now);
        self.give_back(key, found, delay_ms.unwrap_or(backoff_ms), emit).map(|()| LeaseStatus::Retrying)
    }

    fn give_back(&mut self, key: u32, found: Located, delay_ms: u64, emit: EffectSink<'_>) -> io::Result<()> {
        match self.catalog.destinations.get(key).role {
            Role::Queue => self.return_to_queue(key, found, delay_ms),
            _ => self.return_to_inbox(key, found, delay_ms, emit),
        }
    }

    /// Records a failed delivery, and returns how many attempts have failed.
    fn count_failure(&mut self, key: u32, offset: u64, error: Option<&str>, is_attempt: bool) -> io::Result<u32> {
        let error = error.map(|error| self.admitted_part(key, error).to_owned());
        let mut attempts = 0;
        self.change_errors(key, offset, |history| {
            history.deliveries = history.deliveries.saturating_add(1);
            history.attempts = history.attempts.saturating_add(is_attempt.into());
            (history.last_error, history.is_suspect, attempts) = (error, false, history.attempts);
        })?;
        Ok(attempts)
    }

    /// The part of an error that the destination at `key` stores. Only a queue keeps a long one, within its owner's limits.
    fn admitted_part<'e>(&mut self, key: u32, error: &'e str) -> &'e str {
        let long = &error[..error.floor_char_boundary(ERROR_BYTES_MAX)];
        let excess = long.len().saturating_sub(SHORT_ERROR_BYTES) as u64;
        if excess == 0
            || (self.catalog.destinations.get(key).role == Role::Queue && self.catalog.admits_more(key, excess))
        {
            return long;
        }
        &error[..error.floor_char_boundary(SHORT_ERROR_BYTES)]
    }

    /// Makes messages that were leased available again. `delay_ms` must be 0 unless there is only one.
    pub(super) fn return_to_queue(&mut self, key: u32, found: Located, delay_ms: u64) -> io::Result<()> {
        let run = self.index.run_of(&found)?;
        let (priority, expires_at) = (run.priority(), run.expiry_of(found.span));
        // The expiry timer passes over a message while it is leased.
        if expires_at.is_some_and(|deadline| deadline.remaining_ms(self.catalog.expiry_stamp()) <= 0) {
            return self.remove_first(key, found.first, found.last(), Some(ReleaseReason::Expired)).map(drop);
        }
        if delay_ms == 0 {
            return self.make_ready(key, priority, found.offsets());
        }
        let at = Time(self.catalog.time.0.saturating_add(delay_ms));
        self.annotate(key, found.first)?.retry_at = Some(at);
        let destination = self.catalog.destination_mut(key);
        let (log, details) = (destination.log_id(), destination.details_mut());
        details.retrying = details.retrying.saturating_add(1);
        let listed_in = self.timer_list(self.catalog.destinations.get(key).namespace);
        self.index.timers.insert(TimerKey::retry(at, log, found.first), Timer::Retry { priority, listed_in });
        Ok(())
    }

    /// Removes a message from an inbox, and appends it again after `delay_ms`.
    fn return_to_inbox(&mut self, key: u32, found: Located, delay_ms: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let (log, history) = (destination.log_id(), destination.history(self.index, found.first)?);
        let backoff_from = destination.annotation(self.index, found.first)?.and_then(|it| it.backoff_from);
        if delay_ms > 0 && destination.details().retrying > 0 {
            // Replays and claims can put a message into an inbox twice, but the schedule has only one row for it.
            let id = found.span.first_message().0;
            self.cancel(log.0, (id, id), ReleaseReason::Cancelled, &mut 1, emit)?;
        }
        self.index.add_copy(&found, found.span.copy)?;
        self.index.cancel_expiry(found.span, (log, found.first))?;
        self.remove_first(key, found.first, found.first, None)?;
        let delayed = Delayed {
            to: DelayedTo::Log(log),
            span: found.span,
            labels: Labels::default(),
            owner: None,
            was_due: None,
            history,
            backoff_from,
            is_at_most_once: false,
            listed_in: self.timer_list(self.catalog.destinations.get(key).namespace),
        };
        self.reserve_for(&delayed)?;
        match delay_ms {
            0 => self.deliver_retry(delayed, emit),
            _ => self.index.insert_delayed(Deadline::elapsed(self.catalog.time).plus_ms(delay_ms), delayed),
        }
    }

    /// Whether the shares allow a message of `bytes` bytes to be dead-lettered. If not, it is retried, so it is never lost.
    pub(super) fn can_dead_letter(&mut self, key: u32, bytes: u64) -> bool {
        self.catalog.admits_dead_letter(key, counted_bytes(1, bytes))
    }

    /// Moves a message to the dead-letter queue, which takes it even if it is at its own limits.
    pub(super) fn dead_letter(&mut self, key: u32, found: Located, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let (namespace, origin, name) =
            (destination.namespace, destination.address(), self.catalog.dead_letter_queue(destination));
        let account = (namespace, destination.account);
        let History { deliveries, attempts, last_error: error, .. } =
            *destination.history(self.index, found.first)?.unwrap_or_default();
        let target = self.catalog.destinations.queue_key(namespace, &name).unwrap_or_else(|| {
            let id = self.spare_id();
            self.catalog.add_queue(
                id,
                account,
                name,
                QueueSettings { retry: RetryPolicy::UNLIMITED, ..QueueSettings::default() },
            )
        });
        let dead_letter = Some(DeadLetter { origin, attempts, error, at: self.catalog.utc });
        let history = History { deliveries, dead_letter, ..History::default() };
        self.move_message(key, found, target, ReleaseReason::DeadLettered, history, emit)
    }

    /// Moves one message that is neither ready nor leased to the end of another log. Its content stays where it is.
    pub(crate) fn move_message(
        &mut self,
        from: u32,
        found: Located,
        to: u32,
        reason: ReleaseReason,
        history: History,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let annotation = self.catalog.destinations.get(from).annotation(self.index, found.first)?;
        let labels = [annotation.map(|annotation| annotation.labels()).unwrap_or_default()];
        let span = Span { copy: CopyKind::Moved, ..found.span };
        let (bytes, priority) = (self.index.bytes_of(&found)?, self.index.run_of(&found)?.priority());
        self.index.add_copy(&found, span.copy)?;
        self.remove_first(from, found.first, found.first, Some(reason))?;
        self.free_capacity(to, bytes, 0, emit)?;
        self.count_received(to, 1);
        let Offset(offset) = self.append(to, Arrival { span, bytes, priority, labels: &labels })?;
        self.annotate(to, offset)?.moved_at = Some(self.catalog.time);
        if history != History::default() {
            self.change_errors(to, offset, |empty| *empty = history)?;
        }
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Counts an attempt for an inbox's first message, if a consumer that has ended may have received the offsets up to
    /// `seen`. A consumer works in order, so that is the message that it failed on, if any.
    pub(crate) fn count_abandoned(&mut self, key: u32, seen: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let first = destination.inbox.log.first(&self.index.spans, 0, seen)?;
        let Some(first) = first.filter(|_| destination.role == Role::Client).map(Located::head) else { return Ok(()) };
        let attempts = self.count_failure(key, first.first, Some("the consumer ended without an ack"), true)?;
        if self.catalog.destinations.get(key).retry_policy().is_exhausted(attempts)
            && self.can_dead_letter(key, self.index.bytes_of(&first)?)
        {
            self.dead_letter(key, first, emit)?;
        }
        Ok(())
    }

    /// Makes the messages whose backoff has ended ready.
    pub(crate) fn retry_due(&mut self) -> io::Result<()> {
        let mut due = DueTimers::new(TimerKind::Retry, Task::EndBackoffs, Work::Backoffs);
        while let Some((turn, TimerKey { ids: [log, offset], .. }, Timer::Retry { priority, .. })) = due.pop(self)? {
            self.budget.spend(turn, 1);
            let Some(key) = self.catalog.owner_of(LogId(log)) else { continue };
            self.end_backoff(key, offset, priority)?;
        }
        self.report_overdue(Work::Backoffs, TimerKind::Retry);
        Ok(())
    }

    /// Makes the message at `offset` of a queue ready, if it waits for a retry.
    pub(crate) fn retry_now(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let Some(at) = queue.annotation(self.index, offset)?.and_then(|it| it.retry_at) else { return Ok(()) };
        match self.index.timers.remove(TimerKey::retry(at, queue.log_id(), offset))? {
            Some(Timer::Retry { priority, .. }) => self.end_backoff(key, offset, priority),
            _ => Err(inconsistent("a retry has no timer")),
        }
    }

    fn end_backoff(&mut self, key: u32, offset: u64, priority: u8) -> io::Result<()> {
        self.annotate(key, offset)?.retry_at = None;
        let details = self.catalog.destination_mut(key).details_mut();
        details.retrying = details.retrying.saturating_sub(1);
        self.make_ready(key, priority, offset..offset.saturating_add(1))
    }
}
