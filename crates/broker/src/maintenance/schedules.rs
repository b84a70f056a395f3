//! Makes the leader propose the occurrences of schedules that are due.
//!
//! It proposes one round of steps at a time. A round has one [`WorkBudget`], which the namespaces with due schedules share
//! equally. The schedules of a namespace have its rate quota to themselves, so no send can make an occurrence wait for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use restante_calendar::{Calendar, Due};
use restante_proto::job::schedule::ScheduleStep;
use restante_proto::monitoring::health::Impairment;
use restante_proto::request::command::Command;
use restante_proto::{NamespaceId, Stamp, Time, Timestamp};
use restante_runtime as runtime;
use restante_state::{DueSchedule, StateMachine, WorkBudget, WorkLimits};

use crate::metrics::limits::Limit;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// What an occurrence, or a step without one, counts against the budget of a round. `apply` bounds its fan-out.
const OCCURRENCE_UNITS: u64 = 2 * WorkBudget::ROW;
/// Maximum number of steps in a round.
const ROUND_STEPS_MAX: usize = (WorkBudget::STEP / OCCURRENCE_UNITS) as usize;
/// A namespace may propose this many steps more than the last entry had room for.
const SPARE_STEPS: usize = 4;
/// The pause after a round that has left work to the next.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// A namespace's [`Pace`] is forgotten after this many milliseconds without a due schedule, when its bucket is full.
const PACE_IDLE_MS: u64 = 5000;
/// A schedule that this server cannot evaluate is due again after this many milliseconds, when another one may lead.
const UNKNOWN_TIMING_RETRY_MS: u64 = 60_000;

/// Proposes steps whenever this server leads. Runs until the task is aborted.
pub(crate) async fn run_schedules(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let interval = (replica.settings.heartbeat / 2).max(Duration::from_millis(5));
    let mut planner = Planner::default();
    let mut last_batch = 0;
    let mut is_busy = false;
    loop {
        runtime::sleep(if std::mem::take(&mut is_busy) { BUSY_PAUSE } else { interval }).await;
        let Some(now) = replica.leader_time() else { continue };
        // A state machine that has halted may have applied only part of a step.
        if replica.store.has_halted() {
            continue;
        }
        // Like any other send, an occurrence must not take the disk's reserve.
        if replica.verdict().has(Impairment::DiskStalled) || replica.rejects_sends() {
            continue;
        }
        let round = planner.plan(&replica.store.state_machine.lock(), now);
        for namespace in &round.throttled {
            replica.metrics.limits.hit_in(Limit::NamespaceRate, Some(*namespace));
        }
        let commands = Vec::from_iter(round.steps.values().flatten().cloned().map(Command::AdvanceSchedule));
        if !commands.is_empty() {
            registry.propose_all_unless_pending(&mut last_batch, &commands);
            registry.batch_applied(last_batch).await;
            is_busy = planner.settle(&replica.store.state_machine.lock(), &round) || round.is_full;
        }
    }
}

/// The steps that are proposed together.
#[derive(Debug, Default)]
struct Round {
    steps: BTreeMap<NamespaceId, Vec<ScheduleStep>>,
    /// Whether due schedules were left out for another reason than a rate quota.
    is_full: bool,
    /// The namespaces whose rate quota holds schedules back.
    throttled: Vec<NamespaceId>,
}

/// How fast the schedules of one namespace may proceed.
#[derive(Debug)]
struct Pace {
    /// The occurrences that are missing from a full bucket, which holds those of one second.
    taken: f64,
    updated: Time,
    /// Maximum number of steps in a round. It follows what an entry applies, so that few steps are logged in vain.
    window: usize,
}

impl Pace {
    fn new(now: Time) -> Self {
        Self { taken: 0.0, updated: now, window: ROUND_STEPS_MAX }
    }

    /// How many occurrences a quota of `rate` per second allows at `now`. It is rounded up, or schedules that need exactly
    /// the rate would fall behind by part of a polling interval each second.
    fn allowance(&mut self, rate: Option<u64>, now: Time) -> usize {
        let seconds = now.0.saturating_sub(self.updated.0) as f64 / 1000.0;
        // What was taken under a higher quota leaves no debt.
        self.taken = rate.map_or(0.0, |rate| (self.taken.min(rate as f64 + 1.0) - rate as f64 * seconds).max(0.0));
        self.updated = now;
        rate.map_or(usize::MAX, |rate| (rate as f64 - self.taken).ceil() as usize)
    }
}

/// Chooses the steps of each round. It keeps nothing that a new leader would need.
#[derive(Debug, Default)]
struct Planner {
    paces: BTreeMap<NamespaceId, Pace>,
    /// The next round starts after this namespace.
    last: Option<NamespaceId>,
}

impl Planner {
    fn plan(&mut self, state: &StateMachine, now: Stamp) -> Round {
        if state.paused_at().is_some() {
            return Round::default();
        }
        self.paces.retain(|_, pace| now.elapsed.0.abs_diff(pace.updated.0) < PACE_IDLE_MS);
        let mut namespaces = Vec::from_iter(state.namespaces_with_due_schedules(now.utc));
        let served = namespaces.partition_point(|namespace| Some(*namespace) <= self.last);
        namespaces.rotate_left(served);
        let mut round = Round::default();
        let mut budget = WorkLimits::default().budget();
        for (index, &namespace) in namespaces.iter().enumerate() {
            if budget.is_spent() {
                round.is_full = true;
                break;
            }
            let mut share = WorkLimits::capped_at(budget.left() / (namespaces.len() - index) as u64).budget();
            let rate = state.namespace(namespace).and_then(|(_, quotas)| quotas.messages_per_second);
            let pace = self.paces.entry(namespace).or_insert(Pace::new(now.elapsed));
            let mut allowance = pace.allowance(rate, now.elapsed);
            for (count, schedule) in state.due_schedules(namespace, now.utc).enumerate() {
                if allowance == 0 {
                    round.throttled.push(namespace);
                    break;
                }
                if share.is_spent() || count == pace.window {
                    round.is_full = true;
                    break;
                }
                let step = next_step(&schedule, now.utc, allowance, &mut share);
                allowance -= step.occurrences.len();
                round.steps.entry(namespace).or_default().push(step);
            }
            budget.spend(share.spent());
            self.last = Some(namespace);
        }
        round
    }

    /// Charges the namespaces for what an applied round has handled, so a blocked schedule takes nothing from the others.
    /// Returns whether the next round can continue at once with occurrences for which this one had no room.
    fn settle(&mut self, state: &StateMachine, round: &Round) -> bool {
        let mut can_continue = false;
        for (namespace, steps) in &round.steps {
            let Some(pace) = self.paces.get_mut(namespace) else { continue };
            let mut deferred = 0;
            let mut has_progress = false;
            let mut has_refund = false;
            for ScheduleStep { schedule, occurrences, .. } in steps {
                let status = state.schedule_status(*schedule);
                let handled = occurrences.partition_point(|at| status.is_none_or(|it| *at <= it.handled_up_to));
                let is_blocked = status.is_some_and(|it| it.blocked.is_some());
                pace.taken += handled as f64;
                deferred += usize::from(handled < occurrences.len() && !is_blocked);
                has_progress = has_progress || handled > 0;
                has_refund = has_refund || is_blocked;
            }
            pace.window =
                if deferred > 0 { steps.len() - deferred + SPARE_STEPS } else { ROUND_STEPS_MAX.min(2 * pace.window) };
            can_continue |= (deferred > 0 && has_progress) || (has_refund && round.throttled.contains(namespace));
        }
        can_continue
    }
}

/// Computes a step with at most `allowance` occurrences.
fn next_step(schedule: &DueSchedule, now: Timestamp, allowance: usize, budget: &mut WorkBudget) -> ScheduleStep {
    let Due { missed, mut occurrences, next } = match Calendar::new(&schedule.timing) {
        Ok(calendar) => {
            let due = calendar.due(schedule.handled_up_to, now, schedule.missed, schedule.missed_after_ms);
            budget.spend(calendar.work());
            due
        }
        Err(error) => {
            tracing::error!(schedule = %schedule.name, %error, "this server cannot evaluate a schedule; upgrade it");
            Due { next: Some(now.plus_ms(UNKNOWN_TIMING_RETRY_MS)), ..Due::default() }
        }
    };
    // A schedule with a backlog queues up behind the others that are due.
    let next = occurrences.get(allowance).copied().or(next).map(|next| next.max(now));
    occurrences.truncate(allowance);
    budget.spend(OCCURRENCE_UNITS * occurrences.len().max(1) as u64);
    ScheduleStep { schedule: schedule.id, revision: schedule.revision, missed, occurrences, next }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_get_their_whole_rate_and_no_more() {
        for rate in [1, 10, 1000] {
            let mut pace = Pace::new(Time(0));
            let mut sent = 0;
            for now in (0..=530_000).step_by(53) {
                let allowed = pace.allowance(Some(rate), Time(now));
                pace.taken += allowed as f64;
                sent += allowed as u64;
            }
            assert!(sent.abs_diff(531 * rate) <= 1, "{sent} at {rate} per second");
        }
    }
}
