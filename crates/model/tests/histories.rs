//! Checks the state machine against the model on a few generated histories. `differential.rs` checks many more.

use proptest::prelude::*;
use restante_model::differential::{Prefix, check};

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn sampled_histories_match_the_model(
        mix in any::<u64>().no_shrink(),
        history in prop::collection::vec(any::<u64>().no_shrink(), 0..200),
    ) {
        check(mix, &history);
    }
}

/// If one continuation changed the prefix's checkpoint, the next would differ from the model.
#[test]
fn continuations_of_a_prefix_are_independent() {
    let prefix = Prefix::new(1000, &Vec::from_iter(2000..2030), true);
    for shift in 0..4 {
        prefix.check(&[(1, [0, shift].as_slice()), (2, [shift; 40].as_slice())], Some(3000));
    }
}
