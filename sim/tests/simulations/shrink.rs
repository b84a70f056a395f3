//! Checks that seed search and proptest both find a bug and shrink its plan.

use std::ops::ControlFlow;
use std::path::Path;

use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::search::check::Checks;
use restante_sim::search::failure::Failure;
use restante_sim::search::failure_kind::FailureKind;
use restante_sim::search::shrink::ShrinkProgress;
use restante_sim::search::strategy::Plans;
use restante_sim::trace::TraceOutput;

use crate::support::RepeatsDelivery;

fn checks() -> Checks<'static> {
    let mut checks = Checks::new(&RepeatsDelivery);
    checks.save_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("shrink");
    checks.jobs = 1;
    checks
}

fn failure_of(plan: &Plan) -> Failure {
    Failure::of(plan, &run(plan, &RepeatsDelivery, TraceOutput::Discard)).expect("the plan fails")
}

fn assert_shrunk(plan: &Plan) {
    assert!(plan.faults.is_empty() && plan.operations as usize - plan.skip.len() <= 10, "{plan}");
    assert!(matches!(failure_of(plan).kind, FailureKind::Violation(_)));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "failures are saved in the real file system")]
fn search_shrinks_explains_and_saves_a_failure() {
    let panic = std::panic::catch_unwind(|| checks().seeds(0, 5)).expect_err("it fails");
    let text = panic.downcast_ref::<String>().expect("a text");
    let part = |start: &str| text.lines().find_map(|line| line.strip_prefix(start)).expect(text);
    let path = part("saved ");
    assert!(part("replay with: ").contains(path), "{text}");
    let saved = |extension| std::fs::read_to_string(Path::new(path).with_extension(extension)).expect(extension);
    assert!(saved("txt").starts_with("FAILED at ") && text.contains(&saved("txt")), "{text}");
    assert!(saved("history").contains(" receives m"));
    assert_shrunk(&saved("plan").parse().expect("a plan"));
}

#[test]
fn proptest_shrinks_a_failure() {
    let failure = checks().try_random_plans(Plans { generate: RepeatsDelivery::plan }, 11, 5).expect_err("it fails");
    assert_shrunk(&failure.plan);
}

#[test]
fn only_the_same_failure_counts() {
    let plan = RepeatsDelivery::plan(0);
    let other = Failure { kind: FailureKind::Liveness, ..failure_of(&plan) };
    let briefly = |progress: &ShrinkProgress| {
        assert_eq!(progress.plan, plan);
        if progress.tried < 3 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    assert!(other.shrink(&RepeatsDelivery, 1, briefly).is_none());
}
