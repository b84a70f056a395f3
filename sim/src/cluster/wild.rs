//! Says whatever a client may say, in any order: half of it makes no sense.
//!
//! It does so under names of its own, to which nobody else sends and which nobody else reads. So no journal tells of it, and
//! servers are judged by each other: by their states, by what they are after a restart, and by what the model makes of every
//! entry ([`crate::oracle`]). That covers what an orderly client comes to in one run of a thousand.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use restante_proto::client::Reply;
use restante_proto::command::{Command, encode_content};
use restante_proto::sharing::{Enlistment, InboxSettings, Overflow, Target, Terms};
use restante_proto::{Epoch, Id, Number, Position, Refusal};
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::client::{Rest, SERVICES, branch, sleep_in_faults};
use super::http::Browser;
use super::line::Line;
use crate::random::Stream;
use crate::scenario::{ClientSeat, Stage};

/// Few names, so that what is said meets.
pub(super) const NAMES: [&str; 4] = ["wild1", "wild2", "wild3", "wild4"];
const CHANNELS: [&str; 3] = ["wild", "wild.a", "wild.b.c"];
const PATTERNS: [&str; 4] = ["wild.*", "wild.>", "*.a", "wild"];
/// How often it says something during the faults.
const TURNS: u32 = 120;
/// How long it listens after that, at most.
const LISTENS: Duration = Duration::from_millis(60);
const PATIENCE: Duration = Duration::from_millis(1500);

pub(super) async fn run(mut seat: ClientSeat, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    let browser = Browser::new(branch(&mut seat));
    let mut wild = Wild { seat, browser, line: None, heard: Heard::default() };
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
    // Closed, so that nothing comes of it any more.
    wild.line = None;
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        rest.at(service);
    }
    Ok(())
}

struct Wild {
    seat: ClientSeat,
    browser: Browser,
    line: Option<(String, Line)>,
    heard: Heard,
}

/// What it heard of, and may name: the latest ones last.
#[derive(Debug, Default)]
struct Heard {
    clients: Vec<Known>,
    /// Each with the last number that was used or told.
    streams: Vec<(Id, u64)>,
    /// Whole frames that were said: they may come again as they were, like everything whose answer was lost.
    said: Vec<Bytes>,
    /// What was asked, and about whom.
    asked: Vec<(u128, &'static str)>,
    /// How many changes the cluster says that there were of what a client gets.
    changes: u64,
}

/// A registration, how often its reader changed, and the highest position that was told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Known {
    name: &'static str,
    registration: Id,
    epoch: u64,
    position: u64,
}

impl Wild {
    /// Says one thing or several to a server, and listens for a moment.
    async fn talk(&mut self) {
        let (server, mut line) = match self.line.take() {
            Some(line) => line,
            None => {
                let Some(server) = self.seat.plan.servers.choose(&mut self.seat.random).cloned() else { return };
                match runtime::timeout(PATIENCE, Line::connect(&self.seat, &server)).await {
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
        if !matches!(runtime::timeout(PATIENCE, line.writer.send(&mut frames)).await, Ok(Ok(()))) {
            return;
        }
        let until = runtime::now() + LISTENS;
        while let Ok(reply) = runtime::timeout(until.saturating_duration_since(runtime::now()), line.next()).await {
            match reply {
                Ok(Reply::Move { .. } | Reply::Refused { nonce: None, .. }) | Err(_) => return,
                Ok(reply) => self.heard.take(&reply),
            }
        }
        if self.seat.random.random_bool(0.9) {
            self.line = Some((server, line));
        }
    }

    /// Asks by HTTP what a session cannot.
    ///
    /// # Errors
    /// An answer that cannot be.
    async fn browse(&mut self) -> Result<(), String> {
        let random = &mut self.seat.random;
        let Known { name, registration, epoch, position } = self.heard.somebody(random);
        let epoch = if random.random_bool(0.8) { epoch } else { random.random_range(0..=epoch + 1) };
        let mut up_to = || random.random_range(0..=position + 1);
        let (inbox, reader) = (format!("/v1/clients/{name}/inbox"), format!("{}:{epoch}", registration.0));
        let (method, target, body) = match up_to() % 5 {
            0 => ("POST", format!("{inbox}/reader"), json!({ "epoch": epoch, "window": 1 + up_to() })),
            1 => ("DELETE", format!("{inbox}/reader?reader={reader}&delivered={}", up_to()), Value::Null),
            2 => ("GET", inbox, Value::Null),
            _ => {
                let from = up_to();
                let body = json!({ "registration": registration.0, "epoch": epoch, "up_to": up_to(),
                    "ranges": [{ "from": from, "to": from + up_to() }] });
                ("POST", format!("{inbox}/acknowledgements"), body)
            }
        };
        let asked = Some(&body).filter(|body| !body.is_null());
        let Some((200, answer)) = self.browser.ask(method, &target, asked, PATIENCE).await else { return Ok(()) };
        let number = |field: &str| answer[field].as_u64();
        if let (Some(registration), Some(told)) = (number("registration"), number("epoch")) {
            if !body.is_null() && told != epoch + 1 {
                return Err(format!(
                    "{target} attached a reader at epoch {told}, which had asked for the one after {epoch}"
                ));
            }
            let position = number("acknowledged").unwrap_or(0);
            self.heard.client(Known { name, registration: Id(registration), epoch: told, position });
        }
        Ok(())
    }
}

impl Heard {
    fn take(&mut self, reply: &Reply) {
        match reply {
            Reply::Registered { nonce, registration } => {
                if let Some((_, name)) = self.asked.iter().find(|(asked, _)| asked == nonce) {
                    self.client(Known { name, registration: *registration, epoch: 0, position: 0 });
                }
            }
            Reply::StreamOpened { stream, .. } => {
                self.streams.retain(|(id, _)| id != stream);
                keep(&mut self.streams, (*stream, 0));
            }
            Reply::Receipts { stream, first, outcomes } => {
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
            Reply::Refused { refusal: Refusal::EnlistmentsMoved { current }, .. } => self.changes = *current,
            _ => {}
        }
    }

    fn client(&mut self, known: Known) {
        self.clients.retain(|other| other.name != known.name || other.registration != known.registration);
        keep(&mut self.clients, known);
    }

    fn is_at(&mut self, registration: Id, epoch: u64, position: u64) {
        if let Some(known) = self.clients.iter().find(|known| known.registration == registration) {
            self.client(Known { epoch, position: known.position.max(position), ..*known });
        }
    }

    fn sent(&mut self, stream: Id, number: u64) {
        self.streams.iter_mut().filter(|(id, _)| *id == stream).for_each(|(_, last)| *last = number);
    }

    /// One that it heard of, most of the time the latest, or a name that may be nobody's.
    fn somebody(&self, random: &mut Stream) -> Known {
        let known = self.clients.last().filter(|_| random.random_bool(0.5)).or_else(|| self.clients.choose(random));
        let nobody = Known { name: one(random, &NAMES), registration: Id(7), epoch: 0, position: 0 };
        known.copied().filter(|_| random.random_bool(0.85)).unwrap_or(nobody)
    }
}

/// The last few are worth naming.
fn keep<T>(all: &mut Vec<T>, one: T) {
    all.push(one);
    if all.len() > 8 {
        all.remove(0);
    }
}

fn one(random: &mut Stream, of: &[&'static str]) -> &'static str {
    of.choose(random).copied().unwrap_or_default()
}

/// Puts one command behind the others.
fn say(random: &mut Stream, heard: &mut Heard, server: &str, frames: &mut BytesMut) {
    let Known { name, registration, epoch, position: told } = heard.somebody(random);
    // What was asked before is asked again now and then.
    let again = heard.asked.choose(random).copied().filter(|_| random.random_bool(0.15));
    let (nonce, name) =
        again.unwrap_or_else(|| (u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()), name));
    keep(&mut heard.asked, (nonce, name));
    let epoch = Epoch(epoch.saturating_sub(u64::from(random.random_bool(0.15))));
    let position = |random: &mut Stream| Position(random.random_range(0..=told + 1));
    let at = heard.streams.len().saturating_sub(if random.random_bool(0.7) { 1 } else { random.random_range(1..=8) });
    let (stream, last) = heard.streams.get(at).copied().unwrap_or((Id(7), 0));
    let number = if random.random_bool(0.9) { last + 1 } else { random.random_range(0..=last + 3) };
    let confirmed = Number(random.random_range(0..=last));
    let content = encode_content(&Vec::new(), &vec![b'w'; random.random_range(0..300)]);
    let mut sent = &[][..];
    let command = match random.random_range(0..20) {
        0 | 1 => Command::Register { nonce, name, home: server },
        2 if random.random_bool(0.4) => {
            Command::Deregister { nonce, name, registration: Some(registration).filter(|_| random.random_bool(0.5)) }
        }
        2 | 3 => Command::OpenStream { nonce, name },
        4 if random.random_bool(0.3) => Command::CloseStream { nonce, stream },
        4..=6 => {
            sent = &content;
            heard.sent(stream, number);
            Command::Send { stream, number: Number(number), confirmed, to: one(random, &NAMES) }
        }
        7..=10 => {
            sent = &content;
            heard.sent(stream, number);
            let to = match random.random_range(0..3) {
                0 => Target::Client(one(random, &NAMES)),
                1 => Target::Clients((0..random.random_range(1..4)).map(|_| one(random, &NAMES)).collect()),
                _ => Target::Channel(one(random, &CHANNELS)),
            };
            let mut some = |chance: f64| if random.random_bool(chance) { random.random_range(1..3000) } else { 0 };
            let terms = Terms { expires_ms: some(0.3), delay_ms: some(0.3), receipt: some(0.5) > 0 };
            Command::Post { stream, number: Number(number), confirmed, to, terms }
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
            let from = Position(from.0.max(up_to.0) + 2);
            let ranges = if random.random_bool(0.5) { vec![(from, Position(from.0 + 1))] } else { Vec::new() };
            Command::Acknowledge { registration, epoch, up_to, ranges }
        }
        16 => Command::CollectReceipts { stream, up_to: random.random_range(0..4) },
        17 if random.random_bool(0.3) => Command::DeleteChannel { nonce, channel: one(random, &CHANNELS) },
        17 => Command::CreateChannel { nonce, channel: one(random, &CHANNELS) },
        _ => {
            let change = match random.random_range(0..6) {
                0 | 1 => Enlistment::Join(one(random, &CHANNELS)),
                2 => Enlistment::Leave(one(random, &CHANNELS)),
                3 => Enlistment::Subscribe(one(random, &PATTERNS)),
                4 => Enlistment::Unsubscribe(one(random, &PATTERNS)),
                _ => Enlistment::SetInbox(InboxSettings {
                    overflow: if random.random_bool(0.5) { Overflow::Refuse } else { Overflow::DropOldest },
                    keep_messages: random.random_range(0..5),
                    keep_ms: random.random_range(0..3) * 700,
                }),
            };
            Command::Enlist { nonce, name, expected: heard.changes, change }
        }
    };
    command.put(frames, sent);
}
