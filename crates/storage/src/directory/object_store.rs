//! Marks a data directory whose cluster has used an object store, so that an empty store is not taken for its first.
//!
//! The file is empty, so it cannot be damaged and needs no free blocks. It is in the checkpoint's directory, because 0.2 ignores unknown
//! files there, but takes one at the top for a sign that the directory is another program's.

use std::io;

use restante_runtime::{Disk, OpenMode};

const DIRECTORY: &str = "checkpoint";
const FILE: &str = "has-object-store";

/// Returns whether the directory has the mark. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn has_object_store(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.list(DIRECTORY)?.iter().any(|name| name == FILE))
}

/// Durably sets the mark. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn set_has_object_store(disk: &dyn Disk) -> io::Result<()> {
    disk.open(&format!("{DIRECTORY}/{FILE}"), OpenMode::Create)?.sync()?;
    disk.sync_directory(DIRECTORY)
}
