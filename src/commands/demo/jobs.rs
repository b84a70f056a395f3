//! The demo's second act: worker processes share a queue, while one of them and then the leader are killed.
//!
//! Each worker is `restante work --send-to`, so it acks a job and sends its result atomically. The results stay in their
//! queue until the end, where they are checked against the jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use restante_client::{Client, Message, Queue, QueueOptions};
use restante_runtime as runtime;
use serde::Serialize;
use tokio::process::{Child, Command};

use super::narrator::Narrator;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::human_duration;
use crate::common::{connection, files};
use crate::local::servers::Servers;
use crate::local::{parent, process};

const JOBS: u64 = 300;
const KEYS: u64 = 30;
const WORKERS: usize = 3;
/// Each job takes a moment, so that a killed worker is in the middle of some. Its result is its number and its attempt.
const PROGRAM: &str = r#"read -r job; sleep 0.1; echo "$job $RESTANTE_ATTEMPT""#;
/// The act stops waiting after this long without a new result.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The jobs, and what the queue of results holds in the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct JobCounts {
    pub jobs: u64,
    /// Jobs that have a result.
    pub results: u64,
    /// Jobs whose result came from a later attempt than the first.
    pub retried: u64,
    /// Jobs without a result.
    pub missing: u64,
    /// Further results of a job that already has one.
    pub duplicated: u64,
    /// Results that follow that of a later job with the same key.
    pub out_of_order: u64,
    /// Results that belong to no job.
    pub corrupted: u64,
}

impl JobCounts {
    /// Checks the results of the jobs `0..jobs`, in the order of their queue.
    fn of<'a>(jobs: u64, results: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let parse = |result| {
            let (job, attempt) = str::from_utf8(result).ok()?.trim_end().split_once(' ')?;
            Some((job.parse::<u64>().ok().filter(|job| *job < jobs)?, attempt.parse::<u32>().ok()?))
        };
        let mut counts = Self { jobs, ..Self::default() };
        let mut done = BTreeSet::new();
        let mut last_of_key = BTreeMap::new();
        for result in results {
            match parse(result) {
                None => counts.corrupted += 1,
                Some((job, _)) if !done.insert(job) => counts.duplicated += 1,
                Some((job, attempt)) => {
                    counts.retried += u64::from(attempt > 1);
                    counts.out_of_order += u64::from(last_of_key.insert(job % KEYS, job) > Some(job));
                }
            }
        }
        counts.results = done.len() as u64;
        counts.missing = jobs - counts.results;
        counts
    }

    /// Whether every job has exactly one result, in the order of its key.
    pub fn is_clean(&self) -> bool {
        [self.missing, self.duplicated, self.out_of_order, self.corrupted] == [0; 4]
    }
}

/// Runs the act on a cluster whose servers all run, and leaves them running.
pub async fn run(servers: &mut Servers, narrator: &Narrator) -> Result<JobCounts, Failure> {
    narrator.line("\nWork queue: three worker processes share the jobs. One of them is killed, and then the leader.\n");
    let addresses: Vec<String> = servers.all().iter().map(|server| server.address()).collect();
    let client = Client::connect_with(connection::settings(addresses.clone(), None, STALL_TIMEOUT)).await?;
    let jobs = client.queue("jobs");
    let results = client.queue("results");
    for queue in [&jobs, &results] {
        let settings = QueueOptions::new().backoff(Duration::from_millis(100));
        queue.create(settings).await.context("cannot create a queue")?;
    }
    send_jobs(&client).await.context("cannot send the jobs")?;
    narrator.say(&format!("sent {JOBS} jobs with {KEYS} ordering keys to the queue jobs"));
    let mut workers = Vec::new();
    for number in 1..=WORKERS {
        let worker = start_worker(servers, &addresses)?;
        let pid = worker.id().unwrap_or_default();
        narrator.say(&format!("starting worker {number} (pid {pid}): restante work jobs --send-to results -- sh -c …"));
        workers.push(worker);
    }

    let done = wait_for_acks(&jobs, JOBS / 4, servers, narrator).await?;
    drop(workers.remove(0).kill().await);
    narrator.say(&format!("killed worker 1 with SIGKILL, after {done} results; its jobs return to the queue"));

    let done = wait_for_acks(&jobs, JOBS / 2, servers, narrator).await?;
    let (leader, _) = servers.wait_for_leader().await?;
    servers.kill(leader).await?;
    let name = servers.all()[leader].name.clone();
    narrator
        .say(&format!("killed the leader {name} with SIGKILL, after {done} results; running jobs keep their leases"));
    let (successor, term) = servers.wait_for_leader().await?;
    narrator.say(&format!("{} is the leader in term {term}", servers.all()[successor].name));

    wait_for_acks(&jobs, JOBS * 3 / 4, servers, narrator).await?;
    let pid = servers.start(leader)?;
    narrator.say(&format!("restarted {name} (pid {pid})"));

    let done = wait_for_acks(&jobs, JOBS, servers, narrator).await?;
    process::stop(&mut workers.iter_mut().collect::<Vec<_>>()).await;
    narrator.say(&format!("the other workers have finished: {done} jobs are acked"));
    let payloads = peek_all(&results).await.context("cannot read the results")?;
    let counts = JobCounts::of(JOBS, payloads.iter().map(|payload| &payload[..]));
    client.close().await;
    Ok(counts)
}

async fn send_jobs(client: &Client) -> Result<(), Failure> {
    let producer = client.open_anonymous_producer().await?;
    let mut acks = Vec::new();
    for job in 0..JOBS {
        let message = Message::new(format!("{job}\n")).key((job % KEYS).to_string());
        acks.push(producer.send_to_queue("jobs", message).await?);
    }
    futures::future::try_join_all(acks).await?;
    Ok(producer.close().await?)
}

fn start_worker(servers: &Servers, addresses: &[String]) -> Result<Child, Failure> {
    let log = files::open_private_log(&servers.all()[0].data.with_file_name("workers.log"))?;
    let mut command = Command::new(files::current_executable()?);
    command.args(["work", "jobs", "--servers", &addresses.join(","), "--concurrency", "4", "--send-to", "results"]);
    command.args(["--", "sh", "-c", PROGRAM]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    // Like the servers, the workers are stopped by the demo and not by a terminal's Ctrl-C.
    command.process_group(0).kill_on_drop(true);
    parent::die_with_this_process(&mut command);
    command.spawn().map_err(|error| Failure::new(Exit::Failed, format!("cannot start a worker: {error}")))
}

/// Waits until `count` jobs are acked, and returns how many are. A stall is not an error: it shows in the report.
async fn wait_for_acks(jobs: &Queue, count: u64, servers: &mut Servers, narrator: &Narrator) -> Result<u64, Failure> {
    let mut acked = 0;
    let mut since = runtime::now();
    loop {
        servers.check_alive()?;
        let now = jobs.info().await.context("cannot read the queue jobs")?.stats.counters.acked;
        if now > acked {
            acked = now;
            since = runtime::now();
        }
        if acked >= count {
            return Ok(acked);
        }
        if since.elapsed() > STALL_TIMEOUT {
            let stall = human_duration(STALL_TIMEOUT);
            narrator.say(&format!("no progress for {stall}; continuing with the results so far"));
            return Ok(acked);
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// The payloads of all messages of a queue, in order.
pub async fn peek_all(queue: &Queue) -> Result<Vec<Bytes>, Failure> {
    let mut payloads = Vec::new();
    let mut next = Some(None);
    while let Some(after) = next {
        let page = queue.peek(after, u32::MAX).await?;
        payloads.extend(page.messages.into_iter().map(|queued| queued.message.payload));
        next = page.next.map(Some);
    }
    Ok(payloads)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(results: &[String]) -> JobCounts {
        JobCounts::of(2 * KEYS, results.iter().map(String::as_bytes))
    }

    fn good() -> Vec<String> {
        (0..2 * KEYS).map(|job| format!("{job} {}\n", 1 + u64::from(job == 7))).collect()
    }

    #[test]
    fn one_result_per_job_is_clean_in_any_order_of_keys() {
        let mut results = good();
        results.swap(0, 1);
        assert_eq!(counts(&results), JobCounts { jobs: 60, results: 60, retried: 1, ..JobCounts::default() });
        assert!(counts(&results).is_clean());
    }

    #[test]
    fn each_violation_is_counted() {
        let changed = |change: fn(&mut Vec<String>)| {
            let mut results = good();
            change(&mut results);
            let counts = counts(&results);
            assert!(!counts.is_clean());
            [counts.missing, counts.duplicated, counts.out_of_order, counts.corrupted]
        };
        assert_eq!(changed(|results| drop(results.pop())), [1, 0, 0, 0]);
        assert_eq!(changed(|results| results.push("3 2\n".into())), [0, 1, 0, 0]);
        assert_eq!(changed(|results| results.swap(0, KEYS as usize)), [0, 0, 1, 0]);
        assert_eq!(changed(|results| results.push("60 1\n".into())), [0, 0, 0, 1]);
    }
}
