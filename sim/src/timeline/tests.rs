use super::*;
use crate::recording::record;
use crate::run::Verdict;
use crate::toy::{Flaw, Toy};

#[test]
fn violation_links_to_its_moments() {
    let mut plan = Plan::from_seed(2);
    plan.faults.clear();
    for flaw in [Flaw::NoOrder, Flaw::Corrupts, Flaw::NoMark, Flaw::Panics] {
        let (outcome, record) = record(&plan, &Toy { flaw: Some(flaw) });
        assert_ne!(outcome.verdict, Verdict::Passed, "{flaw:?}");
        let timeline = Timeline::new(&plan, &outcome, &record);
        assert!(!timeline.focuses.is_empty(), "{flaw:?}");
        for focus in &timeline.focuses {
            assert!(!focus.moments.is_empty(), "{focus:?}");
            assert!(focus.at <= outcome.simulated);
            for send in &focus.sends {
                assert!(focus.moments.iter().any(|n| timeline.moments[*n].send.as_ref() == Some(send)), "{focus:?}");
            }
        }
    }
}
