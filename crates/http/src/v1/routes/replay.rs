//! Retained topics: their retention, and reading them in pages or as server-sent events.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use restante_broker::{Caller, PushPermit};
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{self, Answer};
use restante_proto::{ErrorCode, Name, Offset, limits};
use restante_runtime::WatchReceiver;
use serde_json::json;

use super::answers::{ask, remove};
use super::events::{POLL_INTERVAL, push_permit, write_event};
use crate::transport::budget::BufferPermit;
use crate::v1::extract::{OptionalJson, TopicOrFamilyPath};
#[cfg(test)]
use crate::v1::model::Removed;
use crate::v1::model::{Message, StartRequest, TopicMessages, bookmark_text, check_retention, parse_bookmark};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// The query parameters that say where a read starts.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "only describes the parameters; they are parsed by `StartRequest::from_query`")]
struct StartParams {
    /// Start at the `earliest` retained message, which is the default, or after the `latest`. `start`, `offset`, `time`
    /// and `bookmark` exclude each other.
    #[param(pattern = "^(earliest|latest)$")]
    start: Option<String>,
    /// Start at this offset, which may be at most one past the last.
    #[param(minimum = 0)]
    offset: Option<u64>,
    /// Start at the first message that was published at or after this instant, in RFC 3339.
    #[param(format = DateTime)]
    time: Option<String>,
    /// Start where an earlier read ended.
    #[param(pattern = "^[0-9]{1,19}:[0-9]{1,19}$")]
    bookmark: Option<String>,
}

/// Makes a topic retained, or replaces its retention. The topic is created if it is missing. The limits apply to the
/// messages that it already holds. Idempotent.
///
/// With a filter such as `orders.>` as its name, it is a family: one history of all matching topics. Read, describe, purge
/// and delete it under that filter.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/topics/{topic}/retention", tag = "replay", operation_id = "setRetention",
    params(("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096)),
    request_body(content = Option<Retention>, content_type = "application/json"),
    responses(
        (status = 200, description = "The retained topic.", body = query::TopicDetails),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`invalid`: the topic's name is invalid; `no_such_topic`: it was deleted at once.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`tiered`: `last_per_key` cannot be turned on while messages are in the object store.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_topics`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn retain(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    OptionalJson(body, _permit): OptionalJson<Retention>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::SetRetention { topic: topic.clone(), retention: Some(check_retention(body)?) }).await?;
    let details = ask!(session, Topic, query::Query::Topic(topic)).map_err(Problem::after_partial_success)?;
    Ok(Reply::json(StatusCode::OK, &details))
}

/// Ends a topic's retention, and deletes its retained messages and its cursors. Idempotent.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/topics/{topic}/retention", tag = "replay", operation_id = "deleteRetention",
    params(("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096)),
    responses(
        (status = 204, description = "The topic is not retained."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn stop_retaining(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::SetRetention { topic, retention: None }).await?;
    Ok(Reply::no_content())
}

/// Removes a topic's retained messages. Its offsets continue, and readers are told how many messages they missed.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/topics/{topic}/messages", tag = "replay", operation_id = "purgeTopic",
    params(("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096)),
    responses(
        (status = 200, description = "The messages were removed.", body = Removed),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn purge(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &remove(&caller.connect()?, Operation::Purge(Address::Topic(topic))).await?))
}

/// Reads a retained topic. Reading changes nothing, and needs no subscription.
///
/// To continue with no gap and no duplicate, pass the response's `bookmark` to the next request, at any server. With
/// `wait` this is a long poll.
///
/// With `key`, the page has only the last message with that key, and its `bookmark` is the end of the topic.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/messages", tag = "replay", operation_id = "readTopic",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        StartParams,
        ("key" = Option<String>, Query, description = "Return only the last message with this key, in place of any start."),
        ("last" = Option<u32>, Query, description = "Start this many offsets before the end, in place of any other start.", minimum = 1, maximum = 1000),
        ("limit" = Option<u32>, Query, description = "Maximum number of messages. Defaults to 100. Large messages shorten the page.", minimum = 1, maximum = 1000),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a message at the end of the topic. The wait ends after 30 at the latest.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "A page of messages.", body = TopicMessages),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`, `no_such_key`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`offset_out_of_range`; `log_replaced`: the bookmark is from before a deletion or a restore; `tiered`: the key may be in the object store.", body = Problem, content_type = "application/problem+json"),
        (status = 502, description = "`object_unreadable`: an object with tiered messages is missing, damaged or cannot be decrypted.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn read(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    query: Query,
) -> Result<Reply, Problem> {
    let mut start = StartRequest::from_query(&query)?.start()?;
    if let Some(key) = query.exact_text("key")? {
        return Ok(read_key(&caller, topic, key).await?.into_reply());
    }
    if let Some(last) = query.count("last", limits::HTTP_INBOX_MESSAGES_MAX)? {
        let end = read_page(&caller, &topic, Start::Latest, None, 1, Duration::ZERO).await?.next;
        start = Start::Bookmark(Bookmark { after: Offset(end.after.0.saturating_sub(last as u64)), ..end });
    }
    Ok(read_page(&caller, &topic, start, None, query.limit()?, query.wait()?).await?.into_reply())
}

/// Reads the last message with a key. The end of the topic is read first, so that continuing from the page's bookmark
/// misses no later message.
async fn read_key(caller: &Caller, topic: Name, key: &str) -> Result<Page, Problem> {
    let Page { next, end, .. } = read_page(caller, &topic, Start::Latest, None, 1, Duration::ZERO).await?;
    let last = query::Query::LastWithKey { topic, key: key.to_owned() };
    let mut result = caller.connect()?.query(&last, Duration::ZERO).await?;
    let (delivery, content) = result.take_messages().pop().ok_or(ErrorCode::NoSuchKey)?;
    let messages = vec![Message::new(&delivery, &content)];
    let end = end.max(delivery.offset);
    Ok(Page { messages, next, missed: 0, end, permit: result.permit })
}

/// A page of a retained topic.
pub(super) struct Page {
    messages: Vec<Message>,
    next: Bookmark,
    missed: u64,
    end: Offset,
    permit: BufferPermit,
}

impl Page {
    pub fn into_reply(self) -> Reply {
        let Self { messages, next, missed, end, permit } = self;
        let page = TopicMessages { messages, bookmark: bookmark_text(next), up_to: next.after.0, missed, end: end.0 };
        Reply::json(StatusCode::OK, &page).with_permit(permit)
    }
}

/// Reads a retained topic as a new request.
pub(super) async fn read_page(
    caller: &Caller,
    topic: &Name,
    start: Start,
    cursor: Option<OpenCursor>,
    limit: usize,
    wait: Duration,
) -> Result<Page, Problem> {
    let read = query::Query::Read { topic: topic.clone(), start, cursor, limit: limit as u32 };
    let mut result = caller.connect()?.query(&read, wait).await?;
    let Answer::Read { next, missed, end } = result.answer else { return Err(Problem::unexpected_answer()) };
    let messages = result.take_messages().iter().map(|(delivery, content)| Message::new(delivery, content)).collect();
    Ok(Page { messages, next, missed, end, permit: result.permit })
}

/// Streams a retained topic's past, and then its new messages.
///
/// Events: `message` for each message; `missed` with the number of offsets that retention removed before they were
/// read; `bookmark` when the position changes without a message, as it does at the start; `end` with the reason when
/// the stream ends. Event ids are bookmarks, so a reconnect to any server has no gap and no duplicate.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/events", tag = "replay", operation_id = "watchTopic",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        StartParams,
        ("Last-Event-ID" = Option<String>, Header, description = "Resume after this event. Takes precedence over the query."),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream", body = String),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`offset_out_of_range`; `log_replaced`: the bookmark is from before a deletion or a restore.", body = Problem, content_type = "application/problem+json"),
        (status = 502, description = "`object_unreadable`: an object with tiered messages is missing, damaged or cannot be decrypted.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn events(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    head: Parts,
    query: Query,
) -> Result<Reply, Problem> {
    let mut start = StartRequest::from_query(&query)?.start()?;
    if let Some(id) = head.headers.get("last-event-id").filter(|id| !id.is_empty()) {
        start = Start::Bookmark(parse_bookmark("Last-Event-ID", id.to_str().unwrap_or_default())?);
    }
    let permit = push_permit(&caller)?;
    // Read once before the stream starts, so that errors get a proper HTTP status.
    let page = read_page(&caller, &topic, start, None, limits::HTTP_INBOX_MESSAGES_MAX, Duration::ZERO).await?;
    let watcher = TopicWatcher {
        shutdown: caller.broker().stopping(),
        caller,
        topic,
        position: page.next,
        first: Some(page),
        _buffer_permit: None,
        ended: false,
        _permit: permit,
    };
    Ok(Reply::events(futures::stream::unfold(watcher, TopicWatcher::next)))
}

struct TopicWatcher {
    caller: Caller,
    shutdown: WatchReceiver<bool>,
    topic: Name,
    /// Where the next read starts.
    position: Bookmark,
    first: Option<Page>,
    /// Covers the previous chunk, which has been written by the time the next one is requested.
    _buffer_permit: BufferPermit,
    ended: bool,
    _permit: PushPermit,
}

impl TopicWatcher {
    async fn next(mut self) -> Option<(Bytes, Self)> {
        self._buffer_permit = None;
        if self.ended {
            return None;
        }
        let mut text = String::new();
        let reported = self.first.is_none().then_some(self.position);
        let start = Start::Bookmark(self.position);
        let limit = limits::HTTP_INBOX_MESSAGES_MAX;
        let page = match self.first.take() {
            Some(page) => Ok(page),
            None => tokio::select! {
                biased;
                _ = self.shutdown.changed() => Err(Problem::from(ErrorCode::Stopping)),
                page = read_page(&self.caller, &self.topic, start, None, limit, POLL_INTERVAL) => page,
            },
        };
        match page {
            Ok(page) => {
                write_events(&page, reported, &mut text);
                self.position = page.next;
                self._buffer_permit = page.permit;
            }
            Err(problem) => {
                self.ended = true;
                write_event(&mut text, "end", None, &problem);
            }
        }
        Some((text.into(), self))
    }
}

/// Appends the events of a page. `reported` is the id of the stream's last event.
fn write_events(page: &Page, mut reported: Option<Bookmark>, text: &mut String) {
    if page.missed > 0 {
        write_event(text, "missed", None, &json!({ "missed": page.missed }));
    }
    for message in &page.messages {
        let bookmark = reported.insert(Bookmark { after: Offset(message.offset), ..page.next });
        write_event(text, "message", Some(&bookmark_text(*bookmark)), message);
    }
    if reported != Some(page.next) {
        let bookmark = bookmark_text(page.next);
        write_event(text, "bookmark", Some(&bookmark), &json!({ "bookmark": bookmark }));
    }
}
