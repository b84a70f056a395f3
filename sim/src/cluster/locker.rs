//! An inbox that one program has for itself, and uses by whichever server answers: it puts something in at one, takes it out at another,
//! and looks back by a third. What it was told at one of them is so at all of them by then.
//!
//! Nobody else touches it, and no journal tells of it: the program judges what it sees, and says which promise is broken.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use rand::RngExt;
use restante_client::{Client, Error, InboxSettings};
use restante_proto::{Name, Position, Refusal};
use restante_runtime as runtime;
use restante_runtime::{Connection, Event};
use serde_json::{Value, json};

use super::address;
use super::client::{Me, Rest, SERVICES, again, branch, sleep_in_faults};
use super::feed::Feed;
use super::http::{Browser, ONCE, PATIENCE, get, nonce};
use super::web_socket::{Heard, WebSocket};
use crate::oracle::Promise;
use crate::scenario::{ClientSeat, Stage};

/// What follows a client's name in that of its locker.
const SUFFIX: &str = ".locker";
/// It keeps so many messages that were taken out: all of them.
const KEEPS: u32 = 1000;
/// Longer than any run, in milliseconds.
const HOUR: u64 = 3_600_000;
/// It tries so many servers: some of them may be none, or not yet.
const TRIES: u32 = 4;

/// Whether an inbox is such a one.
pub(super) fn is_one(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(mut seat: ClientSeat, client: Client, me: Arc<Me>, rest: Arc<Rest>) -> Result<(), String> {
    let stages = seat.stages.clone();
    let name = Name::new(&format!("{}{SUFFIX}", me.name)).map_err(|error| error.to_string())?;
    let browser = Browser::new(branch(&mut seat));
    let mut locker = Locker { browser, client, name, registration: 0, last: 0, undone: BTreeSet::new() };
    locker.set_up().await?;
    for _ in 0..seat.plan.mix.locker {
        let pause = Duration::from_millis(seat.random.random_range(0..500));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        locker.use_it().await;
    }
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        if service == Stage::Calm {
            locker.wait_for_what_is_due().await;
            locker.look_for_what_was_not_done().await;
            locker.listen_beside_the_reader().await;
        }
        rest.at(service);
    }
    Ok(())
}

struct Locker {
    browser: Browser,
    client: Client,
    name: Name,
    registration: u64,
    /// The position of what it put in last.
    last: u64,
    /// Texts that it was to send, and of which it was told that nothing was done.
    undone: BTreeSet<String>,
}

impl Locker {
    /// Registers it. An earlier life of this client may have done it.
    async fn set_up(&mut self) -> Result<(), String> {
        self.registration = loop {
            match self.client.register(&self.name).await {
                Ok(registration) => break registration.id.0,
                Err(Error::Refused(Refusal::AlreadyRegistered { registration })) => break registration.0,
                Err(error) => again("registering a locker", error).await?,
            }
        };
        let settings = InboxSettings { keep_messages: KEEPS, ..InboxSettings::default() };
        while let Err(error) = self.client.set_inbox(&self.name, settings).await {
            again("setting up a locker", error).await?;
        }
        Ok(())
    }

    /// A connection of its own.
    async fn connect(&mut self) -> Option<(String, Connection)> {
        for _ in 0..TRIES {
            if let Some((server, connection, _)) = self.browser.connect().await {
                return Some((server, connection));
            }
        }
        None
    }

    /// Puts something in, on these terms. The receipt, if there is one.
    async fn put_in(&mut self, terms: &[(&str, u64)]) -> Option<Value> {
        for _ in 0..TRIES {
            if self.browser.is_connected().await {
                break;
            }
        }
        let text = format!("something {}", nonce(&self.browser.seat));
        let mut body = json!({ "from": self.name.as_str(), "to": self.name.as_str(), "text": text });
        for (field, millis) in terms {
            body[*field] = (*millis).into();
        }
        // It is asked once: asked again, it would be another message.
        match self.browser.ask("POST", "/v1/messages", Some(&body), ONCE).await {
            Some((201, receipt)) => Some(receipt),
            Some((429 | 503, _)) => {
                self.undone.insert(text);
                None
            }
            _ => None,
        }
    }

    /// Puts something in, and in half of the cases takes it out and looks back at once.
    async fn use_it(&mut self) {
        let receipt = self.put_in(&[]).await;
        self.last = receipt.and_then(|receipt| receipt["position"].as_u64()).unwrap_or(self.last);
        if self.last == 0 || self.browser.seat.random.random_bool(0.5) {
            return;
        }
        let body = json!({ "registration": self.registration, "epoch": 0, "up_to": self.last });
        let target = format!("/v1/clients/{}/inbox/acknowledgements", self.name);
        let Some((200, _)) = self.browser.ask("POST", &target, Some(&body), PATIENCE).await else { return };
        let is_kept = match self.client.history(&self.name, Position(self.last), 1).await {
            Ok(page) => page.messages.first().is_some_and(|kept| kept.position.0 == self.last),
            Err(Error::Refused(Refusal::NotRegistered)) => false,
            // It was told nothing.
            Err(_) => true,
        };
        if !is_kept {
            let what = format!("{} was told that something is taken out, and its history lacks it", self.name);
            broken(Promise::Honest, &what);
        }
    }

    /// Waits for what is for later, by a question and by a feed at the same server: both have to hear of it. Meanwhile something waits that
    /// expires much later, and somebody looks in there and leaves again: neither is a reason to hear of it any later.
    async fn wait_for_what_is_due(&mut self) {
        let delay = self.browser.seat.random.random_range(300..=900);
        let Some(before) = self.put_in(&[("expires_after_ms", HOUR)]).await else { return };
        if self.put_in(&[("deliver_after_ms", delay)]).await.is_none() {
            return;
        }
        let Some((server, connection)) = self.connect().await else { return };
        let (at, inbox) = (address(&server), format!("/v1/clients/{}/inbox", self.name));
        let target = format!("{inbox}?after={}&wait=60", before["position"]);
        let due = Duration::from_millis(delay);
        let patience = due + Duration::from(self.browser.seat.plan.service);
        let network = self.browser.seat.host.network.clone();
        let passing = async {
            runtime::sleep(due / 2).await;
            let looking = async { get(network.connect(&at).await?, &at, &inbox).await };
            // What it sees makes no difference.
            drop(runtime::timeout(PATIENCE, looking).await);
        };
        let events = format!("{inbox}/events?after={}", before["position"]);
        let listening = async {
            if let Ok(mut feed) = Feed::open(network.connect(&at).await?, &at, &events, None).await? {
                // It begins with what there is to say of the inbox.
                while feed.next().await?.0 == "inbox" {}
            }
            io::Result::Ok(())
        };
        let asking = runtime::timeout(patience, get(connection, &at, &target));
        let (heard, told, ()) = join3(asking, runtime::timeout(patience, listening), passing).await;
        // Whatever the server says is an answer.
        if heard.is_err() || told.is_err() {
            let detail = format!("what has come into its inbox, for which it waits at {server}");
            runtime::observe(|| Event { kind: "overdue", who: None, detail });
        }
    }

    /// What it was told was not done is not to be found.
    async fn look_for_what_was_not_done(&mut self) {
        if self.undone.is_empty() {
            return;
        }
        let mut texts = Vec::new();
        let mut next = Some(Position(1));
        while let Some(from) = next {
            let Ok(page) = self.client.history(&self.name, from, 100).await else { return };
            texts.extend(page.messages.iter().map(|kept| String::from_utf8_lossy(&kept.body).into_owned()));
            next = page.next;
        }
        let mut after = 0;
        loop {
            let target = format!("/v1/clients/{}/inbox?after={after}", self.name);
            let Some((200, answer)) = self.browser.ask("GET", &target, None, PATIENCE).await else { break };
            let messages = answer["messages"].as_array().map_or(&[][..], Vec::as_slice);
            texts.extend(messages.iter().filter_map(|message| message["text"].as_str().map(str::to_owned)));
            let Some(last) = messages.last().and_then(|message| message["position"].as_u64()) else { break };
            after = last;
        }
        if let Some(text) = texts.iter().find(|text| self.undone.contains(*text)) {
            let what = format!("{} holds {text:?}, and its sender was told that nothing was done", self.name);
            broken(Promise::Honest, &what);
        }
    }

    /// Reads by HTTP, and listens over a WebSocket besides: whoever only listens takes nothing from the reader.
    async fn listen_beside_the_reader(&mut self) {
        let inbox = format!("/v1/clients/{}/inbox", self.name);
        let reader = json!({ "window": 8, "nonce": nonce(&self.browser.seat) });
        let attached = self.browser.ask("POST", &format!("{inbox}/reader"), Some(&reader), PATIENCE).await;
        let Some((200, _)) = attached else { return };
        let Some((server, connection)) = self.connect().await else { return };
        let acknowledges = acknowledges(connection, address(&server), format!("{inbox}/socket"));
        if let Ok(Ok(true)) = runtime::timeout(PATIENCE, acknowledges).await {
            let what = format!("{} is read by HTTP, and somebody else was told that he has acknowledged", self.name);
            broken(Promise::OneReader, &what);
        }
    }
}

/// Listens, and asks to acknowledge the first message. Whether that counted.
async fn acknowledges(connection: Connection, host: String, target: String) -> io::Result<bool> {
    let Ok(mut socket) = WebSocket::open(connection, &host, &target).await? else { return Ok(false) };
    socket.say(&json!({ "type": "acknowledge", "up_to": 1 })).map_err(io::Error::other)?;
    loop {
        match socket.hear().await? {
            Heard::Said(said) if said["type"] == "acknowledged" => return Ok(true),
            Heard::Said(said) if said["type"] == "problem" => return Ok(false),
            Heard::Said(_) | Heard::Pulse => {}
            Heard::Closed => return Ok(false),
        }
    }
}

/// A promise is broken, and no journal shows it.
pub(super) fn broken(promise: Promise, what: &str) {
    runtime::observe(|| Event { kind: "broken", who: None, detail: format!("{promise}: {what}") });
}
