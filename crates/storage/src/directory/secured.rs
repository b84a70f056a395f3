//! Marks a data directory whose data must not be served without authentication.
//!
//! Only the file's existence counts, so damage to its contents cannot turn the protection off.

use std::io;

use restante_runtime::Disk;

use crate::small_file;

pub(super) const FILE: &str = "secured";
pub(super) const TEMPORARY_FILE: &str = "secured.new";
const TEXT: &[u8] = b"A server needs --auth to start from this directory. See `restante auth disable --help`.\n";

/// Returns whether the directory has the mark. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn is_secured(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.list("")?.iter().any(|name| name == FILE))
}

/// Durably sets or removes the mark. Writes nothing if it is already as requested. Blocks.
///
/// # Errors
/// Fails on an I/O error.
pub fn set_secured(disk: &dyn Disk, secured: bool) -> io::Result<()> {
    match (is_secured(disk)?, secured) {
        (false, true) => small_file::write_plain(disk, "", FILE, TEXT),
        (true, false) => disk.remove(FILE).and_then(|()| disk.sync_directory("")),
        _ => Ok(()),
    }
}

/// Copies the mark, if there is one, to the subdirectory `to`.
pub(super) fn copy_to(disk: &dyn Disk, to: &str) -> io::Result<()> {
    if is_secured(disk)? { small_file::write_plain(disk, to, &format!("{to}/{FILE}"), TEXT) } else { Ok(()) }
}
