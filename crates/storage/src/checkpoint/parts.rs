//! Reads a part of a value in a message segment.
//!
//! A record has one checksum, so only the whole record can be verified. A reader that has done so once can keep a checksum for each
//! page of the value, and later read and verify only the pages that it needs.

use std::ops::Range;

use bytes::Bytes;
use crc32c::crc32c;

use super::error::StorageError;
use super::files::Files;
use super::record::{FileId, HEADER_BYTES, Pointer, read};
use restante_runtime as runtime;
use restante_runtime::Probe;

const PAGE_BYTES: usize = 4096;

/// The checksums of the pages of a value. They take a thousandth of its size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageChecksums {
    value_bytes: usize,
    pages: Box<[u32]>,
}

impl PageChecksums {
    /// Computes the checksums of `value`, which the checkpoint must have returned as a whole.
    pub fn of(value: &[u8]) -> Self {
        Self { value_bytes: value.len(), pages: value.chunks(PAGE_BYTES).map(crc32c).collect() }
    }

    /// The memory that they take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.pages)
    }

    /// The length of the value, in bytes.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }
}

/// Reads `range` of the value that `pointer` points to. Returns `None` if that is not the value of `checksums`.
pub fn read_part(
    files: &Files,
    (key, pointer): (&[u8], Pointer),
    checksums: &PageChecksums,
    range: Range<usize>,
) -> Result<Option<Bytes>, StorageError> {
    let value_at = HEADER_BYTES + key.len();
    let PageChecksums { value_bytes, ref pages } = *checksums;
    if pointer.length as usize != value_at + value_bytes || range.start > range.end || range.end > value_bytes {
        return Ok(None);
    }
    runtime::probe(Probe::RunReadInPart);
    let first_page = range.start / PAGE_BYTES;
    let start = first_page * PAGE_BYTES;
    let end = range.end.next_multiple_of(PAGE_BYTES).min(value_bytes);
    let in_file = |at: usize| pointer.start() + (value_at + at) as u64;
    let id = FileId::Segment(pointer.file);
    let bytes = files.handle(id).and_then(|file| read(&*file, id, in_file(start), in_file(end)));
    let bytes = bytes.map_err(|error| files.track(error))?;
    let is_intact = bytes.chunks(PAGE_BYTES).zip(&pages[first_page..]).all(|(page, sum)| crc32c(page) == *sum);
    Ok(is_intact.then(|| bytes.slice(range.start - start..range.end - start)))
}
