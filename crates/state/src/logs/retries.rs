//! Failed attempts in queues and inboxes: their count, the backoff, and dead-lettering.
//!
//! In a queue, a message keeps its offset while it waits for a retry, and so keeps blocking its key. An inbox delivers
//! in offset order, so a nacked message leaves its offset and is scheduled like a delayed one.

use std::io;
use std::ops::Range;

use restante_proto::limits::{
    DECLINE_POSTPONE_MS, DECLINING_BUILDS_MAX, ERROR_BYTES_MAX, POSTPONE_MS, SHORT_ERROR_BYTES,
};
use restante_proto::queue::{DeadLetter, History, LeaseStatus, Nack};
use restante_proto::routing::DeathReason;
use restante_proto::{ErrorCode, Time};

use super::append::Arrival;
use super::timers::DueTimers;
use super::work::Logs;
use crate::catalog::destination::{Role, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::context::{EffectSink, RequestError};
use crate::entry::work::Work;
use crate::index::annotations::{Annotation, DeadJobLink, Declined, Labels, Slot};
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo};
use crate::index::jobs::{DeadJob, dead_letter_list};
use crate::index::log::{CopyKind, Located, LogId, Span};
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

impl Logs<'_> {
    /// Rejects a bridge's request to dead-letter a message if that would exceed a quota. The message then stays at its offset.
    /// An ordinary client's message is appended to its inbox again in this case, but a bridge must forward messages in order.
    pub(crate) fn check_nack(&mut self, key: u32, offset: u64, nack: &Nack) -> Result<(), RequestError> {
        if matches!(nack, Nack::DeadLetter { .. }) && self.catalog.destinations.get(key).bridge().is_some() {
            let bytes = self.index.bytes_of(&self.message_at(key, offset)?)?;
            self.catalog.check_dead_letter(key, counted_bytes(1, bytes)).map_err(ErrorCode::from)?;
        }
        Ok(())
    }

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
                let annotation = self.annotate(key, offset)?;
                annotation.declined.take_if(|_| delay_ms.is_some());
                annotation.backoff_from = None;
                if delay_ms.is_none() {
                    self.note_failure(key, offset)?;
                }
                return self.give_back(key, found, delay_ms.unwrap_or(0), emit).map(|()| LeaseStatus::Released);
            }
            Nack::Decline { .. } if self.catalog.destinations.get(key).role != Role::Queue => {
                return self.nack(key, offset, &Nack::Postpone { delay_ms: DECLINE_POSTPONE_MS }, emit);
            }
            Nack::Decline { build, reason } => return self.decline(key, found, *build, reason, emit),
            Nack::RetryUpTo { max_attempts, delay_ms, error } => {
                self.annotate(key, offset)?.max_attempts = Some(*max_attempts);
                let attempts = self.count_failure(key, offset, error.as_deref(), true)?;
                (attempts, *delay_ms, attempts >= *max_attempts)
            }
            Nack::Retry { delay_ms, error } => {
                let attempts = self.count_failure(key, offset, error.as_deref(), true)?;
                (attempts, *delay_ms, self.is_exhausted(key, offset, attempts)?)
            }
            Nack::DeadLetter { reason } if self.catalog.destinations.get(key).routes_dead_letters() => {
                self.count_failure(key, offset, Some(reason), true)?;
                self.note_failure(key, offset)?;
                return self
                    .fail_by_routing(key, &found, DeathReason::Rejected, emit)
                    .map(|()| LeaseStatus::DeadLettered);
            }
            // `check_nack` has admitted it, and storing the reason must not turn it into a retry.
            Nack::DeadLetter { reason } if self.catalog.destinations.get(key).bridge().is_some() => {
                self.count_failure(key, offset, Some(reason), true)?;
                self.note_failure(key, offset)?;
                return self.dead_letter(key, found, emit).map(|()| LeaseStatus::DeadLettered);
            }
            Nack::DeadLetter { reason } => (self.count_failure(key, offset, Some(reason), true)?, None, true),
        };
        self.annotate(key, offset)?.died_among = 0;
        self.retry_or_dead_letter(key, found, (attempts, is_last), delay_ms, emit)
    }

    /// Whether the message at `offset` is dead-lettered after this many failed attempts.
    pub(super) fn is_exhausted(&self, key: u32, offset: u64, attempts: u32) -> io::Result<bool> {
        let destination = self.catalog.destinations.get(key);
        let own = destination.annotation(self.index, offset)?.and_then(|annotation| annotation.max_attempts);
        Ok(own.or(destination.retry_policy().max_attempts).is_some_and(|max| attempts >= max))
    }

    /// Whether the job at `offset` has had the only start that its queue allows. It waits until it can be dead-lettered.
    fn is_used_up(&self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.catalog.starts_once(key) {
            return Ok(false);
        }
        let history = self.catalog.destinations.get(key).history(self.index, offset)?;
        self.is_exhausted(key, offset, history.map_or(0, |history| history.attempts))
    }

    /// Records that a consumer has died with a message whose lease has just been removed, while it held `among` leases. A
    /// repeated death makes the message a suspect. It counts an attempt only if it was held alone, or must not start again.
    pub(super) fn count_death(
        &mut self,
        key: u32,
        offset: u64,
        error: &str,
        (is_alone, among): (bool, u32),
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let is_attempt = is_alone || (self.catalog.starts_once(key) && self.is_exhausted(key, offset, 1)?);
        let attempts = self.count_failure(key, offset, Some(error), is_attempt)?;
        let is_suspect = !self.catalog.rules().isolates_by_halving()
            || std::mem::replace(&mut self.annotate(key, offset)?.died_among, among) > 0;
        self.history_mut(key, offset)?.is_suspect = is_suspect;
        let queue = self.catalog.queue_mut(key)?;
        queue.last_with_lane = queue.last_with_lane.max(offset);
        let is_last = is_attempt && self.is_exhausted(key, offset, attempts)?;
        self.retry_or_dead_letter(key, self.message_at(key, offset)?, (attempts, is_last), None, emit).map(drop)
    }

    /// Keeps a job from the consumers of a build. If the consumer polls and so has none, or the queue has too many builds to
    /// tell apart, the job is postponed instead.
    fn decline(
        &mut self,
        key: u32,
        found: Located,
        build: Option<u64>,
        reason: &str,
        emit: EffectSink<'_>,
    ) -> io::Result<LeaseStatus> {
        let offset = found.first;
        let now = self.catalog.time;
        let priority = self.index.run_of(&found)?.priority();
        let was_suspect = self.history_mut(key, offset)?.is_suspect;
        let earlier = self.annotate(key, offset)?.declined.take();
        let Declined { since, mut builds } = earlier.map_or(Declined { since: now, builds: Vec::new() }, |it| *it);
        self.count_failure(key, offset, Some(&reason[..reason.floor_char_boundary(SHORT_ERROR_BYTES)]), false)?;
        self.refund_rate(key, found.offsets())?;
        builds.extend(build);
        builds.sort_unstable();
        builds.dedup();
        let log = self.catalog.destinations.get(key).log_id();
        let has_taker = self.catalog.consumers.connected(log).any(|(id, consumer)| consumer.may_take(id, &builds));
        // Without a taker, a suspect would hold up those behind it, and never time out.
        self.history_mut(key, offset)?.is_suspect = was_suspect && has_taker;
        let queue = self.catalog.queue_mut(key)?;
        queue.last_with_lane = queue.last_with_lane.max(offset);
        let mut delay_ms = 0;
        if build.is_none() || builds.len() > DECLINING_BUILDS_MAX || !queue.has_lane_for(priority, &builds) {
            let waited_ms = now.0.saturating_sub(since.0);
            if waited_ms >= queue.settings.effective_decline_timeout_ms()
                && !has_taker
                && self.can_dead_letter(key, self.index.bytes_of(&found)?)
            {
                return self.dead_letter(key, found, emit).map(|()| LeaseStatus::DeadLettered);
            }
            builds = Vec::new();
            delay_ms = waited_ms.clamp(POSTPONE_MS.0, POSTPONE_MS.1);
        }
        let annotation = self.annotate(key, offset)?;
        annotation.declined = Some(Box::new(Declined { since, builds }));
        annotation.backoff_from = None;
        self.return_to_queue(key, found, delay_ms).map(|()| LeaseStatus::Released)
    }

    /// Returns to a queue's rate limit what it took to lease messages that were not started.
    pub(super) fn refund_rate(&mut self, key: u32, offsets: Range<u64>) -> io::Result<()> {
        let now = self.catalog.time;
        let rules = self.catalog.rules();
        let queue = self.catalog.queue_mut(key)?;
        match queue.settings.rate_limit {
            Some(limit) if rules.refunds_every_lease() => {
                offsets.for_each(|offset| queue.refunds.refund(&mut queue.bucket, limit, now, offset))
            }
            Some(limit) => queue.bucket.refund_latest(limit, offsets),
            None => {}
        }
        Ok(())
    }

    pub(super) fn retry_or_dead_letter(
        &mut self,
        key: u32,
        found: Located,
        (attempts, is_last): (u32, bool),
        delay_ms: Option<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<LeaseStatus> {
        self.note_failure(key, found.first)?;
        if is_last && self.must_start_over(key, &found)? {
            if let Some(delay_ms) = self.start_over(key, &found)? {
                self.return_to_queue(key, found, delay_ms)?;
            }
            return Ok(LeaseStatus::Retrying);
        }
        if is_last && self.can_dead_letter(key, self.index.bytes_of(&found)?) {
            return self.dead_letter(key, found, emit).map(|()| LeaseStatus::DeadLettered);
        }
        let delay_ms = if self.is_used_up(key, found.first)? { Some(POSTPONE_MS.1) } else { delay_ms };
        let policy = self.catalog.destinations.get(key).retry_policy();
        let backoff_ms = policy.backoff_after(found.span.first_message(), attempts);
        let now = self.catalog.time;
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
        self.annotate(key, offset)?.declined = None;
        self.change_errors(key, offset, |history| {
            history.deliveries = history.deliveries.saturating_add(1);
            history.attempts = history.attempts.saturating_add(is_attempt.into());
            history.last_error = error;
            history.is_suspect = false;
            attempts = history.attempts;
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
        let priority = run.priority();
        let expires_at = run.expiry_of(found.span);
        // The expiry timer passes over a message while it is leased.
        if expires_at.is_some_and(|deadline| deadline.remaining_ms(self.catalog.expiry_stamp()) <= 0) {
            return self.remove_first(key, found.first, found.last(), Some(ReleaseReason::Expired)).map(drop);
        }
        if let Some(deadline) = expires_at.filter(|it| it.is_utc() && self.catalog.rules().restores_expiry_timers()) {
            self.restore_expiry(found.span.run, deadline, (self.catalog.destinations.get(key).log_id(), found.first))?;
        }
        if delay_ms == 0 {
            return self.make_ready(key, priority, found.offsets());
        }
        let at = Time(self.catalog.time.0.saturating_add(delay_ms));
        self.annotate(key, found.first)?.retry_at = Some(at);
        if self.catalog.rules().describes_jobs() {
            self.annotate(key, found.first)?.failed_in = self.catalog.applied;
        }
        if let Some((group, Slot::Held)) = self.slot_of(key, found.first)? {
            self.set_slot(key, found.first, Slot::Unused)?;
            self.pass_slot(key, group)?;
        }
        let destination = self.catalog.destination_mut(key);
        let log = destination.log_id();
        let details = destination.details_mut();
        details.retrying = details.retrying.saturating_add(1);
        let listed_in = self.timer_list(self.catalog.destinations.get(key).namespace);
        self.index.timers.insert(TimerKey::retry(at, log, found.first), Timer::Retry { priority, listed_in });
        Ok(())
    }

    /// Removes a message from an inbox, and appends it again after `delay_ms`.
    fn return_to_inbox(&mut self, key: u32, found: Located, delay_ms: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let log = destination.log_id();
        let history = destination.history(self.index, found.first)?;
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
            is_waiting: false,
            redriven: None,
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
        self.catalog.check_dead_letter(key, counted_bytes(1, bytes)).is_ok()
    }

    /// Moves a message to the dead-letter queue, which takes it even if it is at its own limits.
    pub(super) fn dead_letter(&mut self, key: u32, found: Located, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        if destination.routes_dead_letters() {
            return self.fail_by_routing(key, &found, DeathReason::DeliveryLimit, emit);
        }
        let origin = destination.address();
        let History { deliveries, attempts, last_error: error, is_cleared, .. } =
            *destination.history(self.index, found.first)?.unwrap_or_default();
        let target = self.ensure_dead_letter_queue(key);
        let dead_letter = Some(DeadLetter { origin, attempts, error, at: self.catalog.utc });
        let history = History { deliveries, dead_letter, is_cleared, ..History::default() };
        let bytes = counted_bytes(1, self.index.bytes_of(&found)?);
        self.move_message(key, found, target, ReleaseReason::DeadLettered, history, emit)?;
        self.list_dead_letter(key, target)?;
        self.charge_dead_letter(key, target, bytes)
    }

    /// Counts and lists the last message of the queue at `target` by its task, if the destination at `key` is a queue.
    fn list_dead_letter(&mut self, key: u32, target: u32) -> io::Result<()> {
        let origin = self.catalog.destinations.get(key);
        let holder = self.catalog.destinations.get(target);
        if origin.role != Role::Queue || !self.catalog.rules().describes_jobs() {
            return Ok(());
        }
        let log = holder.log_id();
        let job = self.message_at(target, holder.inbox.end())?;
        let task = self.index.task_of(&job)?;
        let list = task.as_ref().map(|task| dead_letter_list(&origin.name, task));
        let link = DeadJobLink { origin: origin.log_id(), id: job.span.first_message(), list };
        let applied = self.catalog.applied;
        let annotation = self.annotate(target, job.first)?;
        annotation.dead_job = Some(link);
        annotation.failed_in = applied;
        if let Some((task, list)) = task.zip(list) {
            self.index.jobs.dead.insert([log.0, list, job.first], DeadJob);
            let stats = self.task_stats(key, &task)?;
            stats.dead_lettered = stats.dead_lettered.saturating_add(1);
        }
        // The task of a job without an origin is unknown here, so a search must examine it.
        let listed_from = &mut self.catalog.queue_mut(target)?.jobs.listed_from;
        *listed_from = self.index.run_of(&job)?.origin.and(listed_from.or(Some(job.first)));
        Ok(())
    }

    /// Moves a message that is not leased to the destination at `to`, or else to its origin, with new attempts. Returns whether it could.
    pub(crate) fn redrive(
        &mut self,
        key: u32,
        found: Located,
        to: Option<u32>,
        emit: EffectSink<'_>,
    ) -> io::Result<bool> {
        let queue = self.catalog.destinations.get(key);
        let annotation = queue.annotation(self.index, found.first)?.unwrap_or_default().into_owned();
        let history = annotation.history.unwrap_or_default();
        let bytes = self.index.bytes_of(&found)?;
        let origin = || self.catalog.destinations.resolve(queue.namespace, &history.dead_letter.as_ref()?.origin);
        let target = to.or_else(origin).filter(|to| *to != key && !self.catalog.is_full_itself(*to, bytes, 0));
        let target = target.filter(|_| !self.awaits_purge(key, found.first) && !annotation.lacks_dependencies);
        // A job can read its dependencies only in its own queue.
        let node = annotation.dead_job.map(|job| self.index.jobs.nodes.get([job.origin.0, job.id.0])).transpose()?;
        let tied_to = node.flatten().and_then(|node| node.waiter).and(annotation.dead_job).map(|job| job.origin);
        let target = target.filter(|to| tied_to.is_none_or(|log| log == self.catalog.destinations.get(*to).log_id()));
        let Some(target) = target.filter(|to| self.catalog.admits_move(key, *to, counted_bytes(1, bytes))) else {
            return Ok(false);
        };
        let job = [self.catalog.destinations.get(target).log_id().0, found.span.first_message().0];
        let owner = self.key_owner(job)?.filter(|_| !self.catalog.destinations.get(target).routes_dead_letters());
        if owner == Some(job) && self.is_superseded(job)? {
            return Ok(false);
        }
        self.unready(key, found.clone())?;
        let history = History { deliveries: history.deliveries, is_cleared: history.is_cleared, ..History::default() };
        if owner.map_or(Ok(true), |owner| self.join_line(owner, job))? {
            self.move_message(key, found, target, ReleaseReason::Redriven, history, emit)?;
        } else {
            self.schedule_redriven(key, found, target, history, emit)?;
        }
        self.revive_node(target, job[1])?;
        if let Some(owner) = owner
            && let Some(unique) = self.index.jobs.node(owner)?.unique
        {
            if owner != job {
                self.follow_continuation(owner, job)?;
            }
            // Making room for the job may have dropped the one before it.
            self.pass_turn(owner[0], unique)?;
        }
        Ok(true)
    }

    /// Like [`Self::move_message`], for a redriven job that must wait for its turn.
    fn schedule_redriven(
        &mut self,
        from: u32,
        found: Located,
        to: u32,
        history: History,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let (annotation, span) = self.take_to_move(from, &found, to, ReleaseReason::Redriven, emit)?;
        let queue = self.catalog.destinations.get(to);
        let delayed = Delayed {
            to: DelayedTo::Log(queue.log_id()),
            span,
            labels: annotation.labels(),
            history: Some(Box::new(history)),
            owner: None,
            was_due: None,
            backoff_from: None,
            is_at_most_once: false,
            listed_in: self.timer_list(queue.namespace),
            is_waiting: true,
            redriven: Some(annotation.failures),
        };
        self.reschedule(Deadline::NEVER, delayed)?;
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Counts the last message of the queue at `target` as a dead letter of the destination at `key`, if that is a queue.
    fn charge_dead_letter(&mut self, key: u32, target: u32, bytes: u64) -> io::Result<()> {
        let origin = self.catalog.destinations.get(key);
        let holder = self.catalog.destinations.get(target);
        if origin.role != Role::Queue || !self.catalog.rules().limits_dead_letters() {
            return Ok(());
        }
        let origin = origin.log_id();
        let log = holder.log_id();
        let offset = holder.inbox.end();
        self.catalog.queue_mut(key)?.dead_letters_in = Some(log);
        self.annotate(target, offset)?.charge = Some((origin, bytes));
        let (count, size) = self.catalog.queue_mut(target)?.dead_letters_from.entry(origin).or_default();
        *count = count.saturating_add(1);
        *size = size.saturating_add(bytes);
        Ok(())
    }

    /// Moves one message that is neither ready nor leased to the end of another log. Its content stays where it is.
    fn move_message(
        &mut self,
        from: u32,
        found: Located,
        to: u32,
        reason: ReleaseReason,
        history: History,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let bytes = self.index.bytes_of(&found)?;
        let priority = self.index.run_of(&found)?.priority();
        let (annotation, span) = self.take_to_move(from, &found, to, reason, emit)?;
        let arrival = Arrival { span, bytes, priority, labels: &[annotation.labels()] };
        self.append_moved(to, arrival, history, (annotation.failures, annotation.lacks_dependencies))?;
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Removes a message that moves to the log at `to`, and makes room for it there. Returns its annotation and its new copy.
    fn take_to_move(
        &mut self,
        from: u32,
        found: &Located,
        to: u32,
        reason: ReleaseReason,
        emit: EffectSink<'_>,
    ) -> io::Result<(Annotation, Span)> {
        let annotation = self.catalog.destinations.get(from).annotation(self.index, found.first)?;
        let annotation = annotation.unwrap_or_default().into_owned();
        let span = Span { copy: CopyKind::Moved, ..found.span };
        let bytes = self.index.bytes_of(found)?;
        self.index.add_copy(found, span.copy)?;
        self.remove_first(from, found.first, found.first, Some(reason))?;
        self.free_capacity(to, bytes, 0, emit)?;
        Ok((annotation, span))
    }

    /// Counts an attempt for an inbox's first message, if a consumer that has ended may have received the offsets up to
    /// `seen`. A consumer works in order, so that is the message that it failed on, if any.
    pub(crate) fn count_abandoned(&mut self, key: u32, seen: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let first = destination.inbox.log.first(&self.index.spans, 0, seen)?;
        // The consumer of a bridge's buffer ends with every outage, which is not the fault of a message.
        let is_counted = destination.role == Role::Client && destination.bridge().is_none();
        let Some(first) = first.filter(|_| is_counted).map(Located::head) else { return Ok(()) };
        let attempts = self.count_failure(key, first.first, Some("the consumer ended without an ack"), true)?;
        self.note_failure(key, first.first)?;
        if self.catalog.destinations.get(key).retry_policy().is_exhausted(attempts)
            && self.can_dead_letter(key, self.index.bytes_of(&first)?)
        {
            self.dead_letter(key, first, emit)?;
        }
        Ok(())
    }

    /// Makes the messages whose backoff has ended ready.
    pub(crate) fn retry_due(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut due = DueTimers::new(TimerKind::Retry, Task::EndBackoffs, Work::Backoffs);
        while let Some((turn, TimerKey { ids: [log, offset], .. }, Timer::Retry { priority, .. })) = due.pop(self)? {
            self.budget.spend(turn, 1);
            let Some(key) = self.catalog.owner_of(LogId(log)) else { continue };
            self.end_backoff(key, offset, priority, emit)?;
        }
        self.report_overdue(Work::Backoffs, TimerKind::Retry);
        Ok(())
    }

    /// Makes the message at `offset` of a queue ready, if it waits for a retry.
    pub(crate) fn retry_now(&mut self, key: u32, offset: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let Some(at) = queue.annotation(self.index, offset)?.and_then(|it| it.retry_at) else { return Ok(()) };
        match self.index.timers.remove(TimerKey::retry(at, queue.log_id(), offset))? {
            Some(Timer::Retry { priority, .. }) => self.end_backoff(key, offset, priority, emit),
            _ => Err(inconsistent("a retry has no timer")),
        }
    }

    fn end_backoff(&mut self, key: u32, offset: u64, priority: u8, emit: EffectSink<'_>) -> io::Result<()> {
        self.annotate(key, offset)?.retry_at = None;
        let destination = self.catalog.destinations.get_mut(key);
        if destination.queue().is_some() && destination.ready() == 0 {
            // No consumer could have taken the message until now, so its backoff is no standstill.
            destination.observed.progress_at = self.catalog.time;
        }
        let details = self.catalog.destination_mut(key).details_mut();
        details.retrying = details.retrying.saturating_sub(1);
        if self.is_used_up(key, offset)? && !self.awaits_purge(key, offset) {
            return self.retry_or_dead_letter(key, self.message_at(key, offset)?, (1, true), None, emit).map(drop);
        }
        self.make_ready(key, priority, offset..offset.saturating_add(1))
    }
}
