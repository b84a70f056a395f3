//! Tests of work queues.

use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::query::Stats;

use super::*;

/// Creates a queue that retries without a delay.
async fn create(client: &Client, queue: &str, mut settings: Vec<QueueSetting>) -> Queue {
    settings.push(QueueSetting::Retry(RetrySetting::BackoffMs(0)));
    within(client.operate(Operation::CreateQueue { queue: name(queue), settings })).await.unwrap();
    client.queue(queue)
}

async fn stats(client: &Client, queue: &str) -> Stats {
    let Ok(Answer::Queue(info)) = within(client.query(Query::Queue(name(queue)))).await else { panic!("no queue") };
    info.stats
}

async fn next(consumer: &mut QueueConsumer) -> Job {
    within(consumer.next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn each_result_appears_once_across_a_failover() {
    let cluster = Cluster::new(2).await;
    let client = start(settings(&cluster)).await;
    let input = create(&client, "in", vec![]).await;
    let output = create(&client, "out", vec![]).await;
    let producer = client.open_anonymous_producer().await.unwrap();
    let payloads = numbered_payloads(500);
    let keyed = payloads.iter().map(|payload| Message::from(payload.as_str()).key("k"));
    within(producer.send_batch_to(Recipients::Queue(name("in")), keyed).await.unwrap()).await.unwrap();
    let copy = async |message: Delivery| Ok::<_, Error>([Outgoing::to_queue("out", message.payload)]);
    let worker = runtime::spawn(async move { input.work(8, copy).await });
    let mut results = output.consume(100).await.unwrap();
    for payload in payloads {
        if payload == "200" {
            cluster.kill(0);
        }
        let result = next(&mut results).await;
        assert_eq!((&result.payload[..], result.from.as_str()), (payload.as_bytes(), "anonymous"));
        result.ack();
    }
    within(results.close()).await.unwrap();
    let counters = stats(&client, "out").await.counters;
    assert_eq!((counters.received, counters.acked), (500, 500));
    client.close().await;
    assert_eq!(within(worker).await.unwrap(), Ok(()));
}

#[tokio::test]
async fn nacks_and_drops_count_attempts_until_the_message_is_dead_lettered() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let queue = create(&client, "jobs", vec![]).await;
    queue.send(Message::from("x").key("k").priority(2)).await.unwrap();
    let mut consumer = queue.consume(1).await.unwrap();
    let job = next(&mut consumer).await;
    assert_eq!((job.key(), job.priority, job.attempt(), job.delivery_count()), (Some("k"), 2, 1, 1));
    within(job.extend(Duration::from_secs(60))).await.unwrap();
    within(job.release()).await.unwrap();
    drop(next(&mut consumer).await);
    let job = next(&mut consumer).await;
    assert_eq!((job.attempt(), job.delivery_count(), job.last_error()), (2, 3, Some("dropped without an ack")));
    let panics: runtime::JoinHandle<()> = runtime::spawn(async move {
        let _held = job;
        std::panic::resume_unwind(Box::new(()))
    });
    assert!(panics.await.is_err());
    let job = next(&mut consumer).await;
    assert_eq!((job.attempt(), job.last_error()), (3, Some("panicked")));
    within(job.dead_letter("hopeless")).await.unwrap();
    let mut dead = client.queue("jobs.dlq").consume(1).await.unwrap();
    let job = next(&mut dead).await;
    let info = job.dead_letter_info().unwrap();
    assert_eq!((&info.origin, info.attempts), (&Address::Queue(name("jobs")), 3));
    assert_eq!(info.error.as_deref(), Some("hopeless"));
}

#[tokio::test]
async fn failed_ack_and_send_gives_the_job_back_or_retries_it() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let queue = create(&client, "jobs", vec![]).await;
    queue.send("x").await.unwrap();
    let mut consumer = queue.consume(1).await.unwrap();
    let failed = next(&mut consumer).await.ack_and_send([Outgoing::to_topic("*", "y")]).await.unwrap_err();
    assert!(matches!(failed.error, Error::InvalidName(_)));
    let failed = within(failed.job.unwrap().ack_and_send([Outgoing::to_queue("absent", "y")])).await.unwrap_err();
    assert_eq!(failed.error, Error::Send(SendRejection::NoSuchQueue.into()));
    drop(failed.job.unwrap().ack_and_send([Outgoing::to_queue("absent", "y")]));
    let job = next(&mut consumer).await;
    assert_eq!((job.attempt(), job.last_error()), (2, Some(&*failed.error.to_string())));
    within(job.release()).await.unwrap();
    within(consumer.close()).await.unwrap();

    let mut consumer = queue.consume_with(ConsumeOptions::default().sender("alice")).await.unwrap();
    let failed = within(next(&mut consumer).await.ack_and_send([Outgoing::to_topic("t", "y")])).await.unwrap_err();
    assert_eq!(failed.error, Error::Rejected(ErrorCode::NotRegistered));
    client.register("alice").await.unwrap();
    within(failed.job.unwrap().ack_and_send([Outgoing::to_client("alice", "y")])).await.unwrap();
    assert_eq!((cluster.payloads("alice"), stats(&client, "jobs").await.counters.acked), (vec!["y".to_owned()], 1));
}

#[tokio::test]
async fn closing_returns_prefetched_messages_and_deleting_ends_the_consumer() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let queue = create(&client, "jobs", vec![]).await;
    let mut consumer = queue.consume(5).await.unwrap();
    for payload in ["1", "2"] {
        queue.send(payload).await.unwrap();
    }
    let unsettled = next(&mut consumer).await;
    within(consumer.close()).await.unwrap();
    assert_eq!(within(unsettled.ack()).await, Err(Error::LeaseEnded(LeaseStatus::Expired)));
    let mut consumer = queue.consume(5).await.unwrap();
    let jobs = [next(&mut consumer).await, next(&mut consumer).await];
    assert_eq!(jobs.each_ref().map(|job| (job.attempt(), job.delivery_count())), [(2, 2), (1, 1)]);
    client.operate(Operation::DeleteQueue { queue: name("jobs") }).await.unwrap();
    assert_eq!(within(consumer.next()).await.unwrap().unwrap_err(), Error::Rejected(ErrorCode::NoSuchQueue));
    assert!(consumer.next().await.is_none());
}

#[tokio::test]
async fn anonymous_publishes_report_their_matches_and_deduplicate_by_key() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    assert_eq!(client.publish("t", "x").await.unwrap().matched(), 0);
    let unmatched = client.publish("t", Message::from("x").mandatory()).await;
    assert_eq!(unmatched, Err(Error::Send(SendRejection::NoSubscribers.into())));
    assert!(matches!(client.publish("t", Message::from("x").priority(4)).await, Err(Error::InvalidOptions(_))));
    client.operate(Operation::SetRetention { topic: name("t"), retention: Some(Default::default()) }).await.unwrap();
    for _ in 0..2 {
        let ack = client.publish("t", Message::from("x").idempotency_key("once")).await.unwrap();
        assert_eq!((ack.retained, ack.offset), (true, Offset(1)));
        cluster.expire_producers();
    }
}

#[tokio::test]
async fn reader_of_a_short_history_polls_only_when_asked_for_more() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    client.operate(Operation::SetRetention { topic: name("t"), retention: Some(Default::default()) }).await.unwrap();
    client.publish("t", "old").await.unwrap();
    let mut reader = client.topic("t").read(Start::Earliest).await.unwrap();
    assert!(matches!(within(reader.next()).await, Some(Ok(TopicEvent::Message(old))) if old.payload == "old"));
    client.publish("t", "new").await.unwrap();
    assert_eq!(cluster.replica.lock().queries, 1);
    assert!(matches!(within(reader.next()).await, Some(Ok(TopicEvent::Message(new))) if new.payload == "new"));
}

#[tokio::test]
async fn work_waits_for_a_full_destination_without_spending_attempts() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let input = create(&client, "in", vec![QueueSetting::Retry(RetrySetting::MaxAttempts(Some(1)))]).await;
    let output = create(&client, "out", vec![QueueSetting::MaxMessages(Some(1))]).await;
    for payload in ["1", "2", "3"] {
        input.send(payload).await.unwrap();
    }
    let (handled, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let copy = move |message: Delivery| {
        handled.send(()).unwrap();
        std::future::ready(Ok::<_, Error>([Outgoing::to_queue("out", message.payload)]))
    };
    let worker = runtime::spawn(async move { input.work(8, copy).await });
    // All three results are on their way before the first is consumed.
    for _ in 0..3 {
        within(calls.recv()).await.unwrap();
    }
    let mut results = output.consume(1).await.unwrap();
    for _ in 0..3 {
        within(next(&mut results).await.ack()).await.unwrap();
    }
    let counters = stats(&client, "in").await.counters;
    assert_eq!((counters.acked, counters.dead_lettered, calls.len()), (3, 0, 0));
    client.close().await;
    assert_eq!(within(worker).await.unwrap(), Ok(()));
}
