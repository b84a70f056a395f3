//! Translates the JSON of responses into the JSON of the protocol's types.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::{Id, Offset, SendAck, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::request::merge;
use crate::history::{Delivery, Failure, Known};

pub(super) type Decoded<T> = Result<T, Failure>;

/// Reports that `found` breaks `rule`.
pub(super) fn malformed(rule: &str, found: &Value) -> Failure {
    Failure::Malformed(format!("expected that {rule}: {:.1000}", found.to_string()))
}

pub(super) fn require(holds: bool, rule: &str, found: &Value) -> Decoded<()> {
    if holds { Ok(()) } else { Err(malformed(rule, found)) }
}

pub(super) fn parse<T: DeserializeOwned>(value: &Value) -> Decoded<T> {
    T::deserialize(value).map_err(|error| malformed(&format!("a value has its documented type ({error})"), value))
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Translates each item of an array.
pub(super) fn each<T>(array: &Value, translate: impl FnMut(&Value) -> Decoded<T>) -> Decoded<Vec<T>> {
    array.as_array().ok_or_else(|| malformed("a list is an array", array))?.iter().map(translate).collect()
}

/// Translates a value that may be null or missing.
pub(super) fn optional<T>(value: &Value, translate: impl FnOnce(&Value) -> Decoded<T>) -> Decoded<Option<T>> {
    (!value.is_null()).then(|| translate(value)).transpose()
}

/// Copies the fields whose names are separated by spaces. `new=old` renames one.
pub(super) fn pick(object: &Value, names: &str) -> Value {
    let names = names.split(' ').map(|name| name.split_once('=').unwrap_or((name, name)));
    names.map(|(new, old)| (new, object[old].clone())).collect()
}

/// Turns `not_registered` into `NotRegistered`.
pub(super) fn variant(code: &str) -> String {
    let letters = code.split('_').flat_map(str::char_indices);
    letters.map(|(index, letter)| if index == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

pub(super) fn instant(value: &Value) -> Decoded<Timestamp> {
    text(value).parse().map_err(|_| malformed("an instant is in RFC 3339", value))
}

pub(super) fn hexadecimal(digits: &str) -> Decoded<u64> {
    u64::from_str_radix(digits, 16).map_err(|_| malformed("an id is hexadecimal", &digits.into()))
}

pub(super) fn bookmark(value: &Value) -> Decoded<Bookmark> {
    let (log, after) = text(value).split_once(':').unwrap_or_default();
    let bookmark = log.parse().and_then(|log| Ok(Bookmark { log: Id(log), after: Offset(after.parse()?) }));
    bookmark.map_err(|_| malformed("a bookmark is LOG:OFFSET", value))
}

pub(super) fn address(to: &Value) -> Value {
    match (to.get("queue"), to.get("topic"), to.get("all")) {
        (Some(queue), ..) => json!({ "Queue": queue }),
        (_, Some(topic), _) => json!({ "Topic": topic }),
        (.., Some(_)) => json!("Broadcast"),
        _ => json!({ "Inbox": to }),
    }
}

/// A client without `last_seen`, which a response gives by another clock than the state.
pub(super) fn client(client: &Value) -> Value {
    pick(client, "name registration server online backlog backlog_bytes producers")
}

pub(super) fn presence(event: &Value) -> Decoded<Value> {
    let change = match text(&event["change"]) {
        "moved" => json!({ "Moved": pick(event, "from") }),
        change => json!(variant(change)),
    };
    Ok(json!({ "index": parse::<u64>(&event["index"])?, "change": change, "client": client(&event["client"]) }))
}

pub(super) fn publish_ack(ack: &Value) -> Decoded<Known<SendAck>> {
    let inboxes: u64 = parse(&ack["inboxes"])?;
    let (outcome, adds_up) = match (optional(&ack["deliver_at"], instant)?, ack.get("offset"), ack["full"].as_u64()) {
        (None, None, None) if ack["merged"] == true => (pick(ack, "Merged=message_id"), inboxes == 0),
        (None, None, None) if ack["replaced"].is_u64() => (pick(ack, "Replaced=replaced"), inboxes == 0),
        (None, None, None) if ack["waiting"] == true => (json!("Waiting"), inboxes == 0),
        (Some(at), offset, _) => (json!({ "Scheduled": at }), inboxes == 0 && offset.is_none()),
        (None, offset, None) => (json!({ "Accepted": offset }), inboxes == 1),
        (None, None, Some(full)) => (json!({ "Reached": pick(ack, "inboxes full") }), ack["matched"] == inboxes + full),
        (None, Some(_), Some(full)) => {
            (json!({ "Retained": pick(ack, "offset inboxes full") }), ack["matched"] == inboxes + full)
        }
    };
    require(adds_up, "the counts of a publish ack add up", ack)?;
    Ok(Known::partly(merge(json!({ "outcome": outcome }), pick(ack, "message=message_id duplicate"))))
}

pub(super) fn delivery_outcome(json: &Value) -> Decoded<DeliveryOutcome> {
    let outcome: DeliveryOutcome = parse(json)?;
    require(json["delivered"] == outcome.is_delivered(), "`delivered` follows from the counts", json).map(|()| outcome)
}

/// The payload in `field`, or in `FIELD_base64`.
pub(super) fn payload(message: &Value, field: &str) -> Decoded<Bytes> {
    let Some(encoded) = message[format!("{field}_base64")].as_str() else {
        return Ok(text(&message[field]).to_owned().into());
    };
    let bytes = STANDARD.decode(encoded).ok().filter(|bytes| str::from_utf8(bytes).is_err());
    bytes.map(Bytes::from).ok_or_else(|| malformed("only a binary payload is in base64", message))
}

pub(super) fn message(message: &Value) -> Decoded<Delivery> {
    let headers = &message["headers"];
    let payload = payload(message, "payload")?;
    require(message["key"] == headers["message-key"], "`key` is the header `message-key`", message)?;
    require(message["group"] == headers["message-group"], "`group` is the header `message-group`", message)?;
    let is_json = text(&headers["content-type"]).contains("json");
    let embedded: Value = is_json.then(|| serde_json::from_slice(&payload).ok()).flatten().unwrap_or_default();
    require(message["payload_json"] == embedded, "`payload_json` repeats a JSON payload", message)?;
    let receipt = optional(&message["receipt"], |receipt| {
        Ok(merge(receipt.clone(), json!({ "outcome": delivery_outcome(&receipt["outcome"])? })))
    })?;
    let metadata = merge(
        pick(message, "offset message=message_id from producer sequence redelivered topic ttl_ms priority"),
        json!({ "timestamp": instant(&message["timestamp"])?, "receipt": receipt, "history": history(message)? }),
    );
    let headers = parse::<BTreeMap<String, String>>(headers)?.into_iter().collect();
    Ok(Delivery { metadata: Known::partly(metadata), headers: Some(headers), payload })
}

/// The histories that give a message its counts.
fn history(message: &Value) -> Decoded<Value> {
    let earlier = |field| Ok::<_, Failure>(parse::<std::num::NonZeroU32>(&message[field])?.get() - 1);
    let deliveries = earlier("delivery_count")?;
    let attempts = earlier("attempt")?;
    let dead_letter = optional(&message["dead_letter"], |it| {
        Ok(merge(it.clone(), json!({ "origin": address(&it["origin"]), "at": instant(&it["at"])? })))
    })?;
    // The redelivery mark counts as one earlier delivery, even if the history has none.
    let marked = u32::from(message["redelivered"] == true);
    require(deliveries >= marked, "a redelivery is counted", message)?;
    let missed = optional(&message["missed"], parse::<u64>)?.unwrap_or(0);
    let may_be_empty = deliveries == marked
        && missed == 0
        && attempts == 0
        && message["last_error"].is_null()
        && dead_letter.is_none()
        && message["suspect"] == false;
    let history = json!({
        "deliveries": if deliveries == marked { json!({ "$any": [0, marked] }) } else { json!(deliveries) },
        "attempts": attempts,
        "last_error": message["last_error"],
        "dead_letter": dead_letter,
        "is_suspect": message["suspect"],
        "missed": missed,
    });
    Ok(if may_be_empty { json!({ "$any": [null, history] }) } else { history })
}
