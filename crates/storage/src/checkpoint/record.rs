//! The checksummed records that message segments and sorted files consist of.
//!
//! ```text
//! crc u32 · key length u32 · value length u32 · key · value
//! ```
//!
//! The CRC32C covers the rest of the record and is seeded with the record's position, so a misplaced record fails
//! verification. A file has no header. Its committed length is in the [`Inventory`](super::inventory::Inventory).

use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use crc32c::crc32c_append;
use serde::{Deserialize, Serialize};

use super::error::StorageError;
use super::{CheckpointSettings, DIRECTORY};
use restante_runtime as runtime;
use restante_runtime::{File, Probe};

pub const HEADER_BYTES: usize = 12;
/// Contents of this size are written from where they are, because copying them costs more than another write.
const UNCOPIED_BYTES_MIN: usize = 64 << 10;

/// Names a file of records. Both kinds take their numbers from one counter, and no number is used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileId {
    Segment(u64),
    Sorted(u64),
}

impl FileId {
    /// Returns the id of the file at `path`, which is relative to the data directory.
    pub fn parse(path: &str) -> Option<Self> {
        let (number, _) = path.strip_prefix(DIRECTORY)?.strip_prefix('/')?.split_once('.')?;
        let number = number.parse().ok().filter(|number| *number < u64::MAX / 2)?;
        [Self::Segment(number), Self::Sorted(number)].into_iter().find(|id| id.path() == path)
    }

    pub fn path(self) -> String {
        match self {
            Self::Segment(number) => format!("{DIRECTORY}/{number:016}.msg"),
            Self::Sorted(number) => format!("{DIRECTORY}/{number:016}.sst"),
        }
    }

    pub fn number(self) -> u64 {
        let (Self::Segment(number) | Self::Sorted(number)) = self;
        number
    }

    /// Returns the error for damage to this file. `what` continues a sentence about it.
    pub fn damaged(self, what: &str) -> StorageError {
        StorageError::damaged_file(format!("{self} {what}"))
    }

    /// Returns the error for a record that fails verification.
    pub fn mismatch(self, offset: u64) -> StorageError {
        self.damaged(&format!("has a checksum mismatch in the record at byte {offset}"))
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if let Self::Segment(_) = self { "message segment" } else { "sorted file" };
        write!(f, "{kind} {}", self.path())
    }
}

/// Returns whether `path`, relative to the data directory, names a message segment.
pub fn is_message_segment(path: &str) -> bool {
    matches!(FileId::parse(path), Some(FileId::Segment(_)))
}

/// Returns whether `path`, relative to the data directory, names a sorted file.
pub fn is_sorted_file(path: &str) -> bool {
    matches!(FileId::parse(path), Some(FileId::Sorted(_)))
}

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pointer {
    /// The number of the file.
    pub file: u64,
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
        bytes[..8].copy_from_slice(&self.file.to_le_bytes());
        for (field, value) in bytes[8..].chunks_exact_mut(4).zip([self.offset, self.length, self.crc]) {
            field.copy_from_slice(&value.to_le_bytes());
        }
        bytes
    }

    /// Decodes the pointer that is stored for `key`.
    pub fn decode(key: &[u8], bytes: &[u8]) -> Result<Self, StorageError> {
        if bytes.len() != Self::BYTES {
            return Err(StorageError::damaged(key, "malformed pointer to a record"));
        }
        let field = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let file = u64::from_le_bytes(std::array::from_fn(|i| bytes[i]));
        Ok(Self { file, offset: field(8), length: field(12), crc: field(16) })
    }

    pub fn start(self) -> u64 {
        self.offset.into()
    }

    pub fn end(self) -> u64 {
        self.start() + u64::from(self.length)
    }
}

/// Returns the initial value of the checksum of the record at `offset`.
fn crc_seed(file: u64, offset: u32) -> u32 {
    (file as u32).wrapping_mul(0x9e37_79b1) ^ offset
}

/// A verified record.
#[derive(Debug)]
pub struct Record {
    pub pointer: Pointer,
    bytes: Bytes,
    value_at: usize,
}

impl Record {
    /// Returns the length of the record that `bytes` starts with, or `None` if its header is incomplete.
    fn length(bytes: &[u8]) -> Option<u64> {
        Some(HEADER_BYTES as u64 + u64::from(u32_at(bytes, 4)?) + u64::from(u32_at(bytes, 8)?))
    }

    /// Verifies that `bytes` is exactly the record that was written at `offset`.
    pub fn verify(file: u64, offset: u64, bytes: Bytes) -> Option<Self> {
        let offset = u32::try_from(offset).ok()?;
        let length = u32::try_from(bytes.len()).ok()?;
        let crc = u32_at(&bytes, 0)?;
        let value_at = HEADER_BYTES + u32_at(&bytes, 4)? as usize;
        let is_intact =
            Self::length(&bytes) == Some(length.into()) && crc == crc32c_append(crc_seed(file, offset), &bytes[4..]);
        is_intact.then_some(Self { pointer: Pointer { file, offset, length, crc }, bytes, value_at })
    }

    pub fn key(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..self.value_at]
    }

    pub fn into_value(mut self) -> Bytes {
        bytes::Buf::advance(&mut self.bytes, self.value_at);
        self.bytes
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// Appends records to one file.
#[derive(Debug)]
pub struct RecordWriter {
    pub number: u64,
    file: Arc<dyn File>,
    /// The offset at which `buffer` belongs.
    written: u64,
    /// The offset up to which the OS was asked to start writing to the device.
    written_back: u64,
    buffer: Vec<u8>,
    /// Records are collected into writes of about this size.
    write_bytes: usize,
}

impl RecordWriter {
    /// Continues a file of `length` bytes.
    pub fn new(number: u64, file: Arc<dyn File>, length: u64, settings: &CheckpointSettings) -> Self {
        let write_bytes = settings.batch_bytes / 2;
        Self { number, file, written: length, written_back: length, buffer: Vec::new(), write_bytes }
    }

    pub fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Appends a record whose value is `head` followed by `content`.
    pub fn append(&mut self, key: &[u8], head: &[u8], content: &[u8]) -> io::Result<Pointer> {
        let value_bytes = head.len() + content.len();
        let too_large =
            |_| io::Error::new(io::ErrorKind::InvalidInput, format!("a record of {value_bytes} bytes is too large"));
        let length = u32::try_from(HEADER_BYTES + key.len() + value_bytes).map_err(too_large)?;
        let offset = u32::try_from(self.len()).map_err(too_large)?;
        let start = self.buffer.len();
        let (copied, uncopied) = content.split_at(if content.len() < UNCOPIED_BYTES_MIN { content.len() } else { 0 });
        for field in [0, key.len() as u32, value_bytes as u32] {
            self.buffer.extend_from_slice(&field.to_le_bytes());
        }
        for part in [key, head, copied] {
            self.buffer.extend_from_slice(part);
        }
        let mut crc = crc32c_append(crc_seed(self.number, offset), &self.buffer[start + 4..]);
        if !uncopied.is_empty() {
            crc = crc32c_append(crc, uncopied);
        }
        self.buffer[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        if !uncopied.is_empty() || self.buffer.len() >= self.write_bytes {
            runtime::probe(Probe::RecordsWrittenInParts);
            self.write(uncopied)?;
        }
        Ok(Pointer { file: self.number, offset, length, crc })
    }

    /// Writes the buffer, followed by `more`.
    fn write(&mut self, more: &[u8]) -> io::Result<()> {
        for bytes in [&self.buffer[..], more] {
            if !bytes.is_empty() {
                self.file.write_at(self.written, bytes)?;
                self.written += bytes.len() as u64;
            }
        }
        self.buffer.clear();
        Ok(())
    }

    /// Asks the OS to start writing to the device, so that [`Self::finish`] has less to wait for.
    pub fn start_writeback(&mut self) {
        if self.written > self.written_back {
            self.file.start_writeback(self.written_back, self.written - self.written_back);
            self.written_back = self.written;
        }
    }

    /// Makes the records durable.
    pub fn finish(mut self) -> io::Result<()> {
        self.write(&[])?;
        self.file.sync()
    }
}

/// Reads the bytes `start..end`, which the file must have.
pub fn read(file: &dyn File, id: FileId, start: u64, end: u64) -> Result<Bytes, StorageError> {
    let mut bytes = vec![0; (end - start) as usize];
    match file.read_at(start, &mut bytes) {
        Ok(()) => Ok(bytes.into()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(id.damaged(&format!("has fewer than {end} bytes")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Verifies the records, live or not, in about `max_bytes` of a file. `start` is the offset of a record, and `end` the
/// file's committed length. Passes at least one record to `each`, and returns the offset of the next.
pub fn read_records(
    file: &dyn File,
    id: FileId,
    (start, end): (u64, u64),
    max_bytes: u64,
    mut each: impl FnMut(Record) -> Result<(), StorageError>,
) -> Result<u64, StorageError> {
    let mut bytes = read(file, id, start, end.min(start.saturating_add(max_bytes.max(HEADER_BYTES as u64))))?;
    let first = Record::length(&bytes).filter(|length| start + length <= end).ok_or_else(|| id.mismatch(start))?;
    if first > bytes.len() as u64 {
        bytes = read(file, id, start, start + first)?;
    }
    let mut at = start;
    while let Some(length) = Record::length(&bytes).filter(|length| *length <= bytes.len() as u64) {
        each(Record::verify(id.number(), at, bytes.split_to(length as usize)).ok_or_else(|| id.mismatch(at))?)?;
        at += length;
    }
    if at == start { Err(id.mismatch(start)) } else { Ok(at) }
}
