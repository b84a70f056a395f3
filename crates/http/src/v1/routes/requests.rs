//! Request/reply.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::http::request::Parts;
use rand::Rng as _;
use restante_broker::Caller;
use restante_broker::{RequestOutcome, request_headers};
use restante_proto::messaging::internal::reply_name;
use restante_proto::messaging::sharing::Recipients;
use restante_runtime as runtime;

use super::messages::Posted;
#[cfg(test)]
use super::messages::{KeptHeaderParams, OrderParams, SenderParams};
use crate::v1::extract::RawBody;
use crate::v1::headers::idempotency_key;
use crate::v1::model::Message;
#[cfg(test)]
use crate::v1::model::MessageSchema;
use crate::v1::problem::{Outcome, Problem};
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// The default for `wait`.
const REPLY_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Sends a request and waits for its reply.
///
/// The destination is one client, or a queue of responders. If the query names it, the request body is the payload.
///
/// The message carries the headers `reply-to`, `correlation-id` and `deadline-ms`. To reply, send a message to the
/// client named in `reply-to` with the same `correlation-id`, as `restante reply` does. The request expires when the
/// wait ends, and is not delivered after that.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/requests", tag = "messages", operation_id = "sendRequest",
    params(
        ("wait" = Option<f64>, Query, description = "Seconds to wait for the reply. Defaults to 10.", minimum = 0, maximum = 60),
        ("to" = Option<String>, Query, description = "A client as the destination.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("queue" = Option<String>, Query, description = "A queue as the destination.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        SenderParams, OrderParams, KeptHeaderParams,
    ),
    request_body(content = MessageSchema, content_type = "application/json"),
    responses(
        (status = 200, description = "The reply.", body = Message),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`inbox_full`, `queue_full`; `not_one_client`: `to` must be a single client or a queue.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_producers`, `too_many_requesters`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "`no_reply`: the request was sent but not answered in time; `unknown`: it may or may not have \
             been sent.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn request(
    Extension(caller): Extension<Caller>,
    head: Parts,
    query: Query,
    RawBody(body, permit): RawBody,
) -> Result<Reply, Problem> {
    // Ignoring the key would make a retry look safe, although it is a second request.
    if idempotency_key(&head.headers)?.is_some() {
        return Err(Problem::invalid_field("Idempotency-Key", "must be omitted: a retried request is sent again"));
    }
    let session = caller.connect()?;
    let posted = Posted::parse(&head, &query, &body, None)?;
    posted.message.without_relations()?;
    let from = posted.message.from()?;
    let deadline = match query.text("wait")? {
        None => REPLY_TIMEOUT_DEFAULT,
        Some(_) => query.wait()?,
    };
    let until = runtime::now() + deadline;
    let replies = reply_name(&from, runtime::rng().next_u64()).map_err(Problem::invalid)?;
    let outgoing = posted.encode(request_headers(&replies, deadline))?;
    if !matches!(outgoing.to, Recipients::Client(_) | Recipients::Queue(_)) {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "not_one_client",
            "a request must be addressed to exactly one client, or to a queue",
        ));
    }
    let sent = session.request(&from, &replies, &outgoing, until).await;
    let inbox = sent.map_err(|failure| Problem::of_send(failure, &outgoing.to))?;
    // Release the request's buffer budget before the wait, which can be long.
    drop(posted);
    drop((body, outgoing, permit));
    let cause = match inbox.reply(until).await {
        RequestOutcome::Replied(delivery, content, permit) => {
            return Ok(Reply::json(StatusCode::OK, &Message::new(&delivery, &content)).with_permit(permit));
        }
        RequestOutcome::NoReply => format!("no reply within {deadline:?}"),
        RequestOutcome::Interrupted => "the server stopped waiting for the reply".to_owned(),
    };
    let detail = format!("{cause}; the request was sent, and a responder may have received it");
    let problem = Problem::new(StatusCode::GATEWAY_TIMEOUT, "no_reply", detail);
    Err(Problem { outcome: Outcome::Unknown, ..problem })
}
