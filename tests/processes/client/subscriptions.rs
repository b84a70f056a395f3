//! Subscriptions, retained topics and cursors, through the client library.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use restante_client::{
    Address, Client, Delivery, Error, ErrorCode, Message, Offset, Outgoing, QueueOptions, Recipients, RetentionOptions,
    SendError, SendRejection, Start, Subscription, Topic, TopicEvent, TopicReader, WhenFull,
};

use crate::support::Cluster;
use crate::support::mail::{payloads, registered, single_server, take};
use crate::support::queues::{drain, restart_server_of, text};
use crate::support::traffic::{name, within};
use crate::support::wait::eventually;

async fn retained(client: &Client, limits: RetentionOptions) -> Topic {
    let topic = client.topic("events");
    topic.retain(limits).await.unwrap();
    topic
}

async fn publish_numbers(client: &Client, numbers: Range<u64>) {
    let producer = client.open_anonymous_producer().await.unwrap();
    let to = Recipients::Topic(name("events"));
    producer.send_batch_to(to, numbers.map(|number| number.to_string())).await.unwrap().await.unwrap();
}

async fn next_event(reader: &mut TopicReader) -> Result<TopicEvent, Error> {
    within("an event", reader.next()).await.expect("the reader has not ended")
}

async fn next_message(reader: &mut TopicReader) -> Delivery {
    match next_event(reader).await {
        Ok(TopicEvent::Message(message)) => message,
        other => panic!("expected a message, not {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_feed_inboxes_and_queues_and_are_listed() {
    let cluster = single_server(&["--inbox-messages", "1"]);
    let client = registered(&cluster, &["bob"]).await;
    let refused = |rejection| Err(Error::Send(SendError::Rejected(rejection)));
    assert_eq!(client.publish("orders.eu", "unheard").await.unwrap().matched(), 0);
    assert_eq!(client.publish("orders.eu", Message::new("x").mandatory()).await, refused(SendRejection::NoSubscribers));
    let topic = client.topic("orders.eu");
    let group = client.queue("group");
    assert_eq!(topic.info().await, Err(Error::Rejected(ErrorCode::NoSuchTopic)));
    group.create(QueueOptions::new()).await.unwrap();
    client.subscribe("bob", "orders.eu").await.unwrap();
    client.subscribe("bob", "other.*").await.unwrap();
    group.subscribe("orders.>", WhenFull::Reject).await.unwrap();
    assert!(matches!(group.subscribe("a.>.b", WhenFull::Skip).await, Err(Error::InvalidFilter { .. })));

    let rows = |listed: Result<Vec<Subscription>, Error>| -> Vec<String> {
        let row = |row: &Subscription| format!("{} {} {}", row.subscriber, row.filter, row.when_full.name());
        listed.unwrap().iter().map(row).collect()
    };
    assert_eq!(rows(topic.subscriptions().await), ["inbox bob orders.eu skip", "queue group orders.> reject"]);
    assert_eq!(rows(client.subscriptions("bob").await), ["inbox bob orders.eu skip", "inbox bob other.* skip"]);
    assert_eq!(rows(group.subscriptions().await), ["queue group orders.> reject"]);
    assert_eq!(topic.info().await.unwrap().log, None);

    assert_eq!(client.publish("orders.eu", "first").await.unwrap().inboxes, 2);
    assert_eq!(client.publish("orders.eu", "x").await, refused(SendRejection::SubscriberFull));
    assert_eq!(drain(&group).await, ["first"]);
    let ack = client.publish("orders.eu", "second").await.unwrap();
    assert_eq!((ack.inboxes, ack.skipped_full), (1, 1));
    group.unsubscribe("orders.>").await.unwrap();
    client.subscribe_with("bob", "orders.eu", WhenFull::Reject).await.unwrap();
    assert_eq!(client.publish("orders.eu", "x").await, refused(SendRejection::SubscriberFull));
    for filter in ["orders.eu", "other.*", "never.subscribed"] {
        client.unsubscribe("bob", filter).await.unwrap();
    }
    assert_eq!((topic.subscriptions().await, client.subscriptions("bob").await), (Ok(vec![]), Ok(vec![])));
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribing_works_before_the_feature_level_has_risen() {
    let cluster = single_server(&["--max-feature-level", "4"]);
    let client = registered(&cluster, &[]).await;
    let group = client.queue("group");
    group.create(QueueOptions::new()).await.unwrap();
    group.subscribe("a", None).await.unwrap();
    group.subscribe("b", WhenFull::Reject).await.unwrap();
    let listed = group.subscriptions().await.unwrap();
    let policies = Vec::from_iter(listed.iter().map(|it| (it.filter.as_str(), it.when_full, it.is_stated)));
    assert_eq!(policies, [("a", WhenFull::Skip, false), ("b", WhenFull::Reject, false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_start_where_they_are_told() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    assert_eq!(client.topic("events").read(Start::Earliest).await.err(), Some(ErrorCode::NotRetained.into()));
    let topic = retained(&client, RetentionOptions::new()).await;
    publish_numbers(&client, 1..4).await;
    let mut reader = topic.read(Start::Earliest).await.unwrap();
    let first = next_message(&mut reader).await;
    assert_eq!((text(&first), reader.end(), reader.is_caught_up()), ("1", Offset(3), false));
    assert!(matches!(first.release().await, Err(Error::Unsupported(_))));
    let bookmark = reader.bookmark();
    let third = next_message(&mut topic.read(Start::Offset(Offset(3))).await.unwrap()).await;
    let mut latest = topic.read(Start::Latest).await.unwrap();
    // Cancelling `next` loses nothing.
    assert!(latest.is_caught_up() && latest.next().now_or_never().is_none());
    let later = third.timestamp + Duration::from_millis(50);
    eventually("the clock to advance", async || SystemTime::now() > later).await;
    publish_numbers(&client, 4..5).await;
    let fourth = next_message(&mut latest).await;
    assert_eq!((text(&third), text(&fourth)), ("3", "4"));
    for (start, expected) in [(Start::Bookmark(bookmark), "2"), (Start::Time(fourth.timestamp.into()), "4")] {
        assert_eq!(text(&next_message(&mut topic.read(start).await.unwrap()).await), expected);
    }
    let beyond = topic.read(Start::Offset(Offset(6))).await.err();
    assert_eq!(beyond, Some(ErrorCode::OffsetOutOfRange { end: Offset(4) }.into()));

    topic.stop_retaining().await.unwrap();
    assert_eq!(next_event(&mut latest).await, Err(ErrorCode::NotRetained.into()));
    assert!(latest.next().await.is_none());
    topic.retain(RetentionOptions::new()).await.unwrap();
    assert_eq!(topic.read(Start::Bookmark(bookmark)).await.err(), Some(ErrorCode::LogReplaced.into()));
    let mut waiting = topic.read(Start::Earliest).await.unwrap();
    client.close().await;
    assert!(within("the end", waiting.next()).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_passes_from_history_to_live_across_failovers() {
    const END: u64 = 60_000;
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &[]).await;
    let topic = retained(&client, RetentionOptions::new()).await;
    publish_numbers(&client, 0..END / 2).await;
    let mut reader = topic.read(Start::Earliest).await.unwrap();
    let publisher = registered(&cluster, &[]).await;
    let publishing = tokio::spawn(async move {
        for first in (END / 2..END).step_by(500) {
            publish_numbers(&publisher, first..first + 500).await;
        }
    });
    for number in 0..END {
        let message = next_message(&mut reader).await;
        assert_eq!((message.offset.0, text(&message)), (number + 1, &*number.to_string()));
        if [100, END / 2 + 100].contains(&number) {
            restart_server_of(&client, &mut cluster).await;
        }
    }
    publishing.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn overtaken_readers_are_told_what_they_missed() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let topic = retained(&client, RetentionOptions::new()).await;
    let start = topic.move_cursor("slow", Start::Earliest).await.unwrap();
    publish_numbers(&client, 1..101).await;
    topic.retain(RetentionOptions::new().max_messages(10)).await.unwrap();
    eventually("the trimming", async || topic.info().await.unwrap().log.unwrap().first == Offset(91)).await;
    let info = topic.cursor_info("slow").await.unwrap();
    assert_eq!((info.missed, info.stats.ready), (90, 10));
    for reader in [topic.cursor("slow", Start::Latest).await, topic.read(Start::Offset(Offset(1))).await] {
        let mut reader = reader.unwrap();
        assert_eq!(reader.bookmark(), start);
        assert_eq!(next_event(&mut reader).await, Ok(TopicEvent::Missed(90)));
        assert_eq!(text(&next_message(&mut reader).await), "91");
    }
    assert_eq!(text(&next_message(&mut topic.read(Start::Earliest).await.unwrap()).await), "91");

    assert_eq!(topic.purge().await, Ok(10));
    let mut reader = topic.cursor("slow", Start::Latest).await.unwrap();
    assert_eq!(next_event(&mut reader).await, Ok(TopicEvent::Missed(100)));
    reader.commit().await.unwrap();
    assert_eq!(topic.cursor_info("slow").await.unwrap().missed, 0);

    topic.retain(RetentionOptions::new().max_age(Duration::from_millis(1))).await.unwrap();
    publish_numbers(&client, 0..5).await;
    eventually("the expiry", async || topic.info().await.unwrap().log.unwrap().stats.counters.expired == 5).await;
    assert_eq!(topic.cursor_info("slow").await.unwrap().missed, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_are_durable_exclusive_and_movable() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let topic = retained(&client, RetentionOptions::new()).await;
    publish_numbers(&client, 1..6).await;
    let position = async || topic.cursor_info("billing").await.unwrap().bookmark.after.0;
    let mut first = topic.cursor("billing", Start::Earliest).await.unwrap();
    next_message(&mut first).await.ack();
    eventually("a commit in the background", async || position().await == 1).await;
    next_message(&mut first).await.ack();
    next_message(&mut first).await;
    first.close().await.unwrap();
    let listed = topic.cursors().await.unwrap();
    assert_eq!((listed[0].bookmark.after, listed[0].stats.ready, listed[0].stats.consumers), (Offset(2), 3, 0));

    let mut second = topic.cursor("billing", Start::Latest).await.unwrap();
    assert_eq!(text(&next_message(&mut second).await), "3");
    let mut third = topic.cursor("billing", Start::Latest).await.unwrap();
    assert_eq!(second.commit().await, Err(ErrorCode::CursorTaken.into()));
    assert_eq!(next_event(&mut second).await, Err(ErrorCode::CursorTaken.into()));
    assert!(second.next().await.is_none());

    let mut last = next_message(&mut third).await;
    while !third.is_caught_up() {
        last = next_message(&mut third).await;
    }
    let moved = topic.move_cursor("billing", Start::Offset(Offset(2))).await.unwrap();
    // A commit that is rejected while the reader opens the cursor again must not end it.
    let mut event = third.next().now_or_never().flatten();
    assert!(third.commit().await.is_err() || event.is_some());
    if event.is_none() {
        event = Some(next_event(&mut third).await);
    }
    assert_eq!(event, Some(Ok(TopicEvent::Moved(moved))));
    last.ack();
    assert_eq!(text(&next_message(&mut third).await), "2");
    third.commit().await.unwrap();
    assert_eq!(position().await, 2);

    topic.delete_cursor("billing").await.unwrap();
    assert_eq!(third.commit().await, Err(ErrorCode::NoSuchCursor.into()));
    assert_eq!(next_event(&mut third).await, Err(ErrorCode::NoSuchCursor.into()));
    assert_eq!(topic.cursors().await, Ok(vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn cursor_results_appear_once_across_failovers() {
    const END: u64 = 60;
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &[]).await;
    let topic = retained(&client, RetentionOptions::new()).await;
    let results = client.queue("results");
    publish_numbers(&client, 0..END).await;
    let result = |message: &Delivery| [Outgoing::to_queue("results", message.payload.clone())];
    let mut reader = topic.cursor("stage", Start::Earliest).await.unwrap();
    let message = next_message(&mut reader).await;
    assert_eq!(message.ack_and_send(result(&message)).await, Err(Error::Send(SendRejection::NoSuchQueue.into())));
    results.create(QueueOptions::new()).await.unwrap();
    for number in 0..END {
        // A new reader stands for a restarted program.
        if number % 25 == 0 {
            reader = topic.cursor("stage", Start::Earliest).await.unwrap();
        }
        let message = next_message(&mut reader).await;
        let sent = message.ack_and_send(result(&message));
        // This ack must not overtake the results.
        let commit = reader.commit();
        if number % 20 == 10 {
            restart_server_of(&client, &mut cluster).await;
        }
        within("the result", sent).await.unwrap();
        commit.await.unwrap();
    }
    assert_eq!(drain(&results).await, (0..END).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_publish_reaches_100_000_subscribers() {
    const SUBSCRIBERS: u32 = 100_000;
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let subscribing = stream::iter(0..SUBSCRIBERS).map(async |number| {
        let name = format!("device-{number}");
        client.register(&name).await?;
        client.subscribe(&name, "firmware").await
    });
    subscribing.buffer_unordered(1000).try_collect::<()>().await.unwrap();
    let ack = client.publish("firmware", "version 2").await.unwrap();
    assert_eq!((ack.inboxes, ack.skipped_full), (SUBSCRIBERS, 0));
    assert_eq!(client.totals().await.unwrap().counters.received, u64::from(SUBSCRIBERS));
    let listed = client.topic("firmware").subscriptions().await.unwrap();
    assert_eq!(listed.len(), SUBSCRIBERS as usize);
    for subscription in listed.iter().step_by(9999) {
        let Address::Inbox(name) = &subscription.subscriber else { panic!("{subscription:?}") };
        assert_eq!(payloads(&take(&mut client.consume(name, 1).await.unwrap(), 1).await), ["version 2"]);
    }
}
