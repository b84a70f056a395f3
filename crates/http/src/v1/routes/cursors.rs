//! The named cursors of retained topics.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::{Caller, RequestSession};
use restante_proto::messaging::retention::{OpenCursor, Start};
use restante_proto::messaging::sharing::Delivered;
use restante_proto::queue::LeaseStatus;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{self, CursorInfo};
use restante_proto::{Epoch, Name, Offset};

use super::answers::ask;
use super::deliveries::ack_and_send;
use super::replay::read_page;
use crate::v1::extract::{CursorPath, Json, OptionalJson, TopicOrFamilyPath};
use crate::v1::headers::Trace;
#[cfg(test)]
use crate::v1::model::TopicMessages;
use crate::v1::model::{
    CommitRequest, Cursor, Cursors, OpenedCursor, Settled, StartRequest, bookmark_text, parse_bookmark, sender,
};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// Lists a retained topic's cursors in name order.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/cursors", tag = "replay", operation_id = "listCursors",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of cursors.", body = Cursors),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.name("after")?;
    let limit = query.listing_limit()?;
    let page = ask!(session, Cursors, query::Query::Cursors { topic, after, limit })?;
    let cursors = page.items.into_iter().map(Cursor::from).collect();
    Ok(Reply::json(StatusCode::OK, &Cursors { cursors, more: page.more }))
}

/// Returns a cursor's position and lag.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/cursors/{cursor}", tag = "replay", operation_id = "getCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 200, description = "The cursor.", body = Cursor),
        (status = 404, description = "`not_retained`, `no_such_cursor`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &Cursor::from(describe(&caller.connect()?, topic, name).await?)))
}

async fn describe(session: &RequestSession, topic: Name, name: Name) -> Result<CursorInfo, Problem> {
    ask!(session, Cursor, query::Query::Cursor { topic, name })
}

/// Moves a cursor forwards or backwards, or creates it. Its consumer gets `cursor_moved`, and must open it again.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/topics/{topic}/cursors/{cursor}", tag = "replay", operation_id = "moveCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    request_body(content = StartRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The moved cursor.", body = Cursor),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`; `no_such_cursor`: it was deleted at once.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`offset_out_of_range`; `log_replaced`: the bookmark is from before a deletion or a restore.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_cursors`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn move_to(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
    Json(body, _permit): Json<StartRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::MoveCursor { topic: topic.clone(), name: name.clone(), to: body.start()? }).await?;
    let info = describe(&session, topic, name).await.map_err(Problem::after_partial_success)?;
    Ok(Reply::json(StatusCode::OK, &Cursor::from(info)))
}

/// Deletes a cursor.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/topics/{topic}/cursors/{cursor}", tag = "replay", operation_id = "deleteCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The cursor was deleted."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`, `no_such_cursor`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::DeleteCursor { topic, name }).await?;
    Ok(Reply::no_content())
}

/// Makes the caller the consumer of a cursor, and fences the previous one.
///
/// A cursor that does not exist is created at the place in the request body. An existing one keeps its position.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/topics/{topic}/cursors/{cursor}/open", tag = "replay", operation_id = "openCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    request_body(content = Option<StartRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The open cursor.", body = OpenedCursor),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`offset_out_of_range`; `log_replaced`: the bookmark is from before a deletion or a restore.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_cursors`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn open(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
    OptionalJson(body, _permit): OptionalJson<StartRequest>,
) -> Result<Reply, Problem> {
    let attached = caller.connect()?.attach_cursor(&topic, name, body.start()?).await?;
    let epoch = attached.link.epoch;
    let bookmark = attached.bookmark();
    let opened = OpenedCursor { epoch: epoch.0, committed: bookmark.after.0, bookmark: bookmark_text(bookmark) };
    Ok(Reply::json(StatusCode::OK, &opened))
}

/// Reads the messages after an open cursor, without moving it. With `wait` this is a long poll.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/cursors/{cursor}/messages", tag = "replay", operation_id = "readCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("epoch" = u64, Query, description = "The epoch under which the cursor was opened.", minimum = 0),
        ("bookmark" = Option<String>, Query, description = "Read ahead from here, instead of from the committed position.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
        ("limit" = Option<u32>, Query, description = "Maximum number of messages. Defaults to 100. Large messages shorten the page.", minimum = 1, maximum = 1000),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a message at the end of the topic. The wait ends after 30 at the latest.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "A page of messages.", body = TopicMessages),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`, `no_such_cursor`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`cursor_taken`, `cursor_moved`, `offset_out_of_range`, `log_replaced`", body = Problem, content_type = "application/problem+json"),
        (status = 502, description = "`object_unreadable`: an object with tiered messages is missing, damaged or cannot be decrypted.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn read(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
    query: Query,
) -> Result<Reply, Problem> {
    let epoch = Epoch(query.integer("epoch")?.ok_or(QueryError::Missing("epoch"))?);
    let limit = query.limit()?;
    let wait = query.wait()?;
    let bookmark = match query.text("bookmark")? {
        Some(text) => parse_bookmark("bookmark", text)?,
        None => describe(&caller.connect()?, topic.clone(), name.clone()).await?.bookmark,
    };
    let cursor = Some(OpenCursor { topic: topic.clone(), name, epoch });
    Ok(read_page(&caller, &topic, Start::Bookmark(bookmark), cursor, limit, wait).await?.into_reply())
}

/// Advances an open cursor. It never moves back. Idempotent.
///
/// The messages in `send` are sent atomically with the commit, unless the cursor has already reached `up_to`. If one is
/// rejected, none is sent and the cursor stays.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/topics/{topic}/cursors/{cursor}/commit", tag = "replay", operation_id = "commitCursor",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("cursor" = String, Path, description = "The cursor's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    request_body(content = CommitRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The cursor has reached `up_to`.", body = Settled),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_retained`, `no_such_cursor`; `not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`cursor_taken`, `cursor_moved`, or with `send` `fenced`; `offset_out_of_range`; \
             `inbox_full`, `queue_full`, `subscriber_full`, `no_subscribers`, `too_many_inboxes`, \
             `too_many_scheduled`: a result was rejected.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body or the results are too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn commit(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    CursorPath(name): CursorPath,
    trace: Trace,
    Json(body, _permit): Json<CommitRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let from = sender("from", body.from.as_deref())?;
    let cursor = OpenCursor { topic, name, epoch: Epoch(body.epoch) };
    let up_to = Offset(body.up_to);
    let commit = Operation::CommitCursor { cursor: cursor.clone(), up_to, close: body.close };
    if body.send.is_empty() {
        session.operate(commit).await?;
        return Ok(Reply::json(StatusCode::OK, &Settled::from(LeaseStatus::Acked)));
    }
    let settled =
        ack_and_send(&session, &from, Delivered::Cursor { cursor, offset: up_to }, &body.send, &trace).await?;
    if body.close {
        session.operate(commit).await.map_err(|failure| Problem::from(failure).after_partial_success())?;
    }
    Ok(Reply::json(StatusCode::OK, &settled))
}
