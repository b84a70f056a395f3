//! Corrupts the AMQP methods of a real run, and expects the rule that each corruption breaks. Also checks when a server
//! closes its connections for lack of a leader.

use std::time::Duration;

use restante_proto::ErrorCode;
use restante_proto::routing::RoutingChange;
use restante_sim::checkers::check;
use restante_sim::cluster::Cluster;
use restante_sim::history::amqp::Event::{self, Received, Sent};
use restante_sim::history::amqp::{Disposition, Request, Response};
use restante_sim::history::{History, Observation};
use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::trace::TraceOutput;

use crate::support::passes;

const PLAN: &str =
    "seed 1\nservers a\nclients 2\nprotocols native\nfeatures amqp\noperations 300\nduration 8s\ntick 2ms";

type Corruption = fn(&mut Event);

/// Each line is a rule, and a change to all events that match a pattern.
macro_rules! corruptions {
    ($($rule:literal: $pattern:pat => $change:expr;)+) => {
        &[$(($rule, |event| if let $pattern = event { $change })),+]
    };
}

const CORRUPTIONS: &[(&str, Corruption)] = corruptions! {
    "an AMQP client published": Sent(_, Request::Publish { message, .. }) => message.key.push('x');
    "an AMQP client asked for": Sent(_, Request::Change(RoutingChange::Bind(binding))) => binding.key.push('x');
    "a return is not": Sent(_, Request::Publish { mandatory, .. }) => *mandatory = false;
    "overtaken a return": Received(_, response @ Response::Return(_)) => *response = Response::Blocked(false);
    "a confirm is not": Received(_, Response::Confirm { is_nack, .. }) => *is_nack ^= true;
    "overtaken an earlier one": Received(_, Response::Confirm { multiple, .. }) => *multiple = false;
    "is missing": Received(_, response @ Response::Confirm { .. }) => *response = Response::Blocked(false);
    "an answer is not": Received(_, Response::Queue { messages, .. }) => *messages += 1000;
    "a delivery differs": Received(_, Response::Deliver { redelivered, .. }) => *redelivered ^= true;
    "a delivery differs": Received(_, Response::Deliver { message, .. }) => message.properties = Default::default();
    "not in this way": Sent(_, Request::Settle { how, .. }) => *how = Disposition::Requeue;
    "has no cause": Received(_, Response::Close { code, .. }) => *code = 541;
};

#[test]
fn each_corruption_breaks_its_rule() {
    let plan: Plan = PLAN.parse().unwrap();
    let history = run(&plan, &Cluster, TraceOutput::Discard).history;
    assert_eq!(check(&history, &plan), []);
    for (rule, corrupt) in CORRUPTIONS {
        let mut history = history.clone();
        for entry in &mut history.entries {
            if let Observation::Amqp(_, event) = &mut entry.observation {
                corrupt(event);
            }
        }
        let found = Vec::from_iter(check(&history, &plan).into_iter().map(|violation| violation.text));
        assert!(found.iter().any(|text| text.contains(rule)), "{rule}: {found:?}");
    }
}

#[test]
fn ack_follows_earlier_publishes() {
    let is_rejected = (1..=8).any(|seed| {
        let text = PLAN.replace("seed 1", &format!("seed {seed}"));
        let mut history = passes(&text).history;
        // The journal now has every publish before every ack, and the log does not.
        history.entries.sort_by_key(|entry| {
            matches!(&entry.observation, Observation::Amqp(_, event) if matches!(**event, Sent(_, Request::Settle { .. })))
        });
        check(&history, &text.parse().unwrap()).iter().any(|it| it.text.starts_with("an ack has overtaken"))
    });
    assert!(is_rejected);
}

/// Six clients, of which some are connected to each server.
const CLUSTER: &str = "seed 1\nclients 6\nprotocols native\nfeatures amqp\noperations 120\nelection-timeout default\n\
                       latency 1ms..2ms\ntick 2ms\nduration 8s";

/// Whether a client reads a `connection.close` for lack of a leader.
fn is_release(observation: &Observation) -> bool {
    let Observation::Amqp(_, event) = observation else { return false };
    matches!(&**event, Received(0, Response::Close { text, .. }) if text.contains(&ErrorCode::NoLeader.to_string()))
}

/// The times of those closes.
fn releases(history: &History) -> Vec<Duration> {
    history.entries.iter().filter(|it| is_release(&it.observation)).map(|it| it.at).collect()
}

#[test]
fn server_that_is_cut_off_releases_its_clients() {
    for fault in ["partition leader | a b c", "one-way a c > b"] {
        let text = format!("{CLUSTER}\nat 3s for 5s {fault}");
        let mut history = passes(&text).history;
        let first = *releases(&history).first().expect("a client of that server");
        assert!(first < Duration::from_secs(6), "{fault}: {first:?}");

        // Four seconds later, the same closes are too late.
        history
            .entries
            .iter_mut()
            .filter(|it| is_release(&it.observation))
            .for_each(|it| it.at += Duration::from_secs(4));
        let found = check(&history, &text.parse().unwrap());
        assert!(found.iter().any(|it| it.text.contains("keeps its client")), "{fault}: {found:?}");
    }
}

#[test]
fn election_keeps_the_clients_of_the_other_servers() {
    for fault in ["crash leader", "isolate leader"] {
        let history = passes(&format!("{CLUSTER}\nat 3s for 5s {fault}")).history;
        let during = &history.faults[0].during;
        assert_eq!(releases(&history).into_iter().find(|at| during.contains(at)), None, "{fault}");
    }
}
