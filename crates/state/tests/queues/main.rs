//! Checks queues, retained topics and operations: against a naive model on generated histories, and by example. The
//! fuzzer in `fuzz/` reuses the model and the runner.

mod cluster;
mod commands;
mod consumers;
mod fixture;
mod history;
mod model;
mod rules;
mod run;
mod work;

use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn histories_match_the_model(mix in any::<u128>().no_shrink(), steps in prop::collection::vec(any::<u128>().no_shrink(), 0..400)) {
        run::check(mix, &steps);
    }
}
