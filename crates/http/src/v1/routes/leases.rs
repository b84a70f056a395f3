//! Receiving from a queue, and settling the leases.

use std::collections::{BTreeMap, BTreeSet};

use axum::Extension;
use axum::http::StatusCode;
use futures::future::join_all;
use restante_broker::{Caller, ReceiveOptions, RequestError, Session};
use restante_proto::queue::{LeaseStatus, Settlement, Tags};
use restante_proto::sharing::Delivered;
use restante_proto::{ConsumerId, Tag, limits};

use super::deliveries::ack_and_send;
use crate::v1::extract::{Json, LeasePath, OptionalJson, QueuePath};
use crate::v1::headers::Trace;
use crate::v1::model::{
    AckAndSendRequest, AckLeasesRequest, AckedLeases, ExtendRequest, Lease, LeaseToken, LeasedMessage, LeasedMessages,
    Message, NackRequest, ReceiveRequest, Settled, sender,
};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Leases messages from a queue. With `wait` this is a long poll, which returns as soon as one message is ready.
///
/// Ack, nack or extend each lease before its deadline, at any server. Otherwise the attempt counts as failed and the
/// message is delivered again. That also happens if this response is lost.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/queues/{queue}/receive", tag = "leases", operation_id = "receive",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a message if none is ready.", minimum = 0, maximum = 60),
    ),
    request_body(content = Option<ReceiveRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The leased messages, if any.", body = LeasedMessages),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_consumers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Messages may have been leased. They return when their leases expire.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn receive(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    query: Query,
    OptionalJson(body, permit): OptionalJson<ReceiveRequest>,
) -> Result<Reply, Problem> {
    // Release the request's buffer budget before the wait, which can be long.
    drop(permit);
    let (max_messages, lease_ms) = body.limits()?;
    let options = ReceiveOptions { max_messages, lease_ms, wait: query.wait()? };
    let Some(received) = caller.connect()?.receive(&queue, options).await? else {
        return Ok(Reply::json(StatusCode::OK, &LeasedMessages { messages: Vec::new() }));
    };
    let messages = received.messages.iter().map(|(tag, delivery, content)| LeasedMessage {
        lease: Lease { consumer: received.consumer, tag: *tag }.to_string(),
        lease_ms: received.lease_ms,
        message: Message::new(delivery, content),
    });
    Ok(Reply::json(StatusCode::OK, &LeasedMessages { messages: messages.collect() }).with_permit(received.permit))
}

/// Acks a leased message, which removes it from its queue. Idempotent.
///
/// The messages in `send` are sent atomically with the ack, so they are stored exactly once however often the worker or
/// the request is retried. If one is rejected, none is sent and the lease continues.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/ack", tag = "leases", operation_id = "ackLease",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = Option<AckAndSendRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The message is acked, by this request or an earlier one.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`stale_lease`: see `lease_status`; `inbox_full`, `queue_full`, `subscriber_full`, `no_subscribers`, `too_many_inboxes`, \
             `too_many_scheduled`: a result was rejected.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body or the results are too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack(
    Extension(caller): Extension<Caller>,
    LeasePath(lease): LeasePath,
    trace: Trace,
    OptionalJson(body, _permit): OptionalJson<AckAndSendRequest>,
) -> Result<Reply, Problem> {
    let (session, from) = (caller.connect()?, sender("from", body.from.as_deref())?);
    if body.send.is_empty() {
        return settle(&session, lease, Settlement::Ack).await;
    }
    let delivered = Delivered::Lease { consumer: lease.consumer, tag: lease.tag };
    Ok(Reply::json(StatusCode::OK, &ack_and_send(&session, &from, delivered, &body.send, &trace).await?))
}

/// Gives a leased message back: releases it, retries it or dead-letters it. A retried request returns the first outcome.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/nack", tag = "leases", operation_id = "nackLease",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = Option<NackRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "`released`, `retrying` or `dead_lettered`.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`stale_lease`: see `lease_status`.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn nack(
    Extension(caller): Extension<Caller>,
    LeasePath(lease): LeasePath,
    OptionalJson(body, _permit): OptionalJson<NackRequest>,
) -> Result<Reply, Problem> {
    settle(&caller.connect()?, lease, Settlement::Nack(body.nack()?)).await
}

/// Moves a lease's deadline to a duration from now.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/extend", tag = "leases", operation_id = "extendLease",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = Option<ExtendRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The lease has its new deadline.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`stale_lease`: see `lease_status`.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn extend(
    Extension(caller): Extension<Caller>,
    LeasePath(lease): LeasePath,
    OptionalJson(body, _permit): OptionalJson<ExtendRequest>,
) -> Result<Reply, Problem> {
    settle(&caller.connect()?, lease, Settlement::Extend { lease_ms: body.lease_ms()? }).await
}

async fn settle(session: &Session, lease: Lease, settlement: Settlement) -> Result<Reply, Problem> {
    let settled = session.settle(lease.consumer, vec![(lease.tag.into(), settlement.clone())]).await?;
    let &(_, status) = settled.statuses.first().ok_or_else(Problem::unexpected_answer)?;
    if !settlement.leads_to(status) {
        return Err(Problem::stale_lease(status));
    }
    Ok(Reply::json(StatusCode::OK, &Settled::from(status)))
}

/// Acks several leases, of any queues. A stale lease does not affect the others. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/ack", tag = "leases", operation_id = "ackLeases",
    request_body(content = AckLeasesRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The status of each lease.", body = AckedLeases),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack_many(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<AckLeasesRequest>,
) -> Result<Reply, Problem> {
    const { assert!(limits::HTTP_BATCH_MAX <= limits::SETTLEMENTS_MAX, "the acks of one consumer must fit a command") };
    if !(1..=limits::HTTP_BATCH_MAX).contains(&body.leases.len()) {
        return Err(Problem::invalid_field("leases", format!("must have 1 to {} entries", limits::HTTP_BATCH_MAX)));
    }
    let parse =
        |(index, token): (usize, &LeaseToken)| token.0.parse().map_err(|it: Problem| it.in_element("leases", index));
    let leases = body.leases.iter().enumerate().map(parse).collect::<Result<Vec<Lease>, _>>()?;
    let mut by_consumer = BTreeMap::<ConsumerId, BTreeSet<Tag>>::new();
    for lease in &leases {
        by_consumer.entry(lease.consumer).or_default().insert(lease.tag);
    }
    let session = caller.connect()?;
    let acks = by_consumer.iter().map(|(consumer, tags)| session.settle(*consumer, ack_ranges(tags)));
    let results = join_all(acks).await;
    let has_effect = results.iter().any(|result| matches!(result, Ok(_) | Err(RequestError::Unknown)));
    let mut statuses = BTreeMap::new();
    for (consumer, result) in by_consumer.into_keys().zip(results) {
        let result = result.map_err(Problem::from);
        let settled = if has_effect { result.map_err(Problem::after_partial_success) } else { result }?;
        for (tags, status) in settled.statuses {
            statuses.extend((tags.first.0..=tags.last.0).map(|tag| (Lease { consumer, tag: Tag(tag) }, status)));
        }
    }
    let statuses: Option<Vec<LeaseStatus>> = leases.iter().map(|lease| statuses.get(lease).copied()).collect();
    let statuses = statuses.ok_or_else(Problem::unexpected_answer)?;
    let acked = statuses.iter().filter(|status| **status == LeaseStatus::Acked).count();
    Ok(Reply::json(StatusCode::OK, &AckedLeases { acked, statuses }))
}

/// Acks `tags` in as few ranges as possible.
fn ack_ranges(tags: &BTreeSet<Tag>) -> Vec<(Tags, Settlement)> {
    let mut ranges: Vec<(Tags, Settlement)> = Vec::new();
    for &tag in tags {
        match ranges.last_mut() {
            Some((range, _)) if range.last.0 + 1 == tag.0 => range.last = tag,
            _ => ranges.push((tag.into(), Settlement::Ack)),
        }
    }
    ranges
}
