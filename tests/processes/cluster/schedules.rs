//! Schedules and rate limits over real processes whose leaders are killed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use restante_client::{Client, JobContext, Message, QueueOptions, RateLimit, Schedule, Timing, Verdict, WorkerOptions};
use restante_proto::Timestamp;
use restante_proto::job::schedule::SCHEDULE_TIME;
use restante_proto::messaging::sharing::{Address, Recipients};

use crate::limits::log_cost::{last_index, metric};
use crate::support::http::call;
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, wait_for};

fn to_jobs(timing: Timing) -> Schedule {
    Schedule::new(timing, Address::Queue(name("jobs")), "tick")
}

async fn cluster_with_queue(options: QueueOptions) -> (Cluster, Client) {
    let cluster = Cluster::start(3);
    let client = client(&cluster.addresses(), None).await;
    client.queue("jobs").create(options).await.unwrap();
    (cluster, client)
}

/// Starts the server that was killed last, and kills the leader.
fn replace_victim(cluster: &mut Cluster, victim: &mut Option<usize>) {
    victim.take().into_iter().for_each(|server| cluster.start_server(server));
    cluster.kill(*victim.insert(cluster.wait_for_leader()));
}

async fn check_occurrences(count: u64, kill_every: u64) {
    let (mut cluster, client) = cluster_with_queue(QueueOptions::new().lease(Duration::from_secs(3600))).await;
    let schedule = to_jobs(Timing::Cron { expression: "* * * * * *".into(), zone: "Europe/Paris".into() });
    client.schedule("tick").put(schedule.clone()).await.unwrap();
    let mut consumer = client.queue("jobs").consume(16).await.unwrap();
    let mut victim = None;
    let mut first = None;
    for index in 0..count {
        let job = within("an occurrence", consumer.next()).await.unwrap().unwrap();
        let (_, at) = job.headers.iter().find(|(name, _)| name == SCHEDULE_TIME).expect("the header");
        let Timestamp(at) = at.parse().unwrap();
        assert_eq!(at, *first.get_or_insert(at) + index * 1000, "occurrence {index} is missing or repeated");
        job.ack().await.unwrap();
        if index % kill_every == 0 {
            replace_victim(&mut cluster, &mut victim);
            // So does an application that restarts.
            assert!(!client.schedule("tick").put(schedule.clone()).await.unwrap());
        }
    }
    assert_eq!(client.schedule("tick").info().await.unwrap().status.missed, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_occurrence_is_sent_once_although_leaders_are_killed() {
    check_occurrences(8, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_300_occurrences_is_sent_once() {
    check_occurrences(300, 7).await;
}

const LIMIT: RateLimit = RateLimit { count: 50, per_ms: 1000, burst: 10 };

/// Has eight workers run `jobs` jobs, and checks by this process's clock that they never get ahead of [`LIMIT`]. Returns when
/// the cluster granted each lease, in order.
async fn run_limited_jobs(jobs: usize, kill_every: usize) -> Vec<Timestamp> {
    let options = QueueOptions::new().rate_limit(LIMIT).result_ttl(Duration::from_secs(3600));
    let (mut cluster, client) = cluster_with_queue(options).await;
    let starts = Arc::new(Mutex::new(Vec::new()));
    let begin = Instant::now();
    for index in 0..8 {
        let client = self::client(&cluster.addresses(), Some(name(&cluster.name(index % 3)))).await;
        let worker = client.worker(["jobs"], WorkerOptions::new(4)).await.unwrap();
        let starts = starts.clone();
        let record = move |job: JobContext| {
            starts.lock().push((job.id(), begin.elapsed()));
            async { Ok::<_, String>(Verdict::Ack) }
        };
        tokio::spawn(async move { (worker.run(record).await, client) });
    }
    let producer = client.open_anonymous_producer().await.unwrap();
    let messages = vec![Message::new("call"); jobs];
    producer.send_batch_to(Recipients::Queue(name("jobs")), messages).await.unwrap().await.unwrap();
    let mut victim = None;
    for started in (kill_every..=jobs).step_by(kill_every) {
        replace_victim(&mut cluster, &mut victim);
        wait_for("jobs to start", || (starts.lock().len() >= started).then_some(()));
    }
    let starts = starts.lock().clone();
    // A slow machine can only delay a start, so this bound holds on any.
    for (earlier, (_, start)) in starts.iter().enumerate() {
        assert!(earlier <= allowed(*start), "{earlier} jobs had started after {start:?}");
    }
    let mut leases = Vec::new();
    for id in BTreeSet::from_iter(starts.iter().map(|(id, _)| *id)) {
        let job = client.queue("jobs").job(id);
        within("a job to end", job.result()).await.unwrap();
        let history = job.details().await.unwrap().history;
        assert!(!history.is_empty(), "job {id} has no recorded attempt");
        leases.extend(history.iter().map(|attempt| attempt.started_at));
    }
    leases.sort();
    leases
}

/// Number of leases that [`LIMIT`] allows in a period.
fn allowed(period: Duration) -> usize {
    (f64::from(LIMIT.burst) + f64::from(LIMIT.count) * period.as_secs_f64()) as usize
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_stay_within_the_rate_limit_although_leaders_are_killed() {
    run_limited_jobs(200, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_second_has_more_starts_than_the_rate_limit_and_its_burst() {
    // The limit is on leases. A worker that was held up starts several jobs at once, so its own clock would show a false burst.
    let leases = run_limited_jobs(3000, 250).await;
    for (index, first) in leases.iter().enumerate() {
        let count = leases[index..].partition_point(|lease| lease.0 < first.0 + 1000);
        assert!(count <= allowed(Duration::from_secs(1)), "{count} leases were granted in the second from {first:?}");
    }
}

async fn check_idle(schedules: usize) {
    let (cluster, client) = cluster_with_queue(QueueOptions::new()).await;
    let rare = to_jobs(Timing::Interval { every_ms: 3650 * 86_400_000 });
    let put = |index| {
        let handle = client.schedule(&format!("idle-{index}"));
        let rare = rare.clone();
        async move { handle.put(rare).await }
    };
    futures::stream::iter(0..schedules).map(put).buffer_unordered(512).try_collect::<Vec<_>>().await.unwrap();
    // The leader takes the most overdue first, so it has planned all others once this one has sent a message.
    client.schedule("last").put(to_jobs(Timing::Interval { every_ms: 1000 })).await.unwrap();
    while client.queue("jobs").info().await.unwrap().stats.ready == 0 {}
    client.schedule("last").delete().await.unwrap();
    client.queue("empty").create(QueueOptions::new()).await.unwrap();
    let term = || metric(&cluster.address(0), "restante_term");
    let first_term = term();
    let before = last_index(&cluster);
    assert_eq!(
        call(&cluster.address(0), "POST", "/queues/empty/receive?wait=2", Some(serde_json::json!({}))).status,
        200
    );
    let written = last_index(&cluster) - before;
    // A step of the deleted schedule may have been on its way, and the winner of an election writes one entry.
    assert!(written <= 1 + term() - first_term, "{schedules} idle schedules wrote {written} entries");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_schedules_write_nothing() {
    check_idle(3000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_thousand_idle_schedules_write_nothing() {
    check_idle(100_000).await;
}
