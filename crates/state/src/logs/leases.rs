//! Grants and ends leases.
//!
//! A queue hands out its ready messages at the end of each entry, so a delivery needs no Raft round of its own, and
//! every server knows who holds what.

use std::io;
use std::ops::Range;

use restante_proto::limits::PRIORITY_MAX;
use restante_proto::queue::{LeaseStatus, Nack, Tags};
use restante_proto::{Id, Offset, Tag, Time};

use super::work::Logs;
use crate::catalog::changes::DirtyKey;
use crate::catalog::consumers::{Lease, Life, Taken};
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;

/// Approximate limit on the leases that one entry examines for expiry. The next entry continues with the rest.
const CHECKED_PER_ENTRY_MAX: u64 = 8192;
/// The error that is recorded for the started messages of a consumer that ends without closing.
const CONSUMER_DIED: &str = "the consumer died or lost its connection";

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

pub(crate) fn tags_of(range: &Range<u64>) -> Tags {
    Tags { first: Tag(range.start), last: Tag(range.end - 1) }
}

impl Logs<'_> {
    pub(crate) fn put_consumer(&mut self, mut taken: Taken) {
        let consumer = &mut taken.consumer;
        if consumer.held == 0 {
            consumer.check_at = None;
            if consumer.life == Life::Running && !consumer.attachment.is_pushed {
                consumer.life = Life::Ended { at: self.catalog.time };
            }
        }
        consumer.limit_endings();
        let has_ended = consumer.has_ended();
        if consumer.credit() > 0 {
            self.to_review.insert(consumer.queue);
        }
        self.catalog.changes.touch(DirtyKey::Consumer(taken.id));
        self.catalog.consumers.put(taken);
        for _ in 0..if has_ended { FORGOTTEN_AT_ONCE_MAX } else { 0 } {
            let Some(id) = self.catalog.consumers.forget_oldest(self.catalog.time) else { break };
            self.catalog.changes.consumer_removed(id);
        }
    }

    /// The priority and the offsets of the messages to lease next. The queue must have a ready message.
    pub(crate) fn first_ready(&mut self, key: u32) -> io::Result<(u8, Range<u64>)> {
        for priority in (0..=PRIORITY_MAX).rev() {
            if let Some(offsets) = self.ready_set(key, priority)?.first()? {
                return Ok((priority, offsets));
            }
        }
        Err(inconsistent("a queue has fewer ready messages than it counts"))
    }

    /// Shares a queue's ready messages equally among its consumers that have credit, in turn.
    pub(super) fn dispatch(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        loop {
            let (destination, available) = (self.catalog.destinations.get(key), self.catalog.leasable(key)?);
            let in_turn = self.catalog.consumers.in_turn(destination.log_id(), self.catalog.queue(key)?.last_served);
            let takers: Vec<Id> = in_turn.take(available as usize).collect();
            let Some(&last) = takers.last() else {
                if available > 0 {
                    emit(Effect::Changed { id: destination.id });
                }
                return Ok(());
            };
            let share = available / takers.len() as u64;
            for id in takers {
                let mut taken = self.catalog.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))?;
                let mut wanted = share.min(taken.consumer.credit());
                while wanted > 0 {
                    let (priority, offsets) = self.first_ready(key)?;
                    let count = wanted.min(offsets.end - offsets.start);
                    self.grant(key, &mut taken, priority, offsets.start..offsets.start + count, emit)?;
                    wanted -= count;
                }
                self.put_consumer(taken);
            }
            self.catalog.queue_mut(key)?.last_served = last;
        }
    }

    pub(crate) fn grant(
        &mut self,
        key: u32,
        taken: &mut Taken,
        priority: u8,
        offsets: Range<u64>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let (consumer, count) = (&mut taken.consumer, offsets.end - offsets.start);
        self.ready_set(key, priority)?.remove(offsets.clone())?;
        let queue = self.catalog.queue_mut(key)?;
        queue.leased.insert(offsets.clone());
        queue.in_flight += count;
        let lease_ms = consumer.lease_ms.unwrap_or(queue.settings.lease_ms);
        let tags = consumer.last_tag + 1..consumer.last_tag + 1 + count;
        let lease = Lease {
            shift: offsets.start.wrapping_sub(tags.start),
            deadline: Time(self.catalog.time.0.saturating_add(lease_ms)),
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
        let (consumer, queue) = (self.catalog.id_base.apply(taken.id), self.catalog.destinations.get(key).id);
        emit(Effect::Leased { consumer, tags: tags_of(&tags), queue, offset: Offset(offsets.start) });
        Ok(())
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
            let (mut offsets, count) = (lease.offsets(&ended), ended.end - ended.start);
            tags.start = ended.end;
            consumer.leases.remove(ended.clone());
            consumer.held = consumer.held.saturating_sub(count);
            if let Ending::Ack | Ending::Nack(_) = ending {
                consumer.progress_at = self.catalog.time;
            }
            let queue = self.catalog.queue_mut(key)?;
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
                let found = self.catalog.destinations.get(key).inbox.log.first(&self.index.spans, first, last)?;
                let found = found.filter(|found| found.first == first).ok_or_else(missing)?;
                let count = found.count();
                self.return_to_queue(key, found, 0).map(|()| (count, LeaseStatus::Expired))
            }
        }
    }

    /// Ends leases that the consumer has not settled. Those that it had started count an attempt with `error`, and the
    /// others end by `unstarted`.
    pub(crate) fn lapse(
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

    /// Ends the leases that have reached their deadline, and the consumers whose grace period is over.
    pub(crate) fn expire_leases(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        // The consumer may have started a message without reporting it, so it counts as a delivery.
        let unstarted = Ending::Lapse(&Nack::Release);
        let mut work = 0;
        while work < CHECKED_PER_ENTRY_MAX
            && let Some((_, id)) = self.catalog.consumers.next_due().filter(|(due, _)| *due <= self.catalog.time)
            && let Some(mut taken) = self.catalog.consumers.take(id)
        {
            work += 1 + taken.consumer.held;
            if matches!(taken.consumer.life, Life::Lost { until, .. } if until <= self.catalog.time) {
                self.lapse(&mut taken, 1..u64::MAX, CONSUMER_DIED, unstarted, emit)?;
                taken.consumer.life = Life::Ended { at: self.catalog.time };
            }
            let expired = taken.consumer.leases.iter().filter(|(_, lease)| lease.deadline <= self.catalog.time);
            for tags in expired.map(|(tags, _)| tags.clone()).collect::<Vec<_>>() {
                emit(Effect::LeasesExpired { consumer: self.catalog.id_base.apply(id), tags: tags_of(&tags) });
                self.lapse(&mut taken, tags, "the lease expired", unstarted, emit)?;
            }
            taken.consumer.check_at = taken.consumer.leases.iter().map(|(_, lease)| lease.deadline).min();
            self.put_consumer(taken);
        }
        Ok(())
    }

    /// Ends a running consumer as if it had died.
    pub(crate) fn evict_consumer(&mut self, id: Id, emit: EffectSink<'_>) -> io::Result<()> {
        let Some(mut taken) = self.catalog.consumers.take(id) else { return Ok(()) };
        self.lapse(&mut taken, 1..u64::MAX, CONSUMER_DIED, Ending::Lapse(&Nack::Release), emit)?;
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
            for (tags, _) in std::mem::take(&mut taken.consumer.leases) {
                taken.consumer.endings.insert(tags, LeaseStatus::Expired);
            }
            taken.consumer.held = 0;
            self.catalog.unlink(&mut taken, Life::Ended { at: self.catalog.time }, emit);
            self.put_consumer(taken);
        }
    }
}
