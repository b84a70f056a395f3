//! Rereads the checkpoint's files to find damage before the data is needed.

use std::io;

use super::record::{FileId, read_records};
use super::version::Version;
use super::{BLOCK_BYTES, Checkpoint, DIRECTORY, PATH, StorageError};

/// The position of a scrub. The default is the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointCursor(Position);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Catalog {
        block: u64,
    },
    /// Files from the number `end` on are left to the next pass, so that a pass ends even if writing is faster than scrubbing.
    File {
        id: FileId,
        offset: u64,
        end: u64,
    },
}

impl Default for CheckpointCursor {
    fn default() -> Self {
        Self(Position::Catalog { block: 0 })
    }
}

#[cfg(test)]
impl CheckpointCursor {
    /// Skips the catalog file.
    pub(super) fn files() -> Self {
        Self(Position::File { id: FileId::Segment(0), offset: 0, end: u64::MAX })
    }
}

impl Checkpoint {
    /// Verifies about `max_bytes` of the checkpoint, bypassing the page cache. Returns the position
    /// to continue from, or `None` at the end, and the number of bytes read. Damage is only reported.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn scrub(
        &self,
        from: CheckpointCursor,
        max_bytes: u64,
    ) -> Result<(Option<CheckpointCursor>, u64), StorageError> {
        let version = self.inner.current()?;
        let (next, bytes) = match from.0 {
            Position::Catalog { block } => self.scrub_catalog(&version, block, max_bytes)?,
            Position::File { id, offset, end } => self.scrub_files(&version, (id, offset), end, max_bytes)?,
        };
        Ok((next.map(CheckpointCursor), bytes))
    }

    fn scrub_catalog(
        &self,
        version: &Version,
        block: u64,
        max_bytes: u64,
    ) -> Result<(Option<Position>, u64), StorageError> {
        let is_gone = || {
            let names = self.inner.disk.list(DIRECTORY)?;
            Ok::<_, io::Error>(!names.iter().any(|name| format!("{DIRECTORY}/{name}") == PATH))
        };
        if block == 0 && is_gone()? {
            // A snapshot may be replacing the file, which happens under this lock.
            let _writing = self.inner.writing.lock();
            if is_gone()? {
                return Err(StorageError::damaged_file("the file is missing"));
            }
        }
        let file = version.catalog.blocks();
        let blocks = max_bytes.div_ceil(BLOCK_BYTES).max(1);
        match file.scrub(block, blocks) {
            // The file was reopened meanwhile, so new writes look like damage. Retry this block.
            Err(_) if version.catalog.is_detached() => Ok((Some(Position::Catalog { block }), 0)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(StorageError::damaged_file(error)),
            Err(error) => Err(error.into()),
            Ok(Some(next)) => Ok((Some(Position::Catalog { block: next }), (next - block) * BLOCK_BYTES)),
            Ok(None) => {
                let next = Some(Position::File { id: FileId::Segment(0), offset: 0, end: version.inventory.next_file });
                Ok((next, (file.len()? / BLOCK_BYTES).saturating_sub(block).min(blocks) * BLOCK_BYTES))
            }
        }
    }

    fn scrub_files(
        &self,
        version: &Version,
        (first, first_offset): (FileId, u64),
        end: u64,
        max_bytes: u64,
    ) -> Result<(Option<Position>, u64), StorageError> {
        let mut bytes = 0;
        for (id, length) in version.inventory.files().split_off(&first).into_iter().filter(|(id, _)| id.number() < end)
        {
            let offset = if id == first { first_offset } else { 0 };
            if bytes >= max_bytes.max(1) {
                return Ok((Some(Position::File { id, offset, end }), bytes));
            }
            if offset >= length {
                continue;
            }
            // A handle that is already open would not notice that the file was removed.
            let file = self.inner.files.open_file(id)?;
            let budget = max_bytes.saturating_sub(bytes);
            file.evict_cache(offset, budget.min(length - offset));
            let next = read_records(&*file, id, (offset, length), budget, |_| Ok(()))?;
            // Also drop what was just read: it would displace data that is in use, and a long record exceeds `budget`.
            file.evict_cache(offset, next - offset);
            bytes += next - offset;
            if next < length {
                return Ok((Some(Position::File { id, offset: next, end }), bytes));
            }
        }
        Ok((None, bytes))
    }
}
