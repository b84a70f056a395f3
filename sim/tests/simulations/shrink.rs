//! Checks that seed search and proptest both find a bug in the toy broker and shrink its plan.

use std::ops::ControlFlow;
use std::path::Path;

use restante_sim::checkers::Guarantee;
use restante_sim::plan::Plan;
use restante_sim::run::{Verdict, run};
use restante_sim::scenario::Scenario;
use restante_sim::search::check::Checks;
use restante_sim::search::failure::Failure;
use restante_sim::search::failure_kind::FailureKind;
use restante_sim::search::shrink::ShrinkProgress;
use restante_sim::search::strategy::Plans;
use restante_sim::toy::{Flaw, Toy};
use restante_sim::trace::TraceOutput;

fn toy_plan(seed: u64) -> Plan {
    Toy::default().plan_for_seed(seed)
}

fn checks(toy: &Toy) -> Checks<'_> {
    let mut checks = Checks::new(toy);
    checks.save_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("shrink");
    checks
}

/// Asserts that the shrunk plan is small and still violates `guarantee`.
fn assert_shrunk(toy: &Toy, failure: &Failure, guarantee: Guarantee) {
    assert_eq!(failure.kind, FailureKind::Violation(guarantee));
    assert!(failure.plan.faults.len() <= 2, "{}", failure.plan);
    assert!(failure.plan.clients <= 3 && failure.plan.servers.len() == 1, "{}", failure.plan);
    assert!(failure.shrink_summary.is_some());
    let verdict = run(&failure.plan, toy, TraceOutput::Discard).verdict;
    assert!(failure.kind.matches(&verdict), "{verdict}");
}

#[test]
fn a_search_finds_a_flaw_and_makes_its_plan_small() {
    let toy = Toy { flaw: Some(Flaw::NoSync) };
    let failure = checks(&toy).try_seeds(0, 20).expect_err("it fails");
    assert_shrunk(&toy, &failure, Guarantee::Durable);
    // Only a power loss discards unsynced data.
    let kinds: Vec<&str> = failure.plan.faults.iter().map(|interval| interval.fault.kind()).collect();
    assert!(kinds.iter().any(|kind| ["crash", "power-cut"].contains(kind)), "{kinds:?}");
}

#[test]
fn proptest_finds_a_flaw_and_makes_its_plan_small() {
    let toy = Toy { flaw: Some(Flaw::NoDedup) };
    let failure = checks(&toy).try_random_plans(Plans { generate: toy_plan }, 11, 20).expect_err("it fails");
    assert_shrunk(&toy, &failure, Guarantee::Deduplicated);
}

#[test]
fn failure_message_names_guarantee_plan_and_replay_command() {
    let toy = Toy { flaw: Some(Flaw::NoMark) };
    let panic = std::panic::catch_unwind(|| checks(&toy).seeds(0, 5)).expect_err("it fails");
    let text = panic.downcast_ref::<String>().expect("a text");
    let part = |word: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(word));
        line.unwrap_or_else(|| panic!("no line begins with {word:?}:\n{text}"))
    };
    assert!(text.contains("\"deduplicated\""), "{text}");
    let path = part("saved ");
    assert!(part("replay with: ").contains(path), "{text}");
    #[expect(clippy::disallowed_methods, reason = "the plan file is read from the real file system")]
    let plan: Plan = std::fs::read_to_string(path).expect("the plan").parse().expect("a plan");
    let verdict = run(&plan, &toy, TraceOutput::Discard).verdict;
    assert!(FailureKind::Violation(Guarantee::Deduplicated).matches(&verdict), "{verdict}");
}

/// Shrinking rejects smaller plans that fail with a different symptom.
#[test]
fn only_the_same_failure_counts() {
    let toy = Toy { flaw: Some(Flaw::Panics) };
    let plan = toy_plan(0);
    let verdict = run(&plan, &toy, TraceOutput::Discard).verdict;
    let failure = Failure::from_verdict(&plan, &verdict, "").expect("it fails");
    assert!(matches!(verdict, Verdict::Crash(_)), "{verdict}");
    let small = failure.shrink(&toy, 2, |_| ControlFlow::Continue(())).expect("it fails again");
    assert!(matches!(small.verdict, Verdict::Crash(_)) && small.plan.faults.is_empty(), "{}", small.plan);
    // No smaller plan shows this other symptom.
    let other = Failure { kind: FailureKind::Violation(Guarantee::Ordered), ..failure };
    let some =
        |shrunk: &ShrinkProgress| if shrunk.tried < 12 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
    assert!(other.shrink(&toy, 2, some).is_none());
}
