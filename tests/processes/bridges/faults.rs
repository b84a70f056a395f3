//! Destinations that are down, full or missing, and messages that can never pass.

use restante_client::bridge::BufferPolicy;
use restante_client::bridge::Direction::{Inbound, Outbound};
use restante_client::bridge::IncidentKind;
use restante_client::{ClusterQuota, Error, RetentionOptions, SendError, SendRejection};

use super::*;
use crate::support::wait::eventually;
use crate::support::{free_ports, restante, run};

#[test]
fn demo_verifies_its_messages() {
    let ports = Vec::from_iter(free_ports(3).iter().map(u16::to_string)).join(",");
    let report = run(restante().args(["demo", "--bridge", "--json", "--ports", &ports])).json();
    assert_eq!((&report["ok"], &report["readings"]["arrived"]), (&true.into(), &12_000.into()), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_takes_over_in_both_directions() {
    let (mut edge, mut hub) = Site::pair(3).await;
    hub.collect("all", "up").await;
    hub.client.queue("jobs").create(QueueOptions::new()).await.unwrap();
    edge.client.queue("jobs").create(QueueOptions::new()).await.unwrap();
    edge.bridge("up", Outbound, topics("up"), SAME_TOPICS).await;
    edge.bridge("down", Inbound, BridgeSource::Queue(name("jobs")), BridgeTarget::Queue(name("jobs"))).await;
    for round in 0..4 {
        let numbers = round * 5000..(round + 1) * 5000;
        futures::join!(edge.publish("up", numbers.clone()), hub.send(Recipients::Queue(name("jobs")), numbers));
        let cluster = if round % 2 == 0 { &mut edge.cluster } else { &mut hub.cluster };
        let leader = cluster.wait_for_leader();
        cluster.kill(leader);
        cluster.wait_for_leader();
        cluster.start_server(leader);
    }
    hub.expect("all", 0..20_000).await;
    edge.expect("jobs", 0..20_000).await;
    for bridge in ["up", "down"] {
        assert_eq!(edge.idle(bridge).await.incidents, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_waits_for_a_missing_or_full_queue_and_says_so() {
    let (edge, hub) = Site::pair(1).await;
    edge.bridge("up", Outbound, topics("t"), BridgeTarget::Queue(name("jobs"))).await;
    edge.publish("t", 0..100).await;
    assert!(edge.waits("up", BridgeWaitReason::Missing).await.starts_with("queue jobs at the remote hub: "));
    eventually("the problem", async || edge.problem_codes().contains(&"bridge_waiting".to_owned())).await;
    let why = edge.cluster.run(&["why", "--bridge", "up"]).ok();
    assert!(why.contains("100 messages") && why.contains("the queue does not exist"), "{why}");

    let jobs = hub.client.queue("jobs");
    jobs.create(QueueOptions::new().max_messages(30)).await.unwrap();
    edge.waits("up", BridgeWaitReason::Full).await;
    hub.expect("jobs", 0..30).await;
    jobs.update(QueueOptions::new().max_messages(None)).await.unwrap();
    hub.expect("jobs", 0..100).await;
    edge.idle("up").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_can_never_pass_is_dead_lettered() {
    let hub = Site::start(Cluster::prepare(1).with_arguments(&["--max-payload", "1KiB"])).await;
    let edge = Site::start(Cluster::prepare(1).with_arguments(&[&remote_flag(&hub.cluster, "")])).await;
    edge.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
    let sources = [("buffered", topics("t")), ("retained", BridgeSource::Retained(name("t")))];
    for (bridge, source) in sources.clone() {
        hub.client.queue(bridge).create(QueueOptions::new()).await.unwrap();
        edge.bridge(bridge, Outbound, source, BridgeTarget::Queue(name(bridge))).await;
    }
    edge.publish("t", 0..50).await;
    edge.client.publish("t", vec![b'x'; 2000]).await.unwrap();
    edge.publish("t", 50..100).await;
    for (bridge, _) in sources {
        hub.expect(bridge, 0..100).await;
        let [letter] = &edge.messages(&format!("$bridge/{bridge}.inbox.dlq"), 1).await[..] else {
            panic!("several dead letters")
        };
        let reason = letter.dead_letter_info().and_then(|it| it.error.as_deref()).or(header(letter, "bridge-error"));
        assert!(reason.unwrap().contains("exceeds the limit of 1024 bytes"), "{reason:?}");
        assert_eq!(edge.idle(bridge).await.incidents, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_exceeds_a_rejecting_subscriber_is_dead_lettered() {
    let (edge, hub) = Site::pair(1).await;
    hub.collect("small", "t").await;
    hub.cluster.run(&["queue", "set", "small", "--max-bytes", "2KiB"]).ok();
    edge.bridge("up", Outbound, topics("t"), SAME_TOPICS).await;
    edge.client.publish("t", vec![b'x'; 5000]).await.unwrap();
    edge.publish("t", [1]).await;
    hub.expect("small", [1]).await;
    edge.messages("$bridge/up.inbox.dlq", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bridge_waits_for_room_for_a_dead_letter() {
    let (edge, hub) = Site::pair(1).await;
    edge.bridge("up", Outbound, topics("t"), BridgeTarget::Queue(name("small"))).await;
    edge.client.publish("t", vec![b'x'; 50_000]).await.unwrap();
    edge.publish("t", 0..10).await;
    edge.client.admin().update_quotas(&[ClusterQuota::StorageBytes(Some(20_000))]).await.unwrap();
    let small = hub.client.queue("small");
    small.create(QueueOptions::new().max_bytes(10_000)).await.unwrap();
    let wait = edge.waits("up", BridgeWaitReason::Quota).await;
    assert!(wait.starts_with("the dead-letter queue of $bridge/up ") && wait.contains("20000 bytes"), "{wait}");
    assert_eq!(small.info().await.unwrap().stats.held(), 0, "later messages must not overtake it");

    edge.client.admin().update_quotas(&[ClusterQuota::StorageBytes(None)]).await.unwrap();
    hub.expect("small", 0..10).await;
    assert_eq!(edge.messages("$bridge/up.inbox.dlq", 1).await.len(), 1);
    edge.idle("up").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_removes_the_messages_that_wait() {
    let (edge, hub) = Site::pair(1).await;
    edge.bridge("up", Outbound, topics("t"), BridgeTarget::Queue(name("q"))).await;
    edge.publish("t", 0..10).await;
    edge.waits("up", BridgeWaitReason::Missing).await;
    edge.client.purge_inbox("$bridge/up").await.unwrap();
    edge.idle("up").await;
    hub.client.queue("q").create(QueueOptions::new()).await.unwrap();
    edge.publish("t", [10]).await;
    hub.expect("q", [10]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_subscription_is_reported() {
    let (edge, hub) = Site::pair(1).await;
    edge.collect("all", "down").await;
    edge.bridge("up", Outbound, topics("up"), SAME_TOPICS).await;
    edge.bridge("down", Inbound, topics("down"), SAME_TOPICS).await;
    let remote_end = format!("$bridge/{}", edge.idle("down").await.remote_end.unwrap());
    edge.cluster.run(&["usage", "delete", "subscriptions", "$bridge/up", "up", "--yes"]).ok();
    hub.cluster.run(&["usage", "delete", "subscriptions", &remote_end, "down", "--yes"]).ok();
    for bridge in ["up", "down"] {
        edge.until(bridge, |it| it.incidents.iter().any(|(_, it)| it.kind == IncidentKind::Unsubscribed)).await;
    }
    eventually("the problem", async || edge.problem_codes().contains(&"bridge_unsubscribed".to_owned())).await;
    edge.cluster.run(&["bridge", "set", "up", "--when-full", "reject"]).ok();
    assert!(!edge.client.bridge("up").info().await.unwrap().is_unsubscribed);
    hub.until(&remote_end["$bridge/".len()..], |it| !it.is_unsubscribed).await;
    hub.publish("down", [1]).await;
    edge.expect("all", [1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_buffer_follows_its_policy_and_counts_its_gaps() {
    let (edge, mut hub) = Site::pair(1).await;
    for policy in BufferPolicy::ALL {
        hub.collect(policy.name(), policy.name()).await;
    }
    hub.cluster.kill(0);
    for policy in BufferPolicy::ALL {
        // Ten messages of two digits fit.
        let bridge = Bridge::new(name("hub"), Outbound, topics(policy.name()), SAME_TOPICS);
        edge.client
            .bridge(policy.name())
            .put(Bridge { max_bytes: Some(2600), when_full: policy, ..bridge })
            .await
            .unwrap();
        edge.publish(policy.name(), 10..if policy == BufferPolicy::Reject { 20 } else { 35 }).await;
    }
    let rejected = edge.client.publish("reject", "20").await;
    assert_eq!(rejected, Err(Error::Send(SendError::Rejected(SendRejection::SubscriberFull))));
    let is_reported = async || edge.problem_codes().iter().filter(|code| *code == "bridge_buffer_full").count() == 3;
    eventually("three problems", is_reported).await;

    hub.cluster.start_server(0);
    for (bridge, numbers, gaps) in [("reject", 10..20, 0), ("drop-oldest", 25..35, 15), ("drop-newest", 10..20, 15)] {
        hub.expect(bridge, numbers).await;
        let info = edge.idle(bridge).await;
        assert_eq!((info.gaps(), info.incidents), (gaps, Vec::new()), "{bridge}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriber_that_is_skipped_at_the_destination_is_a_gap() {
    let (edge, hub) = Site::pair(1).await;
    hub.client.queue("small").create(QueueOptions::new().max_messages(3)).await.unwrap();
    hub.client.queue("small").subscribe("t", WhenFull::Skip).await.unwrap();
    edge.bridge("up", Outbound, topics(">"), SAME_TOPICS).await;
    edge.publish("t", 0..10).await;
    edge.publish("unheard", 0..2).await;
    let info = edge.until("up", |it| it.destination.is_some_and(|it| it.accepted == 12)).await;
    assert_eq!(info.destination.map(|it| (it.skipped, it.unroutable)), Some((7, 2)));
    eventually("the gap to be reported", async || edge.problem_codes().contains(&"bridge_gap".to_owned())).await;
}
