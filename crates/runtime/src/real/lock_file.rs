//! A lock file that exists only while it is held, or after its holder was killed.

use std::fs::TryLockError;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// An exclusive lock. Dropping it removes its file. See [`crate::Disk::lock_file`].
#[derive(Debug)]
pub struct LockFile {
    path: PathBuf,
    was_abandoned: bool,
    _file: std::fs::File,
}

impl LockFile {
    #[expect(clippy::disallowed_methods, reason = "this implements the real disk")]
    pub(super) fn acquire(path: PathBuf) -> io::Result<Option<Self>> {
        let open = |is_new| std::fs::OpenOptions::new().read(true).write(true).create_new(is_new).open(&path);
        let (file, was_abandoned) = match open(true) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (open(false), true),
            created => (created, false),
        };
        let file = file.map_err(|error| super::path_error(error, "open", &path))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(_)) => {
                // Without its file, no later process takes this one for dead.
                std::fs::remove_file(&path).map_err(|error| super::path_error(error, "remove", &path))?;
                return Ok(None);
            }
        }
        // The previous holder may have removed the file after it was opened here.
        let locked = file.metadata()?;
        if !path.symlink_metadata().is_ok_and(|named| (named.dev(), named.ino()) == (locked.dev(), locked.ino())) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Some(Self { path, was_abandoned, _file: file }))
    }

    /// Whether the previous holder ended without releasing the lock.
    pub(crate) fn was_abandoned(&self) -> bool {
        self.was_abandoned
    }
}

impl Drop for LockFile {
    #[expect(clippy::disallowed_methods, reason = "this implements the real disk")]
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
