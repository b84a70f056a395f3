//! How a published message must look in the log, and when it is delivered.

use restante_proto::routing::TOPIC_EXCHANGE;
use std::collections::BTreeMap;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use restante_model::Stored;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::decode_content;
use restante_proto::routing::headers::{DELAY, Envelope, table};
use restante_proto::routing::{Death, Value, is_reply_queue};

use crate::checkers::messages::sends::Sent;
use crate::history::amqp::{DIRECT_REPLY, Message};

fn headers(message: &Message) -> BTreeMap<ShortString, AMQPValue> {
    message.properties.headers().as_ref().map(FieldTable::inner).cloned().unwrap_or_default()
}

fn items(value: Option<&AMQPValue>) -> &[AMQPValue] {
    value.and_then(AMQPValue::as_array).map_or(&[], |array| array.as_slice())
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// The routing key of a message, and those of its copies.
pub(super) fn keys(message: &Message) -> Vec<String> {
    let headers = headers(message);
    let copies =
        ["BCC", "CC"].into_iter().flat_map(|name| items(headers.get(name))).filter_map(AMQPValue::as_long_string);
    [message.key.clone()].into_iter().chain(copies.map(ToString::to_string)).collect()
}

/// Whether `sent` has the body of `message`, and all that decides where it goes and when.
pub(super) fn is_sent_as(message: &Message, sent: &Sent<'_>) -> bool {
    let envelope = Envelope::of(&sent.content);
    let table = table(&sent.content);
    let properties = &message.properties;
    let (exchange, routed) = match sent.to {
        Target::Queue(queue) => ("", vec![queue]),
        Target::Exchange(exchange) => (exchange, envelope.keys().collect()),
        _ => return false,
    };
    let expiration = properties.expiration().as_ref().and_then(|it| it.as_str().parse::<u64>().ok());
    let is_kept = |(name, value): (&ShortString, &AMQPValue)| match value {
        AMQPValue::LongString(it) => table.get(name.as_str()) == Some(&Value::Text(it.to_string())),
        AMQPValue::LongInt(it) => table.get(name.as_str()) == Some(&Value::Integer((*it).into())),
        _ => true,
    };
    exchange == message.exchange
        && keys(message) == routed
        && sent.options == SendOptions { ttl_ms: expiration.map_or(0, |ms| ms.max(1)), ..SendOptions::default() }
        && envelope.priority == properties.priority().unwrap_or(0)
        && headers(message).iter().all(is_kept)
        && decode_content(&sent.content).is_ok_and(|(_, payload)| payload == message.body)
}

/// The properties that a broker passes on unchanged, apart from the expiration.
fn lasting(message: &Message) -> BasicProperties {
    let mut headers = headers(message);
    headers.retain(|name, _| name.as_str() != "BCC" && !name.as_str().starts_with("x-"));
    let properties = message.properties.clone().with_headers(headers.into()).with_expiration("".into());
    match properties.reply_to().as_ref().is_some_and(|it| is_reply_queue(it.as_str())) {
        true => properties.with_reply_to(DIRECT_REPLY.into()),
        false => properties,
    }
}

/// Whether a client that reads `seen` has got `published` by its first route.
pub(super) fn is_same(published: &Message, seen: &Message) -> bool {
    let parts = |it: &Message| (Message { properties: lasting(it), ..it.clone() }, it.properties.expiration().clone());
    parts(published) == parts(seen)
}

/// Whether `seen` is a message of `queue`. It was `published` if it comes from an AMQP client.
pub(super) fn shows(seen: &Message, queue: &str, stored: &Stored, published: Option<&Message>) -> bool {
    let content = &stored.message.content;
    let rerouted = stored.history.rerouted.as_deref();
    let shown = headers(seen);
    let envelope = Envelope::of(content);
    let route = match rerouted {
        Some(it) => (it.exchange.as_str(), it.routing_key.as_str()),
        None if let Some(topic) = &stored.message.topic => (TOPIC_EXCHANGE, &topic[..topic.floor_char_boundary(255)]),
        None => (envelope.exchange.unwrap_or_default(), envelope.routing_key.unwrap_or(queue)),
    };
    let deaths = rerouted.map_or(&[][..], |it| &it.deaths);
    let entries = items(shown.get("x-death"));
    let missed = (stored.history.missed > 0).then_some(AMQPValue::LongLongInt(stored.history.missed as i64));
    let has_properties = |published: &Message| {
        let mut expected = published.clone();
        let mut kept = headers(published);
        // A dead-letter routing key replaces all others.
        kept.retain(|name, _| name.as_str() != "CC" || rerouted.is_none_or(|it| it.has_copies));
        expected.properties = expected.properties.with_headers(kept.into());
        let expiration = published.properties.expiration().as_ref().filter(|_| rerouted.is_none());
        let sign = if stored.message.due > stored.message.timestamp { -1 } else { 1 };
        let delay = headers(published).get(DELAY).and_then(AMQPValue::as_long_long_int).map(|it| sign * it);
        shown.get(DELAY).and_then(AMQPValue::as_long_long_int) == delay
            && lasting(&expected) == lasting(seen)
            && expiration == seen.properties.expiration().as_ref()
    };
    route == (seen.exchange.as_str(), seen.key.as_str())
        // A dead letter may be a delivery receipt, which has no headers or payload to decode.
        && decode_content(content).unwrap_or_default().1 == seen.body
        && published.is_none_or(has_properties)
        && !shown.contains_key("BCC")
        && shown.get("x-missed-count") == missed.as_ref()
        && seen.properties.reply_to().as_ref().is_none_or(|it| it.as_str() != DIRECT_REPLY)
        && rerouted.is_none_or(|it| shown.get("x-last-death-exchange") == Some(&text(&it.previous_exchange)))
        && deaths.len() == entries.len()
        && deaths.iter().zip(entries).all(|(death, entry)| shows_death(entry, death))
}

fn shows_death(entry: &AMQPValue, death: &Death) -> bool {
    let Some(entry) = entry.as_field_table().map(FieldTable::inner) else { return false };
    let fields = [
        ("queue", text(&death.queue)),
        ("reason", text(death.reason.name())),
        ("exchange", text(&death.exchange)),
        ("count", AMQPValue::LongLongInt(death.count as i64)),
        ("time", AMQPValue::Timestamp(death.at.0 / 1000)),
    ];
    fields.iter().all(|(name, value)| entry.get(*name) == Some(value))
        && items(entry.get("routing-keys")).first() == Some(&text(&death.routing_key))
}
