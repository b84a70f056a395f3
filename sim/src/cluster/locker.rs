//! Read-your-writes workload. One task owns a private inbox and sends, acks and reads retained messages on different
//! servers. Whatever one server confirmed must be visible on all others.
//!
//! The workload keeps no journal. It checks its own observations and reports violations directly.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use rand::RngExt;
use restante_client::{Client, Error, InboxSettings};
use restante_proto::{ErrorCode, Name, Offset};
use restante_runtime as runtime;
use restante_runtime::{Connection, Event};
use serde_json::{EffectiveValue, json};

use super::address;
use super::client::{LocalServer, Rest, SERVICES, again, branch, sleep_in_faults};
use super::feed::Feed;
use super::http::{Browser, ONCE, TIMEOUT, get, nonce};
use super::web_socket::{LeaderContact, WebSocket};
use crate::oracle::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// Appended to the client's name to form the private inbox's name.
const SUFFIX: &str = ".direct";
/// Retention limit, large enough to retain every acked message.
const KEEPS: u32 = 1000;
/// A TTL longer than any run.
const HOUR: u64 = 3_600_000;
/// Number of hosts to try, since some are spares or have been removed.
const MAX_SEEDS_PER_PLAN: u32 = 4;

/// Whether `name` is an inbox of this workload.
pub(super) fn is_one(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(
    mut seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    rest: Arc<Rest>,
) -> Result<(), String> {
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
        if service == Stage::Service {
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
    /// Offset of the last accepted send.
    last: u64,
    /// Payloads of the sends for which the server reported that nothing was done.
    undone: BTreeSet<String>,
}

impl Locker {
    /// Registers the inbox and enables retention. An earlier process of this client may already have done so.
    async fn set_up(&mut self) -> Result<(), String> {
        self.registration = loop {
            match self.client.register(&self.name).await {
                Ok(registration) => break registration.id.0,
                Err(Error::Rejected(ErrorCode::AlreadyRegistered { registration })) => break registration.0,
                Err(error) => again("registering the private inbox", error).await?,
            }
        };
        let settings = InboxSettings { keep_messages: KEEPS, ..InboxSettings::default() };
        while let Err(error) = self.client.set_inbox(&self.name, settings).await {
            again("configuring the private inbox", error).await?;
        }
        Ok(())
    }

    /// Opens a separate connection to some server.
    async fn connect(&mut self) -> Option<(String, Connection)> {
        for _ in 0..MAX_SEEDS_PER_PLAN {
            if let Some((server, connection, _)) = self.browser.connect().await {
                return Some((server, connection));
            }
        }
        None
    }

    /// Sends a message with the given extra JSON fields. Returns the publish ack, if there is one.
    async fn put_in(&mut self, terms: &[(&str, u64)]) -> Option<EffectiveValue> {
        for _ in 0..MAX_SEEDS_PER_PLAN {
            if self.browser.is_connected().await {
                break;
            }
        }
        let text = format!("something {}", nonce(&self.browser.seat));
        let mut body = json!({ "from": self.name.as_str(), "to": self.name.as_str(), "payload": text });
        for (field, millis) in terms {
            body[*field] = (*millis).into();
        }
        // No retry, because it could create a second message.
        match self.browser.ask("POST", "/v1/messages", Some(&body), ONCE).await {
            Some((201, receipt)) => Some(receipt),
            Some((429 | 503, _)) => {
                self.undone.insert(text);
                None
            }
            _ => None,
        }
    }

    /// Sends a message. Half of the time it then acks it and checks that it is retained.
    async fn use_it(&mut self) {
        let receipt = self.put_in(&[]).await;
        self.last = receipt.and_then(|receipt| receipt["offset"].as_u64()).unwrap_or(self.last);
        if self.last == 0 || self.browser.seat.random.random_bool(0.5) {
            return;
        }
        let body = json!({ "registration": self.registration, "epoch": 0, "up_to": self.last });
        let target = format!("/v1/clients/{}/inbox/acks", self.name);
        let Some((200, _)) = self.browser.ask("POST", &target, Some(&body), TIMEOUT).await else { return };
        let is_kept = match self.client.history(&self.name, Offset(self.last), 1).await {
            Ok(page) => page.messages.first().is_some_and(|kept| kept.position.0 == self.last),
            Err(Error::Rejected(ErrorCode::NotRegistered)) => false,
            // Without a response there is nothing to check.
            Err(_) => true,
        };
        if !is_kept {
            let what = format!("an ack in {} was confirmed, but the message is not retained", self.name);
            broken(Guarantee::Honest, &what);
        }
    }

    /// Checks that a delayed message wakes both a long poll and an event stream on the same server. Neither a pending
    /// message with a much later expiry nor a concurrent peek may postpone the wakeup.
    async fn wait_for_what_is_due(&mut self) {
        let delay = self.browser.seat.random.random_range(300..=900);
        let Some(before) = self.put_in(&[("ttl_ms", HOUR)]).await else { return };
        if self.put_in(&[("delay_ms", delay)]).await.is_none() {
            return;
        }
        let Some((server, connection)) = self.connect().await else { return };
        let (at, inbox) = (address(&server), format!("/v1/clients/{}/inbox", self.name));
        let target = format!("{inbox}?after={}&wait=60", before["offset"]);
        let due = Duration::from_millis(delay);
        let patience = due + Duration::from(self.browser.seat.plan.service);
        let network = self.browser.seat.host.network.clone();
        let passing = async {
            runtime::sleep(due / 2).await;
            let looking = async { get(network.connect(&at).await?, &at, &inbox).await };
            // Only the side effects of the peek matter.
            drop(runtime::timeout(TIMEOUT, looking).await);
        };
        let events = format!("{inbox}/events?after={}", before["offset"]);
        let listening = async {
            if let Ok(mut feed) = Feed::open(network.connect(&at).await?, &at, &events, None).await? {
                // Skip the initial event that describes the inbox.
                while feed.next().await?.0 == "inbox" {}
            }
            io::Result::Ok(())
        };
        let asking = runtime::timeout(patience, get(connection, &at, &target));
        let (heard, told, ()) = join3(asking, runtime::timeout(patience, listening), passing).await;
        // Any response counts. Only a timeout is a failure.
        if heard.is_err() || told.is_err() {
            let detail = format!("a delayed message that it is waiting for at {server}");
            runtime::observe(|| Event { kind: "overdue", who: None, detail });
        }
    }

    /// Checks that no send reported as "nothing done" is in the inbox or among its retained messages.
    async fn look_for_what_was_not_done(&mut self) {
        if self.undone.is_empty() {
            return;
        }
        let mut texts = Vec::new();
        let mut next = Some(Offset(1));
        while let Some(from) = next {
            let Ok(page) = self.client.history(&self.name, from, 100).await else { return };
            texts.extend(page.messages.iter().map(|kept| String::from_utf8_lossy(&kept.body).into_owned()));
            next = page.next;
        }
        let mut after = 0;
        loop {
            let target = format!("/v1/clients/{}/inbox?after={after}", self.name);
            let Some((200, answer)) = self.browser.ask("GET", &target, None, TIMEOUT).await else { break };
            let messages = answer["messages"].as_array().map_or(&[][..], Vec::as_slice);
            texts.extend(messages.iter().filter_map(|message| message["payload"].as_str().map(str::to_owned)));
            let Some(last) = messages.last().and_then(|message| message["offset"].as_u64()) else { break };
            after = last;
        }
        if let Some(text) = texts.iter().find(|text| self.undone.contains(*text)) {
            let what = format!("{} contains {text:?}, although its sender was told that nothing was done", self.name);
            broken(Guarantee::Honest, &what);
        }
    }

    /// Checks that a WebSocket that only observes the inbox cannot ack while an HTTP consumer is attached.
    async fn listen_beside_the_reader(&mut self) {
        let inbox = format!("/v1/clients/{}/inbox", self.name);
        let reader = json!({ "prefetch": 8, "request_id": nonce(&self.browser.seat) });
        let attached = self.browser.ask("POST", &format!("{inbox}/consumer"), Some(&reader), TIMEOUT).await;
        let Some((200, _)) = attached else { return };
        let Some((server, connection)) = self.connect().await else { return };
        let acknowledges = acknowledges(connection, address(&server), format!("{inbox}/socket"));
        if let Ok(Ok(true)) = runtime::timeout(TIMEOUT, acknowledges).await {
            let what = format!("an observer's ack was accepted while {} has an HTTP consumer", self.name);
            broken(Guarantee::Exclusive, &what);
        }
    }
}

/// Opens an observing WebSocket and tries to ack the first message. Returns whether the ack was accepted.
async fn acknowledges(connection: Connection, host: String, target: String) -> io::Result<bool> {
    let Ok(mut socket) = WebSocket::open(connection, &host, &target).await? else { return Ok(false) };
    socket.say(&json!({ "type": "ack", "up_to": 1 })).map_err(io::Error::other)?;
    loop {
        match socket.hear().await? {
            LeaderContact::FrameSummary(said) if said["type"] == "acked" => return Ok(true),
            LeaderContact::FrameSummary(said) if said["type"] == "problem" => return Ok(false),
            LeaderContact::FrameSummary(_) | LeaderContact::Pulse => {}
            LeaderContact::Closed => return Ok(false),
        }
    }
}

/// Reports a violation that a workload detected itself.
pub(super) fn broken(promise: Guarantee, what: &str) {
    runtime::observe(|| Event { kind: "broken", who: None, detail: format!("{promise}: {what}") });
}
