//! Checks that the oracle detects each bug of the toy broker and attributes it to the right guarantee.

use restante_sim::checkers::Guarantee;
use restante_sim::run::{Verdict, run};
use restante_sim::scenario::Scenario;
use restante_sim::toy::{Flaw, Toy};
use restante_sim::trace::TraceOutput;

/// Returns the first seed that fails with `flaw` enabled, and its verdict.
fn catch(flaw: Flaw, seeds: u64) -> (u64, Verdict) {
    let toy = Toy { flaw: Some(flaw) };
    let mut verdicts = (0..seeds).map(|seed| (seed, run(&toy.plan_for_seed(seed), &toy, TraceOutput::Discard).verdict));
    verdicts.find(|(_, verdict)| *verdict != Verdict::Passed).expect("no seed caught it")
}

fn assert_violates(flaw: Flaw, seeds: u64, guarantee: Guarantee) {
    let (seed, verdict) = catch(flaw, seeds);
    let Verdict::Safety(violations) = &verdict else { panic!("seed {seed}: {verdict}") };
    assert!(violations.iter().any(|violation| violation.guarantee == guarantee), "seed {seed}: {verdict}");
}

#[test]
fn ack_before_sync_violates_durable() {
    assert_violates(Flaw::NoSync, 20, Guarantee::Durable);
}

#[test]
fn missing_deduplication_violates_deduplicated() {
    assert_violates(Flaw::NoDedup, 20, Guarantee::Deduplicated);
}

#[test]
fn reversed_delivery_violates_ordered() {
    assert_violates(Flaw::NoOrder, 5, Guarantee::Ordered);
}

#[test]
fn missing_fencing_violates_exclusive() {
    assert_violates(Flaw::NoFence, 5, Guarantee::Exclusive);
}

#[test]
fn missing_redelivery_flag_violates_deduplicated() {
    assert_violates(Flaw::NoMark, 20, Guarantee::Deduplicated);
}

#[test]
fn corrupted_payload_violates_honest() {
    assert_violates(Flaw::Corrupts, 5, Guarantee::Honest);
}

#[test]
fn a_panic_in_a_task_is_a_crash() {
    let (_, verdict) = catch(Flaw::Panics, 5);
    assert!(matches!(&verdict, Verdict::Crash(text) if text.contains("on purpose")), "{verdict}");
}

#[test]
fn a_server_that_stops_answering_breaks_liveness() {
    let (_, verdict) = catch(Flaw::Hangs, 5);
    assert!(matches!(&verdict, Verdict::Liveness(_)), "{verdict}");
}
