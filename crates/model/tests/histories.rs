//! Checks the state machine against the model on a few generated histories. `differential.rs` checks many more.

use proptest::prelude::*;
use restante_model::differential::check;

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
