//! Presence workload: polls presence over HTTP on changing servers. Events must not repeat when one server lags behind
//! another.
//!
//! Each poll is followed at once by a poll on a second connection, whose server may not have caught up. Sometimes the
//! workload follows an event stream instead.

use std::time::Duration;

use futures::future::select;
use rand::RngExt;

use super::client::{fork_context, sleep_in_faults};
use super::console_events;
use super::http::HttpClient;
use crate::scenario::{ClientContext, Stage};

/// Timeout for a poll, including its `wait`.
const POLL_TIMEOUT: Duration = Duration::from_millis(2500);
/// Pause between watches during an idle period.
const IDLE_WATCH_INTERVAL: Duration = Duration::from_secs(4);

pub(super) async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let stages = ctx.stages.clone();
    let mut http_clients = [HttpClient::new(fork_context(&mut ctx)), HttpClient::new(fork_context(&mut ctx))];
    let (mut since, mut first_cursor, mut last_event) = (None, None, 0);
    loop {
        let pause = Duration::from_millis(ctx.rng.random_range(0..600));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            if ctx.plan.mix.idle_period_ms > 0 {
                http_clients.iter_mut().for_each(HttpClient::disconnect);
                let watching = Box::pin(watch_while_idle(&mut http_clients[0]));
                drop(select(watching, Box::pin(stages.reached(Stage::Service))).await);
            }
            return Ok(());
        }
        // An old cursor yields many events, and a recent one is still available on every server.
        let known = if ctx.rng.random_bool(0.5) { first_cursor } else { since };
        if let Some(known) = known
            && ctx.rng.random_bool(0.4)
        {
            // Close both connections first, so that the workload never holds more than two.
            http_clients.iter_mut().for_each(HttpClient::disconnect);
            let (follows_events, [page, _]) = (ctx.rng.random_bool(0.5), &mut http_clients);
            let following = async {
                match follows_events {
                    true => console_events::follow_events(page, &mut last_event).await,
                    false => console_events::follow_presence(page, known).await,
                }
            };
            drop(select(Box::pin(following), Box::pin(stages.reached(Stage::Core))).await);
            continue;
        }
        // Connect both up front, so that the second poll follows the first without delay.
        for http in &mut http_clients {
            http.ensure_connected().await;
        }
        let [first, second] = &mut http_clients;
        let wait = ctx.rng.random_range(0..=1);
        since = poll_presence(first, since, wait).await?.or(since);
        since = poll_presence(second, since, 0).await?.or(since);
        first_cursor = first_cursor.or(since);
    }
}

/// Keeps following the console's streams until cancelled, because watching must not write.
async fn watch_while_idle(http: &mut HttpClient) {
    loop {
        console_events::follow_events(http, &mut 0).await;
        if let Ok(Some(since)) = poll_presence(http, None, 0).await {
            http.disconnect();
            console_events::follow_presence(http, since).await;
        }
        http.disconnect();
        restante_runtime::sleep(IDLE_WATCH_INTERVAL).await;
    }
}

/// Polls the events after `since`, a cursor from any server. Returns the next cursor, or `None` without a successful
/// response.
async fn poll_presence(http: &mut HttpClient, since: Option<u64>, wait: u64) -> Result<Option<u64>, String> {
    let since_query = since.map(|since| format!("since={since}&")).unwrap_or_default();
    let target = format!("/v1/presence?{since_query}wait={wait}");
    let Some((200, answer)) = http.request("GET", &target, None, POLL_TIMEOUT).await else { return Ok(None) };
    let known = since.unwrap_or(0);
    let up_to = answer["up_to"].as_u64().ok_or_else(|| format!("{target} returned no `up_to`: {answer}"))?;
    let events = answer["events"].as_array().into_iter().flatten();
    let indexes: Vec<u64> = events.filter_map(|event| event["index"].as_u64()).collect();
    if up_to < known || !indexes.is_sorted() || indexes.iter().any(|index| !(known + 1..=up_to).contains(index)) {
        return Err(format!("{target} returned repeated or out-of-order events: {answer}"));
    }
    Ok(Some(up_to))
}
