//! The backup file format.
//!
//! ```text
//! "RSTBKUP\n" · format u32 · header length u32 · crc u32 · header (postcard)
//! then blocks: kind u8 · length u32 · crc u32 · payload
//!   kind 1, records: one snapshot chunk, as sent between servers
//!   kind 2, trailer: block, record and byte counts, and the XXH3-128 of all preceding bytes (postcard)
//! ```
//!
//! Integers are little-endian. Each `crc` is the CRC32C of its part, excluding itself and the magic number. Keys ascend
//! across the file, each chunk names the key that precedes it, and nothing may follow the trailer. Any changed, missing
//! or extra byte is therefore detected.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32c::{crc32c, crc32c_append};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::storage::records::{Chunk, ChunkRecords};
use crate::wire::frame::encode;
use crate::{ClusterId, Name, Time, Timestamp, limits};

/// The magic number at the start of every backup.
pub const MAGIC: [u8; 8] = *b"RSTBKUP\n";
/// The format version written, and the only one supported.
pub const FORMAT: u32 = 8;
/// Size of the magic number, format, header length and checksum.
const FILE_PREFIX_BYTES: usize = 20;
/// Size of a block's kind, length and checksum.
const BLOCK_PREFIX_BYTES: usize = 9;
/// Maximum size of the encoded header.
const HEADER_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a block. A single record, such as a producer's unconfirmed outcomes, can be large, so a backup
/// accepts any chunk that a snapshot transfer does.
const BLOCK_BYTES_MAX: usize = limits::SNAPSHOT_FRAME_BYTES_MAX;
const KIND_RECORDS: u8 = 1;
const KIND_END: u8 = 2;

/// The header of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The server that wrote the backup.
    pub server: Name,
    /// The backup contains the effects of exactly the entries up to this log index.
    pub applied: u64,
    /// Elapsed time at that index.
    pub time: Time,
    /// UTC at that index.
    pub utc: Timestamp,
    /// Creation time by the server's clock, in Unix milliseconds. Informational.
    pub created_unix_ms: u64,
    /// The highest version that its records may have.
    pub records_version: u32,
    /// The Restante version that wrote the backup. Informational.
    pub software: String,
    /// Whether the server required authentication. If so, the restored data directories do too.
    pub is_secured: bool,
}

/// The header and totals of a complete backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// The file's header.
    pub header: Header,
    /// The number of records.
    pub records: u64,
    /// The file's length in bytes.
    pub file_bytes: u64,
    /// XXH3-128 of all bytes before the trailer. Identifies the backup.
    pub digest: u128,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Trailer {
    blocks: u64,
    records: u64,
    bytes: u64,
    digest: u128,
}

/// Running counts and digest, which the trailer must match.
#[derive(Clone)]
struct RunningTotals {
    digest: Box<Xxh3>,
    blocks: u64,
    records: u64,
    bytes: u64,
}

impl RunningTotals {
    fn new() -> Self {
        Self { digest: Box::new(Xxh3::new()), blocks: 0, records: 0, bytes: 0 }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
    }

    fn trailer(&self) -> Trailer {
        Trailer { blocks: self.blocks, records: self.records, bytes: self.bytes, digest: self.digest.digest128() }
    }
}

/// Encodes a backup one part at a time.
pub struct Encoder(RunningTotals);

impl Encoder {
    /// Returns an encoder and the encoded header.
    pub fn begin(header: &Header) -> (Self, Bytes) {
        let header = encode(header);
        let mut out = BytesMut::with_capacity(FILE_PREFIX_BYTES + header.len());
        out.put_slice(&MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(header.len() as u32);
        let crc = crc32c_append(crc32c(&out[MAGIC.len()..]), &header);
        out.put_u32_le(crc);
        out.put_slice(&header);
        let mut totals = RunningTotals::new();
        totals.add(&out);
        (Self(totals), out.freeze())
    }

    /// Encodes the next block of records.
    pub fn chunk(&mut self, chunk: &Chunk) -> Bytes {
        let out = block(KIND_RECORDS, &chunk.bytes);
        self.0.blocks += 1;
        self.0.records += u64::from(chunk.records);
        self.0.add(&out);
        out
    }

    /// Encodes the trailer.
    pub fn end(self) -> Bytes {
        block(KIND_END, &encode(&self.0.trailer()))
    }
}

fn block(kind: u8, payload: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(BLOCK_PREFIX_BYTES + payload.len());
    out.put_u8(kind);
    out.put_u32_le(payload.len() as u32);
    let crc = crc32c_append(crc32c(&out), payload);
    out.put_u32_le(crc);
    out.put_slice(payload);
    out.freeze()
}

/// A verified part of a backup.
#[derive(Debug)]
pub enum Part {
    /// The header.
    Header(Header),
    /// Key-value records. Keys ascend across all parts.
    Records(Vec<(Bytes, Bytes)>),
    /// The trailer, which confirms that the backup is complete.
    End(Summary),
}

/// An incremental backup parser.
pub struct Parser {
    buffer: BytesMut,
    totals: RunningTotals,
    header: Option<Header>,
    last_key: Bytes,
    /// A chunk with the end flag was seen.
    complete: bool,
    ended: bool,
}

impl std::fmt::Debug for Parser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parser").field("at", &self.totals.bytes).field("ended", &self.ended).finish_non_exhaustive()
    }
}

impl Default for Parser {
    fn default() -> Self {
        Self {
            buffer: BytesMut::new(),
            totals: RunningTotals::new(),
            header: None,
            last_key: Bytes::new(),
            complete: false,
            ended: false,
        }
    }
}

impl Parser {
    /// Appends input bytes.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete part, or `None` if more input is needed.
    ///
    /// # Errors
    /// [`InvalidBackup`] if verification fails. The rest of the input cannot be parsed.
    pub fn next_part(&mut self) -> Result<Option<Part>, InvalidBackup> {
        if self.ended {
            return if self.buffer.is_empty() { Ok(None) } else { Err(self.damaged("data follows the trailer")) };
        }
        if self.header.is_none() { self.parse_header() } else { self.parse_block() }
    }

    /// Checks that the backup was complete once the input has ended.
    ///
    /// # Errors
    /// [`InvalidBackup::Truncated`] if the trailer is missing; [`InvalidBackup::NotABackup`] if the magic number is.
    pub fn finish(&self) -> Result<(), InvalidBackup> {
        if self.ended {
            return Ok(());
        }
        let prefix_len = self.buffer.len().min(MAGIC.len());
        if self.header.is_none() && (self.buffer.is_empty() || self.buffer[..prefix_len] != MAGIC[..prefix_len]) {
            return Err(InvalidBackup::NotABackup);
        }
        Err(InvalidBackup::Truncated { bytes: self.totals.bytes + self.buffer.len() as u64 })
    }

    fn damaged(&self, why: &str) -> InvalidBackup {
        InvalidBackup::Damaged { at: self.totals.bytes, why: why.to_owned() }
    }

    fn u32_at(&self, at: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|i| self.buffer[at + i]))
    }

    fn parse_header(&mut self) -> Result<Option<Part>, InvalidBackup> {
        let prefix_len = self.buffer.len().min(MAGIC.len());
        if self.buffer[..prefix_len] != MAGIC[..prefix_len] {
            return Err(InvalidBackup::NotABackup);
        }
        if self.buffer.len() < FILE_PREFIX_BYTES {
            return Ok(None);
        }
        let format = self.u32_at(8);
        let length = self.u32_at(12) as usize;
        let crc = self.u32_at(16);
        if length > HEADER_BYTES_MAX {
            return Err(self.damaged("the header is too long"));
        }
        if self.buffer.len() < FILE_PREFIX_BYTES + length {
            return Ok(None);
        }
        let header = &self.buffer[FILE_PREFIX_BYTES..FILE_PREFIX_BYTES + length];
        if crc != crc32c_append(crc32c(&self.buffer[MAGIC.len()..16]), header) {
            return Err(self.damaged("header checksum mismatch"));
        }
        if format < FORMAT {
            return Err(InvalidBackup::OlderFormat { found: format, known: FORMAT });
        }
        if format > FORMAT {
            return Err(InvalidBackup::NewerFormat { found: format, known: FORMAT });
        }
        let Ok((header, [])) = postcard::take_from_bytes::<Header>(header) else {
            return Err(self.damaged("the header cannot be decoded"));
        };
        self.totals.add(&self.buffer[..FILE_PREFIX_BYTES + length]);
        self.buffer.advance(FILE_PREFIX_BYTES + length);
        self.header = Some(header.clone());
        Ok(Some(Part::Header(header)))
    }

    fn parse_block(&mut self) -> Result<Option<Part>, InvalidBackup> {
        if self.buffer.len() < BLOCK_PREFIX_BYTES {
            return Ok(None);
        }
        let kind = self.buffer[0];
        let length = self.u32_at(1) as usize;
        let crc = self.u32_at(5);
        if length > BLOCK_BYTES_MAX || !matches!(kind, KIND_RECORDS | KIND_END) {
            return Err(self.damaged("invalid block kind or length"));
        }
        if self.buffer.len() < BLOCK_PREFIX_BYTES + length {
            return Ok(None);
        }
        let payload = &self.buffer[BLOCK_PREFIX_BYTES..BLOCK_PREFIX_BYTES + length];
        if crc != crc32c_append(crc32c(&self.buffer[..5]), payload) {
            return Err(self.damaged("block checksum mismatch"));
        }
        match kind {
            KIND_RECORDS => self.parse_records(BLOCK_PREFIX_BYTES + length).map(Some),
            _ => self.parse_trailer(BLOCK_PREFIX_BYTES + length).map(Some),
        }
    }

    fn parse_records(&mut self, bytes: usize) -> Result<Part, InvalidBackup> {
        if self.complete {
            return Err(self.damaged("records follow the last chunk"));
        }
        let block = self.buffer.split_to(bytes).freeze();
        let chunk = ChunkRecords::read(&block.slice(BLOCK_PREFIX_BYTES..)).map_err(|e| self.damaged(&e.to_string()))?;
        if chunk.after != self.last_key {
            return Err(self.damaged("records are missing or duplicated"));
        }
        let mut last = self.last_key.clone();
        for (key, _) in &chunk.records {
            if *key <= last {
                return Err(self.damaged("record keys are out of order"));
            }
            last = key.clone();
        }
        // Copy the key so that it does not keep the whole block in memory.
        self.last_key = Bytes::copy_from_slice(&last);
        self.complete = chunk.end;
        self.totals.add(&block);
        self.totals.blocks += 1;
        self.totals.records += chunk.records.len() as u64;
        Ok(Part::Records(chunk.records))
    }

    fn parse_trailer(&mut self, bytes: usize) -> Result<Part, InvalidBackup> {
        let Ok((trailer, [])) = postcard::take_from_bytes::<Trailer>(&self.buffer[BLOCK_PREFIX_BYTES..bytes]) else {
            return Err(self.damaged("the trailer cannot be decoded"));
        };
        if !self.complete || trailer != self.totals.trailer() {
            return Err(self.damaged("the contents do not match the trailer"));
        }
        let Some(header) = self.header.clone() else { return Err(self.damaged("the header is missing")) };
        self.buffer.advance(bytes);
        let Trailer { records, digest, .. } = trailer;
        let file_bytes = self.totals.bytes + bytes as u64;
        self.totals.bytes = file_bytes;
        self.ended = true;
        Ok(Part::End(Summary { header, records, file_bytes, digest }))
    }
}

/// The file is not a backup that this version can read. No part of it is used.
#[derive(Debug, thiserror::Error)]
pub enum InvalidBackup {
    /// The file does not start with the backup magic number.
    #[error("not a Restante backup (wrong magic number); check the file name")]
    NotABackup,
    /// The file was written by a newer version.
    #[error(
        "written by a newer version (format {found}, this version supports {known}); restore it with that \
         version"
    )]
    NewerFormat {
        /// The file's format version.
        found: u32,
        /// The newest format version supported.
        known: u32,
    },
    /// The file was written by an older version, whose records this one cannot read.
    #[error("written by an older version (format {found}, this version supports {known}); use that version")]
    OlderFormat {
        /// The file's format version.
        found: u32,
        /// The supported format version.
        known: u32,
    },
    /// The file ends before its trailer.
    #[error("truncated after {bytes} bytes; use another copy")]
    Truncated {
        /// The file's length.
        bytes: u64,
    },
    /// The file changed after it was written.
    #[error("damaged at byte {at}: {why}; use another copy")]
    Damaged {
        /// Byte offset of the damaged part.
        at: u64,
        /// The check that failed.
        why: String,
    },
    /// The checksums match, but the records are inconsistent.
    #[error("inconsistent records: {0}; take a new backup")]
    State(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Reading the file failed.
    #[error("read failed: {0}")]
    Io(#[from] std::io::Error),
}
