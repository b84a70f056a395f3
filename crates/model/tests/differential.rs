//! Checks the state machine against the model on generated histories.

use std::collections::BTreeSet;

use proptest::prelude::*;
use restante_model::differential::{check, check_bridges, check_routing};
use restante_model::{Event, Occurrence, Removal, Response, Slot, Stop, WaitEnd, Work};
use restante_proto::job::dependencies::BadRelation;
use restante_proto::queue::LeaseStatus;
use restante_proto::request::operation::Outcome;
use restante_proto::{SendOutcome, SendRejection};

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

proptest! {
    #![proptest_config(ProptestConfig {
        cases: ProptestConfig::default().cases.div_ceil(2),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn histories_with_routing_match_the_model(
        mix in any::<u64>().no_shrink(),
        history in prop::collection::vec(any::<u64>().no_shrink(), 0..300),
    ) {
        check_routing(mix, &history);
    }

    #[test]
    fn histories_with_bridges_match_the_model(
        mix in any::<u64>().no_shrink(),
        history in prop::collection::vec(any::<u64>().no_shrink(), 0..300),
    ) {
        check_bridges(mix, &history);
    }
}

/// Guards against a generator whose commands are mostly rejected.
#[test]
fn histories_reach_every_cause() {
    let mut arrivals = BTreeSet::new();
    let mut removals = BTreeSet::new();
    let mut endings = BTreeSet::new();
    let mut sessions = BTreeSet::new();
    let mut features = BTreeSet::new();
    let mut waits = BTreeSet::new();
    let steps = (0..32).flat_map(|mix| check(mix, &Vec::from_iter((mix * 1000..).take(300))));
    let routed = (0..8).flat_map(|mix| check_routing(mix, &Vec::from_iter((mix * 1000..).take(300))));
    let bridged = (0..20).flat_map(|mix| check_bridges(mix, &Vec::from_iter((mix * 1000..).take(300))));
    for event in steps.chain(routed).chain(bridged).flat_map(|step| step.events) {
        features.extend(feature(&event));
        match event {
            Event::Stored { cause, .. } => arrivals.insert(cause),
            Event::Removed { cause, .. } | Event::Unscheduled { cause, .. } => removals.insert(cause),
            Event::LeaseEnded { cause, .. } | Event::ConsumerEnded { cause, .. } => endings.insert(cause),
            Event::Session { change, .. } => sessions.insert(change),
            Event::WaitEnded { cause, .. } => waits.insert(cause),
            _ => continue,
        };
    }
    assert_eq!(Vec::from_iter(arrivals), restante_model::Arrival::ALL);
    assert_eq!(Vec::from_iter(removals), restante_model::Removal::ALL);
    assert_eq!(Vec::from_iter(endings), restante_model::Ending::ALL);
    assert_eq!(Vec::from_iter(sessions), restante_model::SessionEvent::ALL);
    let all = ["backpressure", "blocked", "group", "known key", "late", "long error", "overlap", "schedule", "suspect"];
    let of_jobs = [
        "barrier",
        "bulk action",
        "continuation",
        "redrive waits",
        "cycle",
        "merged",
        "missing",
        "not expecting",
        "not owner",
        "replaced",
        "slot",
    ];
    let of_incidents = ["discarded", "paused", "requeued", "retried", "timed out"];
    let of_bridges = ["fenced", "job stays", "too large"];
    assert_eq!(features, BTreeSet::from_iter(all.into_iter().chain(of_jobs).chain(of_incidents).chain(of_bridges)));
    assert_eq!(Vec::from_iter(waits), WaitEnd::ALL);
}

#[test]
fn histories_stop_every_kind_of_work() {
    // The model never stops these two itself.
    let mut missing =
        BTreeSet::from_iter(Work::ALL.iter().filter(|work| ![Work::Review, Work::Cleanup].contains(work)));
    for mix in 0..500 {
        let history = Vec::from_iter((mix * 1000..).take(300));
        let routed = if mix % 4 == 0 { check_routing(mix, &history) } else { Vec::new() };
        let bridged = if missing.contains(&Work::Forwarding) { check_bridges(mix, &history) } else { Vec::new() };
        for event in check(mix, &history).into_iter().chain(routed).chain(bridged).flat_map(|step| step.events) {
            if let Event::Stopped { work } = event {
                missing.remove(&work);
            }
        }
        if missing.is_empty() {
            return;
        }
    }
    panic!("no history has stopped {missing:?}");
}

/// The feature of jobs, schedules or bridges that an event shows.
fn feature(event: &Event) -> Option<&'static str> {
    Some(match event {
        Event::Sent { repeats_key: true, .. } => "known key",
        Event::Sent { result: Ok(SendOutcome::Merged(_)), .. } => "merged",
        Event::Sent { result: Ok(SendOutcome::Replaced(_)), .. } => "replaced",
        Event::Sent { result: Ok(SendOutcome::Rejected(SendRejection::Relation { problem, .. })), .. } => match problem
        {
            BadRelation::Missing => "missing",
            BadRelation::Cycle => "cycle",
            BadRelation::NotExpecting => "not expecting",
            BadRelation::NotOwner => "not owner",
            BadRelation::TooManyDependents => return None,
        },
        Event::Sent { result: Ok(SendOutcome::Rejected(SendRejection::PositionMismatch)), .. } => "fenced",
        Event::Sent { result: Ok(SendOutcome::Rejected(SendRejection::LargerThanQueue)), .. } => "too large",
        Event::Leased { stored, .. } if stored.history.last_error.iter().any(|it| it.starts_with("a bridge")) => {
            "job stays"
        }
        Event::LeaseStopped { stop: Stop::Requeue, .. } => "requeued",
        Event::LeaseStopped { stop: Stop::Timeout, .. } => "timed out",
        Event::CancelledLeft { retried: true, .. } => "retried",
        Event::CancelledLeft { retried: false, .. } => "discarded",
        Event::Removed { stored, .. } if stored.slot == Slot::Paused => "paused",
        Event::Continued { .. } => "continuation",
        Event::Scheduled { delayed } if delayed.redriven.is_some() => "redrive waits",
        Event::Unscheduled { cause: Removal::Acked, .. } => "barrier",
        Event::Removed { stored, .. } if stored.slot == Slot::Awaited => "slot",
        Event::Responded { result: Ok(Response::Operated(Outcome::Changed { changed: 1.., .. })), .. } => "bulk action",
        Event::Occurred { outcome: Occurrence::Sent(_), .. } => "schedule",
        Event::Occurred { outcome: Occurrence::Overlapped, .. } => "overlap",
        Event::Occurred { outcome: Occurrence::Blocked(_), .. } => "blocked",
        Event::Leased { stored, .. } if stored.history.is_suspect => "suspect",
        Event::Leased { stored, .. } if stored.error_bytes() > 0 => "long error",
        Event::Leased { stored, .. } if stored.is_late => "late",
        Event::Leased { stored, .. } if stored.group != 0 => "group",
        Event::Responded { result: Ok(Response::Settled(_, statuses)), .. } => {
            statuses.iter().find(|(_, status)| *status == LeaseStatus::Backpressure).map(|_| "backpressure")?
        }
        _ => return None,
    })
}
