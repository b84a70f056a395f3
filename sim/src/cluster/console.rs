//! What a page shows that follows a server: who comes and goes, and what happens. Its connection breaks off at any moment, and it comes
//! again with the last id that it was given, to whichever server.
//!
//! No journal tells what it was shown. So it compares: with what is answered to whoever asks for the same at once, and with what it was
//! shown before.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use serde_json::Value;

use super::address;
use super::feed::Feed;
use super::http::{Browser, PATIENCE};
use super::locker::broken;
use crate::oracle::Promise;
use restante_runtime as runtime;

/// How often it comes for the same, at most.
const VISITS: u32 = 3;
/// For how many milliseconds it is told who comes and goes, at most; and what happens, of which something is told every second.
const SOON: u64 = 600;
const LONG: u64 = 3000;

/// Opens a feed at some server, behind the event of that id. With the server's name.
async fn open(browser: &mut Browser, target: &str, last: u64) -> Option<(String, Feed)> {
    let (server, connection, _) = browser.connect().await?;
    let host = address(&server);
    let opening = Feed::open(connection, &host, target, Some(last.to_string()));
    let feed = runtime::timeout(PATIENCE, opening).await.ok()?.ok()?.ok()?;
    Some((server, feed))
}

/// Is told who comes and goes behind `since`, in pieces. All of them together are what is answered to whoever asks for it at once: every
/// server has the same entries, and each of them brings the same.
pub(super) async fn follow(browser: &mut Browser, since: u64) {
    let (mut shown, mut last) = (BTreeMap::<u64, Vec<Value>>::new(), since);
    for _ in 0..browser.seat.random.random_range(1..=VISITS) {
        // What came behind the last id comes again.
        shown.split_off(&(last + 1));
        let Some((_, mut feed)) = open(browser, "/v1/presence/events", last).await else { continue };
        let until = runtime::now() + Duration::from_millis(browser.seat.random.random_range(0..SOON));
        while let Ok(Ok((event, said))) =
            runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
        {
            match said["index"].as_u64() {
                Some(index) if event == "presence" => shown.entry(index).or_default().push(said),
                // That server does not know what came behind it.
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
    let Some((200, answer)) = browser.ask("GET", &target, None, PATIENCE).await else { return };
    let (Some(up_to), Some(events)) = (answer["up_to"].as_u64(), answer["events"].as_array()) else { return };
    // Either may know more than the other one.
    let up_to = up_to.min(last);
    let is_known = |event: &&Value| event["index"].as_u64().is_some_and(|index| index <= up_to);
    let what = |event: &Value| {
        let client = ["registration", "home", "online"].map(|field| event["client"][field].clone());
        (event["index"].clone(), event["change"].clone(), client)
    };
    let answered: Vec<_> = events.iter().filter(is_known).map(what).collect();
    let told: Vec<_> = shown.values().flatten().filter(is_known).map(what).collect();
    if let Some(at) = (0..answered.len().max(told.len())).find(|at| answered.get(*at) != told.get(*at)) {
        let (answered, told) = (answered.get(at), told.get(at));
        let what = format!("a page was told behind {since} that {told:?} came or went, and it was {answered:?}");
        broken(Promise::Honest, &what);
    }
}

/// Is told what happens at some server. `seen` is the last number that it was ever told, by whichever server and in whichever of its lives:
/// they count for themselves, so that it may be of another one. On one connection nothing comes twice.
pub(super) async fn watch(browser: &mut Browser, seen: &mut u64) {
    let Some((server, mut feed)) = open(browser, "/v1/events", *seen).await else { return };
    let until = runtime::now() + Duration::from_millis(browser.seat.random.random_range(0..LONG));
    let mut before = 0;
    while let Ok(Ok((event, said))) =
        runtime::timeout(until.saturating_duration_since(runtime::now()), feed.next()).await
    {
        let Some(number) = said["number"].as_u64().filter(|_| event == "happening") else { continue };
        if number <= before {
            let what = format!("{server} tells a page of happening {number}, and has told it of {before} before");
            return broken(Promise::Once, &what);
        }
        before = number;
        *seen = number.max(*seen);
    }
}
