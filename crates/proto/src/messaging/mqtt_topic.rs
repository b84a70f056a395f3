//! Resolves MQTT topic names. The MQTT adapter and the permission check of a Response Topic must agree on them.

use crate::messaging::sharing::Address;
use crate::messaging::topic::{Levels, Spelling, is_topic};
use crate::types::{BadName, Name};

/// The start of a topic name that stands for a client's inbox.
pub const INBOX_PREFIX: &str = "$inbox/";
/// The start of a topic name that stands for a queue.
pub const QUEUE_PREFIX: &str = "$queue/";

/// Percent-decodes the name after a prefix. A `%` without two hexadecimal digits stands for itself.
///
/// # Errors
/// [`BadName`] if it is invalid.
pub fn parse_name(escaped: &str) -> Result<Name, BadName> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut decoded = Vec::with_capacity(escaped.len());
    let mut rest = escaped.as_bytes();
    while let Some(byte) = rest.split_off_first() {
        if let (b'%', [high, low, after @ ..]) = (*byte, rest)
            && let Some((high, low)) = digit(high).zip(digit(low))
        {
            decoded.push((high * 16 + low) as u8);
            rest = after;
        } else {
            decoded.push(*byte);
        }
    }
    Name::new(&String::from_utf8_lossy(&decoded))
}

/// Converts a topic or filter to the other spelling.
///
/// # Errors
/// [`BadName`] if it is invalid.
pub fn respell(text: &str, from: Spelling) -> Result<String, BadName> {
    let (separator, to, replacement) = match from {
        Spelling::Mqtt => ('/', Spelling::Native, "."),
        Spelling::Native => ('.', Spelling::Mqtt, "/"),
    };
    // This runs for every message, and most topics have nothing to escape.
    if text.chars().all(|it| it == separator || !matches!(it, '/' | '+' | '#' | '.' | '*' | '>' | '%')) {
        return Ok(text.replace(separator, replacement));
    }
    Levels::parse(text, from).map(|levels| levels.spell(to))
}

/// The destination of a PUBLISH to `topic`.
///
/// # Errors
/// [`BadName`] if it is invalid.
pub fn address_of(topic: &str) -> Result<Address, BadName> {
    match (topic.strip_prefix(INBOX_PREFIX), topic.strip_prefix(QUEUE_PREFIX)) {
        (Some(client), _) => parse_name(client).map(Address::Inbox),
        (_, Some(queue)) => parse_name(queue).map(Address::Queue),
        _ => Name::topic(&respell(topic, Spelling::Mqtt)?).map(Address::Topic),
    }
}

/// The client id `ID` if `topic`, in the native spelling, is `$SYS/broker/connection/ID/state`. A Mosquitto bridge reports
/// there whether it is connected.
pub fn bridge_of(topic: &str) -> Option<String> {
    let id = topic.strip_prefix("$SYS.broker.connection.")?.strip_suffix(".state")?;
    respell(id, Spelling::Native).ok().filter(|_| is_topic(topic))
}

/// Whether no client may publish to `topic`, in the native spelling. Only the [state of a bridge](bridge_of) is writable under `$SYS`.
pub fn is_reserved(topic: &str) -> bool {
    (topic == "$SYS" || topic.starts_with("$SYS.")) && bridge_of(topic).is_none()
}

/// The text of a denial for `permission`, if that is to publish to a [reserved](is_reserved) topic and so cannot be granted.
pub fn reserved_denial(permission: &str) -> Option<String> {
    let topic = permission.strip_prefix("publish topic:").filter(|topic| is_reserved(topic))?;
    Some(format!("the topic {topic} is reserved for the broker; publish to a topic outside $SYS"))
}
