//! Maps MQTT topic names and filters to the broker's addresses and sources.
//!
//! Two prefixes name something other than a topic: `$inbox/NAME` is a client's inbox, and `$queue/NAME` is a queue.

use mqtt_proto::{TopicFilter, TopicName};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
pub(crate) use restante_proto::messaging::mqtt_topic::address_of;
use restante_proto::messaging::mqtt_topic::{INBOX_PREFIX, QUEUE_PREFIX, parse_name, respell};
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::Address;
use restante_proto::messaging::topic::{Levels, Spelling};
use restante_proto::{BadName, Name};

use crate::codec::is_allowed;

/// Escapes `%` and the characters that a topic name cannot hold. Clients dispatch by topic, so all others must stay as
/// they are in a filter.
fn escape_name(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for character in name.split_inclusive(|_| true) {
        match matches!(character, "+" | "#" | "%") || !is_allowed(character) {
            true => escaped.extend(utf8_percent_encode(character, NON_ALPHANUMERIC)),
            false => escaped.push_str(character),
        }
    }
    escaped
}

/// The inverse of [`address_of`]. `None` for an address that MQTT cannot name.
pub(crate) fn topic_name(address: &Address) -> Option<TopicName> {
    let text = match address {
        Address::Inbox(client) => format!("{INBOX_PREFIX}{}", escape_name(client)),
        Address::Queue(queue) => format!("{QUEUE_PREFIX}{}", escape_name(queue)),
        Address::Topic(topic) => respell(topic, Spelling::Native).ok()?,
        Address::Broadcast => return None,
    };
    TopicName::try_from(text.as_str()).ok().filter(|_| is_allowed(&text))
}

/// What a SUBSCRIBE to `filter` subscribes to. `None` for an inbox, which its client receives without subscribing.
pub(crate) fn source_of(filter: &TopicFilter) -> Result<Option<Source>, BadName> {
    let native = |filter| Name::filter(&Levels::parse(filter, Spelling::Mqtt)?.spell(Spelling::Native));
    let source = match (filter.shared_info(), filter.strip_prefix(QUEUE_PREFIX)) {
        (Some((group, filter)), _) => Source::Group { name: Name::new(group)?, filter: native(filter)? },
        (_, Some(queue)) => Source::Queue(parse_name(queue)?),
        _ if filter.starts_with(INBOX_PREFIX) => return Ok(None),
        _ => Source::Topics(native(filter)?),
    };
    source.queue().map(|_| Some(source))
}

/// The filter that subscribes to `source`, for log lines.
pub(crate) fn filter_of(source: &Source) -> String {
    let spell = |filter: &Name| respell(filter, Spelling::Native).unwrap_or_else(|_| filter.to_string());
    match source {
        Source::Topics(filter) => spell(filter),
        Source::Group { name, filter } => format!("$share/{name}/{}", spell(filter)),
        Source::Queue(queue) => format!("{QUEUE_PREFIX}{}", escape_name(queue)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_survive_the_round_trip() {
        let name = |text| Name::new(text).unwrap();
        for (topic, address) in [
            ("sensors/7/temperature", Address::Topic(name("sensors.7.temperature"))),
            ("/v1.2//a*b", Address::Topic(name(".v1%2E2..a%2Ab"))),
            ("a%2Fb/100%", Address::Topic(name("a/b.100%"))),
            ("$inbox/a/b%2B%25", Address::Inbox(name("a/b+%"))),
            ("$queue/café%EF%BF%BF", Address::Queue(name("café\u{ffff}"))),
            ("$queue/jobs.dlq", Address::Queue(name("jobs.dlq"))),
        ] {
            assert_eq!(address_of(topic), Ok(address.clone()));
            assert_eq!(topic_name(&address).as_deref(), Some(topic));
        }
        for invalid in ["", "$inbox/", "a\u{1}b", &"x/".repeat(128)] {
            assert!(address_of(invalid).is_err(), "{invalid:?}");
        }
        assert_eq!(topic_name(&Address::Topic(name("a\u{ffff}"))), None, "libmosquitto would disconnect");
    }
}
