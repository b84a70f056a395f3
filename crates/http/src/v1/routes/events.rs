//! Server-sent events for the cluster and for an inbox.

use std::fmt::Display;
use std::time::Duration;

use axum::Extension;
use axum::http::request::Parts;
use bytes::Bytes;
use restante_broker::metrics::sampler::SampleReader;
use restante_broker::{Caller, InboxPage, OnlineGuard, PeekOptions, PushPermit, RequestError};
use restante_proto::{Epoch, ErrorCode, Id, Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::{Probe, WatchReceiver};
use restante_state::ConsumerKind;
use serde::Serialize;

use crate::transport::budget::BufferPermit;
use crate::v1::extract::ClientPath;
use crate::v1::model::cluster::ClusterEvent;
use crate::v1::model::status::{Status, TrafficSample};
use crate::v1::model::{Inbox, Message};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Interval between `status` events.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Only every fifth `status` event queries the disk.
const DISK_CHECK_EVERY: u64 = 5;
/// How long an idle stream waits before it reads the state again.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Streams this server's activity. Needs `monitor cluster`.
///
/// Events: `status` every second; `event` for each entry of the event log (elections, reassignments, disk problems);
/// `traffic` with a sample of messages; `end` when the server stops. `Last-Event-ID` is the id of the last `event`
/// received, and stays valid across restarts of this server. Behind a load balancer, use the `events` of `/v1/cluster`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/events", tag = "cluster", operation_id = "watchCluster",
    params(
        ("after" = Option<u64>, Query, description = "Send only event log entries after this id.", minimum = 0),
        ("Last-Event-ID" = Option<String>, Header, description = "Resume after this event. Takes precedence over the query."),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "`too_many_push_connections`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn watch(Extension(caller): Extension<Caller>, head: Parts, query: Query) -> Result<Reply, Problem> {
    let after = last_event_id(&head).or(query.integer("after")?).unwrap_or(0);
    caller.require_monitor_cluster()?;
    let permit = push_permit(&caller)?;
    let watcher = ClusterWatcher {
        shutdown: caller.broker().stopping(),
        sampler: SampleReader::new(caller.broker().metrics().clone()),
        caller: caller.clone(),
        last_event: after,
        ticks: 0,
        ended: false,
        _permit: permit,
    };
    Ok(Reply::events(futures::stream::unfold(watcher, ClusterWatcher::next)))
}

struct ClusterWatcher {
    caller: Caller,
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
        if self.ticks > 0 {
            let changed = self.caller.broker().metrics().events.changed().clone();
            tokio::select! {
                biased;
                _ = self.shutdown.changed() => {
                    self.ended = true;
                    write_event(&mut text, "end", None, &Problem::from(ErrorCode::Stopping));
                    return Some((text.into(), self));
                }
                () = changed.notified() => {}
                () = runtime::sleep(STATUS_INTERVAL) => {}
            }
        }
        if let Err(problem) = self.write_events(&mut text).await {
            self.ended = true;
            write_event(&mut text, "end", None, &problem);
        }
        Some((text.into(), self))
    }

    async fn write_events(&mut self, text: &mut String) -> Result<(), Problem> {
        for event in self.caller.events_after(self.last_event)? {
            self.last_event = event.id;
            let event = ClusterEvent::new(Some(event.id), event.reported_by(&self.caller.broker().settings().name));
            write_event(text, "event", Some(&self.last_event), &event);
        }
        let samples: Vec<TrafficSample> = self
            .sampler
            .read_new()
            .iter()
            .filter_map(|sample| {
                let (from, server) = self.caller.trace(sample)?;
                Some(TrafficSample {
                    from: from.to_string(),
                    to: sample.to.clone(),
                    server: server.to_string(),
                    bytes: sample.bytes,
                })
            })
            .collect();
        if !samples.is_empty() {
            write_event(text, "traffic", None, &samples);
        }
        let status = self.caller.status(self.ticks.is_multiple_of(DISK_CHECK_EVERY)).await?;
        let status = Status::new(status, self.caller.broker());
        write_event(text, "status", None, &status);
        self.ticks += 1;
        Ok(())
    }
}

/// Streams an inbox's backlog and new messages.
///
/// Events: `inbox` when the inbox's state changes; `message` for each message; `end` with the reason when the stream
/// ends. Like `GET …/inbox`, it removes nothing. `Last-Event-ID` is the id of the last message received,
/// `REGISTRATION:OFFSET`. After a restore or a new registration, the inbox is streamed from its start.
///
/// With `consumer`, the client is online while the stream is open.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/events", tag = "inbox", operation_id = "watchInbox",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<u64>, Query, description = "Return only messages after this offset. Requires `registration` or `consumer`.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` belongs to. Fails with 409 after a restore or a new registration.", minimum = 0),
        ("consumer" = Option<String>, Query, description = "Read as this attached consumer, given as `registration:epoch`.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
        ("Last-Event-ID" = Option<String>, Header, description = "Resume after this event. Takes precedence over the query."),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`, `registration_ended`, `attached_by_session`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn inbox(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    head: Parts,
    query: Query,
) -> Result<Reply, Problem> {
    let after = query.after_for_consumer()?;
    let registration = query.registration()?;
    let mut options =
        PeekOptions { after, registration, consumer: query.consumer()?, is_stream: true, ..PeekOptions::default() };
    let last = last_message_id(&head);
    if let Some((registration, offset)) = last {
        options.registration = Some(registration);
        options.after = offset;
    }
    let permit = push_permit(&caller)?;
    let session = caller.connect()?;
    // Peek once before the stream starts, so that errors get a proper HTTP status.
    let page = match session.peek(&name, options).await {
        Err(RequestError::Rejected(ErrorCode::RegistrationEnded)) if last.is_some() && options.consumer.is_none() => {
            options.registration = None;
            options.after = Offset(0);
            session.peek(&name, options).await?
        }
        page => page?,
    };
    runtime::probe(Probe::InboxEventStreamOpened);
    let watcher = InboxWatcher {
        shutdown: caller.broker().stopping(),
        caller: caller.clone(),
        name: name.clone(),
        options: PeekOptions { wait: POLL_INTERVAL, registration: Some(page.registration), ..options },
        page: Some(page),
        last_state: None,
        _buffer_permit: None,
        _online: options.consumer.map(|consumer| session.open_stream(consumer)),
        ended: false,
        _permit: permit,
    };
    Ok(Reply::events(futures::stream::unfold(watcher, InboxWatcher::next)))
}

struct InboxWatcher {
    caller: Caller,
    shutdown: WatchReceiver<bool>,
    name: Name,
    options: PeekOptions,
    page: Option<InboxPage>,
    /// The state last reported in an `inbox` event.
    last_state: Option<(Offset, Epoch, ConsumerKind)>,
    /// Covers the previous chunk, which has been written by the time the next one is requested.
    _buffer_permit: BufferPermit,
    _online: Option<OnlineGuard>,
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
        let page = match self.page.take() {
            Some(page) => Ok(page),
            None => tokio::select! {
                biased;
                _ = self.shutdown.changed() => Err(Problem::from(ErrorCode::Stopping)),
                page = peek_again(&self.caller, &self.name, self.options) => page,
            },
        };
        match page {
            Ok(page) => {
                self.write_events(&page, &mut text);
                self._buffer_permit = page.permit;
            }
            Err(problem) => {
                self.ended = true;
                write_event(&mut text, "end", None, &problem);
            }
        }
        Some((text.into(), self))
    }

    fn write_events(&mut self, page: &InboxPage, text: &mut String) {
        // Detaching does not change the epoch, so compare the kind of consumer too.
        let state = (page.acked, page.epoch, page.reading);
        if self.last_state != Some(state) || !page.messages.is_empty() {
            self.last_state = Some(state);
            write_event(text, "inbox", None, &Inbox::summary(&self.name, page));
        }
        for (delivery, content) in &page.messages {
            self.options.after = self.options.after.max(delivery.offset);
            let id = format_args!("{}:{}", page.registration.0, delivery.offset.0);
            write_event(text, "message", Some(&id), &Message::new(delivery, content));
        }
    }
}

/// Peeks into an inbox as a new request.
pub(super) async fn peek_again(caller: &Caller, name: &Name, options: PeekOptions) -> Result<InboxPage, Problem> {
    Ok(caller.connect()?.peek(name, options).await?)
}

/// Reserves a slot for an event stream or WebSocket.
pub(super) fn push_permit(caller: &Caller) -> Result<PushPermit, Problem> {
    caller.broker().try_open_push_connection().ok_or_else(|| {
        let max = restante_proto::limits::HTTP_PUSH_CONNECTIONS_MAX;
        let detail =
            format!("this server has reached its limit of {max} event streams and WebSockets; use another server");
        Problem::new(axum::http::StatusCode::SERVICE_UNAVAILABLE, "too_many_push_connections", detail)
    })
}

/// An event stream that ends at once with `problem`.
pub(crate) fn end(problem: &Problem) -> Reply {
    let mut text = String::new();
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

/// Appends one event.
pub(in crate::v1) fn write_event(text: &mut String, event: &str, id: Option<&dyn Display>, data: &impl Serialize) {
    if let Ok(data) = serde_json::to_string(data) {
        // Only the whitespace of an embedded JSON payload can have line breaks.
        let data = if data.contains(['\n', '\r']) { data.replace(['\n', '\r'], " ") } else { data };
        if let Some(id) = id {
            text.push_str(&format!("id: {id}\n"));
        }
        text.push_str(&format!("event: {event}\ndata: {data}\n\n"));
    }
}
