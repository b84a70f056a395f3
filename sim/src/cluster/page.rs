//! A page that shows an inbox which nobody reads. It is closed and opened again, at whichever server, and goes on behind the last
//! message that it was shown; and its name is registered anew now and then.
//!
//! Nothing leaves such an inbox, so that the page is shown one position after the other, from the first one of each registration
//! on. What it asks for it asks once, and no journal tells of it: whatever becomes of that, this is so.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::Client;
use restante_runtime as runtime;
use serde_json::{Value, json};

use super::address;
use super::client::{Me, Rest, SERVICES, again, branch, sleep_in_faults};
use super::feed::Feed;
use super::http::{Answer, Browser, PATIENCE};
use crate::scenario::{ClientSeat, Stage};

/// What follows a client's name in that of its page's inbox.
const SUFFIX: &str = ".page";
/// How often something happens to it during the faults.
const TURNS: u32 = 30;
/// How long what has to go may take at least, and the pause between two looks.
const SOON: Duration = Duration::from_secs(6);
const PAUSE: Duration = Duration::from_millis(100);

/// Whether an inbox is a page's.
pub(super) fn is_shown(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

pub(super) async fn run(mut seat: ClientSeat, client: Client, me: Arc<Me>, rest: Arc<Rest>) -> Result<(), String> {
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
        if service == Stage::Calm {
            page.leave_nothing(&client).await?;
        }
        rest.at(service);
    }
    Ok(())
}

struct Page {
    browser: Browser,
    /// Whose inbox it shows.
    name: String,
    /// The last message that it was shown, by registration and position.
    shown: Option<(u64, u64)>,
    feed: Option<Feed>,
}

impl Page {
    async fn register(&mut self) {
        self.browser.ask("POST", "/v1/clients", Some(&json!({ "name": self.name })), PATIENCE).await;
    }

    /// The next messages are in another inbox of the same name.
    async fn begin_anew(&mut self) {
        self.browser.ask("DELETE", &format!("/v1/clients/{}", self.name), None, PATIENCE).await;
        self.register().await;
    }

    /// Sends itself something.
    async fn write(&mut self) -> Option<Answer> {
        let message = json!({ "to": self.name, "text": "something to look at" });
        let most = self.browser.seat.plan.mix.window.min(3);
        let messages = vec![message; self.browser.seat.random.random_range(1..=most) as usize];
        let body = json!({ "from": self.name, "messages": messages });
        let answer = self.browser.ask("POST", "/v1/messages/batch", Some(&body), PATIENCE).await;
        if let Some((404, _)) = answer {
            self.register().await;
        }
        answer
    }

    /// Is open for a while.
    async fn watch(&mut self) -> Result<(), String> {
        let until = runtime::now() + Duration::from_millis(self.browser.seat.random.random_range(0..400));
        let Some(mut feed) = self.open().await else { return Ok(()) };
        loop {
            match runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await {
                // It stays open, or is opened again the next time.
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
        runtime::timeout(PATIENCE, Feed::open(connection, &host, &target, last)).await.ok()?.ok()?.ok()
    }

    /// Is shown a message, which has that id.
    async fn take(&mut self, id: Option<&str>) -> Result<(), String> {
        let id = id.unwrap_or_default();
        let whole = |text: &str| text.parse::<u64>().ok();
        let parsed = id.split_once(':').and_then(|(one, other)| Some((whole(one)?, whole(other)?)));
        let (registration, position) = parsed.ok_or_else(|| format!("a message has the id {id:?}"))?;
        let before = self.shown.replace((registration, position));
        let next = before.filter(|(known, _)| *known == registration).map_or(1, |(_, last)| last + 1);
        // What goes with a registration may go while it is read. One that is still there has lost nothing.
        if position == next || self.registration().await != Some(registration) {
            return Ok(());
        }
        Err(format!("the page of {} was shown {id} where position {next} is the next one", self.name))
    }

    /// Which registration its name has.
    async fn registration(&mut self) -> Option<u64> {
        let target = format!("/v1/clients/{}", self.name);
        let (_, answer) = self.browser.insist("GET", &target, &Value::Null).await;
        answer["registration"].as_u64()
    }

    /// What a server opens for a request is closed again once that is answered: nobody else sends under this name.
    async fn leave_nothing(&mut self, client: &Client) -> Result<(), String> {
        let before = streams(client, &self.name).await?;
        let Some((200, _)) = self.write().await else { return Ok(()) };
        let until = runtime::now() + Duration::from(self.browser.seat.plan.service).max(SOON);
        while runtime::now() < until {
            if streams(client, &self.name).await? <= before {
                return Ok(());
            }
            runtime::sleep(PAUSE).await;
        }
        Err(format!("a stream of {} stays open, and the request that it was opened for is answered", self.name))
    }
}

/// How many streams are open under a name.
async fn streams(client: &Client, name: &str) -> Result<u32, String> {
    loop {
        match client.who().await {
            Ok(rows) => return Ok(rows.iter().find(|row| row.name.as_str() == name).map_or(0, |row| row.streams)),
            Err(error) => again("asking who is there", error).await?,
        }
    }
}
