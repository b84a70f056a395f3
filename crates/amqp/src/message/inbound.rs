//! Turns the properties of a published message into headers.

use std::fmt::{Display, Write as _};

use bytes::{BufMut as _, BytesMut};
use restante_proto::routing::headers::{BASE64, COPY_KEY, EXCHANGE, ROUTING_KEY, TYPES, header_name};
use restante_proto::wire::frame;
use restante_proto::{Name, limits};

use super::layout::{BCC, CC, EXPIRATION, MISSED_COUNT, PROPERTIES, REPLY_TO, SHORT, USER_ID, flag};
use crate::codec::{PUBLISH, malformed};
use crate::failure::{Code, Failure};
use crate::field::{Field, Reader};

/// The properties of a published message.
#[derive(Debug, Clone, Default)]
pub struct Properties<'a> {
    /// `reply-to`, which the session replaces for direct reply-to.
    pub reply_to: Option<&'a [u8]>,
    /// `user-id`, which the session checks.
    pub user_id: Option<&'a [u8]>,
    values: [Option<&'a [u8]>; PROPERTIES.len()],
}

/// How a message is to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Its TTL in milliseconds, or 0 for none.
    pub ttl_ms: u64,
    /// Whether it goes straight to the queue that its routing key names. Otherwise it goes to its exchange.
    pub is_direct: bool,
}

fn invalid(reason: impl Display) -> Failure {
    Failure::new(Code::PreconditionFailed, reason).during(PUBLISH)
}

impl<'a> Properties<'a> {
    /// Reads the flags and the properties of a content header.
    ///
    /// # Errors
    /// [`Code::FrameError`] if they are malformed.
    pub fn parse(properties: &'a [u8]) -> Result<Self, Failure> {
        Self::read(Reader(properties)).ok_or_else(|| malformed("the properties").during(PUBLISH))
    }

    fn read(mut input: Reader<'a>) -> Option<Self> {
        let flags = input.u16()?;
        let mut values = [None; PROPERTIES.len()];
        for (position, &(_, letter)) in PROPERTIES.iter().enumerate().filter(|(it, _)| flags & flag(*it) != 0) {
            let bytes = if letter == SHORT { input.short_string() } else { input.value(letter) }?;
            values[position] = Some(Field { letter, bytes }.is_valid(0).then_some(bytes)?);
        }
        input.0.is_empty().then_some(Self { reply_to: values[REPLY_TO], user_id: values[USER_ID], values })
    }

    /// Appends the headers of the message to `content`. With the body after them, they are its content.
    ///
    /// # Errors
    /// [`Code::PreconditionFailed`] for an invalid expiration, `CC` or `BCC`, or for too large headers. `content` is then as before.
    pub fn write_head(&self, exchange: &str, routing_key: &str, content: &mut BytesMut) -> Result<Head, Failure> {
        let start = content.len();
        self.write(exchange, routing_key, content).inspect_err(|_| content.truncate(start))
    }

    fn write(&self, exchange: &str, routing_key: &str, content: &mut BytesMut) -> Result<Head, Failure> {
        let ttl_ms = self.values[EXPIRATION].map_or(Ok(0), ttl_ms)?;
        let mut values = self.values;
        values[REPLY_TO] = self.reply_to;
        values[USER_ID] = self.user_id;
        let start = reserve_count(content);
        let mut headers = HeaderWriter { content, count: 0, has_copies: false };
        for (&(name, letter), bytes) in PROPERTIES.iter().zip(values) {
            match (letter, bytes) {
                (_, None) => {}
                (b'F', Some(table)) => headers.add_table(table)?,
                (SHORT, Some(bytes)) => match str::from_utf8(bytes) {
                    Ok(text) => headers.add(name, text),
                    Err(_) => headers.add(&format!("{BASE64}{name}"), Field { letter: b'x', bytes }),
                },
                (_, Some(bytes)) => headers.add(name, Field { letter, bytes }),
            }
        }
        // The count of this many bytes of headers may take one more byte.
        let is_small = headers.content.len() - start < limits::HEADERS_BYTES_MAX;
        let is_direct = exchange.is_empty() && !headers.has_copies && is_small && Name::is_valid(routing_key);
        if !exchange.is_empty() {
            headers.add(EXCHANGE, exchange);
        }
        if !is_direct {
            headers.add(ROUTING_KEY, routing_key);
        }
        set_count(headers.content, start, headers.count);
        let bytes = content.len() - start;
        let limit = limits::ROUTED_HEADERS_BYTES_MAX;
        if bytes > limit {
            return Err(invalid(format_args!("the properties have {bytes} bytes as text, but the limit is {limit}")));
        }
        Ok(Head { ttl_ms, is_direct })
    }
}

/// A TTL of 0 would mean none, so an expiration of 0 becomes 1.
fn ttl_ms(expiration: &[u8]) -> Result<u64, Failure> {
    let text = String::from_utf8_lossy(expiration);
    let limit = limits::ARGUMENT_MS_MAX;
    match text.parse::<u64>() {
        Ok(ms) if ms <= limit => Ok(ms.max(1)),
        _ => Err(invalid(format_args!("invalid expiration '{text}': give 0 to {limit} milliseconds"))),
    }
}

/// Encodes headers as `encode_content` does, without allocating each.
struct HeaderWriter<'a> {
    content: &'a mut BytesMut,
    count: usize,
    has_copies: bool,
}

impl HeaderWriter<'_> {
    fn add(&mut self, name: &str, value: impl Display) {
        let start = reserve_count(self.content);
        self.content.put_slice(name.as_bytes());
        set_count(self.content, start, name.len());
        let start = reserve_count(self.content);
        write!(self.content, "{value}").expect("the buffer grows");
        let bytes = self.content.len() - start - 1;
        set_count(self.content, start, bytes);
        self.count += 1;
    }

    fn add_table(&mut self, table: &[u8]) -> Result<(), Failure> {
        let mut entries = Reader(table);
        let mut letters = String::new();
        while let Some((name, field)) = entries.entry() {
            // `Properties::parse` has checked the names.
            let name = str::from_utf8(name).unwrap_or_default();
            if matches!(name, CC | BCC) {
                if field.letter != b'A' {
                    return Err(invalid(format_args!(
                        "invalid message: the header {name} must be an array of strings"
                    )));
                }
                for key in field.strings().filter(|key| key.len() <= limits::ROUTING_KEY_BYTES_MAX) {
                    self.add(COPY_KEY, key);
                    self.has_copies = true;
                }
            }
            if !matches!(name, BCC | MISSED_COUNT) {
                self.add(&header_name(name), field);
                letters.push(field.stored_letter().into());
            }
        }
        // An empty `TYPES` tells an empty table from none.
        if letters.is_empty() || letters.contains(|letter| letter != 'S') {
            self.add(TYPES, letters);
        }
        Ok(())
    }
}

/// Appends one byte for a count that is not known yet, and returns its position.
fn reserve_count(content: &mut BytesMut) -> usize {
    content.put_u8(0);
    content.len() - 1
}

/// Replaces the byte at `position` with the varint `count`, and moves the rest if that is longer.
fn set_count(content: &mut BytesMut, position: usize, count: usize) {
    if count < 0x80 {
        content[position] = count as u8;
        return;
    }
    let varint = frame::encode(&(count as u32));
    let end = content.len();
    content.resize(end + varint.len() - 1, 0);
    content.copy_within(position + 1..end, position + varint.len());
    content[position..][..varint.len()].copy_from_slice(&varint);
}
