//! Kills real worker and server processes at random while a pipeline stage runs, and counts each job's results.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use restante_client::{Client, ClientSettings, Message, Outgoing, QueueOptions, Recipients};

use crate::support::traffic::{mix, seed};
use crate::support::{Cluster, TIMEOUT};

const JOBS: u64 = 100_000;
/// The jobs are sent in this many rounds. Each round kills a worker, and some also kill a server.
const ROUNDS: u64 = 25;
/// Every second job has one of this many keys.
const KEYS: u64 = 1000;
const WORKERS: usize = 4;
const WORKER_TEST: &str = "cluster::queue_failover::worker_process";
/// Holds the servers' addresses in a worker process.
pub const SERVERS_VARIABLE: &str = "QUEUE_FAILOVER_SERVERS";

fn key_of(job: u64) -> Option<u64> {
    job.is_multiple_of(2).then_some(job / 2 % KEYS)
}

pub async fn connect(addresses: Vec<String>) -> Client {
    let mut settings = ClientSettings::new(addresses);
    settings.timeout = TIMEOUT;
    Client::connect_with(settings).await.expect("a connection")
}

/// A process that runs an ignored test such as [`worker_process`]. Dropping it kills it with SIGKILL.
pub struct Worker(Child);

impl Worker {
    pub fn start(test: &str, cluster: &Cluster, first_server: usize) -> Self {
        let mut addresses = cluster.addresses();
        addresses.rotate_left(first_server % cluster.len());
        let mut command = Command::new(std::env::current_exe().expect("the test's executable"));
        command.args(["--ignored", "--exact", test]);
        command.env(SERVERS_VARIABLE, addresses.join(",")).stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.spawn().expect("a worker process"))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Sends each job's payload to `results`, in the same operation as its ack.
#[tokio::test]
#[ignore = "the entry point of the worker processes of the other test"]
async fn worker_process() {
    let Ok(addresses) = std::env::var(SERVERS_VARIABLE) else { return };
    let client = connect(addresses.split(',').map(str::to_owned).collect()).await;
    let mut consumer = client.queue("jobs").consume(200).await.expect("a consumer");
    while let Some(job) = consumer.next().await {
        let job = job.expect("a job");
        let result = Outgoing::to_queue("results", job.payload.clone());
        drop(job.ack_and_send([result]));
    }
}

pub async fn wait_for_results(client: &Client, count: u64) {
    let waiting = async {
        while client.queue("results").info().await.expect("the queue's state").stats.counters.received < count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(2 * TIMEOUT, waiting).await.is_err() {
        panic!("fewer than {count} results: {:#?}", client.queues().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_result_appears_once_although_workers_and_servers_are_killed() {
    let seed = seed();
    let mut cluster = Cluster::start(3);
    let client = connect(cluster.addresses()).await;
    let jobs = client.queue("jobs");
    let results = client.queue("results");
    jobs.create(QueueOptions::new().max_attempts(None).backoff(Duration::from_millis(10))).await.unwrap();
    results.create(QueueOptions::new()).await.unwrap();
    let producer = client.open_anonymous_producer().await.unwrap();
    let mut workers: Vec<Worker> = (0..WORKERS).map(|index| Worker::start(WORKER_TEST, &cluster, index)).collect();

    for round in 0..ROUNDS {
        let numbers = round * JOBS / ROUNDS..(round + 1) * JOBS / ROUNDS;
        let messages = numbers.clone().map(|job| match key_of(job) {
            Some(key) => Message::new(job.to_string()).key(key.to_string()),
            None => Message::new(job.to_string()),
        });
        let acks = producer.send_batch_to(Recipients::Queue("jobs".parse().unwrap()), messages).await.unwrap();
        // A dead worker's jobs hold their keys for a while, so only the jobs without a key are certain to advance.
        wait_for_results(&client, numbers.start / 2 + mix(&[seed, round, 0]) % (JOBS / ROUNDS / 4)).await;
        let victim = mix(&[seed, round, 1]) as usize;
        workers[victim % WORKERS] = Worker::start(WORKER_TEST, &cluster, victim / WORKERS);
        if round % 3 == 1 {
            let server = if round % 2 == 0 { cluster.wait_for_leader() } else { mix(&[seed, round, 2]) as usize % 3 };
            cluster.kill(server);
            wait_for_results(&client, (numbers.start + numbers.end) / 4).await;
            cluster.start_server(server);
        }
        acks.await.unwrap();
    }
    wait_for_results(&client, JOBS).await;

    let stats = jobs.info().await.unwrap().stats;
    assert_eq!((stats.held(), stats.counters.received, stats.counters.acked), (0, JOBS, JOBS), "{stats:?}");
    assert_eq!(results.info().await.unwrap().stats.counters.received, JOBS);
    let mut is_seen = vec![false; JOBS as usize];
    let mut last_of_key = vec![0; KEYS as usize];
    // One consumer that never fails receives the results in the order in which they were stored.
    let mut consumer = results.consume(4096).await.unwrap();
    for _ in 0..JOBS {
        let result = tokio::time::timeout(TIMEOUT, consumer.next()).await.expect("a result").unwrap().unwrap();
        let job: u64 = std::str::from_utf8(&result.payload).unwrap().parse().unwrap();
        assert!(!std::mem::replace(&mut is_seen[job as usize], true), "job {job} has two results");
        if let Some(key) = key_of(job) {
            assert!(std::mem::replace(&mut last_of_key[key as usize], job) <= job, "job {job} overtook its key");
        }
        drop(result.ack());
    }
    consumer.close().await.unwrap();
    drop(workers);
    cluster.wait_until_equal();
}
