//! Receiving from a queue, and settling the leases.

use std::collections::BTreeMap;

use axum::Extension;
use axum::http::StatusCode;
use futures::future::join_all;
use restante_broker::{Caller, ReceiveOptions, RequestError, RequestSession};
use restante_proto::messaging::sharing::Delivered;
use restante_proto::queue::{LeaseStatus, Settlement, Tags};
use restante_proto::{ConsumerId, ErrorCode, Tag, limits};

use super::deliveries::ack_and_send;
use crate::transport::context::Context;
use crate::v1::extract::{Json, LeasePath, OptionalJson, QueuePath};
use crate::v1::headers::Trace;
use crate::v1::model::{
    AckLeaseRequest, AckLeasesRequest, AckedLeases, ExtendRequest, Lease, LeaseToken, LeasedMessage, LeasedMessages,
    Message, NackRequest, ProgressRequest, ReceiveRequest, Settled, sender,
};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Leases messages from a queue. With `wait` this is a long poll, which returns as soon as one message is ready.
///
/// Ack, nack or extend each lease before its deadline, at any server. Otherwise the message is delivered again, the second
/// time as a `suspect`, and the attempt counts as failed if it was the only lease left of this request. That
/// also happens if this response is lost.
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
        (status = 409, description = "`locked` or `exclusive_use`: the queue is reserved for another consumer.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_consumers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Messages may have been leased. They return when their leases expire.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn receive(
    Extension(context): Extension<Context>,
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    query: Query,
    OptionalJson(body, permit): OptionalJson<ReceiveRequest>,
) -> Result<Reply, Problem> {
    // Release the request's buffer budget before the wait, which can be long.
    drop(permit);
    let (max_messages, lease_ms) = body.limits()?;
    let options = ReceiveOptions { max_messages, lease_ms, wait: query.wait()?, label: body.label(&context.remote())? };
    let Some(received) = caller.connect()?.receive(&queue, options).await? else {
        return Ok(Reply::json(StatusCode::OK, &LeasedMessages { messages: Vec::new() }));
    };
    let messages = received.messages.iter().map(|(tag, delivery, content)| LeasedMessage {
        lease: Lease { consumer: received.consumer, tag: *tag }.to_string(),
        lease_ms: received.lease_ms,
        message: Message::new(delivery, content),
    });
    let histories = received.messages.iter().filter_map(|(_, it, _)| it.history.as_ref());
    let expiries = histories.map(|history| history.deliveries).max().unwrap_or(0);
    let reply = Reply::json(StatusCode::OK, &LeasedMessages { messages: messages.collect() });
    Ok(reply.with_permit(received.permit).with_leases(&caller, received.consumer, expiries))
}

/// Acks a leased message, which removes it from its queue. Idempotent.
///
/// A `result` is stored atomically with the ack, if the queue keeps results. `GET /v1/queues/{queue}/jobs/{job}` returns it.
///
/// The messages in `send` are sent atomically with the ack, so they are stored exactly once however often the worker or
/// the request is retried. If one is rejected, none is sent and the lease continues.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/ack", tag = "leases", operation_id = "ackLease",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = Option<AckLeaseRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The message is acked, by this request or an earlier one.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`stale_lease`: see `lease_status`; `inbox_full`, `queue_full`, `subscriber_full`, `no_subscribers`, `too_many_inboxes`, \
             `too_many_scheduled`: a message in `send` was rejected; `result_with_send`.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body, the result or the messages are too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`backpressure`: there is no room for the result; the lease continues, so retry later; `too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack(
    Extension(caller): Extension<Caller>,
    LeasePath(lease): LeasePath,
    trace: Trace,
    OptionalJson(body, _permit): OptionalJson<AckLeaseRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let from = sender("from", body.from.as_deref())?;
    let settlement = body.settlement()?;
    if body.send.is_empty() {
        return settle(&session, lease, settlement).await;
    }
    if settlement != Settlement::Ack {
        let detail = "an ack can store a result or send messages, but not both; remove one";
        return Err(Problem::conflict("result_with_send", detail).at("send"));
    }
    let delivered = Delivered::Lease { consumer: lease.consumer, tag: lease.tag };
    Ok(Reply::json(StatusCode::OK, &ack_and_send(&session, &from, delivered, &body.send, &trace).await?))
}

/// Gives a leased message back: releases it, postpones it, retries it or dead-letters it. A retried request returns the
/// first outcome.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/nack", tag = "leases", operation_id = "nackLease",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = Option<NackRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "`released`, also for a postponed message; `retrying` or `dead_lettered`.", body = Settled),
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

/// Records the progress of a leased job. It also extends the lease, unless that ends later than a new one would.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/{lease}/progress", tag = "leases", operation_id = "reportProgress",
    params(("lease" = String, Path, description = "The `lease` of a received message.", pattern = "^[0-9a-f]{1,16}-[1-9a-f][0-9a-f]{0,14}$")),
    request_body(content = ProgressRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The progress is recorded.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`stale_lease`: see `lease_status`, which is `cancelled` if the job was cancelled.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The progress is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn progress(
    Extension(caller): Extension<Caller>,
    LeasePath(lease): LeasePath,
    Json(body, _permit): Json<ProgressRequest>,
) -> Result<Reply, Problem> {
    settle(&caller.connect()?, lease, body.settlement()?).await
}

async fn settle(session: &RequestSession, lease: Lease, settlement: Settlement) -> Result<Reply, Problem> {
    let settled = session.settle(lease.consumer, vec![(lease.tag.into(), settlement.clone())]).await?;
    let &(_, status) = settled.statuses.first().ok_or_else(Problem::unexpected_answer)?;
    match status {
        _ if settlement.leads_to(status) => Ok(Reply::json(StatusCode::OK, &Settled::from(status))),
        LeaseStatus::Backpressure => Err(Problem::backpressure()),
        _ => Err(Problem::stale_lease(status)),
    }
}

/// Acks several leases, of any queues and with or without results. A stale lease does not affect the others. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/leases/ack", tag = "leases", operation_id = "ackLeases",
    request_body(content = AckLeasesRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The status of each lease.", body = AckedLeases),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body or a result is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack_many(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<AckLeasesRequest>,
) -> Result<Reply, Problem> {
    const { assert!(limits::HTTP_BATCH_MAX <= limits::SETTLEMENTS_MAX, "the acks of one consumer must fit a command") };
    if !(1..=limits::HTTP_BATCH_MAX).contains(&(body.leases.len() + body.results.len())) {
        let rule = format!("and `results` must have 1 to {} entries together", limits::HTTP_BATCH_MAX);
        return Err(Problem::invalid_field("leases", rule));
    }
    let plain = body.leases.iter().enumerate().map(|(index, LeaseToken(token))| {
        Ok((token.parse().map_err(|it: Problem| it.in_element("leases", index))?, Settlement::Ack))
    });
    let completed = body.results.iter().enumerate();
    let completed = completed.map(|(index, result)| result.settlement().map_err(|it| it.in_element("results", index)));
    let acks = plain.chain(completed).collect::<Result<Vec<(Lease, Settlement)>, Problem>>()?;
    let leases: Vec<Lease> = acks.iter().map(|(lease, _)| *lease).collect();
    let session = caller.connect()?;
    let commands = into_commands(acks.into_iter().collect());
    let results = join_all(commands.iter().map(|(consumer, acks)| settle_all(&session, *consumer, acks))).await;
    let has_effect = results.iter().any(|result| matches!(result, Ok(_) | Err(RequestError::Unknown)));
    let mut statuses = BTreeMap::new();
    for (&(consumer, _), result) in commands.iter().zip(results) {
        let result = result.map_err(Problem::from);
        for (tags, status) in if has_effect { result.map_err(Problem::after_partial_success) } else { result }? {
            statuses.extend((tags.first.0..=tags.last.0).map(|tag| (Lease { consumer, tag: Tag(tag) }, status)));
        }
    }
    let statuses: Option<Vec<LeaseStatus>> = leases.iter().map(|lease| statuses.get(lease).copied()).collect();
    let statuses = statuses.ok_or_else(Problem::unexpected_answer)?;
    let acked = statuses.iter().filter(|status| **status == LeaseStatus::Acked).count();
    Ok(Reply::json(StatusCode::OK, &AckedLeases { acked, statuses }))
}

/// The acks of one command, in ascending order.
type Acks = Vec<(Tags, Settlement)>;

/// Applies one command. Results for which the disk has no room get the status of those for which the quota has none.
async fn settle_all(
    session: &RequestSession,
    consumer: ConsumerId,
    acks: &Acks,
) -> Result<Vec<(Tags, LeaseStatus)>, RequestError> {
    match session.settle(consumer, acks.clone()).await {
        Err(RequestError::Rejected(ErrorCode::DiskFull) | RequestError::Unavailable(ErrorCode::DiskFull))
            if acks.iter().all(|(_, ack)| *ack != Settlement::Ack) =>
        {
            Ok(acks.iter().map(|(tags, _)| (*tags, LeaseStatus::Backpressure)).collect())
        }
        settled => Ok(settled?.statuses),
    }
}

/// Packs acks into commands of at most [`limits::SETTLE_BYTES_MAX`]. Plain acks share none with results, which a full
/// disk can reject.
fn into_commands(acks: BTreeMap<Lease, Settlement>) -> Vec<(ConsumerId, Acks)> {
    let (plain, results): (Vec<_>, Vec<_>) = acks.into_iter().partition(|(_, ack)| *ack == Settlement::Ack);
    let mut commands = Vec::new();
    for kind in [plain, results] {
        for of_consumer in kind.chunk_by(|(one, _), (other, _)| one.consumer == other.consumer) {
            let mut acks = Acks::new();
            let mut bytes = 0;
            for (Lease { consumer, tag }, ack) in of_consumer {
                bytes += ack.bytes();
                if bytes > limits::SETTLE_BYTES_MAX {
                    commands.push((*consumer, std::mem::take(&mut acks)));
                    bytes = ack.bytes();
                }
                match acks.last_mut() {
                    Some((range, Settlement::Ack)) if range.last.0 + 1 == tag.0 => range.last = *tag,
                    _ => acks.push(((*tag).into(), ack.clone())),
                }
            }
            commands.push((of_consumer[0].0.consumer, acks));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    #[test]
    fn results_are_split_by_size_and_kept_apart_from_plain_acks() {
        let large = || Settlement::Complete(vec![0; limits::JOB_RESULT_BYTES_MAX].into());
        let small = || Settlement::Complete("x".into());
        let acks = [Settlement::Ack, Settlement::Ack, large(), small(), Settlement::Ack, large()];
        let acks = (1..).zip(acks).map(|(tag, ack)| (Lease { consumer: Id(1), tag: Tag(tag) }, ack));
        let other = (Lease { consumer: Id(2), tag: Tag(6) }, Settlement::Ack);
        let ranges = |acks: Acks| acks.iter().map(|(tags, _)| (tags.first.0, tags.last.0)).collect::<Vec<_>>();
        let commands = into_commands(acks.chain([other]).collect());
        assert_eq!(
            commands.into_iter().map(|(consumer, acks)| (consumer.0, ranges(acks))).collect::<Vec<_>>(),
            [(1, vec![(1, 2), (5, 5)]), (2, vec![(6, 6)]), (1, vec![(3, 3), (4, 4)]), (1, vec![(6, 6)])]
        );
    }
}
