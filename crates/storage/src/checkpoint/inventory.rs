//! The list of a checkpoint's files, with the count of the live bytes in its message segments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::StorageError;
use super::record::{FileId, Pointer};
use super::sorted::tree::Tree;

/// The bytes that redb needs for a record in addition to its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 12;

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

/// What one commit refers to. It is stored in the catalog file, by the transaction that makes the commit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Counts the commits of the catalog file, which tells them apart even if they have the same meta value.
    pub commit: u64,
    /// No file had this number or a higher one at the time of the commit.
    pub next_file: u64,
    /// The approximate size of the records in the catalog file, in bytes.
    pub catalog_bytes: u64,
    /// The segments that have live records, by number.
    pub segments: BTreeMap<u64, SegmentSize>,
    /// The sorted files, by [`TreeKind`](super::sorted::tree::TreeKind).
    pub trees: [Tree; 3],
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

    /// Returns the committed length of each file.
    pub fn files(&self) -> BTreeMap<FileId, u64> {
        let segments = self.segments.iter().map(|(number, size)| (FileId::Segment(*number), size.bytes));
        segments.chain(self.trees.iter().flat_map(Tree::files).map(|file| (file.id(), file.bytes()))).collect()
    }

    /// Returns the size of all sorted files, in bytes.
    pub fn sorted_bytes(&self) -> u64 {
        self.trees.iter().flat_map(Tree::files).map(|file| file.bytes()).sum()
    }

    /// Returns the length of each file that `other` does not have.
    pub fn difference(&self, other: &Self) -> BTreeMap<FileId, u64> {
        let mut files = self.files();
        let others = other.files();
        files.retain(|id, _| !others.contains_key(id));
        files
    }

    /// Counts a record that was appended to a segment.
    pub fn appended(&mut self, pointer: Pointer) {
        let size = self.segments.entry(pointer.file).or_default();
        *size = SegmentSize { bytes: pointer.end(), live: size.live + u64::from(pointer.length) };
    }

    /// Counts a record of a segment that is no longer pointed to.
    pub fn released(&mut self, pointer: Pointer) -> Result<(), StorageError> {
        match self.segments.get_mut(&pointer.file) {
            Some(size) if size.live > u64::from(pointer.length) => size.live -= u64::from(pointer.length),
            Some(size) if size.live == u64::from(pointer.length) => drop(self.segments.remove(&pointer.file)),
            _ => return Err(FileId::Segment(pointer.file).damaged("has fewer live bytes than are pointed to")),
        }
        Ok(())
    }

    /// Counts a record that was added to the catalog file.
    pub fn inserted(&mut self, key: &[u8], value_bytes: usize) {
        self.catalog_bytes += (key.len() + value_bytes) as u64 + RECORD_OVERHEAD_BYTES;
    }

    /// Counts a record that was removed from the catalog file or overwritten.
    pub fn removed(&mut self, key: &[u8], value_bytes: usize) {
        self.catalog_bytes =
            self.catalog_bytes.saturating_sub((key.len() + value_bytes) as u64 + RECORD_OVERHEAD_BYTES);
    }
}
