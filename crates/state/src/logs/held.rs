//! Releases [held copies](super::holding).
//!
//! When a destination is [woken](crate::catalog::holders), a pass routes each of its held copies again, in order. A copy is delivered if
//! a route to the destination has an active owner with the permission, and stays if only a dormant one has that. Otherwise it is a gap.

use std::io;

use restante_proto::Offset;

use super::append::Arrival;
use super::work::Logs;
use crate::catalog::destination::Role;
use crate::catalog::router::{self, Handling, Load, Verdict};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::held_copies::{HeldCopy, HeldRoute};
use crate::index::log::{Located, LogId};
use crate::index::reason::ReleaseReason;
use crate::index::timers::Sweep;

impl Logs<'_> {
    /// Continues a pass over the copies that are held for the destination at `key`. Returns what is left of it.
    pub(super) fn sweep_held(&mut self, key: u32, mut from: u64, emit: EffectSink<'_>) -> io::Result<Option<Sweep>> {
        let log = self.catalog.destinations.get(key).log_id();
        let mut rest = None;
        while let Some((number, copy)) = self.first_held(log, from)? {
            if !self.take_sweep_budget() {
                rest = Some(Sweep::HeldCopies { from: number });
                break;
            }
            self.review_held(key, number, copy, emit)?;
            self.issue_due_receipts(emit);
            from = number + 1;
        }
        if let Some(held) = &mut self.catalog.destination_mut(key).details_mut().held {
            held.is_releasing = rest.is_some();
        }
        self.work.headroom = None;
        Ok(rest)
    }

    fn review_held(&mut self, key: u32, number: u64, copy: HeldCopy, emit: EffectSink<'_>) -> io::Result<()> {
        let held = self.catalog.destinations.get(key).details().held.as_ref();
        let expires_at = self.index.runs.get(copy.span.run)?.expiry_of(copy.span);
        let ending = if held.is_some_and(|held| number < held.purged_below) {
            Some(ReleaseReason::Purged)
        } else if expires_at.is_some_and(|at| at.remaining_ms(self.catalog.expiry_stamp()) <= 0) {
            Some(ReleaseReason::Expired)
        } else {
            match self.route_held(key, &copy)? {
                Some(Handling::Hold) => return Ok(()),
                Some(_) => None,
                None => Some(ReleaseReason::Skipped),
            }
        };
        self.unhold(key, number, &copy)?;
        let HeldCopy { span, labels, route } = copy;
        let bytes = self.index.content_bytes(span)?;
        match (ending, route) {
            (Some(ReleaseReason::Skipped), _) => self.count_gap(key, 1, true, emit)?,
            (Some(reason), _) => {
                self.count_received(key, 1);
                self.count_ended(key, reason, 1);
            }
            (None, HeldRoute::DeadLetter(annotation)) => {
                let judged = (Load { bytes, ..Load::default() }, Verdict::Deliver);
                return self.append_letter(key, (span, labels, &annotation), judged, emit);
            }
            (None, _) => {
                let run = self.index.runs.get(span.run)?;
                let arrival = Arrival { span, bytes, priority: run.priority(), labels: &[labels] };
                let visible_at = run.visible_at;
                self.free_capacity(key, bytes, 0, emit)?;
                self.count_received(key, 1);
                let Offset(offset) = self.append(key, arrival)?;
                if self.catalog.destinations.get(key).held_bytes() == 0 {
                    self.report_gap(key, offset)?;
                }
                let destination = self.catalog.destinations.get_mut(key);
                destination.spare_released(offset, visible_at);
                if destination.observed.oldest.0 == offset {
                    destination.observed.oldest.1 = visible_at;
                }
                let slots = vec![(destination.log_id(), offset)];
                return expires_at.map_or(Ok(()), |at| self.expire_later(span.run, at, slots));
            }
        }
        self.index.release(span, ending).map(drop)
    }

    /// What the routes to the destination at `key` do with a held copy now.
    fn route_held(&mut self, key: u32, copy: &HeldCopy) -> io::Result<Option<Handling>> {
        let reads_head = self.catalog.destinations.get(key).role == Role::Queue && copy.route != HeldRoute::Released;
        let message = Located::new(0, copy.span);
        let (head, _) = if reads_head { self.read_head(&message, Task::Sweep.into())? } else { Default::default() };
        let run = self.index.runs.get(copy.span.run)?;
        let sender = run.origin.map(|origin| origin.sender);
        let topic = run.topic().map(|topic| topic.as_str());
        let (handling, units) = router::for_held(self.catalog, key, (&copy.route, topic), (sender, &head));
        self.budget.spend_units(Task::Sweep, units);
        Ok(handling)
    }

    /// Discards the copies that were held for a deleted destination. Returns what is left of that.
    pub(super) fn sweep_deleted_held(&mut self, log: LogId, emit: EffectSink<'_>) -> io::Result<Option<Sweep>> {
        let mut from = 0;
        while let Some((number, copy)) = self.first_held(log, from)? {
            from = number + 1;
            if !self.take_sweep_budget() {
                self.report_stop(Work::DeletedHeldCopies, log.0, (0, number, 0));
                return Ok(Some(Sweep::DeletedHeldCopies));
            }
            self.index.jobs.held.remove([log.0, number])?;
            self.index.release(copy.span, Some(ReleaseReason::Deregistered))?;
            let totals = &mut self.index.counts.counters;
            totals.received = totals.received.wrapping_add(1);
            ReleaseReason::Deregistered.add_to(totals, 1);
            self.issue_due_receipts(emit);
        }
        Ok(None)
    }
}
