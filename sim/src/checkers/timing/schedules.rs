//! Schedules: the leader's steps send each occurrence once, none early, and leave out only what the policy says. Those of
//! a namespace stay within its rate.
//!
//! The model applies whatever step is in the log. These checks compute the occurrences by arithmetic, without the
//! product's calendar, so the workload draws its cron expressions from [`CRONS`].

use std::collections::BTreeMap;
use std::iter::successors;
use std::ops::Range;
use std::time::Duration;

use restante_model::{Cause, Event, Model, Occurrence};
use restante_proto::job::schedule::{MissedPolicy, SCHEDULE_TIME, ScheduleStep, Timing};
use restante_proto::limits::{MISSED_COUNTED_MAX, STEP_OCCURRENCES_MAX};
use restante_proto::request::command::{Command, decode_content};
use restante_proto::{Id, NamespaceId, Origin, Timestamp};
use serde_json::Value;

use super::tolerance::Tolerance;
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::log::Logged;
use crate::checkers::security::authorized::utc;
use crate::guarantee::Guarantee;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Valid cron expressions, each with its zone and its occurrences. A run starts at midnight in UTC, and none of these zones
/// changes its clocks.
pub(crate) const CRONS: [(&str, &str, Occurrences); 6] = [
    ("* * * * * *", "UTC", Occurrences::every(1000)),
    ("1-59/3 * * * * *", "Etc/GMT+5", Occurrences { first: 1000, ..Occurrences::every(3000) }),
    ("*/2 * 9 * * *", "Asia/Tokyo", Occurrences { period: DAY, first: 0, length: HOUR, step: 2000 }),
    ("3-12 30 5 * * *", "Asia/Kolkata", Occurrences { period: DAY, first: 3000, length: 10_000, step: 1000 }),
    ("0 12 * * *", "Asia/Kathmandu", Occurrences { first: 6 * HOUR + 15 * MINUTE, ..Occurrences::every(DAY) }),
    ("0 * * * *", "Asia/Kolkata", Occurrences { first: 30 * MINUTE, ..Occurrences::every(HOUR) }),
];

/// Instants that repeat in every `period` since the Unix epoch: from `first` on, one per `step` for less than `length`. All
/// are in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Occurrences {
    period: u64,
    first: u64,
    length: u64,
    step: u64,
}

impl Occurrences {
    const fn every(period: u64) -> Self {
        Self { period, first: 0, length: period, step: period }
    }

    /// Those of `timing`, or `None` if it is invalid.
    pub fn of(timing: &Timing) -> Option<Self> {
        match timing {
            Timing::Interval { every_ms } => (*every_ms > 0).then_some(Self::every(*every_ms)),
            Timing::Cron { expression, zone } => {
                CRONS.iter().find(|it| (it.0, it.1) == (expression.as_str(), zone.as_str())).map(|it| it.2)
            }
        }
    }

    /// Whether any may fall into a run.
    pub fn are_frequent(self) -> bool {
        self.step < HOUR
    }

    fn next(self, after: Timestamp) -> Timestamp {
        let since_first = (after.0 + 1).saturating_sub(self.first);
        let start = since_first / self.period * self.period;
        let within = since_first % self.period;
        let within = Some(within.next_multiple_of(self.step)).filter(|it| *it < self.length);
        Timestamp(self.first + start + within.unwrap_or(self.period))
    }

    fn after(self, instant: Timestamp) -> impl Iterator<Item = Timestamp> {
        successors(Some(self.next(instant)), move |last| Some(self.next(*last)))
    }
}

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut latest = BTreeMap::new();
    let early_ms = Tolerance::of(audit.plan).early_ms;
    let mut buckets = BTreeMap::new();
    for logged in &audit.log.commands {
        let Command::AdvanceSchedule(step) = &logged.command else { continue };
        check_step(audit, logged, step)?;
        check_rate(audit, logged, step, &mut buckets)?;
        // The copies of one publish have the same id.
        let sent = BTreeMap::from_iter(logged.step.events.iter().filter_map(|event| {
            let Event::Stored { stored, .. } = event else { return None };
            let (headers, _) = decode_content(&stored.message.content).ok()?;
            let (_, time) = headers.into_iter().find(|(name, _)| name == SCHEDULE_TIME)?;
            Some((stored.message.id, time.parse::<Timestamp>().ok()?))
        }));
        // Making room can move an older message to a dead-letter queue.
        for instant in sent.into_values().filter(|instant| step.occurrences.contains(instant)) {
            ensure(latest.insert(step.schedule, instant) < Some(instant), || {
                logged.violation(Guarantee::Deduplicated, "an occurrence was sent twice or out of order")
            })?;
            ensure(instant.0 <= utc(logged.at).saturating_add(early_ms), || {
                logged.violation(Guarantee::OnTime, "an occurrence was sent early")
            })?;
        }
    }
    Ok(())
}

/// The rate quotas that the namespace of a schedule has had while the leader may have computed `step`.
fn rates(audit: &Audit<'_>, logged: &Logged<'_>, step: &ScheduleStep) -> Vec<Option<u64>> {
    let mut rates = Vec::from_iter(audit.states(0..=logged.state - 1).filter_map(|state| {
        let stored = state.schedules.get(&step.schedule).filter(|it| it.revision == step.revision)?;
        Some(state.namespaces.get(&stored.owner.namespace).and_then(|it| it.quotas.messages_per_second))
    }));
    rates.dedup();
    rates
}

/// For each leader and namespace: the rate, the occurrences that exceed it, and when they did in elapsed time.
type Buckets = BTreeMap<(Origin, NamespaceId), (u64, f64, u64)>;

fn check_rate(audit: &Audit<'_>, logged: &Logged<'_>, step: &ScheduleStep, buckets: &mut Buckets) -> Checked {
    let rates = rates(audit, logged, step);
    let now = audit.state(logged.state).now.elapsed.0;
    for event in &logged.step.events {
        let (Event::Occurred { namespace, outcome: Occurrence::Sent(_), .. }, Cause::Command(call)) =
            (event, &logged.step.cause)
        else {
            continue;
        };
        let before = buckets.remove(&(call.origin, *namespace));
        let [Some(rate)] = rates[..] else { continue };
        let (_, excess, since) = before.filter(|it| it.0 == rate).unwrap_or_default();
        let excess = 1.0 + (excess - rate as f64 * now.saturating_sub(since) as f64 / 1000.0).max(0.0);
        buckets.insert((call.origin, *namespace), (rate, excess, now));
        // A round has at most a second's worth, rounded up. If it reaches the log late, the next can follow at once.
        ensure(excess <= 2.0 * (rate as f64 + 1.0), || {
            logged.violation(Guarantee::Bounded, "the schedules of a namespace exceed its rate")
        })?;
    }
    Ok(())
}

/// Compares a step with the schedule from which it was computed.
fn check_step(audit: &Audit<'_>, logged: &Logged<'_>, step: &ScheduleStep) -> Checked {
    let require = |holds, guarantee, rule: &str| ensure(holds, || logged.violation(guarantee, rule));
    let sources = audit.states(0..=logged.state - 1).filter_map(|state| {
        Some((state, state.schedules.get(&step.schedule).filter(|it| it.revision == step.revision)?))
    });
    let Some((state, stored)) = sources.last() else {
        return require(false, Guarantee::Honest, "a step is for a revision that its schedule never had");
    };
    let schedule = &stored.schedule;
    let handled = stored.status.handled_up_to;
    let Some(occurrences) = Occurrences::of(&schedule.timing) else {
        return require(false, Guarantee::Honest, "a schedule has an invalid timing");
    };

    let (count, last_missed) = step.missed.unwrap_or((0, handled));
    let missed = occurrences.after(handled).take_while(|instant| *instant <= last_missed).count() as u64;
    let counted = if let Timing::Cron { .. } = schedule.timing { missed.min(MISSED_COUNTED_MAX) } else { missed };
    let sent = step.occurrences.iter().copied();
    let is_complete = count == counted && sent.eq(occurrences.after(last_missed).take(step.occurrences.len()));
    require(is_complete, Guarantee::Durable, "a step skips or invents an occurrence")?;

    // The leader read its clock between these two instants.
    let newest = step.occurrences.last().copied().unwrap_or(Timestamp(0));
    let earliest = newest.0.max(state.now.utc.0.saturating_sub(audit.clock_error_ms));
    let latest = audit.state(logged.state).now.utc.0.saturating_add(audit.clock_error_ms);
    let is_missed = |instant: &Timestamp, now: u64| now.saturating_sub(instant.0) > schedule.missed_after_ms;
    let may_leave_out = match schedule.missed {
        MissedPolicy::All => false,
        MissedPolicy::Skip => is_missed(&last_missed, latest),
        MissedPolicy::Latest => step.occurrences.first().is_some_and(|first| is_missed(first, latest)),
    };
    require(
        step.missed.is_none() || may_leave_out,
        Guarantee::Durable,
        "a step leaves out an occurrence against the policy",
    )?;
    let late = step.occurrences.iter().filter(|instant| is_missed(instant, earliest)).count();
    let late_max = match schedule.missed {
        MissedPolicy::All => STEP_OCCURRENCES_MAX,
        MissedPolicy::Skip => 0,
        MissedPolicy::Latest => 1,
    };
    require(late <= late_max, Guarantee::OnTime, "a step sends a missed occurrence against the policy")?;
    // If the next occurrence is due already, the step names the current time instead.
    let next = occurrences.next(newest.max(last_missed));
    let may_be_cut = step.occurrences.len() == STEP_OCCURRENCES_MAX
        || (!step.occurrences.is_empty() && rates(audit, logged, step).iter().any(Option::is_some));
    let is_due_in_time = step.next.is_some_and(|due| due == next || (may_be_cut && (next.0..=latest).contains(&due.0)));
    require(is_due_in_time, Guarantee::Durable, "a step skips or invents an occurrence")?;
    let is_finished = may_be_cut || next.0 > earliest;
    require(is_finished, Guarantee::OnTime, "a step omits an occurrence that is due")
}

/// The periods of more than a round trip in which a schedule was due for its next step. A rate quota explains a wait
/// for as long as the namespace handles an occurrence in each of its intervals.
pub(in crate::checkers) fn overdue(audit: &Audit<'_>) -> Vec<Range<Duration>> {
    let due_of = |state: &Model, id: &Id| state.schedules.get(id).and_then(|it| Some((it.revision, it.due?)));
    let mut waiting = BTreeMap::new();
    let mut throttled_until = BTreeMap::new();
    let mut periods = Vec::new();
    for entry in &audit.history.ledger {
        for event in entry.steps.iter().flat_map(|step| &step.events) {
            if let Event::Occurred { namespace, .. } = event
                && let Some(rate) = entry.state.namespaces.get(namespace).and_then(|it| it.quotas.messages_per_second)
            {
                throttled_until.insert(*namespace, entry.at + Duration::from_millis(1000_u64.div_ceil(rate)));
            }
        }
        let ended = waiting.extract_if(.., |id, (due, _)| due_of(&entry.state, id) != Some(*due));
        periods.extend(ended.map(|(_, (_, since))| since..entry.at));
        for (id, due) in entry.state.schedules.keys().filter_map(|id| Some((id, due_of(&entry.state, id)?))) {
            let left_ms = due.1.0.saturating_sub(entry.state.now.utc.0).saturating_add(audit.clock_error_ms);
            let (_, since) = waiting.entry(*id).or_insert((due, entry.at + Duration::from_millis(left_ms)));
            let until = throttled_until.get(&entry.state.schedules[id].owner.namespace);
            *since = until.copied().unwrap_or_default().max(*since);
        }
    }
    periods.extend(waiting.into_values().map(|(_, since)| since..audit.end.at));
    periods.retain(|during| during.start + audit.round_trip < during.end);
    periods
}

/// Checks the next occurrences that a server has added to the JSON of a schedule, and removes them.
pub(in crate::checkers) fn take_next(audit: &Audit<'_>, record: &Record<'_>, info: &mut Value) -> Checked {
    let next: Vec<Timestamp> =
        serde_json::from_value(std::mem::replace(&mut info["next"], Value::Array(Vec::new()))).unwrap_or_default();
    let timing = serde_json::from_value(info["schedule"]["timing"].clone()).ok();
    let handled = info["status"]["handled_up_to"].as_u64().unwrap_or(0);
    let is_right = match timing.as_ref().and_then(Occurrences::of).filter(|_| info["status"]["paused"] == false) {
        None => next.is_empty(),
        Some(occurrences) => next.first().is_some_and(|first| {
            let now = [
                utc(record.start.at).saturating_sub(audit.clock_error_ms),
                utc(record.end.at).saturating_add(audit.clock_error_ms),
            ];
            let [earliest, latest] = now.map(|now| occurrences.next(Timestamp(now.max(handled))));
            (earliest..=latest).contains(first)
                && occurrences.after(Timestamp(first.0 - 1)).take(next.len()).eq(next.iter().copied())
        }),
    };
    ensure(is_right, || {
        record
            .violation(Guarantee::OnTime, "a schedule shows the wrong next occurrences")
            .answers(format!("{timing:?}"), format!("{next:?}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::EPOCH_MS;

    #[test]
    fn occurrences_repeat_within_their_window() {
        let seconds = |cron: usize, after: u64| {
            let instants = CRONS[cron].2.after(Timestamp(EPOCH_MS + after * 1000));
            Vec::from_iter(instants.take(3).map(|instant| (instant.0 - EPOCH_MS) / 1000))
        };
        assert_eq!(seconds(1, 1), [4, 7, 10]);
        assert_eq!(seconds(2, 3595), [3596, 3598, 86_400]);
        assert_eq!(seconds(3, 11), [12, 86_403, 86_404]);
        assert_eq!(seconds(5, 0), [1800, 5400, 9000]);
    }
}
