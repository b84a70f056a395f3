//! Grants and ends leases, and extends them after an outage.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use restante_proto::limits::{DISCONNECTED_LEASE_MS, LEASE_TICK_MS, RETURNED_AT_ONCE_MAX};
use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::{Id, Offset, Time};

use super::work::{EndingLease, Logs};
use crate::catalog::changes::DirtyKey;
use crate::catalog::queuing::consumers::{Life, QueueConsumer, Taken, tags_of};
use crate::catalog::queuing::leases::{Lease, Stop, UNPAGED_RANGES_MAX};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::entry::work::Work;
use crate::index::ready::Lane;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;

/// The error that is recorded for the started messages of a consumer that ends without closing.
const CONSUMER_DIED: &str = "the consumer died or lost its connection";

/// The nack that a stopped job gets when its lease ends, unless it is cancelled.
fn nack_after(stop: Stop) -> Option<Nack> {
    let failure = |error: &str| Some(Nack::Retry { delay_ms: None, error: Some(error.to_owned()) });
    match stop {
        Stop::Cancel => None,
        Stop::Requeue => Some(Nack::Release),
        Stop::Timeout => failure("the job timed out"),
        Stop::Disconnect => failure("an operator disconnected the consumer"),
    }
}

/// Maximum number of old consumers that are forgotten whenever one ends.
const FORGOTTEN_AT_ONCE_MAX: usize = 16;

/// How leases end.
#[derive(Clone, Copy)]
pub(crate) enum Ending<'a> {
    Ack,
    /// By an ack with a result, that the queue or a dependent keeps.
    Complete(&'a Bytes),
    /// By the consumer's nack.
    Nack(&'a Nack),
    /// Without the consumer's word, with the effect of this nack.
    Lapse(&'a Nack),
    /// The consumer has died or hung after it started the messages, while it held `among` leases.
    Crash {
        error: &'a str,
        is_alone: bool,
        among: u32,
    },
    /// The consumer has not shown the messages to its application. They get this status.
    Unseen(LeaseStatus),
    Cancel,
    /// The consumer was told to stop the job, which now gets this nack.
    Stopped(&'a Nack),
}

impl<'a> Ending<'a> {
    /// The error, if it ends an attempt that has failed.
    fn failure(self) -> Option<&'a str> {
        match self {
            Self::Crash { error, .. } => Some(error),
            Self::Nack(nack) | Self::Lapse(nack) | Self::Stopped(nack)
                if matches!(nack, Nack::Retry { .. } | Nack::RetryUpTo { .. } | Nack::DeadLetter { .. }) =>
            {
                Some(nack.error().unwrap_or_default())
            }
            _ => None,
        }
    }
}

impl Logs<'_> {
    pub(super) fn take_consumer(&mut self, id: Id) -> io::Result<Taken> {
        self.catalog.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))
    }

    pub(crate) fn put_consumer(&mut self, mut taken: Taken) {
        self.restart_waits(&taken);
        self.touch_lease_pages(&mut taken);
        let consumer = &mut taken.consumer;
        if consumer.held == 0 {
            consumer.check_at = None;
            consumer.is_isolating = false;
            consumer.has_shared_lapse = false;
            if consumer.life == Life::Running && (!consumer.attachment.is_pushed || consumer.is_disconnected) {
                consumer.life = Life::Ended { at: self.catalog.time };
            }
        } else if let Some((_, at)) = { self.timeouts(consumer).next() } {
            consumer.check_at = Some(consumer.check_at.map_or(at, |check_at| check_at.min(at)));
        }
        consumer.watch_leases(self.catalog.time);
        consumer.limit_endings();
        let has_ended = consumer.has_ended();
        // A consumer that leaves may be the one that a queue's suspects were waiting for.
        if consumer.credit() > 0 || (!consumer.is_receiving() && consumer.attachment.is_pushed) {
            self.to_review.insert(consumer.queue);
        }
        let id = taken.id;
        let queue = consumer.queue;
        let is_get = consumer.bound.is_some() && !consumer.attachment.is_pushed;
        let has_changed_subscription = taken.has_changed_subscription();
        self.catalog.changes.touch(DirtyKey::Consumer(id));
        self.catalog.consumers.put(taken);
        if has_changed_subscription {
            self.catalog.update_lifetime(queue);
        }
        if has_ended && is_get {
            // Each `basic.get` has a consumer of its own, and no client asks how its lease has ended.
            self.catalog.consumers.forget(id);
            return self.catalog.changes.record_removed(id, DirtyKey::Consumer(id));
        }
        for _ in 0..if has_ended { FORGOTTEN_AT_ONCE_MAX } else { 0 } {
            let Some(id) = self.catalog.consumers.forget_oldest(self.catalog.time) else { break };
            self.catalog.changes.record_removed(id, DirtyKey::Consumer(id));
        }
    }

    /// Whether a consumer may hold more leases than one entry can return.
    pub(crate) fn may_hold_many(&self, consumer: &QueueConsumer) -> bool {
        consumer.bound.is_some() && self.catalog.rules().allows_many_leases()
    }

    /// Moves a consumer's leases to pages once it has many, and has the next checkpoint write the pages that have changed.
    fn touch_lease_pages(&mut self, Taken { id, consumer, .. }: &mut Taken) {
        let has_many = consumer.leases.len() as u64 > self.budget.lower(UNPAGED_RANGES_MAX);
        if has_many && self.may_hold_many(consumer) && !std::mem::replace(&mut consumer.has_lease_pages, true) {
            consumer.leases.move_to_pages();
        }
        let pages = consumer.leases.take_changed_pages().into_iter();
        self.catalog.changes.dirty_keys.extend(pages.map(|page| DirtyKey::LeasePage(*id, page)));
    }

    /// Returns the tags of the leases that are due, and the first one that a later entry must end instead. Spends the budget.
    fn take_within_budget(
        &mut self,
        consumer: &QueueConsumer,
        is_due: impl Fn(&Lease) -> bool,
    ) -> (Vec<Range<u64>>, Option<u64>) {
        let due = consumer.leases.iter().filter(|(_, lease)| is_due(lease)).map(|(tags, _)| tags.clone());
        if !self.may_hold_many(consumer) || consumer.held <= self.budget.lower(RETURNED_AT_ONCE_MAX.into()) {
            self.budget.spend(Task::CheckLeases, 1 + consumer.held);
            return (due.collect(), None);
        }
        let rows = self.budget.rows_left(Task::CheckLeases).max(1);
        let mut taken = Vec::new();
        let mut count = 0;
        let mut rest = None;
        for tags in due {
            let end = tags.end.min(tags.start + (rows - count));
            taken.extend(Some(tags.start..end).filter(|tags| !tags.is_empty()));
            count += end - tags.start;
            if end < tags.end {
                rest = Some(end);
                break;
            }
        }
        self.budget.spend(Task::CheckLeases, count.max(1));
        (taken, rest)
    }

    /// Restarts the waits of a queue's suspects and declined jobs, if those were waiting for this consumer.
    fn restart_waits(&mut self, taken: &Taken) {
        let now = self.catalog.time;
        let consumer = &taken.consumer;
        let has_isolated = consumer.is_isolating && consumer.held == 0;
        if (has_isolated || taken.has_left())
            && self.catalog.rules().isolates_by_halving()
            && let Some(key) = self.catalog.owner_of(consumer.queue)
            && let Ok(queue) = self.catalog.queue_mut(key)
        {
            if has_isolated {
                queue.suspects_since = now;
            }
            // Its leases may be on declined jobs too.
            let is_taker =
                consumer.held > 0 || queue.declined.iter().any(|lane| consumer.may_take(taken.id, &lane.builds));
            if taken.has_left() && is_taker {
                queue.taker_left_at = now;
            }
        }
    }

    pub(crate) fn grant(
        &mut self,
        key: u32,
        taken: &mut Taken,
        lane: Lane,
        offsets: Range<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let consumer = &mut taken.consumer;
        let count = offsets.end - offsets.start;
        self.take_ready(key, lane, offsets.clone())?;
        self.end_turn(key, lane, count)?;
        let now = self.catalog.time;
        let rules = self.catalog.rules();
        let queue = self.catalog.queue_mut(key)?;
        if let Some(limit) = queue.settings.rate_limit {
            if rules.refunds_every_lease() {
                queue.refunds.record(queue.bucket, limit, now, offsets.clone());
            }
            queue.bucket.take(limit, now, offsets.clone());
        }
        queue.leased.insert(offsets.clone());
        queue.in_flight += count;
        queue.has_served_suspect &= lane == Lane::Suspects;
        let lease_ms = consumer.lease_ms.unwrap_or(queue.settings.lease_ms);
        let tags = consumer.last_tag + 1..consumer.last_tag + 1 + count;
        let lease = Lease {
            shift: offsets.start.wrapping_sub(tags.start),
            deadline: Time(self.catalog.time.0.saturating_add(lease_ms)),
            is_cancelled: false,
            granted_at: rules.describes_jobs().then_some(now),
            stop: None,
            timed_from: None,
        };
        consumer.set_lease(tags.clone(), lease);
        if consumer.held == 0 {
            consumer.progress_at = self.catalog.time;
        }
        consumer.held += count;
        consumer.last_tag += count;
        if !consumer.reports_starts {
            consumer.started = consumer.last_tag;
        }
        let consumer = self.catalog.id_base.apply(taken.id);
        let queue = self.catalog.destinations.get(key).id;
        emit(Effect::Leased { consumer, tags: tags_of(&tags), queue, offset: Offset(offsets.start) });
        Ok(())
    }

    /// Records the progress of the message at `offset`, which is leased.
    pub(crate) fn set_progress(&mut self, key: u32, offset: u64, progress: &str) -> io::Result<()> {
        self.annotate(key, offset).map(|annotation| annotation.progress = Some(progress.into()))
    }

    /// Ends the running leases within `tags`.
    pub(crate) fn end_leases(
        &mut self,
        taken: &mut Taken,
        mut tags: Range<u64>,
        ending: Ending<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let consumer = &mut taken.consumer;
        let Some(key) = self.catalog.owner_of(consumer.queue) else { return Ok(()) };
        loop {
            let Some((ended, lease)) = consumer.leases_in(tags.clone()).next() else { break };
            let mut offsets = lease.offsets(&ended);
            let count = ended.end - ended.start;
            let stop = lease.pending_stop().map(nack_after);
            let ending = match &stop {
                None => ending,
                Some(None) => Ending::Cancel,
                Some(Some(nack)) => Ending::Stopped(nack),
            };
            tags.start = ended.end;
            consumer.leases.remove(ended.clone());
            consumer.held = consumer.held.saturating_sub(count);
            if let Ending::Ack | Ending::Complete(_) | Ending::Nack(_) = ending {
                consumer.progress_at = self.catalog.time;
            }
            let queue = self.catalog.queue_mut(key)?;
            queue.leased.remove(offsets.clone());
            queue.in_flight = queue.in_flight.saturating_sub(count);
            if !matches!(ending, Ending::Ack | Ending::Complete(_)) {
                queue.unleased_from = queue.unleased_from.min(offsets.start);
            }
            let is_recorded = queue.settings.result_ttl_ms.is_some() || ending.failure().is_some();
            let worker = is_recorded.then(|| consumer.label.short()).flatten();
            self.ending_lease = EndingLease { granted_at: lease.granted_at.unwrap_or(self.catalog.time), worker };
            while !offsets.is_empty() {
                let (count, status) = self.end_first(key, offsets.clone(), ending, emit)?;
                let tag = offsets.start.wrapping_sub(lease.shift);
                // Only above `forgotten` does a missing ending stand for an ack.
                if status != LeaseStatus::Acked || tag <= consumer.forgotten {
                    consumer.endings.insert(tag..tag + count, status);
                }
                offsets.start += count;
            }
            self.review_later(key);
        }
        self.issue_due_receipts(emit);
        Ok(())
    }

    /// Applies `ending` to the first of some messages that are no longer leased. Returns to how many, and their status.
    fn end_first(
        &mut self,
        key: u32,
        offsets: Range<u64>,
        ending: Ending<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<(u64, LeaseStatus)> {
        let missing = || inconsistent("a leased message is missing");
        let first = offsets.start;
        let last = offsets.end - 1;
        if let Some(error) = ending.failure().filter(|_| self.catalog.rules().describes_jobs()) {
            self.record_failure(key, first, error)?;
        }
        match ending {
            Ending::Ack | Ending::Complete(_) | Ending::Cancel => {
                let (reason, status) = match ending {
                    Ending::Cancel => (ReleaseReason::Cancelled, LeaseStatus::Cancelled),
                    _ => (ReleaseReason::Acked, LeaseStatus::Acked),
                };
                // Each cancelled job is kept in a row of its own.
                let is_kept = reason == ReleaseReason::Cancelled && self.catalog.rules().keeps_cancelled_jobs();
                if is_kept {
                    self.keep_queued(key, first)?;
                }
                let removed = self.remove_first(key, first, if is_kept { first } else { last }, Some(reason))?;
                let removed = removed.filter(|removed| removed.first == first).ok_or_else(missing)?;
                if let Ending::Complete(result) = ending {
                    self.store_result(key, removed.span.first_message(), result)?;
                }
                Ok((removed.count(), status))
            }
            Ending::Crash { error, is_alone, among } => {
                self.count_death(key, first, error, (is_alone, among), emit).map(|()| (1, LeaseStatus::Expired))
            }
            Ending::Nack(nack) => Ok((1, self.nack(key, first, nack, emit)?)),
            Ending::Lapse(nack) => self.nack(key, first, nack, emit).map(|_| (1, LeaseStatus::Expired)),
            Ending::Stopped(nack) => self.nack(key, first, nack, emit).map(|_| (1, LeaseStatus::Cancelled)),
            Ending::Unseen(status) => {
                let found = self.catalog.destinations.get(key).inbox.log.first(&self.index.spans, first, last)?;
                let found = found.filter(|found| found.first == first).ok_or_else(missing)?;
                let count = found.count();
                self.refund_rate(key, found.offsets())?;
                self.return_to_queue(key, found, 0).map(|()| (count, status))
            }
        }
    }

    /// Ends leases that the consumer has not settled: by `started` those that it had started, and by `unstarted` the others.
    pub(crate) fn end_unsettled(
        &mut self,
        taken: &mut Taken,
        tags: Range<u64>,
        [started, unstarted]: [Ending<'_>; 2],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let split = taken.consumer.started.saturating_add(1).clamp(tags.start, tags.end);
        self.end_leases(taken, tags.start..split, started, emit)?;
        self.end_leases(taken, split..tags.end, unstarted, emit)
    }

    /// Ends the leases of a consumer that has died or hung while it held `among` leases.
    fn lapse(
        &mut self,
        taken: &mut Taken,
        tags: Range<u64>,
        (error, among): (&str, u64),
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if taken.consumer.bound.is_some() {
            // A server detaches the consumers of a client that fails, so this one has lost its server, or an operator has ended it.
            let queue = self.catalog.owner_of(taken.consumer.queue).map(|key| self.catalog.destinations.get(key));
            let is_excused = queue.is_some_and(|it| it.has_default_limit());
            let requeue = if is_excused { Nack::Release } else { self.catalog.requeue_nack(&taken.consumer) };
            return self.end_unsettled(taken, tags, [Ending::Lapse(&requeue), Ending::Lapse(&Nack::Release)], emit);
        }
        let consumer = &mut taken.consumer;
        consumer.has_shared_lapse |= consumer.held > 1 || (consumer.shares_process && !consumer.is_isolating);
        let crash = Ending::Crash { error, is_alone: !consumer.has_shared_lapse, among: among as u32 };
        // The consumer may have started a message without reporting it, so it counts as a delivery.
        self.end_unsettled(taken, tags, [crash, Ending::Lapse(&Nack::Release)], emit)
    }

    /// Extends the leases and grace periods that were running at `since`, by the time that has passed since then.
    ///
    /// What a queue leased just before may reach its consumers only now. So a rate limit also forfeits the tokens of up to
    /// [`LEASE_TICK_MS`], or a full burst would start together with those messages.
    pub(crate) fn extend_after_outage(&mut self, since: Time) -> io::Result<()> {
        let now = self.catalog.time;
        let mut last_queue = None;
        let extend = |time: Time| if time > since { Time(time.0.saturating_add(now.0 - since.0)) } else { time };
        for (log, id) in Vec::from_iter(self.catalog.consumers.live()) {
            if last_queue.replace(log) != Some(log)
                && let Some(key) = self.catalog.owner_of(log)
                && let Some(limit) = self.catalog.queue(key)?.settings.rate_limit
            {
                let queue = self.catalog.queue_mut(key)?;
                queue.bucket.forfeit(limit, now, (now.0 - since.0).min(LEASE_TICK_MS));
                queue.refunds = Default::default();
                self.review_later(key);
            }
            // A bound consumer has something to check only if a lease is stopping.
            let is_idle = self.catalog.consumers.get(id).is_none_or(|it| match it.bound {
                Some(_) => it.check_at.is_none(),
                None => it.held == 0 && it.life == Life::Running,
            });
            let Some(mut taken) = (!is_idle).then(|| self.catalog.consumers.take(id)).flatten() else { continue };
            let consumer = &mut taken.consumer;
            let has_timeout = self.catalog.job_timeout_ms(consumer).is_some();
            consumer.check_at = None;
            for (tags, lease) in consumer.leases.take_all() {
                // A job could not be acked during the outage, so that time does not count against its timeout either.
                let shifted = lease.timed_from().filter(|_| has_timeout).map(|from| Time(from.0 + (now.0 - since.0)));
                let timed_from = shifted.or(lease.timed_from);
                consumer.set_lease(tags, Lease { deadline: extend(lease.deadline), timed_from, ..lease });
            }
            if let Life::Lost { until, since: lost_at, .. } = &mut consumer.life {
                let extension = extend(*until).0 - until.0;
                *until = extend(*until);
                *lost_at = Time(lost_at.0.saturating_add(extension));
            }
            self.put_consumer(taken);
        }
        Ok(())
    }

    /// Ends the leases that have reached their deadline and the consumers whose grace period is over, and stops the jobs that have
    /// timed out.
    pub(crate) fn expire_leases(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        while self.budget.allows(Task::CheckLeases)
            && let Some((_, id)) = self.catalog.consumers.next_due().filter(|(due, _)| *due <= self.catalog.time)
            && let Some(mut taken) = self.catalog.consumers.take(id)
        {
            let now = self.catalog.time;
            let held = taken.consumer.held;
            let has_died = matches!(taken.consumer.life, Life::Lost { until, .. } if until <= now);
            let is_due = |lease: &Lease| has_died || lease.deadline <= now;
            let (lapsed, rest) = self.take_within_budget(&taken.consumer, is_due);
            for tags in lapsed {
                if !has_died {
                    let consumer = self.catalog.id_base.apply(id);
                    emit(Effect::LeasesExpired { consumer, tags: tags_of(&tags), cancelled: false });
                }
                self.lapse(&mut taken, tags, (if has_died { CONSUMER_DIED } else { "the lease expired" }, held), emit)?;
            }
            if let Some(tag) = rest {
                taken.consumer.continue_return_after(now, has_died);
                self.put_consumer(taken);
                self.report_stop(Work::Leases, id.0, (0, tag, 0));
                continue;
            }
            if has_died {
                taken.consumer.life = Life::Ended { at: now };
            }
            self.stop_timed_out(&mut taken, emit);
            let deadlines = taken.consumer.leases.iter().map(|(_, lease)| lease.deadline);
            taken.consumer.check_at = deadlines.filter(|deadline| *deadline < Time(u64::MAX)).min();
            self.put_consumer(taken);
        }
        if let Some((due, id)) = self.catalog.consumers.next_due().filter(|(due, _)| *due <= self.catalog.time) {
            self.report_stop(Work::Leases, 0, (due.0.into(), id.0, 0));
        }
        Ok(())
    }

    /// Disconnects a consumer of the queue at `key` that has not ended, and stops all of its jobs. Returns their number.
    pub(crate) fn disconnect_consumer(&mut self, key: u32, id: Id, emit: EffectSink<'_>) -> io::Result<u64> {
        let mut taken = self.take_consumer(id)?;
        if self.catalog.starts_once(key) {
            let started = 0..taken.consumer.started.saturating_add(1);
            self.stop_remaining(&mut taken, started, Stop::Disconnect, emit);
        }
        self.stop_remaining(&mut taken, 0..u64::MAX, Stop::Requeue, emit);
        let latest = Time(self.catalog.time.0.saturating_add(DISCONNECTED_LEASE_MS));
        for (tags, lease) in Vec::from_iter(taken.consumer.leases_in(0..u64::MAX)) {
            taken.consumer.set_lease(tags, Lease { deadline: lease.deadline.min(latest), ..lease });
        }
        let life = taken.consumer.life.clone();
        self.catalog.unlink(&mut taken, life, emit);
        taken.consumer.is_disconnected = true;
        let held = taken.consumer.held;
        self.put_consumer(taken);
        Ok(held)
    }

    /// Ends a running consumer as if it had died.
    pub(crate) fn evict_consumer(&mut self, id: Id, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(mut taken) = self.catalog.consumers.take(id) else { return Ok(()) };
        let held = taken.consumer.held;
        self.lapse(&mut taken, 1..u64::MAX, (CONSUMER_DIED, held), emit)?;
        self.catalog.unlink(&mut taken, Life::Ended { at: self.catalog.time }, emit);
        self.put_consumer(taken);
        Ok(())
    }

    /// Ends the consumers of a queue that is being deleted. Their messages are left in its log.
    pub(crate) fn end_consumers(&mut self, key: u32, emit: EffectSink<'_>) {
        for id in
            self.catalog.consumers.of_queue(self.catalog.destinations.get(key).log_id(), Id(0)).collect::<Vec<_>>()
        {
            let Some(mut taken) = self.catalog.consumers.take(id) else { continue };
            for (tags, lease) in taken.consumer.leases.take_all() {
                taken
                    .consumer
                    .endings
                    .insert(tags, if lease.is_cancelled { LeaseStatus::Cancelled } else { LeaseStatus::Expired });
            }
            taken.consumer.held = 0;
            self.catalog.unlink(&mut taken, Life::Ended { at: self.catalog.time }, emit);
            self.put_consumer(taken);
        }
    }
}
