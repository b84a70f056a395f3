//! Maps the properties of an MQTT message to headers, and back.
//!
//! The mapping is lossless from MQTT to MQTT. A user property whose name has a meaning here is stored with
//! [`USER_PREFIX`] before it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use mqtt_proto::v5::{DisconnectReasonCode as Code, PublishProperties, UserProperty};
use mqtt_proto::{QoS, TopicName};
use restante_broker::OutgoingMessage;
use restante_proto::messaging::session::{QOS_HEADER as QOS, RETAIN_HEADER as RETAIN};
use restante_proto::messaging::sharing::{Address, LastValue, SendOptions};
use restante_proto::request::command::{
    CORRELATION_ID, Headers, REPLY_TO, RESPONSE_TOPIC, decode_content, encode_content,
};
use restante_proto::{Name, limits};

use crate::codec::is_allowed;
use crate::failure::Failure;
use crate::topic::{address_of, topic_name};

const CONTENT_TYPE: &str = "content-type";
/// The start of every header that only MQTT uses.
const PREFIX: &str = "mqtt-";
const PAYLOAD_FORMAT: &str = "mqtt-payload-format";
/// Correlation data that is not text, in base64.
const CORRELATION_DATA: &str = "mqtt-correlation-data";
const USER_PREFIX: &str = "mqtt-user-";

/// The user property of a PUBLISH that has the number of messages which its subscriber has missed.
pub(crate) const MISSED: &str = "restante-missed";
/// The user property of a PUBACK or a PUBREC that has the number of subscribers which have missed the message.
pub(crate) const SKIPPED: &str = "restante-skipped";

/// The user property `name` with `count` in decimal, unless that is 0.
pub(crate) fn count_property(name: &str, count: u64) -> Option<UserProperty> {
    (count > 0).then(|| UserProperty { name: name.into(), value: count.to_string().into() })
}

/// An application message, without what belongs to one transfer of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    /// A message from another protocol is deduplicated, so it counts as QoS 2.
    pub qos: QoS,
    pub retain: bool,
    pub properties: PublishProperties,
    pub payload: Bytes,
}

fn is_reserved(name: &str) -> bool {
    name.starts_with(PREFIX) || [CONTENT_TYPE, REPLY_TO, CORRELATION_ID].iter().any(|it| name.eq_ignore_ascii_case(it))
}

impl Message {
    /// Converts a message that a client publishes to `topic`.
    pub fn into_outgoing(self, topic: &str) -> Result<OutgoingMessage, Failure> {
        if !is_allowed(topic) {
            let reason = "the topic contains a control character or a Unicode noncharacter";
            return Err(Failure::new(Code::TopicNameInvalid, reason));
        }
        let to = address_of(topic).map_err(|bad| Failure::new(Code::TopicNameInvalid, bad))?;
        let content = encode_content(&self.headers(), &self.payload);
        let bytes = content.len() - self.payload.len();
        let limit = limits::HEADERS_BYTES_MAX;
        if bytes > limit {
            let reason = format_args!("the properties have {bytes} bytes, but the limit is {limit}");
            return Err(Failure::new(Code::ImplementationSpecificError, reason));
        }
        let change = if self.payload.is_empty() { LastValue::Clear } else { LastValue::Set };
        let options = SendOptions {
            // An interval of 0 means no expiry, as it does to Mosquitto.
            ttl_ms: u64::from(self.properties.message_expiry_interval.unwrap_or(0)) * 1000,
            last_value: (self.retain && matches!(to, Address::Topic(_))).then_some(change),
            ..SendOptions::default()
        };
        Ok(OutgoingMessage { to: to.into(), options, content })
    }

    pub fn headers(&self) -> Headers {
        let mut headers = Headers::new();
        let properties = &self.properties;
        let mut add = |name: &str, value: &str| headers.push((name.to_owned(), value.to_owned()));
        // The state machine expects this header first.
        add(QOS, ["0", "1", "2"][self.qos as usize]);
        if self.retain {
            add(RETAIN, "true");
        }
        if properties.payload_is_utf8 == Some(true) {
            add(PAYLOAD_FORMAT, "utf-8");
        }
        properties.content_type.iter().for_each(|content_type| add(CONTENT_TYPE, content_type));
        if let Some(topic) = &properties.response_topic {
            match address_of(topic) {
                Ok(Address::Inbox(client)) => add(REPLY_TO, &client),
                _ => add(RESPONSE_TOPIC, topic),
            }
        }
        if let Some(data) = &properties.correlation_data {
            match std::str::from_utf8(data) {
                Ok(text) if is_allowed(text) => add(CORRELATION_ID, text),
                _ => add(CORRELATION_DATA, &STANDARD.encode(data)),
            }
        }
        for UserProperty { name, value } in &properties.user_properties {
            if is_reserved(name) { add(&format!("{USER_PREFIX}{name}"), value) } else { add(name, value) }
        }
        headers
    }

    /// Converts a stored message. Headers that MQTT does not allow as strings are left out.
    pub fn from_content(content: &Bytes) -> Self {
        // The broker has validated the content. Only a delivery receipt has none.
        let (headers, payload) = decode_content(content).unwrap_or_default();
        Self::from_headers(&headers, payload)
    }

    /// Like [`Self::from_content`], for content that is already decoded.
    pub fn from_headers(headers: &Headers, payload: Bytes) -> Self {
        let is_string = |text: &str| text.len() <= usize::from(u16::MAX) && is_allowed(text);
        let mut message = Self { qos: QoS::Level2, retain: false, properties: PublishProperties::default(), payload };
        for (name, value) in headers.iter().filter(|(name, value)| is_string(name) && is_string(value)) {
            message.set(name, value);
        }
        message
    }

    fn set(&mut self, name: &str, value: &str) {
        let properties = &mut self.properties;
        match name {
            QOS => self.qos = value.parse().ok().and_then(|qos| QoS::from_u8(qos).ok()).unwrap_or(self.qos),
            // It is for task workers, and is not part of the message.
            restante_proto::request::command::DEFAULT_TASK => {}
            RETAIN => self.retain = value == "true",
            PAYLOAD_FORMAT => properties.payload_is_utf8 = std::str::from_utf8(&self.payload).is_ok().then_some(true),
            // Only `reply-to` may name an inbox, so that responders on all protocols reply to the same one.
            RESPONSE_TOPIC if matches!(address_of(value), Ok(Address::Inbox(_))) => {}
            RESPONSE_TOPIC => properties.response_topic = TopicName::try_from(value).ok(),
            CORRELATION_DATA => properties.correlation_data = STANDARD.decode(value).ok().map(Bytes::from),
            _ if name.eq_ignore_ascii_case(CONTENT_TYPE) => properties.content_type = Some(value.into()),
            _ if name.eq_ignore_ascii_case(REPLY_TO) => {
                properties.response_topic =
                    Name::new(value).ok().and_then(|client| topic_name(&Address::Inbox(client)));
            }
            _ if name.eq_ignore_ascii_case(CORRELATION_ID) => {
                properties.correlation_data = Some(Bytes::copy_from_slice(value.as_bytes()));
            }
            _ => {
                let name: Arc<str> = name.strip_prefix(USER_PREFIX).unwrap_or(name).into();
                properties.user_properties.push(UserProperty { name, value: value.into() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, value: &str) -> UserProperty {
        UserProperty { name: name.into(), value: value.into() }
    }

    #[test]
    fn properties_survive_the_round_trip() {
        for (response_topic, correlation_data) in [("replies/7", &b"\xff\0"[..]), ("$inbox/alice", b"42")] {
            let properties = PublishProperties {
                payload_is_utf8: Some(true),
                response_topic: TopicName::try_from(response_topic).ok(),
                correlation_data: Some(Bytes::from_static(correlation_data)),
                content_type: Some("text/plain".into()),
                user_properties: vec![
                    user("b", "1"),
                    user("Reply-To", "x"),
                    user("b", "2"),
                    user("mqtt-user-qos", "0"),
                ],
                ..PublishProperties::default()
            };
            let message = Message { qos: QoS::Level1, retain: true, properties, payload: Bytes::from_static(b"hi") };
            let outgoing = message.clone().into_outgoing("a/b").unwrap();
            assert_eq!(outgoing.options.last_value, Some(LastValue::Set));
            assert_eq!(Message::from_content(&outgoing.content), message);
        }
    }

    #[test]
    fn state_machine_recognizes_qos_0() {
        for qos in [QoS::Level0, QoS::Level1, QoS::Level2] {
            let properties = PublishProperties { user_properties: vec![user("a", "b"); 200], ..Default::default() };
            let outgoing = Message { qos, retain: true, properties, payload: Bytes::new() }.into_outgoing("a").unwrap();
            assert_eq!(restante_proto::messaging::session::is_at_most_once(&outgoing.content), qos == QoS::Level0);
        }
    }

    #[test]
    fn only_reply_to_directs_a_response_to_an_inbox() {
        let content = encode_content(&vec![(RESPONSE_TOPIC.to_owned(), "$inbox/alice".to_owned())], b"");
        assert_eq!(Message::from_content(&content).properties.response_topic, None);
    }

    #[test]
    fn native_request_can_be_answered() {
        let headers = [(REPLY_TO, "alice"), (CORRELATION_ID, "7"), ("note", "two\nlines"), ("region", "eu")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let Message { qos, properties, .. } = Message::from_content(&encode_content(&headers, b""));
        assert_eq!((qos, properties.response_topic.as_deref()), (QoS::Level2, Some("$inbox/alice")));
        assert_eq!(properties.correlation_data.as_deref(), Some(&b"7"[..]));
        assert_eq!(properties.user_properties, [user("region", "eu")]);
    }
}
