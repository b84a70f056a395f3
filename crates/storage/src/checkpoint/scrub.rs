//! Rereads the checkpoint's files to find damage before the data is needed.

use std::io;

use super::segments::read_records;
use super::version::Version;
use super::{BLOCK_BYTES, Checkpoint, DIRECTORY, PATH, StorageError};

/// The position of a scrub. The default is the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointCursor(Position);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Index {
        block: u64,
    },
    /// Segments after `last` are left to the next pass, so that a pass ends even if writing is faster than scrubbing.
    Segment {
        number: u64,
        offset: u64,
        last: u64,
    },
}

impl Default for CheckpointCursor {
    fn default() -> Self {
        Self(Position::Index { block: 0 })
    }
}

#[cfg(test)]
impl CheckpointCursor {
    /// Skips the index.
    pub(super) fn segments() -> Self {
        Self(Position::Segment { number: 0, offset: 0, last: u64::MAX })
    }
}

impl Checkpoint {
    /// Verifies about `max_bytes` of the index and the message segments, bypassing the page cache. Returns the position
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
            Position::Index { block } => self.scrub_index(&version, block, max_bytes)?,
            Position::Segment { number, offset, last } => {
                self.scrub_segments(&version, (number, offset), last, max_bytes)?
            }
        };
        Ok((next.map(CheckpointCursor), bytes))
    }

    fn scrub_index(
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
        let (file, blocks) = (version.index.blocks(), max_bytes.div_ceil(BLOCK_BYTES).max(1));
        match file.scrub(block, blocks) {
            // The file was reopened meanwhile, so new writes look like damage. Retry this block.
            Err(_) if version.index.is_detached() => Ok((Some(Position::Index { block }), 0)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(StorageError::damaged_file(error)),
            Err(error) => Err(error.into()),
            Ok(Some(next)) => Ok((Some(Position::Index { block: next }), (next - block) * BLOCK_BYTES)),
            Ok(None) => {
                let newest = version.inventory.segments.last_key_value();
                let next = newest.map(|(&last, _)| Position::Segment { number: 0, offset: 0, last });
                Ok((next, (file.len()? / BLOCK_BYTES).saturating_sub(block).min(blocks) * BLOCK_BYTES))
            }
        }
    }

    fn scrub_segments(
        &self,
        version: &Version,
        (first, first_offset): (u64, u64),
        last: u64,
        max_bytes: u64,
    ) -> Result<(Option<Position>, u64), StorageError> {
        let mut bytes = 0;
        for (&number, size) in version.inventory.segments.range(first..=last) {
            let offset = if number == first { first_offset } else { 0 };
            if bytes >= max_bytes.max(1) {
                return Ok((Some(Position::Segment { number, offset, last }), bytes));
            }
            if offset >= size.bytes {
                continue;
            }
            // A handle that is already open would not notice that the file was removed.
            let file = self.inner.segments.open_file(number)?;
            let budget = max_bytes.saturating_sub(bytes);
            file.evict_cache(offset, budget.min(size.bytes - offset));
            let next = read_records(&*file, number, (offset, size.bytes), budget, |_| Ok(()))?;
            // Also drop what was just read: it would displace data that is in use, and a long record exceeds `budget`.
            file.evict_cache(offset, next - offset);
            bytes += next - offset;
            if next < size.bytes {
                return Ok((Some(Position::Segment { number, offset: next, last }), bytes));
            }
        }
        Ok((None, bytes))
    }
}
