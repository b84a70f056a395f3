//! A lock file that exists only while it is held, or after its holder was killed.

use std::fs::TryLockError;
use std::io;
use std::sync::Arc;

use rustix::fs::{AtFlags, OFlags};

use super::directory::open_at;

/// An exclusive lock. Dropping it removes its file. See [`crate::Disk::lock_file`].
#[derive(Debug)]
pub struct LockFile {
    directory: Arc<std::fs::File>,
    /// The file's path, relative to `directory`.
    path: String,
    was_abandoned: bool,
    _file: std::fs::File,
}

impl LockFile {
    pub(super) fn acquire(directory: Arc<std::fs::File>, path: &str) -> io::Result<Option<Self>> {
        let open = |creation| open_at(&directory, path, OFlags::RDWR | creation);
        let (file, was_abandoned) = match open(OFlags::CREATE | OFlags::EXCL) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (open(OFlags::empty())?, true),
            created => (created?, false),
        };
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(_)) => {
                // Without its file, no later process takes this one for dead.
                rustix::fs::unlinkat(&directory, path, AtFlags::empty())?;
                return Ok(None);
            }
        }
        // The previous holder may have removed the file after it was opened here.
        let locked = rustix::fs::fstat(&file)?;
        let named = rustix::fs::statat(&directory, path, AtFlags::SYMLINK_NOFOLLOW);
        if !named.is_ok_and(|named| (named.st_dev, named.st_ino) == (locked.st_dev, locked.st_ino)) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Some(Self { directory, path: path.to_owned(), was_abandoned, _file: file }))
    }

    /// Whether the previous holder ended without releasing the lock.
    pub(crate) fn was_abandoned(&self) -> bool {
        self.was_abandoned
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        let _ = rustix::fs::unlinkat(&self.directory, &self.path, AtFlags::empty());
    }
}
