//! Transfers a checkpoint to another server in chunks.
//!
//! ```text
//! "RSTK" · version u16 · flags u16 · crc u32 · record count u32 · `after` length u32 · after
//! then for each record: key length u32 · value length u32 · key · value
//! ```
//!
//! The CRC covers the rest of the chunk. `after` is the last key of the previous chunk, so a lost, repeated or foreign
//! chunk is detected. The last chunk sets a flag.

use bytes::Bytes;
use crc32c::crc32c;

const MAGIC: [u8; 4] = *b"RSTK";
const VERSION: u16 = 1;
const FLAG_END: u16 = 1;
const CRC_END: usize = 12;

/// The kind, which is the third byte of the key, of the records whose values are message contents.
pub const CONTENT_KIND: u8 = 64;

/// Whether the value at `key` consists of message contents. Such a value is written once and never changed, and the
/// checkpoint stores it in a message segment.
pub fn holds_contents(key: &[u8]) -> bool {
    key.get(2) == Some(&CONTENT_KIND)
}

/// One change to the checkpoint. The changes of one flush do not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Sets the value at `key` to `head` followed by `content`.
    Put {
        /// The record's key.
        key: Vec<u8>,
        /// The value, or its first part.
        head: Vec<u8>,
        /// The rest of the value, possibly empty. Shares the log entry's buffer.
        content: Bytes,
    },
    /// Removes the value at `key`, if any.
    Remove {
        /// The record's key.
        key: Vec<u8>,
    },
    /// Removes all values in the key range `from..to`.
    RemoveRange {
        /// The first key.
        from: Vec<u8>,
        /// The end of the range, exclusive.
        to: Vec<u8>,
    },
}

impl Change {
    /// Approximate size on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Put { key, head, content } => (key.len() + head.len() + content.len() + 16) as u64,
            Self::Remove { key } => key.len() as u64,
            Self::RemoveRange { .. } => 0,
        }
    }

    /// The first affected key. Changes are sorted by it.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. } | Self::Remove { key } | Self::RemoveRange { from: key, .. } => key,
        }
    }
}

/// An encoded part of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The encoded bytes.
    pub bytes: Bytes,
    /// The key after which the next chunk starts. `None` if the chunk is empty, which only the last one can be.
    pub last_key: Option<Vec<u8>>,
    /// The number of records.
    pub records: u32,
    /// Whether this is the last chunk.
    pub end: bool,
}

/// A chunk that is truncated, fails its checksum or has an unknown version.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadChunk(pub &'static str);

impl Chunk {
    /// Adds the header and checksum to `body`, which holds `records` encoded records that follow the key `after`.
    pub fn encode(after: &[u8], body: &[u8], records: u32, last_key: Option<Vec<u8>>, end: bool) -> Self {
        let mut bytes = Vec::with_capacity(CRC_END + 8 + after.len() + body.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(if end { FLAG_END } else { 0 }).to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&records.to_le_bytes());
        bytes.extend_from_slice(&(after.len() as u32).to_le_bytes());
        bytes.extend_from_slice(after);
        bytes.extend_from_slice(body);
        let crc = checksum(&bytes);
        bytes[CRC_END - 4..CRC_END].copy_from_slice(&crc.to_le_bytes());
        Self { bytes: bytes.into(), last_key, records, end }
    }
}

/// Computes the CRC of a chunk, excluding the CRC field.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c(&bytes[..CRC_END - 4]), &bytes[CRC_END..])
}

/// A decoded chunk.
#[derive(Debug)]
pub struct ChunkRecords {
    /// The last key of the previous chunk; empty for the first.
    pub after: Bytes,
    /// The key-value records.
    pub records: Vec<(Bytes, Bytes)>,
    /// Whether this is the last chunk.
    pub end: bool,
}

impl ChunkRecords {
    /// Verifies and decodes a chunk.
    ///
    /// # Errors
    /// [`BadChunk`] if it is malformed or corrupt.
    pub fn read(chunk: &Bytes) -> Result<Self, BadChunk> {
        parse(chunk)
    }
}

/// Verifies and decodes a chunk.
fn parse(chunk: &Bytes) -> Result<ChunkRecords, BadChunk> {
    let malformed = || BadChunk("malformed chunk");
    if chunk.len() < CRC_END + 8 || chunk[..4] != MAGIC {
        return Err(malformed());
    }
    let u16_at = |at: usize| u16::from_le_bytes([chunk[at], chunk[at + 1]]);
    if u32::from_le_bytes(std::array::from_fn(|i| chunk[CRC_END - 4 + i])) != checksum(chunk) {
        return Err(BadChunk("chunk checksum mismatch"));
    }
    if u16_at(4) != VERSION {
        return Err(BadChunk("unsupported chunk version"));
    }
    let mut rest = chunk.slice(CRC_END..);
    let sequence = |rest: &mut Bytes| {
        let taken = (rest.len() >= 4).then(|| rest.split_to(4)).ok_or_else(malformed)?;
        Ok::<_, BadChunk>(u32::from_le_bytes(std::array::from_fn(|i| taken[i])) as usize)
    };
    let slice =
        |rest: &mut Bytes, length: usize| (rest.len() >= length).then(|| rest.split_to(length)).ok_or_else(malformed);
    let count = sequence(&mut rest)?;
    let after = sequence(&mut rest)?;
    let after = slice(&mut rest, after)?;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let (key, value) = (sequence(&mut rest)?, sequence(&mut rest)?);
        records.push((slice(&mut rest, key)?, slice(&mut rest, value)?));
    }
    if records.len() != count {
        return Err(malformed());
    }
    Ok(ChunkRecords { after, records, end: u16_at(6) & FLAG_END != 0 })
}
