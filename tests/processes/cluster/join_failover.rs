//! Kills leaders and workers while jobs wait for others, and counts how often each becomes ready.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use restante_client::{Job, JobRef, Message, Outgoing, QueueOptions, Recipients, Wait};

use crate::cluster::queue_failover::{SERVERS_VARIABLE, Worker, connect, wait_for_results};
use crate::support::Cluster;
use crate::support::queues::{drain, text};
use crate::support::traffic::{mix, seed};

const JOINS: u64 = 1000;
/// Number of jobs that each join waits for.
const PARTS: u32 = 3;
/// Each round sends the parts of some joins and kills a worker. Some also kill the leader.
const ROUNDS: u64 = 8;
const WORKERS: usize = 2;

/// Reports the offset of a join, its payload and the results of its parts, in the same operation as its ack.
async fn run_join(job: Job) {
    // The dependencies are gone if another worker has taken over and finished the join.
    let Ok(parts) = job.dependencies(0, PARTS).await else { return };
    let results = parts.items.iter().map(|part| String::from_utf8_lossy(part.result.as_deref().unwrap_or(b"none")));
    let report = format!("{} {}={}", job.offset, text(&job), Vec::from_iter(results).join("+"));
    drop(job.ack_and_send([Outgoing::to_queue("results", report)]));
}

#[tokio::test]
#[ignore = "the entry point of the worker processes of the other test"]
async fn worker_process() {
    let Ok(addresses) = std::env::var(SERVERS_VARIABLE) else { return };
    let client = connect(addresses.split(',').map(str::to_owned).collect()).await;
    let parts = client.queue("parts").consume(16).await.expect("a consumer").try_for_each(async |job| {
        let result = job.payload.clone();
        drop(job.complete(result));
        Ok(())
    });
    let joins = client.queue("joins").consume(16).await.expect("a consumer");
    let joins = joins.for_each_concurrent(None, |job| run_join(job.expect("a job")));
    futures::join!(parts, joins).0.expect("the consumer keeps running");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_join_becomes_ready_once_although_leaders_and_workers_are_killed() {
    let seed = seed();
    let mut cluster = Cluster::start(3);
    let client = connect(cluster.addresses()).await;
    for name in ["parts", "joins"] {
        let options = QueueOptions::new().max_attempts(None).backoff(Duration::from_millis(10));
        client.queue(name).create(options.lease(Duration::from_secs(3))).await.unwrap();
    }
    client.queue("results").create(QueueOptions::new()).await.unwrap();
    let producer = client.open_anonymous_producer().await.unwrap();
    let to = |it: &str| Recipients::Queue(it.parse().unwrap());
    let start_worker =
        |cluster: &Cluster, server| Worker::start("cluster::join_failover::worker_process", cluster, server);
    let mut workers = Vec::from_iter((0..WORKERS).map(|index| start_worker(&cluster, index)));
    let parts_of = |join: u64| (0..PARTS).map(move |part| format!("{join}.{part}"));

    let joins = (0..JOINS).map(|join| Message::new(join.to_string()).wait(Wait { expects: PARTS, ..Wait::default() }));
    let joins = producer.send_batch_to(to("joins"), joins).await.unwrap().await.unwrap();
    assert_eq!(client.queue("joins").info().await.unwrap().waiting, JOINS);
    for round in 0..ROUNDS {
        // Finding the leader takes longer than the work of a round.
        let leader = (round % 3 == 0).then(|| cluster.wait_for_leader());
        let numbers = round * JOINS / ROUNDS..(round + 1) * JOINS / ROUNDS;
        let parts = numbers.clone().flat_map(|join| {
            let waiting = JobRef { queue: "joins".parse().unwrap(), id: joins[join as usize].id };
            parts_of(join).map(move |part| Message::new(part).awaited_by(waiting.clone()))
        });
        let acks = producer.send_batch_to(to("parts"), Vec::from_iter(parts)).await.unwrap();
        wait_for_results(&client, numbers.start + mix(&[seed, round, 0]) % (JOINS / ROUNDS / 4)).await;
        leader.into_iter().for_each(|leader| cluster.kill(leader));
        let victim = mix(&[seed, round, 1]) as usize;
        workers[victim % WORKERS] = start_worker(&cluster, victim / WORKERS);
        acks.await.unwrap();
        if let Some(leader) = leader {
            wait_for_results(&client, (numbers.start + numbers.end) / 2).await;
            cluster.start_server(leader);
        }
    }
    wait_for_results(&client, JOINS).await;

    let stats = client.queue("joins").info().await.unwrap().stats;
    assert_eq!((stats.held(), stats.counters.received, stats.counters.acked), (0, JOINS, JOINS), "{stats:?}");
    let reports = drain(&client.queue("results")).await;
    assert_eq!(reports.len() as u64, JOINS);
    let (offsets, sums): (BTreeSet<u64>, BTreeSet<String>) = reports
        .iter()
        .map(|report| report.split_once(' ').unwrap())
        .map(|(offset, sum)| (offset.parse::<u64>().unwrap(), sum.to_owned()))
        .unzip();
    // A job gets an offset each time that it enters its queue.
    assert_eq!(offsets, (1..=JOINS).collect());
    assert_eq!(sums, (0..JOINS).map(|join| format!("{join}={}", Vec::from_iter(parts_of(join)).join("+"))).collect());
    drop(workers);
    cluster.wait_until_equal();
}
