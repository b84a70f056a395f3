//! Runs the real cluster under hand-written faults. Seeds and saved plans are in `suite` and `random_plans`.

use restante_runtime::event::{Resources, ServerSet};
use restante_sim::cluster::Cluster;
use restante_sim::history::{Observation, Received};
use restante_sim::observed::ServerState;
use restante_sim::scenario::{ClusterView, Scenario};

use crate::support::{passes, survives};

const LOAD: &str =
    "clients 3\noperations 150\nfeatures queues topics\nprotocols library http mqtt5\ntick 2ms\nduration 5s";

/// Runs the fault on the leader and on a follower. `WHO` stands for that server and `REST` for the other two.
fn run_for_each_role(fault: &str) {
    for (server, rest) in [("a", "b c"), ("b", "a c")] {
        let fault = fault.replace("WHO", server).replace("REST", rest);
        survives(&format!("{LOAD}\nat 500ms for 1s transfer a\n{fault}"));
    }
}

#[test]
fn no_fault() {
    survives(LOAD);
}

#[test]
fn one_server_loses_its_power() {
    run_for_each_role("at 2s for 1.5s crash WHO");
}

#[test]
fn one_server_is_killed_repeatedly() {
    run_for_each_role("at 1.5s for 200ms bounce WHO\nat 2.5s for 10ms bounce WHO\nat 3s for 1s bounce WHO");
}

#[test]
fn one_server_stops_gracefully() {
    run_for_each_role("at 1.5s for 1s stop WHO\nat 3.5s for 10ms stop WHO");
}

#[test]
fn one_server_is_cut_off_from_the_others() {
    run_for_each_role("at 1.5s for 2s partition WHO | REST");
}

#[test]
fn one_server_is_paused() {
    run_for_each_role("at 1.5s for 2s pause WHO");
}

#[test]
fn one_servers_disk_hangs() {
    run_for_each_role("at 1.5s for 500ms slow-sync WHO 5s");
}

#[test]
fn one_server_loses_its_disk() {
    run_for_each_role("at 2s for 500ms lost-disk WHO");
}

#[test]
fn clients_behind_a_load_balancer() {
    run_for_each_role("balancer 1\nat 1.5s for 1s crash WHO\nat 3s for 1s drain WHO");
    survives("balancer 1\nfeatures users backups\noperations 200\nduration 5s\nat 1.5s for 2s pause leader");
}

#[test]
fn repeated_power_loss_on_all_servers() {
    run_for_each_role(
        "at 1.5s for 300ms power-cut\nat 3s for 10ms power-cut\nat 4s for 500ms crash WHO\nat 4.2s for 700ms power-cut",
    );
}

/// A leader without a quorum may still reach some followers. They must neither wait for it nor prevent a new election.
#[test]
fn partitioned_leader_does_not_block_its_followers() {
    for apart in ["partition a b | c d e", "partition a | c d\nat 8s for 12s crash e"] {
        // Draining the other servers makes `a` the leader.
        let text = format!(
            "seed 1\nservers a b c d e\noperations 120\ntick 5ms\nduration 21s
             at 1s for 3s drain b\nat 1s for 3s drain c\nat 1s for 3s drain d\nat 1s for 3s drain e
             at 8s for 12s {apart}",
        );
        passes(&text);
    }
}

#[test]
fn a_cluster_of_one_server() {
    for fault in ["at 2s for 300ms crash a\nat 3s for 100ms crash a", "at 2s for 1s stop a", "at 2s for 1s pause a"] {
        passes(&format!("servers a\nclients 2\noperations 100\nduration 4s\n{fault}"));
    }
}

/// Maximum-size messages take seconds on these links, and responses queue behind them. A client that mistook this for a
/// dead server would fail over and resend forever.
#[test]
fn large_messages_get_through_slow_links() {
    let is_large = |seen: &Observation| match seen {
        Observation::Received(_, Received::Message(_, delivery)) => delivery.payload.len() >= 1 << 20,
        _ => false,
    };
    for rate in [150_000, 1_500_000] {
        let load = "clients 2\noperations 12\npayload 1048576..1048576\ntick 5ms\nduration 5s";
        let mut outcomes = (0..8).map(|seed| passes(&format!("seed {seed}\n{load}\nclient-bandwidth {rate}")));
        assert!(outcomes.any(|outcome| outcome.history.entries.iter().any(|entry| is_large(&entry.observation))));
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
    assert_eq!(check_released(Resources::default()), Ok(()));
    assert!(check_released(Resources { lost_leader_contact: true, ..Resources::default() }).is_err());
}

#[test]
fn whatever_a_server_holds_after_its_clients_have_left_is_leaked() {
    let holding = |clients, waiters| Resources { clients, others: vec![("waiters", waiters)], ..Resources::default() };
    assert_eq!(check_released(holding(0, 0)), Ok(()));
    assert!(check_released(holding(0, 1)).is_err());
    assert!(check_released(holding(1, 0)).is_err());
}
