//! Protocol fuzzer: sends well-formed client commands in random order, about half of them invalid for the current
//! state.
//!
//! It uses its own names and keeps no journal. Servers are checked against each other, against their state after a
//! restart, and against the reference model (see [`crate::oracle`]). This covers cases that a well-behaved client
//! reaches in one run out of a thousand.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use restante_proto::client::Reply;
use restante_proto::command::{Command, encode_content};
use restante_proto::sharing::{InboxSettings, Overflow, SendOptions, SubscriptionChange, Target};
use restante_proto::{Epoch, ErrorCode, Id, Offset, Sequence};
use restante_runtime as runtime;
use serde_json::{EffectiveValue, json};

use super::client::{Rest, SERVICES, branch, sleep_in_faults};
use super::http::Browser;
use super::line::Line;
use crate::random::SeededRng;
use crate::scenario::{ClientContext, Stage};

/// Only a few names, so that commands interact.
pub(super) const NAMES: [&str; 4] = ["wild1", "wild2", "wild3", "wild4"];
const TOPICS: [&str; 3] = ["wild", "wild.a", "wild.b.c"];
const FILTERS: [&str; 4] = ["wild.*", "wild.>", "*.a", "wild"];
/// Number of actions during the fault stage.
const TURNS: u32 = 120;
/// How long to read replies after each action.
const LISTENS: Duration = Duration::from_millis(60);
const TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) async fn run(mut seat: ClientContext, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    let browser = Browser::new(branch(&mut seat));
    let mut wild = ArbitraryReply { seat, browser, line: None, heard: LeaderContact::default() };
    for _ in 0..TURNS {
        let pause = Duration::from_millis(wild.seat.random.random_range(0..100));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match wild.seat.random.random_range(0..5) {
            0 => wild.browse().await?,
            _ => wild.talk().await,
        }
    }
    // Close the connection so that it causes no further log entries.
    wild.line = None;
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        rest.at(service);
    }
    Ok(())
}

struct ArbitraryReply {
    seat: ClientContext,
    browser: Browser,
    line: Option<(String, Line)>,
    heard: LeaderContact,
}

/// Recently seen ids that later commands can refer to, newest last.
#[derive(Debug, Default)]
struct LeaderContact {
    clients: Vec<State>,
    /// Producer ids, each with the last sequence that was sent or reported.
    streams: Vec<(Id, u64)>,
    /// Frames already sent. They are sometimes resent unchanged, like a retry after a lost response.
    said: Vec<Bytes>,
    /// Request ids, each with the client name it was used for.
    asked: Vec<(u128, &'static str)>,
    /// The client update counter that the cluster reported last.
    changes: u64,
}

/// A registration with its consumer epoch and the highest offset seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct State {
    name: &'static str,
    registration: Id,
    epoch: u64,
    position: u64,
}

impl ArbitraryReply {
    /// Sends up to four commands to a server and briefly reads the replies.
    async fn talk(&mut self) {
        let (server, mut line) = match self.line.take() {
            Some(line) => line,
            None => {
                let Some(server) = self.seat.plan.servers.choose(&mut self.seat.random).cloned() else { return };
                match runtime::timeout(TIMEOUT, Line::connect(&self.seat, &server)).await {
                    Ok(Ok(line)) => (server, line),
                    Ok(Err(_)) | Err(_) => return,
                }
            }
        };
        let mut frames = BytesMut::new();
        for _ in 0..self.seat.random.random_range(1..=4) {
            let random = &mut self.seat.random;
            if let Some(again) = self.heard.said.choose(random).filter(|_| random.random_bool(0.15)) {
                frames.extend_from_slice(again);
                continue;
            }
            let before = frames.len();
            say(random, &mut self.heard, &server, &mut frames);
            keep(&mut self.heard.said, Bytes::copy_from_slice(&frames[before..]));
        }
        if !matches!(runtime::timeout(TIMEOUT, line.writer.send(&mut frames)).await, Ok(Ok(()))) {
            return;
        }
        let until = runtime::now() + LISTENS;
        while let Ok(reply) = runtime::timeout(until.saturating_duration_since(runtime::now()), line.next()).await {
            match reply {
                Ok(Reply::Redirect { .. } | Reply::Rejected { nonce: None, .. }) | Err(_) => return,
                Ok(reply) => self.heard.take(&reply),
            }
        }
        if self.seat.random.random_bool(0.9) {
            self.line = Some((server, line));
        }
    }

    /// Sends a random sessionless consumer request over HTTP.
    ///
    /// # Errors
    /// Fails if an attach returns the wrong epoch.
    async fn browse(&mut self) -> Result<(), String> {
        let random = &mut self.seat.random;
        let State { name, registration, epoch, position } = self.heard.somebody(random);
        let epoch = if random.random_bool(0.8) { epoch } else { random.random_range(0..=epoch + 1) };
        let mut up_to = || random.random_range(0..=position + 1);
        let (inbox, reader) = (format!("/v1/clients/{name}/inbox"), format!("{}:{epoch}", registration.0));
        let (method, target, body) = match up_to() % 5 {
            0 => ("POST", format!("{inbox}/consumer"), json!({ "epoch": epoch, "prefetch": 1 + up_to() })),
            1 => ("DELETE", format!("{inbox}/consumer?consumer={reader}&delivered={}", up_to()), EffectiveValue::Null),
            2 => ("GET", inbox, EffectiveValue::Null),
            _ => {
                let from = up_to();
                let body = json!({ "registration": registration.0, "epoch": epoch, "up_to": up_to(),
                    "ranges": [{ "from": from, "to": from + up_to() }] });
                ("POST", format!("{inbox}/acks"), body)
            }
        };
        let asked = Some(&body).filter(|body| !body.is_null());
        let Some((200, answer)) = self.browser.ask(method, &target, asked, TIMEOUT).await else { return Ok(()) };
        let number = |field: &str| answer[field].as_u64();
        if let (Some(registration), Some(told)) = (number("registration"), number("epoch")) {
            if !body.is_null() && told != epoch + 1 {
                return Err(format!("{target} attached at epoch {told}, expected the epoch after {epoch}"));
            }
            let position = number("acked").unwrap_or(0);
            self.heard.client(State { name, registration: Id(registration), epoch: told, position });
        }
        Ok(())
    }
}

impl LeaderContact {
    fn take(&mut self, reply: &Reply) {
        match reply {
            Reply::Registered { nonce, registration } => {
                if let Some((_, name)) = self.asked.iter().find(|(asked, _)| asked == nonce) {
                    self.client(State { name, registration: *registration, epoch: 0, position: 0 });
                }
            }
            Reply::ProducerOpened { stream, .. } => {
                self.streams.retain(|(id, _)| id != stream);
                keep(&mut self.streams, (*stream, 0));
            }
            Reply::PendingAcks { stream, first, outcomes } => {
                if let Some((_, last)) = self.streams.iter_mut().find(|(id, _)| id == stream) {
                    *last = first.0 + outcomes.len() as u64 - 1;
                }
            }
            Reply::Attached { registration, epoch, acknowledged, .. } => {
                self.is_at(*registration, epoch.0, acknowledged.0)
            }
            Reply::Deliver { registration, epoch, deliveries } => {
                let last = deliveries.last().map_or(0, |delivery| delivery.position.0);
                self.is_at(*registration, epoch.0, last);
            }
            Reply::Rejected { refusal: ErrorCode::RevisionMismatch { current }, .. } => self.changes = *current,
            _ => {}
        }
    }

    fn client(&mut self, known: State) {
        self.clients.retain(|other| other.name != known.name || other.registration != known.registration);
        keep(&mut self.clients, known);
    }

    fn is_at(&mut self, registration: Id, epoch: u64, position: u64) {
        if let Some(known) = self.clients.iter().find(|known| known.registration == registration) {
            self.client(State { epoch, position: known.position.max(position), ..*known });
        }
    }

    fn sent(&mut self, stream: Id, number: u64) {
        self.streams.iter_mut().filter(|(id, _)| *id == stream).for_each(|(_, last)| *last = number);
    }

    /// Picks a known client, usually the latest, or sometimes one that may not exist.
    fn somebody(&self, random: &mut SeededRng) -> State {
        let known = self.clients.last().filter(|_| random.random_bool(0.5)).or_else(|| self.clients.choose(random));
        let nobody = State { name: one(random, &NAMES), registration: Id(7), epoch: 0, position: 0 };
        known.copied().filter(|_| random.random_bool(0.85)).unwrap_or(nobody)
    }
}

/// Appends an item and keeps only the last eight.
fn keep<T>(all: &mut Vec<T>, one: T) {
    all.push(one);
    if all.len() > 8 {
        all.remove(0);
    }
}

fn one(random: &mut SeededRng, of: &[&'static str]) -> &'static str {
    of.choose(random).copied().unwrap_or_default()
}

/// Appends one random command to `frames`.
fn say(random: &mut SeededRng, heard: &mut LeaderContact, server: &str, frames: &mut BytesMut) {
    let State { name, registration, epoch, position: told } = heard.somebody(random);
    // Sometimes reuse an earlier request id.
    let again = heard.asked.choose(random).copied().filter(|_| random.random_bool(0.15));
    let (nonce, name) =
        again.unwrap_or_else(|| (u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()), name));
    keep(&mut heard.asked, (nonce, name));
    let epoch = Epoch(epoch.saturating_sub(u64::from(random.random_bool(0.15))));
    let position = |random: &mut SeededRng| Offset(random.random_range(0..=told + 1));
    let at = heard.streams.len().saturating_sub(if random.random_bool(0.7) { 1 } else { random.random_range(1..=8) });
    let (stream, last) = heard.streams.get(at).copied().unwrap_or((Id(7), 0));
    let number = if random.random_bool(0.9) { last + 1 } else { random.random_range(0..=last + 3) };
    let confirmed = Sequence(random.random_range(0..=last));
    let content = encode_content(&Vec::new(), &vec![b'w'; random.random_range(0..300)]);
    let mut sent = &[][..];
    let command = match random.random_range(0..20) {
        0 | 1 => Command::Register { nonce, name, home: server },
        2 if random.random_bool(0.4) => {
            Command::Deregister { nonce, name, registration: Some(registration).filter(|_| random.random_bool(0.5)) }
        }
        2 | 3 => Command::OpenProducer { nonce, name },
        4 if random.random_bool(0.3) => Command::CloseProducer { nonce, stream },
        4..=6 => {
            sent = &content;
            heard.sent(stream, number);
            Command::Send { stream, number: Sequence(number), confirmed, to: one(random, &NAMES) }
        }
        7..=10 => {
            sent = &content;
            heard.sent(stream, number);
            let to = match random.random_range(0..3) {
                0 => Target::Client(one(random, &NAMES)),
                1 => Target::Clients((0..random.random_range(1..4)).map(|_| one(random, &NAMES)).collect()),
                _ => Target::Topic(one(random, &TOPICS)),
            };
            let mut some = |chance: f64| if random.random_bool(chance) { random.random_range(1..3000) } else { 0 };
            let terms = SendOptions { expires_ms: some(0.3), delay_ms: some(0.3), receipt: some(0.5) > 0 };
            Command::Publication { stream, number: Sequence(number), confirmed, to, terms }
        }
        11 | 12 => {
            let resumes = Some(registration).filter(|_| random.random_bool(0.4));
            let window = random.random_range(1..20);
            Command::Attach { nonce, name, home: server, expected: epoch, resumes, window }
        }
        13 => {
            let delivered = Some(position(random)).filter(|_| random.random_bool(0.5));
            Command::Detach { nonce, registration, epoch, delivered }
        }
        14 | 15 => {
            let (up_to, from) = (position(random), position(random));
            let from = Offset(from.0.max(up_to.0) + 2);
            let ranges = if random.random_bool(0.5) { vec![(from, Offset(from.0 + 1))] } else { Vec::new() };
            Command::Ack { registration, epoch, up_to, ranges }
        }
        16 => Command::CollectReceipts { stream, up_to: random.random_range(0..4) },
        17 if random.random_bool(0.3) => Command::DeleteTopic { nonce, channel: one(random, &TOPICS) },
        17 => Command::CreateTopic { nonce, channel: one(random, &TOPICS) },
        _ => {
            let change = match random.random_range(0..6) {
                0 | 1 => SubscriptionChange::Subscribe(one(random, &TOPICS)),
                2 => SubscriptionChange::Unsubscribe(one(random, &TOPICS)),
                3 => SubscriptionChange::SubscribeFilter(one(random, &FILTERS)),
                4 => SubscriptionChange::UnsubscribeFilter(one(random, &FILTERS)),
                _ => SubscriptionChange::SetInbox(InboxSettings {
                    overflow: if random.random_bool(0.5) { Overflow::Reject } else { Overflow::DropOldest },
                    keep_messages: random.random_range(0..5),
                    keep_ms: random.random_range(0..3) * 700,
                }),
            };
            Command::UpdateClient { nonce, name, expected: heard.changes, change }
        }
    };
    command.put(frames, sent);
}
