//! Re-verifies the WAL in the background, to find corruption before the data is needed.

use std::io;

use super::batch::SECTOR;
use super::newest::{self, NewestMarker};
use super::recovery::{BatchRead, damage, read_batch};
use super::segment::{self, EntryName, FIRST_BATCH, Segment};
use super::{Wal, WalError};
use restante_proto::ShardId;
use restante_runtime as runtime;
use restante_runtime::Disk;

/// The position of a WAL scrub. The default is the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScrubCursor {
    segment: u64,
    offset: u64,
}

impl Wal {
    /// Verifies about `max_bytes` of written data from `cursor`, bypassing the page cache. Returns the next cursor, or
    /// `None` at the end, and the bytes read. Damage does not poison the WAL, because cached entries may still be good.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] for damage, or any other I/O error.
    pub async fn scrub(&self, cursor: ScrubCursor, max_bytes: u64) -> io::Result<(Option<ScrubCursor>, u64)> {
        if cursor == ScrubCursor::default() {
            self.scrub_names().await?;
        }
        let found = {
            let state = self.handle.shared.state.lock();
            // Skip a segment whose first batch is not written yet.
            let mut rest = state.segments.range(cursor.segment..);
            rest.find_map(|(number, segment)| state.ends.get(number).map(|end| (segment.clone(), *end)))
        };
        let Some((segment, end)) = found else { return Ok((None, 0)) };
        // The cursor's segment may have been purged.
        let from = if segment.number == cursor.segment { cursor.offset } else { 0 };
        let shard = self.handle.shared.settings.shard;
        let number = segment.number;
        let reached =
            runtime::blocking(move || verify(&segment, shard, from, end, max_bytes)).await.map_err(eof_as_damage)?;
        let next = match reached {
            offset if offset < end => ScrubCursor { segment: number, offset },
            _ => ScrubCursor { segment: number + 1, offset: 0 },
        };
        Ok((Some(next), reached - from))
    }

    /// Checks that every live segment is still in the directory.
    async fn scrub_names(&self) -> io::Result<()> {
        let used = || self.handle.shared.state.lock().segments.keys().copied().collect::<Vec<u64>>();
        loop {
            let before = used();
            let disk = self.handle.shared.disk.clone();
            let (marker, present) = runtime::blocking(move || list_segments(&*disk)).await?;
            if used() != before {
                continue;
            }
            if let Some(number) = before.iter().find(|number| !present.contains(number)) {
                let why = "the file is missing".to_owned();
                return Err(WalError::Damaged { segment: *number, offset: 0, why }.into());
            }
            return Ok(newest::check(marker, &present, before.last().copied().unwrap_or(0))?);
        }
    }
}

/// Returns the marker and the segment numbers in the directory. Retries if the marker changes meanwhile, as it does
/// when a spare is replaced.
fn list_segments(disk: &dyn Disk) -> Result<(Option<NewestMarker>, Vec<u64>), WalError> {
    loop {
        let marker = newest::read(disk)?;
        let names = disk.list(segment::DIRECTORY)?;
        if newest::read(disk)? == marker {
            let numbers = names.iter().filter_map(|name| match segment::parse(name) {
                EntryName::Segment(number) => Some(number),
                EntryName::Leftover(_) | EntryName::Foreign => None,
            });
            return Ok((marker, numbers.collect()));
        }
    }
}

/// Verifies `segment` from offset `from` and returns the offset reached, at most `end`.
fn verify(segment: &Segment, shard: ShardId, from: u64, end: u64, max_bytes: u64) -> Result<u64, WalError> {
    let mut offset = from;
    segment.file.evict_cache(from, max_bytes.min(end.saturating_sub(from)));
    if from < FIRST_BATCH {
        segment::check_header(segment, shard)?;
        offset = FIRST_BATCH;
    }
    while offset < end && offset - from < max_bytes.max(SECTOR as u64 + 1) {
        match read_batch(segment, offset)? {
            BatchRead::Batch(header, _) => offset += header.layout.bytes() as u64,
            BatchRead::Unwritten { .. } | BatchRead::End => {
                return Err(damage(segment, offset, "a written batch is missing"));
            }
        }
    }
    if offset > end {
        return Err(damage(segment, end, "the batches extend past their recorded end"));
    }
    Ok(offset)
}

/// Converts `error` to an I/O error. File lengths were checked on open, so an unexpected EOF is damage.
pub(super) fn eof_as_damage(error: WalError) -> io::Error {
    match error {
        WalError::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            io::Error::new(io::ErrorKind::InvalidData, format!("a WAL file was truncated: {error}"))
        }
        other => other.into(),
    }
}
