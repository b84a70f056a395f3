//! The checkers of schedules, outages and jobs reject a passing history once it is corrupted.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use restante_model::Cause;
use restante_proto::Timestamp;
use restante_proto::job::schedule::ScheduleStep;
use restante_proto::request::command::Command;
use restante_proto::request::query::Query;
use restante_proto::wire::frame;
use restante_sim::checkers::check;
use restante_sim::history::{Action, Applied, Health, History, Observation, Reply};
use restante_sim::plan::Plan;

use crate::support::passes;

const PLAN: &str = "clients 2\ntick 5ms\nduration 8s\noperations 160\nprotocols library native\n\
                    features queues topics jobs schedules slow-consumers\nat 3s for 3s power-cut\n";

/// A seed emphasizes some operations, so it takes a few to have them all.
static RUNS: LazyLock<Vec<(Plan, History)>> = LazyLock::new(|| {
    let texts = (0..4).map(|seed| format!("seed {seed}\n{PLAN}"));
    texts.map(|text| (text.parse().expect("a plan"), passes(&text).history)).collect()
});

#[track_caller]
fn rejects(rule: &str, corrupt: impl Fn(&mut History)) {
    let is_rejected = RUNS.iter().any(|(plan, history)| {
        let mut history = history.clone();
        corrupt(&mut history);
        check(&history, plan).iter().any(|it| it.text.starts_with(rule))
    });
    assert!(is_rejected, "no checker reports that {rule}");
}

fn change_entries(history: &mut History, change: impl Fn(&mut Applied)) {
    for entry in &mut history.ledger {
        let mut changed = Applied { steps: entry.steps.clone(), state: entry.state.clone(), ..**entry };
        change(&mut changed);
        *entry = Arc::new(changed);
    }
}

fn change_steps(history: &mut History, change: impl Fn(&mut ScheduleStep)) {
    change_entries(history, |entry| {
        for cause in entry.steps.iter_mut().map(|step| &mut step.cause) {
            if let Cause::Command(applied) = cause
                && let Command::AdvanceSchedule(mut step) = applied.command().0
            {
                change(&mut step);
                applied.payload = frame::encode(&Command::AdvanceSchedule(step));
            }
        }
    });
}

#[test]
fn step_has_exactly_the_occurrences_that_are_due() {
    rejects("a step skips or invents", |history| change_steps(history, |step| _ = step.occurrences.pop()));
    rejects("a step skips or invents", |history| change_steps(history, |step| step.next = Some(Timestamp::MAX)));
    rejects("a step is for a revision", |history| change_steps(history, |step| step.revision = u64::MAX));
    rejects("a step leaves out an occurrence", |history| {
        change_steps(history, |step| {
            if step.missed.is_none() && step.occurrences.len() == 1 {
                step.missed = step.occurrences.pop().map(|instant| (1, instant));
            }
        });
    });
}

#[test]
fn occurrence_is_sent_once_and_on_time() {
    rejects("an occurrence was sent twice", |history| change_entries(history, |it| it.steps.extend(it.steps.clone())));
    rejects("an occurrence was sent early", |history| {
        change_entries(history, |it| it.at = it.at.saturating_sub(Duration::from_secs(1)));
    });
    rejects("nothing explains the wait for an occurrence", |history| history.health = Health::default());
}

#[test]
fn leases_are_extended_exactly_after_outages() {
    let flag_all =
        |history: &mut History, flag| change_entries(history, |it| it.follows_outage = it.follows_outage.map(|_| flag));
    rejects("leases were not extended after an election", |history| flag_all(history, false));
    rejects("leases were not extended after a stall", |history| {
        history.terms.clear();
        flag_all(history, false);
    });
    rejects("leases were extended without an outage", |history| {
        history.health = Health::default();
        flag_all(history, true);
    });
}

#[test]
fn query_waits_for_the_end_of_its_job() {
    rejects("a long poll returned early", |history| {
        history.health = Health::default();
        for entry in &mut history.entries {
            if let Observation::Called(call) = &mut entry.observation
                && let Action::Query { query: Query::Job { .. }, wait_ms } = &mut call.action
            {
                *wait_ms += 5000;
            }
        }
    });
    rejects("nothing explains the wait for the end of a job", |history| {
        history.health = Health::default();
        history.entries.retain(|entry| !matches!(entry.observation, Observation::Returned(_, Ok(Reply::Answer(..)))));
    });
}
