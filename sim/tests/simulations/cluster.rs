//! Restante's servers and clients in the simulated world: named faults, and every plan that once failed. Seeds are in
//! `suite` and `fresh`.

use std::path::{Path, PathBuf};

use restante_sim::cluster::Cluster;
use restante_sim::history::What;
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::search::{all, all_cores};
use restante_sim::trace::Lines;

fn passes(plan: &Plan) -> Outcome {
    let outcome = run(plan, &Cluster, Lines::Discard);
    assert_eq!(outcome.verdict, Verdict::Passed, "with the plan\n{plan}");
    outcome
}

/// With three servers of which nobody knows yet which one will lead, a fault of the leader is one of each in turn.
fn in_turn(fault: &str) {
    for (turn, server) in ["a", "b", "c"].into_iter().enumerate() {
        let rest = ["a b", "b c", "a c"].into_iter().find(|rest| !rest.contains(server)).unwrap_or_default();
        let fault = fault.replace("WHO", server).replace("REST", rest);
        let text = format!("seed {turn}\nmessages 80\nclients 4\n{fault}");
        let plan: Plan = text.parse().expect("a plan");
        let outcome = passes(&plan);
        let sent = f64::from(plan.clients * plan.messages);
        let accepted = count(&outcome, |what| matches!(what, What::Accepted { .. }));
        assert!(accepted as f64 > sent * 0.9, "{accepted} of {sent} sends were accepted");
    }
}

fn count(outcome: &Outcome, f: impl Fn(&What) -> bool) -> usize {
    outcome.history.entries.iter().filter(|entry| f(&entry.what)).count()
}

#[test]
fn no_fault() {
    in_turn("");
}

#[test]
fn one_server_loses_its_power() {
    in_turn("at 2s for 1.5s crash WHO");
}

#[test]
fn one_server_is_killed_again_and_again() {
    in_turn("at 1.5s for 200ms bounce WHO\nat 2.5s for 10ms bounce WHO\nat 3s for 1s bounce WHO");
}

#[test]
fn one_server_stops_in_good_order() {
    in_turn("at 1.5s for 1s stop WHO\nat 3.5s for 10ms stop WHO");
}

#[test]
fn one_server_is_cut_off_from_the_others() {
    in_turn("at 1.5s for 2s partition WHO | REST");
}

#[test]
fn one_server_stands_still() {
    in_turn("at 1.5s for 2s pause WHO");
}

#[test]
fn one_servers_disk_hangs() {
    in_turn("at 1.5s for 500ms slow-sync WHO 5s");
}

#[test]
fn one_server_loses_its_disk() {
    in_turn("at 2s for 500ms lost-disk WHO");
}

#[test]
fn all_lose_their_power_again_and_again() {
    in_turn(
        "at 1.5s for 300ms power-cut\nat 3s for 10ms power-cut\nat 4s for 500ms crash WHO\nat 4.2s for 700ms power-cut",
    );
}

/// A leader that no majority hears may still be heard by some. They must not wait with it, nor keep the others from having a leader.
#[test]
fn a_leader_that_is_cut_off_holds_up_nobody_who_hears_it() {
    for apart in ["partition a b | c d e", "partition a | c d\nat 8s for 12s crash e"] {
        // While the others are drained, the first one leads, and goes on leading.
        let text = format!(
            "seed 1\nservers a b c d e\nmessages 60\npace 0s..700ms\nduration 21s
             at 1s for 3s drain b\nat 1s for 3s drain c\nat 1s for 3s drain d\nat 1s for 3s drain e
             at 8s for 12s {apart}",
        );
        passes(&text.parse().expect("a plan"));
    }
}

#[test]
fn a_cluster_of_one_server() {
    for fault in ["at 2s for 300ms crash a\nat 3s for 100ms crash a", "at 2s for 1s stop a", "at 2s for 1s pause a"] {
        passes(&format!("servers a\nclients 2\n{fault}").parse().expect("a plan"));
    }
}

/// The plans in a directory of the simulator's, each with its path and its text.
#[expect(clippy::disallowed_methods, reason = "the plans lie on the real machine")]
pub fn plans_in(directory: &str) -> Vec<(PathBuf, String, Plan)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let mut paths: Vec<_> =
        directory.read_dir().expect("the plans' directory").map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).expect("a plan");
        let plan = text.parse().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        (path, text, plan)
    };
    paths.into_iter().map(read).collect()
}

#[test]
fn every_plan_that_once_failed() {
    all(plans_in("regressions").into_iter(), all_cores(), |(path, _, plan)| {
        assert_eq!(run(plan, &Cluster, Lines::Discard).verdict, Verdict::Passed, "{}", path.display());
    });
}

/// The largest messages that there may be, over links that take seconds for one: an answer waits behind all that, and
/// whoever took that for silence would bring the next server the same, for ever.
#[test]
fn large_messages_get_through_slow_links() {
    for rate in [150_000, 400_000, 1_500_000] {
        let text = format!(
            "seed 1\nclients 2\nmessages 2\nbody 1048576..1048576\npace 0s..0s\nrate {rate}\nduration 5s\nliveness 150s\n\
             service 100s\npatience 150s"
        );
        let plan: Plan = text.parse().expect("a plan");
        let outcome = passes(&plan);
        assert!(count(&outcome, |what| matches!(what, What::Accepted { .. })) as u32 >= plan.clients * plan.messages);
    }
}
