//! `restante demo --bridge`: an edge server and a cluster exchange messages, while their line is cut and both are killed.
//!
//! The messages stay in a queue on each side until the end, where they are checked against what was sent.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use restante_client::bridge::{Bridge, BridgeSource, BridgeTarget, Direction};
use restante_client::{Client, Producer, Queue, QueueOptions, Recipients, WhenFull};
use restante_proto::Name;
use restante_runtime as runtime;
use serde::Serialize;

use super::jobs::peek_all;
use super::line::Line;
use super::narrator::Narrator;
use super::report::{count_lines, verdict};
use crate::common::connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{grouped, human_duration};
use crate::local::servers::Servers;

/// The demo stops waiting after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The cluster sends one command for this many readings of the edge.
const READINGS_PER_COMMAND: u64 = 10;

/// What one queue holds in the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Arrivals {
    sent: u64,
    arrived: u64,
    lost: u64,
    duplicated: u64,
    out_of_order: u64,
    corrupted: u64,
}

impl Arrivals {
    /// Checks the payloads of a queue against the numbers `0..sent`.
    fn of<'a>(sent: u64, payloads: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut counts = Self { sent, ..Self::default() };
        let mut seen = BTreeSet::new();
        for payload in payloads {
            match str::from_utf8(payload).ok().and_then(|text| text.parse::<u64>().ok()).filter(|it| *it < sent) {
                None => counts.corrupted += 1,
                Some(number) if !seen.insert(number) => counts.duplicated += 1,
                Some(number) => counts.out_of_order += u64::from(seen.last() != Some(&number)),
            }
        }
        Self { arrived: seen.len() as u64, lost: sent - seen.len() as u64, ..counts }
    }

    fn is_clean(&self) -> bool {
        [self.lost, self.duplicated, self.out_of_order, self.corrupted] == [0; 4]
    }

    fn text(&self) -> String {
        count_lines(&[
            ("sent", self.sent, None),
            ("arrived", self.arrived, Some(self.sent)),
            ("lost", self.lost, Some(0)),
            ("duplicated", self.duplicated, Some(0)),
            ("out of order", self.out_of_order, Some(0)),
            ("corrupted", self.corrupted, Some(0)),
        ])
    }
}

/// The result of the demo.
#[derive(Debug, Serialize)]
pub struct BridgeReport {
    ok: bool,
    /// From the edge to the cluster.
    readings: Arrivals,
    /// From the cluster to the edge.
    commands: Arrivals,
}

impl BridgeReport {
    pub fn text(&self) -> String {
        let summary = if self.ok { "\nEvery message crossed exactly once and in order.\n" } else { "" };
        format!(
            "\nReadings, from the edge to the cluster:\n\n{}\nCommands, from the cluster to the edge:\n\n{}{summary}",
            self.readings.text(),
            self.commands.text()
        )
    }

    pub fn check(&self) -> Result<(), Failure> {
        verdict(self.ok)
    }
}

/// One of the two sites.
struct Site {
    client: Client,
    producer: Producer,
    /// Where it sends its numbers.
    to: Recipients,
    /// Where the numbers of the other site arrive.
    arrivals: Queue,
}

impl Site {
    async fn connect(servers: &mut Servers, to: Recipients, arrivals: &str) -> Result<Self, Failure> {
        servers.start_all()?;
        servers.wait_for_leader().await?;
        let client = Client::connect_with(connection::settings(addresses(servers), None, STALL_TIMEOUT)).await?;
        let arrivals = client.queue(arrivals);
        arrivals.create(QueueOptions::new()).await?;
        Ok(Self { producer: client.open_anonymous_producer().await?, client, to, arrivals })
    }

    /// Sends these numbers, and waits for their publish acks.
    async fn send(&self, numbers: Range<u64>) -> Result<(), Failure> {
        let mut acks = Vec::new();
        for number in numbers {
            acks.push(self.producer.send_to(self.to.clone(), number.to_string()).await?);
        }
        Ok(futures::future::try_join_all(acks).await.map(drop)?)
    }

    /// Waits until `count` messages have arrived, and returns how many have. A stall is not an error: it shows in the report.
    async fn wait_for(&self, count: u64, narrator: &Narrator) -> Result<u64, Failure> {
        let mut arrived = 0;
        let mut since = runtime::now();
        loop {
            let now = self.arrivals.info().await.context("cannot read a queue")?.stats.ready;
            if now > arrived {
                arrived = now;
                since = runtime::now();
            }
            if arrived >= count {
                return Ok(arrived);
            }
            if since.elapsed() > STALL_TIMEOUT {
                narrator.say(&format!("no progress for {}; continuing", human_duration(STALL_TIMEOUT)));
                return Ok(arrived);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check(&self, sent: u64) -> Result<Arrivals, Failure> {
        let payloads = peek_all(&self.arrivals).await.context("cannot read a queue")?;
        Ok(Arrivals::of(sent, payloads.iter().map(|payload| &payload[..])))
    }
}

fn addresses(servers: &Servers) -> Vec<String> {
    servers.all().iter().map(|server| server.address()).collect()
}

fn name(text: &str) -> Result<Name, Failure> {
    Name::of_any_kind(text).map_err(|bad| Failure::new(Exit::Failed, bad.to_string()))
}

async fn create_bridges(edge: &Site, cloud: &Site, narrator: &Narrator) -> Result<(), Failure> {
    cloud.arrivals.subscribe("site1.sensors.>", WhenFull::Reject).await?;
    cloud.client.queue("site1").create(QueueOptions::new()).await?;
    let source = BridgeSource::Topics(vec![name("sensors.>")?]);
    let target = BridgeTarget::Topics { strip: None, prefix: Some(name("site1")?) };
    edge.client.bridge("up").put(Bridge::new(name("cloud")?, Direction::Outbound, source, target)).await?;
    narrator.say("restante bridge create up --from 'topic:sensors.>' --to cloud --prefix site1");
    let source = BridgeSource::Queue(name("site1")?);
    let target = BridgeTarget::Queue(name("commands")?);
    edge.client.bridge("down").put(Bridge::new(name("cloud")?, Direction::Inbound, source, target)).await?;
    narrator.say("restante bridge create down --from cloud/queue:site1 --to queue:commands");
    Ok(())
}

/// Runs the demo with `readings` messages from the edge. It leaves all servers running.
pub async fn run(
    edge_server: &mut Servers,
    cluster: &mut Servers,
    narrator: &Narrator,
    readings: u64,
) -> Result<BridgeReport, Failure> {
    narrator.line("Bridges: an edge server and a cluster exchange messages. Their line is cut, and both are killed.\n");
    let line = Line::open(&addresses(cluster)).await?;
    let urls = line.addresses.iter().map(|address| format!(",url=restante://{address}"));
    edge_server.set_arguments(vec![format!("--remote=name=cloud{}", String::from_iter(urls))]);
    let cloud = Site::connect(cluster, Recipients::Queue(name("site1")?), "readings").await?;
    narrator.say(&format!("the cluster runs at {}", addresses(cluster).join(", ")));
    let edge = Site::connect(edge_server, Recipients::Topic(name("sensors.temperature")?), "commands").await?;
    narrator
        .say(&format!("the edge server runs at {}, and dials for both directions", addresses(edge_server).join(", ")));
    create_bridges(&edge, &cloud, narrator).await.context("cannot create the bridges")?;

    let commands = readings / READINGS_PER_COMMAND;
    // The numbers are sent in quarters.
    let send = async |from: u64, to: u64| {
        let part = |total: u64| total * from / 4..total * to / 4;
        futures::try_join!(edge.send(part(readings)), cloud.send(part(commands))).context("cannot send")
    };
    send(0, 1).await?;
    let before = cloud.wait_for(1, narrator).await?;
    line.set_up(false);
    narrator.say(&format!("cut the line, after {} readings have arrived", grouped(before)));
    send(1, 3).await?;
    let source = edge.client.bridge("up").info().await.context("cannot read the bridge up")?.source;
    narrator.say(&format!("the edge buffers {} readings", grouped(source.unwrap_or_default().unsent)));

    edge_server.kill_all().await?;
    cluster.kill_all().await?;
    narrator.say("killed the edge server and all three servers of the cluster with SIGKILL");
    edge_server.start_all()?;
    cluster.start_all()?;
    let (leader, _) = cluster.wait_for_leader().await?;
    let before = cloud.wait_for(0, narrator).await?;
    line.set_up(true);
    narrator.say("restarted them, and restored the line");

    let arrived = cloud.wait_for(before + 1, narrator).await?;
    edge_server.kill_all().await?;
    cluster.kill(leader).await?;
    narrator.say(&format!(
        "killed the edge server and the cluster's leader again, after {} readings have arrived",
        grouped(arrived)
    ));
    edge_server.start_all()?;
    cluster.start_all()?;
    send(3, 4).await?;
    cloud.wait_for(readings, narrator).await?;
    edge.wait_for(commands, narrator).await?;
    narrator.say("restarted them, and the bridges have caught up");

    let readings = cloud.check(readings).await?;
    let commands = edge.check(commands).await?;
    futures::join!(edge.client.close(), cloud.client.close());
    Ok(BridgeReport { ok: readings.is_clean() && commands.is_clean(), readings, commands })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_fault_is_counted() {
        let arrivals = Arrivals::of(4, ["0", "2", "1", "2", "x"].map(str::as_bytes));
        assert_eq!(arrivals, Arrivals { sent: 4, arrived: 3, lost: 1, duplicated: 1, out_of_order: 1, corrupted: 1 });
    }
}
