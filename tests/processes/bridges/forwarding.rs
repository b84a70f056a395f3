//! What crosses a bridge, and what stays.

use std::time::Duration;

use restante_client::bridge::BridgeState;
use restante_client::bridge::Direction::{Inbound, Outbound};
use restante_client::{Error, ErrorCode, JobState, LastValue, Message, RetentionOptions, SendError, SendRejection};

use super::*;
use crate::support::wait::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn message_keeps_its_properties_under_a_mapped_topic() {
    let (edge, hub) = Site::pair(1).await;
    hub.collect("all", ">").await;
    let target = BridgeTarget::Topics { strip: Some(name("plant")), prefix: Some(name("site1")) };
    edge.bridge("up", Outbound, topics("plant.>"), target).await;
    edge.client.register("sensor").await.unwrap();
    let producer = edge.client.open_producer("sensor").await.unwrap();
    let hour = Duration::from_secs(3600);
    let message = Message::new("1").key("k").priority(2).ttl(hour).header("unit", "°C").header("reply-to", "sensor");
    producer.publish("plant.hall.heat", message).await.unwrap().await.unwrap();

    let message = &hub.expect("all", [1]).await[0];
    assert_eq!(message.topic.as_deref(), Some("site1.hall.heat"));
    assert_eq!((message.key(), message.priority, header(message, "unit")), (Some("k"), 2, Some("°C")));
    assert!(message.ttl.is_some_and(|ttl| ttl < hour), "{:?}", message.ttl);
    assert!(message.from.starts_with("$bridge/up@"), "{}", message.from);
    assert_eq!((header(message, "bridge-from"), header(message, "reply-to")), (Some("sensor"), None));

    // Neither a send nor a broadcast gets into the buffer.
    let direct = edge.client.send_to(name("$bridge/up"), "2").await;
    assert_eq!(direct, Err(Error::Send(SendError::Rejected(SendRejection::NoSuchClient))));
    assert_eq!(edge.client.send_to(Recipients::Broadcast, "3").await.unwrap().inboxes, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn bridges_in_both_directions_do_not_echo() {
    let (edge, hub) = Site::pair(1).await;
    for site in [&edge, &hub] {
        site.collect("all", "chat.>").await;
    }
    edge.bridge("up", Outbound, topics("chat.>"), SAME_TOPICS).await;
    edge.bridge("down", Inbound, topics("chat.>"), SAME_TOPICS).await;
    edge.idle("down").await;
    edge.publish("chat.a", 0..100).await;
    hub.expect("all", 0..100).await;
    hub.publish("chat.b", 100..200).await;
    edge.expect("all", 0..200).await;
    edge.publish("chat.a", [200]).await;
    hub.expect("all", 0..=200).await;
    edge.expect("all", 0..=200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_values_are_copied_once_and_their_deletions_cross() {
    let (edge, hub) = Site::pair(1).await;
    let retain = async |topic, payload: &'static str| {
        let change = if payload.is_empty() { LastValue::Clear } else { LastValue::Set };
        edge.client.publish(topic, Message::new(payload).last_value(change)).await.unwrap();
    };
    hub.collect("all", "state.>").await;
    retain("state.a", "1").await;
    retain("state.b", "2").await;
    edge.bridge("up", Outbound, topics("state.>"), SAME_TOPICS).await;
    hub.expect("all", [1, 2]).await;
    edge.client.bridge("up").pause().await.unwrap();
    retain("state.c", "3").await;
    edge.client.bridge("up").resume().await.unwrap();
    hub.expect("all", [1, 2, 3]).await;
    assert_eq!(hub.client.last_value("state.c").await.unwrap().payload, "3");

    retain("state.a", "").await;
    edge.client.delete_last_values("state.b").await.unwrap();
    hub.messages("all", 5).await;
    for (topic, is_kept) in [("state.a", false), ("state.b", false), ("state.c", true)] {
        assert_eq!(hub.client.last_value(topic).await.is_ok(), is_kept, "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_are_moved_unless_they_have_relations() {
    let (edge, hub) = Site::pair(1).await;
    let jobs = hub.client.queue("jobs");
    jobs.create(QueueOptions::new().result_ttl(Duration::from_secs(3600))).await.unwrap();
    edge.client.queue("work").create(QueueOptions::new()).await.unwrap();
    let first = jobs.send("100").await.unwrap().id;
    let dependency = restante_client::JobRef { queue: name("jobs"), id: first };
    jobs.send(Message::new("101").depends_on([dependency])).await.unwrap();
    let mut last = first;
    for number in 0..20 {
        last = jobs.send(Message::new(number.to_string()).key("one key")).await.unwrap().id;
    }
    edge.bridge("down", Inbound, BridgeSource::Queue(name("jobs")), BridgeTarget::Queue(name("work"))).await;

    edge.expect("work", 0..20).await;
    assert_eq!(jobs.job(last).info().await.unwrap().state, JobState::Forwarded);
    assert_eq!(jobs.job(first).info().await.unwrap().state, JobState::Ready);
    let counters = jobs.info().await.unwrap().stats.counters;
    assert_eq!((counters.forwarded, counters.acked), (20, 0));
    // The dependent job becomes ready now, and stays too.
    assert_eq!(crate::support::queues::drain(&jobs).await[0], "100");
    hub.send(Recipients::Queue(name("jobs")), [20]).await;
    edge.expect("work", 0..=20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_topic_is_copied_and_its_gaps_are_counted() {
    let (edge, hub) = Site::pair(1).await;
    hub.collect("all", "events").await;
    edge.client.topic("events").retain(RetentionOptions::new().max_messages(10)).await.unwrap();
    edge.publish("events", 0..15).await;
    edge.bridge("log", Outbound, BridgeSource::Retained(name("events")), SAME_TOPICS).await;
    hub.expect("all", 5..15).await;
    assert_eq!(edge.idle("log").await.gaps(), 0);

    edge.client.bridge("log").pause().await.unwrap();
    edge.publish("events", 15..30).await;
    edge.client.bridge("log").resume().await.unwrap();
    hub.expect("all", (5..15).chain(20..30)).await;
    assert_eq!(edge.idle("log").await.gaps(), 5);
    eventually("the gap to be reported", async || edge.problem_codes().contains(&"bridge_gap".to_owned())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_forwards_the_buffer_and_removes_both_ends() {
    let (edge, hub) = Site::pair(1).await;
    for (bridge, direction, from, to) in [("up", Outbound, &edge, &hub), ("down", Inbound, &hub, &edge)] {
        to.collect("all", bridge).await;
        edge.bridge(bridge, direction, topics(bridge), SAME_TOPICS).await;
        edge.idle(bridge).await;
        assert_eq!(
            Vec::from_iter(hub.client.bridges().await.unwrap().iter().map(BridgeInfo::state)),
            [BridgeState::Remote]
        );
        let handle = edge.client.bridge(bridge);
        handle.pause().await.unwrap();
        from.publish(bridge, 0..5000).await;
        handle.delete().await.unwrap();
        handle.resume().await.unwrap();
        eventually("the deletion", async || handle.info().await == Err(ErrorCode::NoSuchBridge.into())).await;
        to.expect("all", 0..5000).await;
        assert_eq!(hub.client.bridges().await.unwrap(), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_forwards_the_rest_of_a_retained_topic() {
    let (edge, mut hub) = Site::pair(1).await;
    edge.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
    hub.collect("all", "t").await;
    hub.cluster.kill(0);
    edge.bridge("up", Outbound, BridgeSource::Retained(name("t")), SAME_TOPICS).await;
    edge.publish("t", 0..100).await;
    edge.client.bridge("up").delete().await.unwrap();
    hub.cluster.start_server(0);
    eventually("the deletion", async || edge.client.bridges().await.unwrap().is_empty()).await;
    hub.expect("all", 0..100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_end_of_a_retained_topic_is_not_unsent() {
    let (edge, _hub) = Site::pair(1).await;
    edge.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
    edge.publish("t", 0..3).await;
    edge.client.publish("t", Message::new("3").ttl(Duration::from_millis(1))).await.unwrap();
    edge.bridge("up", Outbound, BridgeSource::Retained(name("t")), SAME_TOPICS).await;
    let info = edge.until("up", |it| it.committed.is_some_and(|committed| committed.after.0 == 4)).await;
    assert_eq!(info.source.unwrap().unsent, 0);
}
