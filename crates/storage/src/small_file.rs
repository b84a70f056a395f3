//! Small checksummed files, replaced atomically by write, sync and rename.

use std::io;

use crc32c::{crc32c, crc32c_append};

use restante_runtime::{Disk, OpenMode};

/// A larger file is treated as damaged. Real ones are far smaller.
const BYTES_MAX: u64 = 1 << 20;
const HEADER_BYTES: usize = 16;

/// The magic number and format of one type of file.
#[derive(Debug, Clone, Copy)]
pub struct FileKind {
    /// The file's first bytes.
    pub magic: [u8; 8],
    /// The format version written, and the newest one supported.
    pub format: u32,
}

/// An error while reading a small file.
#[derive(Debug)]
pub enum ReadError {
    /// An I/O operation failed.
    Io(io::Error),
    /// The file is corrupt.
    Damaged,
    /// The file has this newer format version.
    NewerFormat(u32),
    /// The file has this older format version.
    OlderFormat(u32),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Returns the temporary name used while writing `path`.
pub fn temporary(path: &str) -> String {
    format!("{path}.new")
}

/// Atomically and durably writes `path`, whose parent is `directory`.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(disk: &dyn Disk, directory: &str, path: &str, kind: FileKind, content: &[u8]) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + content.len());
    bytes.extend_from_slice(&kind.magic);
    bytes.extend_from_slice(&kind.format.to_le_bytes());
    bytes.extend_from_slice(&checksum(kind.format, content).to_le_bytes());
    bytes.extend_from_slice(content);
    write_plain(disk, directory, path, &bytes)
}

/// Like [`write`], without a header, for human-readable files.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_plain(disk: &dyn Disk, directory: &str, path: &str, bytes: &[u8]) -> io::Result<()> {
    let new = temporary(path);
    let file = disk.open(&new, OpenMode::Create)?;
    file.set_len(0)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    disk.rename(&new, path)?;
    disk.sync_directory(directory)
}

fn checksum(format: u32, content: &[u8]) -> u32 {
    crc32c_append(crc32c(&format.to_le_bytes()), content)
}

/// Reads and verifies a file. Returns `None` if it does not exist.
///
/// # Errors
/// See [`ReadError`].
pub fn read(disk: &dyn Disk, path: &str, kind: FileKind) -> Result<Option<Vec<u8>>, ReadError> {
    let file = match disk.open(path, OpenMode::Existing) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let length = file.len()?;
    if !(HEADER_BYTES as u64..=BYTES_MAX).contains(&length) {
        return Err(ReadError::Damaged);
    }
    let mut bytes = vec![0; length as usize];
    file.read_at(0, &mut bytes)?;
    let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
    if bytes[..8] != kind.magic || u32_at(12) != checksum(u32_at(8), &bytes[HEADER_BYTES..]) {
        return Err(ReadError::Damaged);
    }
    match u32_at(8) {
        format if format == kind.format => Ok(Some(bytes.split_off(HEADER_BYTES))),
        format if format > kind.format => Err(ReadError::NewerFormat(format)),
        format => Err(ReadError::OlderFormat(format)),
    }
}
