//! Splits the input into frames, and writes frames.
//!
//! `amq_protocol` parses and generates methods. It allocates for every flag and string, so the methods that occur once per message
//! are handled here.

use std::time::Duration;

use amq_protocol::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD};
use amq_protocol::protocol::{AMQPClass, basic, gen_class, parse_class};
use amq_protocol::types::generation::gen_value;
use amq_protocol::types::{AMQPValue, FieldTable, MAX_FIELD_NESTING};
use bytes::{BufMut as _, BytesMut};
use restante_proto::routing::{Arguments, Value};

use crate::failure::{Code, Failure};
use crate::field::{Reader, put_short, put_sized};

/// The first bytes from a client, and the answer to those of another version.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// The largest frame size that a client may choose, in bytes.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;
/// The smallest frame size that a client may choose, in bytes.
pub const FRAME_BYTES_MIN: u32 = 4 << 10;
/// Maximum number of channels of a connection.
pub const CHANNELS_MAX: u16 = 2047;
/// The ids of `basic.publish`.
pub const PUBLISH: (u16, u16) = (60, 40);
/// The ids of `basic.ack`.
pub const ACK: (u16, u16) = (60, 80);
const NACK: (u16, u16) = (60, 120);
const CONNECTION_CLOSE: (u16, u16) = (10, 50);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);
/// The bytes of a frame around its payload.
const OVERHEAD: usize = 8;

/// What the handshake has established.
#[derive(Debug, Clone)]
pub struct Negotiated {
    /// Maximum size of a frame, in bytes.
    pub frame_max: u32,
    /// The highest channel number.
    pub channel_max: u16,
    /// The heartbeat timeout, unless the client has turned heartbeats off.
    pub heartbeat: Option<Duration>,
    /// The virtual host, as the client has spelled it.
    pub virtual_host: String,
    /// The name that the `user-id` property must have.
    pub user: String,
    /// Whether the client understands a `basic.cancel` from the server.
    pub notifies_cancel: bool,
    /// Whether it understands `connection.blocked`.
    pub notifies_blocked: bool,
    /// Whether `basic.qos` also changes the client's running consumers.
    pub changes_running_consumers: bool,
}

impl Default for Negotiated {
    fn default() -> Self {
        Self {
            frame_max: FRAME_BYTES_MAX,
            channel_max: CHANNELS_MAX,
            heartbeat: None,
            virtual_host: "/".to_owned(),
            user: "guest".to_owned(),
            notifies_cancel: true,
            notifies_blocked: true,
            changes_running_consumers: false,
        }
    }
}

/// A `basic.publish`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The exchange. The empty name is the default exchange.
    pub exchange: &'a str,
    /// The routing key.
    pub routing_key: &'a str,
    /// Whether the message is returned if it matches no queue.
    pub mandatory: bool,
    /// Whether the message is to be returned if no consumer is ready.
    pub immediate: bool,
}

/// The payload of a frame.
#[derive(Debug, Clone, PartialEq)]
pub enum Frame<'a> {
    /// A `basic.publish`.
    Publish(Publish<'a>),
    /// Any other method.
    Method(AMQPClass),
    /// The start of a message.
    Header {
        /// The size of its body.
        body_bytes: u64,
        /// Its property flags and properties, not yet checked.
        properties: &'a [u8],
    },
    /// A part of a message's body.
    Body(&'a [u8]),
    /// A heartbeat.
    Heartbeat,
}

/// The frame at the start of some input.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded<'a> {
    /// Its channel.
    pub channel: u16,
    /// Its payload.
    pub frame: Frame<'a>,
    /// Its size in the input.
    pub bytes: usize,
}

/// Decodes the first frame of `input`. Returns `None` if it is incomplete.
///
/// # Errors
/// A failure that closes the connection, if the frame is malformed or too large.
pub fn decode(input: &[u8], frame_max: u32) -> Result<Option<Decoded<'_>>, Failure> {
    let Some((&[kind, high, low, ref size @ ..], rest)) = input.split_first_chunk::<7>() else { return Ok(None) };
    let channel = u16::from_be_bytes([high, low]);
    let size = u32::from_be_bytes(*size);
    // Some clients apply the limit to the payload alone, which RabbitMQ tolerates.
    if size > frame_max {
        return Err(Failure::new(
            Code::FrameError,
            format_args!("a frame has {size} bytes, but the limit is {frame_max}"),
        ));
    }
    let Some((payload, [end, ..])) = rest.split_at_checked(size as usize) else { return Ok(None) };
    let frame = match kind {
        _ if *end != FRAME_END => return Err(Failure::new(Code::FrameError, "a frame lacks its end marker")),
        FRAME_METHOD => decode_method(payload)?,
        FRAME_HEADER => match payload.split_first_chunk::<12>() {
            Some((&[high, low, _, _, ref size @ ..], properties))
                if u16::from_be_bytes([high, low]) == basic::CLASS_ID =>
            {
                Frame::Header { body_bytes: u64::from_be_bytes(*size), properties }
            }
            Some(_) => return Err(Failure::new(Code::UnexpectedFrame, "a content header must have the class basic")),
            None => return Err(Failure::new(Code::FrameError, "a content header is too short")),
        },
        FRAME_BODY => Frame::Body(payload),
        FRAME_HEARTBEAT if channel != 0 => {
            return Err(Failure::new(Code::UnexpectedFrame, "a heartbeat must be on channel 0"));
        }
        FRAME_HEARTBEAT if payload.is_empty() => Frame::Heartbeat,
        _ => {
            return Err(Failure::new(
                Code::FrameError,
                format_args!("a frame of type {kind} and {size} bytes is invalid"),
            ));
        }
    };
    Ok(Some(Decoded { channel, frame, bytes: payload.len() + OVERHEAD }))
}

/// Whether the frame that starts with `input` is a `basic.ack`, a `basic.reject`, a `basic.nack` or a heartbeat, as far as it has arrived.
pub(crate) fn may_be_settlement_or_heartbeat(input: &[u8]) -> bool {
    /// The type, the channel and the size of a frame, with the class and method ids.
    const METHOD_HEAD_BYTES: usize = 11;
    match input {
        [] | [FRAME_HEARTBEAT, _, _, 0, 0, 0, 0, ..] => true,
        // Each of the three has 13 bytes.
        [FRAME_METHOD, _, _, 0, 0, 0, 13, 0, 60, 0, 80 | 90 | 120, ..] => true,
        [FRAME_METHOD | FRAME_HEARTBEAT, ..] => input.len() < METHOD_HEAD_BYTES,
        _ => false,
    }
}

fn decode_method(payload: &[u8]) -> Result<Frame<'_>, Failure> {
    let mut fields = Reader(payload);
    let method = fields.u16().zip(fields.u16()).unwrap_or_default();
    let frame = match method {
        PUBLISH => decode_publish(fields).map(Frame::Publish),
        ACK => <[u8; 9]>::try_from(fields.0).ok().map(|[tag @ .., flags]| {
            let ack = basic::Ack { delivery_tag: u64::from_be_bytes(tag), multiple: flags & 1 != 0 };
            Frame::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(ack)))
        }),
        // The library checks the depth of a table before it descends into it.
        _ => parse_class(payload).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, method)| Frame::Method(method)),
    };
    // The server echoes the consumer tag in its replies, and `amq_protocol` cannot encode one that contains NUL.
    if let Some(Frame::Method(AMQPClass::Basic(
        basic::AMQPMethod::Consume(basic::Consume { consumer_tag, .. })
        | basic::AMQPMethod::Cancel(basic::Cancel { consumer_tag, .. }),
    ))) = &frame
        && consumer_tag.as_str().contains('\0')
    {
        return Err(Failure::new(Code::SyntaxError, "a consumer tag must not contain NUL").during(method));
    }
    frame.ok_or_else(|| malformed("the method").during(method))
}

fn decode_publish(mut fields: Reader<'_>) -> Option<Publish<'_>> {
    let _reserved = fields.u16()?;
    let exchange = str::from_utf8(fields.short_string()?).ok()?;
    let routing_key = str::from_utf8(fields.short_string()?).ok()?;
    let [flags] = *fields.0 else { return None };
    Some(Publish { exchange, routing_key, mandatory: flags & 1 != 0, immediate: flags & 2 != 0 })
}

pub(crate) fn malformed(what: &str) -> Failure {
    let reason = format_args!(
        "cannot decode {what}; names and keys must be UTF-8, and tables may nest {MAX_FIELD_NESTING} deep"
    );
    Failure::new(Code::FrameError, reason)
}

/// The class id and the method id.
pub fn ids(method: &AMQPClass) -> (u16, u16) {
    (method.get_amqp_class_id(), method.get_amqp_method_id())
}

/// Converts a decoded table. A value takes the same path as a message's header, so that a binding can match that.
pub fn arguments(table: &FieldTable) -> Arguments {
    let convert = |value: &AMQPValue| {
        let encoded = gen_value::<Vec<u8>>(value)(Vec::new().into()).ok()?.write;
        let field = Reader(&encoded).field()?;
        Some(Value::of_text(field.stored_letter().into(), &field.to_string()))
    };
    table.into_iter().filter_map(|(name, value)| Some((name.to_string(), convert(value)?))).collect()
}

/// Writes frames.
#[derive(Debug)]
pub struct Encoder {
    /// The frames that have not been sent yet.
    pub bytes: BytesMut,
    /// The size at which bodies are split, in bytes. At least [`FRAME_BYTES_MIN`].
    pub frame_max: u32,
}

impl Encoder {
    /// An encoder without output.
    pub fn new(frame_max: u32) -> Self {
        Self { bytes: BytesMut::new(), frame_max }
    }

    fn frame(&mut self, kind: u8, channel: u16, payload: impl FnOnce(&mut BytesMut)) {
        self.bytes.put_u8(kind);
        self.bytes.put_u16(channel);
        put_sized(&mut self.bytes, payload);
        self.bytes.put_u8(FRAME_END);
    }

    pub(crate) fn method_with(
        &mut self,
        channel: u16,
        (class, method): (u16, u16),
        fields: impl FnOnce(&mut BytesMut),
    ) {
        self.frame(FRAME_METHOD, channel, |output| {
            output.put_u16(class);
            output.put_u16(method);
            fields(output);
        });
    }

    /// Writes a method.
    ///
    /// # Panics
    /// If `method` has a table or a short string that AMQP cannot express. Names and consumer tags from a client must
    /// therefore be validated before they are passed here.
    pub fn method(&mut self, channel: u16, method: AMQPClass) {
        let encoded = gen_class::<Vec<u8>>(&method)(Vec::new().into()).expect("a method that AMQP can express").write;
        self.frame(FRAME_METHOD, channel, |output| output.put_slice(&encoded));
    }

    /// Writes a `channel.close`, or a `connection.close` for channel 0.
    pub fn close(&mut self, channel: u16, failure: &Failure) {
        self.method_with(channel, if channel == 0 { CONNECTION_CLOSE } else { CHANNEL_CLOSE }, |output| {
            output.put_u16(failure.code as u16);
            put_short(output, &failure.to_string());
            output.put_u16(failure.method.0);
            output.put_u16(failure.method.1);
        });
    }

    /// Writes a heartbeat.
    pub fn heartbeat(&mut self) {
        self.frame(FRAME_HEARTBEAT, 0, |_| {});
    }

    /// Writes a `basic.ack`.
    pub fn ack(&mut self, channel: u16, tag: u64, multiple: bool) {
        self.confirm(channel, ACK, tag, multiple);
    }

    /// Writes a `basic.nack` without `requeue`.
    pub fn nack(&mut self, channel: u16, tag: u64, multiple: bool) {
        self.confirm(channel, NACK, tag, multiple);
    }

    fn confirm(&mut self, channel: u16, method: (u16, u16), tag: u64, multiple: bool) {
        self.method_with(channel, method, |output| {
            output.put_u64(tag);
            output.put_u8(multiple.into());
        });
    }

    /// Writes the frames of a message. `properties` starts with their flags.
    pub fn content(&mut self, channel: u16, properties: &[u8], body: &[u8]) {
        self.content_with(channel, body, |output| output.put_slice(properties));
    }

    /// AMQP cannot split properties. Like RabbitMQ, this exceeds the frame size instead of dropping some.
    pub(crate) fn content_with(&mut self, channel: u16, body: &[u8], properties: impl FnOnce(&mut BytesMut)) {
        self.frame(FRAME_HEADER, channel, |output| {
            output.put_u16(basic::CLASS_ID);
            output.put_u16(0);
            output.put_u64(body.len() as u64);
            properties(output);
        });
        let parts = body.chunks(self.frame_max as usize - OVERHEAD);
        self.bytes.reserve(body.len() + parts.len() * OVERHEAD);
        for part in parts {
            self.frame(FRAME_BODY, channel, |output| output.put_slice(part));
        }
    }
}

#[cfg(test)]
mod tests {
    use amq_protocol::protocol::queue;

    use super::*;

    /// Decodes a `queue.declare` whose argument `a` has this letter and value.
    fn argument(value: &[u8]) -> Result<Value, Failure> {
        let mut output = Encoder::new(FRAME_BYTES_MAX);
        output.method_with(1, (50, 10), |output| {
            output.put_slice(b"\0\0\x01q\0");
            put_sized(output, |output| output.put_slice(&[b"\x01a", value].concat()));
        });
        match decode(&output.bytes, FRAME_BYTES_MAX)?.unwrap().frame {
            Frame::Method(AMQPClass::Queue(queue::AMQPMethod::Declare(it))) => {
                Ok(arguments(&it.arguments)["a"].clone())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Celery 5.7.0 and Symfony Messenger 7.4.21, recorded against RabbitMQ 4.2.5: clients differ in the width of one TTL.
    #[test]
    fn integers_are_equal_in_every_width() {
        for value in [&b"b\x07"[..], b"s\0\x07", b"I\0\0\0\x07", b"l\0\0\0\0\0\0\0\x07", b"L\0\0\0\0\0\0\0\x07"] {
            assert_eq!(argument(value), Ok(Value::Integer(7)));
        }
    }

    #[test]
    fn nesting_is_bounded() {
        let nested = |depth: u32| (0..depth).rev().flat_map(|it| [b'A'].into_iter().chain((5 * it).to_be_bytes()));
        for (depth, is_valid) in [(63, true), (64, false), (20_000, false)] {
            let value = Vec::from_iter(nested(depth));
            assert_eq!(argument(&value).is_ok(), is_valid);
            assert_eq!(Reader(&value).field().unwrap().is_valid(1), is_valid);
        }
    }

    #[test]
    fn publish_is_decoded_once_it_is_complete() {
        let mut output = Encoder::new(FRAME_BYTES_MAX);
        let publish =
            basic::Publish { exchange: "x".into(), routing_key: "k".into(), mandatory: true, immediate: false };
        output.method(3, AMQPClass::Basic(basic::AMQPMethod::Publish(publish)));
        let bytes = output.bytes.len();
        assert!((0..bytes).all(|end| decode(&output.bytes[..end], FRAME_BYTES_MIN) == Ok(None)));
        let frame = Frame::Publish(Publish { exchange: "x", routing_key: "k", mandatory: true, immediate: false });
        assert_eq!(decode(&output.bytes, FRAME_BYTES_MIN), Ok(Some(Decoded { channel: 3, frame, bytes })));
    }

    #[test]
    fn malformed_frames_get_the_standard_codes() {
        for (input, code) in [
            (&b"\x03\0\x01\xff\xff\xff\xff"[..], Code::FrameError),
            (b"\x08\0\0\0\0\0\0\0", Code::FrameError),
            (b"\x09\0\0\0\0\0\0\xce", Code::FrameError),
            (b"\x01\0\x01\0\0\0\x04\0\x3c\0\x50\xce", Code::FrameError),
            (b"\x08\0\x01\0\0\0\0\xce", Code::UnexpectedFrame),
        ] {
            assert_eq!(decode(input, FRAME_BYTES_MAX).unwrap_err().code, code, "{input:?}");
        }
    }

    /// amq-protocol 10.9.0 parses a short string with a NUL, which AMQP forbids, but returns an error when it encodes one.
    #[test]
    fn consumer_tag_that_a_reply_cannot_repeat_is_rejected() {
        for (tag, is_valid) in [(b'a', true), (0, false)] {
            let mut cancel = Encoder::new(FRAME_BYTES_MAX);
            cancel.method_with(1, (60, 30), |output| output.put_slice(&[1, tag, 0]));
            assert_eq!(decode(&cancel.bytes, FRAME_BYTES_MAX).is_ok(), is_valid);
        }
    }

    /// rabbitmq-client 5.0.8, recorded against RabbitMQ 4.2.5, chooses frames of 8 KiB.
    #[test]
    fn bodies_are_split_at_the_frame_size() {
        let mut output = Encoder::new(8192);
        let mut sizes = Vec::new();
        output.content(1, &[0, 0], &[0; 8185]);
        while let Some(decoded) = decode(&output.bytes[sizes.iter().sum::<usize>()..], 8192).unwrap() {
            sizes.push(decoded.bytes);
        }
        assert_eq!(sizes, [22, 8192, 9]);
    }
}
