//! Membership changes combined with other faults.

use restante_sim::history::Observation;
use restante_sim::run::Outcome;

use crate::support;

fn passes(text: &str) -> Outcome {
    support::passes(&format!("tick 2ms\n{text}"))
}

/// Counts the operator's completed orders.
pub(crate) fn done(outcome: &Outcome) -> usize {
    let is_done = |what: &Observation| matches!(what, Observation::AdminFinished { how, .. } if how == "done");
    outcome.history.entries.iter().filter(|entry| is_done(&entry.observation)).count()
}

/// Counts the installed snapshots.
fn snapshots(outcome: &Outcome) -> usize {
    lines_with(outcome, " snapshot.installed ")
}

pub(crate) fn lines_with(outcome: &Outcome, text: &str) -> usize {
    outcome.lines.iter().filter(|line| line.contains(text)).count()
}

/// Returns the final voters. It uses the highest index, because a lagging server may report an older entry later.
pub(crate) fn voters(outcome: &Outcome) -> String {
    let reports = outcome.lines.iter().filter_map(|line| {
        let (index, rest) = line.split_once(" index=")?.1.split_once(" voters=")?;
        Some((index.parse::<u64>().ok()?, rest.split(' ').next()?.to_owned()))
    });
    reports.max_by_key(|(index, _)| *index).expect("a membership was reported").1
}

#[test]
fn a_cluster_grows_from_one_to_seven_and_shrinks_again() {
    let outcome = passes(
        "seed 1\nservers a\nspares b c d e f g\nclients 4\noperations 300\nretain-entries 0\npayload-cache 0
         duration 20s
         at 1s for 4s add b\nat 2s for 4s add c\nat 4s for 4s add d\nat 5s for 4s add e\nat 6s for 4s add f
         at 7s for 4s add g\nat 10s for 4s remove a\nat 11s for 4s remove b\nat 12s for 4s remove leader
         at 13s for 4s remove leader\nat 15s for 4s remove leader\nat 17s for 3s remove leader",
    );
    assert_eq!(done(&outcome), 12, "all orders should complete");
    assert_eq!(voters(&outcome).split(',').count(), 1, "{}", voters(&outcome));
    assert!(snapshots(&outcome) >= 3, "{} snapshots were installed", snapshots(&outcome));
}

#[test]
fn a_cluster_is_replaced_server_by_server() {
    let outcome = passes(
        "seed 2\nservers a b c\nspares d e f\nclients 4\noperations 300\nretain-entries 4\npayload-cache 2048
         duration 16s
         at 1s for 4s add d\nat 2s for 4s remove a\nat 4s for 4s add e\nat 5s for 4s remove b\nat 7s for 4s add f
         at 8s for 4s remove c\nat 12s for 3s add a\nat 14s for 2s transfer d",
    );
    assert_eq!(done(&outcome), 8);
    assert_eq!(voters(&outcome).split(',').count(), 4, "{}", voters(&outcome));
}

/// A combination under which other brokers lost data even with fsync enabled: a partition, kills and a server removal.
#[test]
fn a_partition_kills_and_the_removal_of_a_server_lose_nothing() {
    for seed in 0..2 {
        let outcome = passes(&format!(
            "seed {seed}\nservers a b c d e\nclients 4\noperations 300\nretain-entries 4\npayload-cache 2048
             duration 12s
             at 1s for 2s partition a b | c d e\nat 2s for 5s remove leader\nat 2.5s for 1s crash c
             at 3s for 1s bounce d\nat 4s for 5s remove a\nat 5s for 1s crash leader\nat 6s for 2s partition b c | d e
             at 7s for 4s add a\nat 9s for 3s rolling-restart",
        ));
        assert!(done(&outcome) >= 2, "{} of 3 orders completed", done(&outcome));
    }
}

#[test]
fn server_removed_during_a_partition_learns_of_it_later() {
    let outcome = passes(
        "seed 4\nservers a b c\nspares d\nclients 3\noperations 160\nduration 10s
         at 1s for 5s isolate b\nat 1.5s for 4s add d\nat 2.5s for 3s remove b\nat 4s for 3s pause c",
    );
    assert_eq!(voters(&outcome), "a,c,d");
}

#[test]
fn snapshots_are_installed_while_servers_die() {
    let mut installed = 0;
    for seed in 0..8 {
        let outcome = passes(&format!(
            "seed {seed}\nservers a b c\nspares d\nclients 4\noperations 300\npayload 100..20000
             retain-entries 0\npayload-cache 0
             latency 1ms..30ms\nduration 12s
             at 1s for 1.5s partition a | b c\nat 2.52s for 300ms crash a\nat 3.5s for 1s crash b
             at 4.53s for 200ms bounce b
             at 5s for 4s add d\nat 5.3s for 400ms crash leader\nat 5.4s for 300ms crash d\nat 6s for 1s stop c
             at 7.05s for 300ms crash leader\nat 8s for 500ms lost-disk b\nat 8.6s for 300ms crash leader",
        ));
        installed += snapshots(&outcome);
        if installed >= 6 {
            return;
        }
    }
    panic!("only {installed} snapshots were installed");
}

#[test]
fn a_rolling_restart_disturbs_little() {
    let outcome = passes("seed 5\noperations 240\nat 1s for 6s rolling-restart\nat 7s for 2s transfer b");
    assert_eq!(done(&outcome), 1);
}

#[test]
fn draining_does_not_interrupt_service() {
    let outcome = passes(
        "seed 5\nservers a b c\nclients 4\noperations 300\nduration 12s
         at 1s for 3s drain leader\nat 2s for 500ms crash leader\nat 5s for 5s drain a\nat 6s for 5s drain b
         at 9s for 1s bounce a",
    );
    assert_eq!(done(&outcome), 6, "all drains and undrains should complete");
    assert!(outcome.coverage.hits("ServerDrained") >= 3);
}

/// When only drained servers are left but they form a majority, they must keep serving.
#[test]
fn drained_servers_serve_if_no_other_server_can() {
    let outcome = passes(
        "seed 6\nservers a b c\nclients 4\noperations 400\nduration 14s\nelection-timeout 100ms..150ms
         at 1s for 12s drain a\nat 2s for 11s drain b\nat 4s for 6s crash c",
    );
    assert_eq!(done(&outcome), 4);
    assert!(outcome.coverage.hits("DrainedLeaderServes") > 0);
}

/// The snapshot transfer outlasts the normal log retention while writes continue, so the leader must keep the log for
/// the new server.
#[test]
fn a_server_that_joins_under_a_steady_load_catches_up() {
    let outcome = passes(
        "seed 7\nservers a b c\nspares d\nclients 4\noperations 1200\npayload 100..400
         features topics retention slow-consumers\nretain-entries 0
         segment-bytes 8192\npeer-bandwidth 200000\nduration 16s\nat 5s for 10s add d",
    );
    assert_eq!(voters(&outcome), "a,b,c,d");
    assert!(snapshots(&outcome) <= 2, "the snapshot was sent {} times", snapshots(&outcome));
    assert!(outcome.coverage.hits("LogRetainedForLaggingReplica") > 0);
}

/// The others need the initial membership and the quotas, although the bootstrap server may have replicated nothing.
#[test]
fn bootstrap_server_may_lose_its_disk_at_any_moment() {
    for at in (20..=300).step_by(20) {
        let quotas = "inbox-messages 1\nmismatched-quotas 1";
        crate::support::passes(&format!(
            "operations 20\nduration 1s\ntick 5ms\n{quotas}\nat {at}ms for 300ms lost-disk a"
        ));
    }
}
