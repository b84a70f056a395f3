//! Presence changes, by long poll and as server-sent events.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use restante_broker::{Caller, PushPermit};
use restante_proto::ErrorCode;
use restante_proto::request::query::{self, Answer, PresenceChanges};
use restante_runtime::WatchReceiver;
use serde_json::json;

use super::events::{POLL_INTERVAL, last_event_id, push_permit, write_event};
use crate::v1::model::{Presence, PresenceUpdate};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Returns the presence changes after the cursor `since`, or without `since` the current cursor.
///
/// To track all clients without a gap, get the current cursor, list the clients, then poll from that cursor. Cursors
/// are valid at every server.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/presence", tag = "clients", operation_id = "getPresence",
    params(
        ("since" = Option<u64>, Query, description = "Return only changes after this cursor, the `up_to` of the previous response.", minimum = 0),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a change. The server responds after 30 seconds at the latest; continue \
             from `up_to`.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "The changes and the next cursor.", body = Presence),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let changed = poll_presence(&caller, query.integer("since")?, query.wait()?).await?;
    let now = caller.broker().stamp();
    let events = changed.events.map(|events| events.into_iter().map(|event| PresenceUpdate::new(event, now)).collect());
    Ok(Reply::json(StatusCode::OK, &Presence { up_to: changed.up_to, events }))
}

/// Streams presence changes.
///
/// Events: `start` with the current cursor, if none was given; `presence` for each change, where the last change of a
/// log entry has a cursor as its id; `unknown` if the cursor is too old or from another cluster, in which case list all
/// clients again; `end` with the reason when the stream ends.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/presence/events", tag = "clients", operation_id = "watchPresence",
    params(
        ("since" = Option<u64>, Query, description = "Send only changes after this cursor. Defaults to now.", minimum = 0),
        ("Last-Event-ID" = Option<String>, Header, description = "Resume after this event. Takes precedence over the query."),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "`too_many_push_connections`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn watch(Extension(caller): Extension<Caller>, head: Parts, query: Query) -> Result<Reply, Problem> {
    let since = last_event_id(&head).or(query.integer("since")?);
    let permit = push_permit(&caller)?;
    let watcher =
        Watcher { shutdown: caller.broker().stopping(), caller: caller.clone(), since, ended: false, _permit: permit };
    Ok(Reply::events(futures::stream::unfold(watcher, Watcher::next)))
}

struct Watcher {
    caller: Caller,
    shutdown: WatchReceiver<bool>,
    since: Option<u64>,
    ended: bool,
    _permit: PushPermit,
}

impl Watcher {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.ended {
            return None;
        }
        let mut text = String::new();
        let changed = tokio::select! {
            biased;
            _ = self.shutdown.changed() => Err(Problem::from(ErrorCode::Stopping)),
            changed = poll_presence(&self.caller, self.since, POLL_INTERVAL) => changed,
        };
        match changed {
            Ok(PresenceChanges { up_to, events }) => {
                let is_first = self.since.replace(up_to).is_none();
                match events {
                    Some(events) => {
                        let mut events = events.into_iter().peekable();
                        let now = self.caller.broker().stamp();
                        while let Some(event) = events.next() {
                            // One log entry can hold many changes. Only the last carries the id, so a client that
                            // reconnects in between gets the whole entry again.
                            let index = event.index;
                            let is_last = events.peek().is_none_or(|next| next.index != index);
                            write_event(
                                &mut text,
                                "presence",
                                is_last.then_some(&index),
                                &PresenceUpdate::new(event, now),
                            );
                        }
                    }
                    // A new client has missed nothing. Send it the cursor now, in case it reconnects before the first
                    // change.
                    None if is_first => write_event(&mut text, "start", Some(&up_to), &json!({ "up_to": up_to })),
                    None => write_event(&mut text, "unknown", Some(&up_to), &Presence { up_to, events: None }),
                }
            }
            Err(problem) => {
                self.ended = true;
                write_event(&mut text, "end", None, &problem);
            }
        }
        Some((text.into(), self))
    }
}

async fn poll_presence(caller: &Caller, since: Option<u64>, wait: Duration) -> Result<PresenceChanges, Problem> {
    match caller.connect()?.query(&query::Query::Presence { since }, wait).await?.answer {
        Answer::Presence(changes) => Ok(changes),
        _ => Err(Problem::unexpected_answer()),
    }
}
