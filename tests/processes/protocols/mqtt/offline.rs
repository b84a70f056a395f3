//! What is stored for sessions without a connection, and what is left when they end or are taken over.

use mqtt_proto::v5::{self, DisconnectReasonCode as Code, Packet};
use mqtt_proto::{QoS, QosPid};
use serde_json::json;

use super::client::{Client, clean, count_in, message, options, persistent, pid, text};
use super::{retained, single, with_will};
use crate::http::api::{Api, field, ready_cluster};
use crate::support::http::{ask, call};
use crate::support::wait_for;

/// Leaves a persistent session that subscribes to `filter`.
fn leave(address: &str, id: &str, filter: &str, qos: QoS) {
    let mut client = Client::connect(address, &persistent(id), false);
    client.subscribe(filter, qos);
    client.disconnect();
    let is_offline = || session(address, id)["server"].is_null().then_some(());
    wait_for("the session to be offline", is_offline);
}

fn session(address: &str, id: &str) -> serde_json::Value {
    let page = Api(address.to_owned()).get("/mqtt/sessions");
    page["sessions"].as_array().unwrap().iter().find(|it| it["client"] == id).cloned().unwrap_or_default()
}

/// The advice for all problems of the cluster.
fn actions(address: &str) -> String {
    field(&Api(address.to_owned()).get("/cluster")["problems"], "action").to_string()
}

/// Mosquitto 2.1.2 stores no message at QoS 0 for an offline session, unless `queue_qos0_messages` is set.
#[test]
fn qos_0_is_stored_for_an_offline_session_only_on_request() {
    let (cluster, address) = single();
    leave(&address, "display", "power", QoS::Level0);
    leave(&address, "logger", "power", QoS::Level1);
    let mut meter = Client::connect(&address, &clean("meter"), false);
    let mut publish_both = |round: &str| {
        meter.send(message(QosPid::Level0, "power", &format!("{round} at 0")));
        meter.publish("power", &format!("{round} at 1"));
    };
    publish_both("first");
    cluster.run(&["quota", "set", "--offline-qos0", "true"]).ok();
    publish_both("second");

    let mut display = Client::connect(&address, &persistent("display"), true);
    assert_eq!([(); 2].map(|()| display.take()), ["power second at 0", "power second at 1"]);
    let mut logger = Client::connect(&address, &persistent("logger"), true);
    assert_eq!([(); 3].map(|()| logger.take()), ["power first at 1", "power second at 0", "power second at 1"]);
    assert_eq!(session(&address, "display")["skipped"], 0);
}

/// A forgotten `mosquitto_sub -c -q 1` (Debian, 2.0.11) leaves such a session, or such a shared subscription.
#[test]
fn full_offline_session_keeps_its_messages_and_affects_no_other_client() {
    for (filter, name) in [("#", "session old-laptop"), ("$share/old/#", "group $share/old/#")] {
        let cluster = ready_cluster(1, &[], &["--offline-session-bytes", "600"]);
        let address = cluster.address(0);
        leave(&address, "old-laptop", filter, QoS::Level1);
        let mut live = Client::connect(&address, &clean("live"), false);
        live.subscribe("alarm", QoS::Level1);
        Client::connect(&address, &clean("sensor"), false).publish("$hidden", "takes no space");
        for (number, skipped) in [("1", 0), ("2", 0), ("3", 1), ("4", 1)] {
            assert_eq!(Client::connect(&address, &clean("sensor"), false).publish_past_full("alarm", number), skipped);
            assert_eq!(live.take(), format!("alarm {number}"));
        }
        assert!(
            ask(&address, "GET", "/metrics", None).text.contains("restante_mqtt_offline_skipped_messages_total 2\n")
        );
        assert!(cluster.run(&["status"]).ok().contains(&format!("offline MQTT {name} ")));
        let is_logged =
            |line: &str| line.contains("mqtt_offline_session_full") && line.contains(name.split_once(' ').unwrap().1);
        wait_for("a log line", || cluster.log(0).lines().any(is_logged).then_some(()));

        cluster.run(&["quota", "set", "--offline-when-full", "reject"]).ok();
        let mut sensor = Client::connect(&address, &clean("sensor"), false);
        sensor.send(message(QosPid::Level1(pid(1)), "alarm", "rejected"));
        sensor.expect_disconnect(Code::QuotaExceeded);

        let mut laptop = Client::connect(&address, &persistent("old-laptop"), true);
        Client::connect(&address, &clean("sensor"), false).publish("alarm", "5");
        assert_eq!([(); 3].map(|()| laptop.take()), ["alarm 1", "alarm 2", "alarm 5"]);
    }
}

#[test]
fn gap_is_reported_with_one_message_and_again_when_that_is_resent() {
    for (filter, qos) in [("alarm", QoS::Level1), ("$share/g/alarm", QoS::Level1), ("$share/g/alarm", QoS::Level2)] {
        let cluster = ready_cluster(1, &[], &["--offline-session-bytes", "600"]);
        let address = cluster.address(0);
        leave(&address, "laptop", filter, qos);
        let mut sensor = Client::connect(&address, &clean("sensor"), false);
        ["1", "2"].into_iter().for_each(|number| sensor.publish_once("alarm", number));
        assert_eq!(["3", "4", "5"].map(|number| sensor.publish_past_full("alarm", number)), [1; 3]);

        for is_first in [true, false] {
            let mut laptop = Client::connect(&address, &persistent("laptop"), true);
            let received = [(); 2].map(|()| laptop.receive());
            assert!(!is_first || received.iter().all(|publish| !publish.dup), "{received:?}");
            let mut gaps = received.map(|it| (text(&it), count_in(&it.properties.user_properties, "restante-missed")));
            gaps.sort();
            assert_eq!(gaps, [("alarm 1".to_owned(), 0), ("alarm 2".to_owned(), 3)]);
            laptop.disconnect();
        }
    }
}

#[test]
fn offline_session_is_reported_as_filling_only_if_it_would_reject_publishes() {
    let cluster = ready_cluster(1, &[], &["--offline-session-bytes", "1000"]);
    let address = cluster.address(0);
    leave(&address, "laptop", "alarm", QoS::Level1);
    let mut sensor = Client::connect(&address, &clean("sensor"), false);
    ["1", "2"].into_iter().for_each(|number| sensor.publish("alarm", number));
    assert!(!actions(&address).contains("laptop"));
    cluster.run(&["quota", "set", "--offline-when-full", "reject"]).ok();
    assert!(actions(&address).contains("restante mqtt end-session laptop"));
}

#[test]
fn full_subscribed_queue_is_announced_and_then_disconnects_the_publisher() {
    let (cluster, address) = single();
    cluster.run(&["queue", "create", "audit", "--max-messages", "2"]).ok();
    cluster.run(&["queue", "subscribe", "audit", "alarm"]).ok();
    let problems = || field(&Api(address.clone()).get("/cluster")["problems"], "code");
    let mut sensor = Client::connect(&address, &clean("sensor"), false);
    sensor.publish("alarm", "1");
    assert!(problems().as_array().unwrap().contains(&json!("subscriber_filling")));
    sensor.publish("alarm", "2");
    sensor.send(message(QosPid::Level1(pid(1)), "alarm", "3"));
    assert!(sensor.expect_disconnect(Code::QuotaExceeded).contains("a subscriber of the topic is full"));

    let cure = "restante queue subscribe audit alarm --when-full skip";
    assert!(actions(&address).contains(cure));
    cluster.run(&Vec::from_iter(cure.split(' ').skip(1))).ok();
    assert_eq!(Client::connect(&address, &clean("other"), false).publish_past_full("alarm", "3"), 1);
}

#[test]
fn sessions_that_are_away_for_long_leave_space_for_a_new_one() {
    let cluster = ready_cluster(1, &[], &["--offline-bytes", "100KiB"]);
    let address = cluster.address(0);
    let picture = "x".repeat(1000);
    let screens = ["a", "b", "c", "d"];
    screens.iter().for_each(|id| leave(&address, id, "camera", QoS::Level1));
    let mut camera = Client::connect(&address, &clean("camera"), false);
    (0..100).for_each(|_| _ = camera.publish_past_full("camera", &picture));
    let bytes: u64 = screens.iter().map(|id| session(&address, id)["bytes"].as_u64().unwrap()).sum();
    assert!((50_000..100 << 10).contains(&bytes), "{bytes}");

    leave(&address, "lock", "door", QoS::Level1);
    camera.publish("door", "open");
    assert_eq!(Client::connect(&address, &persistent("lock"), true).take(), "door open");
}

#[test]
fn ended_session_leaves_nothing_behind() {
    let (cluster, address) = single();
    let api = Api(address.clone());
    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    let before = api.get("/usage")["stored_bytes"].clone();
    leave(&address, "own", "jobs/#", QoS::Level1);
    leave(&address, "member", "$share/workers/jobs/#", QoS::Level1);
    publisher.publish("jobs/1", "x");

    assert!(cluster.run(&["mqtt", "sessions", "--offline"]).ok().contains("member"));
    cluster.run(&["mqtt", "end-session", "own"]).fails(2, "1 subscription and 1 message");
    for id in ["own", "member"] {
        cluster.run(&["mqtt", "end-session", id, "--yes"]).ok();
    }
    assert_eq!(call(&address, "DELETE", "/mqtt/sessions/own", None).json()["code"], "no_such_session");
    assert_eq!((api.get("/usage")["stored_bytes"].clone(), api.get("/queues")["queues"].clone()), (before, json!([])));
}

#[test]
fn member_at_qos_0_does_not_make_its_group_skip_messages() {
    let cluster = ready_cluster(1, &[], &["--inbox-messages", "1"]);
    let address = cluster.address(0);
    let mut worker = Client::connect(&address, &clean("worker"), false);
    worker.subscribe("$share/workers/jobs", QoS::Level1);
    let mut visitor = Client::connect(&address, &clean("visitor"), false);
    visitor.subscribe("$share/workers/jobs", QoS::Level0);
    visitor.disconnect();

    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    publisher.publish("jobs", "1");
    publisher.send(message(QosPid::Level1(pid(2)), "jobs", "2"));
    publisher.expect_disconnect(Code::QuotaExceeded);
}

#[test]
fn queue_that_an_operator_has_created_outlives_its_group() {
    let (cluster, address) = single();
    cluster.run(&["queue", "create", "$share/workers/jobs"]).ok();
    leave(&address, "member", "$share/workers/jobs", QoS::Level1);
    Client::connect(&address, &clean("publisher"), false).publish("jobs", "kept");
    cluster.run(&["mqtt", "end-session", "member", "--yes"]).ok();
    assert!(cluster.run(&["queue", "peek", "$share/workers/jobs"]).ok().contains("kept"));
}

#[test]
fn operator_browses_and_deletes_retained_messages() {
    let (cluster, address) = single();
    let mut client = Client::connect(&address, &clean("house"), false);
    for topic in ["home", "home/cellar/pump", "home/cellar/v1.2", "home/cellar-door", "home/lamp", "shed/lamp"] {
        client.publish_packet(retained(topic, "on"));
    }
    let retained = |arguments: &[&str]| cluster.run(&[&["mqtt", "retained"], arguments].concat());
    let list = |arguments: &[&str]| {
        let table = retained(&[&["list"], arguments].concat()).ok();
        Vec::from_iter(table.lines().skip(1).map(|line| line.split(' ').next().unwrap().to_owned()))
    };
    assert_eq!(list(&[]), ["home", "home/#", "shed/#"]);
    assert_eq!(list(&["home"]), ["home/cellar-door", "home/cellar/#", "home/lamp"]);
    assert_eq!(retained(&["get", "home/cellar/v1.2"]).ok(), "on\n");

    retained(&["delete", "home/cellar/#"]).fails(2, "2 retained messages");
    retained(&["delete", "home/cellar/#", "--yes"]).ok();
    retained(&["delete", "home"]).ok();
    assert_eq!(list(&["--recursive"]), ["home/cellar-door", "home/lamp", "shed/lamp"]);
    client.subscribe("home/#", QoS::Level0);
    assert_eq!(client.take(), "home/cellar-door on");
}

/// `publish.single` of paho-mqtt 2.2.0 (PyPI) does not wait for the server's close after its DISCONNECT. Behind a load
/// balancer, its next call connects to another server.
#[test]
fn orderly_disconnect_is_applied_before_a_takeover_at_another_server() {
    const ROUNDS: usize = 90;
    let cluster = ready_cluster(3, &[], &[]);
    let mut watcher = Client::connect(&cluster.address(0), &clean("watcher"), false);
    watcher.subscribe("#", QoS::Level0);
    let mut open = Vec::new();
    for round in 0..ROUNDS {
        let mut sensor = Client::connect(&cluster.address(round % 3), &with_will(clean("sensor"), "false", 0), false);
        sensor.send(message(QosPid::Level0, "value", &round.to_string()));
        sensor.send(v5::Disconnect::new_normal());
        open.push(sensor);
    }
    (0..ROUNDS).for_each(|round| assert_eq!(watcher.take(), format!("value {round}")));
}

#[test]
fn competing_connects_for_one_id_are_all_accepted() {
    let (_cluster, address) = single();
    let _first = Client::connect(&address, &persistent("sensor"), false);
    let mut competitors = Vec::from_iter((0..8).map(|_| Client::open(&address)));
    for client in &mut competitors {
        client.send(persistent("sensor"));
    }
    for client in &mut competitors {
        let Packet::Connack(connack) = client.next() else { panic!("the first packet is not a CONNACK") };
        assert_eq!((connack.reason_code, connack.session_present), (v5::ConnectReasonCode::Success, true));
    }
}

#[test]
fn ack_and_disconnect_behind_throttled_publishes_precede_a_takeover() {
    let (_cluster, address) = single();
    let api = Api(address.clone());
    let mut old = Client::connect(&address, &with_will(persistent("sensor"), "will", 0), false);
    old.subscribe("status", QoS::Level1);
    let mut other = Client::connect(&address, &clean("other"), false);
    other.publish("status", "acked");
    let held = old.receive().qos_pid.pid().unwrap();

    api.patch("/namespaces/default/quotas", json!({ "messages_per_second": 1 }), 204);
    for id in 1..=10 {
        old.send(message(QosPid::Level1(pid(id)), "value", ""));
        // The quota would admit consecutive publishes as one command.
        old.send(v5::Unsubscribe::new(pid(100 + id), vec!["none".try_into().unwrap()]));
    }
    old.send(v5::Puback::new_success(held));
    old.send(v5::Disconnect::new_normal());
    let mut new = Client::connect(&address, &persistent("sensor"), true);
    api.patch("/namespaces/default/quotas", json!({ "messages_per_second": 1000 }), 204);
    other.publish("status", "next");
    assert_eq!(new.take(), "status next");
}

/// Mosquitto 2.0.11 and 2.1.2 resend the original packet, as MQTT-4.4.0-1 requires.
#[test]
fn unacked_message_is_resent_as_it_was_whatever_the_subscriptions_have_become() {
    let cluster = ready_cluster(3, &[], &[]);
    let mut first = Client::connect(&cluster.address(0), &persistent("device"), false);
    let mut publisher = Client::connect(&cluster.address(2), &clean("publisher"), false);
    let sent = [("lowered", QoS::Level2), ("raised", QoS::Level1), ("ended", QoS::Level1)].map(|(topic, qos)| {
        first.subscribe(topic, qos);
        publisher.publish_once(topic, "x");
        first.receive()
    });
    first.subscribe("lowered", QoS::Level0);
    first.subscribe("raised", QoS::Level2);
    first.send(v5::Unsubscribe::new(pid(1), vec!["ended".try_into().unwrap()]));
    assert!(matches!(first.next(), Packet::Unsuback(_)));
    let mut overlapping = v5::Subscribe::new(pid(1), vec![("#".try_into().unwrap(), options(QoS::Level1))]);
    overlapping.properties.subscription_id = v5::VarByteInt::try_from(7).ok();
    first.send(overlapping);
    assert!(matches!(first.next(), Packet::Suback(_)));

    let mut second = Client::connect(&cluster.address(1), &persistent("device"), true);
    sent.into_iter().for_each(|publish| second.expect(v5::Publish { dup: true, ..publish }));
    publisher.publish("ended", "new");
    let new = second.receive();
    assert_eq!((text(&new).as_str(), new.properties.subscription_id.map(|id| id.value())), ("ended new", Some(7)));
}
