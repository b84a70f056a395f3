//! Shrinker tests, with predicates in place of simulations.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::plan::{Feature, Millis, Protocol};

fn plan(text: &str) -> Plan {
    text.parse().unwrap()
}

fn has(plan: &Plan, kind: &str) -> bool {
    plan.faults.iter().any(|interval| interval.fault.kind() == kind)
}

fn shrink_fully(plan: &Plan, fails: impl Fn(&Plan) -> bool + Sync) -> ShrinkProgress {
    let shrunk = shrink(Shrinker::new(plan.clone(), Vec::new()), 2, fails, |_| ControlFlow::Continue(()));
    assert!(shrunk.finished);
    shrunk
}

const LARGE_PLAN: &str = "
seed 42
servers a b c d e
clients 6
operations 120
features queues topics wills
protocols library http mqtt5
payload 30..20000
payload-cache 0
cache-bytes 8192
election-timeout 343ms..666ms
latency 2ms..7ms
blocking-delay 0s..2ms
sync-time 0s..8ms
at 600ms for 3.94s crash b
at 1.751s for 2.977s pause c
at 2.255s for 591ms stop c
at 3.316s for 1.463s slow-sync b 80ms
at 4.017s for 701ms partition a b client5 | c d e client1
at 5.134s for 1.996s stop c
at 6.062s for 997ms power-cut
at 7.924s for 2.527s crash a
at 8.1s for 1.2s pause client4
";

fn large() -> Shrinker {
    Shrinker::new(plan(LARGE_PLAN), Vec::new())
}

#[test]
fn keeps_only_the_needed_operations_features_and_protocols() {
    let fails = |plan: &Plan| {
        let runs = |needed| operations(plan).any(|operation| operation == needed);
        runs(5) && runs(77) && plan.has(Feature::Wills) && plan.protocols.contains(&Protocol::Mqtt5)
    };
    let small = shrink_fully(&plan(LARGE_PLAN), fails).plan;
    assert_eq!(operations(&small).collect::<Vec<_>>(), [5, 77]);
    assert_eq!((small.features, small.protocols), ([Feature::Wills].into(), [Protocol::Mqtt5].into()));
}

#[test]
fn hints_are_tried_first() {
    let mut shrinker = Shrinker::new(plan(LARGE_PLAN), vec![[5, 77].into()]);
    assert_eq!(operations(shrinker.propose().unwrap()).collect::<Vec<_>>(), [5, 77]);
}

#[test]
fn removes_everything_irrelevant() {
    let original = plan(LARGE_PLAN);
    let shrunk = shrink_fully(&original, |plan| {
        let long_cut =
            |interval: &crate::plan::Interval| interval.fault.kind() == "power-cut" && interval.duration >= Millis(300);
        plan.faults.iter().any(long_cut) && has(plan, "partition") && plan.operations >= 37 && plan.clients >= 2
    });
    let small = &shrunk.plan;
    assert_eq!((small.seed, small.operations, small.clients), (42, 37, 2));
    assert_eq!(small.servers.len(), 1);
    assert_eq!(*small.payload.end(), 16);
    assert_eq!(small.latency, Plan::default().latency);
    assert_eq!(small.faults.len(), 2, "{small}");
    assert!(small.faults.iter().any(|interval| interval.duration == Millis(300)), "{small}");
    assert!(small.duration < Millis(8000), "{small}");
    assert!(shrunk.tried < 400, "{} plans were tried", shrunk.tried);
}

#[test]
fn shrinks_partition_groups() {
    let shrunk = shrink_fully(&plan(LARGE_PLAN), |plan| {
        plan.faults.iter().any(|interval| {
            let hosts = interval.fault.hosts();
            interval.fault.kind() == "partition"
                && ["a", "client1"].iter().all(|host| hosts.iter().any(|name| name == host))
        })
    });
    let last = shrunk.plan.faults.first().map(ToString::to_string);
    assert_eq!(last.as_deref(), Some("at 4s for 1ms partition a | client1"));
}

#[test]
fn unconditional_failure_shrinks_to_empty_plan() {
    let small = shrink_fully(&plan(LARGE_PLAN), |_| true).plan;
    assert_eq!((small.servers.len(), small.clients, small.operations, small.faults.len()), (1, 1, 0, 0));
}

#[test]
fn minimal_plan_is_unchanged() {
    let original = plan(LARGE_PLAN);
    assert_eq!(shrink_fully(&original, |_| false).plan, original);
}

#[test]
fn candidates_are_unique_and_valid() {
    let mut shrinker = large();
    let mut seen = BTreeSet::new();
    while let Some(plan) = shrinker.propose().cloned() {
        assert!(seen.insert(plan.to_string()), "{plan}");
        assert_eq!(plan.to_string().parse::<Plan>(), Ok(plan.clone()));
        assert!(!plan.servers.is_empty() && plan.clients > 0 && plan.seed == 42);
        if has(&plan, "stop") && plan.clients > 2 {
            shrinker.still_fails();
        }
    }
    assert!(seen.len() > 20);
}

#[test]
fn result_is_independent_of_thread_count() {
    let fails = |plan: &Plan| has(plan, "stop") && has(plan, "pause") && plan.operations > 20;
    let with = |jobs| shrink(large(), jobs, fails, |_| ControlFlow::Continue(()));
    assert_eq!(with(1), with(3));
    assert_eq!(with(1), with(8));
}

#[test]
fn early_stop_returns_best_plan() {
    let tried = AtomicU64::new(0);
    let fails = |plan: &Plan| tried.fetch_add(1, Ordering::Relaxed) < 1000 && has(plan, "stop");
    let enough =
        |shrunk: &ShrinkProgress| if shrunk.tried < 5 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    let shrunk = shrink(large(), 1, fails, enough);
    assert_eq!((shrunk.tried, shrunk.finished), (5, false));
    assert!(has(&shrunk.plan, "stop") && shrunk.plan.faults.len() < plan(LARGE_PLAN).faults.len());
}
