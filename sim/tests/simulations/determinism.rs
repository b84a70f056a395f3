//! Checks that a cluster run depends only on its plan, not on earlier runs, concurrent runs or the process.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::search::parallel::{all_cores, map_ordered};
use restante_sim::trace::TraceOutput;
use restante_sim::trace::coverage::Coverage;

/// A plan with many overlapping kinds of fault.
const EVERYTHING: &str = "
clients 4
features queues topics retention users backups churn
protocols library native http event-stream websocket legacy-http mqtt3 mqtt5
tick 2ms
operations 160
payload-cache 2048
cache-bytes 8192
at 1s for 900ms crash a
at 1.6s for 2s partition a b | c
at 2.2s for 700ms pause b
at 3.5s for 300ms bounce c
at 4s for 2s stop b
at 4.2s for 800ms power-cut
at 5.2s for 500ms crash b
at 6.2s for 600ms hold a | b c client1
at 6.5s for 1s slow-sync c 80ms
at 7s for 700ms pause client2
at 7.2s for 1s partition client1 | a
at 8s for 500ms lost-disk a
";

fn everything(seed: u64) -> Plan {
    let mut plan: Plan = EVERYTHING.parse().expect("a plan");
    plan.seed = seed;
    plan
}

/// One hand-written and three generated plans.
fn plans() -> Vec<Plan> {
    (100..103).map(Plan::from_seed).chain([everything(0)]).collect()
}

/// Runs a plan and checks that the trace is long enough to be meaningful. Other tests check the verdict.
fn long_enough(plan: &Plan, lines: TraceOutput) -> Outcome {
    let outcome = run(plan, &Cluster, lines);
    assert!(!matches!(outcome.verdict, Verdict::Harness(_)), "{} with the plan\n{plan}", outcome.verdict);
    assert!(outcome.events > 1000, "the run has only {} events", outcome.events);
    outcome
}

/// The parts of an outcome that must be identical.
type Fingerprint = (u64, u64, Coverage);

fn fingerprint(plan: &Plan) -> Fingerprint {
    let outcome = long_enough(plan, TraceOutput::Discard);
    (outcome.hash, outcome.events, outcome.coverage)
}

#[test]
fn runs_are_identical_across_order_threads_and_processes() {
    let child = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "determinism::the_child_prints_its_hashes", "--include-ignored", "--nocapture"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    let plans = plans();
    let first: Vec<_> = plans.iter().map(fingerprint).collect();
    // Run again in reverse order and in parallel, as `search --jobs` does.
    let mut second = map_ordered(plans.iter().rev(), 5, |plan| fingerprint(plan));
    second.reverse();
    assert_eq!(first, second);
    let different: BTreeSet<u64> = first.iter().map(|(hash, ..)| *hash).collect();
    assert_eq!(different.len(), plans.len(), "different plans give different traces");

    let text = String::from_utf8(child.wait_with_output().expect("it ends").stdout).expect("text");
    let there: Vec<&str> = text.split_whitespace().filter_map(|word| word.strip_prefix("hash=")).collect();
    let here: Vec<String> = first.iter().map(|(hash, ..)| format!("{hash:016x}")).collect();
    assert_eq!(here, there, "{text}");
}

#[test]
#[ignore = "run as a child process by runs_are_identical_across_order_threads_and_processes"]
fn the_child_prints_its_hashes() {
    for (hash, ..) in map_ordered(plans().iter(), all_cores().div_ceil(2), |plan| fingerprint(plan)) {
        println!(" hash={hash:016x} ");
    }
}

#[test]
fn trace_is_complete_and_identical_line_by_line() {
    let plan = everything(3);
    let with_lines = || long_enough(&plan, TraceOutput::ring(usize::MAX));
    let one = with_lines();
    let two = with_lines();
    let differ = one.lines.iter().zip(&two.lines).find(|(one, two)| one != two);
    assert_eq!(differ, None);
    assert_eq!(one.lines.len() as u64, one.events);
    for (kind, least) in [
        ("net.write", 500),
        ("net.read", 500),
        ("net.connected", 20),
        ("net.accept", 20),
        ("disk.write", 200),
        ("disk.sync", 100),
        ("disk.read", 20),
        ("draw", 20),
        ("apply", 300),
        ("vote", 5),
        ("client.called", 100),
        ("client.returned", 100),
        ("client.received", 20),
        ("fault.begin", 12),
        ("host.killed", 2),
        ("host.power_cut", 3),
        ("host.start", 12),
    ] {
        let column = |line: &&String| line.split_whitespace().nth(3) == Some(kind);
        let there = one.lines.iter().filter(column).count();
        assert!(there >= least, "the trace has {there} {kind} events, expected at least {least}");
    }
}
