//! Limits the network writes, disk syncs and log appends per message.
//!
//! Unlike benchmark timings, these counts are the same on every machine. If a change raises one on purpose, explain why
//! and update the limit. `cargo test --profile checked --test simulations cost -- --nocapture` prints the current
//! values.

use std::time::Duration;

use restante_client::{Client, ClientSettings, QueueOptions};
use restante_proto::Name;
use restante_runtime as runtime;
use restante_sim::scenario::ClientContext;

use crate::support::{Fallible, Scripted, passes_with};

const PLAN: &str = "checkpoint-min-bytes 1048576\nsync-time 0ms..0ms\nblocking-delay 0ms..0ms";
const SERVERS: [&str; 3] = ["a", "b", "c"];

/// Sends `count` messages to the client's own inbox, one per `interval`, and acks each as it arrives.
async fn exchange(ctx: ClientContext, count: u32, interval: Duration) -> Fallible {
    let name = ctx.process.client.as_str();
    let turn = ctx.plan.client_names().iter().position(|client| client == name).ok_or("not a client")?;
    let mut settings = ClientSettings::new(ctx.addresses());
    settings.preferred_server = Some(Name::new(SERVERS[turn])?);
    runtime::sleep(Duration::from_secs(1) + interval * turn as u32 / 3).await;
    let client = Client::start(settings, ctx.host.clone()).await?;
    client.register(name).await?;
    let producer = client.open_producer(name).await?;
    let mut inbox = client.consume(name, 64).await?;
    let send = async {
        for _ in 0..count {
            drop(producer.send(name, vec![0u8; 256]).await?);
            runtime::sleep(interval).await;
        }
        Fallible::Ok(())
    };
    let receive = async {
        for _ in 0..count {
            let delivery = inbox.next().await.ok_or("the consumer has ended")??;
            inbox.ack_up_to(delivery.offset);
        }
        Ok(inbox.flush().await?)
    };
    futures::future::try_join(send, receive).await.map(drop)
}

/// Like a web application: enqueues `count` jobs, one per `interval`, and works on them over the same connection.
async fn run_jobs(ctx: ClientContext, count: u32, interval: Duration) -> Fallible {
    runtime::sleep(Duration::from_secs(1)).await;
    let client = Client::start(ClientSettings::new(ctx.addresses()), ctx.host.clone()).await?;
    let queue = client.queue("jobs");
    queue.create(QueueOptions::default()).await?;
    let mut worker = queue.consume(8).await?;
    let mut first = None;
    for sent in 0..count {
        let next = runtime::now() + interval;
        queue.send(vec![0u8; 256]).await?;
        let job = worker.next().await.ok_or("the consumer has ended")??;
        let entries = job.id().index() - *first.get_or_insert(job.id().index());
        // A few entries are automatic extensions and the servers' own.
        assert!(entries <= u64::from(2 * sent + 10), "{sent} jobs took {entries} log entries");
        // The worker reports the start of the job meanwhile.
        runtime::sleep(Duration::from_millis(2)).await;
        job.ack().await?;
        runtime::sleep_until(next).await;
    }
    Ok(worker.close().await?)
}

/// Operations per delivered message, summed over all servers.
#[derive(Debug)]
struct Cost {
    /// Network writes, including those for acks, pings and Raft.
    writes: f64,
    /// File syncs.
    syncs: f64,
    /// Log appends, each of one or more entries.
    appends: f64,
}

impl Cost {
    /// One client per server, so that it does not matter which of them leads.
    fn of(count: u32, interval: Duration) -> Self {
        let plan = format!("{PLAN}\nlatency 1ms..1ms\nclients 3\nduration {}ms", (interval * count).as_millis() + 1000);
        Self::in_trace(&passes_with(&Scripted(|ctx| exchange(ctx, count, interval)), &plan).lines, 3 * count)
    }

    fn in_trace(lines: &[String], messages: u32) -> Self {
        let per_message = |kind: &str| {
            let is_counted = |line: &&String| {
                let mut words = line.split_whitespace().skip(2);
                words.next().is_some_and(|host| SERVERS.contains(&host)) && words.next() == Some(kind)
            };
            lines.iter().filter(is_counted).count() as f64 / f64::from(messages)
        };
        Self { writes: per_message("net.write"), syncs: per_message("disk.sync"), appends: per_message("log.append") }
    }

    fn assert_at_most(&self, what: &str, writes: f64, syncs: f64, appends: f64) {
        println!("{what}: {self:.2?}");
        for (actual, limit, unit) in
            [(self.writes, writes, "writes"), (self.syncs, syncs, "syncs"), (self.appends, appends, "appends")]
        {
            // A count of zero means that the trace event was renamed.
            assert!(actual > 0.0, "{what}: no {unit} were counted");
            assert!(actual <= limit, "{what}: {actual:.2} {unit} per message, but the limit is {limit}: {self:.2?}");
        }
    }
}

/// Each of the three servers appends two entries: the send and the ack. The confirmation of the publish ack shares a later one.
/// The status exchange takes 48 writes per second whatever the load, which is about five per message here.
#[test]
fn cost_of_an_isolated_message() {
    Cost::of(100, Duration::from_millis(300)).assert_at_most("alone", 33.0, 6.7, 6.4);
}

#[test]
fn cost_of_a_message_under_load() {
    Cost::of(1000, Duration::from_millis(1)).assert_at_most("under load", 2.0, 0.7, 0.7);
}

/// A job takes two entries, its send and its ack. Two servers sync each at once, and the third syncs several together.
#[test]
fn cost_of_a_job() {
    const JOBS: u32 = 500;
    // With equal latencies, both followers would always ack before the commit.
    let plan = format!("{PLAN}\nlatency 1ms..2ms\nclients 1\nduration 11s");
    let lines = passes_with(&Scripted(|ctx| run_jobs(ctx, JOBS, Duration::from_millis(20))), &plan).lines;
    Cost::in_trace(&lines, JOBS).assert_at_most("job", 15.0, 5.0, 4.6);
}
