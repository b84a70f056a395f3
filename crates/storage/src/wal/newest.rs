//! The marker file that names the newest segment.
//!
//! Each written segment names its predecessor, which reveals a missing segment only while a later one exists. Losing
//! the last segments would look like a shorter log, and the server would forget entries that it acked. So before a
//! segment is written to, its number is stored here durably, along with the last segment that has data. A WAL that
//! lacks the newest segment, or has no data in that last segment or a later one, is damaged.
//!
//! The marker is created before any data is written and never removed, so segments without it are also damage.

use std::io;

use super::{WalError, segment};
use crate::small_file::{self, FileKind, ReadError};
use restante_runtime::Disk;

const NAME: &str = "newest";
const KIND: FileKind = FileKind { magic: *b"RSTNEWS\n", format: 1 };

fn path() -> String {
    format!("{}/{NAME}", segment::DIRECTORY)
}

/// The marker's contents. A segment number of 0 means none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NewestMarker {
    /// The newest segment. No later one has been written to.
    pub newest: u64,
    /// The last segment with a durable batch when `newest` was created. It is kept until a later segment has one.
    pub current: u64,
}

/// Durably writes the marker. Both segments must exist.
///
/// # Errors
/// Fails on an I/O error.
pub fn write(disk: &dyn Disk, marker: NewestMarker) -> io::Result<()> {
    let numbers = [marker.newest.to_le_bytes(), marker.current.to_le_bytes()].concat();
    small_file::write(disk, segment::DIRECTORY, &path(), KIND, &numbers)
}

/// Reads the marker, or returns `None` if it does not exist.
///
/// # Errors
/// Fails on damage, a newer format or an I/O error.
pub fn read(disk: &dyn Disk) -> Result<Option<NewestMarker>, WalError> {
    let damaged = || WalError::Damaged { segment: 0, offset: 0, why: format!("{} is corrupt", path()) };
    match small_file::read(disk, &path(), KIND) {
        Ok(None) => Ok(None),
        Ok(Some(bytes)) => match bytes.as_chunks::<8>() {
            ([newest, current], []) => {
                Ok(Some(NewestMarker { newest: u64::from_le_bytes(*newest), current: u64::from_le_bytes(*current) }))
            }
            _ => Err(damaged()),
        },
        Err(ReadError::Damaged | ReadError::OlderFormat(_)) => Err(damaged()),
        Err(ReadError::NewerFormat(found)) => {
            Err(WalError::NewerFormat { path: path(), on_read_error: found, known: KIND.format })
        }
        Err(ReadError::Io(error)) => Err(error.into()),
    }
}

/// Checks the `present` segments against the marker. `used` is the last segment with data, or 0.
///
/// # Errors
/// [`WalError::Damaged`] if they disagree.
pub fn check(marker: Option<NewestMarker>, present: &[u64], used: u64) -> Result<(), WalError> {
    let damaged = |segment: u64, why: &str| Err(WalError::Damaged { segment, offset: 0, why: why.to_owned() });
    match marker {
        None if present.is_empty() => Ok(()),
        None => damaged(0, "the newest-segment marker is missing"),
        Some(NewestMarker { newest, .. }) if newest > 0 && !present.contains(&newest) => {
            damaged(newest, "this segment and all later ones are missing")
        }
        Some(NewestMarker { newest, .. }) if used > newest => {
            damaged(used, "the segment has data but is newer than the newest-segment marker")
        }
        Some(NewestMarker { current, .. }) if used < current => {
            damaged(current, "the segment's data is missing and no later segment has any")
        }
        Some(_) => Ok(()),
    }
}
