//! Framing: `length: u32 LE | kind: u8 | payload`, where `length` covers the kind and the payload.
//!
//! [`split`] takes complete frames from a receive buffer without copying. [`put`] writes one.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::release::{self, Release};

/// Size of the length and kind fields, in bytes.
pub const HEADER_BYTES: usize = 5;

/// A frame that shares the buffer it was read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The payload's type. Each protocol defines its own kinds.
    pub kind: u8,
    /// The bytes after the kind.
    pub payload: Bytes,
}

/// An invalid frame length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadFrame {
    /// The frame exceeds the connection's limit.
    #[error("frame of {bytes} bytes exceeds the limit of {max} bytes")]
    TooLarge {
        /// Declared size, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The length is zero, so the frame has no kind.
    #[error("empty frame")]
    Empty,
}

/// Removes the next complete frame from `buffer`, or returns `None` if more bytes are needed. Reserves space for the
/// rest of the frame, up to `max` bytes.
///
/// # Errors
/// [`BadFrame`] as soon as an invalid length field has arrived. The connection must then be closed.
pub fn split(buffer: &mut BytesMut, max: usize) -> Result<Option<Frame>, BadFrame> {
    let Some(length) = buffer.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > max {
        return Err(BadFrame::TooLarge { bytes: length, max });
    }
    if length == 0 {
        return Err(BadFrame::Empty);
    }
    if buffer.len() < 4 + length {
        buffer.reserve(4 + length - buffer.len());
        return Ok(None);
    }
    buffer.advance(4);
    let mut payload = buffer.split_to(length).freeze();
    let kind = payload.get_u8();
    Ok(Some(Frame { kind, payload }))
}

/// Like [`split`], for input that is already complete, such as a batch. Returns `None` at the end.
///
/// # Errors
/// [`BadFrame::TooLarge`] if the last frame is truncated, [`BadFrame::Empty`] if its length is zero.
pub fn split_bytes(bytes: &mut Bytes) -> Result<Option<Frame>, BadFrame> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let have = bytes.len();
    let length = match bytes.first_chunk::<4>() {
        Some(length) => u32::from_le_bytes(*length) as usize,
        None => return Err(BadFrame::TooLarge { bytes: 4, max: have }),
    };
    if length == 0 {
        return Err(BadFrame::Empty);
    }
    if have < 4 + length {
        return Err(BadFrame::TooLarge { bytes: 4 + length, max: have });
    }
    bytes.advance(4);
    let mut payload = bytes.split_to(length);
    let kind = payload.get_u8();
    Ok(Some(Frame { kind, payload }))
}

/// Appends a frame whose payload is the postcard encoding of `header` followed by `body`.
pub fn put<H: serde::Serialize + ?Sized>(buffer: &mut BytesMut, kind: u8, header: &H, body: &[u8]) {
    put_head(buffer, kind, header, body.len());
    buffer.put_slice(body);
}

/// Appends a frame without its body, which is `body` bytes long. The caller must write the body next.
pub fn put_head<H: serde::Serialize + ?Sized>(buffer: &mut BytesMut, kind: u8, header: &H, body: usize) {
    put_head_for(Release::NEWEST, buffer, kind, header, body);
}

/// Like [`put_head`], without the fields that `reader` does not know.
pub fn put_head_for<H: serde::Serialize + ?Sized>(
    reader: Release,
    buffer: &mut BytesMut,
    kind: u8,
    header: &H,
    body: usize,
) {
    let start = buffer.len();
    buffer.extend_from_slice(&[0, 0, 0, 0, kind]);
    release::put_for(reader, buffer, |buffer| put_unmarked(buffer, header));
    let length = (buffer.len() - start - 4 + body) as u32;
    buffer[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Appends the postcard encoding of `value`, in the oldest [layout](release) that keeps all of it.
pub fn put_postcard<T: serde::Serialize + ?Sized>(buffer: &mut BytesMut, value: &T) {
    release::put_for(Release::NEWEST, buffer, |buffer| put_unmarked(buffer, value));
}

fn put_unmarked<T: serde::Serialize + ?Sized>(buffer: &mut BytesMut, value: &T) {
    struct Sink<'a>(&'a mut BytesMut);
    impl postcard::ser_flavors::Flavor for Sink<'_> {
        type Output = ();
        #[inline]
        fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
            self.0.extend_from_slice(&[byte]);
            Ok(())
        }
        #[inline]
        fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
            match *bytes {
                // Most values are varints of one byte, which need no call of `memcpy`.
                [byte] => self.0.extend_from_slice(&[byte]),
                _ => self.0.extend_from_slice(bytes),
            }
            Ok(())
        }
        fn finalize(self) -> postcard::Result<()> {
            Ok(())
        }
    }
    // Encoding cannot fail: all protocol types have known lengths and the buffer grows as needed.
    let written = postcard::serialize_with_flavor(value, Sink(buffer));
    assert!(written.is_ok(), "postcard encoding failed: {written:?}");
}

/// Returns the postcard encoding of `value`.
pub fn encode<T: serde::Serialize + ?Sized>(value: &T) -> Bytes {
    let mut bytes = BytesMut::new();
    put_postcard(&mut bytes, value);
    bytes.freeze()
}

/// Decodes the header at the start of `payload` in the [layout](release) that it is marked with, and returns it with the
/// remaining bytes.
///
/// # Errors
/// The postcard error if the header is malformed, or has a variant or a layout that this build does not know.
#[inline]
pub fn decode<'a, H: serde::Deserialize<'a>>(payload: &'a [u8]) -> Result<(H, &'a [u8]), postcard::Error> {
    let (layout, encoding) = release::split_marker(payload);
    release::with_layout(layout.ok_or(postcard::Error::DeserializeBadEncoding)?, || take(encoding)).0
}

/// Like [`decode`], for what has only one layout, such as the content of a message.
///
/// # Errors
/// The postcard error if the header is malformed.
pub fn take<'a, H: serde::Deserialize<'a>>(payload: &'a [u8]) -> Result<(H, &'a [u8]), postcard::Error> {
    postcard::take_from_bytes(payload)
}
