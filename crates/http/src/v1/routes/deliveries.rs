//! Acks and nacks of single inbox messages, and the ack-and-send that leases and cursors use too.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Extension;
use axum::http::StatusCode;
use bytes::BytesMut;
use restante_broker::{Caller, OutgoingMessage, PeekOptions, Placement, RequestError, RequestSession, Sent};
use restante_proto::messaging::sharing::{AckAndSend, Address, Delivered, Recipients, ResultHeader, SendOptions};
use restante_proto::queue::LeaseStatus;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId, SendRejection, limits};
use restante_state::ConsumerKind;
use xxhash_rust::xxh3::xxh3_128;

use crate::v1::extract::{ClientPath, OffsetPath, OptionalJson};
use crate::v1::headers::Trace;
use crate::v1::model::{AckAndSendRequest, NackRequest, SendRequest, Settled, sender};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// Acks one message of an inbox and sends the messages in `send`: both, or neither.
///
/// A retry within the idempotency window succeeds without sending again. To ack without sending, `…/inbox/acks` is
/// cheaper.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/clients/{name}/messages/{offset}/ack", tag = "inbox", operation_id = "ackAndSend",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("offset" = u64, Path, description = "The message's offset.", minimum = 0),
        ("consumer" = String, Query, description = "The `registration:epoch` in which the message was received. No attach is needed.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
    ),
    request_body(content = Option<AckAndSendRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "The message is acked, by this request or an earlier one.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_message`: it has left the inbox in another way; `not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`fenced`: the epoch is over; `registration_ended`; `attached_by_session`; `offset_out_of_range`; \
             `inbox_full`, `queue_full`, `subscriber_full`, `no_subscribers`, `too_many_inboxes`, \
             `too_many_scheduled`: a result was rejected.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body or the results are too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_keys`, `too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn ack(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    OffsetPath(offset): OffsetPath,
    query: Query,
    trace: Trace,
    OptionalJson(body, _permit): OptionalJson<AckAndSendRequest>,
) -> Result<Reply, Problem> {
    let (registration, epoch) = query.consumer()?.ok_or(QueryError::Missing("consumer"))?;
    let from = sender("from", body.from.as_deref().or(Some(&name)))?;
    let message = encode(Delivered::Inbox { client: name.clone(), registration, epoch, offset }, &body.send, &trace)?;
    let session = caller.connect()?;
    check_consumer(&session, &name, (registration, epoch)).await?;
    Ok(Reply::json(StatusCode::OK, &submit(&session, &from, &message).await?))
}

/// Nacks one message of an inbox. Unless it is dead-lettered, it returns at the end of the inbox under a new offset.
///
/// For an hour, a retried request returns the first outcome.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/clients/{name}/messages/{offset}/nack", tag = "inbox", operation_id = "nack",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("offset" = u64, Path, description = "The message's offset.", minimum = 0),
        ("consumer" = String, Query, description = "The `registration:epoch` in which the message was received. No attach is needed.", pattern = "^[0-9]{1,19}:[0-9]{1,19}$"),
    ),
    request_body(content = Option<NackRequest>, content_type = "application/json"),
    responses(
        (status = 200, description = "`released`, `retrying` or `dead_lettered`.", body = Settled),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`, `no_such_message`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`epoch_mismatch`, `registration_ended`, `attached_by_session`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn nack(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    OffsetPath(offset): OffsetPath,
    query: Query,
    OptionalJson(body, _permit): OptionalJson<NackRequest>,
) -> Result<Reply, Problem> {
    let consumer = query.consumer()?.ok_or(QueryError::Missing("consumer"))?;
    Ok(Reply::json(StatusCode::OK, &Settled::from(submit_nack(&caller, &name, consumer, offset, &body).await?)))
}

/// Validates and submits the nack of an inbox's message.
pub(super) async fn submit_nack(
    caller: &Caller,
    name: &Name,
    (registration, epoch): (RegistrationId, Epoch),
    offset: Offset,
    request: &NackRequest,
) -> Result<LeaseStatus, Problem> {
    let session = caller.connect()?;
    let nack = request.nack()?;
    check_consumer(&session, name, (registration, epoch)).await?;
    // A nacked message leaves its offset, so an equal request can only be a retry.
    let request_id = xxh3_128(format!("nack {registration} {epoch} {offset} {nack:?}").as_bytes());
    let operation = Operation::NackInbox { client: name.clone(), registration, epoch, offset, nack };
    match session.operate_with_id(request_id, operation).await? {
        Outcome::Nacked(status) => Ok(status),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Checks that a registration is the client's, and that the epoch is not that of a native session. The state machine
/// checks neither, because sessions use the same commands.
async fn check_consumer(
    session: &RequestSession,
    name: &Name,
    (registration, epoch): (RegistrationId, Epoch),
) -> Result<(), Problem> {
    let options = PeekOptions { registration: Some(registration), limit: 1, ..PeekOptions::default() };
    let page = session.peek(name, options).await?;
    if page.epoch == epoch && page.reading == ConsumerKind::Session {
        return Err(ErrorCode::AttachedBySession.into());
    }
    Ok(())
}

/// Acks a delivery and sends `results` atomically. It succeeds without sending if the delivery was acked before.
pub(super) async fn ack_and_send(
    session: &RequestSession,
    from: &Name,
    delivered: Delivered,
    results: &[SendRequest],
    trace: &Trace,
) -> Result<Settled, Problem> {
    submit(session, from, &encode(delivered, results, trace)?).await
}

/// Validates and encodes an ack-and-send.
fn encode(ack: Delivered, requests: &[SendRequest], trace: &Trace) -> Result<OutgoingMessage, Problem> {
    let max = limits::RESULTS_MAX;
    if requests.len() > max {
        return Err(Problem::invalid_field("send", format!("may have at most {max} messages")));
    }
    let mut results = Vec::new();
    let mut contents = BytesMut::new();
    for (index, request) in requests.iter().enumerate() {
        let OutgoingMessage { to, options, content } = request
            .without_relations()
            .and_then(|()| request.part(trace))
            .map_err(|it| it.in_element("send", index))?;
        for to in addresses(to) {
            if results.len() == max || contents.len() + content.len() > limits::CONTENT_BYTES_MAX {
                return Err(Problem::too_large(format!(
                    "`send` may have {max} messages with {} bytes in total; one for a list of clients counts once for each",
                    limits::CONTENT_BYTES_MAX
                )).at("send"));
            }
            results.push(ResultHeader { to, options, content_bytes: content.len() as u32 });
            contents.extend_from_slice(&content);
        }
    }
    // An inbox does not record how a message has left it, so only a key lets a retry find the first outcome.
    let idempotency_key = match &ack {
        Delivered::Inbox { registration, epoch, offset, .. } => {
            Some(xxh3_128(format!("ack {registration} {epoch} {offset}").as_bytes()))
        }
        Delivered::Lease { .. } | Delivered::Cursor { .. } => None,
    };
    Ok(OutgoingMessage {
        to: Recipients::AckAndSend(Arc::new(AckAndSend { ack, results })),
        options: SendOptions { idempotency_key, ..SendOptions::default() },
        content: contents.freeze(),
    })
}

fn addresses(to: Recipients) -> BTreeSet<Address> {
    match to {
        Recipients::Client(name) => [Address::Inbox(name)].into(),
        Recipients::Clients(names) => names.into_iter().map(Address::Inbox).collect(),
        Recipients::Queue(name) => [Address::Queue(name)].into(),
        Recipients::Job(job) => [Address::Queue(job.queue.clone())].into(),
        Recipients::Topic(name) => [Address::Topic(name)].into(),
        // The `to` of a message cannot name an exchange.
        Recipients::Exchange(_) | Recipients::Position(_) => BTreeSet::new(),
        Recipients::Broadcast => [Address::Broadcast].into(),
        Recipients::AckAndSend(operation) => operation.results.iter().map(|result| result.to.clone()).collect(),
    }
}

async fn submit(session: &RequestSession, from: &Name, message: &OutgoingMessage) -> Result<Settled, Problem> {
    let acked = Settled::from(LeaseStatus::Acked);
    match (session.send_pooled(from, message).await, &message.to) {
        (Ok(Sent { placement: Placement::In { inboxes, full }, message, duplicate: false }), _) => Ok(Settled {
            message_id: Some(message.0),
            inboxes: Some(inboxes),
            full: Some(full),
            duplicate: Some(false),
            ..acked
        }),
        // `KeyReused` means that an ack-and-send with other results came first.
        (
            Ok(_)
            | Err(RequestError::Send(SendRejection::DeliveryEnded(LeaseStatus::Acked) | SendRejection::KeyReused)),
            _,
        ) => Ok(Settled { duplicate: Some(true), ..acked }),
        (Err(RequestError::Send(SendRejection::DeliveryEnded(status))), Recipients::AckAndSend(operation)) => {
            Err(delivery_ended(&operation.ack, status))
        }
        (Err(failure), _) => Err(failure.into()),
    }
}

/// Explains why a delivery could not be acked.
fn delivery_ended(delivered: &Delivered, status: LeaseStatus) -> Problem {
    match (delivered, status) {
        (Delivered::Lease { .. }, _) => Problem::stale_lease(status),
        (_, LeaseStatus::NotGranted) => {
            Problem::conflict("offset_out_of_range", "nothing was sent: no message has had that offset yet")
        }
        (_, LeaseStatus::Forgotten) => ErrorCode::NoSuchMessage.into(),
        (Delivered::Inbox { .. }, _) => {
            Problem::conflict("fenced", "nothing was sent: the inbox has another epoch now; read it again")
        }
        (Delivered::Cursor { .. }, _) => Problem::conflict(
            "fenced",
            "nothing was sent: the cursor was opened by another consumer, moved or deleted; open it again",
        ),
    }
}
