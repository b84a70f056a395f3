//! WAL segment files: naming, header, creation and removal.
//!
//! A segment is fully allocated before its first batch, so appending never changes its length or needs free space, and
//! unwritten sectors read as zeros. It is created under a temporary name, so a file with a segment name is always
//! complete. Segment numbers are never reused.

use std::io;
use std::sync::Arc;

use crc32c::crc32c;

use super::WalError;
use super::batch::SECTOR;
use restante_proto::ShardId;
use restante_runtime::{Disk, File, OpenMode};

/// The WAL's directory within the data directory.
pub const DIRECTORY: &str = "log";
/// The segment format version.
pub const FORMAT: u32 = 1;

const MAGIC: [u8; 8] = *b"RSTLOG\r\n";
const HEADER_BYTES: usize = 40;

/// The offset of a segment's first batch.
pub const FIRST_BATCH: u64 = SECTOR as u64;

/// An open segment file.
#[derive(Debug, Clone)]
pub struct Segment {
    /// The segment's number, which gives its order.
    pub number: u64,
    /// The random seed of its CRCs.
    pub salt: u64,
    /// The file's length.
    pub bytes: u64,
    /// The open file.
    pub file: Arc<dyn File>,
}

impl Segment {
    /// Returns a handle for appending, which bypasses the page cache where supported. Blocks.
    pub fn for_appending(&self) -> Self {
        Self { file: self.file.appender().unwrap_or_else(|| self.file.clone()), ..*self }
    }
}

/// Returns the path of segment `number`.
pub fn path(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}.seg")
}

fn temporary(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}.new")
}

/// The meaning of a file name in the WAL directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryName {
    /// A segment with this number.
    Segment(u64),
    /// The temporary file of an interrupted segment creation.
    Unfinished(u64),
    /// Any other file.
    Foreign,
}

/// Parses a file name in the WAL directory.
pub fn parse(name: &str) -> EntryName {
    match name.split_once('.') {
        Some((digits, suffix)) if digits.len() == 20 => match (digits.parse(), suffix) {
            (Ok(number), "seg") => EntryName::Segment(number),
            (Ok(number), "new") => EntryName::Unfinished(number),
            _ => EntryName::Foreign,
        },
        _ => EntryName::Foreign,
    }
}

/// Creates and allocates segment `number` with a length of `bytes`. On failure, tries to remove the temporary file to
/// free its space.
///
/// # Errors
/// Fails on an I/O error.
pub fn create(disk: &dyn Disk, shard: ShardId, number: u64, salt: u64, bytes: u64) -> io::Result<Segment> {
    let from = temporary(number);
    let created = initialize(disk, &from, shard, number, salt, bytes);
    if created.is_err() {
        let _ = disk.remove(&from);
    }
    let file = created?;
    disk.rename(&from, &path(number))?;
    disk.sync_directory(DIRECTORY)?;
    Ok(Segment { number, salt, bytes, file })
}

fn initialize(
    disk: &dyn Disk,
    path: &str,
    shard: ShardId,
    number: u64,
    salt: u64,
    bytes: u64,
) -> io::Result<Arc<dyn File>> {
    let file = disk.open(path, OpenMode::CreateNew)?;
    file.allocate(bytes)?;
    file.write_at(0, &header(shard, number, salt, bytes))?;
    file.sync()?;
    Ok(file)
}

fn header(shard: ShardId, number: u64, salt: u64, bytes: u64) -> [u8; HEADER_BYTES + 4] {
    let mut header = [0; HEADER_BYTES + 4];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    header[12..14].copy_from_slice(&shard.to_le_bytes());
    header[16..24].copy_from_slice(&number.to_le_bytes());
    header[24..32].copy_from_slice(&salt.to_le_bytes());
    header[32..40].copy_from_slice(&bytes.to_le_bytes());
    let crc = crc32c(&header[..HEADER_BYTES]);
    header[HEADER_BYTES..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Opens segment `number` and verifies its header and length.
///
/// # Errors
/// Fails on damage, a newer format or an I/O error.
pub fn open(disk: &dyn Disk, shard: ShardId, number: u64) -> Result<Segment, WalError> {
    let file = disk.open(&path(number), OpenMode::Existing)?;
    // Drop cached pages: after a failed sync they may hold data that never reached the disk.
    file.evict_cache(0, file.len()?);
    let (salt, bytes) = read_header(&*file, shard, number)?;
    Ok(Segment { number, salt, bytes, file })
}

/// Re-verifies the header of an open segment.
///
/// # Errors
/// Fails on damage or an I/O error.
pub fn check_header(segment: &Segment, shard: ShardId) -> Result<(), WalError> {
    match read_header(&*segment.file, shard, segment.number)? {
        (salt, bytes) if salt == segment.salt && bytes == segment.bytes => Ok(()),
        _ => Err(WalError::Damaged {
            segment: segment.number,
            offset: 0,
            why: "the file was replaced by a different segment".to_owned(),
        }),
    }
}

/// Verifies the header and returns the salt and length.
fn read_header(file: &dyn File, shard: ShardId, number: u64) -> Result<(u64, u64), WalError> {
    let damaged = |why: String| WalError::Damaged { segment: number, offset: 0, why };
    let length = file.len()?;
    if length < FIRST_BATCH {
        return Err(damaged(format!("the file has only {length} bytes")));
    }
    let mut sector = [0; SECTOR];
    file.read_at(0, &mut sector)?;
    let u64_at = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| sector[at + i]));
    let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| sector[at + i]));
    // Trust the format version only if the CRC matches, so that a flipped bit is reported as damage and not as a newer
    // format.
    if sector[..8] != MAGIC {
        return Err(damaged("wrong magic number".to_owned()));
    }
    let crc_ok = u32_at(HEADER_BYTES) == crc32c(&sector[..HEADER_BYTES]);
    if crc_ok && u32_at(8) > FORMAT {
        return Err(WalError::NewerFormat { path: path(number), on_read_error: u32_at(8), known: FORMAT });
    }
    if !crc_ok {
        return Err(damaged("segment header checksum mismatch".to_owned()));
    }
    let (header_shard, header_number, salt, bytes) = (u32_at(12), u64_at(16), u64_at(24), u64_at(32));
    if header_number != number || header_shard != u32::from(shard) {
        let reason = format!("the header is for segment {header_number} of shard {header_shard}");
        return Err(damaged(reason));
    }
    if length != bytes {
        return Err(WalError::Damaged {
            segment: number,
            offset: length.min(bytes),
            why: format!("the file has {length} bytes, expected {bytes}"),
        });
    }
    Ok((salt, bytes))
}

/// Removes segments in the given order, oldest first. Each removal is synced before the next, so a crash leaves no gap.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove(disk: &dyn Disk, numbers: &[u64]) -> io::Result<()> {
    for &number in numbers {
        match disk.remove(&path(number)) {
            // An earlier attempt already removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
        disk.sync_directory(DIRECTORY)?;
    }
    Ok(())
}

/// Removes the temporary files of interrupted segment creations.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove_unfinished(disk: &dyn Disk, numbers: &[u64]) -> io::Result<()> {
    for &number in numbers {
        disk.remove(&temporary(number))?;
    }
    disk.sync_directory(DIRECTORY)
}
