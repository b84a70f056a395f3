//! redb over [`restante_runtime::Disk`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::blocks::ChecksummedFile;
use super::error::Detached;

/// A redb backend that can be detached from its file.
///
/// redb writes when its database is dropped, but a crashed process, real or simulated, writes nothing. A database that
/// was not closed explicitly is therefore detached first, so that those writes fail.
#[derive(Debug)]
pub struct Backend {
    blocks: Arc<ChecksummedFile>,
    detached: Arc<AtomicBool>,
}

impl Backend {
    /// Creates a backend whose operations fail once `detached` is set.
    pub fn new(blocks: Arc<ChecksummedFile>, detached: Arc<AtomicBool>) -> Self {
        Self { blocks, detached }
    }

    fn check_attached(&self) -> io::Result<()> {
        if self.detached.load(Ordering::SeqCst) {
            return Err(io::Error::other(Detached));
        }
        Ok(())
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.check_attached()?;
        self.blocks.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.check_attached()?;
        let read = self.blocks.read(offset, out);
        // Check again: the file's new owner may have written during the read, which would look like damage.
        self.check_attached()?;
        read
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.check_attached()?;
        self.blocks.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check_attached()?;
        self.blocks.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_attached()?;
        self.blocks.write(offset, data)
    }
}
