//! MQTT, packet by packet. `tests/interop/mqtt.sh` runs real clients.
//!
//! To show that a message does not arrive, a test sends a later one and expects that first.

mod applications;
mod bridges;
pub mod client;
mod limits;
mod names;
mod offline;
mod relay;
mod wills;

use mqtt_proto::v5::{self, ConnectReasonCode, DisconnectReasonCode as Code, Packet, SubscribeReasonCode};
use mqtt_proto::{QoS, QosPid};
use serde_json::json;

use self::client::{Client, clean, message, options, persistent, pid, text};
use crate::http::api::{Api, ready_cluster};
use crate::http::auth::{PASSWORD, secured_cluster};
use crate::support::http::call;
use crate::support::{Cluster, free_ports, wait_for};

fn single() -> (Cluster, String) {
    let cluster = ready_cluster(1, &[], &[]);
    let address = cluster.address(0);
    (cluster, address)
}

fn retained(topic: &str, payload: &str) -> v5::Publish {
    v5::Publish { retain: true, ..message(QosPid::Level0, topic, payload) }
}

fn with_will(mut connect: v5::Connect, payload: &str, delay_seconds: u32) -> v5::Connect {
    let mut will = v5::LastWill::new(QoS::Level1, "status".try_into().unwrap(), payload.to_owned().into());
    will.properties.delay_interval = Some(delay_seconds);
    connect.last_will = Some(will);
    connect
}

#[test]
fn qos_2_is_exactly_once_across_the_restart_of_every_server() {
    let mut cluster = ready_cluster(3, &[], &[]);
    let mut subscriber = Client::connect(&cluster.address(0), &persistent("subscriber"), false);
    subscriber.subscribe("t", QoS::Level2);
    let mut publisher = Client::connect(&cluster.address(0), &persistent("publisher"), false);
    for (id, payload) in [(7, "one"), (8, "two")] {
        publisher.send(message(QosPid::Level2(pid(id)), "t", payload));
        publisher.expect(v5::Pubrec::new_success(pid(id)));
    }
    let [first, second] = [(); 2].map(|()| subscriber.receive());
    let released = first.qos_pid.pid().unwrap();
    subscriber.send(v5::Pubrec::new_success(released));
    subscriber.expect(v5::Pubrel::new_success(released));

    cluster.kill_all();
    cluster.start_all();
    let mut subscriber = Client::connect(&cluster.address(1), &persistent("subscriber"), true);
    subscriber.expect(v5::Pubrel::new_success(released));
    subscriber.expect(v5::Publish { dup: true, ..second });
    // Some clients resend without the DUP flag.
    let mut publisher = Client::connect(&cluster.address(2), &persistent("publisher"), true);
    for payload in ["two", "three"] {
        publisher.send(message(QosPid::Level2(pid(8)), "t", payload));
        publisher.expect(v5::Pubrec::new_success(pid(8)));
        publisher.send(v5::Pubrel::new_success(pid(8)));
        publisher.expect(v5::Pubcomp::new_success(pid(8)));
    }
    assert_eq!(text(&subscriber.receive()), "t three");
    cluster.wait_until_equal();
}

#[test]
fn takeover_resends_in_order_with_the_same_ids_and_ignores_stale_acks() {
    let cluster = ready_cluster(3, &[], &[]);
    let mut limited = persistent("device");
    limited.properties.receive_max = Some(2);
    let mut first = Client::connect(&cluster.address(0), &limited, false);
    first.subscribe("t/#", QoS::Level1);
    let mut publisher = Client::connect(&cluster.address(2), &clean("publisher"), false);
    ["t", "t/2", "t/3"].into_iter().for_each(|topic| publisher.publish(topic, "x"));
    let sent = [(); 2].map(|()| first.receive());

    let mut second = Client::connect(&cluster.address(1), &limited, true);
    first.expect_disconnect(Code::SessionTakenOver);
    sent.iter().for_each(|publish| second.expect(v5::Publish { dup: true, ..publish.clone() }));
    second.send(v5::Puback::new_success(pid(60_000)));
    second.send(Packet::Pingreq);
    second.expect(Packet::Pingresp);
    second.send(v5::Puback::new_success(sent[1].qos_pid.pid().unwrap()));
    assert_eq!(second.take(), "t/3 x");

    let mut fresh = Client::connect(&cluster.address(2), &clean("device"), false);
    publisher.publish("t/4", "unheard");
    publisher.publish("$inbox/device", "direct");
    assert_eq!(fresh.take(), "$inbox/device direct");
}

#[test]
fn will_is_published_once_also_when_the_server_dies() {
    let mut cluster = ready_cluster(3, &[], &[]);
    let leader = cluster.wait_for_leader();
    let home = cluster.address(leader);
    let doomed = (leader + 1) % 3;
    let mut watcher = Client::connect(&home, &clean("watcher"), false);
    watcher.subscribe("status", QoS::Level1);

    Client::connect(&home, &with_will(clean("polite"), "unheard", 0), false).disconnect();
    drop(Client::connect(&home, &with_will(persistent("resumes"), "cancelled", 3000), false));
    Client::connect(&home, &persistent("resumes"), true).disconnect();
    drop(Client::connect(&home, &with_will(persistent("delayed"), "late", 1), false));
    assert_eq!(watcher.take(), "status late");
    drop(Client::connect(&home, &with_will(persistent("replaced"), "replaced", 3000), false));
    Client::connect(&home, &clean("replaced"), false).disconnect();
    assert_eq!(watcher.take(), "status replaced");

    let mut connect = with_will(clean("stranded"), "gone", 0);
    connect.last_will.as_mut().unwrap().retain = true;
    let _stranded = Client::connect(&cluster.address(doomed), &connect, false);
    cluster.kill(doomed);
    assert_eq!(watcher.take(), "status gone");
    cluster.start_server(doomed);
    let mut late = Client::connect(&cluster.address(doomed), &clean("late"), false);
    late.subscribe("status", QoS::Level1);
    assert_eq!(late.take(), "status gone");
    Api(home).post_text("/topics/status/messages", "last", 201);
    assert_eq!(watcher.take(), "status last");
    cluster.wait_until_equal();
}

#[test]
fn retained_messages_survive_a_restart_and_follow_the_options() {
    let (mut cluster, address) = single();
    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    for (topic, payload) in
        [("a", "1"), ("a/b", "old"), ("a/b", "2"), ("a/c", "3"), ("a/c", ""), ("ab", "4"), ("$x", "5")]
    {
        publisher.publish_packet(retained(topic, payload));
    }
    // More than one step of a replay copies.
    (0..1200).for_each(|index| publisher.send(retained(&format!("many/{index:04}"), "x")));
    publisher.publish("done", "");
    cluster.stop(0);
    cluster.start_server(0);

    let mut client = Client::connect(&address, &clean("client"), false);
    client.subscribe("a/#", QoS::Level0);
    let found = [(); 2].map(|()| client.receive()).map(|publish| (text(&publish), publish.retain));
    assert_eq!(found, [("a 1".to_owned(), true), ("a/b 2".to_owned(), true)]);
    let if_new = v5::RetainHandling::SendAtSubscribeIfNotExist;
    client.try_subscribe("a/#", v5::SubscriptionOptions { retain_handling: if_new, ..options(QoS::Level0) });
    client.send(retained("a/b", "live"));
    let live = client.receive();
    assert_eq!((text(&live), live.retain), ("a/b live".to_owned(), false));
    client.subscribe("+", QoS::Level0);
    assert_eq!([(); 2].map(|()| client.take()), ["a 1", "ab 4"], "a wildcard does not match $x");
    client.subscribe("many/+", QoS::Level1);
    (0..1200).for_each(|index| assert_eq!(client.take(), format!("many/{index:04} x")));
}

#[test]
fn overlapping_subscriptions_without_identifiers_deliver_once() {
    let (_cluster, address) = single();
    let mut client = Client::connect(&address, &clean("client"), false);
    client.subscribe("a/+", QoS::Level0);
    client.subscribe("a/#", QoS::Level1);
    client.try_subscribe("own", v5::SubscriptionOptions { no_local: true, ..options(QoS::Level1) });
    client.publish("own", "unheard");
    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    for topic in ["a/b", ""] {
        let mut aliased = message(QosPid::Level0, topic, "x");
        aliased.properties.topic_alias = Some(3);
        publisher.publish_packet(aliased);
    }
    publisher.publish("own", "heard");
    for publish in [(); 2].map(|()| client.receive()) {
        let properties = (publish.properties.subscription_id.map(|id| id.value()), publish.properties.topic_alias);
        assert_eq!((text(&publish), publish.qos_pid.qos(), properties), ("a/b x".into(), QoS::Level1, (None, None)));
    }
    assert_eq!(client.take(), "own heard");
}

#[test]
fn shared_subscription_reassigns_at_qos_1_but_not_at_qos_2() {
    let (_cluster, address) = single();
    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    let mut first = Client::connect(&address, &persistent("first"), false);
    first.subscribe("$share/g/jobs/#", QoS::Level2);
    publisher.publish("jobs/1", "at least once");
    publisher.publish_once("jobs/2", "exactly once");
    let [_, exactly_once] = [(); 2].map(|()| first.receive());
    drop(first);

    let mut second = Client::connect(&address, &clean("second"), false);
    second.subscribe("$share/g/jobs/#", QoS::Level2);
    assert_eq!(second.take(), "jobs/1 at least once");
    publisher.publish("jobs/3", "next");
    assert_eq!(second.take(), "jobs/3 next", "an offline member gets no turn");
    second.disconnect();
    let mut first = Client::connect(&address, &persistent("first"), true);
    first.expect(v5::Publish { dup: true, ..exactly_once });

    let queues = || Api(address.clone()).get("/queues")["queues"].clone();
    assert_eq!(queues()[0]["name"], "$share/g/jobs/#");
    first.disconnect();
    Client::connect(&address, &clean("first"), false).disconnect();
    wait_for("the group's queue to be deleted", || (queues() == json!([])).then_some(()));
}

#[test]
fn group_queue_is_deleted_with_a_last_member_that_is_connected() {
    let (_cluster, address) = single();
    let api = Api(address.clone());
    let take_over = || Client::connect(&address, &clean("member"), false).disconnect();
    let deregister = || _ = api.bodiless("DELETE", "/clients/member", 204);
    for remove in [&take_over as &dyn Fn(), &deregister] {
        let mut member = Client::connect(&address, &persistent("member"), false);
        member.subscribe("$share/g/jobs", QoS::Level1);
        // Receiving a message proves that the member's consumer is attached. The PUBACK for the member's own publish
        // then proves that its earlier ack is applied, so the queue is empty.
        Client::connect(&address, &clean("publisher"), false).publish("jobs", "x");
        member.take();
        member.publish("other", "x");
        remove();
        member.expect_disconnect(Code::SessionTakenOver);
        assert_eq!(api.get("/queues")["queues"], json!([]));
    }
}

#[test]
fn queue_keeps_the_unacked_messages_of_a_session_that_ends() {
    let (_cluster, address) = single();
    let api = Api(address.clone());
    api.put("/queues/jobs", json!({}), 201);
    let mut first = Client::connect(&address, &clean("first"), false);
    first.publish_once("$queue/jobs", "resize");
    assert_eq!(first.try_subscribe("$queue/jobs", options(QoS::Level2)), SubscribeReasonCode::GrantedQoS1);
    first.receive();
    first.disconnect();
    let mut second = Client::connect(&address, &persistent("second"), false);
    second.subscribe("$queue/jobs", QoS::Level2);
    assert_eq!(text(&second.receive()), "$queue/jobs resize");
}

#[test]
fn server_sends_topic_aliases_within_both_limits() {
    let cluster = ready_cluster(1, &[], &["--mqtt-topic-aliases", "2"]);
    let address = cluster.address(0);
    let mut publisher = Client::connect(&address, &clean("publisher"), false);
    for (allowed, expected) in [
        (None, [("a", None), ("b", None), ("c", None), ("b", None)]),
        (Some(1), [("a", Some(1)), ("b", None), ("c", None), ("b", None)]),
        (Some(9), [("a", Some(1)), ("b", Some(2)), ("c", None), ("", Some(2))]),
    ] {
        let mut connect = clean("subscriber");
        connect.properties.topic_alias_max = allowed;
        let mut subscriber = Client::connect(&address, &connect, false);
        subscriber.subscribe("+", QoS::Level0);
        for (topic, expected) in ["a", "b", "c", "b"].into_iter().zip(expected) {
            publisher.publish(topic, "x");
            let publish = subscriber.receive();
            assert_eq!((&*publish.topic_name, publish.properties.topic_alias), expected);
        }
    }
}

#[test]
fn messages_cross_between_mqtt_and_http() {
    let cluster = ready_cluster(1, &["service"], &[]);
    let address = cluster.address(0);
    let api = Api(cluster.address(0));
    let mut client = Client::connect(&address, &clean("device"), false);
    assert_eq!(api.get("/clients/device")["online"], true);

    api.bodiless("PUT", "/topics/sensors.v1%252E2/subscribers/service", 204);
    let mut reading = message(QosPid::Level0, "sensors/v1.2", "21");
    reading.properties.content_type = Some("text/plain".into());
    reading.properties.response_topic = "$inbox/device".try_into().ok();
    reading.properties.user_properties = vec![v5::UserProperty { name: "unit".into(), value: "C".into() }];
    client.publish_packet(reading);
    let received = &api.get("/clients/service/inbox")["messages"][0];
    let headers = json!({ "mqtt-qos": "1", "content-type": "text/plain", "reply-to": "device", "unit": "C" });
    assert_eq!(
        (&received["from"], &received["payload"], &received["headers"]),
        (&json!("device"), &json!("21"), &headers)
    );

    let headers = json!({ "correlation-id": "7", "reply-to": "service" });
    api.post(
        "/messages",
        json!({ "from": "service", "to": "device", "payload": "on", "headers": headers, "ttl_ms": 3_600_000 }),
        201,
    );
    let v5::Publish { topic_name, properties, .. } = client.receive();
    assert_eq!((&*topic_name, properties.response_topic.as_deref()), ("$inbox/device", Some("$inbox/service")));
    assert_eq!(properties.correlation_data.as_deref(), Some(&b"7"[..]));
    assert!(properties.message_expiry_interval.is_some_and(|seconds| (1..=3600).contains(&seconds)));

    api.put("/queues/jobs", json!({}), 201);
    client.publish("$queue/jobs", "resize");
    client.subscribe("$queue/jobs", QoS::Level1);
    assert_eq!(client.take(), "$queue/jobs resize");
    wait_for("the ack", || (api.get("/queues/jobs")["stats"]["counters"]["acked"] == 1).then_some(()));
    client.disconnect();
    wait_for("the session to end", || (call(&address, "GET", "/clients/device", None).status == 404).then_some(()));

    // A clean session must not delete what was sent to a client that it did not register.
    Client::connect(&address, &clean("service"), false).disconnect();
    assert_eq!(Client::connect(&address, &clean("service"), false).take(), "sensors/v1.2 21");
}

#[test]
fn publish_that_cannot_be_stored_is_never_acked() {
    let cluster = ready_cluster(1, &[], &["--inbox-messages", "2"]);
    let address = cluster.address(0);
    let mut subscriber = Client::connect(&address, &persistent("subscriber"), false);
    subscriber.subscribe("t", QoS::Level1);
    let mut publisher = Client::connect(&address, &persistent("publisher"), false);
    ["1", "2"].into_iter().for_each(|payload| publisher.publish("t", payload));
    publisher.send(message(QosPid::Level1(pid(1)), "t", "3"));
    assert!(publisher.expect_disconnect(Code::QuotaExceeded).contains("full"));
}

#[test]
fn backlog_beyond_every_window_is_accepted() {
    let cluster = ready_cluster(1, &[], &["--producer-max-in-flight", "100"]);
    let address = cluster.address(0);
    // paho sends before the CONNACK, and resends its whole backlog at once.
    let mut publisher = Client::open(&address);
    publisher.send(persistent("publisher"));
    let payload = "x".repeat(300);
    (1..=5000).for_each(|id| publisher.send(message(QosPid::Level2(pid(id)), "t", &payload)));
    assert!(matches!(publisher.next(), Packet::Connack(_)));
    (1..=5000).for_each(|id| publisher.expect(v5::Pubrec::new_success(pid(id))));
    publisher.publish("t", &"x".repeat(1 << 20));
}

#[test]
fn connack_imposes_nothing_that_clients_mishandle() {
    let (_cluster, address) = single();
    let mut connect = v5::Connect { keep_alive: u16::MAX, clean_start: false, ..clean("amqtt/1") };
    connect.properties.topic_alias_max = Some(10);
    let (mut client, v5::Connack { properties, .. }) = Client::try_connect(&address, &connect);
    assert_eq!((properties.receive_max, properties.server_keep_alive, properties.max_qos), (None, None, None));
    assert_eq!((properties.assigned_client_id, properties.server_reference), (None, None));
    // A PUBLISH with the DUP flag must be accepted in a new session, because MQTT.js sends such packets.
    client.publish_packet(v5::Publish { dup: true, ..retained("t", "x") });
    client.subscribe("t", QoS::Level0);
    assert_eq!(client.receive().properties.topic_alias, None);
    // Without an expiry the session ends with its connection, although Clean Start is 0.
    client.disconnect();
    Client::connect(&address, &connect, false);
}

#[test]
fn server_without_a_leader_closes_without_a_connack() {
    let mut cluster = ready_cluster(3, &[], &[]);
    [1, 2].into_iter().for_each(|server| cluster.kill(server));
    let mut client = Client::open(&cluster.address(0));
    client.send(persistent("device"));
    assert_eq!(client.try_next(), None);
    cluster.start_server(1);
    let (_, connack) = Client::try_connect(&cluster.address(0), &persistent("device"));
    assert_eq!(connack.reason_code, ConnectReasonCode::Success);
}

#[test]
fn violation_closes_only_that_connection_and_says_why() {
    let (_cluster, address) = single();
    let mut bystander = Client::connect(&address, &clean("bystander"), false);
    let encode = |packet: Packet| packet.encode().unwrap().as_ref().to_vec();
    let mut aliased = message(QosPid::Level0, "t", "");
    aliased.properties.topic_alias = Some(0);
    for (bytes, code) in [
        (vec![0x00, 0x00], Code::MalformedPacket),
        (vec![0x30, 0x02, 0x00, 0x09], Code::MalformedPacket),
        (vec![0x30, 0xff, 0xff, 0xff, 0x7f], Code::PacketTooLarge),
        (encode(clean("again").into()), Code::ProtocolError),
        (encode(v5::Publish { dup: true, ..message(QosPid::Level0, "t", "") }.into()), Code::MalformedPacket),
        (encode(aliased.into()), Code::TopicAliasInvalid),
        (encode(message(QosPid::Level0, "\u{ffff}", "").into()), Code::TopicNameInvalid),
        (encode(message(QosPid::Level0, &"x".repeat(4097), "").into()), Code::TopicNameInvalid),
    ] {
        let mut client = Client::connect(&address, &clean("faulty"), false);
        client.write(&bytes);
        client.expect_disconnect(code);
    }
    let mut silent = Client::connect(&address, &v5::Connect { keep_alive: 1, ..clean("silent") }, false);
    silent.expect_disconnect(Code::KeepAliveTimeout);
    bystander.publish("t", "still here");
}

#[test]
fn rejection_of_a_connect_keeps_the_packet_rules() {
    let (_cluster, address) = single();
    let mut retains_no_will = Packet::from(clean("client")).encode().unwrap().as_ref().to_vec();
    retains_no_will[9] |= 0x20;
    let mut client = Client::open(&address);
    client.write(&retains_no_will);
    assert!(matches!(client.next(), Packet::Connack(it) if it.reason_code == ConnectReasonCode::MalformedPacket));

    let mut connect = clean("client");
    connect.properties.auth_method = Some("unknown".into());
    connect.properties.max_packet_size = Some(40);
    let connack = Client::try_connect(&address, &connect).1;
    assert_eq!((connack.reason_code, connack.properties.reason_string), (ConnectReasonCode::BadAuthMethod, None));
}

#[test]
fn mqtt_3_shares_sessions_and_may_have_a_port_of_its_own() {
    use mqtt_proto::{Protocol, v3};
    let port = free_ports(1)[0];
    let _cluster = ready_cluster(1, &[], &["--mqtt-ports", &port.to_string(), "--mqtt-deny-filters", "#"]);
    let connect = |protocol, id: &str| {
        let mut client = Client::open(&format!("127.0.0.1:{port}"));
        let packet = v3::Connect { protocol, clean_session: false, ..v3::Connect::new(id.into(), 60) };
        client.write(v3::Packet::from(packet).encode().unwrap().as_ref());
        (client.next_bytes(), client)
    };
    let (connack, mut client) = connect(Protocol::V311, "device/1");
    assert_eq!(connack, Some(vec![0x20, 2, 0, 0]));
    client.write(b"\x82\x0a\x00\x01\x00\x01t\x01\x00\x01#\x01");
    assert_eq!(client.next_bytes(), Some(vec![0x90, 4, 0, 1, 1, 0x80]));
    // Paho C reconnects as MQTT 3.1.
    let (connack, mut client) = connect(Protocol::V310, "device/1");
    assert_eq!(connack, Some(vec![0x20, 2, 0, 0]));
    client.write(b"\x30\x04\x00\x01tx");
    assert_eq!(client.next_bytes().as_deref(), Some(&b"\x30\x04\x00\x01tx"[..]));
    assert_eq!(connect(Protocol::V311, "device/1").0, Some(vec![0x20, 2, 1, 0]));
    assert_eq!(connect(Protocol::V311, "").0, Some(vec![0x20, 2, 0, 2]));
    let mut client = Client::connect(&format!("127.0.0.1:{port}"), &clean("device/1"), false);
    assert_eq!(client.try_subscribe("#", options(QoS::Level1)), SubscribeReasonCode::UnspecifiedError);
}

#[test]
fn users_have_the_same_permissions_as_elsewhere() {
    let (cluster, admin) = secured_cluster(1);
    let address = cluster.address(0);
    let (token, token_id) = admin.create_user("sensor", &["publish topic:sensors.>", "subscribe topic:sensors.>"]);
    let login = |connect, user: Option<&str>, password: &str| v5::Connect {
        username: user.map(Into::into),
        password: Some(password.to_owned().into()),
        ..connect
    };
    for (connect, code) in [
        (clean(""), ConnectReasonCode::NotAuthorized),
        (login(clean(""), Some("sensor"), "wrong password"), ConnectReasonCode::BadUserNameOrPassword),
        (login(clean(""), Some("sensor"), ""), ConnectReasonCode::BadUserNameOrPassword),
        (login(persistent("admin-console"), Some("sensor"), PASSWORD), ConnectReasonCode::NotAuthorized),
        (login(with_will(clean(""), "forged", 0), None, &token), ConnectReasonCode::NotAuthorized),
    ] {
        assert_eq!(Client::try_connect(&address, &connect).1.reason_code, code, "{connect:?}");
    }

    // A client without an id needs no permission on clients, but its session ends with the connection.
    let (mut client, connack) = Client::try_connect(&address, &login(persistent(""), Some("any"), &token));
    assert_eq!(
        (connack.reason_code, connack.properties.session_expiry_interval),
        (ConnectReasonCode::Success, Some(0))
    );
    let assigned = connack.properties.assigned_client_id.expect("an id");
    let thief = login(clean(&assigned), Some("sensor"), PASSWORD);
    assert_eq!(Client::try_connect(&address, &thief).1.reason_code, ConnectReasonCode::NotAuthorized);

    for filter in ["doors/#", "$share/g/sensors/#", "$queue/jobs", "$inbox/other"] {
        assert_eq!(client.try_subscribe(filter, options(QoS::Level1)), SubscribeReasonCode::NotAuthorized, "{filter}");
    }
    client.subscribe("sensors/#", QoS::Level1);
    client.send(message(QosPid::Level1(pid(1)), "doors/open", "x"));
    let Packet::Puback(denied) = client.next() else { panic!("expected a PUBACK") };
    assert_eq!(denied.reason_code, v5::PubackReasonCode::NotAuthorized);
    assert!(denied.properties.reason_string.unwrap().contains("publish topic:doors.open"));
    Client::connect(&address, &login(clean(""), Some("sensor"), PASSWORD), false).publish("sensors/1", "21");
    assert_eq!(client.take(), "sensors/1 21");

    admin.expect("DELETE", &format!("/v1/tokens/{token_id}"), serde_json::Value::Null, 204);
    client.expect_disconnect(Code::NotAuthorized);
}

#[test]
fn full_disk_admits_clearing_retained_messages_and_bounds_new_wills() {
    let (mut cluster, address) = single();
    let mut camera = Client::connect(&address, &persistent("camera"), false);
    ["t/1", "t/2"].into_iter().for_each(|topic| camera.publish_packet(retained(topic, "picture")));
    cluster.kill_all();
    // An impossible reserve makes the disk count as full.
    cluster.set_arguments(&["--disk-reserve", "100000000GiB"]);
    cluster.start_all();
    cluster.wait_until("a full disk", |status| status["headline"].as_str().is_some_and(|it| it.contains("disk space")));
    let mut watcher = Client::connect(&address, &clean("watcher"), false);
    watcher.subscribe("t/1", QoS::Level1);
    assert_eq!(watcher.take(), "t/1 picture");

    let connect_with_will = |number| {
        let mut client = Client::open(&address);
        client.send(with_will(clean(&format!("greedy{number}")), &"x".repeat(50_000), 0));
        client.try_next().map(|_| client)
    };
    let greedy: Vec<_> = (0..100).map_while(connect_with_will).collect();
    assert!((1..100).contains(&greedy.len()), "{}", greedy.len());

    Client::connect(&address, &with_will(persistent("camera"), "gone", 0), true).publish_packet(retained("t/2", ""));
    Client::connect(&address, &clean("cleaner"), false).publish_packet(retained("t/1", ""));
    assert_eq!(watcher.take(), "t/1 ");
}
