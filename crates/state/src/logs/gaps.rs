//! Tells the reader of an inbox or a queue how many publishes it has missed.
//!
//! The number travels in the [`History`](restante_proto::queue::History) of a message that the reader has yet to get: the newest one if
//! that is certain, and otherwise the next that is routed there. Held copies are older than a gap, so only the last of them reports it.

use std::io;

use super::work::Logs;
use crate::catalog::destination::{Destination, Role};
use crate::catalog::router::Route;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::index::reason::ReleaseReason;

/// Whether no consumer can have received the last message that entered `destination`.
fn is_end_unseen(destination: &Destination) -> bool {
    let inbox = &destination.inbox;
    match destination.queue() {
        Some(queue) => !queue.leased.contains(&inbox.end()),
        None => {
            inbox.end() > inbox.redelivered_up_to().max(inbox.possibly_seen_up_to())
                && inbox.consumer.as_ref().is_none_or(|consumer| inbox.backlog() > consumer.prefetch.into())
        }
    }
}

impl Logs<'_> {
    /// Counts `count` messages for each target that `route` leaves out.
    pub(super) fn count_skipped(&mut self, route: &Route, count: u64, emit: EffectSink<'_>) -> io::Result<()> {
        for key in &route.skipped {
            self.count_gap(*key, count, route.suspended.contains(key), emit)?;
        }
        let totals = &mut self.index.counts.counters;
        let omitted = count * route.omitted as u64;
        totals.received = totals.received.wrapping_add(omitted);
        ReleaseReason::Skipped.add_to(totals, omitted);
        Ok(())
    }

    /// Counts `count` messages that the inbox or queue at `key` misses, and has its reader told.
    pub(super) fn count_gap(
        &mut self,
        key: u32,
        count: u64,
        is_suspended: bool,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        self.count_received(key, count);
        self.count_ended(key, ReleaseReason::Skipped, count);
        let destination = self.catalog.destinations.get(key);
        emit(Effect::TargetSkipped {
            namespace: destination.namespace,
            name: destination.name.clone(),
            is_queue: destination.role == Role::Queue,
            is_offline: self.catalog.is_offline(key),
            is_suspended,
            messages: count,
        });
        // A bridge shows what its buffer has missed in its own status.
        if !self.catalog.rules().reports_gaps() || destination.bridge().is_some() {
            return Ok(());
        }
        let end = destination.inbox.end();
        let has_carrier = destination.held_bytes() == 0
            && is_end_unseen(destination)
            && destination.inbox.log.first(&self.index.spans, end, end)?.is_some();
        self.postpone_gap(key, count);
        if has_carrier { self.report_gap(key, end) } else { Ok(()) }
    }

    /// Leaves `count` missed messages of the destination at `key` for a later message to report.
    pub(super) fn postpone_gap(&mut self, key: u32, count: u64) {
        if count > 0 {
            let missed = &mut self.catalog.destination_mut(key).details_mut().missed;
            *missed = missed.saturating_add(count);
        }
    }

    /// Has the message at `offset` report what the destination at `key` has missed, if anything is unreported.
    #[inline]
    pub(super) fn report_gap(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let details = self.catalog.destinations.get_mut(key).details.as_mut();
        match details.map_or(0, |details| std::mem::take(&mut details.missed)) {
            0 => Ok(()),
            count => self.add_missed(key, offset, count),
        }
    }

    /// Adds `count` to the gap that the message at `offset` reports.
    pub(crate) fn add_missed(&mut self, key: u32, offset: u64, count: u64) -> io::Result<()> {
        let missed = &mut self.history_mut(key, offset)?.missed;
        *missed = missed.saturating_add(count);
        Ok(())
    }
}
