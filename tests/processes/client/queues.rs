//! Queues, inbox nacks, delayed messages and idempotency keys, through the client library.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt as _;
use futures::future::try_join_all;
use restante_client::{
    Address, Client, ConsumeOptions, Error, ErrorCode, InboxSettings, LeaseStatus, Message, MessageState, Outgoing,
    Overflow, Queue, QueueOptions, Recipients, Redriven, RequestError, Requester, RetryOptions, ScheduledMessage,
    SendError, SendRejection, Stats,
};
use restante_proto::queue::Nack;
use restante_proto::request::operation::Operation;
use restante_proto::{Epoch, Offset};

use crate::support::mail::{payloads, registered, single_server, take};
use crate::support::queues::{drain, next_job, restart_server_of, text};
use crate::support::traffic::{name, within};
use crate::support::wait::eventually;
use crate::support::{Cluster, TIMEOUT};

const MILLISECOND: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3600);

async fn created(client: &Client, queue: &str, options: QueueOptions) -> Queue {
    let queue = client.queue(queue);
    assert_eq!(queue.create(options).await, Ok(true));
    queue
}

/// A queue's statistics, whose counters must add up.
async fn stats(queue: &Queue) -> Stats {
    let stats = queue.info().await.unwrap().stats;
    assert_eq!(stats.counters.received, stats.counters.ended() + stats.held(), "{stats:?}");
    stats
}

async fn send_numbers(client: &Client, to: Recipients, count: u32) {
    let producer = client.open_anonymous_producer().await.unwrap();
    producer.send_batch_to(to, (0..count).map(|number| number.to_string())).await.unwrap().await.unwrap();
}

fn rejected<T>(code: ErrorCode) -> Result<T, Error> {
    Err(Error::Rejected(code))
}

fn send_rejected<T>(rejection: SendRejection) -> Result<T, Error> {
    Err(Error::Send(SendError::Rejected(rejection)))
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_are_created_changed_listed_and_deleted() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = client.queue("jobs");
    assert_eq!(jobs.info().await, rejected(ErrorCode::NoSuchQueue));
    assert_eq!(jobs.send("x").await, send_rejected(SendRejection::NoSuchQueue));
    assert!(matches!(client.queue("").info().await, Err(Error::InvalidName(_))));
    let options = QueueOptions::new().lease(HOUR).max_attempts(2).max_messages(2);
    assert_eq!((jobs.create(options.clone()).await, jobs.create(options).await), (Ok(true), Ok(false)));
    let attempts = async || jobs.info().await.unwrap().settings.retry.max_attempts;
    jobs.update(QueueOptions::new().max_attempts(9)).await.unwrap();
    assert_eq!((jobs.create(QueueOptions::new().max_attempts(2)).await, attempts().await), (Ok(false), Some(9)));
    assert_eq!((jobs.create(QueueOptions::new().max_attempts(3)).await, attempts().await), (Ok(false), Some(3)));

    let invalid = jobs.update(QueueOptions::new().ttl(HOUR).max_attempts(0)).await;
    assert!(matches!(invalid, Err(Error::Rejected(ErrorCode::InvalidSetting(_)))), "{invalid:?}");
    let to_failed = QueueOptions::new().dead_letter_queue("failed");
    assert_eq!(
        jobs.update(to_failed.clone()).await,
        rejected(ErrorCode::NoSuchDeadLetterQueue { queue: name("failed") })
    );
    created(&client, "failed", QueueOptions::new().dead_letter_queue("jobs")).await;
    assert_eq!(jobs.update(to_failed).await, rejected(ErrorCode::DeadLetterCycle { through: name("failed") }));
    let settings = jobs.info().await.unwrap().settings;
    assert_eq!((settings.lease_ms, settings.retry.max_attempts, settings.ttl_ms), (3_600_000, Some(3), None));

    try_join_all(["a", "b"].map(|payload| jobs.send(payload))).await.unwrap();
    assert_eq!(jobs.send("c").await, send_rejected(SendRejection::QueueFull));
    jobs.update(QueueOptions::new().overflow(Overflow::DropOldest)).await.unwrap();
    jobs.send("c").await.unwrap();
    assert_eq!(stats(&jobs).await.counters.dropped, 1);

    // More than one page.
    let many: Vec<Queue> = (0..600).map(|number| client.queue(&format!("many-{number:03}"))).collect();
    try_join_all(many.iter().map(|queue| queue.create(QueueOptions::new()))).await.unwrap();
    let listed = client.queues().await.unwrap();
    assert!(listed.len() == 602 && listed.is_sorted_by(|a, b| a.name < b.name));
    assert_eq!((jobs.delete().await, jobs.delete().await), (Ok(2), rejected(ErrorCode::NoSuchQueue)));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_peeked_deleted_paused_and_purged() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", QueueOptions::new()).await;
    for message in [Message::new("leased").key("k"), Message::new("blocked").key("k"), "retrying".into()] {
        jobs.send(message).await.unwrap();
    }
    let mut consumer = jobs.consume(2).await.unwrap();
    let leased = next_job(&mut consumer).await;
    let failing = next_job(&mut consumer).await;
    jobs.pause().await.unwrap();
    failing.retry_after(HOUR, "later").await.unwrap();
    jobs.send("ready").await.unwrap();

    let first = jobs.peek(None, 3).await.unwrap();
    let second = jobs.peek(first.next, 3).await.unwrap();
    assert_eq!(second.next, None);
    let found = [first.messages, second.messages].concat();
    assert_eq!(
        found.iter().map(|found| text(&found.message)).collect::<Vec<_>>(),
        ["leased", "blocked", "retrying", "ready"]
    );
    let states: Vec<_> = found.iter().map(|found| found.state).collect();
    use MessageState::{Blocked, InFlight, Ready, Retrying};
    assert!(matches!(states[..], [InFlight, Blocked, Retrying { .. }, Ready]), "{states:?}");
    let Stats { ready, in_flight, blocked, retrying, consumers, .. } = stats(&jobs).await;
    assert_eq!((ready, in_flight, blocked, retrying, consumers), (1, 1, 1, 1, 1));

    assert_eq!(jobs.delete_message(found[0].bookmark).await, rejected(ErrorCode::MessageLeased));
    jobs.delete_message(found[1].bookmark).await.unwrap();
    assert_eq!(jobs.delete_message(found[1].bookmark).await, rejected(ErrorCode::NoSuchMessage));
    jobs.resume().await.unwrap();
    next_job(&mut consumer).await.ack().await.unwrap();
    assert_eq!(jobs.purge().await, Ok(1));
    leased.ack().await.unwrap();
    let counters = stats(&jobs).await.counters;
    assert_eq!((counters.received, counters.acked, counters.purged), (4, 2, 2));

    jobs.delete().await.unwrap();
    assert_eq!(within("the end", consumer.next()).await.unwrap().err(), Some(Error::Rejected(ErrorCode::NoSuchQueue)));
    jobs.create(QueueOptions::new()).await.unwrap();
    jobs.send("new").await.unwrap();
    assert_eq!(jobs.delete_message(found[0].bookmark).await, rejected(ErrorCode::LogReplaced));
    assert_eq!(jobs.peek(first.next, 1).await, rejected(ErrorCode::LogReplaced));
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_jobs_are_retried_dead_lettered_and_redriven() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", QueueOptions::new().max_attempts(2).backoff(HOUR).max_backoff(HOUR)).await;
    jobs.send("bad").await.unwrap();
    let mut consumer = jobs.consume(1024).await.unwrap();
    next_job(&mut consumer).await.release().await.unwrap();
    let job = next_job(&mut consumer).await;
    assert_eq!((job.delivery_count(), job.attempt()), (2, 1));
    // The explicit delay wins over the backoff of an hour.
    job.retry_after(MILLISECOND, "first").await.unwrap();
    let job = next_job(&mut consumer).await;
    assert_eq!((job.delivery_count(), job.attempt(), job.last_error()), (3, 2, Some("first")));
    job.retry("second").await.unwrap();
    let failed = client.queue("jobs.dlq");
    let page = failed.peek(None, 10).await.unwrap();
    let dead = page.messages[0].message.dead_letter_info().unwrap();
    assert_eq!(
        (&dead.origin, dead.attempts, dead.error.as_deref()),
        (&Address::Queue(name("jobs")), 2, Some("second"))
    );

    // More than one step of a redrive.
    send_numbers(&client, Recipients::Queue(name("jobs")), 3000).await;
    for _ in 0..3000 {
        next_job(&mut consumer).await.dead_letter("no");
    }
    consumer.close().await.unwrap();
    failed.send("has no origin").await.unwrap();
    assert_eq!(failed.redrive(None).await, Ok(Redriven { moved: 3001, skipped: 1 }));
    assert_eq!(failed.redrive(Some("jobs")).await, Ok(Redriven { moved: 1, skipped: 0 }));
    assert_eq!((stats(&jobs).await.ready, stats(&failed).await.counters.redriven), (3002, 3002));
    assert_eq!(jobs.peek(None, 1).await.unwrap().messages[0].message.attempt(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_lease_is_rejected_and_sends_nothing() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", QueueOptions::new().backoff(MILLISECOND)).await;
    let results = created(&client, "results", QueueOptions::new()).await;
    let options = ConsumeOptions::default().prefetch(1).lease(HOUR).auto_extend(false);
    let mut slow = jobs.consume_with(options).await.unwrap();
    jobs.send("job").await.unwrap();
    let stale = next_job(&mut slow).await;
    jobs.pause().await.unwrap();
    stale.extend(MILLISECOND).await.unwrap();
    eventually("the lease to expire", async || stats(&jobs).await.in_flight == 0).await;
    let failed = stale.ack_and_send([Outgoing::to_queue("results", "stale")]).await.unwrap_err();
    assert_eq!(failed.error, Error::LeaseEnded(LeaseStatus::Expired));
    jobs.resume().await.unwrap();
    let job = next_job(&mut slow).await;
    assert_eq!(job.attempt(), 2);
    job.ack_and_send([Outgoing::to_queue("results", "fresh")]).await.unwrap();
    assert_eq!(drain(&results).await, ["fresh"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn competing_workers_keep_keys_in_order_across_failover() {
    const JOBS: u64 = 3000;
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", QueueOptions::new().max_attempts(None).backoff(MILLISECOND)).await;
    let results = created(&client, "results", QueueOptions::new()).await;
    let producer = client.open_anonymous_producer().await.unwrap();
    let keyed = (0..JOBS).map(|number| Message::new(number.to_string()).key((number % 50).to_string()));
    producer.send_batch_to(Recipients::Queue(name("jobs")), keyed).await.unwrap().await.unwrap();
    for index in 0..3 {
        let worker = crate::support::traffic::client(&cluster.addresses(), Some(name(&cluster.name(index)))).await;
        tokio::spawn(async move {
            let handle = |job: restante_client::Delivery| {
                std::future::ready(match job.attempt() == 1 && job.offset.0.is_multiple_of(7) {
                    true => Err("the first attempt fails"),
                    false => Ok([Outgoing::to_queue("results", job.payload)]),
                })
            };
            worker.queue("jobs").work(8, handle).await
        });
    }
    eventually("some results", async || stats(&results).await.ready > 100).await;
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    eventually("all results", async || stats(&jobs).await.held() == 0).await;
    let mut by_key: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for number in drain(&results).await.iter().map(|result| result.parse::<u64>().unwrap()) {
        by_key.entry(number % 50).or_default().push(number);
    }
    assert_eq!(by_key, (0..50).map(|key| (key, (key..JOBS).step_by(50).collect())).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_go_to_a_queue_of_responders() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let mut requester = Requester::open_anonymous(&client).await.unwrap();
    let missing = requester.request_queue("upper", "x", TIMEOUT).await;
    assert_eq!(missing, Err(RequestError::Send(SendRejection::NoSuchQueue.into())));
    let upper = created(&client, "upper", QueueOptions::new()).await;
    for _ in 0..2 {
        let mut consumer = upper.consume(1).await.unwrap();
        tokio::spawn(async move {
            while let Some(Ok(request)) = consumer.next().await {
                let answer = text(&request).to_uppercase();
                drop(request.reply(answer));
            }
        });
    }
    for word in ["one", "two", "three", "four"] {
        assert_eq!(text(&requester.request_queue("upper", word, TIMEOUT).await.unwrap()), word.to_uppercase());
    }
    assert_eq!(stats(&upper).await.counters.acked, 4);
    requester.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_message_does_not_block_an_inbox() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["service"]).await;
    client.set_inbox_retry("service", RetryOptions::new().max_attempts(3)).await.unwrap();
    for payload in ["bad", "good"] {
        client.send_to(name("service"), payload).await.unwrap();
    }
    for attempt in 1..=3 {
        // The program fails on its first message, and is started again.
        let mut consumer = client.consume("service", 10).await.unwrap();
        let first = take(&mut consumer, 1).await.remove(0);
        assert_eq!((text(&first), first.attempt(), first.delivery_count()), ("bad", attempt, attempt));
        consumer.close().await.unwrap();
    }
    let mut consumer = client.consume("service", 10).await.unwrap();
    assert_eq!(payloads(&take(&mut consumer, 1).await), ["good"]);
    let info = client.inbox_info("service").await.unwrap();
    assert_eq!((info.retry.max_attempts, info.stats.counters.dead_lettered), (Some(3), 1));
    let failed = client.queue(&info.dead_letter_queue);
    let page = failed.peek(None, 10).await.unwrap();
    assert_eq!(page.messages[0].message.dead_letter_info().unwrap().origin, Address::Inbox(name("service")));
    failed.redrive(None).await.unwrap();
    assert_eq!(payloads(&take(&mut consumer, 1).await), ["bad"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn cumulative_ack_leaves_out_nacked_inbox_messages() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["bob"]).await;
    client.set_inbox_retry("bob", RetryOptions::new().backoff(MILLISECOND)).await.unwrap();
    let results = created(&client, "results", QueueOptions::new()).await;
    send_numbers(&client, name("bob").into(), 7).await;
    let mut consumer = client.consume("bob", 7).await.unwrap();
    let taken = take(&mut consumer, 7).await;
    let nacks =
        [taken[0].release(), taken[1].retry("why"), taken[2].retry_after(HOUR, "later"), taken[3].dead_letter("no")];
    let sent = taken[4].ack_and_send([Outgoing::to_queue("results", "of 4")]);
    let refused = taken[5].ack_and_send([Outgoing::to_queue("results", "of 5"), Outgoing::to_queue("missing", "x")]);
    taken[6].ack();
    consumer.ack_up_to(taken[4].offset);
    try_join_all(nacks).await.unwrap();
    assert_eq!((sent.await, refused.await), (Ok(()), send_rejected(SendRejection::NoSuchQueue)));
    assert_eq!(taken[0].release().await, rejected(ErrorCode::NoSuchMessage));
    assert_eq!(taken[6].retry("acked").await, rejected(ErrorCode::NoSuchMessage));
    taken[5].ack_and_send([]).await.unwrap();

    let again = take(&mut consumer, 2).await;
    assert_eq!(payloads(&again), ["0", "1"]);
    assert_eq!((again[0].attempt(), again[1].attempt(), again[1].last_error()), (1, 2, Some("why")));
    again.iter().for_each(|message| message.ack());
    consumer.flush().await.unwrap();
    let stats = client.inbox_info("bob").await.unwrap().stats;
    assert_eq!((stats.counters.acked, stats.counters.dead_lettered, stats.retrying, stats.held()), (5, 1, 1, 1));
    assert_eq!(drain(&results).await, ["of 4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_nacks_and_results_take_effect_once_across_failovers() {
    const MESSAGES: u32 = 3000;
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &["bob"]).await;
    let results = created(&client, "results", QueueOptions::new()).await;
    send_numbers(&client, name("bob").into(), MESSAGES).await;
    let mut consumer = client.consume("bob", 256).await.unwrap();
    let mut nacks = Vec::new();
    let mut sends = Vec::new();
    // Each message fails once and succeeds then.
    for step in 1..=2 * MESSAGES {
        let message = take(&mut consumer, 1).await.remove(0);
        match message.attempt() {
            1 => nacks.push(message.retry_after(Duration::ZERO, "once")),
            2 => sends.push(message.ack_and_send([Outgoing::to_queue("results", message.payload.clone())])),
            attempt => panic!("attempt {attempt} of {message:?}"),
        }
        consumer.ack_up_to(message.offset);
        if step % 1700 == 0 {
            restart_server_of(&client, &mut cluster).await;
        }
    }
    within("the nacks", try_join_all(nacks)).await.unwrap();
    within("the results", try_join_all(sends)).await.unwrap();
    consumer.close().await.unwrap();
    let stats = client.inbox_info("bob").await.unwrap().stats;
    assert_eq!((stats.counters.acked, stats.held()), (MESSAGES.into(), 0));
    let mut numbers: Vec<u32> = drain(&results).await.iter().map(|result| result.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..MESSAGES));
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_messages_are_listed_cancelled_and_go_with_their_destination() {
    let cluster = single_server(&["--inbox-messages", "300"]);
    let client = registered(&cluster, &["buggy", "bob", "carol"]).await;
    let jobs = created(&client, "jobs", QueueOptions::new()).await;
    client.topic("news").create().await.unwrap();
    let [bob, carol] = ["bob", "carol"].map(|client| Address::Inbox(name(client)));
    let producer = client.open_producer("buggy").await.unwrap();
    for to in [bob.clone(), carol, Address::Queue(name("jobs")), Address::Topic(name("news"))] {
        let far = vec![Message::new("x").delay(Duration::from_millis(1_750_000_000_000)); 300];
        producer.send_batch_to(to, far).await.unwrap().await.unwrap();
    }
    let listed = async |to| client.scheduled(to).try_collect::<Vec<ScheduledMessage>>().await.unwrap();
    assert_eq!((listed(None).await.len(), stats(&jobs).await.delayed), (1200, 300));
    client.deregister("buggy").await.unwrap();
    assert_eq!(client.send_to(name("bob"), "hello").await, send_rejected(SendRejection::InboxFull));

    let first = listed(Some(bob.clone())).await.remove(0);
    assert!(first.to == bob && first.due > SystemTime::now() + HOUR && text(&first.message) == "x", "{first:?}");
    assert_eq!(client.cancel_scheduled(bob.clone(), Some(first.id)).await, Ok(1));
    assert_eq!(client.cancel_scheduled(bob.clone(), Some(first.id)).await, rejected(ErrorCode::NoSuchMessage));
    client.send_to(name("bob"), "hello").await.unwrap();
    assert_eq!(client.cancel_scheduled(bob, None).await, Ok(299));
    assert_eq!(client.inbox_info("bob").await.unwrap().stats.counters.cancelled, 300);

    client.deregister("carol").await.unwrap();
    client.topic("news").delete().await.unwrap();
    assert_eq!(jobs.delete().await, Ok(300));
    assert_eq!(listed(None).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotency_keys_survive_a_restart_and_block_no_sender() {
    const KEYS: u64 = 5000;
    let mut cluster = single_server(&[]);
    let client = registered(&cluster, &["shop", "bob"]).await;
    let send = async |prefix: &str| {
        let producer = client.open_producer("shop").await.unwrap();
        let keyed = (0..KEYS).map(|number| Message::new("x").idempotency_key(format!("{prefix}-{number}")));
        let acks = producer.send_batch("bob", keyed).await.unwrap().await.unwrap();
        acks.iter().map(|ack| ack.offset).collect::<Vec<_>>()
    };
    let first = send("one").await;
    restart_server_of(&client, &mut cluster).await;
    assert_eq!(send("one").await, first);
    send("two").await;
    let producer = client.open_producer("shop").await.unwrap();
    assert_eq!(producer.send("bob", "plain").await.unwrap().await.unwrap().offset.0, 2 * KEYS + 1);
    let other = Message::new("y").idempotency_key("one-0");
    assert_eq!(producer.send("bob", other.clone()).await.unwrap().await, Err(SendRejection::KeyReused.into()));
    let totals = client.totals().await.unwrap();
    assert_eq!((totals.idempotency_keys, totals.idempotency_window), (2 * KEYS, 24 * HOUR));

    client.set_idempotency_window(MILLISECOND).await.unwrap();
    eventually("the keys to be forgotten", async || client.totals().await.unwrap().idempotency_keys == 0).await;
    producer.send("bob", other).await.unwrap().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_consumers_show_in_the_statistics() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["worker"]).await;
    let jobs = created(&client, "jobs", QueueOptions::new()).await;
    let mut inbox = client.consume("worker", 1).await.unwrap();
    let mut consumer = jobs.consume(1).await.unwrap();
    client.send_to(name("worker"), "job").await.unwrap();
    jobs.send("job").await.unwrap();
    let _hung = (take(&mut inbox, 1).await, next_job(&mut consumer).await);
    // The ages must grow although nothing is written meanwhile.
    let is_stuck = |stats: Stats| (stats.in_flight, stats.consumers) == (1, 1) && stats.oldest_age_ms > Some(500);
    eventually("the inbox's age", async || is_stuck(client.inbox_info("worker").await.unwrap().stats)).await;
    eventually("the queue's age", async || is_stuck(stats(&jobs).await)).await;
    let listed = jobs.consumers().await.unwrap();
    assert!(Some(listed[0].id) == consumer.id() && listed[0].in_flight == 1 && listed[0].stalled_ms > 0, "{listed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_loss_has_its_own_counter() {
    let cluster = single_server(&["--inbox-messages", "150"]);
    let client = registered(&cluster, &["alice", "bob", "latest", "member"]).await;
    let producer = client.open_producer("alice").await.unwrap();
    producer.send("bob", "kept").await.unwrap().await.unwrap();
    producer.send_batch("bob", vec![Message::new("x").ttl(MILLISECOND); 100]).await.unwrap().await.unwrap();
    let drop_oldest = InboxSettings { overflow: Overflow::DropOldest, ..InboxSettings::default() };
    client.set_inbox("latest", drop_oldest).await.unwrap();
    send_numbers(&client, name("latest").into(), 250).await;
    client.subscribe("member", "news").await.unwrap();
    send_numbers(&client, Recipients::Topic(name("news")), 250).await;
    let counters = async |name| client.inbox_info(name).await.unwrap().stats.counters;
    eventually("the messages to expire", async || counters("bob").await.expired == 100).await;
    let mut consumer = client.consume("bob", 10).await.unwrap();
    take(&mut consumer, 1).await[0].ack();
    consumer.flush().await.unwrap();
    assert_eq!((counters("latest").await.dropped, counters("member").await.skipped), (100, 100));
    assert_eq!((client.purge_inbox("latest").await, client.purge_inbox("member").await), (Ok(150), Ok(150)));
    let total = client.totals().await.unwrap().counters;
    assert_eq!([total.acked, total.expired, total.dropped, total.skipped, total.purged], [1, 100, 100, 100, 300]);
    assert_eq!((total.received, total.ended()), (601, 601));
}

#[tokio::test(flavor = "multi_thread")]
async fn message_that_is_nacked_by_name_leaves_the_prefetch_buffer() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["bob"]).await;
    send_numbers(&client, name("bob").into(), 3).await;
    let mut consumer = client.consume("bob", 3).await.unwrap();
    take(&mut consumer, 1).await;
    let registration = consumer.registration().unwrap();
    let nack = Nack::DeadLetter { reason: "no".to_owned() };
    let nack = Operation::NackInbox { client: name("bob"), registration, epoch: Epoch(1), offset: Offset(2), nack };
    client.operate(nack).await.unwrap();
    assert_eq!(take(&mut consumer, 1).await[0].offset, Offset(3));
}
