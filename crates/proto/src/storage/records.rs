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

use crate::Time;
use crate::wire::frame;

const MAGIC: [u8; 4] = *b"RSTK";
const VERSION: u16 = 1;
const FLAG_END: u16 = 1;
const CRC_END: usize = 12;

/// Records of this kind and of higher ones grow with the backlog. The checkpoint keeps them in sorted files.
pub const SORTED_KINDS_START: u8 = 32;
/// The kind of the records that list the messages of a log. A key's first id is the log.
pub const BACKLOG_KIND: u8 = 33;
/// The kind of the records that [`Change::Expire`] removes.
pub const EXPIRING_KIND: u8 = 40;
/// The kind of the records whose values are message contents.
pub const CONTENT_KIND: u8 = 64;
/// The length of a key's shard, kind and first id, in bytes.
pub const FIRST_ID_END: usize = 11;

/// The kind of a record, which is the third byte of its key.
#[inline]
pub fn kind_of(key: &[u8]) -> Option<u8> {
    key.get(2).copied()
}

/// Whether the value at `key` consists of message contents. Such a value is written once and never changed, and the
/// checkpoint stores it in a message segment.
#[inline]
pub fn holds_contents(key: &[u8]) -> bool {
    kind_of(key) == Some(CONTENT_KIND)
}

/// When a record of [`EXPIRING_KIND`] was stored: the varint after the version byte of its value. A value without one never
/// expires.
pub fn stored_at(value: &[u8]) -> Time {
    frame::take::<(u8, Time)>(value).map_or(Time(u64::MAX), |((_, time), _)| time)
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
    /// Sets or removes several records. No other change of the flush may have a key between their first and their last.
    Packed(PackedRecords),
    /// Removes all records of [`EXPIRING_KIND`] that were [stored](stored_at) before a time. Such a record must not be put
    /// afterwards, and a value must not replace one that was stored later.
    Expire {
        /// The time.
        before: Time,
    },
}

impl Change {
    /// The first affected key. Changes are sorted by it.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { key, .. } | Self::Remove { key } => key,
            Self::Packed(records) => records.iter().next().map_or(&[], |(key, _)| key),
            Self::Expire { .. } => &[0, 0, EXPIRING_KIND],
        }
    }

    /// The keys that it sets or removes, in order. A value is in two parts, and is `None` for a removal.
    pub fn records(&self) -> impl Iterator<Item = (&[u8], Option<[&[u8]; 2]>)> {
        let (single, packed) = match self {
            Self::Put { key, head, content } => (Some((&key[..], Some([&head[..], &content[..]]))), None),
            Self::Remove { key } => (Some((&key[..], None)), None),
            Self::Packed(records) => (None, Some(records)),
            Self::Expire { .. } => (None, None),
        };
        let packed = packed.into_iter().flat_map(PackedRecords::iter);
        single.into_iter().chain(packed.map(|(key, value)| (key, value.map(|value| [value, &[]]))))
    }
}

/// Changes to records with ascending keys, in one buffer. A flush can have a million, which would otherwise take two
/// allocations each.
///
/// Each is the length of its key and that of its value as `u32`s, followed by both. A removal has an empty value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackedRecords(Vec<u8>);

impl PackedRecords {
    /// A buffer is full at this size. The allocator reuses such buffers instead of mapping new pages.
    const FULL_BYTES: usize = 60 << 10;

    /// Appends a record to the last of `changes`, or to a new one if that is full or of another kind. `put_value` appends the
    /// value to the buffer, or nothing for a removal. Returns the value.
    #[inline]
    pub fn push<'a>(changes: &'a mut Vec<Change>, key: &[u8], put_value: impl FnOnce(&mut Vec<u8>)) -> &'a [u8] {
        let has_room =
            |last: &Self| last.0.len() < Self::FULL_BYTES && last.0.get(8..).and_then(kind_of) == kind_of(key);
        match changes.last() {
            Some(Change::Packed(last)) if has_room(last) => {}
            Some(Change::Packed(last)) if last.0.len() >= Self::FULL_BYTES => {
                changes.push(Change::Packed(Self(Vec::with_capacity(Self::FULL_BYTES + 2048))));
            }
            _ => changes.push(Change::Packed(Self::default())),
        }
        let Some(Change::Packed(Self(buffer))) = changes.last_mut() else {
            unreachable!("it was just checked or added")
        };
        let start = buffer.len();
        buffer.extend_from_slice(&(key.len() as u64).to_le_bytes());
        buffer.extend_from_slice(key);
        let value_at = buffer.len();
        put_value(buffer);
        let value_bytes = (buffer.len() - value_at) as u32;
        buffer[start + 4..start + 8].copy_from_slice(&value_bytes.to_le_bytes());
        &buffer[value_at..]
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let lengths = u64::from_le_bytes(*rest.split_off(..8)?.first_chunk()?);
            let key = rest.split_off(..lengths as u32 as usize)?;
            let value = rest.split_off(..(lengths >> 32) as usize)?;
            Some((key, Some(value).filter(|value| !value.is_empty())))
        })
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
        let key = sequence(&mut rest)?;
        let value = sequence(&mut rest)?;
        records.push((slice(&mut rest, key)?, slice(&mut rest, value)?));
    }
    if records.len() != count {
        return Err(malformed());
    }
    Ok(ChunkRecords { after, records, end: u16_at(6) & FLAG_END != 0 })
}
