//! Checks the state machine against the model on generated histories.

use std::collections::BTreeSet;

use proptest::prelude::*;
use restante_model::Event;
use restante_model::differential::check;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Each seed stands for many choices, so only the list is shrunk.
    #[test]
    fn histories_match_the_model(
        mix in any::<u64>().no_shrink(),
        history in prop::collection::vec(any::<u64>().no_shrink(), 0..400),
    ) {
        check(mix, &history);
    }
}

/// Guards against a generator whose commands are mostly rejected.
#[test]
fn histories_reach_every_cause() {
    let (mut arrivals, mut removals, mut endings, mut sessions) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let steps = (0..24).flat_map(|mix| check(mix, &Vec::from_iter((mix * 1000..).take(300))));
    for event in steps.flat_map(|step| step.events) {
        match event {
            Event::Stored { cause, .. } => arrivals.insert(cause),
            Event::Removed { cause, .. } | Event::Unscheduled { cause, .. } => removals.insert(cause),
            Event::LeaseEnded { cause, .. } | Event::ConsumerEnded { cause, .. } => endings.insert(cause),
            Event::Session { change, .. } => sessions.insert(change),
            _ => continue,
        };
    }
    assert_eq!(Vec::from_iter(arrivals), restante_model::Arrival::ALL);
    assert_eq!(Vec::from_iter(removals), restante_model::Removal::ALL);
    assert_eq!(Vec::from_iter(endings), restante_model::Ending::ALL);
    assert_eq!(Vec::from_iter(sessions), restante_model::SessionEvent::ALL);
}
