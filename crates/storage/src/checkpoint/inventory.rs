//! The pointers to message segments, and the count of the bytes that they keep alive.

use std::collections::BTreeMap;

use restante_proto::records::holds_contents;
use serde::{Deserialize, Serialize};

use super::error::StorageError;

/// The bytes that redb needs for a record in addition to its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 12;

/// The position of a record in a message segment. The index stores it in place of the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pointer {
    pub segment: u64,
    pub offset: u32,
    /// The length of the whole record, with its header and key.
    pub length: u32,
    /// The record's checksum.
    pub crc: u32,
}

impl Pointer {
    const BYTES: usize = 20;

    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.segment.to_le_bytes());
        for (field, value) in bytes[8..].chunks_exact_mut(4).zip([self.offset, self.length, self.crc]) {
            field.copy_from_slice(&value.to_le_bytes());
        }
        bytes
    }

    /// Decodes the value that the index has for `key`.
    pub fn decode(key: &[u8], bytes: &[u8]) -> Result<Self, StorageError> {
        if bytes.len() != Self::BYTES {
            return Err(StorageError::damaged(key, "malformed pointer to a message segment"));
        }
        let field = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let segment = u64::from_le_bytes(std::array::from_fn(|i| bytes[i]));
        Ok(Self { segment, offset: field(8), length: field(12), crc: field(16) })
    }

    pub fn start(self) -> u64 {
        self.offset.into()
    }

    pub fn end(self) -> u64 {
        self.start() + u64::from(self.length)
    }
}

/// The size of one or more message segments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentSize {
    /// The committed length. A file may be longer after a failed flush.
    pub bytes: u64,
    /// The length of the records that the index points to.
    pub live: u64,
}

impl SegmentSize {
    pub fn dead(self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }
}

/// What one commit of the index refers to. It is stored by the same transaction as the pointers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Counts the commits of the index file, which tells them apart even if they have the same meta value.
    pub commit: u64,
    /// No segment had this number or a higher one at the time of the commit.
    pub next_segment: u64,
    /// The approximate size of the records in the index, in bytes.
    pub index_bytes: u64,
    /// The segments that have live records, by number.
    pub segments: BTreeMap<u64, SegmentSize>,
}

impl Inventory {
    /// Returns the size of all segments together.
    pub fn total(&self) -> SegmentSize {
        let add = |sum: SegmentSize, size: &SegmentSize| SegmentSize {
            bytes: sum.bytes + size.bytes,
            live: sum.live + size.live,
        };
        self.segments.values().fold(SegmentSize::default(), add)
    }

    /// Returns the number and length of each segment that `other` does not have.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (u64, u64)> + 'a {
        let missing = self.segments.iter().filter(|(number, _)| !other.segments.contains_key(number));
        missing.map(|(number, size)| (*number, size.bytes))
    }

    /// Counts a record that was appended to a segment.
    pub fn appended(&mut self, pointer: Pointer) {
        let size = self.segments.entry(pointer.segment).or_default();
        *size = SegmentSize { bytes: pointer.end(), live: size.live + u64::from(pointer.length) };
    }

    /// Counts a record that was added to the index.
    pub fn inserted(&mut self, key: &[u8], value_bytes: usize) {
        self.index_bytes += (key.len() + value_bytes) as u64 + RECORD_OVERHEAD_BYTES;
    }

    /// Counts a record that was removed from the index or overwritten.
    pub fn removed(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.index_bytes = self.index_bytes.saturating_sub((key.len() + value.len()) as u64 + RECORD_OVERHEAD_BYTES);
        if holds_contents(key) {
            let pointer = Pointer::decode(key, value)?;
            match self.segments.get_mut(&pointer.segment) {
                Some(size) if size.live > u64::from(pointer.length) => size.live -= u64::from(pointer.length),
                Some(size) if size.live == u64::from(pointer.length) => drop(self.segments.remove(&pointer.segment)),
                _ => return Err(StorageError::damaged(key, "the pointer contradicts its segment's live size")),
            }
        }
        Ok(())
    }
}
