//! Keeps the copies of routed dead letters that wait for their targets.
//!
//! A queue has one [`Lane`] for each target, so a full or forbidden target holds up only its own dead letters. They count against the
//! quota of the queue that they have left. Nothing examines them until their target, a permission or a quota changes. If the
//! target is deleted, they move to the dead-letter queue of the queue that they have left.

use std::io;

use restante_proto::limits::DEAD_LETTER_RETRY_MS;
use restante_proto::routing::RouteKind;
use restante_proto::{Offset, Time};

use super::append::Arrival;
use super::work::Logs;
use crate::catalog::Catalog;
use crate::catalog::amqp::declared::Lane;
use crate::catalog::destination::counted_bytes;
use crate::catalog::router::{Handling, Load, Target, Verdict, permissions};
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::{Work, WorkBudget};
use crate::index::annotations::{Annotation, Labels};
use crate::index::held_copies::{HeldCopy, HeldRoute};
use crate::index::letters::{Needs, ParkedLetter, WaitingLetter};
use crate::index::log::{LogId, Span};
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;

/// The bytes of a dead letter's history that one unit of work copies.
const HISTORY_BYTES_PER_UNIT: u64 = 128;

/// Whether a dead letter can enter its target.
#[derive(Debug, Clone, Copy)]
pub(super) enum Passage {
    Open(Load, Verdict),
    /// Not until the target, a permission or a quota changes.
    Closed,
    /// Not now, for a reason that can end without such a change: a share of the storage, the target's own dead letters, or its
    /// rate limit.
    Delayed,
}

/// Whether a dead letter of the queue at `source` can enter the queue at `target`, apart from the limits on storage.
pub(super) fn passage(catalog: &Catalog, source: u32, target: u32, needs: Needs) -> Passage {
    let to = catalog.destinations.get(target);
    // Waiting cannot help a dead letter that alone exceeds a size limit, and it would hold up all behind it.
    let max_payload = to.declared().and_then(|it| it.rules.max_length_bytes).unwrap_or(u64::MAX);
    let load = Load {
        bytes: if catalog.is_too_small(target, needs.bytes) { 0 } else { needs.bytes },
        payload_bytes: if needs.payload_bytes > max_payload { 0 } else { needs.payload_bytes },
        returns: needs.returns,
        ..Load::default()
    };
    let verdict = Target::queue(target, RouteKind::DeadLetter, Some(Handling::Wait)).verdict(catalog, load);
    let is_permitted = || {
        let named = Vec::from_iter(needs.is_named.then_some(&to.name));
        permissions::may_dead_letter(catalog, catalog.destinations.get(source), &named)
    };
    let has_rate_limit = to.queue().is_some_and(|queue| queue.settings.rate_limit.is_some());
    let waits_for_dead_letters =
        || catalog.is_at_quota(target, load.bytes, 0) && !catalog.is_full_itself(target, load.bytes, 0);
    match verdict {
        Verdict::Wait if !has_rate_limit && !waits_for_dead_letters() => Passage::Closed,
        _ if !is_permitted() => Passage::Closed,
        Verdict::Wait => Passage::Delayed,
        verdict => Passage::Open(load, verdict),
    }
}

impl Logs<'_> {
    fn lane(&self, source: LogId, target: LogId) -> Option<(u32, Lane)> {
        let key = self.catalog.owner_of(source)?;
        Some((key, *self.catalog.destinations.get(key).declared()?.parked.get(&target)?))
    }

    /// The lane whose first dead letter the queue at `key` takes next, which is the oldest that can pass. Without one, whether any
    /// is [delayed](Passage::Delayed).
    fn next_lane(&mut self, key: u32) -> Result<(LogId, Load, Verdict), bool> {
        let target = self.catalog.destinations.get(key).log_id();
        let lanes = self.catalog.waiting_letters.sources_of(target);
        let mut lanes = Vec::from_iter(lanes.filter_map(|source| Some((source, self.lane(source, target)?))));
        lanes.sort_unstable_by_key(|(source, (_, lane))| (lane.first.routed_in, *source));
        let mut is_delayed = false;
        for (source, (from, Lane { first, .. })) in lanes {
            match passage(self.catalog, from, key, first) {
                Passage::Open(load, verdict) if self.has_share_for_move(from, key, first.bytes) => {
                    return Ok((source, load, verdict));
                }
                Passage::Open(..) | Passage::Delayed => is_delayed = true,
                Passage::Closed => {}
            }
        }
        Err(is_delayed)
    }

    fn has_share_for_move(&mut self, source: u32, target: u32, bytes: u64) -> bool {
        let from = self.catalog.destinations.get(source);
        let account = from.account;
        let budget = self.catalog.budget(from.namespace, None);
        budget.is_none_or(|budget| budget.admits_move(self.catalog, account, target, counted_bytes(1, bytes)))
    }

    /// The first deleted target for which the queue at `key` has parked dead letters, if the first of those can leave. Otherwise,
    /// whether it has to wait for a share of the storage.
    fn deleted_target(&mut self, key: u32) -> Result<LogId, bool> {
        let mut lanes = self.catalog.destinations.get(key).declared().into_iter().flat_map(|declared| &declared.parked);
        let (&target, lane) = lanes.find(|(target, _)| self.catalog.owner_of(**target).is_none()).ok_or(false)?;
        let bytes = counted_bytes(1, lane.first.bytes);
        drop(lanes);
        let waits =
            self.catalog.rules().keeps_routed_copies() && self.catalog.check_dead_letter_queue(key, bytes).is_err();
        if waits { Err(true) } else { Ok(target) }
    }

    /// When the queue at `key` next takes a parked dead letter or gives up one of its own, as far as that is known.
    pub(super) fn parked_due(&mut self, key: u32) -> Option<Time> {
        if self.index.jobs.parked.len() == 0 {
            return None;
        }
        let now = self.catalog.time;
        match self.next_lane(key) {
            Err(is_delayed) if let Err(lacks_share) = self.deleted_target(key) => {
                (is_delayed || lacks_share).then_some(Time(now.0.saturating_add(DEAD_LETTER_RETRY_MS.1)))
            }
            _ => Some(now),
        }
    }

    /// Moves parked dead letters into the queue at `key`, and those of its own out whose targets are deleted, until only `spared`
    /// units of the budget are left.
    pub(super) fn move_parked(&mut self, key: u32, spared: u64, emit: EffectSink<'_>) -> io::Result<()> {
        let turn = self.turn(Task::Reroute, key);
        let log = self.catalog.destinations.get(key).log_id();
        for done in 0.. {
            let next = self.next_lane(key).ok();
            let deleted = if next.is_some() { None } else { self.deleted_target(key).ok() };
            if next.is_none() && deleted.is_none() {
                break;
            }
            if self.budget.units_left(turn) <= spared {
                self.report_stop_in(Work::ParkedLetters, key, done);
                break;
            }
            self.budget.spend(turn, 1);
            self.budget.spend_units(turn, self.catalog.waiting_letters.sources_of(log).count() as u64);
            if let Some((source, load, verdict)) = next {
                let letter = self.unpark(source, log)?;
                self.append_letter(key, letter.parts(), (load, verdict), emit)?;
            } else if let Some(target) = deleted {
                let letter = self.unpark(log, target)?;
                if self.catalog.rules().keeps_routed_copies() {
                    let load = Load { bytes: self.index.content_bytes(letter.span)?, ..Load::default() };
                    let holder = self.ensure_dead_letter_queue(key);
                    self.append_letter(holder, letter.parts(), (load, Verdict::Deliver), emit)?;
                    continue;
                }
                self.index.release(letter.span, None)?;
                let totals = &mut self.index.counts.counters;
                totals.received = totals.received.wrapping_add(1);
                ReleaseReason::Deregistered.add_to(totals, 1);
            }
        }
        Ok(())
    }

    /// Whether the queue at `source` has parked dead letters for the queue at `target`.
    pub(super) fn has_lane(&self, source: u32, target: u32) -> bool {
        let log = |key| self.catalog.destinations.get(key).log_id();
        self.lane(log(source), log(target)).is_some()
    }

    /// Whether the parked dead letters of the queue at `key` take at most half of its quota, with `more` of `bytes` bytes each. Up
    /// to there they may wait even for a target that must not hold up the queue's publishers.
    pub(super) fn has_spare_quota(&self, key: u32, more: u64, bytes: u64) -> bool {
        let lanes = self.catalog.destinations.get(key).declared().into_iter().flat_map(|it| it.parked.values());
        let (letters, bytes) = lanes.fold((more, more * bytes), |sum, lane| (sum.0 + lane.letters, sum.1 + lane.bytes));
        let limits = self.catalog.limits(key);
        letters <= limits.max_messages / 2 && counted_bytes(letters, bytes) <= limits.max_bytes / 2
    }

    /// Adds a copy of the dead letter `number` of the queue at `key` to its lane for the queue at `target`. The caller has counted it
    /// in its run.
    pub(super) fn park(&mut self, key: u32, number: u64, target: u32, parked: ParkedLetter) -> io::Result<()> {
        let [source, target] = [key, target].map(|key| self.catalog.destinations.get(key).log_id());
        let needs = parked.needs;
        self.budget.spend(self.turn(Task::Reroute, key), 1);
        self.reserve_for_letter(key, needs.bytes, &parked.letter.annotation)?;
        let lane = self.rule_state(key)?.parked.entry(target).or_insert(Lane { letters: 0, bytes: 0, first: needs });
        lane.letters += 1;
        lane.bytes += needs.bytes;
        self.index.jobs.parked.insert([source.0, target.0, number], parked);
        self.catalog.waiting_letters.set_lane(target, source, true);
        self.catalog.waiting_letters.wake(target);
        Ok(())
    }

    /// Appends the copy of a dead letter to the queue at `key`, which has judged it by `load`, or holds it.
    pub(super) fn append_letter(
        &mut self,
        key: u32,
        (span, labels, annotation): (Span, Labels, &Annotation),
        (load, verdict): (Load, Verdict),
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let units = WorkBudget::ROW + annotation.error_bytes() / HISTORY_BYTES_PER_UNIT;
        self.budget.spend_units(self.turn(Task::Reroute, key), units);
        if verdict == Verdict::Hold {
            return self
                .hold(key, HeldCopy { span, labels, route: HeldRoute::DeadLetter(Box::new(annotation.clone())) });
        }
        let bytes = self.index.content_bytes(span)?;
        let arrival = Arrival { span, bytes, priority: self.index.runs.get(span.run)?.priority(), labels: &[labels] };
        self.free_capacity(key, load.bytes, 0, emit)?;
        self.count_received(key, 1);
        let Offset(offset) = self.append(key, arrival)?;
        // It is not listed by its task, so a search for dead letters must examine it.
        self.catalog.queue_mut(key)?.jobs.listed_from = None;
        let now = self.catalog.time;
        let applied = self.catalog.applied;
        self.history_mut(key, offset)?;
        self.change_annotation(key, offset, |copy| {
            copy.history = annotation.history.clone();
            copy.failures = annotation.failures.clone();
            copy.lacks_dependencies = annotation.lacks_dependencies;
            copy.moved_at = Some(now);
            copy.failed_in = applied;
        })?;
        self.report_gap(key, offset)?;
        if verdict == Verdict::DeadLetter { self.refuse_last(key) } else { Ok(()) }
    }

    /// Takes the first dead letter out of a lane. The caller must append or release it.
    fn unpark(&mut self, source: LogId, target: LogId) -> io::Result<WaitingLetter> {
        let missing = || inconsistent("a parked dead letter is missing");
        let first = |logs: &Self| -> io::Result<_> {
            let found = logs.index.jobs.parked.first([source.0, target.0, 0], [source.0, target.0, u64::MAX])?;
            Ok(found.map(|(row, parked)| (row, parked.needs)))
        };
        let (key, lane) = self.lane(source, target).ok_or_else(missing)?;
        let (row, _) = first(self)?.ok_or_else(missing)?;
        let ParkedLetter { letter, needs } = self.index.jobs.parked.remove(row)?.ok_or_else(missing)?;
        self.unreserve_for_letter(key, needs.bytes, &letter.annotation)?;
        let next = first(self)?;
        let lanes = &mut self.rule_state(key)?.parked;
        match next {
            Some((_, first)) => {
                let bytes = lane.bytes.saturating_sub(needs.bytes);
                lanes.insert(target, Lane { letters: lane.letters.saturating_sub(1), bytes, first });
            }
            None => {
                lanes.remove(&target);
                self.catalog.waiting_letters.set_lane(target, source, false);
            }
        }
        Ok(letter)
    }
}
