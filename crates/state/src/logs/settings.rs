//! Applies changed settings to the messages that are already stored.
//!
//! The command that changes a setting starts a [`Sweep`]. What exceeds the entry's budget leaves a timer, by which the
//! next entry continues. A sweep reads the current settings, and a further change restarts it.
//!
//! The age and size limits of queues and topics need no sweep, because each review enforces them.

use std::io;
use std::ops::Range;

use restante_proto::queue::{QueueSettings, RetryPolicy};
use restante_proto::{Id, Name, NamespaceId, Quotas, Time};

use super::work::Logs;
use crate::catalog::destination::Role;
use crate::catalog::queuing::consumers::Life;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::deadline::Deadline;
use crate::index::log::{Located, LogId};
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::index::timers::{Sweep, Timer, TimerKey, delay_key};

/// The destinations that the cluster's quotas shrink, in the order of the sweep.
const LIMITED_ROLES: [Role; 3] = [Role::Client, Role::Queue, Role::Topic];

pub(super) fn work_of(sweep: &Sweep) -> Work {
    match sweep {
        Sweep::Quotas { .. } => Work::Quotas,
        Sweep::InboxSize => Work::InboxSize,
        Sweep::RetentionTime { .. } => Work::RetentionTime,
        Sweep::Retries { .. } => Work::RetryPolicy,
        Sweep::RetryNow { .. } => Work::RetryNow,
        Sweep::DeletedLetters { .. } => Work::DeletedLetters,
        Sweep::DeletedParkedLetters => Work::DeletedParkedLetters,
        Sweep::DeletedCancelledJobs => Work::CancelledJobs,
        Sweep::HeldCopies { .. } => Work::HeldCopies,
        Sweep::DeletedHeldCopies => Work::DeletedHeldCopies,
        Sweep::DeletedKeys { .. } | Sweep::DeletedResults { .. } | Sweep::EndedFilters => Work::Cleanup,
    }
}

impl Logs<'_> {
    /// Replaces the cluster's quotas.
    pub(crate) fn set_quotas(&mut self, new: Quotas, emit: EffectSink<'_>) -> io::Result<()> {
        let old = std::mem::replace(&mut self.catalog.quotas, new);
        self.catalog.waiting_letters.wake_all();
        if new.producer_idle_ms < old.producer_idle_ms {
            self.catalog.producers.idle_from = self.catalog.time;
        }
        if (new.offline_session_bytes, new.offline_bytes) != (old.offline_session_bytes, old.offline_bytes) {
            self.catalog.remeasure_offline();
        }
        // A higher quota can also end the wait of a queue whose results have reached it.
        if new.inbox_bytes != old.inbox_bytes || new.inbox_messages < old.inbox_messages {
            self.sweep(LogId(0), Sweep::Quotas { role: 0, after: None }, emit)?;
        }
        Ok(())
    }

    /// Applies the settings of an inbox whose retention time was `old_retain_ms`.
    pub(crate) fn apply_inbox_settings(
        &mut self,
        key: u32,
        old_retain_ms: u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let client = self.catalog.destinations.get(key);
        let log = client.log_id();
        let from = client.inbox.retained.from;
        if self.catalog.inbox_settings(key).retain_ms != old_retain_ms {
            self.sweep(log, Sweep::RetentionTime { from }, emit)?;
        }
        self.sweep(log, Sweep::InboxSize, emit)
    }

    /// Applies the settings that have replaced `old` in a queue.
    pub(crate) fn apply_queue_settings(
        &mut self,
        key: u32,
        old: &QueueSettings,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let grace_ms = self.catalog.queue(key)?.settings.grace_ms;
        let now = self.catalog.time;
        let queue = self.catalog.queue_mut(key)?;
        if queue.settings.rate_limit != old.rate_limit {
            queue.bucket.convert(old.rate_limit, queue.settings.rate_limit, now);
            queue.refunds = Default::default();
        }
        self.expire_results(key)?;
        self.apply_group_limit(key, old.group_concurrency_limit)?;
        let queue = self.catalog.queue(key)?;
        let has_new_timeout = queue.settings.job_timeout_ms != old.job_timeout_ms;
        if queue.has_pauses() && queue.settings.default_task != old.default_task {
            self.apply_pauses(key)?;
        }
        if has_new_timeout {
            // Putting a consumer back schedules the check of its next timeout.
            for id in Vec::from_iter(self.catalog.consumers.of_queue(log, Id(0))) {
                let taken = self.take_consumer(id)?;
                self.put_consumer(taken);
            }
        }
        if grace_ms != old.grace_ms {
            for id in Vec::from_iter(self.catalog.consumers.of_queue(log, Id(0))) {
                if let Some(&Life::Lost { since, max_ms, .. }) = self.catalog.consumers.get(id).map(|it| &it.life)
                    && let Some(mut taken) = self.catalog.consumers.take(id)
                {
                    taken.consumer.life = Life::Lost { until: self.end_of(since, grace_ms.min(max_ms)), since, max_ms };
                    self.put_consumer(taken);
                }
            }
        }
        self.apply_retry_policy(key, &old.retry, emit)
    }

    /// Applies the retry policy that has replaced `old` in an inbox or a queue.
    pub(crate) fn apply_retry_policy(&mut self, key: u32, old: &RetryPolicy, emit: EffectSink<'_>) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let limits = |it: &RetryPolicy| (it.max_attempts, it.backoff_ms, it.max_backoff_ms, it.jitter_percent);
        if limits(destination.retry_policy()) == limits(old) {
            return Ok(());
        }
        self.sweep(destination.log_id(), Sweep::Retries { from: 0 }, emit)
    }

    /// Runs a sweep as far as the budget allows. It replaces an unfinished one of its kind for the same log.
    pub(super) fn sweep(&mut self, log: LogId, sweep: Sweep, emit: EffectSink<'_>) -> io::Result<()> {
        let timer = TimerKey::sweep(log, &sweep);
        self.index.timers.remove(timer)?;
        let rest = match (sweep, self.catalog.owner_of(log)) {
            (Sweep::Quotas { role, after }, _) => self.sweep_destinations(role, after, emit)?,
            (Sweep::DeletedKeys { from }, _) => self.sweep_deleted_keys(log, from)?,
            (Sweep::DeletedResults { rows }, _) => self.sweep_deleted_results(log, rows)?,
            (Sweep::EndedFilters, _) => self.sweep_ended_filters(log),
            (Sweep::DeletedLetters { numbers }, _) => self.sweep_deleted_letters(log, numbers)?,
            (Sweep::DeletedParkedLetters, _) => self.sweep_deleted_parked(log)?,
            (Sweep::DeletedCancelledJobs, _) => self.sweep_deleted_cancelled(log)?,
            (Sweep::DeletedHeldCopies, _) => self.sweep_deleted_held(log, emit)?,
            (_, None) => None,
            (Sweep::HeldCopies { from }, Some(key)) => self.sweep_held(key, from, emit)?,
            (Sweep::RetryNow { offsets }, Some(key)) => self.sweep_retry_now(key, offsets, emit)?,
            (Sweep::InboxSize, Some(key)) => (!self.shrink_inbox(key, emit)?).then_some(Sweep::InboxSize),
            (Sweep::RetentionTime { from }, Some(key)) => self.sweep_retained(key, from)?,
            (Sweep::Retries { from }, Some(key)) => match self.catalog.destinations.get(key).role {
                Role::Queue => self.sweep_queue_retries(key, from, emit)?,
                _ => self.sweep_inbox_retries(key, from, emit)?,
            },
        };
        if let Some(rest) = rest {
            let position = match &rest {
                // These have reported where they stopped.
                Sweep::Quotas { .. }
                | Sweep::InboxSize
                | Sweep::DeletedParkedLetters
                | Sweep::DeletedCancelledJobs
                | Sweep::DeletedHeldCopies => None,
                Sweep::RetentionTime { from } | Sweep::Retries { from } | Sweep::HeldCopies { from } => {
                    Some((0, *from, 0))
                }
                Sweep::DeletedLetters { numbers } => Some((0, numbers.start, 0)),
                Sweep::RetryNow { offsets } => Some((0, offsets.start, offsets.end)),
                Sweep::DeletedKeys { .. } | Sweep::DeletedResults { .. } | Sweep::EndedFilters => Some((0, 0, 0)),
            };
            position.into_iter().for_each(|position| self.report_stop(work_of(&rest), log.0, position));
            self.index.timers.insert(timer, Timer::Sweep(rest));
        }
        Ok(())
    }

    /// Starts a pass over the held copies of each destination that was woken.
    #[inline]
    pub(crate) fn review_holders(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        while let Some(log) = self.catalog.holders.pop_woken() {
            self.report_resumed(Work::HeldCopies, log.0, (0, 0, 0));
            self.sweep(log, Sweep::HeldCopies { from: 0 }, emit)?;
        }
        Ok(())
    }

    /// Discards the copies that were held for a destination, once it is deleted.
    pub(crate) fn discard_held(&mut self, log: LogId, emit: EffectSink<'_>) -> io::Result<()> {
        self.sweep(log, Sweep::DeletedHeldCopies, emit)
    }

    /// The end of a period, or the current time if it has ended.
    fn end_of(&self, since: Time, millis: u64) -> Time {
        Time(since.0.saturating_add(millis)).max(self.catalog.time)
    }

    fn sweep_destinations(
        &mut self,
        mut role: u8,
        mut after: Option<(NamespaceId, Name)>,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<Sweep>> {
        while let Some(&current) = LIMITED_ROLES.get(usize::from(role)) {
            let Some(key) = self.catalog.destinations.next_with_role(current, after.as_ref()) else {
                role += 1;
                after = None;
                continue;
            };
            if !self.take_sweep_budget() {
                self.report_stop_in(Work::Quotas, key, 0);
                return Ok(Some(Sweep::Quotas { role, after }));
            }
            if current == Role::Client && !self.shrink_inbox(key, emit)? {
                return Ok(Some(Sweep::Quotas { role, after }));
            }
            let has_results = self.catalog.destinations.get(key).queue().is_some_and(|queue| queue.results.jobs > 0);
            if has_results || (current != Role::Client && self.catalog.excess(key) != (0, 0)) {
                self.review_later(key);
            }
            let destination = self.catalog.destinations.get(key);
            after = Some((destination.namespace, destination.name.clone()));
        }
        Ok(None)
    }

    /// Removes an inbox's acked messages beyond its limits, and its pending ones if it drops the oldest. Returns whether
    /// none is left.
    fn shrink_inbox(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<bool> {
        let LogId(log) = self.catalog.destinations.get(key).log_id();
        while self.retains_too_much(key) {
            if !self.take_sweep_budget() {
                let left = self.catalog.destinations.get(key).inbox.retained.messages;
                self.report_stop(Work::InboxSize, log, (0, u64::MAX - left, 0));
                return Ok(false);
            }
            self.evict_oldest_retained(key)?;
        }
        while self.catalog.excess(key) != (0, 0)
            && let Some(oldest) = self.oldest_unleased(key)?
        {
            if !self.take_sweep_budget() {
                self.report_stop(Work::InboxSize, log, (0, u64::MAX, oldest.first));
                return Ok(false);
            }
            self.withdraw(key, oldest.first, ReleaseReason::Dropped, emit)?;
            self.issue_due_receipts(emit);
        }
        Ok(true)
    }

    /// Removes the idempotency keys that a sender has lost by a new generation, or by its own deletion. They are charged to
    /// no account, so they must not wait for the end of their window.
    pub(crate) fn remove_deleted_keys(&mut self, sender: LogId, emit: EffectSink<'_>) -> io::Result<()> {
        self.sweep(sender, Sweep::DeletedKeys { from: [0; 3] }, emit)
    }

    fn sweep_deleted_keys(&mut self, sender: LogId, mut from: [u64; 3]) -> io::Result<Option<Sweep>> {
        while let Some([_, removed @ ..]) = self.remove_deleted_key([sender.0, from[0], from[1], from[2]])? {
            from = removed;
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::DeletedKeys { from }));
            }
        }
        Ok(None)
    }

    /// Removes the filters that the ended sessions of a client have left.
    pub(crate) fn remove_ended_filters(&mut self, log: LogId, emit: EffectSink<'_>) -> io::Result<()> {
        self.sweep(log, Sweep::EndedFilters, emit)
    }

    fn sweep_ended_filters(&mut self, log: LogId) -> Option<Sweep> {
        let client = self.catalog.id_base.apply(Id(log.0));
        while let Some(filter) = self.catalog.topics.ended.get(&client).and_then(|it| it.filters.keys().next().cloned())
        {
            if !self.take_sweep_budget() {
                return Some(Sweep::EndedFilters);
            }
            self.catalog.remove_ended_filter(client, filter);
        }
        None
    }

    /// Removes the rows of ended jobs that a deleted queue has left.
    pub(crate) fn remove_deleted_results(
        &mut self,
        log: LogId,
        rows: Range<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        self.sweep(log, Sweep::DeletedResults { rows }, emit)
    }

    fn sweep_deleted_results(&mut self, log: LogId, rows: Range<u64>) -> io::Result<Option<Sweep>> {
        for order in rows.clone() {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::DeletedResults { rows: order..rows.end }));
            }
            self.remove_results(log, order)?;
        }
        Ok(None)
    }

    /// Routes the dead letters of a queue that is being deleted, and discards those that would have to wait.
    pub(crate) fn finish_letters(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        self.route_letters(key, 0, emit)?;
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let Some(numbers) = queue.declared().map(|declared| declared.letters()) else { return Ok(()) };
        self.sweep(log, Sweep::DeletedLetters { numbers }, emit)
    }

    /// Discards the dead letters that a queue has parked, once it is deleted.
    pub(crate) fn discard_parked(&mut self, log: LogId, emit: EffectSink<'_>) -> io::Result<()> {
        self.sweep(log, Sweep::DeletedParkedLetters, emit)
    }

    fn sweep_deleted_parked(&mut self, log: LogId) -> io::Result<Option<Sweep>> {
        while let Some((row @ [_, target, number], _)) =
            self.index.jobs.parked.first([log.0, 0, 0], [log.0, u64::MAX, u64::MAX])?
        {
            if !self.take_sweep_budget() {
                self.report_stop(Work::DeletedParkedLetters, log.0, (target.into(), number, 0));
                return Ok(Some(Sweep::DeletedParkedLetters));
            }
            if let Some(parked) = self.index.jobs.parked.remove(row)? {
                self.index.release(parked.letter.span, None)?;
                self.count_deleted_letter();
            }
        }
        Ok(None)
    }

    /// Discards the cancelled jobs that a queue has kept, once it is deleted.
    pub(crate) fn discard_all_cancelled(&mut self, log: LogId, emit: EffectSink<'_>) -> io::Result<()> {
        self.sweep(log, Sweep::DeletedCancelledJobs, emit)
    }

    fn sweep_deleted_cancelled(&mut self, log: LogId) -> io::Result<Option<Sweep>> {
        while let Some((number, id, _)) = self.index.jobs.oldest_cancelled(log)? {
            if !self.take_sweep_budget() {
                self.report_stop(Work::CancelledJobs, log.0, (0, number, 0));
                return Ok(Some(Sweep::DeletedCancelledJobs));
            }
            self.discard_cancelled(log, id)?;
        }
        Ok(None)
    }

    fn sweep_deleted_letters(&mut self, log: LogId, numbers: Range<u64>) -> io::Result<Option<Sweep>> {
        for number in numbers.clone() {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::DeletedLetters { numbers: number..numbers.end }));
            }
            self.release_letter(log, number)?;
            self.count_deleted_letter();
        }
        Ok(None)
    }

    /// Makes all messages ready that wait for a retry in the queue at `key`.
    pub(crate) fn retry_all_now(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let queue = self.catalog.destinations.get(key);
        let offsets = 0..queue.details().annotated.last_history.saturating_add(1);
        self.sweep(queue.log_id(), Sweep::RetryNow { offsets }, emit)
    }

    fn sweep_retry_now(
        &mut self,
        key: u32,
        mut offsets: Range<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<Sweep>> {
        while self.catalog.destinations.get(key).details().retrying > 0
            && let Some(found) = self.first_unleased(key, offsets.start, offsets.end.saturating_sub(1))?
        {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::RetryNow { offsets }));
            }
            self.retry_now(key, found.first, emit)?;
            offsets.start = found.first + 1;
        }
        Ok(None)
    }

    fn sweep_retained(&mut self, key: u32, mut from: u64) -> io::Result<Option<Sweep>> {
        let LogId(log) = self.catalog.destinations.get(key).log_id();
        while let Some([_, offset]) = self.index.retained.first([log, from], [log, u64::MAX])?.map(|(row, _)| row) {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::RetentionTime { from }));
            }
            self.apply_retention_time(key, offset)?;
            from = offset.saturating_add(1);
        }
        Ok(None)
    }

    /// A leased message is left to its consumer, and meets the policy if that attempt fails.
    fn sweep_queue_retries(&mut self, key: u32, mut from: u64, emit: EffectSink<'_>) -> io::Result<Option<Sweep>> {
        let queue = self.catalog.destinations.get(key);
        let log = queue.log_id();
        let policy = queue.retry_policy().clone();
        let last = queue.details().annotated.last_history;
        while let Some(found) = self.first_unleased(key, from, last)?.map(Located::head) {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::Retries { from }));
            }
            from = found.first + 1;
            if self.awaits_purge(key, found.first) {
                continue;
            }
            let annotation = self.index.annotations.get([log.0, found.first])?.unwrap_or_default().into_owned();
            let attempts = annotation.history.map_or(0, |history| history.attempts);
            if self.is_exhausted(key, found.first, attempts)? && self.can_dead_letter(key, self.index.bytes_of(&found)?)
            {
                self.unready(key, found.clone())?;
                self.dead_letter(key, found, emit)?;
            } else if let (Some(old), Some(since)) = (annotation.retry_at, annotation.backoff_from) {
                let at = self.end_of(since, policy.backoff_after(found.span.first_message(), attempts));
                let timer = self.index.timers.remove(TimerKey::retry(old, log, found.first))?;
                let timer = timer.ok_or_else(|| inconsistent("a retry has no timer"))?;
                self.index.timers.insert(TimerKey::retry(at, log, found.first), timer);
                self.annotate(key, found.first)?.retry_at = Some(at);
            }
        }
        Ok(None)
    }

    /// A message that is back in the inbox may have been delivered, and meets the policy if that attempt fails.
    fn sweep_inbox_retries(&mut self, key: u32, mut from: u64, emit: EffectSink<'_>) -> io::Result<Option<Sweep>> {
        let client = self.catalog.destinations.get(key);
        let LogId(log) = client.log_id();
        let policy = client.retry_policy().clone();
        while self.catalog.destinations.get(key).details().retrying > 0
            && let Some((row, due)) = self.index.due.first([log, from], [log, u64::MAX])?.map(|it| (it.0, *it.1))
        {
            if !self.take_sweep_budget() {
                return Ok(Some(Sweep::Retries { from }));
            }
            from = row[1].saturating_add(1);
            let timer = delay_key(row, due);
            let Some(Timer::Delay(delayed)) = self.index.timers.get(timer)?.as_deref().cloned() else {
                return Err(inconsistent("a scheduled message has no timer"));
            };
            let attempts = delayed.history.as_ref().map_or(0, |history| history.attempts);
            let retry_at = match delayed.backoff_from {
                _ if policy.is_exhausted(attempts)
                    && self.can_dead_letter(key, self.index.content_bytes(delayed.span)?) =>
                {
                    None
                }
                Some(since) => Some(self.end_of(since, policy.backoff_after(Id(row[1]), attempts))),
                None => continue,
            };
            self.index.due.remove(row)?;
            self.index.timers.remove(timer)?;
            if let Some(at) = retry_at {
                self.index.insert_delayed(Deadline::elapsed(at), delayed)?;
            } else {
                // Only a message in a log can be moved, so it passes through the inbox.
                self.deliver_retry(delayed, emit)?;
                let returned = self.message_at(key, self.catalog.destinations.get(key).inbox.end())?;
                self.dead_letter(key, returned, emit)?;
            }
        }
        Ok(None)
    }
}
