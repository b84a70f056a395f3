//! The sizes of topics and payloads that real installations reach.

use mqtt_proto::v5::{self, DisconnectReasonCode as Code, Packet};
use mqtt_proto::{QoS, QosPid};
use restante_client::{SendError, SendRejection};
use restante_proto::PayloadTooLarge;
use restante_proto::limits::{PAYLOAD_BYTES_MAX, TOPIC_BYTES_MAX, TOPIC_LEVELS_MAX};
use serde_json::json;

use super::client::{Client, clean, message, options, persistent, pid};
use super::{retained, single};
use crate::cli::standalone::run_args;
use crate::http::api::{Api, ready_cluster};
use crate::support::http::limit_hits;
use crate::support::mail::{registered, single_server, take};
use crate::support::traffic::{name, within};
use crate::support::{Cluster, run_briefly, wait_for};

/// Helsinki's vehicle positions have 19 levels, some with dots (the public examples of Digitransit's feed).
#[test]
fn longest_topic_works_like_any_other_and_counts_against_quotas() {
    let (mut cluster, address) = single();
    let branch = "60.1/".repeat(TOPIC_LEVELS_MAX - 1);
    let topic = format!("{branch}{}", ".".repeat(TOPIC_BYTES_MAX - branch.len()));
    let mut client = Client::connect(&address, &persistent("map"), false);
    client.subscribe(&topic, QoS::Level1);
    let mut bus = Client::connect(&address, &clean("bus"), false);
    bus.publish_packet(retained(&topic, "here"));
    assert_eq!(client.take(), format!("{topic} here"));
    let stored = Api(address.clone()).get("/usage")["stored_bytes"].as_u64().unwrap();
    assert!(stored > 2 * TOPIC_BYTES_MAX as u64, "{stored}");
    // A backup is read like a checkpoint.
    cluster.run(&["topic", "retain", &"t".repeat(TOPIC_BYTES_MAX)]).ok();
    let directory = tempfile::tempdir().unwrap();
    let [backup, data] = ["backup", "data"].map(|name| directory.path().join(name).display().to_string());
    cluster.run(&["backup", &backup]).ok();
    run_args(&["restore", &backup, "--data", &data]).ok();
    cluster.stop(0);
    cluster.start_server(0);

    let mut client = Client::connect(&address, &persistent("map"), true);
    Client::connect(&address, &clean("bus"), false).publish(&topic, "there");
    assert_eq!(client.take(), format!("{topic} there"));
    client.subscribe(&format!("{branch}+"), QoS::Level0);
    assert_eq!(client.take(), format!("{topic} here"));
    assert_eq!(cluster.run(&["mqtt", "retained", "get", &topic]).ok(), "here\n");
    for too_large in [format!("{topic}x"), format!("{branch}x/x")] {
        let mut bus = Client::connect(&address, &clean("bus"), false);
        bus.send(message(QosPid::Level0, &too_large, ""));
        bus.expect_disconnect(Code::TopicNameInvalid);
    }
}

/// Mosquitto 2.1.2 takes packets of 2,000,000 bytes, and awscrt 0.38.3 (PyPI) trusts the announced Maximum Packet Size.
#[test]
fn largest_payload_is_replicated_and_the_announced_packet_size_is_accepted() {
    let mut cluster = ready_cluster(3, &[], &["--max-payload", "16MiB", "--memory-limit", "512MiB"]);
    let mut subscriber = Client::connect(&cluster.address(0), &persistent("subscriber"), false);
    subscriber.subscribe("t", QoS::Level1);
    subscriber.disconnect();
    let (mut gateway, connack) = Client::try_connect(&cluster.address(1), &clean("gateway"));
    let packet_bytes = |publish: &v5::Publish| Packet::from(publish.clone()).encode_len().unwrap();
    let largest = "x".repeat(PAYLOAD_BYTES_MAX);
    let excess =
        packet_bytes(&message(QosPid::Level0, "u", &largest)) - connack.properties.max_packet_size.unwrap() as usize;
    gateway.send(message(QosPid::Level0, "u", &largest[excess..]));
    gateway.publish("t", &largest);
    gateway.send(message(QosPid::Level1(pid(1)), "t", &format!("{largest}x")));
    assert!(gateway.expect_disconnect(Code::PacketTooLarge).contains("--max-payload"));

    cluster.kill_all();
    cluster.start_all();
    let mut subscriber = Client::connect(&cluster.address(2), &persistent("subscriber"), true);
    assert!(subscriber.receive().payload == largest);
}

#[tokio::test(flavor = "multi_thread")]
async fn payload_limit_rejects_only_the_large_message_on_the_other_protocols() {
    let cluster = single_server(&["--max-payload", "1000"]);
    let client = registered(&cluster, &["alice", "bob"]).await;
    let producer = client.open_producer("alice").await.unwrap();
    let mut acks = Vec::new();
    for bytes in [1000, 1001, 5 << 20, 1] {
        acks.push(producer.send_to(name("bob"), vec![7; bytes]).await.unwrap());
    }
    let too_large = SendError::Rejected(SendRejection::PayloadTooLarge(PayloadTooLarge { limit: 1000 }));
    for (ack, expected) in acks.into_iter().zip([None, Some(&too_large), Some(&too_large), None]) {
        assert_eq!(within("a publish ack", ack).await.err().as_ref(), expected);
    }
    let received = take(&mut client.consume("bob", 10).await.unwrap(), 2).await;
    assert_eq!(Vec::from_iter(received.iter().map(|it| it.payload.len())), [1000, 1]);

    let api = Api(cluster.address(0));
    api.post("/messages", json!({ "to": "bob", "payload": "x".repeat(1000) }), 201);
    assert_eq!(api.post("/messages", json!({ "to": "bob", "payload": "x".repeat(1001) }), 413)["code"], "too_large");
}

#[test]
fn payload_limit_must_fit_the_memory_limit() {
    let cluster = Cluster::prepare(1).with_arguments(&["--max-payload", "16MiB", "--memory-limit", "256MiB"]);
    run_briefly(&mut cluster.serve(0)).fails(2, "--memory-limit of at least 512 MiB");
}

#[test]
fn clients_that_do_not_read_large_messages_share_the_memory_limit() {
    let cluster = ready_cluster(1, &[], &["--memory-limit", "256MiB"]);
    let address = cluster.address(0);
    let subscriber = |id: &str| {
        let mut client = Client::connect(&address, &clean(id), false);
        client.subscribe("camera", QoS::Level1);
        client
    };
    let _stalled = ["a", "b", "c", "d", "e", "f"].map(subscriber);
    let mut camera = Client::connect(&address, &clean("camera"), false);
    let picture = "x".repeat(4 << 20);
    (0..3).for_each(|_| camera.publish("camera", &picture));
    wait_for("an eviction", || (limit_hits(&address, "fair_share") > 0).then_some(()));

    let mut viewer = subscriber("viewer");
    camera.publish("camera", &picture);
    assert!(viewer.receive().payload == picture);
}

#[test]
fn changes_of_subscriptions_behind_an_unacked_message_count_against_the_quota() {
    let cluster = ready_cluster(1, &[], &["--storage-bytes", "32KiB"]);
    let mut client = Client::connect(&cluster.address(0), &persistent("client"), false);
    client.subscribe("t", QoS::Level1);
    Client::connect(&cluster.address(0), &clean("publisher"), false).publish("t", "unacked");
    client.receive();
    let mut codes =
        [QoS::Level0, QoS::Level1].repeat(50).into_iter().map(|qos| client.try_subscribe("t", options(qos)));
    assert!(codes.any(|code| code == v5::SubscribeReasonCode::QuotaExceeded));
}

#[test]
fn message_that_is_too_large_for_a_consumer_is_not_dead_lettered_back_to_its_queue() {
    let (cluster, address) = single();
    let api = Api(address.clone());
    cluster.run(&["queue", "declare", "jobs", "--argument", "x-dead-letter-exchange=amq.fanout"]).ok();
    cluster.run(&["queue", "create", "failed"]).ok();
    for queue in ["jobs", "failed"] {
        cluster.run(&["binding", "add", "amq.fanout", "--queue", queue]).ok();
    }
    let mut connect = clean("small");
    connect.properties.max_packet_size = Some(500);
    let mut consumer = Client::connect(&address, &connect, false);
    consumer.subscribe("$queue/jobs", QoS::Level1);
    cluster.run(&["queue", "send", "jobs", &"x".repeat(1000)]).ok();
    let dead = wait_for("the dead letter", || api.get("/queues/failed/messages")["messages"].get(0).cloned());
    assert_eq!(dead["deaths"][0]["reason"], "delivery_limit");
    assert_eq!(api.get("/queues/jobs")["stats"]["counters"]["received"], 1);
}
