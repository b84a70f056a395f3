//! What real applications rely on. Each test names the application, its version and its source.

use mqtt_proto::v5::{self, ConnectReasonCode, DisconnectReasonCode as Code, Packet, SubscribeReasonCode};
use mqtt_proto::{Protocol, QoS, QosPid, v3};
use restante_proto::limits::{SESSION_PARTIAL_FILTERS_MAX, SESSION_SUBSCRIPTIONS_MAX};
use serde_json::json;

use super::client::{Client, clean, message, options, persistent, pid, text};
use super::{retained, single};
use crate::http::api::{Api, ready_cluster};
use crate::http::auth::secured_cluster;
use crate::support::http::ask;
use crate::support::wait_for;

fn subscribe_as(client: &mut Client, identifier: u32, filter: &str, qos: QoS) {
    let mut subscribe = v5::Subscribe::new(pid(1), vec![(filter.try_into().unwrap(), options(qos))]);
    subscribe.properties.subscription_id = v5::VarByteInt::try_from(identifier).ok();
    client.send(subscribe);
    assert!(matches!(client.next(), Packet::Suback(_)));
}

fn identifier_and_qos(publish: &v5::Publish) -> (u32, u8) {
    (publish.properties.subscription_id.map_or(0, |id| id.value()), publish.qos_pid.qos() as u8)
}

fn with_token(connect: v5::Connect, token: &str) -> v5::Connect {
    v5::Connect { password: Some(token.to_owned().into()), ..connect }
}

/// Home Assistant 2026.12.2 (PyPI) gives all exact topics one identifier and each wildcard filter its own, and hands a
/// message only to the subscribers whose identifier it carries. Node-RED 5.0.7 (npm) ignores a PUBLISH with two.
#[test]
fn each_matching_identifier_gets_a_publish() {
    let (_cluster, address) = single();
    let mut client = Client::connect(&address, &clean("assistant"), false);
    subscribe_as(&mut client, 1, "home/door/state", QoS::Level0);
    subscribe_as(&mut client, 1, "+/door/state", QoS::Level1);
    subscribe_as(&mut client, 2, "home/+/state", QoS::Level0);
    subscribe_as(&mut client, 3, "#", QoS::Level1);
    let mut publisher = Client::connect(&address, &clean("door"), false);
    publisher.publish("home/door/state", "open");
    publisher.publish("end", "");
    assert_eq!([(); 3].map(|()| identifier_and_qos(&client.receive())), [(2, 0), (1, 1), (3, 1)]);
    assert_eq!(client.take(), "end ");
}

/// Home Assistant 2026.12.2 (PyPI) has one subscription per state topic, and sends them in packets of up to 500.
#[test]
fn session_holds_the_maximum_of_subscriptions_across_a_restart() {
    const PER_PACKET: usize = 500;
    let (mut cluster, address) = single();
    let topic = |number: usize| format!("sensor/{:05}/state", number * 7919 % SESSION_SUBSCRIPTIONS_MAX);
    let mut client = Client::connect(&address, &persistent("assistant"), false);
    for first in (0..SESSION_SUBSCRIPTIONS_MAX).step_by(PER_PACKET) {
        let filters =
            (first..first + PER_PACKET).map(|it| (topic(it).as_str().try_into().unwrap(), options(QoS::Level1)));
        client.send(v5::Subscribe::new(pid(1), filters.collect()));
        client.expect(v5::Suback::new(pid(1), vec![SubscribeReasonCode::GrantedQoS1; PER_PACKET]));
    }
    assert_eq!(client.try_subscribe("more", options(QoS::Level1)), SubscribeReasonCode::QuotaExceeded);
    cluster.stop(0);
    cluster.start_server(0);

    let mut client = Client::connect(&address, &persistent("assistant"), true);
    let mut sensor = Client::connect(&address, &clean("sensor"), false);
    for topic in [0, 1, SESSION_SUBSCRIPTIONS_MAX - 1].map(topic) {
        sensor.publish(&topic, "on");
        assert_eq!(client.take(), format!("{topic} on"));
    }
    let mut client = Client::connect(&address, &clean("assistant"), false);
    sensor.publish(&topic(0), "unheard");
    sensor.publish("$inbox/assistant", "direct");
    assert_eq!(client.take(), "$inbox/assistant direct");
}

/// Node-RED 5.0.7 (npm) subscribes at QoS 2 by default, and gives each node its own identifier.
#[test]
fn copies_at_qos_2_keep_their_packet_ids_until_all_are_received() {
    let cluster = ready_cluster(3, &[], &[]);
    let mut connect = persistent("flows");
    connect.properties.receive_max = Some(3);
    let mut first = Client::connect(&cluster.address(0), &connect, false);
    for (identifier, filter) in (1..).zip(["a/b", "a/+", "+/b", "a/#"]) {
        subscribe_as(&mut first, identifier, filter, QoS::Level2);
    }
    Client::connect(&cluster.address(2), &clean("publisher"), false).publish_once("a/b", "x");
    let sent = [(); 3].map(|()| first.receive());
    assert_eq!(sent.each_ref().map(identifier_and_qos), [(1, 1), (2, 2), (3, 2)], "one does not fit the window");
    first.send(v5::Pubrec::new_success(sent[1].qos_pid.pid().unwrap()));
    first.publish("other", "shows that no PUBREL is due");

    let mut second = Client::connect(&cluster.address(1), &connect, true);
    sent.iter().for_each(|publish| second.expect(v5::Publish { dup: true, ..publish.clone() }));
    second.send(v5::Puback::new_success(sent[0].qos_pid.pid().unwrap()));
    let last = second.receive();
    assert_eq!(identifier_and_qos(&last), (4, 2));
    let ids = [&sent[1], &sent[2], &last].map(|publish| publish.qos_pid.pid().unwrap());
    ids.into_iter().for_each(|id| second.send(v5::Pubrec::new_success(id)));
    ids.into_iter().for_each(|id| second.expect(v5::Pubrel::new_success(id)));

    let mut third = Client::connect(&cluster.address(2), &connect, true);
    ids.into_iter().for_each(|id| third.expect(v5::Pubrel::new_success(id)));
    third.publish("other", "shows that no copy is sent again");
}

/// A bridge of Mosquitto 2.0.20 (conda-forge) or 2.1.2 sends the protocol level 0x84, and expects No Local and Retain As
/// Published in return.
#[test]
fn bridge_gets_no_echo_and_keeps_the_retain_flag() {
    let (_cluster, address) = single();
    let mut hub = Client::connect(&address, &clean("hub"), false);
    for (protocol, level_at) in [(Protocol::V311, 8), (Protocol::V310, 10)] {
        let connect = v3::Connect { protocol, ..v3::Connect::new("edge.hub".into(), 60) };
        let mut bytes = v3::Packet::from(connect).encode().unwrap().as_ref().to_vec();
        bytes[level_at] |= 0x80;
        let mut bridge = Client::open(&address);
        bridge.write(&bytes);
        assert_eq!(bridge.next_bytes(), Some(vec![0x20, 2, 0, 0]));
        bridge.write(b"\x82\x06\x00\x01\x00\x01t\x00");
        assert_eq!(bridge.next_bytes(), Some(vec![0x90, 3, 0, 1, 0]));
        bridge.write(b"\x32\x08\x00\x01t\x00\x02own");
        assert_eq!(bridge.next_bytes(), Some(vec![0x40, 2, 0, 2]));
        hub.publish_packet(retained("t", "new"));
        assert_eq!(bridge.next_bytes().as_deref(), Some(&b"\x31\x06\x00\x01tnew"[..]));
        hub.publish_packet(retained("t", ""));
    }
}

/// The same bridges set a retained will on their state topic, and publish there. With an ACL, Mosquitto 2.1.2 grants `#` and
/// delivers what the user may read.
#[test]
fn user_of_one_subtree_may_run_a_bridge_and_subscribe_to_everything() {
    let (cluster, admin) = secured_cluster(1);
    let address = cluster.address(0);
    let own = ["manage client:edge.hub", "consume client:edge.hub", "subscribe topic:site.>"];
    let (edge, _) = admin.create_user("edge", &own);
    let (writer, _) = admin.create_user("writer", &["publish topic:>"]);
    let mut writer = Client::connect(&address, &with_token(clean(""), &writer), false);
    ["private/a", "site/a"].into_iter().for_each(|topic| writer.publish_packet(retained(topic, "old")));

    let with_will_on = |topic: &str| {
        let will = v5::LastWill::new(QoS::Level1, topic.try_into().unwrap(), "0".into());
        v5::Connect {
            last_will: Some(v5::LastWill { retain: true, ..will }),
            ..with_token(persistent("edge.hub"), &edge)
        }
    };
    let foreign = Client::try_connect(&address, &with_will_on("$SYS/broker/connection/other/state")).1;
    assert_eq!(foreign.reason_code, ConnectReasonCode::NotAuthorized);
    let state = "$SYS/broker/connection/edge.hub/state";
    let mut bridge = Client::connect(&address, &with_will_on(state), false);
    bridge.publish_packet(retained(state, "1"));

    assert_eq!(bridge.try_subscribe("private/#", options(QoS::Level1)), SubscribeReasonCode::NotAuthorized);
    bridge.subscribe("#", QoS::Level1);
    ["private/b", "site/b"].into_iter().for_each(|topic| writer.publish(topic, "new"));
    assert_eq!([(); 2].map(|()| bridge.take()), ["site/a old", "site/b new"]);

    let mut codes = (0..100).map(|number| bridge.try_subscribe(&format!("+/{number}"), options(QoS::Level0)));
    assert_eq!(
        codes.position(|code| code == SubscribeReasonCode::QuotaExceeded),
        Some(SESSION_PARTIAL_FILTERS_MAX - 1)
    );
    bridge.subscribe("site/+/more", QoS::Level0);
}

/// Health checks trust these values, and Mosquitto 2.0 lets no client write them.
#[test]
fn only_the_state_of_a_bridge_is_writable_under_sys() {
    let (_cluster, address) = single();
    let version = "$SYS/broker/version";
    let state = "$SYS/broker/connection/edge/state";
    let will = v5::LastWill::new(QoS::Level1, version.try_into().unwrap(), "forged".into());
    let refused = Client::try_connect(&address, &v5::Connect { last_will: Some(will), ..clean("forger") }).1;
    assert_eq!(refused.reason_code, ConnectReasonCode::NotAuthorized);

    let mut client = Client::connect(&address, &clean("forger"), false);
    client.send(v5::Publish { qos_pid: QosPid::Level1(pid(1)), ..retained(version, "forged") });
    assert!(matches!(client.next(), Packet::Puback(it) if it.reason_code == v5::PubackReasonCode::NotAuthorized));
    client.publish_packet(retained(state, "1"));
    client.subscribe("$SYS/broker/connection/+/state", QoS::Level1);
    assert_eq!(client.take(), format!("{state} 1"));
    client.send(message(QosPid::Level0, version, "forged"));
    assert!(client.expect_disconnect(Code::NotAuthorized).contains("reserved for the broker"));
}

/// Health checks of Mosquitto's images wait for one value under `$SYS`, and mqtt-exporter 1.12.1 (PyPI) reads all.
#[test]
fn statistics_arrive_at_once_within_the_permissions() {
    let (cluster, admin) = secured_cluster(1);
    let address = cluster.address(0);
    let read = |user, permissions: &[&str]| {
        let (token, _) = admin.create_user(user, &[permissions, &["publish topic:t"]].concat());
        let mut client = Client::connect(&address, &with_token(clean(""), &token), false);
        client.subscribe("$SYS/#", QoS::Level1);
        client.send(message(QosPid::Level1(pid(1)), "t", ""));
        let values = std::iter::from_fn(|| if let Packet::Publish(it) = client.next() { Some(it) } else { None });
        (Vec::from_iter(values.filter(|publish| publish.retain).map(|publish| text(&publish))), client)
    };
    let version = concat!("$SYS/broker/version restante version ", env!("CARGO_PKG_VERSION"));
    let (values, _tenant) = read("tenant", &["subscribe topic:>"]);
    assert!(matches!(&values[..], [first, second] if first == version && second.ends_with(" seconds")), "{values:?}");
    let (values, mut monitor) = read("exporter", &["subscribe topic:$SYS.broker.clients.*", "monitor cluster"]);
    assert_eq!(values, ["$SYS/broker/clients/connected 2", "$SYS/broker/clients/total 2"]);
    let _third = read("third", &["subscribe topic:>"]);
    while monitor.take() != "$SYS/broker/clients/connected 3" {}
}

/// MQTT 3.1.1 gives a client no reason, and Home Assistant 2026.12.2 (PyPI) logs nothing for a refused subscription.
#[test]
fn rejections_takeovers_and_forced_closes_are_logged_and_counted() {
    let cluster = ready_cluster(1, &[], &["--mqtt-deny-filters", "denied/#"]);
    let address = cluster.address(0);
    let mut first = Client::connect(&address, &clean("twin"), false);
    let mut second = Client::connect(&address, &clean("twin"), false);
    first.expect_disconnect(Code::SessionTakenOver);
    second.try_subscribe("denied/#", options(QoS::Level0));
    second.send(message(QosPid::Level1(pid(1)), "$queue/missing", ""));
    assert!(matches!(second.next(), Packet::Puback(_)));
    second.send(clean("twin"));
    second.expect_disconnect(Code::ProtocolError);
    let mut unsupported = clean("twin");
    unsupported.properties.auth_method = Some("unknown".into());
    Client::try_connect(&address, &unsupported);

    let metrics = ask(&address, "GET", "/metrics", None).text;
    for (kind, reason) in [
        ("taken_over", "another connection"),
        ("subscription_rejected", "denied/#"),
        ("publish_rejected", "queue"),
        ("closed", "only one CONNECT"),
        ("connect_rejected", "enhanced authentication"),
    ] {
        let is_reported = |line: &str| [kind, "twin", reason].iter().all(|part| line.contains(part));
        wait_for(kind, || cluster.log(0).lines().any(is_reported).then_some(()));
        assert!(metrics.contains(&format!("restante_mqtt_incidents_total{{kind=\"{kind}\"}} 1\n")), "{metrics}");
    }
    assert!(metrics.contains("restante_mqtt_publishes_total{direction=\"received\"} 1\n"), "{metrics}");
}

#[test]
fn jobs_of_a_worker_whose_connection_dies_lose_no_attempt() {
    let cluster = ready_cluster(1, &[], &[]);
    let address = cluster.address(0);
    let api = Api(cluster.address(0));
    api.put("/queues/jobs", json!({ "backoff_ms": 0 }), 201);
    let mut worker = Client::connect(&address, &clean("worker"), false);
    ["1", "2"].into_iter().for_each(|payload| worker.publish("$queue/jobs", payload));
    worker.subscribe("$queue/jobs", QoS::Level1);
    let _started = [worker.receive(), worker.receive()];
    drop(worker);
    wait_for("the leases to end", || (api.get("/queues/jobs")["stats"]["in_flight"] == 0).then_some(()));
    let again = api.post("/queues/jobs/receive", json!({ "max_messages": 2 }), 200);
    assert_eq!([&again["messages"][0]["attempt"], &again["messages"][1]["attempt"]], [1, 1]);
}

/// An MQTT 3.1.1 worker has no Receive Maximum, so its jobs wait in its socket while it works on the first.
#[test]
fn leases_of_a_connected_worker_are_renewed_up_to_the_maximum() {
    for (max_lease, is_kept) in [("30m", true), ("1ms", false)] {
        let cluster = ready_cluster(1, &[], &["--mqtt-max-lease", max_lease]);
        let address = cluster.address(0);
        let api = Api(cluster.address(0));
        let mut worker = Client::connect(&address, &clean("worker"), false);
        let counter = |queue, name| api.get(&format!("/queues/{queue}"))["stats"]["counters"][name].clone();
        for queue in ["jobs", "clock"] {
            api.put(&format!("/queues/{queue}"), json!({ "lease_ms": 3000, "max_attempts": 1 }), 201);
            worker.publish(&format!("$queue/{queue}"), "x");
        }
        worker.subscribe("$queue/jobs", QoS::Level1);
        let job = worker.receive();
        // Nothing renews this later lease, so the job's first deadline has passed when it expires.
        api.post("/queues/clock/receive", json!({}), 200);
        wait_for("a lease to expire", || (counter("clock", "dead_lettered") == 1).then_some(()));
        worker.send(v5::Puback::new_success(job.qos_pid.pid().unwrap()));
        let ending = if is_kept { "acked" } else { "dead_lettered" };
        wait_for(ending, || (counter("jobs", ending) == 1).then_some(()));
    }
}
