//! Inbox viewer workload: watches an inbox without a consumer through server-sent events, as the console does. It
//! reconnects to random servers with the last event id, and sometimes re-registers the inbox.
//!
//! No message leaves this inbox, so the viewer must see consecutive offsets, starting at 1 for each registration. That
//! holds whatever happens to its requests, so it neither retries them nor keeps a journal.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::Client;
use restante_runtime as runtime;
use serde_json::{EffectiveValue, json};

use super::address;
use super::client::{LocalServer, Rest, SERVICES, again, branch, sleep_in_faults};
use super::feed::Feed;
use super::http::{Browser, FetchResult, TIMEOUT};
use crate::scenario::{ClientContext, Stage};

/// Appended to the client's name to form the viewed inbox's name.
const SUFFIX: &str = ".page";
/// Number of actions during the fault stage.
const TURNS: u32 = 30;
/// Minimum time that a server gets to close a pooled producer.
const AMBUSH_OPERATIONS_MAX: Duration = Duration::from_secs(6);
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Whether `name` is an inbox of this workload.
pub(super) fn is_shown(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(
    mut seat: ClientContext,
    client: Client,
    me: Arc<LocalServer>,
    rest: Arc<Rest>,
) -> Result<(), String> {
    let stages = seat.stages.clone();
    let browser = Browser::new(branch(&mut seat));
    let mut page = Page { browser, name: format!("{}{SUFFIX}", me.name), shown: None, feed: None };
    page.register().await;
    for _ in 0..TURNS {
        let pause = Duration::from_millis(seat.random.random_range(0..400));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            break;
        }
        match seat.random.random_range(0..10) {
            0..4 => drop(page.write().await),
            4 => page.begin_anew().await,
            _ => page.watch().await?,
        }
    }
    page.feed = None;
    for (healing, service) in SERVICES {
        rest.until(&stages, healing, service).await;
        if service == Stage::Service {
            page.leave_nothing(&client).await?;
        }
        rest.at(service);
    }
    Ok(())
}

struct Page {
    browser: Browser,
    /// Name of the viewed inbox.
    name: String,
    /// Registration and offset of the last message seen.
    shown: Option<(u64, u64)>,
    feed: Option<Feed>,
}

impl Page {
    async fn register(&mut self) {
        self.browser.ask("POST", "/v1/clients", Some(&json!({ "name": self.name })), TIMEOUT).await;
    }

    /// Replaces the inbox with a new registration of the same name.
    async fn begin_anew(&mut self) {
        self.browser.ask("DELETE", &format!("/v1/clients/{}", self.name), None, TIMEOUT).await;
        self.register().await;
    }

    /// Sends a small batch to the viewed inbox.
    async fn write(&mut self) -> Option<FetchResult> {
        let message = json!({ "to": self.name, "payload": "something to look at" });
        let most = self.browser.seat.plan.mix.window.min(3);
        let messages = vec![message; self.browser.seat.random.random_range(1..=most) as usize];
        let body = json!({ "from": self.name, "messages": messages });
        let answer = self.browser.ask("POST", "/v1/messages/batch", Some(&body), TIMEOUT).await;
        if let Some((404, _)) = answer {
            self.register().await;
        }
        answer
    }

    /// Follows the event stream for a random duration.
    async fn watch(&mut self) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(self.browser.seat.random.random_range(0..400));
        let Some(mut feed) = self.open().await else { return Ok(()) };
        loop {
            match runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await {
                // Time is up. The stream is either kept or reopened next time.
                Err(_) => break,
                Ok(Ok((event, _))) if event == "message" => self.take(feed.last.as_deref()).await?,
                Ok(Ok((event, _))) if event != "end" => {}
                Ok(Ok(_) | Err(_)) => return Ok(()),
            }
        }
        self.feed = Some(feed).filter(|_| self.browser.seat.random.random_bool(0.3));
        Ok(())
    }

    async fn open(&mut self) -> Option<Feed> {
        if let Some(feed) = self.feed.take() {
            return Some(feed);
        }
        let (server, connection, _) = self.browser.connect().await?;
        let (host, target) = (address(&server), format!("/v1/clients/{}/inbox/events", self.name));
        let last = self.shown.map(|(registration, position)| format!("{registration}:{position}"));
        runtime::timeout(TIMEOUT, Feed::open(connection, &host, &target, last)).await.ok()?.ok()?.ok()
    }

    /// Checks that the message with this event id directly follows the previous one.
    async fn take(&mut self, id: Option<&str>) -> Result<(), String> {
        let id = id.unwrap_or_default();
        let whole = |text: &str| text.parse::<u64>().ok();
        let parsed = id.split_once(':').and_then(|(one, other)| Some((whole(one)?, whole(other)?)));
        let (registration, position) = parsed.ok_or_else(|| format!("malformed event id {id:?}"))?;
        let before = self.shown.replace((registration, position));
        let next = before.filter(|(known, _)| *known == registration).map_or(1, |(_, last)| last + 1);
        // A gap is allowed only if the registration has ended, since its messages can vanish mid-stream.
        if position == next || self.registration().await != Some(registration) {
            return Ok(());
        }
        Err(format!("the event stream of {} sent {id}, expected offset {next}", self.name))
    }

    /// Looks up the inbox's current registration.
    async fn registration(&mut self) -> Option<u64> {
        let target = format!("/v1/clients/{}", self.name);
        let (_, answer) = self.browser.insist("GET", &target, &EffectiveValue::Null).await;
        answer["registration"].as_u64()
    }

    /// Checks that the server closes the producer it opened for a batch request. No other workload sends under this
    /// name.
    async fn leave_nothing(&mut self, client: &Client) -> Result<(), String> {
        let before = streams(client, &self.name).await?;
        let Some((200, _)) = self.write().await else { return Ok(()) };
        let until = runtime::now() + Duration::from(self.browser.seat.plan.service).max(AMBUSH_OPERATIONS_MAX);
        while runtime::now() < until {
            if streams(client, &self.name).await? <= before {
                return Ok(());
            }
            runtime::sleep(RESTART_DELAY).await;
        }
        Err(format!("a producer of {} is still open after the request that opened it has finished", self.name))
    }
}

/// Returns the number of open producers of `name`.
async fn streams(client: &Client, name: &str) -> Result<u32, String> {
    loop {
        match client.who().await {
            Ok(rows) => return Ok(rows.iter().find(|row| row.name.as_str() == name).map_or(0, |row| row.streams)),
            Err(error) => again("listing clients", error).await?,
        }
    }
}
