//! Server-sent events for the cluster and for an inbox.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use hyper::http::request::Parts;
use serde::Serialize;

use super::model::{Inbox, Message};
use super::problem::Problem;
use super::query::Query;
use super::reply::Reply;
use super::report::{Status, TrafficSample};
use crate::intake::BufferPermit;
use restante_broker::metrics::flow::SampleReader;
use restante_broker::{Broker, InboxPage, PeekOptions, PushPermit, RequestError};
use restante_proto::{Epoch, ErrorCode, Id, Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::WatchReceiver;
use restante_state::ConsumerKind;

/// Interval between `status` events.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Only every fifth `status` event queries the disk.
const DISK_CHECK_EVERY: u64 = 5;
/// An idle stream sends a comment this often, so that a dead connection is detected.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Tells an `EventSource` to reconnect after one second.
pub(super) const RETRY_FIELD: &str = "retry: 1000\n\n";

/// Streams this server's activity.
///
/// Events: `status` every second; `event` for each entry of the event log (elections, reassignments, disk problems);
/// `traffic` with a sample of messages; `end` when the server stops. `Last-Event-ID` is the number of the last `event`
/// received, and stays valid across server restarts.
#[utoipa::path(
    get, path = "/v1/events", tag = "cluster", operation_id = "watchCluster",
    params(("after" = Option<u64>, Query, description = "Send only event log entries after this number.", minimum = 0)),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "`too_many_push_connections`", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn watch(desk: &Broker, head: &Parts, query: &Query) -> Result<Reply, Problem> {
    let after = last_event_id(head).or(query.integer("after")?).unwrap_or(0);
    let permit = push_permit(desk)?;
    let watcher = ClusterWatcher {
        shutdown: desk.stopping(),
        sampler: SampleReader::new(desk.metrics().clone()),
        desk: desk.clone(),
        last_event: after,
        ticks: 0,
        ended: false,
        _permit: permit,
    };
    Ok(Reply::events(futures::stream::unfold(watcher, ClusterWatcher::next)))
}

struct ClusterWatcher {
    desk: Broker,
    shutdown: WatchReceiver<bool>,
    sampler: SampleReader,
    last_event: u64,
    ticks: u64,
    ended: bool,
    _permit: PushPermit,
}

impl ClusterWatcher {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.ended {
            return None;
        }
        let mut text = String::new();
        if self.ticks == 0 {
            text.push_str(RETRY_FIELD);
        } else {
            let grew = self.desk.metrics().events.changed().clone();
            tokio::select! {
                biased;
                _ = self.shutdown.changed() => {
                    self.ended = true;
                    write_event(&mut text, "end", None, &Problem::from(ErrorCode::Stopping));
                    return Some((text.into(), self));
                }
                () = grew.notified() => {}
                () = runtime::sleep(STATUS_INTERVAL) => {}
            }
        }
        for event in self.desk.metrics().events.after(self.last_event) {
            self.last_event = event.id;
            write_event(&mut text, "event", Some(&event.id), &event);
        }
        let samples: Vec<TrafficSample> = self
            .sampler
            .read_new()
            .iter()
            .filter_map(|passed| {
                let (from, server) = self.desk.trace(passed)?;
                Some(TrafficSample {
                    from: from.to_string(),
                    to: passed.to.clone(),
                    server: server.to_string(),
                    bytes: passed.bytes,
                })
            })
            .collect();
        if !samples.is_empty() {
            write_event(&mut text, "traffic", None, &samples);
        }
        let status = self.desk.status(self.ticks.is_multiple_of(DISK_CHECK_EVERY)).await;
        let status = Status::new(status, &self.desk.usage(), self.desk.metrics());
        write_event(&mut text, "status", None, &status);
        self.ticks += 1;
        Some((text.into(), self))
    }
}

/// Streams an inbox's backlog and new messages.
///
/// Events: `inbox` when the inbox's state changes; `message` for each message; `end` with the reason when the stream
/// ends. Like `GET …/inbox`, it removes nothing. `Last-Event-ID` is the id of the last message received,
/// `REGISTRATION:OFFSET`. If the name has been registered again since, the new inbox is streamed from its start.
#[utoipa::path(
    get, path = "/v1/clients/{name}/inbox/events", tag = "inbox", operation_id = "watchInbox",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[A-Za-z0-9._-]{1,64}$", min_length = 1, max_length = 64),
        ("after" = Option<u64>, Query, description = "Return only messages after this offset.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` belongs to. Fails with 409 if the name has been registered again.", minimum = 0),
        ("consumer" = Option<String>, Query, description = "Read as this attached consumer, given as `registration:epoch`.", pattern = "^[0-9]{1,18}:[0-9]{1,18}$"),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`, `registration_ended`, `attached_by_session`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn inbox(desk: &Broker, name: &Name, head: &Parts, query: &Query) -> Result<Reply, Problem> {
    let (after, registration) = (query.after()?, query.registration()?);
    let mut look = PeekOptions { after, registration, consumer: query.consumer()?, ..PeekOptions::default() };
    let last = last_message_id(head);
    if let Some((registration, offset)) = last {
        (look.registration, look.after) = (Some(registration), offset);
    }
    let permit = push_permit(desk)?;
    let visit = desk.connect()?;
    // Peek once before the stream starts, so that errors get a proper HTTP status.
    let seen = match visit.peek(name, look).await {
        Err(RequestError::Rejected(ErrorCode::RegistrationEnded)) if last.is_some() && look.consumer.is_none() => {
            (look.registration, look.after) = (None, Offset(0));
            visit.peek(name, look).await?
        }
        seen => seen?,
    };
    runtime::probe("an inbox read as events");
    let watcher = InboxWatcher {
        shutdown: desk.stopping(),
        desk: desk.clone(),
        name: name.clone(),
        look: PeekOptions { wait: KEEPALIVE_INTERVAL, registration: Some(seen.registration), ..look },
        seen: Some(seen),
        last_state: None,
        _buffer_permit: None,
        ended: false,
        _permit: permit,
    };
    Ok(Reply::events(futures::stream::unfold(watcher, InboxWatcher::next)))
}

struct InboxWatcher {
    desk: Broker,
    shutdown: WatchReceiver<bool>,
    name: Name,
    look: PeekOptions,
    seen: Option<InboxPage>,
    /// The state last reported in an `inbox` event.
    last_state: Option<(Offset, Epoch, ConsumerKind)>,
    /// Covers the previous chunk, which has been written by the time the next one is requested.
    _buffer_permit: BufferPermit,
    ended: bool,
    _permit: PushPermit,
}

impl InboxWatcher {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        self._buffer_permit = None;
        if self.ended {
            return None;
        }
        let mut text = String::new();
        let seen = match self.seen.take() {
            Some(seen) => {
                text.push_str(RETRY_FIELD);
                Ok(seen)
            }
            None => tokio::select! {
                biased;
                _ = self.shutdown.changed() => Err(Problem::from(ErrorCode::Stopping)),
                seen = peek_again(&self.desk, &self.name, self.look) => seen,
            },
        };
        match seen {
            Ok(seen) => {
                self.write_events(&seen, &mut text);
                self._buffer_permit = seen.permit;
            }
            Err(problem) => {
                self.ended = true;
                write_event(&mut text, "end", None, &problem);
            }
        }
        Some((text.into(), self))
    }

    fn write_events(&mut self, seen: &InboxPage, text: &mut String) {
        // Detaching does not change the epoch, so compare the kind of consumer too.
        let state = (seen.acked, seen.epoch, seen.reading);
        if self.last_state != Some(state) || !seen.messages.is_empty() {
            self.last_state = Some(state);
            write_event(text, "inbox", None, &Inbox::summary(&self.name, seen));
        }
        for (delivery, content) in &seen.messages {
            self.look.after = self.look.after.max(delivery.offset);
            let id = format_args!("{}:{}", seen.registration.0, delivery.offset.0);
            write_event(text, "message", Some(&id), &Message::new(delivery, content));
        }
        if text.is_empty() {
            text.push_str(": quiet\n\n");
        }
    }
}

/// Peeks into an inbox as a new request.
pub(super) async fn peek_again(desk: &Broker, name: &Name, look: PeekOptions) -> Result<InboxPage, Problem> {
    Ok(desk.connect()?.peek(name, look).await?)
}

/// Reserves a slot for an event stream or WebSocket.
pub(super) fn push_permit(desk: &Broker) -> Result<PushPermit, Problem> {
    desk.try_open_push_connection().ok_or_else(|| {
        let max = restante_proto::limits::HTTP_PUSH_CONNECTIONS_MAX;
        let detail =
            format!("this server has reached its limit of {max} event streams and WebSockets; use another server");
        Problem::new(hyper::StatusCode::SERVICE_UNAVAILABLE, "too_many_push_connections", detail)
    })
}

/// An event stream that ends at once with `problem`.
pub(super) fn end(problem: &Problem) -> Reply {
    let mut text = RETRY_FIELD.to_owned();
    write_event(&mut text, "end", None, problem);
    Reply::events(futures::stream::iter([Bytes::from(text)]))
}

/// Returns a numeric `Last-Event-ID`.
pub(super) fn last_event_id(head: &Parts) -> Option<u64> {
    head.headers.get("last-event-id")?.to_str().ok()?.parse().ok()
}

/// Returns a `Last-Event-ID` of the form `REGISTRATION:OFFSET`.
fn last_message_id(head: &Parts) -> Option<(RegistrationId, Offset)> {
    let (registration, offset) = head.headers.get("last-event-id")?.to_str().ok()?.split_once(':')?;
    Some((Id(registration.parse().ok()?), Offset(offset.parse().ok()?)))
}

/// Appends one event. Compact JSON has no line breaks, so one `data` line suffices.
pub(super) fn write_event(text: &mut String, event: &str, id: Option<&dyn Display>, data: &impl Serialize) {
    if let Ok(data) = serde_json::to_string(data) {
        if let Some(id) = id {
            text.push_str(&format!("id: {id}\n"));
        }
        text.push_str(&format!("event: {event}\ndata: {data}\n\n"));
    }
}
