//! Listing and cancelling delayed messages.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{self, Answer};
use restante_proto::{Id, Timestamp};

use super::answers::remove_all;
#[cfg(test)]
use super::messages::DestinationParams;
#[cfg(test)]
use crate::v1::model::Removed;
use crate::v1::model::{DelayedMessage, DelayedMessages, Message};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// Lists the delayed messages that are not due yet, for one destination or for all.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/delayed", tag = "messages", operation_id = "listDelayed",
    params(
        DestinationParams,
        ("after" = Option<String>, Query, description = "The `next` of the previous page.", pattern = "^[0-9a-f]{32}$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of delayed messages.", body = DelayedMessages),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`, `no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let after = query.text("after")?.map(parse_page_token).transpose()?;
    let list = query::Query::Scheduled { to: query.destination()?, after, limit: query.listing_limit()? };
    let mut result = caller.connect()?.query(&list, Duration::ZERO).await?;
    let messages = result.take_messages();
    let Answer::Scheduled { items, next } = result.answer else { return Err(Problem::unexpected_answer()) };
    let delayed = items.iter().zip(messages).map(|(item, (delivery, content))| DelayedMessage {
        id: item.id.0,
        to: (&item.to).into(),
        deliver_at: item.due.to_string(),
        suspended: item.due == Timestamp::MAX,
        message: Message::new(&delivery, &content),
    });
    let next = next.map(|(high, low)| format!("{high:016x}{low:016x}"));
    let page = DelayedMessages { delayed: delayed.collect(), next };
    Ok(Reply::json(StatusCode::OK, &page).with_permit(result.permit))
}

fn parse_page_token(text: &str) -> Result<(u64, u64), Problem> {
    let is_hex = text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let token = u128::from_str_radix(text, 16).ok().filter(|_| is_hex);
    let token = token.ok_or_else(|| Problem::invalid_field("after", "must be the `next` of the previous page"))?;
    Ok(((token >> 64) as u64, token as u64))
}

/// Cancels one or all of a destination's delayed messages. The destination is required. Other recipients of the same
/// message keep their copies.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/delayed", tag = "messages", operation_id = "cancelDelayed",
    params(
        DestinationParams,
        ("id" = Option<u64>, Query, description = "Cancel only the message with this id.", minimum = 0),
    ),
    responses(
        (status = 200, description = "The messages were cancelled.", body = Removed),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`, `no_such_queue`; `no_such_message`: it is due or cancelled already.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Some of the messages may have been cancelled.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn cancel(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let to = query.destination()?.ok_or(QueryError::Destination)?;
    let id = query.integer("id")?.map(Id);
    Ok(Reply::json(StatusCode::OK, &remove_all(&caller, Operation::CancelScheduled { to, id }).await?))
}
