//! Stops running jobs: for a cancel, a requeue, the job timeout, or the disconnect of their consumer.
//!
//! The consumer is told as for a cancel, and can no longer extend the lease. The job stays leased until the consumer settles the
//! lease or that ends, so it never runs again beside an attempt that still has its lease.

use std::ops::Range;

use restante_proto::Time;

use super::work::Logs;
use crate::catalog::queuing::consumers::{QueueConsumer, Taken, tags_of};
use crate::catalog::queuing::leases::{Lease, Stop};
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;

impl Logs<'_> {
    /// Stops the running leases within `tags`. One that is stopping already keeps its deadline, and is not announced again.
    pub(crate) fn stop_leases(&mut self, taken: &mut Taken, tags: Range<u64>, stop: Stop, emit: EffectSink<'_>) {
        let consumer = self.catalog.id_base.apply(taken.id);
        for (tags, lease) in Vec::from_iter(taken.consumer.leases_in(tags)) {
            if !lease.is_cancelled {
                emit(Effect::LeasesExpired { consumer, tags: tags_of(&tags), cancelled: true });
            }
            let deadline = self.stop_deadline(&taken.consumer, lease);
            taken.consumer.set_lease(tags, Lease { is_cancelled: true, stop: Some(stop), deadline, ..lease });
        }
    }

    /// When a lease ends that is stopped now. One of AMQP has had no deadline, and gets the queue's lease duration.
    pub(crate) fn stop_deadline(&self, consumer: &QueueConsumer, lease: Lease) -> Time {
        match consumer.bound.is_some() && lease.stop.is_none() {
            true => Time(self.catalog.time.0.saturating_add(self.catalog.lease_ms(consumer))),
            false => lease.deadline,
        }
    }

    /// Like [`Self::stop_leases`], but a job that is cancelled or stopping already keeps its outcome.
    pub(crate) fn stop_remaining(&mut self, taken: &mut Taken, tags: Range<u64>, stop: Stop, emit: EffectSink<'_>) {
        for (tags, lease) in Vec::from_iter(taken.consumer.leases_in(tags)) {
            self.stop_leases(taken, tags, lease.pending_stop().unwrap_or(stop), emit);
        }
    }

    /// The started leases of a consumer that can reach the job timeout, and when they do. Jobs start in the order of their tags.
    pub(super) fn timeouts(&self, consumer: &QueueConsumer) -> impl Iterator<Item = (Range<u64>, Time)> {
        self.catalog.job_timeout_ms(consumer).into_iter().flat_map(|timeout_ms| {
            let running = consumer.started_leases().filter(|(_, lease)| lease.stop.is_none());
            running
                .filter_map(move |(tags, lease)| Some((tags, Time(lease.timed_from()?.0.saturating_add(timeout_ms)))))
        })
    }

    /// Stops the jobs of a consumer that have reached the job timeout.
    pub(super) fn stop_timed_out(&mut self, taken: &mut Taken, emit: EffectSink<'_>) {
        let now = self.catalog.time;
        for (tags, _) in Vec::from_iter(self.timeouts(&taken.consumer).take_while(|(_, at)| *at <= now)) {
            self.stop_remaining(taken, tags, Stop::Timeout, emit);
        }
    }

    /// Starts the job timeout of the leases within `tags`, whose start the consumer has just reported.
    pub(crate) fn start_timeouts(&self, consumer: &mut QueueConsumer, tags: Range<u64>) {
        if tags.is_empty() || self.catalog.job_timeout_ms(consumer).is_none() {
            return;
        }
        for (tags, lease) in Vec::from_iter(consumer.leases_in(tags)) {
            consumer.set_lease(tags, Lease { timed_from: Some(self.catalog.time), ..lease });
        }
    }
}
