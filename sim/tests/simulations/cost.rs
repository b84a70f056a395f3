//! Limits the network writes, disk syncs and log appends per message.
//!
//! Unlike benchmark timings, these counts are the same on every machine. If a change raises one on purpose, explain why
//! and update the limit. `cargo test --profile checked --test simulations cost -- --nocapture` prints the current
//! values.

use std::time::Duration;

use restante_client::{Client, ClientSettings};
use restante_proto::Name;
use restante_runtime as runtime;
use restante_sim::scenario::ClientContext;

use crate::support::{Fallible, Scripted, passes_with};

/// One client per server, so that it does not matter which of them leads.
const PLAN: &str = "clients 3\nlatency 1ms..1ms\nsync-time 0ms..0ms\nblocking-delay 0ms..0ms";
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
    let (producer, mut inbox) = (client.open_producer(name).await?, client.consume(name, 64).await?);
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
    fn of(count: u32, interval: Duration) -> Self {
        let plan = format!("{PLAN}\nduration {}ms", (interval * count).as_millis() + 1000);
        let outcome = passes_with(&Scripted(|ctx| exchange(ctx, count, interval)), &plan);
        let per_message = |kind: &str| {
            let is_counted = |line: &&String| {
                let mut words = line.split_whitespace().skip(2);
                words.next().is_some_and(|host| SERVERS.contains(&host)) && words.next() == Some(kind)
            };
            outcome.lines.iter().filter(is_counted).count() as f64 / f64::from(3 * count)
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

/// Each of the three servers appends three entries: the send, the ack, and the confirmation of the publish ack.
/// The status exchange takes 48 writes per second whatever the load, which is about five per message here.
#[test]
fn cost_of_an_isolated_message() {
    Cost::of(100, Duration::from_millis(300)).assert_at_most("alone", 39.0, 9.8, 9.4);
}

#[test]
fn cost_of_a_message_under_load() {
    Cost::of(1000, Duration::from_millis(1)).assert_at_most("under load", 4.6, 1.4, 1.85);
}
