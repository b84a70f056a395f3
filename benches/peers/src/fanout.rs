//! The `fanout` workload: one MQTT publisher and many subscribers of one topic, at QoS 0.
//!
//! QoS 0 has no acks, and a broker may drop messages for a subscriber that falls behind. The publisher therefore stays
//! within a window of the slowest subscriber. The clients are plain sockets that speak MQTT 3.1.1, because a client
//! library would take CPU time from the servers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use restante_bench::{Id, Meter, PayloadGenerator, Plan};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::options::Fanout;
use crate::target::Broker;

const TOPIC: &str = "fanout";
/// Each subscriber's read buffer. It holds the default window twice.
const BUFFER_BYTES: usize = 64 << 10;
/// Stays below Mosquitto's listen backlog of 100.
const CONCURRENT_CONNECTS: usize = 64;
/// Limits the wait for a CONNACK or a SUBACK.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between the last SUBACK and the measurement.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// If the slowest subscriber does not advance for this long, the run ends and undelivered messages count as lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

// The first byte of each packet. PUBLISH has QoS 0, and neither DUP nor RETAIN.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

/// Runs the workload and returns its result.
pub async fn run(broker: &dyn Broker, plan: &Plan, fanout: Fanout) -> Result<Value> {
    let port = |index| broker.mqtt_port(index).context("the target has no MQTT port");
    let sockets = stream::iter(0..fanout.subscribers).map(|index| async move {
        subscribe(port(index)?, index).await.with_context(|| format!("subscriber {index} cannot subscribe"))
    });
    let sockets: Vec<_> = sockets.buffered(CONCURRENT_CONNECTS).try_collect().await?;
    let mut publisher = connect(port(0)?, "publisher").await.context("the publisher cannot connect")?;

    let payloads = Arc::new(PayloadGenerator::new(plan.payload_bytes));
    let positions = BTreeMap::from([(0, fanout.subscribers)]);
    let (reports, mut progress) = watch::channel(Progress { positions, counts: Counts::default() });
    let mut subscribers = JoinSet::new();
    for socket in sockets {
        subscribers.spawn(receive(socket, payloads.clone(), reports.clone()));
    }
    sleep(SETTLE_TIME).await;

    let meter = Meter::begin(&broker.cluster().pids());
    let published = tokio::select! {
        published = publish(&mut publisher, &payloads, &mut progress, plan, fanout.window) => {
            published.context("the publisher failed")?
        }
        Some(ended) = subscribers.join_next() => {
            ended?.context("a subscriber failed")?;
            bail!("a server closed a subscriber's connection");
        }
    };
    let usage = meter.end();

    let Counts { delivered, out_of_sequence, altered } = progress.borrow().counts;
    let per_million = |seconds: f64| seconds * 1e6 / delivered.max(1) as f64;
    Ok(json!({
        "subscribers": fanout.subscribers,
        "window": fanout.window,
        "published": published,
        "delivered": delivered,
        "lost": (published * fanout.subscribers as u64).saturating_sub(delivered),
        "out_of_sequence": out_of_sequence,
        "altered": altered,
        "delivered_per_s": delivered as f64 / usage.wall_s,
        "broker_cpu_s_per_M": per_million(usage.broker_cpu_s),
        "client_cpu_s_per_M": per_million(usage.client_cpu_s),
        "peak_rss_mb": usage.peak_rss_mb,
        "usage": usage,
    }))
}

/// Counts of received PUBLISH packets.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    /// Intact, and later in the sequence than the subscriber's previous message.
    delivered: u64,
    /// Duplicated or out of order.
    out_of_sequence: u64,
    /// With a wrong topic or payload.
    altered: u64,
}

/// What all subscribers have received.
struct Progress {
    /// The number of subscribers at each position. A position is the next sequence number that a subscriber expects.
    positions: BTreeMap<u64, usize>,
    counts: Counts,
}

impl Progress {
    /// The position of the slowest subscriber.
    fn slowest(&self) -> u64 {
        *self.positions.keys().next().expect("there is a subscriber")
    }

    /// Records one read of a subscriber, and returns whether the slowest position advanced.
    fn record(&mut self, from: u64, to: u64, counts: Counts) -> bool {
        self.counts.delivered += counts.delivered;
        self.counts.out_of_sequence += counts.out_of_sequence;
        self.counts.altered += counts.altered;
        let slowest = self.slowest();
        *self.positions.entry(to).or_default() += 1;
        let remaining = self.positions.get_mut(&from).expect("the subscriber's position is recorded");
        *remaining -= 1;
        if *remaining == 0 {
            self.positions.remove(&from);
        }
        self.slowest() > slowest
    }
}

/// Publishes until the plan's time or message limit, waits for the deliveries, and returns the number of messages.
async fn publish(
    socket: &mut TcpStream,
    payloads: &PayloadGenerator,
    progress: &mut watch::Receiver<Progress>,
    plan: &Plan,
    window: u64,
) -> Result<u64> {
    let deadline = Instant::now() + Duration::from_secs(plan.seconds);
    let topic = string(TOPIC);
    let mut published = 0;
    loop {
        let slowest = progress.borrow_and_update().slowest();
        if Instant::now() < deadline {
            let end = slowest.saturating_add(window).min(plan.messages.unwrap_or(u64::MAX));
            let mut packets = Vec::new();
            for payload in payloads.payloads(Id { sender: 0, sequence: published }, end - published, 0) {
                packets.extend(packet(PUBLISH, &[&topic, &payload]));
            }
            socket.write_all(&packets).await?;
            published = end;
        }
        if slowest >= published || timeout(STALL_TIMEOUT, progress.changed()).await.is_err() {
            return Ok(published);
        }
    }
}

/// Verifies and counts a subscriber's messages until the server closes the connection.
async fn receive(
    mut socket: TcpStream,
    payloads: Arc<PayloadGenerator>,
    progress: watch::Sender<Progress>,
) -> Result<()> {
    let topic = string(TOPIC);
    // `read_buf` grows the buffer if a single packet fills it.
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    let mut position = 0;
    loop {
        // Delayed TCP ACKs let Nagle's algorithm merge Mosquitto's writes, which are one per delivery. Linux returns to
        // immediate ACKs while the socket waits, so the option is set just before each read.
        socket.readable().await?;
        socket.set_quickack(false)?;
        if socket.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        let from = position;
        let mut counts = Counts::default();
        let mut unread = &buffer[..];
        while let Some((first_byte, body)) = next_packet(&mut unread) {
            ensure!(first_byte == PUBLISH, "expected a PUBLISH at QoS 0, but the first byte is {first_byte:#04x}");
            match body.strip_prefix(&topic[..]).and_then(|payload| payloads.read(payload)) {
                Some((id, _)) if id.sequence >= position => {
                    position = id.sequence + 1;
                    counts.delivered += 1;
                }
                Some(_) => counts.out_of_sequence += 1,
                None => counts.altered += 1,
            }
        }
        buffer.drain(..buffer.len() - unread.len());
        progress.send_if_modified(|progress| progress.record(from, position, counts));
    }
}

/// Opens a clean session.
async fn connect(port: u16, client_id: &str) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
    socket.set_nodelay(true)?;
    // Protocol level 4, the Clean Session flag, and a Keep Alive of 0, so that no pings are needed.
    let request = packet(CONNECT, &[&string("MQTT"), &[4, 0x02, 0, 0], &string(client_id)]);
    call(&mut socket, &request, &[CONNACK, 2, 0, 0]).await?;
    Ok(socket)
}

/// Connects subscriber `index` and subscribes it to [`TOPIC`] at QoS 0.
async fn subscribe(port: u16, index: usize) -> Result<TcpStream> {
    let mut socket = connect(port, &format!("subscriber{index}")).await?;
    // The packet id is 1.
    call(&mut socket, &packet(SUBSCRIBE, &[&[0, 1], &string(TOPIC), &[0]]), &[SUBACK, 3, 0, 1, 0]).await?;
    Ok(socket)
}

/// Sends `request`, and fails unless the reply is `expected`.
async fn call(socket: &mut TcpStream, request: &[u8], expected: &[u8]) -> Result<()> {
    socket.write_all(request).await?;
    let mut reply = vec![0; expected.len()];
    let read = timeout(REPLY_TIMEOUT, socket.read_exact(&mut reply)).await;
    read.with_context(|| format!("no reply within {REPLY_TIMEOUT:?}"))??;
    ensure!(reply == expected, "expected the reply {expected:02x?}, but received {reply:02x?}");
    Ok(())
}

/// Encodes a string with its length prefix.
fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

/// Encodes a packet whose body is the concatenation of `parts`.
fn packet(first_byte: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut packet = vec![first_byte];
    let mut length: usize = parts.iter().map(|part| part.len()).sum();
    while length >= 0x80 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    packet.extend(parts.iter().copied().flatten());
    packet
}

/// Removes the first packet from `bytes` and returns its first byte and body, or `None` if it is incomplete.
fn next_packet<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&first_byte, rest) = bytes.split_first()?;
    let length_bytes = rest.iter().take(4).position(|byte| byte & 0x80 == 0)? + 1;
    let (length, rest) = rest.split_at(length_bytes);
    let length = length.iter().rev().fold(0, |length, byte| length << 7 | usize::from(byte & 0x7f));
    let (body, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some((first_byte, body))
}
