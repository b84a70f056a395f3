//! How an AMQP message is stored: as an ordinary content, with one text header for each property and for each entry of its header table.
//!
//! Other protocols thus see text, and their messages reach an AMQP consumer with string headers. Numbers and booleans are plain text,
//! void is empty, and nested and binary values are base64. [`TYPES`] says which is which.
//!
//! The readers take a content or only its [`head`]. They never fail: they stop at the first malformed header.

use std::borrow::Cow;

use super::arguments::{Arguments, Value};
use crate::request::command::CORRELATION_ID;
use crate::wire::frame;

/// Starts the headers of the route, and of all properties but [`CONTENT_TYPE`] and [`CORRELATION_ID`].
pub const PREFIX: &str = "amqp-";
/// The exchange to which the message was published. Absent for the default exchange.
pub const EXCHANGE: &str = "amqp-exchange";
/// The routing key. Without it, the key is empty for a send to an exchange, and else the name of the queue.
pub const ROUTING_KEY: &str = "amqp-routing-key";
/// A further routing key, from `CC` or `BCC`. It may be repeated. Servers remove it from what they deliver.
pub const COPY_KEY: &str = "amqp-copy-key";
/// The user who has sent the message. Servers check it on every protocol.
pub const USER_ID: &str = "amqp-user-id";
/// Precedes the header of a property that is not UTF-8, such as a binary correlation id.
pub const BASE64: &str = "amqp-base64-";
/// The priority, from 0 to 255.
pub const PRIORITY: &str = "amqp-priority";
/// One AMQP type letter for each entry of the header table, in order. An entry without one is a string.
pub const TYPES: &str = "amqp-types";
/// Precedes the name of a table entry that would otherwise be taken for a property.
pub const ESCAPE: &str = "amqp-header-";
/// The milliseconds for which a [delayed exchange](super::ExchangeDeclaration::is_delayed) holds the message. Consumers get it negated.
pub const DELAY: &str = "x-delay";

/// The media type of the payload.
pub const CONTENT_TYPE: &str = "content-type";

fn is_reserved(name: &str) -> bool {
    name.starts_with(PREFIX) || name == CONTENT_TYPE || name == CORRELATION_ID
}

/// The name of the header that holds the table entry `entry`.
pub fn header_name(entry: &str) -> Cow<'_, str> {
    if is_reserved(entry) { Cow::Owned(format!("{ESCAPE}{entry}")) } else { Cow::Borrowed(entry) }
}

/// The name of the table entry that `header` holds, or `None` if it holds a property or the route.
pub fn entry_name(header: &str) -> Option<&str> {
    if is_reserved(header) { header.strip_prefix(ESCAPE) } else { Some(header) }
}

/// The names and values of the headers, in order.
pub fn pairs(content: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let (count, mut rest) = frame::take::<u32>(content).unwrap_or_default();
    (0..count).map_while(move |_| {
        let header;
        (header, rest) = frame::take::<(&str, &str)>(rest).ok()?;
        Some(header)
    })
}

/// Whether `content` has a [`COPY_KEY`]. This runs for every delivery, so it does not validate UTF-8.
#[inline]
pub fn has_copy_keys(content: &[u8]) -> bool {
    let (count, mut rest) = frame::take::<u32>(content).unwrap_or_default();
    for _ in 0..count {
        let Ok(((name, _), after)) = frame::take::<(&[u8], &[u8])>(rest) else { break };
        if name == COPY_KEY.as_bytes() {
            return true;
        }
        rest = after;
    }
    false
}

/// The milliseconds in a value of [`DELAY`]. As in RabbitMQ's plugin, it may be an integer, a fraction or a string, and one outside
/// 1 to 2^32 - 1 asks for no delay.
pub fn parse_delay(text: &str) -> Option<u32> {
    let millis = text.parse::<f64>().ok()?;
    (1.0..=f64::from(u32::MAX)).contains(&millis).then_some(millis as u32)
}

/// The delay that the first [`DELAY`] header of `content` asks for, in milliseconds.
pub fn delay_ms(content: &[u8]) -> Option<u32> {
    parse_delay(pairs(content).find(|(name, _)| *name == DELAY)?.1)
}

/// Returns `content` with its [`DELAY`] negated, if it has one. A consumer that publishes it again then causes no second delay.
pub fn negate_delay(content: &[u8]) -> Option<Vec<u8>> {
    let negated = format!("-{}", delay_ms(content)?);
    let entries = pairs(content).filter(|(name, _)| entry_name(name).is_some());
    let position = entries.take_while(|(name, _)| *name != DELAY).count();
    // The type of the entry may be unsigned.
    let signed = |letters: &str| -> String {
        let is_delay = |at, letter| at == position && letter != 'S';
        letters.chars().enumerate().map(|(at, letter)| if is_delay(at, letter) { 'l' } else { letter }).collect()
    };
    let headers = Vec::from_iter(pairs(content).map(|(name, text)| match name {
        DELAY => (name, negated.clone()),
        TYPES => (name, signed(text)),
        _ => (name, text.to_owned()),
    }));
    Some([&frame::encode(&headers)[..], &content[head(content).len()..]].concat())
}

/// The encoded headers at the front of `content`.
pub fn head(content: &[u8]) -> &[u8] {
    let (count, mut rest) = frame::take::<u32>(content).unwrap_or((0, content));
    for _ in 0..count {
        let Ok((_, after)) = frame::take::<(&[u8], &[u8])>(rest) else { break };
        rest = after;
    }
    &content[..content.len() - rest.len()]
}

/// The header table, which a headers exchange matches. Of several entries with one name, it has the first.
pub fn table(content: &[u8]) -> Arguments {
    let mut letters = pairs(content).find(|(name, _)| *name == TYPES).unwrap_or_default().1.chars();
    let mut table = Arguments::new();
    for (name, text) in pairs(content).filter_map(|(name, text)| Some((entry_name(name)?, text))) {
        let letter = letters.next().unwrap_or('S');
        table.entry(name.to_owned()).or_insert_with(|| Value::of_text(letter, text));
    }
    table
}

/// The headers by which a message is routed and ordered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The first [`EXCHANGE`].
    pub exchange: Option<&'a str>,
    /// The first [`ROUTING_KEY`].
    pub routing_key: Option<&'a str>,
    /// Every [`COPY_KEY`], in order.
    pub copy_keys: Vec<&'a str>,
    /// The first [`PRIORITY`], or 0 if that is missing or invalid.
    pub priority: u8,
}

impl<'a> Envelope<'a> {
    /// Reads the headers. Any protocol can set them, so names and keys are cut to the 255 bytes that AMQP can carry.
    pub fn of(content: &'a [u8]) -> Self {
        let short = |text: &'a str| &text[..text.floor_char_boundary(crate::limits::ROUTING_KEY_BYTES_MAX)];
        let mut envelope = Self::default();
        let mut priority = None;
        for (name, text) in pairs(content) {
            match name {
                EXCHANGE => envelope.exchange = envelope.exchange.or(Some(short(text))),
                ROUTING_KEY => envelope.routing_key = envelope.routing_key.or(Some(short(text))),
                COPY_KEY => envelope.copy_keys.push(short(text)),
                PRIORITY => priority = priority.or(Some(text)),
                _ => {}
            }
        }
        Self { priority: priority.and_then(|text| text.parse().ok()).unwrap_or(0), ..envelope }
    }

    /// All routing keys of a send to an exchange.
    pub fn keys(&self) -> impl Iterator<Item = &'a str> {
        [self.routing_key.unwrap_or_default()].into_iter().chain(self.copy_keys.iter().copied())
    }
}
