//! Checks the state machine against a naive model on generated histories. The fuzzer in `fuzz/` reuses the model and
//! the runner.

mod fanout;
mod history;
mod model;
mod operation;
mod requests;
mod run;

use history::Mix;
use proptest::prelude::*;
use run::check;

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(cases(4000))]

    #[test]
    fn sends_and_acks(
        steps in history::history(Mix { sends: 12, acks: 6, consumers: 1, others: 3, checkpoints: 1, sharing: 1 })
    ) {
        check(&steps);
    }

    #[test]
    fn consumers_attach_and_detach(
        steps in history::history(Mix { sends: 6, acks: 3, consumers: 3, others: 1, checkpoints: 1, sharing: 1 })
    ) {
        check(&steps);
    }

    #[test]
    fn topics_and_delivery_receipts(
        steps in history::history(
            Mix { sends: 2, acks: 5, consumers: 1, others: 2, checkpoints: 3, sharing: 10 }
        )
    ) {
        check(&steps);
    }

    #[test]
    fn everything_with_many_checkpoints(
        steps in history::history(Mix { sends: 4, acks: 3, consumers: 1, others: 5, checkpoints: 5, sharing: 3 })
    ) {
        check(&steps);
    }
}
