//! Jobs, their results, and schedules.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use restante_proto::job::JobState;
use restante_proto::job::schedule::{Schedule, Timing};
use restante_proto::limits::MISSED_AFTER_MS_DEFAULT;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY};
use serde_json::{Value, json};

use super::decode::{self, Decoded, each, instant, optional, parse, pick, require, text, variant};
use super::request::{compact, destination, merge};

/// The field that gives `bytes` as the payload or the result, which is the `field`.
pub(super) fn bytes_field(field: &str, bytes: &[u8], prefers_text: bool) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) if prefers_text => json!({ field: text }),
        _ => json!({ format!("{field}_base64"): STANDARD.encode(bytes) }),
    }
}

/// Keeps one value of each header, in the order of the names.
pub(super) fn restrict(schedule: &mut Schedule) {
    schedule.headers = schedule.headers.drain(..).collect::<BTreeMap<_, _>>().into_iter().collect();
}

/// The body that defines `schedule`. `is_terse` leaves out defaults, and gives all headers in one object.
pub(super) fn schedule_body(schedule: &Schedule, is_terse: bool) -> Option<Value> {
    let Schedule { timing, to, headers, payload, priority, ttl_ms, missed, missed_after_ms, overlap } = schedule;
    let states = |is_default: bool| !(is_default && is_terse);
    let timing = match timing {
        Timing::Cron { expression, zone } => {
            json!({ "cron": expression, "zone": states(zone == "UTC").then_some(zone) })
        }
        Timing::Interval { every_ms } => json!({ "every_ms": every_ms }),
    };
    let mut headers = BTreeMap::from_iter(headers.iter().map(|(name, value)| (name.as_str(), value)));
    let [content_type, key, group] =
        ["content-type", MESSAGE_KEY, MESSAGE_GROUP].map(|name| if is_terse { None } else { headers.remove(name) });
    // Without a content type, a JSON payload would get one.
    let payload = match serde_json::from_slice(payload) {
        Ok(Value::Number(number)) if content_type.is_some() => json!({ "payload_json": number }),
        _ => bytes_field("payload", payload, is_terse),
    };
    let fields = json!({
        "to": matches!(to, Address::Queue(_) | Address::Topic(_)).then(|| destination(to))?,
        "content_type": content_type,
        "key": key,
        "group": group,
        "headers": states(headers.is_empty()).then_some(headers),
        "priority": states(*priority == 0).then_some(priority),
        "ttl_ms": ttl_ms,
        "missed": states(*missed == Default::default()).then_some(missed),
        "missed_after_ms": states(*missed_after_ms == MISSED_AFTER_MS_DEFAULT).then_some(missed_after_ms),
        "overlap": states(*overlap == Default::default()).then_some(overlap),
    });
    Some(compact(merge(merge(timing, fields), payload)))
}

/// The pattern of a `ScheduleInfo`. It lacks the headers, whose order the response does not show.
pub(super) fn schedule(json: &Value) -> Decoded<Value> {
    let timing = match json.get("cron") {
        Some(_) => json!({ "Cron": pick(json, "expression=cron zone") }),
        None => json!({ "Interval": pick(json, "every_ms") }),
    };
    let message =
        json!({ "timing": timing, "to": decode::address(&json["to"]), "payload": decode::payload(json, "payload")? });
    let status = &json["status"];
    let progress = json!({
        "declared_by": status["declared_by"],
        "omitted_by": status["omitted_by"],
        "handled_up_to": instant(&status["handled_up_to"])?,
        "last": optional(&status["last_at"], |at| Ok(json!([instant(at)?, status["last_message_id"]])))?,
        "blocked": optional(&status["blocked"], |problem| Ok(variant(text(&problem["code"]))))?,
    });
    Ok(json!({
        "name": json["name"],
        "schedule": merge(message, pick(json, "priority ttl_ms missed missed_after_ms overlap")),
        "status": merge(progress, pick(status, "paused sent missed overlapped")),
        "next": each(&json["next"], instant)?,
        "owners": json["owners"],
    }))
}

/// The JSON of a `JobInfo`.
pub(super) fn job(json: &Value) -> Decoded<Value> {
    require(json["ended"] == parse::<JobState>(&json["state"])?.has_ended(), "`ended` follows from the state", json)?;
    let decoded = json!({
        "due": optional(&json["due"], instant)?,
        "ended_at": optional(&json["ended_at"], instant)?,
        "result": result(json)?,
    });
    Ok(merge(pick(json, "id state attempts error progress consumer"), decoded))
}

/// The result of a job, if it has one.
pub(super) fn result(json: &Value) -> Decoded<Option<bytes::Bytes>> {
    json.get("result").or(json.get("result_base64")).map(|_| decode::payload(json, "result")).transpose()
}

/// The JSON of a `ReleaseInfo`.
pub(super) fn release(json: &Value) -> Decoded<Value> {
    let decoded = json!({ "name": pick(json, "application release"), "created_at": instant(&json["created_at"])? });
    Ok(merge(pick(json, "id superseded_by pending contested"), decoded))
}
