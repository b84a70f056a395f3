//! Runs the real cluster under hand-written faults and under every saved regression plan. Seeded runs are in `suite`
//! and `fresh`.

use std::path::{Path, PathBuf};

use restante_runtime::event::{Resources, ServerSet};
use restante_sim::history::Observation;
use restante_sim::observed::ServerState;
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::scenario::{ClusterView, Scenario};
use restante_sim::search::parallel::{all_cores, map_ordered};
use restante_sim::trace::TraceOutput;
use restante_sim::workloads::Cluster;

fn passes(plan: &Plan) -> Outcome {
    let outcome = run(plan, &Cluster, TraceOutput::Discard);
    assert_eq!(outcome.verdict, Verdict::Passed, "with the plan\n{plan}");
    outcome
}

/// Runs the fault once per server, so that one of the runs is likely to hit the leader. `WHO` stands for the server and
/// `REST` for the other two.
fn run_for_each_server(fault: &str) {
    for (turn, server) in ["a", "b", "c"].into_iter().enumerate() {
        let rest = ["a b", "b c", "a c"].into_iter().find(|rest| !rest.contains(server)).unwrap_or_default();
        let fault = fault.replace("WHO", server).replace("REST", rest);
        let text = format!("seed {turn}\nmessages 80\nclients 4\n{fault}");
        let plan: Plan = text.parse().expect("a plan");
        let outcome = passes(&plan);
        let sent = f64::from(plan.clients * plan.messages);
        let accepted = count(&outcome, |what| matches!(what, Observation::Accepted { .. }));
        assert!(accepted as f64 > sent * 0.9, "{accepted} of {sent} sends were accepted");
    }
}

fn count(outcome: &Outcome, f: impl Fn(&Observation) -> bool) -> usize {
    outcome.history.entries.iter().filter(|entry| f(&entry.observation)).count()
}

#[test]
fn no_fault() {
    run_for_each_server("");
}

#[test]
fn one_server_loses_its_power() {
    run_for_each_server("at 2s for 1.5s crash WHO");
}

#[test]
fn one_server_is_killed_repeatedly() {
    run_for_each_server("at 1.5s for 200ms bounce WHO\nat 2.5s for 10ms bounce WHO\nat 3s for 1s bounce WHO");
}

#[test]
fn one_server_stops_gracefully() {
    run_for_each_server("at 1.5s for 1s stop WHO\nat 3.5s for 10ms stop WHO");
}

#[test]
fn one_server_is_cut_off_from_the_others() {
    run_for_each_server("at 1.5s for 2s partition WHO | REST");
}

#[test]
fn one_server_is_paused() {
    run_for_each_server("at 1.5s for 2s pause WHO");
}

#[test]
fn one_servers_disk_hangs() {
    run_for_each_server("at 1.5s for 500ms slow-sync WHO 5s");
}

#[test]
fn one_server_loses_its_disk() {
    run_for_each_server("at 2s for 500ms lost-disk WHO");
}

#[test]
fn clients_behind_a_load_balancer() {
    run_for_each_server("balancer 1\nat 1.5s for 1s crash WHO\nat 3s for 1s drain WHO");
    run_for_each_server("balancer 1\nauth 1\nbackup 50\nat 1.5s for 2s pause WHO");
}

#[test]
fn repeated_power_loss_on_all_servers() {
    run_for_each_server(
        "at 1.5s for 300ms power-cut\nat 3s for 10ms power-cut\nat 4s for 500ms crash WHO\nat 4.2s for 700ms power-cut",
    );
}

/// A leader without a quorum may still reach some followers. They must neither wait for it nor prevent a new election.
#[test]
fn partitioned_leader_does_not_block_its_followers() {
    for apart in ["partition a b | c d e", "partition a | c d\nat 8s for 12s crash e"] {
        // Draining the other servers makes `a` the leader.
        let text = format!(
            "seed 1\nservers a b c d e\nmessages 60\nsend-interval 0s..700ms\nduration 21s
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

/// Loads the plans in a directory of this crate, each with its path and text.
#[expect(clippy::disallowed_methods, reason = "plan files are read from the real file system")]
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
fn regression_plans_pass() {
    map_ordered(plans_in("regressions").into_iter(), all_cores(), |(path, _, plan)| {
        assert_eq!(run(plan, &Cluster, TraceOutput::Discard).verdict, Verdict::Passed, "{}", path.display());
    });
}

/// Maximum-size messages take seconds on these links, and responses queue behind them. A client that mistook this for a
/// dead server would fail over and resend forever.
#[test]
fn large_messages_get_through_slow_links() {
    for rate in [150_000, 400_000, 1_500_000] {
        let text = format!(
            "seed 1\nclients 2\nmessages 2\npayload 1048576..1048576\nsend-interval 0s..0s\nclient-bandwidth {rate}\nduration 5s\nliveness 150s\n\
             service-timeout 100s\nstall-timeout 150s"
        );
        let plan: Plan = text.parse().expect("a plan");
        let outcome = passes(&plan);
        assert!(
            count(&outcome, |what| matches!(what, Observation::Accepted { .. })) as u32 >= plan.clients * plan.messages
        );
    }
}

fn check_released(resources: Resources) -> Result<(), String> {
    let servers = Some(ServerSet { voters: vec!["a".to_owned()], ..ServerSet::default() });
    let state = ServerState { servers, resources: Some(resources), ..ServerState::default() };
    let observed = [("a".to_owned(), state)].into();
    Cluster.check_released(&ClusterView { observed, plan: Default::default(), healthy: vec!["a".to_owned()] })
}

#[test]
fn voters_must_regain_leader_contact() {
    assert_eq!(check_released(Resources { clients: 1, ..Resources::default() }), Ok(()));
    assert!(check_released(Resources { clients: 1, lost_leader_contact: true, ..Resources::default() }).is_err());
}

#[test]
fn resources_count_as_leaked_only_without_clients() {
    let holding = |clients| Resources { clients, others: vec![("waiters", 1)], ..Resources::default() };
    assert_eq!(check_released(holding(1)), Ok(()));
    assert!(check_released(holding(0)).is_err());
}
