//! Marks a data directory whose state has diverged from that of the other servers, or whose history has forked.
//!
//! The file's existence is what counts. Its text says which of the two it is, and where it began.

use std::io;

use restante_runtime::Disk;

use crate::small_file::{self, FileKind, ReadError};

pub(super) const FILE: &str = "diverged";
pub(super) const TEMPORARY_FILE: &str = "diverged.new";
const KIND: FileKind = FileKind { magic: *b"RSTDIVG\n", format: 1 };

/// Returns the text of the mark, if the directory has one. It is empty if the file is damaged. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn read_divergence(disk: &dyn Disk) -> io::Result<Option<String>> {
    match small_file::read(disk, FILE, KIND) {
        Ok(text) => Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned())),
        Err(ReadError::Io(error)) => Err(error),
        Err(_) => Ok(Some(String::new())),
    }
}

/// Durably sets the mark, or replaces its text. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn write_divergence(disk: &dyn Disk, text: &str) -> io::Result<()> {
    small_file::write(disk, "", FILE, KIND, text.as_bytes())
}
