//! Follows the console's event streams: presence and server events. Connections drop at random and resume on any server
//! with the last event id.
//!
//! This workload keeps no journal. It compares the stream with a poll for the same range, and with what it received
//! earlier.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use serde_json::Value;

use super::address;
use super::http::{HttpClient, REQUEST_TIMEOUT};
use super::sse::EventSource;
use super::violation::report_violation;
use crate::guarantee::Guarantee;
use restante_runtime as runtime;

/// Maximum number of connections used to follow one range.
const MAX_CONNECTS: u32 = 3;
/// Maximum time on one presence stream. Server event streams are watched longer because they emit about once a second.
const MAX_PRESENCE_WATCH_MS: u64 = 600;
const MAX_EVENT_WATCH_MS: u64 = 3000;

/// Opens an event stream on some server, resuming after event id `last`. Also returns the server's name.
async fn open(http: &mut HttpClient, target: &str, last: u64) -> Option<(String, EventSource)> {
    let (server, connection, _) = http.connect().await?;
    let host = address(&server);
    let opening = EventSource::open(&http.ctx, connection, &host, target, Some(last.to_string()));
    let feed = runtime::timeout(REQUEST_TIMEOUT, opening).await.ok()?.ok()?.ok()?;
    Some((server, feed))
}

/// Streams presence events after `since` over several connections. Together they must equal a single poll for that
/// range, because all servers apply the same entries.
pub(super) async fn follow_presence(http: &mut HttpClient, since: u64) {
    let (mut received, mut last) = (BTreeMap::<u64, Vec<Value>>::new(), since);
    for _ in 0..http.ctx.rng.random_range(1..=MAX_CONNECTS) {
        // Events after the last id are sent again on resume.
        received.split_off(&(last + 1));
        let Some((_, mut feed)) = open(http, "/v1/presence/events", last).await else { continue };
        let until = runtime::now() + Duration::from_millis(http.ctx.rng.random_range(0..MAX_PRESENCE_WATCH_MS));
        while let Ok(Ok((event, data))) =
            runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
        {
            match data["index"].as_u64() {
                Some(index) if event == "presence" => received.entry(index).or_default().push(data),
                // This server no longer has the events after `last`.
                _ if event == "unknown" => return,
                _ => break,
            }
            if http.ctx.rng.random_bool(0.2) {
                break;
            }
        }
        last = feed.last_event_id.and_then(|id| id.parse().ok()).unwrap_or(last);
    }
    let target = format!("/v1/presence?since={since}&wait=0");
    let Some((200, answer)) = http.request("GET", &target, None, REQUEST_TIMEOUT).await else { return };
    let (Some(up_to), Some(events)) = (answer["up_to"].as_u64(), answer["events"].as_array()) else { return };
    // Compare only the range that both the stream and the poll cover.
    let up_to = up_to.min(last);
    let is_known = |event: &&Value| event["index"].as_u64().is_some_and(|index| index <= up_to);
    let what = |event: &Value| {
        let client = ["registration", "server", "online"].map(|field| event["client"][field].clone());
        (event["index"].clone(), event["change"].clone(), client)
    };
    let polled: Vec<_> = events.iter().filter(is_known).map(what).collect();
    let streamed: Vec<_> = received.values().flatten().filter(is_known).map(what).collect();
    if let Some(at) = (0..polled.len().max(streamed.len())).find(|at| polled.get(*at) != streamed.get(*at)) {
        let (polled, streamed) = (polled.get(at), streamed.get(at));
        let what = format!("the presence stream after index {since} had {streamed:?} where a poll returned {polled:?}");
        report_violation(Guarantee::Honest, &what);
    }
}

/// Streams one server's events and checks that none repeats within the connection. `seen` is the highest sequence
/// received so far. Each server process numbers its events independently, so `seen` may come from another one.
pub(super) async fn follow_events(http: &mut HttpClient, seen: &mut u64) {
    let Some((server, mut feed)) = open(http, "/v1/events", *seen).await else { return };
    let until = runtime::now() + Duration::from_millis(http.ctx.rng.random_range(0..MAX_EVENT_WATCH_MS));
    let mut previous = 0;
    while let Ok(Ok((event, data))) =
        runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
    {
        let Some(sequence) = data["id"].as_u64().filter(|_| event == "event") else { continue };
        if sequence <= previous {
            let what = format!("{server} streamed event {sequence} after event {previous}");
            return report_violation(Guarantee::Deduplicated, &what);
        }
        previous = sequence;
        *seen = sequence.max(*seen);
    }
}
