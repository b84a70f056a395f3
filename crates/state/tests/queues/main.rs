//! Checks queues, retained topics, sessions and operations: against a naive model on generated histories, and by example. The
//! fuzzer in `fuzz/` reuses the model and the runner.

mod cluster;
mod commands;
mod consumers;
mod fixture;
mod history;
mod hostile;
mod model;
mod monitoring;
mod rules;
mod run;
mod sessions;
mod work;

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use restante_proto::query::Counters;
use restante_proto::sharing::Address;

/// A mix of commands and the steps of a history. Each number encodes many choices, so only the list is shrunk.
fn history() -> impl Strategy<Value = (u128, Vec<u128>)> {
    (any::<u128>().no_shrink(), prop::collection::vec(any::<u128>().no_shrink(), 0..400))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn histories_match_the_model((mix, steps) in history()) {
        run::check(mix, &steps);
    }

    #[test]
    fn extreme_arguments_leave_the_replicas_equal((mix, steps) in history()) {
        hostile::commands(mix, &steps);
    }

    #[test]
    fn sessions_leave_the_state_consistent((_, steps) in history()) {
        sessions::check(&steps);
    }

    #[test]
    fn corrupt_records_cause_no_panic((mix, steps) in history()) {
        hostile::records(mix, &steps);
    }
}

/// Guards against a generator whose commands are mostly rejected.
#[test]
fn histories_reach_every_way_in_which_a_message_ends() {
    let (mut runner, mut reached) = (TestRunner::deterministic(), BTreeSet::new());
    for _ in 0..32 {
        let (mix, steps) = history().new_tree(&mut runner).unwrap().current();
        for (address, log) in run::Run::of(mix, &steps).model.logs {
            let endings = log.counters.endings().into_iter().filter(|(_, count)| *count > 0);
            reached.extend(
                endings
                    .map(|(ending, _)| ending)
                    .filter(|ending| matches!(address, Address::Queue(_)) || *ending == "replaced"),
            );
        }
    }
    assert_eq!(reached, Counters::default().endings().map(|(ending, _)| ending).into());
}
