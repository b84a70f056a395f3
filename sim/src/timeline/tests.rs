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

#[test]
fn summary_of_a_stall_names_the_client_and_the_faults_before_it() {
    let plan: Plan = "seed 3\nclients 2\nmessages 5\nduration 2s\nat 1s for 200ms pause a".parse().unwrap();
    let (mut outcome, record) = record(&plan, &Toy::default());
    outcome.verdict = Verdict::Liveness("available: 20s after healing, client2 has not finished sending".to_owned());
    let timeline = Timeline::new(&plan, &outcome, &record);
    let (focus, summary) = (&timeline.focuses[0], timeline.summarize(&timeline.focuses[0]));
    let sentence = "The cluster did not make progress in time: 20s after healing, client2 has not finished sending.";
    assert_eq!(summary.sentence, sentence);
    assert_eq!((focus.at, &summary.lanes), (outcome.simulated, &vec![timeline.lane("client2").unwrap()]));
    assert!(summary.facts.contains(&("Faults", "none active; the last, pause a, ended at 1.200 s".to_owned())));
    let last_ack = timeline.moments.iter().rfind(|moment| moment.kind == Kind::PublishAck).unwrap();
    assert!(summary.from <= last_ack.at, "{summary:?}");

    let during = timeline.summarize(&Focus { at: Duration::from_millis(1100), ..focus.clone() });
    assert!(during.facts.contains(&("Faults", "pause a since 1.000 s".to_owned())), "{during:?}");
    assert!(during.facts.contains(&("Servers", "a is paused".to_owned())), "{during:?}");
}
