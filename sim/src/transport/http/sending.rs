//! Sends without a producer, and request/reply.

use std::time::Duration;

use restante_proto::messaging::idempotency::key_hash;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::{Name, SendAck};
use serde_json::{Value, json};

use super::api::Api;
use super::decode::{self, each, items, require};
use super::frames::Frames;
use super::messages;
use super::problem::{Error, Problem};
use super::request::{Request, Retry, merge, route};
use crate::history::{Failure, Known, Message, Outcome, Reply};

/// The outcome of one message.
pub(super) type Sent = Result<Known<SendAck>, Failure>;

/// The `Idempotency-Key` of a request with these messages. In a batch, each key is that and the message's position.
fn request_key(messages: &[Message]) -> Option<&str> {
    messages[0].idempotency_key.as_deref()?.split('\n').next()
}

fn is_batch(messages: &[Message]) -> bool {
    messages.len() > 1 || messages[0].idempotency_key.as_deref() != request_key(messages)
}

pub(super) fn restrict(from: &Name, messages: &mut [Message]) {
    let key = request_key(messages).map(str::to_owned);
    let is_batch = is_batch(messages);
    for (index, message) in messages.iter_mut().enumerate() {
        message.options.receipt &= !is_batch && key.is_none() && from.as_str() != ANONYMOUS;
        if is_batch {
            message.idempotency_key = key.as_ref().map(|key| format!("{key}\n{index}"));
            message.options.idempotency_key = message.idempotency_key.as_ref().map(|key| key_hash(key.as_bytes()));
        }
    }
}

/// Translates a publish ack or an error.
pub(super) fn sent(result: Result<Value, Error>, to: &Recipients) -> Sent {
    match result {
        Ok(ack) => decode::publish_ack(&ack),
        Err(Error::Problem(problem)) => problem.rejection(Some(to)),
        Err(Error::Failure(failure)) => Err(failure),
    }
}

pub(super) fn receipt_parameter(api: &Api, message: &Message) -> Value {
    json!({ "receipt": api.unless("accepted", if message.options.receipt { "delivered" } else { "accepted" }) })
}

fn with_key(api: &Api, request: Request, key: Option<&str>) -> Request {
    let Some(key) = key else { return request };
    let value = if api.chance(0.5) { json!(key).to_string() } else { key.to_owned() };
    request.header("Idempotency-Key", value).retry(Retry::Idempotent)
}

/// Sends messages in one request, or over `socket`, which belongs to the inbox of `from`.
pub(super) async fn send(
    api: &Api,
    socket: Option<Frames>,
    from: &Name,
    to: &Recipients,
    messages: &[Message],
) -> Outcome {
    let from = api.unless(ANONYMOUS, from.as_str());
    let message = &messages[0];
    if is_batch(messages) {
        return send_batch(api, from, to, messages).await;
    }
    let key = request_key(messages);
    let receipt = message.options.receipt;
    let mut result = None;
    if let Some(socket) = socket {
        let fields = json!({ "idempotency_key": key, "receipt": api.unless(false, receipt) });
        result = socket.exchange("send", merge(messages::json(api, to, message), fields)).await;
    }
    let result = match result {
        Some(result) => result,
        None => api.send(with_key(api, single_request(api, from, to, message), key)).await.map(|it| it.json),
    };
    if let Ok(ack) = &result {
        require(ack["producer"].is_u64() == receipt, "a publish ack names the producer of its receipt", ack)?;
    }
    Ok(Reply::Sent(vec![sent(result, to)]))
}

fn single_request(api: &Api, from: Option<&str>, to: &Recipients, message: &Message) -> Request {
    let raw = |request| messages::raw(api, request, message).query(json!({ "from": from }));
    match messages::address(to).filter(|_| messages::can_be_raw(message) && api.chance(0.4)) {
        Some(Address::Inbox(name)) => raw(route!("POST /v1/clients/{name}/messages", name)),
        Some(Address::Queue(queue)) => raw(route!("POST /v1/queues/{queue}/messages", queue)),
        Some(Address::Topic(topic)) => raw(route!("POST /v1/topics/{topic}/messages", topic)),
        Some(Address::Broadcast) | None => messages::either(api, route!("POST /v1/messages"), from, to, message),
    }
    .query(receipt_parameter(api, message))
}

async fn send_batch(api: &Api, from: Option<&str>, to: &Recipients, messages: &[Message]) -> Outcome {
    let parts: Vec<_> = messages.iter().map(|message| messages::json(api, to, message)).collect();
    let request = route!("POST /v1/messages/batch").body(json!({ "from": from, "messages": parts }));
    let success = api.send(with_key(api, request, request_key(messages))).await?;
    let json = &success.json;
    let follows_unknown = success.follows_unknown;
    let accepted = items(&json["outcomes"]).iter().filter(|outcome| outcome["problem"].is_null()).count();
    let is_complete = items(&json["outcomes"]).len() == messages.len() && json["accepted"] == accepted;
    require(is_complete, "a batch has an outcome for each message", json)?;
    let outcomes = each(&json["outcomes"], |outcome| match outcome.get("problem") {
        Some(problem) => Ok(Problem { follows_unknown, ..Problem::parse(problem.clone())? }.rejection(Some(to))),
        None => decode::publish_ack(outcome).map(Ok),
    });
    outcomes.map(Reply::Sent)
}

pub(super) async fn request(api: &Api, from: &Name, to: Address, message: &Message, timeout: Duration) -> Outcome {
    let from = api.unless(ANONYMOUS, from.as_str());
    let to = to.into();
    let mut request = messages::either(api, route!("POST /v1/requests").wait(timeout), from, &to, message);
    request.query.remove("mandatory");
    match api.send(request).await {
        Ok(reply) => Ok(Reply::Replied(Some(decode::message(&reply.json)?))),
        Err(error) if error.code() == "no_reply" => Ok(Reply::Replied(None)),
        Err(error) => Ok(Reply::Sent(vec![Ok(sent(Err(error), &to)?)])),
    }
}
