//! Giving room back to the disk.
//!
//! redb keeps what a file has grown to: of a backlog that was drained the empty pages stay, and if it was as large as the disk, there is
//! room for nothing else. So a file that is mostly empty is written anew.

use bytes::Bytes;

use super::{Checkpoint, StorageError};
use restante_proto::records::Change;

/// So many bytes of records are written at once.
const PART: u64 = 1 << 20;

impl Checkpoint {
    /// Writes all records into a new file, which becomes the checkpoint, unless they are more than `most` bytes, or `goes_on` says no
    /// on the way. Says whether it did. Nobody may flush meanwhile, or take in a snapshot. Readers of the file before go on reading that.
    /// Blocks.
    ///
    /// # Errors
    /// Damage; the disk's, also that there is no room for both files: then all is as it was.
    pub fn compact(&self, most: u64, goes_on: &dyn Fn() -> bool) -> Result<bool, StorageError> {
        let reader = self.snapshot()?;
        let Some(meta) = reader.meta()? else { return Ok(false) };
        let mut writer = self.snapshot_writer()?;
        let (mut part, mut part_bytes, mut bytes) = (Vec::new(), 0, 0);
        for record in reader.records(None)? {
            let (key, value): (Vec<u8>, Bytes) = record?;
            bytes += (key.len() + value.len()) as u64;
            part_bytes += (key.len() + value.len()) as u64;
            let is_full = part_bytes > PART;
            if bytes > most || (is_full && !goes_on()) {
                drop(writer);
                self.remove_unfinished()?;
                return Ok(false);
            }
            part.push(Change::Put { key, head: Vec::new(), content: value });
            if is_full {
                self.inner.check_room(&part)?;
                writer.put(&part)?;
                part.clear();
                part_bytes = 0;
            }
        }
        self.inner.check_room(&part)?;
        writer.put(&part)?;
        writer.complete(&meta)?;
        Ok(true)
    }
}
