//! Presence workload: polls presence over HTTP on changing servers. Events must not repeat when one server lags behind
//! another.
//!
//! Each poll is followed at once by a poll on a second connection, whose server may not have caught up. Sometimes the
//! workload follows an event stream instead.

use std::time::Duration;

use futures::future::select;
use rand::RngExt;

use super::client::{branch, sleep_in_faults};
use super::console;
use super::http::Browser;
use crate::scenario::{ClientContext, Stage};

/// Timeout for a poll, including its `wait`.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2500);

pub(super) async fn run(mut seat: ClientContext) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut browsers = [Browser::new(branch(&mut seat)), Browser::new(branch(&mut seat))];
    let (mut since, mut begun, mut happened) = (None, None, 0);
    loop {
        let pause = Duration::from_millis(seat.random.random_range(0..600));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            return Ok(());
        }
        // An old cursor yields many events, and a recent one is still available on every server.
        let known = if seat.random.random_bool(0.5) { begun } else { since };
        if let Some(known) = known
            && seat.random.random_bool(0.4)
        {
            // Close both connections first, so that the workload never holds more than two.
            browsers.iter_mut().for_each(Browser::hang_up);
            let (is_cluster, [page, _]) = (seat.random.random_bool(0.5), &mut browsers);
            let following = async {
                match is_cluster {
                    true => console::watch(page, &mut happened).await,
                    false => console::follow(page, known).await,
                }
            };
            drop(select(Box::pin(following), Box::pin(stages.reached(Stage::Core))).await);
            continue;
        }
        // Connect both up front, so that the second poll follows the first without delay.
        for browser in &mut browsers {
            browser.is_connected().await;
        }
        let [first, second] = &mut browsers;
        let wait = seat.random.random_range(0..=1);
        since = ask(first, since, wait).await?.or(since);
        since = ask(second, since, 0).await?.or(since);
        begun = begun.or(since);
    }
}

/// Polls the events after `since`, a cursor from any server. Returns the next cursor, or `None` without a successful
/// response.
async fn ask(browser: &mut Browser, since: Option<u64>, wait: u64) -> Result<Option<u64>, String> {
    let behind = since.map(|since| format!("since={since}&")).unwrap_or_default();
    let target = format!("/v1/presence?{behind}wait={wait}");
    let Some((200, answer)) = browser.ask("GET", &target, None, STATUS_TIMEOUT).await else { return Ok(None) };
    let known = since.unwrap_or(0);
    let up_to = answer["up_to"].as_u64().ok_or_else(|| format!("{target} returned no `up_to`: {answer}"))?;
    let events = answer["events"].as_array().into_iter().flatten();
    let indexes: Vec<u64> = events.filter_map(|event| event["index"].as_u64()).collect();
    if up_to < known || !indexes.is_sorted() || indexes.iter().any(|index| !(known + 1..=up_to).contains(index)) {
        return Err(format!("{target} returned repeated or out-of-order events: {answer}"));
    }
    Ok(Some(up_to))
}
