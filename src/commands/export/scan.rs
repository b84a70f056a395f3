//! Reads all messages of a queue or a topic, without changing it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::TryStreamExt as _;
use restante_client::{Address, Answer, Client, Delivery, Name, Query, Start, Timestamp};
use restante_proto::messaging::topic::{is_topic, matches_filter};

use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, counted};

/// Calls `visit` with each message that `source` holds from the start of the scan to its end, and with its due time if it is
/// delayed.
pub async fn scan(
    client: &Client,
    source: &Address,
    mut visit: impl FnMut(Delivery, Option<Timestamp>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // Delayed messages come first, so that one that becomes due meanwhile is seen twice rather than never.
    let family = source.name().filter(|name| matches!(source, Address::Topic(_)) && !is_topic(name));
    let mut delayed = client.scheduled(family.is_none().then(|| source.clone()));
    let mut seen = BTreeSet::new();
    while let Some(found) = delayed.try_next().await? {
        if family.is_none_or(|family| matches!(&found.to, Address::Topic(topic) if matches_filter(topic, family))) {
            seen.insert(found.message.message_id);
            visit(found.message, Some(found.due.into()))?;
        }
    }
    let visit_once = |message: Delivery| if seen.remove(&message.message_id) { Ok(()) } else { visit(message, None) };
    match source {
        Address::Queue(name) => scan_queue(client, name, visit_once).await,
        Address::Topic(name) => scan_topic(client, name, visit_once).await,
        Address::Inbox(_) | Address::Broadcast => Ok(()),
    }
}

async fn scan_queue(
    client: &Client,
    name: &Name,
    mut visit: impl FnMut(Delivery) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // New messages follow the present ones, so their number ends the scan of a queue that keeps growing.
    let queue = client.queue(name);
    let mut remaining = queue.info().await?.stats.held();
    let mut after = None;
    while remaining > 0 {
        let page = queue.peek(after, u32::try_from(remaining).unwrap_or(u32::MAX)).await?;
        remaining = page.next.map_or(0, |_| remaining.saturating_sub(page.messages.len() as u64));
        after = page.next;
        page.messages.into_iter().try_for_each(|queued| visit(queued.message))?;
    }
    Ok(())
}

async fn scan_topic(
    client: &Client,
    name: &Name,
    mut visit: impl FnMut(Delivery) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut start = Start::Earliest;
    let mut last = None;
    loop {
        let read = Query::Read { topic: name.clone(), start, cursor: None, limit: u32::MAX };
        let (Answer::Read { next, missed, end }, messages) = client.query_messages(read, Duration::ZERO).await? else {
            return Err(Failure::new(Exit::Failed, "the server has answered another question"));
        };
        if missed > 0 && last.is_some() {
            let messages = counted(missed, "message");
            output::print_stderr(&format!("warning: {messages} left topic {name} while it was being read"));
        }
        let is_done = next.after >= *last.get_or_insert(end) || start == Start::Bookmark(next);
        messages.into_iter().try_for_each(&mut visit)?;
        if is_done {
            return Ok(());
        }
        start = Start::Bookmark(next);
    }
}
