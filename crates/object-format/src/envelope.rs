//! What all objects have in common.
//!
//! ```text
//! age, if there is a key, around
//!   one Zstandard frame with its size and its checksum, around
//!     "RSTOBJ\r\n" · format u32 (little-endian) · name (postcard) · head (postcard) · data
//! ```
//!
//! An object includes its name, so one that was stored under another name counts as damaged.

use std::io::{self, Write as _};

use bytes::Bytes;
use restante_proto::wire::frame;

use crate::error::ObjectError;
use crate::error::ObjectErrorKind::{Damaged, NewerFormat, NoKey};
use crate::formats::Format;
use crate::keys::{AGE_MAGIC, Keys};

const MAGIC: [u8; 8] = *b"RSTOBJ\r\n";
/// The version of the format of objects.
pub const FORMAT: u32 = 1;
/// The fastest level that still compresses text well. The leader compresses the whole log beside its other work.
const COMPRESSION_LEVEL: i32 = 1;
/// Maximum size of an object before compression, in bytes. It leaves room for the largest entry after a full object.
const PLAIN_BYTES_MAX: u64 = 64 << 20;

/// Encodes the object `name`. Takes time in proportion to its size.
///
/// # Errors
/// Fails if memory runs out, or if the object exceeds 64 MiB.
pub fn encode(name: &str, contents: &impl Format, keys: Option<&dyn Keys>) -> io::Result<Vec<u8>> {
    let head = [&MAGIC[..], &FORMAT.to_le_bytes(), &frame::encode(&(name, contents))].concat();
    let pieces = [vec![&head[..]], contents.data()].concat();
    let bytes = pieces.iter().map(|piece| piece.len()).sum();
    if bytes as u64 > PLAIN_BYTES_MAX {
        return Err(io::Error::other(format!("{bytes} bytes are too many for one object")));
    }
    let compressed = compress(&pieces, bytes)?;
    match keys {
        Some(keys) => keys.encrypt(&compressed),
        None => Ok(compressed),
    }
}

fn compress(pieces: &[&[u8]], bytes: usize) -> io::Result<Vec<u8>> {
    let output = Vec::with_capacity(zstd::zstd_safe::compress_bound(bytes));
    let mut encoder = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.set_pledged_src_size(Some(bytes as u64))?;
    pieces.iter().try_for_each(|piece| encoder.write_all(piece))?;
    encoder.finish()
}

/// Verifies and decodes the object `name`. One that is not encrypted needs no key. Takes time in proportion to its size.
///
/// # Errors
/// [`ObjectError`] if it is damaged, of a newer format, or encrypted for none of `keys`.
pub fn decode<T: Format>(name: &str, mut object: Vec<u8>, keys: Option<&dyn Keys>) -> Result<T, ObjectError> {
    if object.starts_with(AGE_MAGIC) {
        object = keys.ok_or_else(|| NoKey.of(name, ""))?.decrypt(name, &object)?;
    }
    let bytes =
        zstd::zstd_safe::get_frame_content_size(&object).ok().flatten().filter(|bytes| *bytes <= PLAIN_BYTES_MAX);
    let bytes = bytes.ok_or_else(|| Damaged.of(name, "it has no valid Zstandard header"))?;
    let plain = Bytes::from(zstd::bulk::decompress(&object, bytes as usize).map_err(|error| Damaged.of(name, error))?);
    let format = plain.strip_prefix(&MAGIC).and_then(<[u8]>::split_first_chunk);
    let (format, rest) = format.ok_or_else(|| Damaged.of(name, "it has a wrong magic number"))?;
    if u32::from_le_bytes(*format) != FORMAT {
        return Err(
            NewerFormat.of(name, format!("format {}, but this version supports {FORMAT}", u32::from_le_bytes(*format)))
        );
    }
    let (written_as, rest) = frame::take::<&str>(rest).map_err(|error| Damaged.of(name, error))?;
    if written_as != name {
        return Err(Damaged.of(name, "it was written under another name"));
    }
    let (mut contents, data) = frame::take::<T>(rest).map_err(|error| Damaged.of(name, error))?;
    match contents.set_data(plain.slice(plain.len() - data.len()..)) {
        true => Ok(contents),
        false => Err(Damaged.of(name, "its data does not match its head")),
    }
}
