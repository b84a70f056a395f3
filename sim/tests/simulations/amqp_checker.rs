//! Corrupts the AMQP methods of a real run, and expects the rule that each corruption breaks.

use restante_proto::routing::RoutingChange;
use restante_sim::checkers::check;
use restante_sim::cluster::Cluster;
use restante_sim::history::Observation;
use restante_sim::history::amqp::Event::{self, Received, Sent};
use restante_sim::history::amqp::{Disposition, Request, Response};
use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::trace::TraceOutput;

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
