//! MQTT workload: each process has a persistent MQTT 5 session, which it resumes at a random server whenever its
//! connection ends. It publishes at every QoS, subscribes to everyone's messages and wills, and is a member of a group.
//!
//! The client follows the specification: it resends what is unanswered, in order and with the same packet ids, and keeps
//! the ids of the QoS 2 messages that it has received until they are released. The workload replaces all others of a run.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures::future::{Either, select};
use mqtt_proto::v5::{self, Packet};
use mqtt_proto::{Pid, QoS, QosPid};
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_runtime as runtime;
use restante_runtime::{Connection, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;

use super::address;
use super::client::{IdleTracker, SERVICE_STAGES, fork_context};
use super::violation::report_violation;
use crate::checkers::mqtt::is_group_drained;
use crate::guarantee::Guarantee;
use crate::history::{MqttEvent, MqttRoute, Observation};
use crate::scenario::{ClientContext, Stage};

const FILTERS: [(&str, QoS); 3] =
    [("news/#", QoS::Level2), ("$share/all/work/1", QoS::Level1), ("$share/all/work/2", QoS::Level2)];
/// Publishes take the lowest free packet id up to this one, so ids are reused at once.
const PACKET_IDS: u16 = 6;
const KEEP_ALIVE_SECONDS: u16 = 2;
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is given up if it leaves a packet unanswered for this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which the group must catch up after the faults.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Messages per client after the faults.
const SERVICE_MESSAGES: u64 = 4;

/// The client's side of the session, which outlives its connections.
#[derive(Default)]
struct Session {
    is_stored: bool,
    is_subscribed: bool,
    /// The will of the latest connection that was accepted.
    will: Option<u64>,
    /// The unanswered PUBLISH and PUBREL packets, oldest first, with their packet id and message.
    unanswered: Vec<(Pid, u64, Packet)>,
    /// The ids of the QoS 2 messages that were received and not yet released.
    unreleased: BTreeSet<u16>,
    received: BTreeSet<u64>,
    /// The packets to write to the current connection.
    output: Vec<Packet>,
    /// When a publish or a subscription was last answered, or none was waiting.
    progressed: Option<Instant>,
}

struct Client {
    ctx: ClientContext,
    id: String,
    session: Mutex<Session>,
    has_output: Notify,
}

pub(super) async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let (mut publisher, mut connector) = (fork_context(&mut ctx), fork_context(&mut ctx));
    let id = format!("{}-{}", ctx.process.client, ctx.process.generation);
    let client = Client { ctx, id, session: Mutex::default(), has_output: Notify::new() };
    select(Box::pin(client.follow_stages(&mut publisher)), Box::pin(client.stay_connected(&mut connector))).await;
    Ok(())
}

impl Client {
    fn write(&self, event: MqttEvent) {
        self.ctx.journal.write(&self.ctx.process, Observation::Mqtt(event));
    }

    async fn wait_until(&self, condition: impl Fn(&Session) -> bool) {
        while !condition(&self.session.lock()) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow_stages(&self, ctx: &mut ClientContext) {
        let (stages, idle) = (&self.ctx.stages, IdleTracker::new(1, ctx));
        let messages = ctx.plan.mix.mqtt;
        let pause_ms = 4 * ctx.plan.duration.0 / messages.max(1);
        select(Box::pin(self.publish_many(ctx, messages, pause_ms)), Box::pin(stages.reached(Stage::Core))).await;
        for (healing, service) in SERVICE_STAGES {
            idle.wait_for_service(stages, healing, service).await;
            if service == Stage::Service {
                self.publish_many(ctx, SERVICE_MESSAGES, 0).await;
                self.wait_until(|session| session.unanswered.is_empty()).await;
                // Its arrival makes the checker require every message that was stored before it.
                let last = self.publish(MqttRoute::Everyone, 2, false).await;
                self.wait_until(|session| session.received.contains(&last) && session.unanswered.is_empty()).await;
                // Every QoS 2 delivery must get its PUBREL, or the client could never accept that packet id again.
                self.wait_until(|session| session.unreleased.is_empty()).await;
                let is_drained = |_: &Session| ctx.journal.read_from(0, |entries| is_group_drained(entries, last));
                let _ = runtime::timeout(DRAIN_TIMEOUT, self.wait_until(is_drained)).await;
                self.write(MqttEvent::GroupDrained(last));
            }
            idle.mark_idle(service);
        }
        stages.reached(Stage::Stop).await;
    }

    /// Publishes in bursts.
    async fn publish_many(&self, ctx: &mut ClientContext, count: u64, pause_ms: u64) {
        for _ in 0..count {
            if ctx.rng.random_bool(0.4) {
                runtime::sleep(Duration::from_millis(ctx.rng.random_range(0..=pause_ms))).await;
            }
            let (route, qos) = match ctx.rng.random_range(0..10) {
                0 => (MqttRoute::Everyone, 0),
                1..7 => (MqttRoute::Everyone, ctx.rng.random_range(1..=2)),
                _ => (MqttRoute::Group, ctx.rng.random_range(1..=2)),
            };
            self.publish(route, qos, ctx.rng.random_bool(0.2)).await;
        }
    }

    /// Starts a publish as soon as a packet id is free, and returns the message's number.
    async fn publish(&self, route: MqttRoute, qos: u8, retain: bool) -> u64 {
        self.wait_until(|session| session.is_subscribed && session.unanswered.len() < PACKET_IDS.into()).await;
        let (mut session, message) = (self.session.lock(), self.ctx.journal.next_request());
        let mut ids = (1..=PACKET_IDS).filter_map(|id| Pid::try_from(id).ok());
        let id = ids.find(|id| session.unanswered.iter().all(|(used, ..)| used != id)).expect("an id is free");
        let qos_pid = [QosPid::Level0, QosPid::Level1(id), QosPid::Level2(id)][usize::from(qos)];
        let topic = if route == MqttRoute::Group { format!("work/{qos}") } else { format!("news/{}", self.id) };
        let topic = topic.as_str().try_into().expect("a valid topic");
        let publish = v5::Publish { retain, ..v5::Publish::new(qos_pid, topic, message.to_string().into()) };
        self.write(MqttEvent::Publishing { message, route, qos });
        session
            .unanswered
            .extend((qos > 0).then(|| (id, message, v5::Publish { dup: true, ..publish.clone() }.into())));
        session.output.push(publish.into());
        self.has_output.notify_one();
        message
    }

    async fn stay_connected(&self, ctx: &mut ClientContext) {
        loop {
            let server = ctx.plan.server_hosts().choose(&mut ctx.rng).cloned().unwrap_or_default();
            if let Ok(Ok((connection, input))) = runtime::timeout(ANSWER_TIMEOUT, self.connect(ctx, &server)).await {
                // Every way in which a connection ends leads to a new one.
                let _ = self.exchange(ctx, connection, input).await;
            }
            runtime::sleep(Duration::from_millis(ctx.rng.random_range(0..100))).await;
        }
    }

    /// Opens or resumes the session. Returns the connection and the input that follows the CONNACK.
    async fn connect(&self, ctx: &mut ClientContext, server: &str) -> io::Result<(Connection, BytesMut)> {
        let mut connection = ctx.host.network.connect(&address(server)).await?;
        let (will, topic) = (ctx.journal.next_request(), "news/wills".try_into().expect("a valid topic"));
        self.write(MqttEvent::Publishing { message: will, route: MqttRoute::Will, qos: 2 });
        let last_will = Some(v5::LastWill::new(QoS::Level2, topic, will.to_string().into()));
        let mut connect = v5::Connect {
            clean_start: false,
            last_will,
            ..v5::Connect::new(self.id.as_str().into(), KEEP_ALIVE_SECONDS)
        };
        connect.properties.session_expiry_interval = Some(3600);
        connect.properties.receive_max = *[None, Some(1), Some(5)].choose(&mut ctx.rng).unwrap_or(&None);
        send(&mut connection, vec![connect.into()]).await?;
        let mut input = BytesMut::new();
        let connack = match receive(&mut connection, &mut input).await? {
            Packet::Connack(connack) if connack.reason_code == v5::ConnectReasonCode::Success => connack,
            other => return Err(io::Error::other(format!("{server} answered a CONNECT with {other:?}"))),
        };
        let mut session = self.session.lock();
        if std::mem::replace(&mut session.is_stored, true) && !connack.session_present {
            report_violation(Guarantee::Durable, &format!("{server} does not know the MQTT session {}", self.id));
        }
        session.will.replace(will).into_iter().for_each(|earlier| self.write(MqttEvent::Published(earlier)));
        session.output = session.unanswered.iter().map(|(.., packet)| packet.clone()).collect();
        session.progressed = None;
        if !session.is_subscribed {
            let filters = FILTERS.map(|(filter, max_qos)| {
                let options =
                    v5::SubscriptionOptions { retain_as_published: false, ..v5::SubscriptionOptions::new(max_qos) };
                (filter.try_into().expect("a valid filter"), options)
            });
            session.output.push(v5::Subscribe::new(Pid::default(), filters.into()).into());
        }
        Ok((connection, input))
    }

    /// Uses a connection until it fails or stalls. During the faults, also drops it at random between two packets.
    async fn exchange(
        &self,
        ctx: &mut ClientContext,
        mut connection: Connection,
        mut input: BytesMut,
    ) -> io::Result<()> {
        let (mut heard, mut next_ping) = (runtime::now(), runtime::now() + PING_INTERVAL);
        while ctx.stages.have_reached(Stage::Core) || !ctx.rng.random_bool(0.01) {
            let now = runtime::now();
            let (mut output, progressed) = {
                let mut session = self.session.lock();
                let is_waiting = !session.is_subscribed || !session.unanswered.is_empty();
                session.progressed = is_waiting.then(|| session.progressed.unwrap_or(now));
                (std::mem::take(&mut session.output), session.progressed.unwrap_or(now))
            };
            if heard.min(progressed) + ANSWER_TIMEOUT <= now {
                break;
            }
            if next_ping <= now {
                output.push(Packet::Pingreq);
                next_ping = now + PING_INTERVAL;
            }
            runtime::timeout(ANSWER_TIMEOUT, send(&mut connection, output))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??;
            let (notified, ping) = (pin!(self.has_output.notified()), pin!(runtime::sleep_until(next_ping)));
            if let Either::Left((packet, _)) =
                select(pin!(receive(&mut connection, &mut input)), select(notified, ping)).await
            {
                heard = runtime::now();
                self.handle(packet?)?;
            }
        }
        Ok(())
    }

    fn handle(&self, packet: Packet) -> io::Result<()> {
        let mut session = self.session.lock();
        let mut answered = |id: Pid| {
            let at = session.unanswered.iter().position(|(used, ..)| *used == id)?;
            session.progressed = None;
            Some(session.unanswered.remove(at).1)
        };
        match packet {
            Packet::Puback(ack) if (ack.reason_code as u8) < 0x80 => {
                answered(ack.pid).into_iter().for_each(|message| self.write(MqttEvent::Published(message)));
            }
            Packet::Pubrec(ack) if (ack.reason_code as u8) < 0x80 => {
                if let Some(message) = answered(ack.pid) {
                    self.write(MqttEvent::Published(message));
                    let release = Packet::from(v5::Pubrel::new_success(ack.pid));
                    session.unanswered.push((ack.pid, message, release.clone()));
                    session.output.push(release);
                }
            }
            Packet::Pubcomp(ack) => _ = answered(ack.pid),
            Packet::Suback(ack) if ack.topics.iter().all(|code| (*code as u8) < 0x80) => {
                (session.is_subscribed, session.progressed) = (true, None);
                self.write(MqttEvent::Subscribed);
            }
            Packet::Publish(publish) => {
                let (answer, is_new) = match publish.qos_pid {
                    QosPid::Level0 => (None, true),
                    QosPid::Level1(id) => (Some(v5::Puback::new_success(id).into()), true),
                    QosPid::Level2(id) => {
                        (Some(v5::Pubrec::new_success(id).into()), session.unreleased.insert(id.value()))
                    }
                };
                session.output.extend::<Option<Packet>>(answer);
                // A retained message is a copy for a new subscription.
                if is_new && !publish.retain {
                    let message = String::from_utf8_lossy(&publish.payload).parse().unwrap_or(u64::MAX);
                    session.received.insert(message);
                    self.write(MqttEvent::Received(message));
                }
            }
            Packet::Pubrel(release) => {
                session.unreleased.remove(&release.pid.value());
                session.output.push(v5::Pubcomp::new_success(release.pid).into());
            }
            Packet::Pingresp => {}
            Packet::Disconnect(ended) if !is_blame(ended.reason_code) => {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            other => report_violation(Guarantee::Honest, &format!("the MQTT client {} received {other:?}", self.id)),
        }
        Ok(())
    }
}

/// Whether a server that disconnects with this code says that the client broke the protocol.
fn is_blame(code: v5::DisconnectReasonCode) -> bool {
    use v5::DisconnectReasonCode::{MalformedPacket, ProtocolError, ReceiveMaximumExceeded};
    matches!(code, MalformedPacket | ProtocolError | ReceiveMaximumExceeded)
}

async fn send(connection: &mut Connection, packets: Vec<Packet>) -> io::Result<()> {
    let bytes = packets.iter().flat_map(|packet| packet.encode().expect("a valid packet").as_ref().to_vec());
    connection.writer.write_all(&bytes.collect::<Vec<_>>()).await
}

/// Returns the next packet. Cancel safe.
async fn receive(connection: &mut Connection, input: &mut BytesMut) -> io::Result<Packet> {
    loop {
        let bytes = restante_mqtt::codec::packet_bytes(input).expect("servers send valid headers");
        if let Some(bytes) = bytes.filter(|bytes| *bytes <= input.len()) {
            let packet = Packet::decode(&input[..bytes]).ok().flatten().expect("servers send valid packets");
            input.advance(bytes);
            return Ok(packet);
        }
        if connection.reader.read_buf(input).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
