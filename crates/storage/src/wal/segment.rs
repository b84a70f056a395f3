//! WAL segment files: naming, header, creation, reuse and removal.
//!
//! A segment is fully allocated before its first batch, so appending never changes its length. Unless the file system
//! copies on write, it needs no free space either. It is created under a temporary name, so a file with a segment name
//! is always complete. Segment numbers are never reused.
//!
//! Files are reused, because overwriting one changes no file system metadata and discards no blocks. Recovery must still
//! tell an unwritten sector from a corrupt one. In a new file it is zeros. A reused file ends with a table that has the
//! CRC of what each sector held before, and [`Segment::clear_stale`] turns such sectors into zeros. The table needs no
//! checksum: a wrong entry can only make an unwritten sector look corrupt.
//!
//! On a full disk, a file is *recycled* instead: it is zeroed, and is then like a new one. That needs neither space for a table nor
//! checksums, which are known only for the segments of this run.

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
pub const FORMAT: u32 = 2;

const MAGIC: [u8; 8] = *b"RSTLOG\r\n";
const HEADER_BYTES: usize = 40;
/// The table of a reused file is padded to a multiple of this, because direct I/O needs whole blocks.
const BLOCK_BYTES: u64 = 4096;

/// The offset of a segment's first batch.
pub const FIRST_BATCH: u64 = SECTOR as u64;

/// An open segment file.
#[derive(Debug, Clone)]
pub struct Segment {
    /// The segment's number, which gives its order.
    pub number: u64,
    /// The random seed of its CRCs.
    pub salt: u64,
    /// The offset at which the space for batches ends. Only the table of a reused file follows.
    pub bytes: u64,
    /// Whether the file has held an earlier segment.
    pub is_reused: bool,
    /// The open file.
    pub file: Arc<dyn File>,
}

impl Segment {
    /// Returns a handle for appending, which bypasses the page cache where supported. Blocks.
    pub fn for_appending(&self) -> Self {
        Self { file: self.file.appender().unwrap_or_else(|| self.file.clone()), ..*self }
    }

    /// Zeroes those of the `sectors` read at `offset` that hold what they held before the file was reused. Blocks.
    ///
    /// That includes a sector that was overwritten with the same bytes, so verify a batch before calling this.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear_stale(&self, offset: u64, sectors: &mut [u8]) -> io::Result<()> {
        if !self.is_reused {
            return Ok(());
        }
        let mut table = vec![[0; 4]; sectors.len() / SECTOR];
        self.file.read_at(self.bytes + offset / SECTOR as u64 * 4, table.as_flattened_mut())?;
        for (sector, stale) in sectors.chunks_exact_mut(SECTOR).zip(table) {
            if crc32c(sector).to_le_bytes() == stale {
                sector.fill(0);
            }
        }
        Ok(())
    }
}

/// The file of an obsolete segment, which awaits reuse.
#[derive(Debug)]
pub struct Retired {
    /// The number of that segment.
    pub number: u64,
    /// The CRC of each sector that is not zeros. `None` if the file is recycled.
    pub checksums: Option<Vec<u32>>,
}

/// Returns the length of the file of a segment with `bytes` of space.
fn file_bytes(bytes: u64, is_reused: bool) -> u64 {
    let table = if is_reused { (bytes / SECTOR as u64 * 4).next_multiple_of(BLOCK_BYTES) } else { 0 };
    bytes.saturating_add(table)
}

/// Returns the path of segment `number`.
pub fn path(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}.seg")
}

fn temporary(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}.new")
}

fn retired(number: u64) -> String {
    format!("{DIRECTORY}/{number:020}.old")
}

/// The meaning of a file name in the WAL directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryName {
    /// A segment with this number.
    Segment(u64),
    /// The temporary file of an interrupted segment creation, or a [`Retired`] file. Recovery removes it.
    Leftover(u64),
    /// Any other file.
    Foreign,
}

/// Parses a file name in the WAL directory.
pub fn parse(name: &str) -> EntryName {
    match name.split_once('.') {
        Some((digits, suffix)) if digits.len() == 20 => match (digits.parse(), suffix) {
            (Ok(number), "seg") => EntryName::Segment(number),
            (Ok(number), "new" | "old") => EntryName::Leftover(number),
            _ => EntryName::Foreign,
        },
        _ => EntryName::Foreign,
    }
}

/// Creates and allocates segment `number` with `bytes` of space, in a `reused` file of that size if there is one. On
/// failure, tries to remove the file to free its space.
///
/// # Errors
/// Fails on an I/O error.
pub fn create(
    disk: &dyn Disk,
    shard: ShardId,
    (number, salt, bytes): (u64, u64, u64),
    reused: Option<&Retired>,
) -> io::Result<Segment> {
    let (from, mode) = match reused {
        Some(reused) => (retired(reused.number), OpenMode::Existing),
        None => (temporary(number), OpenMode::CreateNew),
    };
    let initialize = || {
        let checksums = reused.and_then(|reused| reused.checksums.as_ref());
        let segment = Segment { number, salt, bytes, is_reused: checksums.is_some(), file: disk.open(&from, mode)? };
        if reused.is_some() && checksums.is_none() {
            zero(&*segment.file, bytes)?;
        }
        segment.file.allocate(file_bytes(bytes, segment.is_reused))?;
        if let Some(checksums) = checksums {
            segment.file.write_at(bytes, &checksums.iter().flat_map(|crc| crc.to_le_bytes()).collect::<Vec<_>>())?;
        }
        segment.file.write_at(0, &header(shard, &segment))?;
        segment.file.sync()?;
        disk.rename(&from, &path(number))?;
        Ok(segment)
    };
    let segment = initialize().inspect_err(|_: &io::Error| drop(disk.remove(&from)))?;
    disk.sync_directory(DIRECTORY)?;
    Ok(segment)
}

/// Cuts `file` down to at most `bytes`, and overwrites the rest with zeros, so that it keeps its space.
fn zero(file: &dyn File, bytes: u64) -> io::Result<()> {
    const CHUNK_BYTES: usize = 1 << 20;
    let bytes = bytes.min(file.len()?);
    file.set_len(bytes)?;
    let zeros = vec![0; CHUNK_BYTES.min(bytes as usize)];
    (0..bytes)
        .step_by(CHUNK_BYTES)
        .try_for_each(|at| file.write_at(at, &zeros[..zeros.len().min((bytes - at) as usize)]))
}

fn header(shard: ShardId, segment: &Segment) -> [u8; HEADER_BYTES + 4] {
    let mut header = [0; HEADER_BYTES + 4];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    header[12..14].copy_from_slice(&shard.to_le_bytes());
    header[14] = segment.is_reused.into();
    header[16..24].copy_from_slice(&segment.number.to_le_bytes());
    header[24..32].copy_from_slice(&segment.salt.to_le_bytes());
    header[32..40].copy_from_slice(&segment.bytes.to_le_bytes());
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
    read_header(file, shard, number)
}

/// Re-verifies the header of an open segment.
///
/// # Errors
/// Fails on damage or an I/O error.
pub fn check_header(segment: &Segment, shard: ShardId) -> Result<(), WalError> {
    match read_header(segment.file.clone(), shard, segment.number)? {
        Segment { salt, bytes, .. } if salt == segment.salt && bytes == segment.bytes => Ok(()),
        _ => Err(WalError::Damaged {
            segment: segment.number,
            offset: 0,
            why: "the file was replaced by a different segment".to_owned(),
        }),
    }
}

/// Verifies the header and the file's length.
fn read_header(file: Arc<dyn File>, shard: ShardId, number: u64) -> Result<Segment, WalError> {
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
    if crc_ok && u32_at(8) < FORMAT {
        let text = format!("{} was written by an older version; use that version to back it up", path(number));
        return Err(io::Error::new(io::ErrorKind::Unsupported, text).into());
    }
    if !crc_ok {
        return Err(damaged("segment header checksum mismatch".to_owned()));
    }
    let header_shard = u32_at(12) as u16;
    let header_number = u64_at(16);
    let salt = u64_at(24);
    let bytes = u64_at(32);
    if header_number != number || header_shard != shard {
        let reason = format!("the header is for segment {header_number} of shard {header_shard}");
        return Err(damaged(reason));
    }
    let is_reused = sector[14] != 0;
    let expected = file_bytes(bytes, is_reused);
    if length != expected {
        return Err(WalError::Damaged {
            segment: number,
            offset: length.min(expected),
            why: format!("the file has {length} bytes, expected {expected}"),
        });
    }
    Ok(Segment { number, salt, bytes, is_reused, file })
}

/// Durably removes the file of a segment, retired or not. Remove the oldest first, so that a crash leaves no gap.
///
/// # Errors
/// Fails on an I/O error. The call can be repeated.
pub fn remove(disk: &dyn Disk, number: u64) -> io::Result<()> {
    for name in [path(number), retired(number)] {
        match disk.remove(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    disk.sync_directory(DIRECTORY)
}

/// Like [`remove`], but keeps the file as a [`Retired`] one.
///
/// # Errors
/// Fails on an I/O error. Call [`remove`] then.
pub fn retire(disk: &dyn Disk, number: u64) -> io::Result<()> {
    disk.rename(&path(number), &retired(number))?;
    disk.sync_directory(DIRECTORY)
}

/// Removes the [`EntryName::Leftover`] files with these names.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove_leftovers(disk: &dyn Disk, names: &[String]) -> io::Result<()> {
    for name in names {
        disk.remove(&format!("{DIRECTORY}/{name}"))?;
    }
    disk.sync_directory(DIRECTORY)
}
