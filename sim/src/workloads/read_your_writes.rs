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
use restante_client::{Client, Cursor, Error, InboxSettings};
use restante_proto::{ErrorCode, Id, Name, Offset};
use restante_runtime as runtime;
use restante_runtime::Connection;
use serde_json::{Value, json};

use super::address;
use super::client::{IdleTracker, Profile, SERVICE_STAGES, backoff_or_fail, fork_context, sleep_in_faults};
use super::http::{HttpClient, REQUEST_TIMEOUT, SINGLE_ATTEMPT_TIMEOUT, get, next_request_id};
use super::sse::EventSource;
use super::violation::{report_overdue, report_violation};
use super::websocket::{Incoming, WebSocket};
use crate::guarantee::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// Appended to the client's name to form the private inbox's name.
const SUFFIX: &str = ".direct";
/// Retention limit, large enough to retain every acked message.
const RETAINED_MESSAGES: u32 = 1000;
/// A TTL longer than any run.
const HOUR_MS: u64 = 3_600_000;
/// Number of hosts to try, since some are spares or have been removed.
const CONNECT_ATTEMPTS: u32 = 4;

/// Whether `name` is an inbox of this workload.
pub(super) fn is_private_inbox(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(
    mut ctx: ClientContext,
    client: Client,
    profile: Arc<Profile>,
    idle: Arc<IdleTracker>,
) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let name = Name::new(&format!("{}{SUFFIX}", profile.name)).map_err(|error| error.to_string())?;
    let http = HttpClient::new(fork_context(&mut ctx));
    let mut inbox =
        PrivateInbox { http, client, name, registration: 0, last_offset: 0, rejected_payloads: BTreeSet::new() };
    inbox.set_up().await?;
    for _ in 0..ctx.plan.mix.read_your_writes {
        let pause = Duration::from_millis(ctx.rng.random_range(0..500));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        inbox.send_and_ack().await;
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if service == Stage::Service {
            inbox.check_delayed_wakeup().await;
            inbox.check_rejected_sends_absent().await;
            inbox.check_observer_cannot_ack().await;
        }
        idle.mark_idle(service);
    }
    Ok(())
}

struct PrivateInbox {
    http: HttpClient,
    client: Client,
    name: Name,
    registration: u64,
    /// Offset of the last accepted send.
    last_offset: u64,
    /// Payloads of the sends for which the server reported that nothing was done.
    rejected_payloads: BTreeSet<String>,
}

impl PrivateInbox {
    /// Registers the inbox and enables retention. An earlier process of this client may already have done so.
    async fn set_up(&mut self) -> Result<(), String> {
        self.registration = loop {
            match self.client.register(&self.name).await {
                Ok(registration) => break registration.id.0,
                Err(Error::Rejected(ErrorCode::AlreadyRegistered { registration })) => break registration.0,
                Err(error) => backoff_or_fail("registering the private inbox", error).await?,
            }
        };
        let settings = InboxSettings { retain_messages: RETAINED_MESSAGES, ..InboxSettings::default() };
        while let Err(error) = self.client.set_inbox(&self.name, settings).await {
            backoff_or_fail("configuring the private inbox", error).await?;
        }
        Ok(())
    }

    /// Opens a separate connection to some server.
    async fn connect(&mut self) -> Option<(String, Connection)> {
        for _ in 0..CONNECT_ATTEMPTS {
            if let Some((server, connection, _)) = self.http.connect().await {
                return Some((server, connection));
            }
        }
        None
    }

    /// Sends a message with the given extra JSON fields. Returns the publish ack, if there is one.
    async fn send(&mut self, options: &[(&str, Value)]) -> Option<Value> {
        for _ in 0..CONNECT_ATTEMPTS {
            if self.http.ensure_connected().await {
                break;
            }
        }
        let text = format!("something {}", next_request_id(&self.http.ctx));
        let mut body = json!({ "from": self.name.as_str(), "to": self.name.as_str(), "payload": text });
        for (field, value) in options {
            body[*field] = value.clone();
        }
        // No retry, because it could create a second message.
        match self.http.request("POST", "/v1/messages", Some(&body), SINGLE_ATTEMPT_TIMEOUT).await {
            Some((201, publish_ack)) => Some(publish_ack),
            Some((429 | 503, _)) => {
                self.rejected_payloads.insert(text);
                None
            }
            _ => None,
        }
    }

    /// Sends a message. Half of the time it then acks it and checks that it is retained.
    async fn send_and_ack(&mut self) {
        let publish_ack = self.send(&[]).await;
        self.last_offset =
            publish_ack.and_then(|publish_ack| publish_ack["offset"].as_u64()).unwrap_or(self.last_offset);
        if self.last_offset == 0 || self.http.ctx.rng.random_bool(0.5) {
            return;
        }
        let body = json!({ "registration": self.registration, "epoch": 0, "up_to": self.last_offset });
        let target = format!("/v1/clients/{}/inbox/acks", self.name);
        let Some((200, _)) = self.http.request("POST", &target, Some(&body), REQUEST_TIMEOUT).await else { return };
        let cursor = Cursor { registration: Id(self.registration), after: Offset(self.last_offset - 1) };
        let is_retained = match self.client.retained(&self.name, Some(cursor), 1).await {
            Ok(page) => page.messages.first().is_some_and(|retained| retained.offset.0 == self.last_offset),
            Err(Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded)) => false,
            // Without a response there is nothing to check.
            Err(_) => true,
        };
        if !is_retained {
            let what = format!("an ack in {} was confirmed, but the message is not retained", self.name);
            report_violation(Guarantee::Honest, &what);
        }
    }

    /// Checks that a delayed message wakes both a long poll and an event stream on the same server. Neither a pending
    /// message with a much later expiry nor a concurrent peek may postpone the wakeup.
    async fn check_delayed_wakeup(&mut self) {
        let delay: u64 = self.http.ctx.rng.random_range(300..=900);
        let Some(before) = self.send(&[("ttl_ms", HOUR_MS.into())]).await else { return };
        let option = match self.http.ctx.rng.random() {
            true => ("delay_ms", delay.into()),
            false => ("deliver_at", restante_proto::Timestamp(runtime::unix_millis() + delay).to_string().into()),
        };
        if self.send(&[option]).await.is_none() {
            return;
        }
        let Some((server, connection)) = self.connect().await else { return };
        let (at, inbox) = (address(&server), format!("/v1/clients/{}/inbox", self.name));
        let cursor = format!("after={}&registration={}", before["offset"], self.registration);
        let target = format!("{inbox}?{cursor}&wait=60");
        let due = Duration::from_millis(delay);
        let timeout = due + Duration::from(self.http.ctx.plan.service_timeout);
        let (ctx, network) = (&self.http.ctx, &self.http.ctx.host.network);
        let peek = async {
            runtime::sleep(due / 2).await;
            let request = async { get(ctx, network.connect(&at).await?, &at, &inbox).await };
            // Only the side effects of the peek matter.
            drop(runtime::timeout(REQUEST_TIMEOUT, request).await);
        };
        let events = format!("{inbox}/events?{cursor}");
        let listening = async {
            if let Ok(mut feed) = EventSource::open(ctx, network.connect(&at).await?, &at, &events, None).await? {
                // Skip the initial event that describes the inbox.
                while feed.next().await?.0 == "inbox" {}
            }
            io::Result::Ok(())
        };
        let asking = runtime::timeout(timeout, get(ctx, connection, &at, &target));
        let (polled, streamed, ()) = join3(asking, runtime::timeout(timeout, listening), peek).await;
        // Any response counts. Only a timeout is a failure.
        if polled.is_err() || streamed.is_err() {
            let detail = format!("a delayed message that it is waiting for at {server}");
            report_overdue(&detail);
        }
    }

    /// Checks that no send reported as "nothing done" is in the inbox or among its retained messages.
    async fn check_rejected_sends_absent(&mut self) {
        if self.rejected_payloads.is_empty() {
            return;
        }
        let mut texts = Vec::new();
        let mut next = Some(None);
        while let Some(after) = next {
            let Ok(page) = self.client.retained(&self.name, after, 100).await else { return };
            texts.extend(page.messages.iter().map(|retained| String::from_utf8_lossy(&retained.payload).into_owned()));
            next = page.next.map(Some);
        }
        let mut after = 0;
        loop {
            let target = format!("/v1/clients/{}/inbox?after={after}&registration={}", self.name, self.registration);
            let Some((200, answer)) = self.http.request("GET", &target, None, REQUEST_TIMEOUT).await else { break };
            let messages = answer["messages"].as_array().map_or(&[][..], Vec::as_slice);
            texts.extend(messages.iter().filter_map(|message| message["payload"].as_str().map(str::to_owned)));
            let Some(last) = messages.last().and_then(|message| message["offset"].as_u64()) else { break };
            after = last;
        }
        if let Some(text) = texts.iter().find(|text| self.rejected_payloads.contains(*text)) {
            let what = format!("{} contains {text:?}, although its sender was told that nothing was done", self.name);
            report_violation(Guarantee::Honest, &what);
        }
    }

    /// Checks that a WebSocket that only observes the inbox cannot ack while an HTTP consumer is attached.
    async fn check_observer_cannot_ack(&mut self) {
        let inbox = format!("/v1/clients/{}/inbox", self.name);
        let consumer = json!({ "prefetch": 8, "request_id": next_request_id(&self.http.ctx) });
        let attached = self.http.request("POST", &format!("{inbox}/consumer"), Some(&consumer), REQUEST_TIMEOUT).await;
        let Some((200, _)) = attached else { return };
        let Some((server, connection)) = self.connect().await else { return };
        let attempt = try_ack(&self.http.ctx, connection, address(&server), format!("{inbox}/socket"));
        if let Ok(Ok(true)) = runtime::timeout(REQUEST_TIMEOUT, attempt).await {
            let what = format!("an observer's ack was accepted while {} has an HTTP consumer", self.name);
            report_violation(Guarantee::Exclusive, &what);
        }
    }
}

/// Opens an observing WebSocket and tries to ack the first message. Returns whether the ack was accepted.
async fn try_ack(ctx: &ClientContext, connection: Connection, host: String, target: String) -> io::Result<bool> {
    let Ok(mut socket) = WebSocket::open(ctx, connection, &host, &target).await? else { return Ok(false) };
    socket.send_json(&json!({ "type": "ack", "up_to": 1 })).map_err(io::Error::other)?;
    loop {
        match socket.receive().await? {
            Incoming::Text(frame) if frame["type"] == "acked" => return Ok(true),
            Incoming::Text(frame) if frame["type"] == "problem" => return Ok(false),
            Incoming::Text(_) | Incoming::Heartbeat => {}
            Incoming::Closed => return Ok(false),
        }
    }
}
