//! How MQTT's topics and properties correspond to addresses and headers, as `docs/reference/mqtt.md` specifies it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use mqtt_proto::v5::{Publish, UserProperty};
use mqtt_proto::{Pid, QosPid, TopicFilter, TopicName};
use restante_proto::Name;
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::{Address, LastValue, SendOptions};
use restante_proto::messaging::topic::{Levels, Spelling};
use restante_proto::request::command::Headers;

/// The last user property of a PUBLISH that reports a gap.
pub(crate) const MISSED: &str = "restante-missed";
/// The user property of the ack of a publish that subscribers have missed.
pub(crate) const SKIPPED: &str = "restante-skipped";

/// The user property that reports `count`. There is none for 0.
pub(crate) fn count_property(name: &str, count: u64) -> Option<UserProperty> {
    (count > 0).then(|| UserProperty { name: name.into(), value: count.to_string().into() })
}

/// Whether MQTT allows `text` in a string.
fn is_text(text: &str) -> bool {
    !text.chars().any(|it| it.is_control() || matches!(it, '\u{fdd0}'..='\u{fdef}') || it as u32 & 0xffff >= 0xfffe)
}

fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('+', "%2B").replace('#', "%23")
}

fn unescape(text: &str) -> Option<Name> {
    Name::new(&text.replace("%2B", "+").replace("%23", "#").replace("%25", "%")).ok()
}

fn to_mqtt(native: &str) -> Option<String> {
    Some(Levels::parse(native, Spelling::Native).ok()?.spell(Spelling::Mqtt))
}

fn to_native(mqtt: &str) -> Option<Name> {
    Name::filter(&Levels::parse(mqtt, Spelling::Mqtt).ok()?.spell(Spelling::Native)).ok()
}

/// The topic name that stands for `address`, if MQTT has one.
pub(crate) fn topic_of(address: &Address) -> Option<TopicName> {
    let text = match address {
        Address::Inbox(client) => format!("$inbox/{}", escape(client)),
        Address::Queue(queue) => format!("$queue/{}", escape(queue)),
        Address::Topic(topic) => to_mqtt(topic)?,
        Address::Broadcast => return None,
    };
    text.as_str().try_into().ok().filter(|_| is_text(&text))
}

/// The inverse of [`topic_of`].
pub(crate) fn address_of(topic: &str) -> Option<Address> {
    match topic.split_once('/') {
        Some(("$inbox", client)) => unescape(client).map(Address::Inbox),
        Some(("$queue", queue)) => unescape(queue).map(Address::Queue),
        _ => Name::topic(&to_native(topic)?).ok().map(Address::Topic),
    }
}

/// The topic filter that subscribes to `source`, if MQTT has one.
pub(crate) fn filter_of(source: &Source) -> Option<TopicFilter> {
    let text = match source {
        Source::Topics(filter) => to_mqtt(filter)?,
        Source::Group { name, filter } => format!("$share/{name}/{}", to_mqtt(filter)?),
        Source::Queue(queue) => format!("$queue/{}", escape(queue)),
    };
    text.as_str().try_into().ok().filter(|_| source.queue().is_ok() && source_of(&text).as_ref() == Some(source))
}

/// The inverse of [`filter_of`].
pub(crate) fn source_of(filter: &str) -> Option<Source> {
    match filter.split_once('/') {
        Some(("$share", rest)) => {
            let (name, filter) = rest.split_once('/')?;
            Some(Source::Group { name: Name::new(name).ok()?, filter: to_native(filter)? })
        }
        Some(("$queue", queue)) => unescape(queue).map(Source::Queue),
        Some(("$inbox", _)) => None,
        _ => to_native(filter).map(Source::Topics),
    }
}

/// Combines a quality of service of 0, 1 or 2 with a packet id.
pub(crate) fn qos_pid(qos: u8, id: Pid) -> QosPid {
    [QosPid::Level0, QosPid::Level1(id), QosPid::Level2(id)][usize::from(qos)]
}

/// The options with which a PUBLISH is stored, apart from its packet id.
pub(crate) fn options_of(publish: &Publish) -> SendOptions {
    let is_retained = publish.retain && matches!(address_of(&publish.topic_name), Some(Address::Topic(_)));
    SendOptions {
        ttl_ms: publish.properties.message_expiry_interval.map_or(0, |seconds| u64::from(seconds) * 1000),
        last_value: is_retained.then_some(if publish.payload.is_empty() { LastValue::Clear } else { LastValue::Set }),
        ..SendOptions::default()
    }
}

/// The headers with which a PUBLISH is stored.
pub(crate) fn headers_of(publish: &Publish) -> Headers {
    let properties = &publish.properties;
    let mapped = [
        Some(("mqtt-qos", (publish.qos_pid.qos() as u8).to_string())),
        publish.retain.then(|| ("mqtt-retain", "true".to_owned())),
        (properties.payload_is_utf8 == Some(true)).then(|| ("mqtt-payload-format", "utf-8".to_owned())),
        properties.content_type.as_ref().map(|text| ("content-type", text.to_string())),
        properties.response_topic.as_ref().map(|topic| match address_of(topic) {
            Some(Address::Inbox(client)) => ("reply-to", client.to_string()),
            _ => ("mqtt-response-topic", topic.to_string()),
        }),
        properties.correlation_data.as_ref().map(|data| match str::from_utf8(data) {
            Ok(text) if is_text(text) => ("correlation-id", text.to_owned()),
            _ => ("mqtt-correlation-data", STANDARD.encode(data)),
        }),
    ];
    let own = properties.user_properties.iter().map(|UserProperty { name, value }| {
        let is_mapped = matches!(&*name.to_ascii_lowercase(), "content-type" | "reply-to" | "correlation-id");
        let prefix = if is_mapped || name.starts_with("mqtt-") { "mqtt-user-" } else { "" };
        (format!("{prefix}{name}"), value.to_string())
    });
    mapped.into_iter().flatten().map(|(name, value)| (name.to_owned(), value)).chain(own).collect()
}

/// The PUBLISH that stands for a stored message, with the default packet id and no expiry.
pub(crate) fn publish_of(topic: TopicName, headers: &Headers, payload: Bytes) -> Publish {
    let mut publish = Publish::new(qos_pid(2, Pid::default()), topic, payload);
    for (name, value) in headers.iter().filter(|(name, value)| is_text(name) && is_text(value)) {
        let properties = &mut publish.properties;
        let value = value.as_str();
        match (name.as_str(), &*name.to_ascii_lowercase()) {
            ("mqtt-qos", _) => publish.qos_pid = qos_pid(value.parse().unwrap_or(2).min(2), Pid::default()),
            ("mqtt-retain", _) => publish.retain = value == "true",
            ("mqtt-payload-format", _) => properties.payload_is_utf8 = Some(true),
            // Only `reply-to` may name an inbox.
            ("mqtt-response-topic", _) if value.starts_with("$inbox/") => {}
            ("mqtt-response-topic", _) => properties.response_topic = value.try_into().ok(),
            ("mqtt-correlation-data", _) => properties.correlation_data = STANDARD.decode(value).ok().map(Bytes::from),
            (_, "content-type") => properties.content_type = Some(value.into()),
            (_, "correlation-id") => properties.correlation_data = Some(value.to_owned().into()),
            (_, "reply-to") => {
                properties.response_topic = Name::new(value).ok().and_then(|client| topic_of(&Address::Inbox(client)));
            }
            _ => {
                let name = name.strip_prefix("mqtt-user-").unwrap_or(name).into();
                properties.user_properties.push(UserProperty { name, value: value.into() });
            }
        }
    }
    publish
}
