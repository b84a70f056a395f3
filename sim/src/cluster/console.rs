//! Follows the console's event streams: presence and server events. Connections drop at random and resume on any server
//! with the last event id.
//!
//! This workload keeps no journal. It compares the stream with a poll for the same range, and with what it received
//! earlier.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use serde_json::EffectiveValue;

use super::address;
use super::feed::Feed;
use super::http::{Browser, TIMEOUT};
use super::locker::broken;
use crate::oracle::Guarantee;
use restante_runtime as runtime;

/// Maximum number of connections used to follow one range.
const VISITS: u32 = 3;
/// Maximum time on one presence stream. Server event streams are watched longer because they emit about once a second.
const AMBUSH_OPERATIONS_MAX: u64 = 600;
const LARGE_PLAN: u64 = 3000;

/// Opens an event stream on some server, resuming after event id `last`. Also returns the server's name.
async fn open(browser: &mut Browser, target: &str, last: u64) -> Option<(String, Feed)> {
    let (server, connection, _) = browser.connect().await?;
    let host = address(&server);
    let opening = Feed::open(connection, &host, target, Some(last.to_string()));
    let feed = runtime::timeout(TIMEOUT, opening).await.ok()?.ok()?.ok()?;
    Some((server, feed))
}

/// Streams presence events after `since` over several connections. Together they must equal a single poll for that
/// range, because all servers apply the same entries.
pub(super) async fn follow(browser: &mut Browser, since: u64) {
    let (mut shown, mut last) = (BTreeMap::<u64, Vec<EffectiveValue>>::new(), since);
    for _ in 0..browser.seat.random.random_range(1..=VISITS) {
        // Events after the last id are sent again on resume.
        shown.split_off(&(last + 1));
        let Some((_, mut feed)) = open(browser, "/v1/presence/events", last).await else { continue };
        let until = runtime::now() + Duration::from_millis(browser.seat.random.random_range(0..AMBUSH_OPERATIONS_MAX));
        while let Ok(Ok((event, said))) =
            runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
        {
            match said["index"].as_u64() {
                Some(index) if event == "presence" => shown.entry(index).or_default().push(said),
                // This server no longer has the events after `last`.
                _ if event == "unknown" => return,
                _ => break,
            }
            if browser.seat.random.random_bool(0.2) {
                break;
            }
        }
        last = feed.last.and_then(|id| id.parse().ok()).unwrap_or(last);
    }
    let target = format!("/v1/presence?since={since}&wait=0");
    let Some((200, answer)) = browser.ask("GET", &target, None, TIMEOUT).await else { return };
    let (Some(up_to), Some(events)) = (answer["up_to"].as_u64(), answer["events"].as_array()) else { return };
    // Compare only the range that both the stream and the poll cover.
    let up_to = up_to.min(last);
    let is_known = |event: &&EffectiveValue| event["index"].as_u64().is_some_and(|index| index <= up_to);
    let what = |event: &EffectiveValue| {
        let client = ["registration", "server", "online"].map(|field| event["client"][field].clone());
        (event["index"].clone(), event["change"].clone(), client)
    };
    let answered: Vec<_> = events.iter().filter(is_known).map(what).collect();
    let told: Vec<_> = shown.values().flatten().filter(is_known).map(what).collect();
    if let Some(at) = (0..answered.len().max(told.len())).find(|at| answered.get(*at) != told.get(*at)) {
        let (answered, told) = (answered.get(at), told.get(at));
        let what = format!("the presence stream after index {since} had {told:?} where a poll returned {answered:?}");
        broken(Guarantee::Honest, &what);
    }
}

/// Streams one server's events and checks that none repeats within the connection. `seen` is the highest sequence
/// received so far. Each server process numbers its events independently, so `seen` may come from another one.
pub(super) async fn watch(browser: &mut Browser, seen: &mut u64) {
    let Some((server, mut feed)) = open(browser, "/v1/events", *seen).await else { return };
    let until = runtime::now() + Duration::from_millis(browser.seat.random.random_range(0..LARGE_PLAN));
    let mut before = 0;
    while let Ok(Ok((event, said))) =
        runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
    {
        let Some(number) = said["id"].as_u64().filter(|_| event == "event") else { continue };
        if number <= before {
            let what = format!("{server} streamed event {number} after event {before}");
            return broken(Guarantee::Deduplicated, &what);
        }
        before = number;
        *seen = number.max(*seen);
    }
}
