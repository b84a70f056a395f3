//! Fuzzes the decoders of the client protocol, in both directions.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use restante_proto::limits;
use restante_proto::request::command::{self, Command, decode_content, encode_content, message_key};
use restante_proto::wire::client::{REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame;
use restante_state::check_command;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Decodes `data` both as a stream of client protocol frames and as message content.
pub fn wire(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(frame)) = frame::split(&mut buffer, limits::CLIENT_FRAME_BYTES_MAX) {
        match frame.kind {
            command::KIND => command(&frame.payload),
            REQUEST_KIND => assert_round_trip::<Request>(&frame.payload),
            REPLY_KIND => assert_round_trip::<Reply>(&frame.payload),
            _ => {}
        }
    }
    content(&Bytes::copy_from_slice(data));
}

fn command(payload: &Bytes) {
    let Ok((command, content)) = Command::decode(payload) else { return };
    let checked = check_command(command::KIND, payload);
    if let Ok((checked, trailing)) = &checked {
        assert_eq!((checked, *trailing), (&command, &content[..]));
    }
    let mut encoded = BytesMut::new();
    command.put(&mut encoded, &content);
    let frame = frame::split_bytes(&mut encoded.freeze()).expect("a frame").expect("a frame");
    assert_eq!(Command::decode(&frame.payload).expect("an encoded command decodes"), (command, content));
}

fn content(bytes: &Bytes) {
    let key = message_key(bytes);
    let Ok((headers, body)) = decode_content(bytes) else { return };
    assert_eq!(key, headers.iter().find(|(name, _)| name == command::MESSAGE_KEY).map(|(_, value)| value.as_bytes()));
    let encoded = encode_content(&headers, &body);
    assert_eq!(decode_content(&encoded).expect("encoded content decodes"), (headers, body));
}

/// Asserts that `payload`, if it decodes as a `T`, survives another encode and decode.
pub fn assert_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(payload: &[u8]) {
    let Ok((value, _)) = frame::take::<T>(payload) else { return };
    let mut encoded = BytesMut::new();
    frame::put_postcard(&mut encoded, &value);
    let (decoded, rest) = frame::take::<T>(&encoded).expect("an encoded value decodes");
    assert!(rest.is_empty());
    assert_eq!(decoded, value);
}
