//! Requests and replies.

use std::time::Duration;

use hyper::StatusCode;
use rand::Rng as _;

use super::model::{Message, MessageSchema, Sending};
use super::problem::{Outcome, Problem};
use super::query::Query;
use super::reply::Reply;
use crate::intake::Room;
use restante_broker::{Asked, Visit, request_headers};
use restante_proto::command::reply_name;
use restante_proto::sharing::Recipients;
use restante_runtime as runtime;

/// How long a reply is waited for, if nobody says how long.
const DEADLINE: Duration = Duration::from_secs(10);

/// Sends a message that asks for a reply, and waits for it. A request to nobody fails at once.
///
/// The message has the headers `reply-to`, `correlation-id` and `deadline-ms`. Whoever answers sends a message to the client that
/// `reply-to` names, with the same `correlation-id` among its headers: `restante reply` does, and so does any program.
#[utoipa::path(
    post, path = "/v1/requests", tag = "messages", operation_id = "request",
    params(("wait" = Option<u32>, Query, description = "The deadline in seconds; 10 if it is not given.", minimum = 0, maximum = 60)),
    request_body(content = MessageSchema, content_type = "application/json"),
    responses(
        (status = 200, description = "The reply.", body = Message),
        (status = 400, description = "The body is not understood.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: the sender; `no_such_client`: the recipient.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`inbox_full`; `not_one_client`: a request goes to one.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "The body is of another type.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_streams`, `too_many_clients`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Not now: `Retry-After` says when to ask again.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "`no_reply`: none came in time, and the request may still be answered; or nobody knows whether it was sent.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn request(
    visit: &Visit,
    query: &Query,
    sending: Sending,
    (body, room): (Vec<u8>, Room),
) -> Result<Reply, Problem> {
    let from = sending.from()?;
    let deadline = match query.whole("wait")? {
        None => DEADLINE,
        Some(_) => query.wait()?,
    };
    let until = runtime::now() + deadline;
    let replies = reply_name(&from, runtime::rng().next_u64()).map_err(Problem::invalid)?;
    let outgoing = sending.outgoing_with(request_headers(&replies, deadline))?;
    if !matches!(outgoing.to, Recipients::Client(_)) {
        return Err(Problem::new(StatusCode::CONFLICT, "not_one_client", "a request goes to one client"));
    }
    let sent = visit.request(&from, &replies, &outgoing).await;
    let inbox = sent.map_err(|failure| Problem::of_send(failure, &outgoing.to))?;
    // It may wait for long, and others are not to wait for its room.
    drop((sending, outgoing, body, room));
    let silence = match inbox.reply(until).await {
        Asked::Replied(delivery, content, room) => {
            return Ok(Reply::json(StatusCode::OK, &Message::new(&delivery, &content)).holding(room));
        }
        Asked::NoReply => format!("no reply came within {deadline:?}"),
        Asked::Left => "this server could not wait for the reply any longer".to_owned(),
    };
    let detail = format!("{silence}; the request was sent, and may still be answered");
    let problem = Problem::new(StatusCode::GATEWAY_TIMEOUT, "no_reply", detail);
    Err(Problem { outcome: Outcome::Unknown, ..problem })
}
