//! Returns unused checkpoint space to the file system.
//!
//! redb keeps the free pages left by a drained backlog, which can fill the disk. A mostly empty file is therefore
//! rewritten.

use bytes::Bytes;

use super::{Checkpoint, StorageError};
use restante_proto::records::Change;

/// Bytes of records written per transaction.
const WRITE_BATCH_BYTES: u64 = 1 << 20;

impl Checkpoint {
    /// Copies all records to a new file that replaces the checkpoint. Returns `false` and changes nothing if the
    /// records exceed `max_bytes` or `should_continue` returns `false`. Blocks.
    ///
    /// The caller must prevent concurrent flushes and snapshot transfers. Existing readers keep the old file.
    ///
    /// # Errors
    /// Fails on damage or an I/O error. If both files do not fit on the disk, the checkpoint is unchanged.
    pub fn compact(&self, max_bytes: u64, should_continue: &dyn Fn() -> bool) -> Result<bool, StorageError> {
        let reader = self.snapshot()?;
        let Some(meta) = reader.meta()? else { return Ok(false) };
        let mut writer = self.snapshot_writer()?;
        let (mut part, mut part_bytes, mut bytes) = (Vec::new(), 0, 0);
        for record in reader.records(None)? {
            let (key, value): (Vec<u8>, Bytes) = record?;
            bytes += (key.len() + value.len()) as u64;
            part_bytes += (key.len() + value.len()) as u64;
            let is_full = part_bytes > WRITE_BATCH_BYTES;
            if bytes > max_bytes || (is_full && !should_continue()) {
                drop(writer);
                self.remove_unfinished()?;
                return Ok(false);
            }
            part.push(Change::Put { key, head: Vec::new(), content: value });
            if is_full {
                self.inner.check_space(&part)?;
                writer.put(&part)?;
                part.clear();
                part_bytes = 0;
            }
        }
        self.inner.check_space(&part)?;
        writer.put(&part)?;
        writer.complete(&meta)?;
        Ok(true)
    }
}
