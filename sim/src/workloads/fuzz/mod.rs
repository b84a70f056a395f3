//! Protocol fuzzer: sends well-formed client commands in random order, about half of them invalid for the current
//! state.
//!
//! It uses its own names and keeps no journal. Servers are checked against each other, against their state after a
//! restart, and against the reference model (see [`crate::checkers`]). This covers cases that a well-behaved client
//! reaches in one run out of a thousand.

mod queues;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use restante_proto::client::Reply;
use restante_proto::command::{Command, MESSAGE_KEY, encode_content};
use restante_proto::consumer::{Attach, Attached, Link};
use restante_proto::internal::ANONYMOUS;
use restante_proto::limits::PRIORITY_MAX;
use restante_proto::operation::{Operation, Outcome};
use restante_proto::sharing::{InboxSettings, Overflow, SendOptions, Target, WhenFull};
use restante_proto::{Epoch, Id, Offset, Sequence, samples};
use restante_runtime as runtime;
use serde_json::{Value, json};

use self::queues::{QUEUES, Queues};
use super::client::{IdleTracker, SERVICE_STAGES, fork_context, sleep_in_faults};
use super::http::HttpClient;
use super::raw_connection::RawConnection;
use crate::history::Observation;
use crate::rng::SeededRng;
use crate::scenario::{ClientContext, Stage};

/// Only a few names, so that commands interact.
pub(super) const NAMES: [&str; 4] = ["fuzz1", "fuzz2", "fuzz3", "fuzz4"];
const TOPICS: [&str; 3] = ["fuzz", "fuzz.a", "fuzz.b.c"];
const FILTERS: [&str; 4] = ["fuzz.*", "fuzz.>", "*.a", "fuzz"];
/// Number of actions during the fault stage.
const STEP_COUNT: u32 = 120;
/// How long to read replies after each action.
const LISTEN_DURATION: Duration = Duration::from_millis(60);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) async fn run(mut ctx: ClientContext, idle: Arc<IdleTracker>) -> Result<(), String> {
    let stages = ctx.stages.clone();
    if ctx.plan.mix.spare_clients < NAMES.len() as u64 {
        wait_for_registrations(&ctx).await;
    }
    let http = HttpClient::new(fork_context(&mut ctx));
    // A half-open connection would keep its consumer, whose leases keep expiring, into an idle period.
    let (uses_queues, may_consume) = (ctx.plan.mix.fuzz_queues > 0, ctx.plan.mix.idle_period_ms == 0);
    let observed = Observed { uses_queues, may_consume, ..Observed::default() };
    let mut fuzzer = Fuzzer { ctx, http, connection: None, observed };
    for _ in 0..STEP_COUNT {
        let pause = Duration::from_millis(fuzzer.ctx.rng.random_range(0..100));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match fuzzer.ctx.rng.random_range(0..5) {
            0 => fuzzer.send_http_request().await?,
            _ => fuzzer.send_commands().await,
        }
    }
    // Close the connection so that it causes no further log entries.
    fuzzer.connection = None;
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        idle.mark_idle(service);
    }
    Ok(())
}

/// Waits until the plan's inboxes are registered or the faults end. The fuzzer could otherwise use up the quota of
/// clients and lock their owners out.
async fn wait_for_registrations(ctx: &ClientContext) {
    let (mut missing, mut read) = (ctx.plan.inbox_names(), 0);
    while !missing.is_empty() && !ctx.stages.have_reached(Stage::Core) {
        sleep_in_faults(&ctx.stages, LISTEN_DURATION).await;
        ctx.journal.read_from(read, |entries| {
            read += entries.len();
            for entry in entries {
                if let Observation::Registered { name, .. } = &entry.observation {
                    missing.retain(|other| other != name);
                }
            }
        });
    }
}

struct Fuzzer {
    ctx: ClientContext,
    http: HttpClient,
    connection: Option<(String, RawConnection)>,
    observed: Observed,
}

/// Recently seen ids that later commands can refer to, newest last.
#[derive(Debug, Default)]
struct Observed {
    clients: Vec<KnownClient>,
    /// Producer ids, each with the last sequence that was sent or reported.
    producers: Vec<(Id, u64)>,
    /// Frames already sent. They are sometimes resent unchanged, like a retry after a lost response.
    sent_frames: Vec<Bytes>,
    /// Request ids, each with the client name it was used for.
    requests: Vec<(u128, &'static str)>,
    queues: Queues,
    /// Whether to send the commands that the reference model does not cover.
    uses_queues: bool,
    /// Whether to add consumers to queues.
    may_consume: bool,
}

/// A registration with its consumer epoch and the highest offset seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KnownClient {
    name: &'static str,
    registration: Id,
    epoch: u64,
    offset: u64,
}

impl Fuzzer {
    /// Sends up to six frames to a server and briefly reads the replies.
    async fn send_commands(&mut self) {
        let (server, mut connection) = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let Some(server) = self.ctx.plan.servers.choose(&mut self.ctx.rng).cloned() else { return };
                match runtime::timeout(REQUEST_TIMEOUT, RawConnection::connect(&self.ctx, &server)).await {
                    Ok(Ok(connection)) => (server, connection),
                    Ok(Err(_)) | Err(_) => return,
                }
            }
        };
        let mut frames = BytesMut::new();
        for _ in 0..self.ctx.rng.random_range(1..=6) {
            let random = &mut self.ctx.rng;
            if let Some(again) = self.observed.sent_frames.choose(random).filter(|_| random.random_bool(0.15)) {
                frames.extend_from_slice(again);
                continue;
            }
            let before = frames.len();
            put_random_command(random, &mut self.observed, &server, &mut frames);
            push_recent(&mut self.observed.sent_frames, Bytes::copy_from_slice(&frames[before..]));
        }
        if !matches!(runtime::timeout(REQUEST_TIMEOUT, connection.writer.send(&mut frames)).await, Ok(Ok(()))) {
            return;
        }
        let until = runtime::now() + LISTEN_DURATION;
        while let Ok(reply) = runtime::timeout(until.saturating_duration_since(runtime::now()), connection.next()).await
        {
            match reply {
                Ok(Reply::Redirect { .. } | Reply::Rejected { request_id: None, .. }) | Err(_) => return,
                Ok(reply) => self.observed.take(&reply),
            }
        }
        if self.ctx.rng.random_bool(0.9) {
            self.connection = Some((server, connection));
        }
    }

    /// Sends a random sessionless consumer request over HTTP.
    ///
    /// # Errors
    /// Fails if an attach returns the wrong epoch.
    async fn send_http_request(&mut self) -> Result<(), String> {
        let random = &mut self.ctx.rng;
        let KnownClient { name, registration, epoch, offset } = self.observed.pick_client(random);
        let epoch = if random.random_bool(0.8) { epoch } else { random.random_range(0..=epoch + 1) };
        let mut up_to = || random.random_range(0..=offset + 1);
        let (inbox, consumer) = (format!("/v1/clients/{name}/inbox"), format!("{}:{epoch}", registration.0));
        let (method, target, body) = match up_to() % 5 {
            0 => ("POST", format!("{inbox}/consumer"), json!({ "epoch": epoch, "prefetch": 1 + up_to() })),
            1 => ("DELETE", format!("{inbox}/consumer?consumer={consumer}&delivered={}", up_to()), Value::Null),
            2 => ("GET", inbox, Value::Null),
            _ => {
                let from = up_to();
                let body = json!({ "registration": registration.0, "epoch": epoch, "up_to": up_to(),
                    "ranges": [{ "from": from, "to": from + up_to() }] });
                ("POST", format!("{inbox}/acks"), body)
            }
        };
        let asked = Some(&body).filter(|body| !body.is_null());
        let Some((200, answer)) = self.http.request(method, &target, asked, REQUEST_TIMEOUT).await else {
            return Ok(());
        };
        let sequence = |field: &str| answer[field].as_u64();
        if let (Some(registration), Some(reported)) = (sequence("registration"), sequence("epoch")) {
            if !body.is_null() && reported != epoch + 1 {
                return Err(format!("{target} attached at epoch {reported}, expected the epoch after {epoch}"));
            }
            let offset = sequence("acked").unwrap_or(0);
            self.observed.client(KnownClient { name, registration: Id(registration), epoch: reported, offset });
        }
        Ok(())
    }
}

impl Observed {
    fn take(&mut self, reply: &Reply) {
        self.queues.take(reply);
        match reply {
            Reply::Operated { request_id, outcome: Outcome::Registered { registration } } => {
                if let Some((_, name)) = self.requests.iter().find(|(asked, _)| asked == request_id) {
                    self.client(KnownClient { name, registration: *registration, epoch: 0, offset: 0 });
                }
            }
            Reply::Operated { outcome: Outcome::ProducerOpened { producer, .. }, .. } => {
                self.producers.retain(|(id, _)| id != producer);
                push_recent(&mut self.producers, (*producer, 0));
            }
            Reply::PublishAcks { producer, first, outcomes } => {
                if let Some((_, last)) = self.producers.iter_mut().find(|(id, _)| id == producer) {
                    *last = first.0 + outcomes.iter().map(|run| u64::from(run.count)).sum::<u64>() - 1;
                }
            }
            Reply::Attached {
                attached: Attached { link: Link { consumer: registration, epoch, .. }, acked, .. },
                ..
            } => self.advance(*registration, epoch.0, acked.0),
            Reply::Deliver { registration, epoch, deliveries } => {
                let last = deliveries.last().map_or(0, |run| run.last_offset().0);
                self.advance(*registration, epoch.0, last);
            }
            _ => {}
        }
    }

    fn client(&mut self, known: KnownClient) {
        self.clients.retain(|other| other.name != known.name || other.registration != known.registration);
        push_recent(&mut self.clients, known);
    }

    fn advance(&mut self, registration: Id, epoch: u64, offset: u64) {
        if let Some(known) = self.clients.iter().find(|known| known.registration == registration) {
            self.client(KnownClient { epoch, offset: known.offset.max(offset), ..*known });
        }
    }

    fn sent(&mut self, producer: Id, sequence: u64) {
        self.producers.iter_mut().filter(|(id, _)| *id == producer).for_each(|(_, last)| *last = sequence);
    }

    /// Picks a known client, usually the latest, or sometimes one that may not exist.
    fn pick_client(&self, random: &mut SeededRng) -> KnownClient {
        let known = self.clients.last().filter(|_| random.random_bool(0.5)).or_else(|| self.clients.choose(random));
        let unknown = KnownClient { name: pick(random, &NAMES), registration: Id(7), epoch: 0, offset: 0 };
        known.copied().filter(|_| random.random_bool(0.85)).unwrap_or(unknown)
    }
}

/// Appends an item and keeps only the last eight.
fn push_recent<T>(all: &mut Vec<T>, one: T) {
    all.push(one);
    if all.len() > 8 {
        all.remove(0);
    }
}

fn pick(random: &mut SeededRng, of: &[&'static str]) -> &'static str {
    of.choose(random).copied().unwrap_or_default()
}

fn when_full(random: &mut SeededRng) -> WhenFull {
    if random.random() { WhenFull::Reject } else { WhenFull::Skip }
}

/// One client, queue or topic.
fn random_target(random: &mut SeededRng) -> Target<'static> {
    match random.random_range(0..3) {
        0 => Target::Client(pick(random, &NAMES)),
        1 => Target::Queue(pick(random, &QUEUES)),
        _ => Target::Topic(pick(random, &TOPICS)),
    }
}

fn random_options(random: &mut SeededRng) -> SendOptions {
    let mut some = |chance: f64| if random.random_bool(chance) { random.random_range(1..3000) } else { 0 };
    let (ttl_ms, delay_ms, receipt) = (some(0.3), some(0.3), some(0.5) > 0);
    // Up to a second in the past, or two in the future.
    let ahead_ms = Some(some(0.2)).filter(|millis| *millis > 0 && delay_ms == 0);
    SendOptions {
        receipt,
        ttl_ms,
        delay_ms,
        deliver_at: ahead_ms.map(|millis| restante_proto::Timestamp(runtime::unix_millis() + millis - 1000)),
        deadline: random.random_bool(0.1).then(|| restante_proto::Time(random.random_range(0..30_000))),
        priority: if random.random_bool(0.3) { random.random_range(1..=PRIORITY_MAX) } else { 0 },
        idempotency_key: (!receipt && random.random_bool(0.5)).then(|| random.random_range(1..=4)),
        mandatory: random.random_bool(0.2),
        ..SendOptions::default()
    }
}

/// Appends one random command or query to `frames`.
fn put_random_command(random: &mut SeededRng, observed: &mut Observed, server: &str, frames: &mut BytesMut) {
    let known @ KnownClient { name, registration, epoch, offset: reported } = observed.pick_client(random);
    // Sometimes reuse an earlier request id.
    let again = observed.requests.choose(random).copied().filter(|_| random.random_bool(0.15));
    let (request_id, name) =
        again.unwrap_or_else(|| (u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()), name));
    push_recent(&mut observed.requests, (request_id, name));
    let epoch = Epoch(epoch.saturating_sub(u64::from(random.random_bool(0.15))));
    let offset = |random: &mut SeededRng| Offset(random.random_range(0..=reported + 1));
    let at =
        observed.producers.len().saturating_sub(if random.random_bool(0.7) { 1 } else { random.random_range(1..=8) });
    let (producer, last) = observed.producers.get(at).copied().unwrap_or((Id(7), 0));
    let sequence = if random.random_bool(0.9) { last + 1 } else { random.random_range(0..=last + 3) };
    let confirmed = Sequence(random.random_range(0..=last));
    let key = random.random_bool(0.4).then(|| (MESSAGE_KEY.to_owned(), pick(random, &["x", "y"]).to_owned()));
    let content = encode_content(&key.into_iter().collect(), &vec![b'w'; random.random_range(0..300)]);
    let run;
    let mut sent = &[][..];
    let command = match random.random_range(0..if observed.uses_queues { 34 } else { 22 }) {
        0 | 1 => samples::register(request_id, name, server),
        2 if random.random_bool(0.4) => {
            samples::deregister(request_id, name, Some(registration).filter(|_| random.random_bool(0.5)))
        }
        3 if random.random_bool(0.3) => samples::open_producer(request_id, ANONYMOUS),
        2 | 3 => samples::open_producer(request_id, name),
        4 if random.random_bool(0.3) => Operation::CloseProducer { producer }.command(request_id),
        4..=6 if random.random_bool(0.5) => {
            // Starting early makes the run overlap earlier sends, whose contents differ.
            let first = sequence.saturating_sub(u64::from(random.random_bool(0.2)));
            let sizes = vec![content.len() as u32; random.random_range(1..=6)];
            run = content.repeat(sizes.len());
            sent = &run;
            observed.sent(producer, first + sizes.len() as u64 - 1);
            Command::SendBatch { producer, sequence: Sequence(first), confirmed, to: random_target(random), sizes }
        }
        4..=6 => {
            sent = &content;
            observed.sent(producer, sequence);
            Command::Send { producer, sequence: Sequence(sequence), confirmed, to: pick(random, &NAMES) }
        }
        7..=10 | 20 | 21 => {
            let (mut options, mut copies) = (random_options(random), 1);
            observed.sent(producer, sequence);
            let to = match random.random_range(0..6) {
                0 => Target::Clients((0..random.random_range(1..4)).map(|_| pick(random, &NAMES)).collect()),
                1 if observed.uses_queues => {
                    options = SendOptions { idempotency_key: options.idempotency_key, ..SendOptions::default() };
                    copies = random.random_range(0..3);
                    observed.queues.ack_and_send(random, known, copies, content.len() as u32)
                }
                _ => random_target(random),
            };
            run = content.repeat(copies);
            sent = &run;
            Command::SendWithOptions { producer, sequence: Sequence(sequence), confirmed, to, options }
        }
        11 | 12 => {
            let resumes = Some(registration).filter(|_| random.random_bool(0.4));
            let prefetch = random.random_range(1..20);
            Attach { resumes, ..Attach::inbox(request_id, name, server, prefetch) }.at(epoch)
        }
        13 => {
            let delivered = Some(offset(random).0).filter(|_| random.random_bool(0.5));
            Command::Detach { request_id, consumer: registration, epoch, delivered }
        }
        14 | 15 => {
            let (up_to, from) = (offset(random), offset(random));
            let from = Offset(from.0.max(up_to.0) + 2);
            let ranges = if random.random_bool(0.5) { vec![(from, Offset(from.0 + 1))] } else { Vec::new() };
            Command::Ack { registration, epoch, up_to, ranges, request_id: None, name: None }
        }
        16 => Command::CollectReceipts { producer, up_to: random.random_range(0..4) },
        17 if random.random_bool(0.3) => samples::delete_topic(request_id, pick(random, &TOPICS)),
        17 => samples::create_topic(request_id, pick(random, &TOPICS)),
        22..=25 if observed.may_consume => {
            return observed.queues.put_consumer_command(random, request_id, server, frames);
        }
        22..=31 => observed.queues.operation(random, request_id, known),
        32 | 33 => return observed.queues.put_query(random, request_id, frames),
        _ => match random.random_range(0..6) {
            0 | 1 => samples::subscribe(request_id, name, pick(random, &TOPICS), when_full(random)),
            2 => samples::unsubscribe(request_id, name, pick(random, &TOPICS)),
            3 => samples::subscribe(request_id, name, pick(random, &FILTERS), when_full(random)),
            4 => samples::unsubscribe(request_id, name, pick(random, &FILTERS)),
            _ => samples::set_inbox(
                request_id,
                name,
                InboxSettings {
                    overflow: if random.random_bool(0.5) { Overflow::Reject } else { Overflow::DropOldest },
                    retain_messages: random.random_range(0..5),
                    retain_ms: random.random_range(0..3) * 700,
                    max_bytes: random.random_bool(0.3).then(|| random.random_range(0..2000)),
                },
            ),
        },
    };
    command.put(frames, sent);
}
