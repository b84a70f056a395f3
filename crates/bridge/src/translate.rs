//! Turns a message of the source into one for the destination.

use bytes::Bytes;
use restante_client::LastValue;
use restante_proto::bridge::{
    Bridge, BridgeSource, BridgeTarget, DIGEST_HEADER, Direction, FROM_HEADER, ORIGINAL_PREFIX, PATH_HEADER,
    REPEAT_HEADER, RemoteKind, TOPIC_HEADER, is_end_name,
};
use restante_proto::job::headers::CONTROL_HEADERS;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::mqtt_topic::is_reserved;
use restante_proto::messaging::session::RETAIN_HEADER;
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::{Headers, REPLY_TO, RESPONSE_TOPIC};
use restante_proto::routing::headers as amqp;
use restante_runtime::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::side::{Outgoing, Received};

/// What to do with a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Translation {
    Send(Outgoing),
    /// It has been at the destination before, or its TTL has ended.
    Skip,
    DeadLetter(String),
}

/// The rules of one bridge between two sites.
pub(crate) struct Translator {
    target: BridgeTarget,
    /// Whether the source has no other copy of a message, which may therefore not be skipped.
    moves_messages: bool,
    /// Whether the destination is an MQTT broker, where the message gets another sender.
    adds_digest: bool,
    source_site: String,
    destination_site: String,
}

fn value_of<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

fn digest(payload: &[u8]) -> String {
    format!("{:x}", xxh3_64(payload))
}

/// Whether a header names something in the source's cluster. At the destination it would mean something else, or need a permission.
fn is_local(name: &str) -> bool {
    name.eq_ignore_ascii_case(REPLY_TO)
        || [amqp::EXCHANGE, amqp::ROUTING_KEY, amqp::COPY_KEY].contains(&name)
        || name.strip_prefix(amqp::BASE64).unwrap_or(name) == amqp::USER_ID
        || CONTROL_HEADERS.contains(&name)
}

/// The name under which a header leaves its cluster. For a dead letter, nothing may remain that needs a permission.
pub(crate) fn portable_name(name: &str, is_dead_letter: bool) -> String {
    match is_local(name) || (is_dead_letter && name.eq_ignore_ascii_case(RESPONSE_TOPIC)) {
        true => format!("{ORIGINAL_PREFIX}{name}"),
        false => name.to_owned(),
    }
}

impl Translator {
    pub fn new(bridge: &Bridge, remote: RemoteKind, source_site: u64, destination_site: u64) -> Self {
        Self {
            target: bridge.target.clone(),
            moves_messages: matches!(bridge.source, BridgeSource::Queue(_)),
            adds_digest: remote == RemoteKind::Mqtt && bridge.direction == Direction::Outbound,
            source_site: format!("{source_site:x}"),
            destination_site: format!("{destination_site:x}"),
        }
    }

    /// Translates `message` at the instant `now`. `may_repeat` marks it as one that the destination may have.
    pub fn translate(&self, message: &Received, may_repeat: bool, now: Instant) -> Translation {
        if let Some(defect) = &message.defect {
            return Translation::DeadLetter(defect.clone());
        }
        let ttl = message.expires_at.map(|at| at.saturating_duration_since(now));
        if ttl.is_some_and(|ttl| ttl.is_zero()) {
            return Translation::Skip;
        }
        // An application that passes on the headers of a message has made a new one. Only an end is known not to be an application.
        let is_bridged = match &message.from {
            Some(from) if is_end_name(from) => true,
            _ => value_of(&message.headers, DIGEST_HEADER).is_some_and(|it| it == digest(&message.payload)),
        };
        // An operator's deletion starts here.
        let has_path = is_bridged && !message.is_cleared;
        let path = value_of(&message.headers, PATH_HEADER).filter(|_| has_path);
        if path.is_some_and(|path| path.split(',').any(|site| site == self.destination_site)) {
            return match self.moves_messages {
                true => Translation::DeadLetter("it came from the destination, and would circle".to_owned()),
                false => Translation::Skip,
            };
        }
        let to = match self.target.address(message.topic.as_ref()) {
            Ok(Address::Topic(topic)) if is_reserved(&topic) => {
                return Translation::DeadLetter(format!("the topic {topic} is reserved; give the bridge a prefix"));
            }
            Ok(to) => to,
            Err(bad) => return Translation::DeadLetter(bad.to_string()),
        };

        let is_kept = |name: &str| {
            ![PATH_HEADER, DIGEST_HEADER].contains(&name)
                && (is_bridged || ![FROM_HEADER, TOPIC_HEADER, REPEAT_HEADER].contains(&name))
        };
        let kept = message.headers.iter().filter(|(name, _)| is_kept(name));
        let mut headers = Headers::with_capacity(message.headers.len() + 2);
        headers.extend(kept.map(|(name, value)| (portable_name(name, false), value.clone())));
        let mut add = |name: &str, value: &str| {
            if value_of(&headers, name).is_none() {
                headers.push((name.to_owned(), value.to_owned()));
            }
        };
        match path {
            Some(path) => add(PATH_HEADER, &format!("{path},{}", self.source_site)),
            None => add(PATH_HEADER, &self.source_site),
        }
        message
            .from
            .iter()
            .filter(|from| !is_bridged && from.as_str() != ANONYMOUS)
            .for_each(|from| add(FROM_HEADER, from));
        let keeps_topic = matches!(self.target, BridgeTarget::Topics { .. });
        message.topic.iter().filter(|_| !keeps_topic).for_each(|topic| add(TOPIC_HEADER, topic));
        if may_repeat {
            add(REPEAT_HEADER, "true");
        }
        if message.is_cleared {
            add(RETAIN_HEADER, "true");
        }

        let payload = if message.is_cleared { Bytes::new() } else { message.payload.clone() };
        if self.adds_digest {
            add(DIGEST_HEADER, &digest(&payload));
        }
        let is_retained = keeps_topic && value_of(&headers, RETAIN_HEADER) == Some("true");
        let last_value = is_retained.then_some(if payload.is_empty() { LastValue::Clear } else { LastValue::Set });
        Translation::Send(Outgoing { to, headers, payload, priority: message.priority, ttl, last_value })
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;

    use super::*;

    /// Translates a message from the site `a` to the site `b`, and returns its headers unless it is skipped.
    fn headers_after(from: &str, headers: &[(&str, &str)]) -> Option<String> {
        let topic = Name::topic("t").unwrap();
        let source = BridgeSource::Topics(vec![topic.clone()]);
        let target = BridgeTarget::Topics { strip: None, prefix: None };
        let bridge = Bridge::new(topic.clone(), Direction::Outbound, source, target);
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let message = Received { topic: Some(topic), from: Name::new(from).ok(), headers, ..Received::default() };
        match Translator::new(&bridge, RemoteKind::Restante, 0xa, 0xb).translate(
            &message,
            false,
            restante_runtime::now(),
        ) {
            Translation::Send(it) => {
                Some(Vec::from_iter(it.headers.iter().map(|(name, value)| format!("{name}={value}"))).join(" "))
            }
            _ => None,
        }
    }

    #[test]
    fn message_does_not_return_to_a_site() {
        assert_eq!(headers_after("$bridge/x", &[("bridge-path", "c,b")]), None);
        assert_eq!(headers_after("device", &[("bridge-path", "b"), ("bridge-digest", &digest(b""))]), None);
        assert_eq!(headers_after("$bridge/x", &[("bridge-path", "bb")]).unwrap(), "bridge-path=bb,a");
    }

    #[test]
    fn reply_with_the_headers_of_its_request_is_a_new_message() {
        let headers = [("mqtt-qos", "1"), ("bridge-path", "b"), ("bridge-digest", &digest(b"request"))];
        assert_eq!(headers_after("device", &headers).unwrap(), "mqtt-qos=1 bridge-path=a bridge-from=device");
    }

    #[test]
    fn client_cannot_forge_the_headers_of_a_bridge() {
        let forged = [("bridge-path", "b"), ("bridge-from", "admin"), ("bridge-repeat", "true")];
        assert_eq!(headers_after("eve", &forged).unwrap(), "bridge-path=a bridge-from=eve");
    }

    #[test]
    fn local_headers_are_renamed() {
        assert_eq!(
            headers_after("anonymous", &[("Reply-To", "alice"), ("amqp-user-id", "bob"), ("message-key", "k")])
                .unwrap(),
            "bridge-original-Reply-To=alice bridge-original-amqp-user-id=bob message-key=k bridge-path=a"
        );
    }
}
