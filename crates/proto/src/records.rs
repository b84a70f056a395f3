//! Key-value records of the state, and the chunks in which snapshots and backups carry them.
//!
//! ```text
//! "RSTK" · version u16 · flags u16 · crc u32 · records u32 · length of after u32 · after
//! then for each record: length of key u32 · length of value u32 · key · value
//! ```
//!
//! The CRC covers everything behind it. A chunk names the key that it follows, so that one that is lost, repeated or
//! of another snapshot is noticed; the last one has a flag.

use bytes::Bytes;
use crc32c::crc32c;

const MAGIC: [u8; 4] = *b"RSTK";
const VERSION: u16 = 1;
const END: u16 = 1;
const BEHIND_CRC: usize = 12;

/// One change to the checkpoint. Changes of one cut do not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The value at `key` becomes `head ++ content`.
    Put {
        /// The record's key.
        key: Vec<u8>,
        /// The value, or its first part.
        head: Vec<u8>,
        /// The rest of the value; may be empty. Shared with the log entry that brought it.
        content: Bytes,
    },
    /// There is no value at `key` any more, if there was one.
    Remove {
        /// The record's key.
        key: Vec<u8>,
    },
    /// There are no values at the keys from `from` to `to` any more.
    RemoveRange {
        /// The first key.
        from: Vec<u8>,
        /// The key behind the last one.
        to: Vec<u8>,
    },
}

impl Change {
    /// Bytes that it takes on a disk, about.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Put { key, head, content } => (key.len() + head.len() + content.len() + 16) as u64,
            Self::Remove { key } => key.len() as u64,
            Self::RemoveRange { .. } => 0,
        }
    }

    /// The first key it concerns, by which changes are sorted.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. } | Self::Remove { key } | Self::RemoveRange { from: key, .. } => key,
        }
    }
}

/// A part of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// What is sent.
    pub bytes: Bytes,
    /// The last key in it, after which the next chunk begins. `None`: it is empty, as only a last one can be.
    pub last_key: Option<Vec<u8>>,
    /// How many records it has.
    pub records: u32,
    /// It is the last one.
    pub end: bool,
}

/// A chunk that is truncated, fails its checksum or has an unknown version.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BadChunk(pub &'static str);

impl Chunk {
    /// Adds the header and checksum to `body`, which holds `records` encoded records that follow the key `after`.
    pub fn encode(after: &[u8], body: &[u8], records: u32, last_key: Option<Vec<u8>>, end: bool) -> Self {
        let mut bytes = Vec::with_capacity(BEHIND_CRC + 8 + after.len() + body.len());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(if end { END } else { 0 }).to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&records.to_le_bytes());
        bytes.extend_from_slice(&(after.len() as u32).to_le_bytes());
        bytes.extend_from_slice(after);
        bytes.extend_from_slice(body);
        let crc = checksum(&bytes);
        bytes[BEHIND_CRC - 4..BEHIND_CRC].copy_from_slice(&crc.to_le_bytes());
        Self { bytes: bytes.into(), last_key, records, end }
    }
}

/// Over everything but the checksum itself; the flags and the version are told by the part before it.
fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c(&bytes[..BEHIND_CRC - 4]), &bytes[BEHIND_CRC..])
}

/// What a chunk says.
#[derive(Debug)]
pub struct ChunkRecords {
    /// The key it follows.
    pub after: Bytes,
    /// Keys and values.
    pub records: Vec<(Bytes, Bytes)>,
    /// It is the last one.
    pub end: bool,
}

impl ChunkRecords {
    /// Reads a chunk.
    ///
    /// # Errors
    /// [`BadChunk`].
    pub fn read(chunk: &Bytes) -> Result<Self, BadChunk> {
        parse(chunk)
    }
}

/// Reads a chunk.
fn parse(chunk: &Bytes) -> Result<ChunkRecords, BadChunk> {
    let malformed = || BadChunk("a chunk is malformed");
    if chunk.len() < BEHIND_CRC + 8 || chunk[..4] != MAGIC {
        return Err(malformed());
    }
    let u16_at = |at: usize| u16::from_le_bytes([chunk[at], chunk[at + 1]]);
    if u32::from_le_bytes(std::array::from_fn(|i| chunk[BEHIND_CRC - 4 + i])) != checksum(chunk) {
        return Err(BadChunk("a chunk does not match its checksum"));
    }
    if u16_at(4) != VERSION {
        return Err(BadChunk("the sender writes chunks of another version"));
    }
    let mut rest = chunk.slice(BEHIND_CRC..);
    let number = |rest: &mut Bytes| {
        let taken = (rest.len() >= 4).then(|| rest.split_to(4)).ok_or_else(malformed)?;
        Ok::<_, BadChunk>(u32::from_le_bytes(std::array::from_fn(|i| taken[i])) as usize)
    };
    let slice =
        |rest: &mut Bytes, length: usize| (rest.len() >= length).then(|| rest.split_to(length)).ok_or_else(malformed);
    let count = number(&mut rest)?;
    let after = number(&mut rest)?;
    let after = slice(&mut rest, after)?;
    let mut records = Vec::new();
    while !rest.is_empty() {
        let (key, value) = (number(&mut rest)?, number(&mut rest)?);
        records.push((slice(&mut rest, key)?, slice(&mut rest, value)?));
    }
    if records.len() != count {
        return Err(malformed());
    }
    Ok(ChunkRecords { after, records, end: u16_at(6) & END != 0 })
}
