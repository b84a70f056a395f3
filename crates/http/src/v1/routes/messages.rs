//! Sending: single messages, batches and producers.

use axum::Extension;
use axum::http::StatusCode;
use axum::http::request::Parts;
use restante_broker::{Caller, OutgoingMessage, RequestError, Sent, Session};
use restante_proto::client::SendFailure;
use restante_proto::idempotency::key_hash;
use restante_proto::internal::ANONYMOUS;
use restante_proto::sharing::Recipients;
use restante_proto::{Name, RequestId, Sequence, limits};
use restante_runtime as runtime;
use utoipa::IntoParams;
use xxhash_rust::xxh3::xxh3_128;

use crate::transport::guard::{self, HeaderError};
use crate::v1::extract::{Json, ProducerPath, QueuePath, RawBody, SequencePath, TopicPath, parse_json};
use crate::v1::model::{
    Batch, BatchOutcome, CollectedReceipt, CollectedReceipts, ItemSchema, MessageSchema, OpenProducerRequest,
    PartOutcome, PartSchema, Producer, ProducerAck, PublishAck, SendRequest, sender,
};
use crate::v1::problem::{Outcome, Problem};
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// The query parameters that name a destination.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "only describes the parameters; they are parsed by `Query::destination`")]
pub(super) struct DestinationParams {
    /// A client as the destination. `to`, `queue`, `topic` and `all` exclude each other.
    #[param(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)]
    to: Option<String>,
    /// A queue as the destination.
    #[param(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)]
    queue: Option<String>,
    /// A topic as the destination.
    #[param(
        pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$",
        min_length = 1,
        max_length = 255
    )]
    topic: Option<String>,
    /// `clients` for a broadcast.
    #[param(pattern = "^clients$")]
    all: Option<String>,
}

/// The query parameters that hold the options of a raw payload.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "only describes the parameters; they are parsed by `SendRequest::from_query`")]
struct RawOptionParams {
    /// The key of a raw payload.
    key: Option<String>,
    /// The priority of a raw payload.
    #[param(minimum = 0, maximum = 3)]
    priority: Option<u32>,
    /// Whether to reject a raw payload that is published to no subscription and not retained.
    mandatory: Option<bool>,
    /// The time to live of a raw payload, in milliseconds.
    #[param(minimum = 1)]
    ttl_ms: Option<u64>,
    /// The delay of a raw payload, in milliseconds.
    #[param(minimum = 1)]
    delay_ms: Option<u64>,
}

/// Sends or publishes a message, and responds once it is durable on a majority of servers.
///
/// Without an `Idempotency-Key`, a retried request may be stored twice. With one, a retry at any server returns the
/// first publish ack, for 24 hours by default. Keys belong to the sender. Reusing one for a different message fails with
/// `key_reused`, and a rejected message leaves its key unused. For deduplication without a time window, use a producer.
///
/// If the content type is not `application/json`, the request body is the payload and keeps its content type. The
/// sender, the destination and the options are then query parameters, which are rejected with a JSON message.
#[utoipa::path(
    post, path = "/v1/messages", tag = "messages", operation_id = "sendMessage",
    params(
        ("from" = Option<String>, Query, description = "The sender, if the request body is a raw payload. Defaults to `anonymous`.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        DestinationParams,
        RawOptionParams,
        ("receipt" = Option<String>, Query, description = "`delivered` requests a delivery receipt in the sender's inbox. Needs `from`, and cannot be \
             combined with an `Idempotency-Key`.", pattern = "^(accepted|delivered)$"),
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries idempotent.", pattern = "^[A-Za-z0-9._:-]{1,255}$", min_length = 1, max_length = 255),
    ),
    request_body(content = MessageSchema, content_type = "application/json"),
    responses(
        (status = 201, description = "The message is durable.", body = PublishAck),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender; `no_such_client`, `no_such_queue`: unknown destination.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`inbox_full`, `queue_full`, `subscriber_full`; `recipients`: a listed recipient is unknown or full, \
             so none received it; `no_subscribers`; `too_many_inboxes`; `too_many_scheduled`; \
             `key_reused`: the key was used for a different message; `receipt_with_key`, `receipt_without_sender`, \
             `no_capacity_for_receipt`.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the sender was deregistered during the request.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Forms and `Content-Encoding` are not supported.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_keys`, `too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with an `Idempotency-Key`.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn send(
    Extension(caller): Extension<Caller>,
    head: Parts,
    query: Query,
    RawBody(body, _permit): RawBody,
) -> Result<Reply, Problem> {
    send_body(&caller, &head, &query, &body, None).await
}

/// Sends a message to a queue. Apart from the destination, it is the same as `POST /v1/messages`.
#[utoipa::path(
    post, path = "/v1/queues/{queue}/messages", tag = "queues", operation_id = "sendToQueue",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("from" = Option<String>, Query, description = "The sender, if the request body is a raw payload. Defaults to `anonymous`.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        RawOptionParams,
        ("receipt" = Option<String>, Query, description = "`delivered` requests a delivery receipt in the sender's inbox. Needs `from`, and cannot be \
             combined with an `Idempotency-Key`.", pattern = "^(accepted|delivered)$"),
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries idempotent.", pattern = "^[A-Za-z0-9._:-]{1,255}$", min_length = 1, max_length = 255),
    ),
    request_body(content = ItemSchema, content_type = "application/json"),
    responses(
        (status = 201, description = "The message is durable.", body = PublishAck),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`; `not_registered`: unknown sender.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`queue_full`; \
             `key_reused`: the key was used for a different message; `receipt_with_key`, `receipt_without_sender`, \
             `no_capacity_for_receipt`.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the sender was deregistered during the request.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Forms and `Content-Encoding` are not supported.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_keys`, `too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with an `Idempotency-Key`.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn send_to_queue(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    head: Parts,
    query: Query,
    RawBody(body, _permit): RawBody,
) -> Result<Reply, Problem> {
    send_body(&caller, &head, &query, &body, Some(Recipients::Queue(queue))).await
}

/// Publishes a message. The topic need not exist. Apart from the destination, it is the same as `POST /v1/messages`.
#[utoipa::path(
    post, path = "/v1/topics/{topic}/messages", tag = "topics", operation_id = "publish",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$", min_length = 1, max_length = 255),
        ("from" = Option<String>, Query, description = "The sender, if the request body is a raw payload. Defaults to `anonymous`.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        RawOptionParams,
        ("receipt" = Option<String>, Query, description = "`delivered` requests a delivery receipt in the sender's inbox. Needs `from`, and cannot be \
             combined with an `Idempotency-Key`.", pattern = "^(accepted|delivered)$"),
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries idempotent.", pattern = "^[A-Za-z0-9._:-]{1,255}$", min_length = 1, max_length = 255),
    ),
    request_body(content = ItemSchema, content_type = "application/json"),
    responses(
        (status = 201, description = "The message is durable.", body = PublishAck),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`subscriber_full`; `no_subscribers`; `too_many_inboxes`; `too_many_scheduled`; \
             `key_reused`: the key was used for a different message; `receipt_with_key`, `receipt_without_sender`, \
             `no_capacity_for_receipt`.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the sender was deregistered during the request.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Forms and `Content-Encoding` are not supported.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_keys`, `too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with an `Idempotency-Key`.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn publish(
    Extension(caller): Extension<Caller>,
    TopicPath(topic): TopicPath,
    head: Parts,
    query: Query,
    RawBody(body, _permit): RawBody,
) -> Result<Reply, Problem> {
    send_body(&caller, &head, &query, &body, Some(Recipients::Topic(topic))).await
}

/// Sends the message in a request's body. `to` is the destination that the path names, if any.
async fn send_body(
    caller: &Caller,
    head: &Parts,
    query: &Query,
    body: &[u8],
    to: Option<Recipients>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let key = idempotency_key(head)?;
    let (message, outgoing) = parse_message(head, query, body, to)?;
    let from = match message {
        Some(message) => message.from()?,
        None => query.name("from")?.unwrap_or_else(restante_broker::anonymous),
    };
    Ok(Reply::json(StatusCode::CREATED, &send_one(&session, &from, key.as_deref(), outgoing).await?))
}

/// Builds a message from a JSON body, which it also returns, or from a raw payload and the query. `to` is the
/// destination that the path names, if any.
fn parse_message(
    head: &Parts,
    query: &Query,
    body: &[u8],
    to: Option<Recipients>,
) -> Result<(Option<SendRequest>, OutgoingMessage), Problem> {
    let (message, mut outgoing) = match raw_content_type(head)? {
        None => {
            query.without_raw_parameters()?;
            let message: SendRequest = parse_json(body)?;
            let outgoing = to.map_or_else(|| message.outgoing(), |to| message.outgoing_to(to))?;
            (Some(message), outgoing)
        }
        content_type => {
            let raw = SendRequest::from_query(query)?;
            let to = to.or(query.destination()?.map(Recipients::from)).ok_or(QueryError::Destination)?;
            (None, SendRequest { content_type, ..raw }.encode(to, Vec::new(), body)?)
        }
    };
    outgoing.options.receipt = wants_receipt(query)?;
    Ok((message, outgoing))
}

/// Sends through a producer that the server manages for the caller.
pub(super) async fn send_one(
    session: &Session,
    from: &Name,
    key: Option<&str>,
    mut outgoing: OutgoingMessage,
) -> Result<PublishAck, Problem> {
    if outgoing.options.receipt {
        if key.is_some() {
            let detail = "a delivery receipt cannot be combined with an idempotency key; use a producer instead";
            return Err(Problem::conflict("receipt_with_key", detail));
        }
        if from.as_str() == ANONYMOUS {
            let detail = "a delivery receipt goes to the sender's inbox; set `from` to a registered client";
            return Err(Problem::conflict("receipt_without_sender", detail));
        }
        let sent = session.send_with_receipt(from, &outgoing).await;
        let (producer, sent) = sent.map_err(|failure| Problem::of_send(failure, &outgoing.to))?;
        return Ok(PublishAck { producer: Some(producer.0), sequence: Some(1), ..PublishAck::from(sent.placement) });
    }
    outgoing.options.idempotency_key = key.map(|key| key_hash(key.as_bytes()));
    publish_ack(session.send_pooled(from, &outgoing).await, &outgoing.to)
}

/// Converts the result of a send that may be a retry.
fn publish_ack(sent: Result<Sent, RequestError>, to: &Recipients) -> Result<PublishAck, Problem> {
    match sent {
        Ok(sent) => Ok(sent.placement.into()),
        // This attempt was not stored, but the outcome of any earlier attempt was lost with the producer.
        Err(RequestError::Producer(closed @ SendFailure::ProducerClosed)) => {
            Err(Problem { outcome: Outcome::Unknown, ..Problem::from(closed) })
        }
        Err(failure) => Err(Problem::of_send(failure, to)),
    }
}

/// Sends several messages from one sender, in order. Each is accepted or rejected on its own.
///
/// An `Idempotency-Key` gives each message a key of its own, made of that key and its position. So a retry sends only
/// the messages that were not accepted before. See `POST /v1/messages`.
#[utoipa::path(
    post, path = "/v1/messages/batch", tag = "messages", operation_id = "sendBatch",
    params(("Idempotency-Key" = Option<String>, Header, description = "Makes retries idempotent.", pattern = "^[A-Za-z0-9._:-]{1,255}$", min_length = 1, max_length = 255)),
    request_body(content = Batch, content_type = "application/json"),
    responses(
        (status = 200, description = "The outcome of each message.", body = BatchOutcome),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`: unknown sender.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body or one of its messages is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Unsupported content type.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with an `Idempotency-Key`.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn send_batch(
    Extension(caller): Extension<Caller>,
    head: Parts,
    Json(batch, _permit): Json<Batch>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let key = idempotency_key(&head)?;
    let from = sender("from", batch.from.as_deref())?;
    let max = session.batch_max();
    if batch.messages.is_empty() || batch.messages.len() > max {
        let detail = format!("a batch must have 1 to {max} messages, but has {}", batch.messages.len());
        return Err(Problem::invalid(detail));
    }
    let encode = |(index, message): (usize, &SendRequest)| {
        message.without_sender()?;
        let mut outgoing = message.outgoing()?;
        // A key has no space, so this cannot equal the key of a single message.
        outgoing.options.idempotency_key = key.as_ref().map(|key| key_hash(format!("{key} {index}").as_bytes()));
        Ok(outgoing)
    };
    let sends = batch.messages.iter().enumerate().map(encode).collect::<Result<Vec<_>, Problem>>()?;
    let outcomes = session.send_batch(&from, &sends).await?;
    let accepted = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    let outcome = |(sent, outgoing): (_, &OutgoingMessage)| match publish_ack(sent, &outgoing.to) {
        Ok(PublishAck { offset, inboxes, matched, full, deliver_at, .. }) => {
            PartOutcome { offset, inboxes: Some(inboxes), matched, full, deliver_at, problem: None }
        }
        Err(problem) => PartOutcome { problem: Some(problem), ..PartOutcome::default() },
    };
    let outcomes = outcomes.into_iter().zip(&sends).map(outcome).collect();
    Ok(Reply::json(StatusCode::OK, &BatchOutcome { accepted, outcomes }))
}

/// Opens a producer. Its messages are numbered 1, 2, 3, … and deduplicated without a time window.
///
/// Retrying with the same `request_id` returns the same producer and its `next` sequence. By default a producer is
/// closed after an hour without use.
#[utoipa::path(
    post, path = "/v1/producers", tag = "producers", operation_id = "openProducer",
    request_body(content = OpenProducerRequest, content_type = "application/json"),
    responses(
        (status = 201, description = "The producer is open.", body = Producer),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Unsupported content type.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_producers`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with `request_id`.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn open_producer(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<OpenProducerRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let client = sender("client", body.client.as_deref())?;
    let request_id = request_id("producer", &client, body.request_id.as_deref())?;
    let (producer, registration, next) = session.open_producer(&client, request_id).await?;
    let producer =
        Producer { producer: producer.0, client: client.to_string(), registration: registration.0, next: next.0 };
    Ok(Reply::json(StatusCode::CREATED, &producer))
}

/// Returns an open producer.
#[utoipa::path(
    get, path = "/v1/producers/{producer}", tag = "producers", operation_id = "getProducer",
    params(("producer" = u64, Path, description = "The producer's id.", minimum = 0)),
    responses(
        (status = 200, description = "The producer.", body = Producer),
        (status = 400, description = "Invalid producer id.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the producer is closed or never existed.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn get_producer(
    Extension(caller): Extension<Caller>,
    ProducerPath(producer): ProducerPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let view = session.producer(producer).await?;
    let producer = Producer {
        producer: producer.0,
        client: view.name.to_string(),
        registration: view.registration.0,
        next: view.last.0 + 1,
    };
    Ok(Reply::json(StatusCode::OK, &producer))
}

/// Sends the message with this sequence. A retry, at any server and any time, returns the first outcome and stores
/// nothing. The request body may be a raw payload, as for `POST /v1/messages`.
#[utoipa::path(
    put, path = "/v1/producers/{producer}/{sequence}", tag = "producers", operation_id = "putMessage",
    params(
        ("producer" = u64, Path, description = "The producer's id.", minimum = 0),
        ("sequence" = u64, Path, description = "The message's sequence: the next one, or an earlier one to retry it.", minimum = 1),
        ("confirmed" = Option<u64>, Query, description = "Confirms the outcomes up to this sequence, so that the cluster can discard them. By default \
             it keeps at most 4096.", minimum = 0),
        DestinationParams,
        RawOptionParams,
        ("receipt" = Option<String>, Query, description = "`delivered` requests a delivery receipt, returned by `GET /v1/producers/{producer}/receipts`.", pattern = "^(accepted|delivered)$"),
    ),
    request_body(content = PartSchema, content_type = "application/json"),
    responses(
        (status = 200, description = "The message is durable, from this or an earlier attempt.", body = ProducerAck),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_client`, `no_such_queue`: rejected, and the sequence is consumed.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`gap`: see `expected`; `content_mismatch`: the sequence was used for a different message; \
             `already_confirmed`: its outcome was confirmed; `confirmed_too_far`; `inbox_full`, \
             `queue_full`, `subscriber_full`, `no_subscribers`, `recipients`, `too_many_inboxes`, \
             `too_many_scheduled`, `no_capacity_for_receipt`: rejected, and the sequence is consumed.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the producer is closed or never existed. This attempt was not stored; the \
             outcome of earlier attempts is unknown.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The message is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Forms and `Content-Encoding` are not supported.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_in_flight`: confirm earlier outcomes with `confirmed`.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn put(
    Extension(caller): Extension<Caller>,
    ProducerPath(producer): ProducerPath,
    SequencePath(sequence): SequencePath,
    head: Parts,
    query: Query,
    RawBody(body, _permit): RawBody,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let confirmed = Sequence(query.integer("confirmed")?.unwrap_or(0));
    if confirmed >= sequence {
        let detail = "`confirmed` must be lower than the sequence being sent";
        return Err(Problem::new(StatusCode::CONFLICT, "confirmed_too_far", detail));
    }
    let (message, outgoing) = parse_message(&head, &query, &body, None)?;
    message.iter().try_for_each(SendRequest::without_sender)?;
    let sent = session.send((producer, sequence, confirmed), &outgoing).await;
    let PublishAck { offset, inboxes, matched, full, deliver_at, .. } = publish_ack(sent, &outgoing.to)?;
    let ack = ProducerAck { producer: producer.0, sequence: sequence.0, offset, inboxes, matched, full, deliver_at };
    Ok(Reply::json(StatusCode::OK, &ack))
}

/// Returns a producer's delivery receipts.
///
/// A send with `?receipt=delivered` gets a receipt once no inbox holds the message any more. Receipts are returned
/// until they are collected: pass the last `index` as `collected` in the next request. With `wait` this is a long poll.
#[utoipa::path(
    get, path = "/v1/producers/{producer}/receipts", tag = "producers", operation_id = "collectReceipts",
    params(
        ("producer" = u64, Path, description = "The producer's id.", minimum = 0),
        ("collected" = Option<u64>, Query, description = "Discards the receipts up to this index.", minimum = 0),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for a receipt if there is none.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "The receipts not yet collected, in index order.", body = CollectedReceipts),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 403, description = "`foreign_origin`: a cross-site request used `collected`.", body = Problem, content_type = "application/problem+json"),
        (status = 410, description = "`producer_closed`: the producer is closed or never existed. Its receipts go to the sender's inbox.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn receipts(
    Extension(caller): Extension<Caller>,
    ProducerPath(producer): ProducerPath,
    query: Query,
    head: Parts,
) -> Result<Reply, Problem> {
    let collected = query.integer("collected")?;
    // Collecting receipts deletes them, so this `GET` has a side effect that a foreign page must not trigger.
    if collected.is_some() && guard::is_cross_site(&head) {
        return Err(HeaderError::Origin("another site".to_owned()).into());
    }
    let (session, collected) = (caller.connect()?, collected.unwrap_or(0));
    let receipts = session.collect_receipts(producer, collected, query.wait()?).await?;
    let receipt = |(index, sequence, outcome): (u64, Sequence, restante_proto::sharing::DeliveryOutcome)| {
        CollectedReceipt { index, sequence: sequence.0, outcome: outcome.into() }
    };
    let receipts = receipts.into_iter().map(receipt).collect();
    Ok(Reply::json(StatusCode::OK, &CollectedReceipts { receipts }))
}

/// Closes a producer permanently. Idempotent.
#[utoipa::path(
    delete, path = "/v1/producers/{producer}", tag = "producers", operation_id = "closeProducer",
    params(("producer" = u64, Path, description = "The producer's id.", minimum = 0)),
    responses(
        (status = 204, description = "The producer is closed."),
        (status = 400, description = "Invalid producer id.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn close_producer(
    Extension(caller): Extension<Caller>,
    ProducerPath(producer): ProducerPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    match session.close_producer(producer).await {
        // Closing a closed producer succeeds.
        Ok(()) | Err(RequestError::Producer(SendFailure::ProducerClosed)) => Ok(Reply::no_content()),
        Err(failure) => Err(failure.into()),
    }
}

/// Returns the request id for an operation: derived from the `request_id` field, so that a retry is recognised, or else
/// random. The operation and the client's name are hashed in, so that two clients who choose the same id do not collide.
pub(super) fn request_id(operation: &str, client: &Name, given: Option<&str>) -> Result<RequestId, Problem> {
    let Some(text) = given else { return Ok(rand::RngExt::random(&mut runtime::rng())) };
    let is_hex = text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let given = RequestId::from_str_radix(text, 16).ok().filter(|_| is_hex);
    let given = given.ok_or_else(|| Problem::invalid("`request_id` must have 1 to 32 hexadecimal digits"))?;
    Ok(xxh3_128(format!("{operation} {client} {given:032x}").as_bytes()))
}

/// Whether the query asks for a delivery receipt.
fn wants_receipt(query: &Query) -> Result<bool, Problem> {
    Ok(query.choice("receipt", &["accepted", "delivered"])? == Some("delivered"))
}

/// Returns the validated `Idempotency-Key` header.
pub(super) fn idempotency_key(head: &Parts) -> Result<Option<String>, Problem> {
    let mut given = head.headers.get_all("idempotency-key").iter();
    let Some(value) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(Problem::invalid("`Idempotency-Key` must appear only once"));
    }
    checked_key(value.as_bytes()).map(|key| Some(key.to_owned()))
}

/// Validates an idempotency key.
pub(super) fn checked_key(bytes: &[u8]) -> Result<&str, Problem> {
    let allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b':');
    let is_valid = (1..=limits::IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes.len()) && bytes.iter().all(allowed);
    let key = std::str::from_utf8(bytes).ok().filter(|_| is_valid);
    key.ok_or_else(|| Problem::invalid("an idempotency key must have 1 to 255 characters from A-Z a-z 0-9 . _ - :"))
}

/// Returns the content type if the request body is a raw payload, or `None` if it is a JSON message.
fn raw_content_type(head: &Parts) -> Result<Option<String>, Problem> {
    // The encoding is not stored, so the recipient would mistake compressed bytes for the payload.
    if head.headers.get(axum::http::header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity") {
        let detail = "`Content-Encoding` is not supported; send the body uncompressed";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail));
    }
    let Some(given) = head.headers.get(axum::http::header::CONTENT_TYPE) else { return Ok(None) };
    let text = String::from_utf8_lossy(given.as_bytes()).into_owned();
    let kind = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    match kind.as_str() {
        "" | "application/json" => Ok(None),
        // Browsers submit forms across origins without a preflight.
        "application/x-www-form-urlencoded" | "multipart/form-data" => Err(Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_media_type",
            format!("{kind} is not supported; send application/json, or a raw payload with any other content type"),
        )),
        _ if text.len() > 255 => Err(Problem::invalid("the content type is longer than 255 bytes")),
        _ => Ok(Some(text)),
    }
}
