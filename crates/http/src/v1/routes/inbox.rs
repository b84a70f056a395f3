//! Reading an inbox: peeks, long polls, raw payloads, attaching and acking.

use axum::Extension;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, HeaderName};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use restante_broker::Caller;
use restante_broker::{PeekOptions, RequestSession};
use restante_proto::limits;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::decode_content;
use restante_proto::request::operation::Operation;
use restante_proto::{Epoch, Id, Name, Offset, RegistrationId};

use super::answers::remove;
use super::messages::request_id;
use crate::v1::extract::{ClientPath, Json, OffsetPath, OptionalJson};
use crate::v1::model::{AckRequest, AckResponse, AttachRequest, AttachResponse, CONTENT_TYPE, Inbox, Range};
#[cfg(test)]
use crate::v1::model::{Binary, Removed};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// The characters that are percent-encoded in a name: all but the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns unacked messages without removing them.
///
/// With `wait` this is a long poll. With `consumer` it reads as that consumer, and fails with 409 once another one has
/// attached.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox", tag = "inbox", operation_id = "getInbox",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<u64>, Query, description = "Return only messages after this offset. Requires `registration` or `consumer`.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` belongs to. Offsets are reused after a restore or a new \
             registration; the request then fails with 409 instead of skipping messages.", minimum = 0),
        ("limit" = Option<u32>, Query, description = "Maximum number of messages. A response holds at most 1 MiB of payloads, or a single message.", minimum = 1, maximum = 1000),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a message if there is none.", minimum = 0, maximum = 60),
        ("consumer" = Option<String>, Query, description = "Read as this attached consumer, given as `registration:epoch`.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
    ),
    responses(
        (status = 200, description = "The inbox and a page of its backlog.", body = Inbox),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`: another consumer has attached; `registration_ended`; `attached_by_session`.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let options = PeekOptions {
        is_stream: false,
        after: query.after_for_consumer()?,
        limit: query.count("limit", limits::HTTP_INBOX_MESSAGES_MAX)?.unwrap_or(0),
        wait: query.wait()?,
        consumer: query.consumer()?,
        registration: query.registration()?,
    };
    let page = session.peek(&name, options).await?;
    let inbox = Inbox::new(&name, &page, options.after, options.consumer.is_some());
    Ok(Reply::json(StatusCode::OK, &inbox).with_permit(page.permit))
}

/// Returns the raw payload of one unacked message, with the content type it was sent with.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/messages/{offset}", tag = "inbox", operation_id = "getMessage",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("offset" = u64, Path, description = "The message's offset.", minimum = 0),
        ("registration" = u64, Query, description = "The registration that the offset belongs to.", minimum = 0),
    ),
    responses(
        (status = 200, description = "The payload.", content_type = "application/octet-stream", body = Binary, headers(("Restante-From" = String, description = "The sender's name, percent-encoded."))),
        (status = 400, description = "Invalid offset or registration.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_message`: the message was acked or never existed.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`registration_ended`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn message(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    OffsetPath(offset): OffsetPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = Offset(offset.0.saturating_sub(1));
    let registration = Some(query.registration()?.ok_or(QueryError::Missing("registration"))?);
    let page = session.peek(&name, PeekOptions { after, registration, limit: 1, ..PeekOptions::default() }).await?;
    let found = page.messages.first().filter(|(delivery, _)| delivery.offset == offset);
    let Some((delivery, content)) = found else {
        let detail = format!("the inbox of {name} has no unacked message at offset {offset}");
        return Err(Problem::new(StatusCode::NOT_FOUND, "no_such_message", detail));
    };
    // A delivery receipt has no content.
    let (headers, body) = decode_content(content).unwrap_or_default();
    let content_type =
        headers.iter().find(|(name, _)| name == CONTENT_TYPE).map_or("application/octet-stream", |(_, v)| v);
    // The payload is untrusted: a browser must not run it as a page of this origin.
    Ok(Reply::bytes(StatusCode::OK, content_type, body)
        .with_header(CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'")
        .with_header(
            HeaderName::from_static("restante-from"),
            &utf8_percent_encode(&delivery.from, RESERVED).to_string(),
        )
        .with_permit(page.permit))
}

/// Attaches as the inbox's consumer. The previous consumer is fenced and can no longer ack.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/clients/{name}/inbox/consumer", tag = "inbox", operation_id = "attachConsumer",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = Option<AttachRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The attached consumer.", body = AttachResponse),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`: `epoch` is not the current epoch; `registration_ended`.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with `request_id` and `epoch`.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn attach(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    OptionalJson(body, _permit): OptionalJson<AttachRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let prefetch = body.prefetch.unwrap_or(u64::from(limits::PREFETCH_DEFAULT));
    let prefetch = u32::try_from(prefetch).ok().filter(|prefetch| (1..=limits::PREFETCH_MAX).contains(prefetch));
    let Some(prefetch) = prefetch else {
        return Err(Problem::invalid_field("prefetch", format!("must be between 1 and {}", limits::PREFETCH_MAX)));
    };
    let request_id = request_id("attach", &name, body.request_id.as_deref())?;
    let attached =
        session.attach(&name, request_id, body.registration.map(Id), body.epoch.map(Epoch), prefetch).await?;
    let attached = AttachResponse {
        registration: attached.link.consumer.0,
        epoch: attached.link.epoch.0,
        acked: attached.acked.0,
        prefetch,
    };
    Ok(Reply::json(StatusCode::OK, &attached))
}

/// Detaches the consumer. This is optional, but `delivered` limits which messages the next consumer sees as
/// redelivered.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/clients/{name}/inbox/consumer", tag = "inbox", operation_id = "detachConsumer",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("consumer" = String, Query, description = "The consumer to detach, given as `registration:epoch`.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
        ("delivered" = Option<u64>, Query, description = "The last offset that the consumer received.", minimum = 0),
    ),
    responses(
        (status = 204, description = "The consumer was detached."),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`; `registration_ended`; `attached_by_session`: only its own session can \
             detach a native consumer.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn detach(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let Some((registration, epoch)) = query.consumer()? else {
        return Err(Problem::invalid(
            "query parameter `consumer` is required, as in `consumer=65536:1` (registration:epoch)",
        )
        .at("consumer"));
    };
    let delivered = query.integer("delivered")?.map(Offset);
    session.detach(&name, registration, epoch, delivered).await?;
    Ok(Reply::no_content())
}

/// Acks messages, removing them from the inbox. Valid only for the given registration and epoch. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/clients/{name}/inbox/acks", tag = "inbox", operation_id = "ack",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = AckRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The messages were acked.", body = AckResponse),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`; `registration_ended`; `attached_by_session`; `offset_out_of_range`: an \
             offset is beyond the end of the inbox.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    Json(body, _permit): Json<AckRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let acked = submit_ack(&session, &name, &body).await?;
    Ok(Reply::json(StatusCode::OK, &AckResponse { acked: acked.0 }))
}

/// Removes an inbox's unacked messages, which count as purged. Delayed messages stay; see `DELETE /v1/delayed`.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/clients/{name}/messages", tag = "inbox", operation_id = "purgeInbox",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The messages were removed.", body = Removed),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn purge(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &remove(&caller.connect()?, Operation::Purge(Address::Inbox(name))).await?))
}

/// Validates and submits an ack. Returns the new ack floor.
pub(super) async fn submit_ack(session: &RequestSession, name: &Name, body: &AckRequest) -> Result<Offset, Problem> {
    if body.ranges.len() > limits::ACK_RANGES_MAX {
        return Err(Problem::invalid_field("ranges", format!("may have at most {} entries", limits::ACK_RANGES_MAX)));
    }
    let ranges = normalize_ranges(body.up_to, &body.ranges);
    let consumer: (RegistrationId, Epoch) = (Id(body.registration), Epoch(body.epoch));
    Ok(session.ack(name, consumer, Offset(body.up_to), ranges).await?)
}

/// Sorts and merges `ranges` and clips them to offsets above `up_to`, as the state machine requires.
fn normalize_ranges(up_to: u64, ranges: &[Range]) -> Vec<(Offset, Offset)> {
    let mut sorted: Vec<(u64, u64)> =
        ranges.iter().map(|range| (range.from.max(up_to.saturating_add(1)), range.to)).collect();
    sorted.retain(|(from, to)| from <= to);
    sorted.sort_unstable();
    let mut merged: Vec<(Offset, Offset)> = Vec::new();
    for (from, to) in sorted {
        match merged.last_mut() {
            Some((_, last)) if from <= last.0.saturating_add(1) => last.0 = last.0.max(to),
            _ => merged.push((Offset(from), Offset(to))),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_and_merged() {
        let at = |pairs: &[(u64, u64)]| pairs.iter().map(|(a, b)| (Offset(*a), Offset(*b))).collect::<Vec<_>>();
        let ranges =
            |pairs: &[(u64, u64)]| pairs.iter().map(|(from, to)| Range { from: *from, to: *to }).collect::<Vec<_>>();
        assert_eq!(normalize_ranges(3, &ranges(&[(9, 9), (1, 2), (2, 5), (6, 7), (20, 10)])), at(&[(4, 7), (9, 9)]));
        assert_eq!(normalize_ranges(0, &[]), []);
        assert_eq!(normalize_ranges(0, &ranges(&[(1, u64::MAX), (5, 6)])), at(&[(1, u64::MAX)]));
    }
}
