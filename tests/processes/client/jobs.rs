//! Job ids, results, workers, schedules and families, through the client library.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use restante_client::{
    Address, Client, ConsumeOptions, Error, ErrorCode, Interruption, Job, JobContext, JobState, LeaseStatus, Message,
    Outgoing, Queue, QueueLimit, QueueOptions, RateLimit, Recipients, RetentionOptions, RetryObstacle, Schedule, Slot,
    Start, Timing, TopicEvent, Verdict, Worker, WorkerOptions,
};

use crate::support::Cluster;
use crate::support::mail::{registered, single_server, take};
use crate::support::queues::{drain, next_job, restart_server_of, text};
use crate::support::traffic::{name, within};
use crate::support::wait::eventually;

const MILLISECOND: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3600);

/// Creates a queue that keeps results, and retries at once unless `options` is changed.
async fn created(client: &Client, queue: &str, options: impl FnOnce(QueueOptions) -> QueueOptions) -> Queue {
    let queue = client.queue(queue);
    assert_eq!(queue.create(options(QueueOptions::new().result_ttl(HOUR).backoff(MILLISECOND))).await, Ok(true));
    queue
}

async fn next_work(worker: &Worker) -> (Job, Slot) {
    within("a job", worker.next()).await.expect("the worker is running").expect("a job")
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_drops_a_hung_handler_after_a_requeue_and_after_a_disconnect() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options.lease(HOUR)).await;
    let job = jobs.job(jobs.send("x").await.unwrap().id);
    let worker = client.worker(["jobs"], WorkerOptions::new(1).stop_timeout(MILLISECOND)).await.unwrap();
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let running = tokio::spawn({
        let worker = worker.clone();
        let mut runs = 0;
        let handler = move |_| {
            runs += 1;
            started.send(()).unwrap();
            async move { if runs < 3 { std::future::pending().await } else { Ok::<_, Error>(Verdict::complete("done")) } }
        };
        async move { worker.run(handler).await }
    });
    within("the first run", starts.recv()).await;
    let obstacle = RetryObstacle::Running;
    assert_eq!(job.retry_checked().await, Err(Error::NotRetried { id: job.id(), obstacle }));
    assert_eq!(job.requeue().await, Ok(true));
    within("the second run", starts.recv()).await;
    assert_eq!(jobs.disconnect(client.workers().await.unwrap().consumers[0].1.id).await, Ok(1));
    assert_eq!(within("the result", job.result()).await.unwrap(), "done");
    assert_eq!(job.info().await.unwrap().attempts, 0);
    worker.stop();
    within("the worker", running).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_acks_have_ids_and_tell_duplicates() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    let once = || Message::new("x").idempotency_key("once").delay(HOUR);
    let first = jobs.send(once()).await.unwrap();
    let second = jobs.send(once()).await.unwrap();
    assert_eq!((first.duplicate, second.duplicate, second.id), (false, true, first.id));
    let delayed = jobs.job(first.id);
    assert_eq!(delayed.wait_for(MILLISECOND).await.unwrap().state, JobState::Delayed);

    let producer = client.open_anonymous_producer().await.unwrap();
    let batch = ["a", "a", "a", "b"].map(|group| Message::new("y").group(group));
    let acks = producer.send_batch_to(Recipients::Queue(name("jobs")), batch).await.unwrap().await.unwrap();
    let mut consumer = jobs.consume(1).await.unwrap();
    let mut ids = BTreeSet::new();
    let mut groups = Vec::new();
    for _ in 0..4 {
        let job = next_job(&mut consumer).await;
        ids.insert(job.id());
        groups.extend(job.group().map(str::to_owned));
        job.ack();
    }
    assert_eq!(ids, acks.iter().map(|ack| ack.id).collect());
    assert_eq!(groups[2..], ["a", "a"], "the groups take turns");
    assert_eq!(delayed.run_now().await, Ok(true));
    assert_eq!(next_job(&mut consumer).await.id(), first.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_is_followed_from_its_first_failure_to_its_result() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options.backoff(HOUR).max_backoff(HOUR)).await;
    let handle = jobs.job(jobs.send("x").await.unwrap().id);
    let mut consumer = jobs.consume_with(ConsumeOptions::default().name("reports")).await.unwrap();
    let label = jobs.consumers().await.unwrap().remove(0).label;
    assert_eq!(
        (label.name.as_deref(), label.pid, label.host.is_some()),
        (Some("reports"), Some(std::process::id()), true)
    );

    let traceback = "at line 7\n".repeat(500);
    next_job(&mut consumer).await.retry(&traceback).await.unwrap();
    let info = handle.info().await.unwrap();
    assert_eq!((info.state, info.attempts, info.error), (JobState::Retrying, 1, Some(traceback)));
    assert_eq!(jobs.run_retries_now().await, Ok(1));
    next_job(&mut consumer).await.postpone(HOUR).await.unwrap();
    assert_eq!(handle.run_now().await, Ok(true));

    let job = next_job(&mut consumer).await;
    job.progress("half").await.unwrap();
    assert_eq!((job.attempt(), handle.info().await.unwrap().progress.as_deref()), (2, Some("half")));
    let too_large = job.complete(vec![7; (256 << 10) + 1]).await.unwrap_err();
    assert!(matches!(too_large.error, Error::TooLarge { part: "result", .. }));
    too_large.job.unwrap().complete(vec![7; 256 << 10]).await.unwrap();
    assert_eq!(handle.result().await.unwrap(), vec![7; 256 << 10]);
    assert!(matches!(handle.cancel().await, Err(Error::Rejected(ErrorCode::WrongJobState { .. }))));

    assert_eq!(jobs.dead_letters(None, 10).await.unwrap().messages, []);
    let hopeless = jobs.job(jobs.send("y").await.unwrap().id);
    next_job(&mut consumer).await.dead_letter("no");
    let failure = within("the end", hopeless.result()).await.unwrap_err().to_string();
    assert_eq!(failure, format!("job {} was dead-lettered; its last error: no", hopeless.id()));
    assert_eq!(text(&jobs.dead_letters(None, 10).await.unwrap().messages[0].message), "y");
}

#[tokio::test(flavor = "multi_thread")]
async fn result_is_awaited_through_failovers() {
    let mut cluster = Cluster::start(3);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    let handle = jobs.job(jobs.send("x").await.unwrap().id);
    let result = tokio::spawn(async move { handle.result().await });
    let worker = client.worker(["jobs"], WorkerOptions::new(1)).await.unwrap();
    let (job, _slot) = next_work(&worker).await;
    for _ in 0..2 {
        restart_server_of(&client, &mut cluster).await;
        within("the progress", job.progress("still here")).await.unwrap();
    }
    job.complete("done");
    assert_eq!(within("the result", result).await.unwrap().unwrap(), "done");
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_that_outlasts_the_lease_and_the_grace_period_ends_neither() {
    const LEASE: Duration = Duration::from_secs(5);
    let mut cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options.lease(LEASE).grace(LEASE)).await;
    let handle = jobs.job(jobs.send("x").await.unwrap().id);
    let worker = client.worker(["jobs"], WorkerOptions::new(2)).await.unwrap();
    let (job, _slot) = next_work(&worker).await;
    job.progress("started").await.unwrap();
    cluster.kill(0);
    assert!(tokio::time::timeout(LEASE + Duration::from_secs(1), job.interrupted()).await.is_err());
    cluster.start_server(0);
    within("the result", job.complete("once")).await.unwrap();
    assert_eq!(handle.info().await.unwrap().attempts, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_job_interrupts_its_handler_and_blocks_its_key_until_that_ends() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    let first = jobs.job(jobs.send(Message::new("first").key("k")).await.unwrap().id);
    let second = jobs.job(jobs.send(Message::new("second").key("k")).await.unwrap().id);
    let worker = client.worker(["jobs"], WorkerOptions::new(2)).await.unwrap();
    let (job, slot) = next_work(&worker).await;
    assert_eq!(job.interruption(), None);
    first.cancel().await.unwrap();
    assert_eq!(within("the notice", job.interrupted()).await, Interruption::Cancelled);
    assert_eq!(job.ack().await, Err(Error::LeaseEnded(LeaseStatus::Cancelled)));

    assert_eq!(second.info().await.unwrap().state, JobState::Blocked);
    drop(slot);
    let (job, _slot) = next_work(&worker).await;
    assert_eq!((text(&job), job.attempt()), ("second", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_ends_the_leases_that_a_worker_has_handed_over() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let supervisor = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    try_join_all([jobs.send("hung"), jobs.send("neighbour")]).await.unwrap();
    let worker = client.worker(["jobs"], WorkerOptions::new(2)).await.unwrap();
    let hung = next_work(&worker).await;
    let neighbour = next_work(&worker).await;
    hung.1.time_out(hung.0.limited_retry(1, None, "too slow"));
    let leases = worker.hand_over(MILLISECOND).await;
    assert_eq!(neighbour.0.interruption(), Some(Interruption::Shutdown));
    let outcome = async |job: &Job| jobs.job(job.id()).info().await.map(|it| (it.state, it.attempts)).unwrap();
    assert_eq!(outcome(&hung.0).await, (JobState::InFlight, 0));
    for (consumer, tag, nack) in leases {
        supervisor.nack_lease(consumer, tag, nack).await.unwrap();
    }
    assert_eq!(
        [outcome(&hung.0).await, outcome(&neighbour.0).await],
        [(JobState::DeadLettered, 1), (JobState::Ready, 0)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_or_stopping_worker_leaves_jobs_to_others() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let long = created(&client, "long", |it| it).await;
    let urgent = created(&client, "urgent", |it| it).await;
    try_join_all([long.send("x"), urgent.send("y")]).await.unwrap();
    let worker = client.worker(["long", "urgent"], WorkerOptions::new(1)).await.unwrap();
    let (running, slot) = next_work(&worker).await;
    let other = if running.queue().as_str() == "long" { &urgent } else { &long };
    let mut idle = other.consume(1).await.unwrap();
    let job = next_job(&mut idle).await;
    assert_eq!((job.attempt(), job.delivery_count()), (1, 1));
    worker.stop();
    assert!(worker.next().await.is_none());
    running.ack().await.unwrap();
    drop(slot);
    worker.close().await.unwrap();
    assert_eq!(other.consumers().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_hanging_and_panicking_handlers_cost_only_their_own_attempts() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options.max_attempts(1)).await;
    let acks = try_join_all(["fail", "hang", "panic", "postpone"].map(|payload| jobs.send(payload))).await.unwrap();
    let worker =
        client.worker(["jobs"], WorkerOptions::new(4).job_timeout(500 * MILLISECOND).max_jobs(6)).await.unwrap();
    let handle = async |job: JobContext| match (text(&job), job.delivery_count()) {
        ("fail", _) => Err("failed"),
        ("hang", _) => std::future::pending().await,
        ("panic", _) => std::panic::resume_unwind(Box::new("oh")),
        (_, 1 | 2) => Ok(Verdict::postpone(MILLISECOND)),
        _ => Ok(Verdict::complete("done")),
    };
    within("the worker", tokio::spawn(async move { worker.run(handle).await })).await.unwrap().unwrap();
    let infos = try_join_all(acks.iter().map(async |ack| jobs.job(ack.id).info().await)).await.unwrap();
    let errors = Vec::from_iter(infos.iter().map(|info| info.error.as_deref()));
    assert_eq!(errors, [Some("failed"), Some("timed out after 500ms"), Some("panicked: oh"), None]);
    assert_eq!((infos[3].state, infos[3].attempts), (JobState::Acked, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn full_destination_costs_a_worker_no_attempt() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    let full = created(&client, "full", |options| options.max_messages(1)).await;
    try_join_all([jobs.send("x"), full.send("earlier")]).await.unwrap();
    let worker = client.worker(["jobs"], WorkerOptions::new(1)).await.unwrap();
    let (job, slot) = next_work(&worker).await;
    assert!(job.ack_and_send([Outgoing::to_queue("full", "later")]).await.unwrap_err().is_full());
    drop(slot);
    let (job, _slot) = next_work(&worker).await;
    assert_eq!(job.attempt(), 1);
    let sent = tokio::spawn(job.finish(Verdict::Send(vec![Outgoing::to_queue("full", "later")])));
    assert_eq!(drain(&full).await, ["earlier"]);
    within("the result", sent).await.unwrap().unwrap();
    assert_eq!(drain(&full).await, ["later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_runs_each_of_many_quick_jobs_once_and_ends_with_its_queue() {
    const JOBS: u64 = 20_000;
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options.result_ttl(None)).await;
    let producer = client.open_anonymous_producer().await.unwrap();
    producer.send_batch_to(Recipients::Queue(name("jobs")), (0..JOBS).map(|_| "x")).await.unwrap().await.unwrap();
    assert!(matches!(client.worker(["jobs"], WorkerOptions::new(0)).await, Err(Error::InvalidWorker(_))));
    let worker = client.worker(["jobs"], WorkerOptions::new(1)).await.unwrap();
    let running = tokio::spawn(async move {
        let mut runs = 0;
        let count = |_| {
            runs += 1;
            std::future::ready(Ok::<_, Error>(()))
        };
        (worker.run(count).await, runs)
    });
    eventually("all acks", async || jobs.info().await.unwrap().stats.counters.acked == JOBS).await;
    jobs.delete().await.unwrap();
    assert_eq!(within("the worker", running).await.unwrap(), (Err(ErrorCode::NoSuchQueue.into()), JOBS));
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_of_a_queue_hold_back_its_jobs() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let two_a_day = RateLimit { count: 2, per_ms: 86_400_000, burst: 2 };
    let jobs = created(&client, "jobs", |options| options.rate_limit(two_a_day).concurrency_limit(1)).await;
    try_join_all(["a", "b", "c"].map(|payload| jobs.send(payload))).await.unwrap();
    let mut consumer = jobs.consume(10).await.unwrap();
    let job = next_job(&mut consumer).await;
    assert_eq!(jobs.info().await.unwrap().limited_by, Some(QueueLimit::Concurrency));
    job.ack();
    next_job(&mut consumer).await.ack().await.unwrap();
    assert_eq!(jobs.info().await.unwrap().limited_by, Some(QueueLimit::Rate));
    jobs.update(QueueOptions::new().rate_limit(None)).await.unwrap();
    let last = next_job(&mut consumer).await;
    assert_eq!(text(&last), "c");
}

#[tokio::test(flavor = "multi_thread")]
async fn postponed_inbox_message_costs_no_attempt() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &["bob"]).await;
    client.send_to(name("bob"), "x").await.unwrap();
    let mut consumer = client.consume("bob", 1).await.unwrap();
    take(&mut consumer, 1).await[0].postpone(MILLISECOND).await.unwrap();
    let again = take(&mut consumer, 1).await.remove(0);
    assert_eq!((again.attempt(), again.delivery_count()), (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_are_put_paused_run_and_deleted() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let jobs = created(&client, "jobs", |options| options).await;
    let cron = |zone: &str| {
        let timing = Timing::Cron { expression: "0 0 29 2 *".to_owned(), zone: zone.to_owned() };
        Schedule::new(timing, Address::Queue(name("jobs")), "leap")
    };
    let schedule = client.schedule("leap-day");
    assert!(schedule.put(cron("Mars/Olympus")).await.unwrap_err().to_string().contains("Mars/Olympus"));
    assert_eq!((schedule.put(cron("UTC")).await, schedule.put(cron("Europe/Paris")).await), (Ok(true), Ok(false)));
    schedule.pause().await.unwrap();
    let id = schedule.run_now().await.unwrap();
    let job = next_job(&mut jobs.consume(1).await.unwrap()).await;
    assert_eq!((job.id(), text(&job)), (id, "leap"));
    let info = schedule.info().await.unwrap();
    assert_eq!((info.schedule, info.status.paused, info.next), (cron("Europe/Paris"), true, vec![]));
    schedule.resume().await.unwrap();
    assert!(matches!(&client.schedules().await.unwrap()[..], [only] if !only.next.is_empty()));
    schedule.delete().await.unwrap();
    assert_eq!(schedule.info().await, Err(ErrorCode::NoSuchSchedule { name: name("leap-day") }.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn family_is_replayed_as_one_history_and_read_by_key() {
    let cluster = single_server(&[]);
    let client = registered(&cluster, &[]).await;
    let orders = client.topic("orders.>");
    assert!(matches!(orders.create().await, Err(Error::InvalidName(_))));
    orders.retain(RetentionOptions::new()).await.unwrap();
    for topic in ["orders.new", "other", "orders.paid.eu"] {
        client.publish(topic, Message::new(topic).key("7")).await.unwrap();
    }
    for mut reader in
        [orders.read(Start::Earliest).await.unwrap(), orders.cursor("audit", Start::Earliest).await.unwrap()]
    {
        for topic in ["orders.new", "orders.paid.eu"] {
            let Some(Ok(TopicEvent::Message(event))) = within("an event", reader.next()).await else {
                panic!("no event")
            };
            assert_eq!((text(&event), event.topic.as_deref()), (topic, Some(topic)));
        }
    }
    assert_eq!(text(&orders.last_with_key("7").await.unwrap().unwrap()), "orders.paid.eu");
    assert_eq!(orders.last_with_key("8").await, Ok(None));
    assert_eq!(orders.purge().await, Ok(2));
    orders.delete().await.unwrap();
}
