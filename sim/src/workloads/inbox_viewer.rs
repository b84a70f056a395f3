//! Inbox viewer workload: watches an inbox without a consumer through server-sent events, as the console does. It
//! reconnects to random servers with the last event id, and sometimes re-registers the inbox.
//!
//! No message leaves this inbox, so the viewer must see consecutive offsets, starting at 1 for each registration. That
//! holds whatever happens to its requests, so it neither retries them nor keeps a journal.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::address;
use super::client::{IdleTracker, Profile, SERVICE_STAGES, fork_context, sleep_in_faults};
use super::http::{HttpClient, REQUEST_TIMEOUT, Response};
use super::sse::EventSource;
use crate::scenario::{ClientContext, Stage};

/// Appended to the client's name to form the viewed inbox's name.
const SUFFIX: &str = ".page";
/// Number of actions during the fault stage.
const STEP_COUNT: u32 = 30;
/// Minimum time that a server gets to close a temporary producer.
const MIN_CLOSE_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether `name` is an inbox of this workload.
pub(super) fn is_viewed_inbox(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(mut ctx: ClientContext, profile: Arc<Profile>, idle: Arc<IdleTracker>) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let http = HttpClient::new(fork_context(&mut ctx));
    let mut viewer = InboxViewer { http, name: format!("{}{SUFFIX}", profile.name), last_seen: None, events: None };
    viewer.register().await;
    for _ in 0..STEP_COUNT {
        let pause = Duration::from_millis(ctx.rng.random_range(0..400));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match ctx.rng.random_range(0..10) {
            0..4 => drop(viewer.write().await),
            4 => viewer.reregister().await,
            _ => viewer.watch().await?,
        }
    }
    viewer.events = None;
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&stages, healing, service).await;
        if service == Stage::Service {
            viewer.check_no_producer_leak().await?;
        }
        idle.mark_idle(service);
    }
    Ok(())
}

struct InboxViewer {
    http: HttpClient,
    /// Name of the viewed inbox.
    name: String,
    /// Registration and offset of the last message seen.
    last_seen: Option<(u64, u64)>,
    events: Option<EventSource>,
}

impl InboxViewer {
    async fn register(&mut self) {
        self.http.request("POST", "/v1/clients", Some(&json!({ "name": self.name })), REQUEST_TIMEOUT).await;
    }

    /// Replaces the inbox with a new registration of the same name.
    async fn reregister(&mut self) {
        self.http.request("DELETE", &format!("/v1/clients/{}", self.name), None, REQUEST_TIMEOUT).await;
        self.register().await;
    }

    /// Sends a small batch to the viewed inbox.
    async fn write(&mut self) -> Option<Response> {
        let message = json!({ "to": self.name, "payload": "something to look at" });
        let most = self.http.ctx.plan.mix.max_in_flight.min(3);
        let messages = vec![message; self.http.ctx.rng.random_range(1..=most) as usize];
        let body = json!({ "from": self.name, "messages": messages });
        let answer = self.http.request("POST", "/v1/messages/batch", Some(&body), REQUEST_TIMEOUT).await;
        if let Some((404, _)) = answer {
            self.register().await;
        }
        answer
    }

    /// Follows the event stream for a random duration.
    async fn watch(&mut self) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(self.http.ctx.rng.random_range(0..400));
        let Some(mut feed) = self.open().await else { return Ok(()) };
        loop {
            match runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await {
                // Time is up. The stream is either kept or reopened next time.
                Err(_) => break,
                Ok(Ok((event, _))) if event == "message" => self.take(feed.last_event_id.as_deref()).await?,
                Ok(Ok((event, _))) if event != "end" => {}
                Ok(Ok(_) | Err(_)) => return Ok(()),
            }
        }
        self.events = Some(feed).filter(|_| self.http.ctx.rng.random_bool(0.3));
        Ok(())
    }

    async fn open(&mut self) -> Option<EventSource> {
        if let Some(feed) = self.events.take() {
            return Some(feed);
        }
        let (server, connection, _) = self.http.connect().await?;
        let (host, target) = (address(&server), format!("/v1/clients/{}/inbox/events", self.name));
        let last = self.last_seen.map(|(registration, offset)| format!("{registration}:{offset}"));
        runtime::timeout(REQUEST_TIMEOUT, EventSource::open(&self.http.ctx, connection, &host, &target, last))
            .await
            .ok()?
            .ok()?
            .ok()
    }

    /// Checks that the message with this event id directly follows the previous one.
    async fn take(&mut self, id: Option<&str>) -> Result<(), String> {
        let id = id.unwrap_or_default();
        let parse = |text: &str| text.parse::<u64>().ok();
        let parsed = id.split_once(':').and_then(|(one, other)| Some((parse(one)?, parse(other)?)));
        let (registration, offset) = parsed.ok_or_else(|| format!("malformed event id {id:?}"))?;
        let before = self.last_seen.replace((registration, offset));
        let next = before.filter(|(known, _)| *known == registration).map_or(1, |(_, last)| last + 1);
        // A gap is allowed only if the registration has ended, since its messages can vanish mid-stream.
        if offset == next || self.registration().await != Some(registration) {
            return Ok(());
        }
        Err(format!("the event stream of {} sent {id}, expected offset {next}", self.name))
    }

    /// Looks up the inbox's current registration.
    async fn registration(&mut self) -> Option<u64> {
        let target = format!("/v1/clients/{}", self.name);
        let (_, answer) = self.http.request_with_retry("GET", &target, &Value::Null).await;
        answer["registration"].as_u64()
    }

    /// Checks that the server closes the producer that it opens for one request. Such a producer is internal, so this
    /// shows only in a delivery receipt, which enters the sender's inbox once the producer is closed.
    async fn check_no_producer_leak(&mut self) -> Result<(), String> {
        let body = json!({ "from": self.name, "to": self.name, "payload": "expires at once", "ttl_ms": 1 });
        let sent = self.http.request("POST", "/v1/messages?receipt=delivered", Some(&body), REQUEST_TIMEOUT).await;
        let Some((201, ack)) = sent else { return Ok(()) };
        let until = runtime::now() + Duration::from(self.http.ctx.plan.service_timeout).max(MIN_CLOSE_TIMEOUT);
        let mut cursor = String::new();
        while runtime::now() < until {
            let target = format!("/v1/clients/{}/inbox{cursor}", self.name);
            let (status, page) = self.http.request_with_retry("GET", &target, &Value::Null).await;
            let messages = page["messages"].as_array().map_or(&[][..], Vec::as_slice);
            // A late deregistration closes the producer too.
            if status != 200 || messages.iter().any(|message| message["receipt"]["producer"] == ack["producer"]) {
                return Ok(());
            }
            if let Some(last) = messages.last() {
                cursor = format!("?after={}&registration={}", last["offset"], page["registration"]);
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
        Err(format!("a producer of {} is still open after the request that opened it has finished", self.name))
    }
}
