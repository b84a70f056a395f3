//! Grants and ends leases.
//!
//! A queue hands out its ready messages at the end of each entry, so a delivery needs no Raft round of its own, and
//! every server knows who holds what.

use std::io;
use std::ops::Range;

use rangemap::RangeMap;
use restante_proto::consumer::{Attach, Attached};
use restante_proto::limits::{CLOSED_GRACE_MS, CONSUMERS_MAX, IN_FLIGHT_MAX, LEASE_MS_MAX, PRIORITY_MAX};
use restante_proto::queue::{LeaseStatus, Nack, Settlement, Tags, check_lease};
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, Offset, Tag, Time};

use super::consumers::{Lease, Life, QueueConsumer, Taken};
use crate::StateMachine;
use crate::actor::Principal;
use crate::apply::{CommandContext, EffectSink, RequestError};
use crate::attach::disconnect;
use crate::attachment::{Admission, Attachment};
use crate::checkpoint::DirtyKey;
use crate::effect::{Effect, Response};
use crate::receipts::ReleaseReason;
use crate::store::inconsistent;

/// Approximate limit on the leases that one entry examines for expiry. The next entry continues with the rest.
const CHECKED_PER_ENTRY_MAX: u64 = 8192;
/// After the settlements of one entry have covered this many ranges of leases, further `Settle` commands are rejected
/// with `Busy`, unless they name single tags. A range of a few bytes can cover all that a consumer holds and remembers.
const SETTLED_PER_ENTRY_MAX: u64 = 2 * IN_FLIGHT_MAX;
/// Maximum number of old consumers that are forgotten whenever one ends.
const FORGOTTEN_AT_ONCE_MAX: usize = 16;

/// How leases end.
#[derive(Clone, Copy)]
pub(crate) enum Ending<'a> {
    Ack,
    /// By the consumer's nack.
    Nack(&'a Nack),
    /// Without the consumer's word, with the effect of this nack.
    Lapse(&'a Nack),
    /// The consumer has closed without showing the messages to its application.
    Unseen,
}

fn range_of(tags: Tags) -> Range<u64> {
    tags.first.0..tags.last.0.saturating_add(1)
}

fn tags_of(range: &Range<u64>) -> Tags {
    Tags { first: Tag(range.start), last: Tag(range.end - 1) }
}

impl StateMachine {
    /// Adds a consumer to a queue, or resumes it.
    pub(crate) fn attach_queue(
        &mut self,
        context: CommandContext<'_>,
        attach: &Attach<'_>,
        new: Attachment,
        (lease_ms, reports_starts): (Option<u64>, bool),
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let known = self.consumers.id_of(new.request_id);
        let named = known.filter(|id| attach.resumes.is_none_or(|resumed| self.id_base.strip(resumed) == *id));
        let current = named.and_then(|id| self.consumers.get(id)).filter(|consumer| !consumer.has_ended());
        let taken = match (new.admit(attach, Epoch(0), current.map(|consumer| &consumer.attachment))?, known) {
            (Admission::Resumed, Some(id)) => {
                let mut taken = self.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))?;
                self.unlink(&mut taken, Life::Running, emit);
                taken.consumer.attachment.resume(new);
                taken
            }
            // A queue has no epoch that would tell a delayed first copy from a new consumer.
            (Admission::New, Some(_)) => return Err(ErrorCode::ConsumerEnded.into()),
            (_, None) => self.new_consumer(context, attach.name, new, lease_ms, reports_starts)?.1,
        };
        let id = taken.id;
        self.put_consumer(taken);
        Ok(self.consuming(id))
    }

    /// Leases up to `new.prefetch` messages with up to `max_bytes` of content to a new consumer that polls.
    pub(crate) fn receive(
        &mut self,
        context: CommandContext<'_>,
        queue: &str,
        new: Attachment,
        (lease_ms, max_bytes): (Option<u64>, u32),
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        if let Some(id) = self.consumers.id_of(new.request_id) {
            return Ok(self.consuming(id));
        }
        let (key, mut taken) = self.new_consumer(context, queue, new, lease_ms, false)?;
        let mut bytes = 0;
        for _ in 0..self.leasable(key)?.min(taken.consumer.attachment.prefetch.into()) {
            let (priority, offsets) = self.first_ready(key)?;
            bytes += self.content_bytes(self.message_at(key, offsets.start)?.span)?;
            if bytes > max_bytes.into() && taken.consumer.held > 0 {
                break;
            }
            self.grant(key, &mut taken, priority, offsets.start..offsets.start + 1, emit)?;
        }
        self.put_consumer(taken);
        Ok(self.consuming(context.id))
    }

    /// Returns the queue's key and a new consumer of it.
    fn new_consumer(
        &self,
        context: CommandContext<'_>,
        queue: &str,
        attachment: Attachment,
        lease_ms: Option<u64>,
        reports_starts: bool,
    ) -> Result<(u32, Taken), ErrorCode> {
        let key = self.registry.queue_key(context.namespace(), queue).ok_or(ErrorCode::NoSuchQueue)?;
        lease_ms.map(check_lease).transpose()?;
        if self.consumers.live_count() >= CONSUMERS_MAX {
            return Err(ErrorCode::TooManyConsumers { limit: CONSUMERS_MAX });
        }
        let consumer = QueueConsumer {
            queue: self.registry.get(key).log_id(),
            principal: context.principal(),
            attachment,
            life: Life::Running,
            lease_ms,
            reports_starts,
            last_tag: 0,
            started: 0,
            leases: RangeMap::new(),
            held: 0,
            check_at: None,
            progress_at: self.time,
            endings: RangeMap::new(),
            forgotten: 0,
        };
        Ok((key, Taken::new(context.id, consumer)))
    }

    fn consuming(&self, id: Id) -> Attached {
        let found = self.consumers.get(id).map(|consumer| (consumer.attachment.connection, self.lease_ms(consumer)));
        let (connection, lease_ms) = found.unwrap_or_default();
        Attached::queue(self.id_base.apply(id), connection, lease_ms)
    }

    /// The duration of a consumer's new leases, or 0 if it has ended.
    pub(crate) fn lease_ms(&self, consumer: &QueueConsumer) -> u64 {
        let queue = self.owner_of(consumer.queue).and_then(|key| self.registry.get(key).queue());
        queue.filter(|_| !consumer.has_ended()).map_or(0, |queue| consumer.lease_ms.unwrap_or(queue.settings.lease_ms))
    }

    /// Ends a consumer's link, and says how the consumer goes on.
    fn unlink(&self, taken: &mut Taken, life: Life, emit: EffectSink<'_>) {
        disconnect(&mut taken.consumer.attachment, self.id_base.apply(taken.id), Epoch(0), emit);
        taken.consumer.life = life;
    }

    pub(crate) fn put_consumer(&mut self, mut taken: Taken) {
        let consumer = &mut taken.consumer;
        if consumer.held == 0 {
            consumer.check_at = None;
            if consumer.life == Life::Running && !consumer.attachment.is_pushed {
                consumer.life = Life::Ended { at: self.time };
            }
        }
        consumer.limit_endings();
        let has_ended = consumer.has_ended();
        if consumer.credit() > 0 {
            self.to_review.insert(consumer.queue);
        }
        self.changes.touch(DirtyKey::Consumer(taken.id));
        self.consumers.put(taken);
        for _ in 0..if has_ended { FORGOTTEN_AT_ONCE_MAX } else { 0 } {
            let Some(id) = self.consumers.forget_oldest(self.time) else { break };
            self.changes.consumer_removed(id);
        }
    }

    /// Number of messages that a queue may lease now.
    pub(crate) fn leasable(&self, key: u32) -> io::Result<u64> {
        let (destination, queue) = (self.registry.get(key), self.queue(key)?);
        if queue.settings.paused || destination.details().purge.is_some() {
            return Ok(0);
        }
        Ok(destination.ready().min(IN_FLIGHT_MAX.saturating_sub(queue.in_flight)))
    }

    /// The priority and the offsets of the messages to lease next. The queue must have a ready message.
    fn first_ready(&mut self, key: u32) -> io::Result<(u8, Range<u64>)> {
        for priority in (0..=PRIORITY_MAX).rev() {
            if let Some(offsets) = self.ready_set(key, priority)?.first()? {
                return Ok((priority, offsets));
            }
        }
        Err(inconsistent("a queue has fewer ready messages than it counts"))
    }

    /// Shares a queue's ready messages equally among its consumers that have credit, in turn.
    pub(crate) fn dispatch(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        loop {
            let (destination, available) = (self.registry.get(key), self.leasable(key)?);
            let in_turn = self.consumers.in_turn(destination.log_id(), self.queue(key)?.last_served);
            let takers: Vec<Id> = in_turn.take(available as usize).collect();
            let Some(&last) = takers.last() else {
                if available > 0 {
                    emit(Effect::Changed { id: destination.id });
                }
                return Ok(());
            };
            let share = available / takers.len() as u64;
            for id in takers {
                let mut taken = self.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))?;
                let mut wanted = share.min(taken.consumer.credit());
                while wanted > 0 {
                    let (priority, offsets) = self.first_ready(key)?;
                    let count = wanted.min(offsets.end - offsets.start);
                    self.grant(key, &mut taken, priority, offsets.start..offsets.start + count, emit)?;
                    wanted -= count;
                }
                self.put_consumer(taken);
            }
            self.queue_mut(key)?.last_served = last;
        }
    }

    fn grant(
        &mut self,
        key: u32,
        taken: &mut Taken,
        priority: u8,
        offsets: Range<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let (consumer, count) = (&mut taken.consumer, offsets.end - offsets.start);
        self.ready_set(key, priority)?.remove(offsets.clone())?;
        let queue = self.queue_mut(key)?;
        queue.leased.insert(offsets.clone());
        queue.in_flight += count;
        let lease_ms = consumer.lease_ms.unwrap_or(queue.settings.lease_ms);
        let tags = consumer.last_tag + 1..consumer.last_tag + 1 + count;
        let lease = Lease {
            shift: offsets.start.wrapping_sub(tags.start),
            deadline: Time(self.time.0.saturating_add(lease_ms)),
        };
        consumer.set_lease(tags.clone(), lease);
        if consumer.held == 0 {
            consumer.progress_at = self.time;
        }
        consumer.held += count;
        consumer.last_tag += count;
        if !consumer.reports_starts {
            consumer.started = consumer.last_tag;
        }
        let (consumer, queue) = (self.id_base.apply(taken.id), self.registry.get(key).id);
        emit(Effect::Leased { consumer, tags: tags_of(&tags), queue, offset: Offset(offsets.start) });
        Ok(())
    }

    pub(crate) fn settle(
        &mut self,
        principal: Principal,
        consumer: ConsumerId,
        started: Tag,
        settlements: &[(Tags, Settlement)],
        emit: EffectSink<'_>,
    ) -> Result<Response, RequestError> {
        if self.entry.settled >= SETTLED_PER_ENTRY_MAX && settlements.iter().any(|(tags, _)| tags.first != tags.last) {
            return Err(ErrorCode::Busy.into());
        }
        let Some(mut taken) = self.consumers.take_own(self.id_base.strip(consumer), principal) else {
            let statuses =
                settlements.iter().map(|(tags, _)| (*tags, self.lease_status(principal, consumer, tags.first)));
            return Ok(Response::Settled { lease_ms: 0, statuses: statuses.collect() });
        };
        taken.consumer.started = taken.consumer.started.max(started.0.min(taken.consumer.last_tag));
        let lease_ms = self.lease_ms(&taken.consumer);
        let mut statuses = Vec::<(Tags, LeaseStatus)>::with_capacity(settlements.len());
        for (tags, settlement) in settlements {
            let (mut tags, reported) = (range_of(*tags), statuses.len());
            match settlement {
                Settlement::Ack => self.end_leases(&mut taken, tags.clone(), Ending::Ack, emit)?,
                Settlement::Nack(nack) => self.end_leases(&mut taken, tags.clone(), Ending::Nack(nack), emit)?,
                Settlement::Extend { lease_ms: chosen } => {
                    let deadline = Time(self.time.0.saturating_add(chosen.unwrap_or(lease_ms).min(LEASE_MS_MAX)));
                    for (tags, lease) in taken.consumer.leases_in(tags.clone()).collect::<Vec<_>>() {
                        taken.consumer.set_lease(tags, Lease { deadline, ..lease });
                    }
                }
            }
            while !tags.is_empty() {
                let (status, end) = taken.consumer.status(tags.start);
                let part = tags_of(&(tags.start..end.min(tags.end)));
                // Leases with consecutive tags are stored apart if their offsets or deadlines differ.
                match statuses[reported..].last_mut() {
                    Some((previous, same)) if *same == status => previous.last = part.last,
                    _ => statuses.push((part, status)),
                }
                tags.start = end;
                self.entry.settled += 1;
            }
        }
        self.put_consumer(taken);
        Ok(Response::Settled { lease_ms, statuses })
    }

    /// Whether a lease of `principal` is running, or how it ended.
    pub fn lease_status(&self, principal: Principal, consumer: ConsumerId, tag: Tag) -> LeaseStatus {
        let id = self.id_base.strip(consumer);
        match self.consumers.get(id).filter(|consumer| consumer.principal == principal) {
            Some(consumer) => consumer.status(tag.0).0,
            None if id.index() > self.applied => LeaseStatus::NotGranted,
            None => LeaseStatus::Forgotten,
        }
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
        let Some(key) = self.owner_of(consumer.queue) else { return Ok(()) };
        loop {
            let Some((ended, lease)) = consumer.leases_in(tags.clone()).next() else { break };
            let (mut offsets, count) = (lease.offsets(&ended), ended.end - ended.start);
            tags.start = ended.end;
            consumer.leases.remove(ended.clone());
            consumer.held = consumer.held.saturating_sub(count);
            if let Ending::Ack | Ending::Nack(_) = ending {
                consumer.progress_at = self.time;
            }
            let queue = self.queue_mut(key)?;
            queue.leased.remove(offsets.clone());
            queue.in_flight = queue.in_flight.saturating_sub(count);
            if !matches!(ending, Ending::Ack) {
                queue.unleased_from = queue.unleased_from.min(offsets.start);
            }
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
        let (first, last) = (offsets.start, offsets.end - 1);
        match ending {
            Ending::Ack => {
                let removed = self.remove_first(key, first, last, Some(ReleaseReason::Acked))?;
                Ok((removed.filter(|removed| removed.first == first).ok_or_else(missing)?.count(), LeaseStatus::Acked))
            }
            Ending::Nack(nack) => Ok((1, self.nack(key, first, nack, emit)?)),
            Ending::Lapse(nack) => self.nack(key, first, nack, emit).map(|_| (1, LeaseStatus::Expired)),
            Ending::Unseen => {
                let found = self.registry.get(key).inbox.log.first(&self.messages.spans, first, last)?;
                let found = found.filter(|found| found.first == first).ok_or_else(missing)?;
                self.return_to_queue(key, found, 0)?;
                Ok((found.count(), LeaseStatus::Expired))
            }
        }
    }

    /// Ends leases that the consumer has not settled. Those that it had started count an attempt with `error`, and the
    /// others end by `unstarted`.
    fn lapse(
        &mut self,
        taken: &mut Taken,
        tags: Range<u64>,
        error: &str,
        unstarted: Ending<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let split = taken.consumer.started.saturating_add(1).clamp(tags.start, tags.end);
        let failure = Nack::Retry { delay_ms: None, error: Some(error.to_owned()) };
        self.end_leases(taken, tags.start..split, Ending::Lapse(&failure), emit)?;
        self.end_leases(taken, split..tags.end, unstarted, emit)
    }

    pub(crate) fn close_consumer(
        &mut self,
        principal: Principal,
        consumer: ConsumerId,
        started: u64,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let Some(mut taken) = self.consumers.take_own(self.id_base.strip(consumer), principal) else { return Ok(()) };
        if !taken.consumer.has_ended() {
            taken.consumer.started = taken.consumer.started.max(started.min(taken.consumer.last_tag));
            self.lapse(&mut taken, 1..u64::MAX, "the consumer closed without an ack", Ending::Unseen, emit)?;
            self.unlink(&mut taken, Life::Ended { at: self.time }, emit);
        }
        self.put_consumer(taken);
        Ok(())
    }

    /// Starts the grace period of a consumer that is connected.
    pub(crate) fn lose_consumer(&mut self, id: Id, is_closed: bool, emit: EffectSink<'_>) {
        let Some(consumer) = self.consumers.get(id) else { return };
        let Some(queue) = self.owner_of(consumer.queue).and_then(|key| self.registry.get(key).queue()) else { return };
        let grace_ms = queue.settings.grace_ms.min(if is_closed { CLOSED_GRACE_MS } else { u64::MAX });
        let Some(mut taken) = self.consumers.take(id) else { return };
        self.unlink(&mut taken, Life::Lost { until: Time(self.time.0.saturating_add(grace_ms)) }, emit);
        self.put_consumer(taken);
    }

    /// Ends the leases that have reached their deadline, and the consumers whose grace period is over.
    pub(crate) fn expire_leases(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        // The consumer may have started a message without reporting it, so it counts as a delivery.
        let unstarted = Ending::Lapse(&Nack::Release);
        let mut work = 0;
        while work < CHECKED_PER_ENTRY_MAX
            && let Some((_, id)) = self.consumers.next_due().filter(|(due, _)| *due <= self.time)
            && let Some(mut taken) = self.consumers.take(id)
        {
            work += 1 + taken.consumer.held;
            if matches!(taken.consumer.life, Life::Lost { until } if until <= self.time) {
                self.lapse(&mut taken, 1..u64::MAX, "the consumer died or lost its connection", unstarted, emit)?;
                taken.consumer.life = Life::Ended { at: self.time };
            }
            let expired = taken.consumer.leases.iter().filter(|(_, lease)| lease.deadline <= self.time);
            for tags in expired.map(|(tags, _)| tags.clone()).collect::<Vec<_>>() {
                emit(Effect::LeasesExpired { consumer: self.id_base.apply(id), tags: tags_of(&tags) });
                self.lapse(&mut taken, tags, "the lease expired", unstarted, emit)?;
            }
            taken.consumer.check_at = taken.consumer.leases.iter().map(|(_, lease)| lease.deadline).min();
            self.put_consumer(taken);
        }
        Ok(())
    }

    /// Ends the consumers of a queue that is being deleted. Their messages are left in its log.
    pub(crate) fn end_consumers(&mut self, key: u32, emit: EffectSink<'_>) {
        for id in self.consumers.of_queue(self.registry.get(key).log_id(), Id(0)).collect::<Vec<_>>() {
            let Some(mut taken) = self.consumers.take(id) else { continue };
            for (tags, _) in std::mem::take(&mut taken.consumer.leases) {
                taken.consumer.endings.insert(tags, LeaseStatus::Expired);
            }
            taken.consumer.held = 0;
            self.unlink(&mut taken, Life::Ended { at: self.time }, emit);
            self.put_consumer(taken);
        }
    }
}
