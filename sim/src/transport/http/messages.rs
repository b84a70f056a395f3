//! The forms in which a request can carry a message.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use restante_proto::messaging::sharing::{Address, Recipients, SendOptions};
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY, TRACE_HEADERS};
use serde_json::{Value, json};

use super::api::Api;
use super::request::{Request, compact, destination, merge};
use super::tasks;
use crate::history::{Label, Message};

const CONTENT_TYPE: &str = "content-type";
const JSON: &str = "application/json";

/// Resets the options that HTTP lacks, and keeps one value of each header.
pub(super) fn restrict(message: &mut Message) -> Option<()> {
    let label = Label::of(&message.payload)?;
    let Message { headers, payload, options, idempotency_key, qos } = message;
    *qos = None;
    options.deadline = None;
    options.last_value = None;
    options.packet_id = None;
    options.ttl_ms = options.ttl_ms.min(i64::MAX as u64);
    options.delay_ms = options.delay_ms.min(i64::MAX as u64);
    let mut unique: BTreeMap<_, _> = headers.drain(..).collect();
    // Other protocols treat all payloads alike, so JSON and binary ones are made here.
    if idempotency_key.is_none() && payload.len() < 1024 && !unique.keys().any(|name| name.starts_with("mqtt-")) {
        match (label.0 % 7, str::from_utf8(payload)) {
            (1, Ok(text)) if !text.starts_with('"') => {
                *payload = json!(text).to_string().into();
                unique.insert(CONTENT_TYPE.to_owned(), JSON.to_owned());
            }
            (2, Ok(text)) => *payload = [text.as_bytes(), b"\xfb\xff\xfe"].concat().into(),
            _ => {}
        }
    }
    headers.extend(unique);

    Some(())
}

pub(super) fn remove_key(message: &mut Message) {
    message.idempotency_key = None;
    message.options.idempotency_key = None;
}

/// The headers of a message, by the way in which a request states them.
struct Headers<'a> {
    content_type: Option<&'a str>,
    key: Option<&'a str>,
    group: Option<&'a str>,
    others: BTreeMap<&'a str, &'a str>,
}

impl<'a> Headers<'a> {
    fn of(message: &'a Message) -> Self {
        let mut others: BTreeMap<_, _> = message.headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        Self {
            content_type: others.remove(CONTENT_TYPE),
            key: others.remove(MESSAGE_KEY),
            group: others.remove(MESSAGE_GROUP),
            others,
        }
    }

    /// Whether there is a trace context, which a server copies from the request by itself.
    fn has_trace(&self) -> bool {
        self.others.contains_key(TRACE_HEADERS[0])
    }
}

/// The options that have the same names in a query and in a JSON message.
fn options(api: &Api, message: &Message) -> Value {
    let SendOptions { ttl_ms, delay_ms, deliver_at, priority, mandatory, .. } = message.options;
    json!({
        "key": Headers::of(message).key,
        "group": Headers::of(message).group,
        "priority": api.unless(0, priority),
        "mandatory": api.unless(false, mandatory),
        "ttl_ms": (ttl_ms > 0).then_some(ttl_ms),
        "delay_ms": (delay_ms > 0).then_some(delay_ms),
        "deliver_at": deliver_at.map(|at| at.to_string()),
    })
}

/// The destination as a URL can name it.
pub(super) fn address(to: &Recipients) -> Option<Address> {
    match to.clone() {
        Recipients::Client(name) => Some(Address::Inbox(name)),
        Recipients::Queue(name) => Some(Address::Queue(name)),
        Recipients::Topic(name) => Some(Address::Topic(name)),
        Recipients::Broadcast => Some(Address::Broadcast),
        Recipients::Clients(_)
        | Recipients::AckAndSend(_)
        | Recipients::Job(_)
        | Recipients::Exchange(_)
        | Recipients::Position(_) => None,
    }
}

/// A JSON message without a sender.
pub(super) fn json(api: &Api, to: &Recipients, message: &Message) -> Value {
    let Headers { mut content_type, mut others, .. } = Headers::of(message);
    let embedded = serde_json::from_slice::<String>(&message.payload).ok().filter(|_| content_type == Some(JSON));
    let payload = match str::from_utf8(&message.payload) {
        Ok(text) if embedded.is_some() => {
            content_type = api.maybe(JSON);
            json!({ "payload_json": embedded, "payload": api.maybe(text) })
        }
        Ok(text) if api.chance(0.7) => json!({ "payload": text }),
        _ => json!({ "payload_base64": STANDARD.encode(&message.payload) }),
    };
    others.extend(content_type.take_if(|_| api.chance(0.3)).map(|value| (CONTENT_TYPE, value)));
    let to = match to {
        Recipients::Client(name) => json!({ "to": name }),
        Recipients::Clients(names) => json!({ "to": names }),
        Recipients::Job(job) => tasks::target_fields(api, job),
        other => json!({ "to": address(other).as_ref().map(destination) }),
    };
    let fields = json!({
        "content_type": content_type,
        "headers": api.unless(BTreeMap::new(), others),
        // A forwarded message has fields like this, which the server ignores.
        "sequence": api.chance(0.1).then_some(7),
    });
    compact(merge(merge(merge(to, fields), payload), options(api, message)))
}

/// Whether the message's headers survive as the headers of a request.
pub(super) fn can_be_raw(message: &Message) -> bool {
    let is_name = |name: &str| name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    message.headers.iter().all(|(name, value)| {
        let is_value = !value.is_empty() && value.trim() == value && !value.contains(char::is_control);
        !name.is_empty() && is_name(name) && is_value
    })
}

/// Makes the payload the body of `request`, whose URL must name the destination.
pub(super) fn raw(api: &Api, mut request: Request, message: &Message) -> Request {
    let headers = Headers::of(message);
    let is_implied = |name: &str| name.starts_with("ce-") || (TRACE_HEADERS.contains(&name) && headers.has_trace());
    let kept: Vec<_> = headers.others.keys().filter(|name| !is_implied(name)).map(|it| it.to_uppercase()).collect();
    request
        .headers
        .extend(message.headers.iter().filter(|(name, _)| name != MESSAGE_KEY && name != MESSAGE_GROUP).cloned());
    request.raw = message.payload.clone();
    request.query(options(api, message)).query(json!({ "keep_headers": (!kept.is_empty()).then(|| kept.join(",")) }))
}

/// Adds a message to a request that takes either form.
pub(super) fn either(
    api: &Api,
    mut request: Request,
    from: Option<&str>,
    to: &Recipients,
    message: &Message,
) -> Request {
    let from = json!({ "from": from });
    if let Some(to) = address(to).filter(|_| can_be_raw(message) && api.chance(0.5)) {
        return raw(api, request, message).query(destination(&to)).query(from);
    }
    if let Recipients::Job(job) = to
        && job.wait.is_none()
        && job.awaited_by.is_none()
        && can_be_raw(message)
        && api.chance(0.5)
    {
        let to = merge(json!({ "queue": job.queue }), tasks::unique_parameters(api, job));
        return raw(api, request, message).query(to).query(from);
    }
    let mut message = message.clone();
    if Headers::of(&message).has_trace() && api.chance(0.5) {
        request.headers.extend(message.headers.extract_if(.., |(name, _)| TRACE_HEADERS.contains(&name.as_str())));
    }
    request.body(merge(json(api, to, &message), from))
}
