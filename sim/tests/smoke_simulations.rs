//! The simulations that `cargo test` runs: the real servers and clients under turmoil, with all checkers. The others are in
//! `simulations`.
//!
//! An unoptimized run costs about nine times as much as an optimized one, so these plans are short and their traffic is dense.
//! `sim/injected-bugs/run --smoke` checks that they and the model's histories find bugs.

#[allow(dead_code, reason = "`simulations` uses the rest")]
mod support;

use std::io::Write as _;
use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::search::check::{Checks, runs_from_env, seed_from_env};
use restante_sim::search::strategy::Plans;

use crate::support::{passes, survives};

const LOAD: &str = "clients 3\noperations 120\ntick 5ms\nduration 3s";

/// With slow syncs, each power cut finds entries that are written but not durable.
#[test]
fn acked_messages_survive_power_loss_on_all_servers() {
    survives(&format!("{LOAD}\nsync-time 10ms..20ms\nat 1.4s for 10ms power-cut\nat 2.6s for 10ms power-cut"));
}

/// The leader keeps its clients, and must not ack what it cannot replicate.
#[test]
fn acked_messages_survive_a_failover() {
    survives(&format!(
        "{LOAD}\nat 200ms for 800ms transfer a\nat 1.2s for 1s partition a | b c\nat 2.5s for 300ms crash leader"
    ));
}

/// Requests arrive but their answers do not, so the clients send stored messages again.
#[test]
fn retried_sends_are_stored_once() {
    survives(&format!("{LOAD}\nprotocols library native\nat 1s for 1.5s one-way a b c > client1 client2 client3"));
}

#[test]
fn every_feature_and_protocol_survives_a_crash() {
    survives("features all\nprotocols all\noperations 200\ntick 5ms\nduration 3s\nat 1.5s for 500ms crash leader");
}

#[test]
fn server_that_lost_its_disk_rejoins() {
    survives(&format!(
        "{LOAD}\nfeatures queues topics\nsegment-bytes 8192\nretain-entries 0\nat 1.5s for 300ms lost-disk b"
    ));
}

/// A plan with one partition and one crash, which may overlap.
fn partition_and_crash(seed: u64) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut text = format!("seed {seed}\n{LOAD}\nfeatures queues topics\nprotocols library http legacy-http mqtt5\n");
    for faults in [["partition a | b c", "partition b | a c", "partition c | a b"], ["crash a", "crash b", "crash c"]] {
        let at = rng.random_range(500..2000);
        let duration = rng.random_range(100..1000);
        text += &format!("at {at}ms for {duration}ms {}\n", faults[rng.random_range(0..faults.len())]);
    }
    text.parse().expect("a plan")
}

/// proptest draws and combines the plans, and shrinks one that fails. `RESTANTE_SIM_SEED` and `RESTANTE_SIM_RUNS` select
/// other and more plans.
#[test]
fn random_partitions_and_crashes_violate_no_guarantee() {
    Checks::new(&Cluster).random_plans(Plans { generate: partition_and_crash }, seed_from_env(1), runs_from_env(4));
}

/// The hash covers every event of the run, including each read and write of a socket or a disk.
#[test]
fn replay_in_another_process_has_the_same_trace() {
    let plan = partition_and_crash(0).to_string();
    let outcome = passes(&plan);
    assert!(outcome.events > 1000, "the run has only {} events", outcome.events);

    let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
    file.write_all(plan.as_bytes()).expect("space for a plan");
    let replay =
        Command::new(env!("CARGO_BIN_EXE_restante-sim")).arg("replay").arg(file.path()).output().expect("it runs");
    let expected = format!("trace {:016x}", outcome.hash);
    assert!(String::from_utf8_lossy(&replay.stdout).contains(&expected), "expected {expected} in {replay:?}");
}
