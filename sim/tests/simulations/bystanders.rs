//! Checks that a faulty user of a shared exchange, topic, delay queue or worker does not block another application's jobs.
//! The combinations in `Neighbour::KNOWN_FAILURES` must still fail.

use restante_sim::cluster::Cluster;
use restante_sim::history::{Action, Observation};
use restante_sim::plan::{Neighbour, Plan};
use restante_sim::run::run;
use restante_sim::trace::TraceOutput;

use crate::support::{deliveries, passes};

/// The plans of generated seeds that have `neighbour`.
fn plans_with(neighbour: Neighbour) -> impl Iterator<Item = Plan> {
    (0..10_000).map(Plan::from_seed_with_known_failures).filter(move |plan| plan.neighbour == Some(neighbour))
}

#[test]
fn application_finishes_its_jobs_beside_a_neighbour() {
    for neighbour in Neighbour::all().filter(|it| !Neighbour::KNOWN_FAILURES.contains(it)) {
        let plan = plans_with(neighbour).next().expect("seeds generate every neighbour");
        let history = passes(&plan.to_string()).history;
        assert!(deliveries(&history).count() > 6, "{neighbour}: the application had no jobs");
        // A neighbour whose queue or subscription was rejected would be harmless.
        let mut operations = Vec::new();
        for entry in &history.entries {
            match &entry.observation {
                Observation::Called(call) if matches!(call.action, Action::Operate(_)) => operations.push(call.id),
                Observation::Returned(id, Err(failure)) if operations.contains(id) => {
                    panic!("{neighbour}: {id} {failure}")
                }
                _ => {}
            }
        }
    }
}

/// Once a neighbour is harmless, this fails until it is removed from the known failures, so that seeds generate it.
#[test]
fn generated_seeds_find_the_known_failures() {
    for &neighbour in Neighbour::KNOWN_FAILURES {
        let is_found = |plan: Plan| {
            let verdict = run(&plan, &Cluster, TraceOutput::Discard).verdict;
            format!("{verdict:?}").contains("a neighbour holds up an application")
        };
        assert!(plans_with(neighbour).take(8).any(is_found), "`neighbour {neighbour}` no longer fails");
    }
}
