//! Tests the recording and text explanation of runs of the real cluster.

use std::time::Duration;

use restante_sim::cluster::Cluster;
use restante_sim::history::{Label, Observation, Received};
use restante_sim::plan::Plan;
use restante_sim::recording::{Recording, record};
use restante_sim::report::text::{self, Options};
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::timeline::{Kind, SpanKind, Timeline};
use restante_sim::trace::TraceOutput;

use crate::support::{RepeatsDelivery, deliveries};

const PLAN: &str = "seed 7\nclients 3\noperations 60\nduration 5s\nat 1.5s for 1s crash a\nat 3s for 500ms pause b\n\
                    at 4s for 300ms partition c | a b";

#[test]
fn recording_preserves_the_run_and_shows_leaders() {
    let plan: Plan = PLAN.parse().unwrap();
    let (outcome, record) = record(&plan, &Cluster);
    let plain = run(&plan, &Cluster, TraceOutput::Discard);
    assert_eq!((outcome.hash, outcome.events, &outcome.verdict), (plain.hash, plain.events, &Verdict::Passed));
    assert_eq!(record.events.len() as u64, outcome.events);
    let timeline = Timeline::new(&plan, &outcome, &record);
    assert_eq!(timeline.lanes.iter().filter(|lane| lane.is_server).count(), 3);
    assert_eq!(timeline.faults.len(), 3);
    assert!(timeline.faults.iter().any(|fault| fault.is_link && fault.lanes.len() == 3));
    assert!(timeline.explanation.findings.is_empty());
    // Each term has one leader, and all followers agree on it.
    let leaders: Vec<_> = timeline.leadership.iter().filter(|period| period.leader == Some(period.lane)).collect();
    assert!(!leaders.is_empty());
    for period in timeline.leadership.iter().filter(|period| period.leader.is_some()) {
        assert!(
            leaders.iter().any(|leader| (leader.term, leader.leader) == (period.term, period.leader)),
            "{period:?}"
        );
    }
    let kinds = |kind: SpanKind| timeline.spans.iter().filter(move |span| span.kind == kind).count();
    assert_eq!((kinds(SpanKind::Down), kinds(SpanKind::Paused)), (1, 1));
    assert!(record.logs.iter().any(|logged| logged.text.contains("bootstrapping a cluster")), "{:?}", record.logs);
    assert!(timeline.moments.is_sorted_by_key(|moment| moment.ordinal));
}

#[test]
fn one_send_is_followed_from_its_sender_to_its_consumer() {
    let plan: Plan = "seed 3\nclients 2\noperations 20\nduration 3s".parse().unwrap();
    let (outcome, record) = record(&plan, &Cluster);
    assert_eq!(outcome.verdict, Verdict::Passed);
    let timeline = Timeline::new(&plan, &outcome, &record);
    let deliveries = timeline.moments.iter().filter(|moment| moment.kind == Kind::Delivered);
    let sends: Vec<_> = deliveries.filter_map(|moment| moment.send.as_ref()).collect();
    assert!(!sends.is_empty());
    for send in sends {
        let about = record.messages.iter().filter(|message| message.summary.sends.contains(send));
        let texts: Vec<&str> = about.map(|message| message.summary.text.as_str()).collect();
        for part in ["Send #", "Append term", "Publish", "Deliver to"] {
            assert!(texts.iter().any(|text| text.starts_with(part)), "{send}: no {part} in {texts:?}");
        }
    }
    let malformed = record.messages.iter().find(|message| message.summary.text.contains("malformed"));
    assert_eq!(malformed, None);
    // Without faults, only messages in flight to a closing connection go unread.
    let lost = record.messages.iter().filter(|message| message.read.is_none()).count();
    assert!(lost * 20 < record.messages.len(), "{lost} of {}", record.messages.len());
}

fn explanation(plan: &Plan, outcome: &Outcome, record: &Recording, options: &Options) -> String {
    let timeline = Timeline::new(plan, outcome, record);
    let mut out = Vec::new();
    text::write(&mut out, plan, outcome, record, &timeline, options).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn explanation_shows_faults_leaders_and_traffic() {
    let plan: Plan = "seed 7\nclients 2\noperations 80\nduration 3s\nat 1.5s for 500ms crash a".parse().unwrap();
    let (outcome, record) = record(&plan, &Cluster);
    let text = explanation(&plan, &outcome, &record, &Options::default());
    for part in [
        "All guarantees held",
        "leads term",
        "fault begins: crash a, for 500ms",
        "a         loses power",
        "restarts (generation 2)",
        "logs: all listed servers are empty",
        " sent ",
        "the run ends",
    ] {
        assert!(text.contains(part), "no {part:?} in\n{text}");
    }
    assert!(text.starts_with("All guarantees held") && !text.contains("probe "), "{text}");
    let details = explanation(&plan, &outcome, &record, &Options { details: true, ..Options::default() });
    assert!(details.contains("probe LeaderElected"), "{details}");
    assert!(!text.contains("Heartbeat"), "messages are shown only on request");
    assert!(
        text.lines()
            .filter(|line| line.contains("… until"))
            .all(|line| line.chars().count() <= text::COLUMNS || !line.contains("; ")),
        "{text}"
    );
    assert!(text.lines().count() < 250, "{} lines", text.lines().count());

    let all = explanation(&plan, &outcome, &record, &Options { all: true, ..Options::default() });
    assert!(all.contains("Heartbeat") && all.contains(": send m") && all.contains("Append term"), "{all}");

    let one = Options { host: Some("client2".to_owned()), ..Options::default() };
    let one = explanation(&plan, &outcome, &record, &one);
    assert!(one.contains("client2   #") && !one.contains("client1   "), "{one}");
    assert!(one.contains("fault begins"), "faults are shown for every host");

    let unknown = Options { host: Some("zoe".to_owned()), ..Options::default() };
    let timeline = Timeline::new(&plan, &outcome, &record);
    let error = text::write(&mut Vec::new(), &plan, &outcome, &record, &timeline, &unknown).unwrap_err().to_string();
    assert!(error.contains("\"zoe\"") && error.contains("client1"), "{error}");

    let from = Some(Duration::from_millis(1000));
    let to = Some(Duration::from_millis(2000));
    let part = explanation(&plan, &outcome, &record, &Options { from, to, ..Options::default() });
    let times = part.lines().filter_map(|line| line.get(1..9)?.trim().parse::<f64>().ok());
    let last = outcome.simulated.as_secs_f64();
    let (within, others): (Vec<f64>, Vec<f64>) = times.partition(|at| (1.0..=2.0).contains(at));
    assert!(!within.is_empty() && others.iter().all(|at| *at > last - 0.001), "{part}");
}

#[test]
fn explanation_opens_with_the_history_of_the_message() {
    let plan = RepeatsDelivery::plan(0);
    let (outcome, record) = record(&plan, &RepeatsDelivery);
    let first = &deliveries(&outcome.history).next().expect("a delivery").observation;
    let Observation::Received(_, Received::Message(_, repeated)) = first else { unreachable!() };
    let label = Label::of(&repeated.payload).expect("a label");
    let text = explanation(&plan, &outcome, &record, &Options::default());
    let (opening, _) = text.split_once("Seed 0").expect("a timeline follows");
    assert!(opening.starts_with("FAILED at ") && opening.lines().count() < 80, "{opening}");
    let sent = format!("send {label}");
    let stored = format!("message {label} from");
    let received = format!("receives {label}");
    let mut rest = opening;
    for part in ["Faults:", "connect over library", &sent, &stored, &received, &received, "Servers: a won term"] {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("{part:?} is missing or out of order in\n{opening}")).1;
    }
}

#[test]
fn explanation_of_a_server_failure_shows_its_storage_and_membership() {
    let mut outcome = run(&PLAN.parse().unwrap(), &Cluster, TraceOutput::Discard);
    outcome.verdict = Verdict::Disagreement("a has lost an entry".into());
    outcome.simulated = Duration::from_millis(2700);
    let text = restante_sim::explanation::Explanation::new(&outcome).to_string();
    for event in ["state_loaded", "log.opened", "member_status"] {
        assert!(text.lines().any(|line| line.starts_with('!') && line.contains(event)), "no {event} in {text}");
    }
}
