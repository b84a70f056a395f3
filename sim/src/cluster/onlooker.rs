//! Asks by HTTP who comes and goes, at one server after another: some are ahead of others, and nothing may be told twice for that.
//!
//! Where one has just answered, another one is asked at once: it may not know yet what the first one knew. Now and then a page follows a
//! server instead.

use std::time::Duration;

use futures::future::select;
use rand::RngExt;

use super::client::{branch, sleep_in_faults};
use super::console;
use super::http::Browser;
use crate::scenario::{ClientSeat, Stage};

/// How long an answer may take, with the wait that is asked for.
const ANSWER: Duration = Duration::from_millis(2500);

pub(super) async fn run(mut seat: ClientSeat) -> Result<(), String> {
    let stages = seat.stages.clone();
    let mut browsers = [Browser::new(branch(&mut seat)), Browser::new(branch(&mut seat))];
    let (mut since, mut begun, mut happened) = (None, None, 0);
    loop {
        let pause = Duration::from_millis(seat.random.random_range(0..600));
        sleep_in_faults(&stages, pause).await;
        if stages.have_reached(Stage::Core) {
            return Ok(());
        }
        // What was long ago is much, and what was just now is known to all servers.
        let known = if seat.random.random_bool(0.5) { begun } else { since };
        if let Some(known) = known
            && seat.random.random_bool(0.4)
        {
            // It has no more connections than those two.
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
        // Both are there before the first one is asked, so that nothing keeps the second question.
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

/// What came behind `since`, which was told by whichever server. From where to go on; `None` if there was no answer.
async fn ask(browser: &mut Browser, since: Option<u64>, wait: u64) -> Result<Option<u64>, String> {
    let behind = since.map(|since| format!("since={since}&")).unwrap_or_default();
    let target = format!("/v1/presence?{behind}wait={wait}");
    let Some((200, answer)) = browser.ask("GET", &target, None, ANSWER).await else { return Ok(None) };
    let known = since.unwrap_or(0);
    let up_to = answer["up_to"].as_u64().ok_or_else(|| format!("{target} is answered by {answer}"))?;
    let events = answer["events"].as_array().into_iter().flatten();
    let indexes: Vec<u64> = events.filter_map(|event| event["index"].as_u64()).collect();
    if up_to < known || !indexes.is_sorted() || indexes.iter().any(|index| !(known + 1..=up_to).contains(index)) {
        return Err(format!("{target} is answered by what was told before, or out of order: {answer}"));
    }
    Ok(Some(up_to))
}
