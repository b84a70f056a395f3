//! Corrupts the MQTT packets of a real run, and expects the rule that each corruption breaks.

use mqtt_proto::v5::{self, Packet};
use restante_sim::checkers::check;
use restante_sim::cluster::Cluster;
use restante_sim::history::{Action, Connect, Observation, SessionOptions, Wire};
use restante_sim::plan::Plan;
use restante_sim::run::run;
use restante_sim::trace::TraceOutput;

const PLAN: &str = "seed 2\nservers a\nclients 2\nprotocols mqtt5\nfeatures wills last-values groups churn expiry\n\
                    operations 150\nduration 5s\ntick 5ms";

type Corruption = Box<dyn Fn(&mut Observation)>;

/// Applies a change to all packets of a direction that match a pattern.
macro_rules! packets {
    ($direction:ident, $pattern:pat => $change:expr) => {
        Box::new(|observation: &mut Observation| {
            if let Observation::Mqtt(_, Wire::$direction(packet)) = observation
                && let $pattern = &mut **packet
            {
                $change;
            }
        })
    };
}

/// Removes all packets of a direction and a type.
macro_rules! without {
    ($direction:ident, $type:ident) => {
        packets!($direction, packet @ Packet::$type(_) => *packet = Packet::Pingreq)
    };
}

fn sessions(change: fn(&mut SessionOptions)) -> Corruption {
    Box::new(move |observation| {
        if let Observation::Called(call) = observation
            && let Action::Connect(Connect { session: Some(session), .. }) = &mut call.action
        {
            change(session);
        }
    })
}

fn count(name: &str) -> v5::UserProperty {
    v5::UserProperty { name: name.into(), value: "1".into() }
}

fn corruptions() -> Vec<(&'static str, Corruption)> {
    use v5::{ConnectReasonCode as Connack, DisconnectReasonCode as Disconnect, PubackReasonCode as Puback};
    vec![
        ("other options", sessions(|it| it.will = None)),
        ("Receive Maximum", sessions(|it| it.receive_maximum = Some(1))),
        ("CONNACK misstates", packets!(Received, Packet::Connack(it) => it.session_present = false)),
        ("refused without a cause", packets!(Received, Packet::Connack(it) => it.reason_code = Connack::NotAuthorized)),
        ("a send is not its PUBLISH", packets!(Sent, Packet::Publish(it) => it.retain = false)),
        ("without a new PUBLISH", without!(Sent, Publish)),
        ("is not its outcome", packets!(Received, Packet::Puback(it) => it.reason_code = Puback::NotAuthorized)),
        (
            "misstates the skipped",
            packets!(Received, Packet::Puback(it) => it.properties.user_properties.push(count("restante-skipped"))),
        ),
        (
            "does not follow",
            packets!(Received, Packet::Publish(it) => it.properties.user_properties.push(count("restante-missed"))),
        ),
        ("released without a PUBREL", without!(Sent, Pubrel)),
        ("is not in the log", packets!(Sent, Packet::Subscribe(it) => it.topics[0].1.no_local ^= true)),
        ("wrong reason code", packets!(Received, Packet::Suback(it) => it.topics.clear())),
        ("does not follow", packets!(Received, Packet::Publish(it) => it.dup = false)),
        ("does not follow", packets!(Received, Packet::Publish(it) => it.retain = false)),
        ("does not follow", packets!(Received, Packet::Publish(it) => it.properties.subscription_id = None)),
        ("not for this session", packets!(Received, Packet::Publish(it) => it.payload = "m0 ".into())),
        (
            "Expiry",
            packets!(Received, Packet::Publish(it) => it.properties.message_expiry_interval.iter_mut().for_each(|it| *it += 9)),
        ),
        ("settled without being sent", without!(Received, Publish)),
        ("as its ack asks", without!(Sent, Pubrec)),
        ("PUBREL", without!(Received, Pubrel)),
        (
            "in a way that has no cause",
            packets!(Sent, Packet::Disconnect(it) => it.reason_code = Disconnect::DisconnectWithWillMessage),
        ),
        (
            "for ServerBusy has no cause",
            packets!(Received, Packet::Disconnect(it) => it.reason_code = Disconnect::ServerBusy),
        ),
    ]
}

#[test]
fn each_corruption_breaks_its_rule() {
    let plan: Plan = PLAN.parse().unwrap();
    let history = run(&plan, &Cluster, TraceOutput::Discard).history;
    assert_eq!(check(&history, &plan), []);
    let missed = corruptions().into_iter().filter_map(|(rule, corrupt)| {
        let mut history = history.clone();
        history.entries.iter_mut().for_each(|entry| corrupt(&mut entry.observation));
        let found = Vec::from_iter(check(&history, &plan).into_iter().map(|violation| violation.text));
        (!found.iter().any(|text| text.contains(rule))).then_some((rule, found))
    });
    assert_eq!(missed.collect::<Vec<_>>(), []);
}
