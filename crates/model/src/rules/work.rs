//! Work that spans entries.
//!
//! The model does not know what work costs. A state machine reports where it has stopped, and the model does exactly the
//! due work that precedes that position. The reports must keep these rules:
//!
//! 1. Work stops only under a [small budget](Model::work_limit), or if there is much of it.
//! 2. While work is left, [`Model::next_timer`] is due, and every entry makes progress.
//! 3. A queue leases no expired message that is yet to be removed, and stops leasing for no other reason. While it is
//!    being purged, it is like a paused one.
//! 4. An entry stays within its budget. The model counts the items itself, and takes the least that each can cost.
//! 5. A send is put off only if its own namespace has had a turn in the entry.
//!
//! What is left stays in the state, so every other rule and every answer applies to it as usual.

use std::collections::BTreeSet;

use restante_proto::{Id, NamespaceId, Offset};

use crate::state::Rest;
use crate::{Deadline, Event, Model, Position, Work, WorkReport, WorkReports};

/// The shipped budget of an entry without commands, in rows.
const ROWS: u64 = 1024;
/// The shipped budget for fan-out at most, in units.
const FANOUT_UNITS: u64 = 4 * 32_768;
/// Fewer messages and commands than this cannot spend a shipped budget.
const MANY: u64 = ROWS / 8;
/// The work of which each position takes a row. Other work can cover a whole run with one.
const COUNTED: [Work; 11] = {
    use Work::*;
    [Delays, Expiry, Retention, Leases, Backoffs, QueueTimers, Sessions, Redrive, Deletion, Dependents, JobChange]
};

impl Model {
    /// Whether a command or a limit has left work that the next entry must continue. Overdue timers do not count.
    pub fn has_unfinished_work(&self) -> bool {
        !self.unfinished.is_empty()
            || self.is_ending_accounts
            || !self.marks.is_empty()
            || self.bindings.values().any(|it| it.is_orphan())
    }

    /// Whether the last entry has stopped or resumed any work, including work on data that the model does not have.
    pub fn may_have_unfinished_work(&self) -> bool {
        *self.last_reports != WorkReports::default()
    }

    /// How reports name a destination or a consumer. A restore does not change it.
    pub(crate) fn log_of(&self, id: Id) -> u64 {
        self.id_base.strip(id).0
    }

    /// The time of a deadline in a [`Position`].
    pub(super) fn time_of(&self, deadline: Deadline) -> i128 {
        i128::from(self.now.elapsed.0) + i128::from(deadline.remaining_ms(self.now))
    }

    fn take_stop(&mut self, work: Work, log: u64, condition: impl Fn(Position) -> bool) -> Option<Position> {
        let own = &self.entry.work;
        let applies = |it: &&WorkReport| (it.step, it.work, it.log) == (own.step, work, log) && condition(it.position);
        let position = own.reports.stopped.iter().find(applies)?.position;
        self.entry.work.is_behind = true;
        if !self.entry.events.iter().any(|event| matches!(event, Event::Stopped { work: it } if *it == work)) {
            self.emit(Event::Stopped { work });
        }
        Some(position)
    }

    /// Where the current step stops some work, if it does.
    pub(super) fn stop_of(&mut self, work: Work, log: u64) -> Option<Position> {
        self.take_stop(work, log, |_| true)
    }

    /// Whether the current step stops some work exactly at `position`.
    pub(super) fn stops_at(&mut self, work: Work, log: u64, position: Position) -> bool {
        self.take_stop(work, log, |stop| stop == position).is_some()
    }

    /// Whether the current step does the item at `position`. Otherwise it is left for later.
    pub(super) fn reaches(&mut self, work: Work, log: u64, position: Position) -> bool {
        let is_reached = self.take_stop(work, log, |stop| stop <= position).is_none();
        self.entry.work.has_progressed |= is_reached;
        if is_reached && COUNTED.contains(&work) {
            self.entry.work.items.insert((work, self.entry.work.namespace, log, position));
        }
        is_reached
    }

    /// Like [`Self::reaches`], for the timer of a message, which can also fire in the turn of its namespace.
    pub(super) fn reaches_timer(&mut self, work: Work, namespace: NamespaceId, position: Position) -> bool {
        let own = &mut self.entry.work;
        if !own.reports.resumed.contains(&WorkReport { step: own.step, work, log: namespace.0.into(), position }) {
            return self.reaches(work, 0, position);
        }
        own.has_progressed = true;
        own.items.insert((work, Some(namespace), 0, position));
        true
    }

    /// Whether the entry routes a message. Otherwise its sender must repeat it. `turn` has its namespace, and whether it is an
    /// occurrence of a schedule: those have a turn of their own.
    pub(super) fn admits_fanout(&mut self, turn: (NamespaceId, bool), number: u64) -> bool {
        self.entry.work.has_progressed = true;
        if self.stops_at(Work::Fanout, 0, (0, number, 0)) {
            let had_turn = self.entry.work.senders.iter().any(|(sender, _)| *sender == turn);
            self.require(had_turn, "every namespace has a turn");
            return false;
        }
        self.entry.work.senders.insert((turn, Some(self.entry.work.step)));
        true
    }

    /// Notes what the budget of an entry with `commands` commands can be spent on.
    pub(super) fn start_work(&mut self, commands: u64) {
        let held = self
            .destinations
            .values()
            .map(|it| it.messages.count() + it.inbox.retained.count() + it.queue.results().count() as u64);
        self.entry.work.stored = held.sum::<u64>() + self.scheduled.count() + self.keys.count() + self.remains.count();
        self.entry.work.stored += self.nodes.values().map(|node| node.rows()).sum::<u64>()
            + self.bindings.count()
            + self.exchanges.count()
            + self.cancelled_jobs.count()
            + self.dead_letters.count()
            + self.parked_letters.count()
            + self.held_copies.count();
        self.entry.work.commands = commands;
    }

    /// Whether the entry has done at most its budget, and for each turn an eighth of it or one item.
    fn is_within_budget(&self) -> bool {
        let own = &self.entry.work;
        let fits = |items: usize, budget: u64, turns: usize| items as u64 <= budget + turns as u64 * budget.div_ceil(8);
        let turns = BTreeSet::from_iter(own.items.iter().map(|(work, namespace, ..)| (work, namespace)));
        let sends = own.senders.iter().filter(|(_, step)| step.is_some());
        let senders = BTreeSet::from_iter(sends.clone().map(|(turn, _)| turn));
        fits(own.items.len(), self.work_limit.unwrap_or(u64::MAX).min(ROWS + own.commands), turns.len())
            && fits(sends.count(), self.fanout_limit.unwrap_or(FANOUT_UNITS), senders.len())
    }

    /// Like [`Self::reaches`], for an offset or a message of a destination.
    pub(super) fn reaches_in(&mut self, work: Work, id: Id, number: u64) -> bool {
        self.reaches(work, self.log_of(id), (0, number, 0))
    }

    /// Replaces what is left of some work.
    pub(super) fn leave(&mut self, work: Work, log: u64, rest: Option<Rest>) {
        match rest {
            Some(rest) => self.unfinished.put((work, log), rest),
            None => _ = self.unfinished.take(&(work, log)),
        }
    }

    /// Leaves the work on a destination from where the current step stops it, if it does.
    pub(super) fn leave_from_stop(&mut self, work: Work, id: Id) {
        let stop = self.stop_of(work, self.log_of(id));
        self.leave(work, self.log_of(id), stop.map(|(_, from, _)| Rest::From(from)));
    }

    pub(super) fn require(&mut self, condition: bool, rule: &'static str) {
        self.entry.work.broken_rule = self.entry.work.broken_rule.or((!condition).then_some(rule));
    }

    /// Continues the unfinished work that the state machine has resumed, in its order.
    pub(super) fn resume_work(&mut self) {
        let mut resumed = self.entry.work.reports.resumed.clone();
        resumed.retain(|it| !matches!(it.work, Work::DelayedSweep | Work::Delays | Work::Expiry | Work::Backoffs));
        resumed.retain(|it| it.work != Work::HeldCopies || it.step == 0);
        self.entry.work.is_behind = !self.unfinished.is_empty();
        self.require(self.unfinished.is_empty() || !resumed.is_empty(), "every entry resumes unfinished work");
        for WorkReport { work, log, .. } in resumed {
            let id = self.id_base.apply(Id(log));
            match (work, self.unfinished.take(&(work, log))) {
                (_, None) => self.require(work == Work::Cleanup, "only unfinished work is resumed"),
                (Work::Review, _) => _ = self.entry.to_review.insert(id),
                (Work::DeletedLetters, _) => self.discard_letters(id),
                (Work::DeletedParkedLetters, _) => self.discard_parked(id),
                (Work::CancelledJobs, _) => self.discard_all_cancelled(id),
                (Work::HeldCopies, Some(Rest::From(from))) => self.release_held(id, from),
                (Work::DeletedHeldCopies, _) => self.discard_held(id),
                (Work::Release, _) => self.release_remains(id),
                (_, Some(Rest::Cancellation(rest))) => _ = self.drop_scheduled(rest),
                (_, Some(Rest::After(roles, after))) => self.apply_quotas(roles, after),
                _ if !self.destinations.contains_key(&id) => {}
                (Work::RetentionTime, Some(Rest::From(from))) => self.apply_retention_time(id, Offset(from)),
                (_, Some(Rest::From(from))) => self.apply_retry_policy_from(id, from),
                (_, Some(Rest::Offsets(offsets))) => self.retry_now(id, offsets),
                (_, Some(Rest::All)) => self.apply_inbox_limits(id),
            }
        }
    }

    /// Whether a queue stops leasing at `offset`. It then tries again in a later entry.
    pub(super) fn withholds(&mut self, id: Id, offset: Offset) -> bool {
        let is_stopped = self.stops_at(Work::Leasing, self.log_of(id), (0, offset.0, 0));
        if is_stopped || self.entry.work.is_behind {
            let of = &self.destinations[&id];
            let is_due = of.age_deadlines().iter().any(|(_, at)| *at <= self.now.elapsed)
                || of.messages[&offset].expires().is_some_and(|deadline| deadline.is_due(self.now));
            self.require(is_stopped || !is_due, "an expired message is not leased");
            self.require(is_due || !is_stopped, "a queue stops leasing only for an expired message");
        }
        if is_stopped {
            self.leave(Work::Review, self.log_of(id), Some(Rest::All));
        }
        is_stopped
    }

    /// Checks the reports of the entry as a whole. Work on data that the model does not have shows as another position.
    pub(super) fn check_progress(&mut self) {
        let own = &self.entry.work;
        let has_stopped = !own.reports.stopped.is_empty();
        let is_cleaning = own.reports.stopped.iter().any(|it| it.work == Work::Cleanup);
        let has_progressed = own.has_progressed || is_cleaning || own.reports != *self.last_reports;
        let may_stop =
            self.work_limit.or(self.fanout_limit).is_some() || own.stored + own.commands >= MANY || is_cleaning;
        self.require(!has_stopped || may_stop, "work stops only under a small budget");
        self.require(self.is_within_budget(), "an entry stays within its budget");
        self.require(!has_stopped || has_progressed, "every entry makes progress");
        self.last_reports = std::mem::take(&mut self.entry.work.reports).into();
    }
}
