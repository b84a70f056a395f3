//! The file system interface to one data directory.
//!
//! All calls block, so run them inside [`crate::blocking`]. Paths are relative to the directory and use `/` as the
//! separator.

use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use crate::LockFile;

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file must not exist.
    CreateNew,
    /// The file is created if it does not exist.
    Create,
}

/// A data directory.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// The OS error, with the path in its message.
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>>;

    /// Lists a directory's entries in name order. `""` is the root; a missing directory is empty.
    ///
    /// # Errors
    /// Any OS error.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents. Succeeds if it already exists.
    ///
    /// # Errors
    /// Any OS error.
    fn create_directory(&self, path: &str) -> io::Result<()>;

    /// Renames a file or directory, replacing any file at `to`. Durable after [`Disk::sync_directory`] on both parents.
    ///
    /// # Errors
    /// Any OS error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Like [`Disk::rename`], but never replaces an existing file.
    ///
    /// # Errors
    /// [`std::io::ErrorKind::AlreadyExists`] if `to` exists, or any other OS error.
    fn rename_new(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Durable after [`Disk::sync_directory`] on its parent.
    ///
    /// # Errors
    /// Any OS error.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the creations, renames and removals in a directory durable.
    ///
    /// # Errors
    /// Any OS error.
    fn sync_directory(&self, path: &str) -> io::Result<()>;

    /// Locks the directory until the returned guard is dropped or the process exits.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process holds the lock.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;

    /// Creates and locks the file at `path`. Returns `None` if the file system has no locks.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the lock is held, or any other OS error.
    fn lock_file(&self, path: &str) -> io::Result<Option<LockFile>> {
        let _ = path;
        Ok(None)
    }

    /// Free space, in bytes.
    ///
    /// # Errors
    /// Any OS error.
    fn free_bytes(&self) -> io::Result<u64>;

    /// The directory's path, for messages.
    fn describe(&self) -> String;
}

/// An open file.
pub trait File: Debug + Send + Sync + 'static {
    /// The file's length, in bytes.
    ///
    /// # Errors
    /// Any OS error.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// Any OS error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Hints that this range should be dropped from the page cache, so that the next read comes from the device.
    /// Unsynced writes are not lost.
    fn evict_cache(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Hints that this range will be read soon, so that the OS can start reading ahead.
    fn prefetch(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Hints that this range was written and will be synced, so that the OS can start writing it to the device.
    fn start_writeback(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Writes all of `bytes` at `offset`, growing the file if needed.
    ///
    /// # Errors
    /// Any OS error. An unknown part of the data may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Opens a handle that bypasses the page cache, or returns `None` if that is unsupported.
    ///
    /// The caller must be the only writer, stay within the file's length, and write only where the rest of the block is
    /// unused, because writes are padded with zeros. Writes still need [`File::sync`].
    fn appender(&self) -> Option<Arc<dyn File>> {
        None
    }

    /// Grows the file to `bytes` with zeros and reserves the disk space, so that later writes succeed even if the disk
    /// fills up.
    ///
    /// # Errors
    /// Any OS error. The file may have grown partially.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        write_zeros(self, bytes)
    }

    /// Truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// Any OS error.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes earlier writes durable (`fdatasync`).
    ///
    /// # Errors
    /// Any OS error. The state of earlier writes is then unknown, and the caller must not retry.
    fn sync(&self) -> io::Result<()>;
}

/// The portable fallback for [`File::allocate`].
pub(super) fn write_zeros(file: &(impl File + ?Sized), bytes: u64) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let mut at = file.len()?;
    let zeros = vec![0; bytes.saturating_sub(at).min(CHUNK_BYTES) as usize];
    while at < bytes {
        let length = (bytes - at).min(CHUNK_BYTES);
        file.write_at(at, &zeros[..length as usize])?;
        at += length;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RealDisk;

    #[test]
    fn read_only_disk_rejects_writes_and_excludes_servers() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(directory.path()).unwrap();
        disk.open("a", OpenMode::CreateNew).unwrap().write_at(0, b"there").unwrap();
        let read_only = RealDisk::read_only(directory.path()).unwrap();
        drop(read_only.lock().unwrap());
        assert!(read_only.open("b", OpenMode::Create).is_err());
        assert!(read_only.rename("a", "b").is_err() && read_only.remove("a").is_err());
        let file = read_only.open("a", OpenMode::Existing).unwrap();
        assert!(file.write_at(0, b"other").is_err());
        let mut bytes = [0; 5];
        file.read_at(0, &mut bytes).unwrap();
        assert_eq!((&bytes, disk.list("").unwrap()), (b"there", vec!["a".to_owned()]));

        let server = disk.lock().unwrap();
        assert_eq!(read_only.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(server);
        let readers = [read_only.lock().unwrap(), read_only.lock().unwrap()];
        assert_eq!(disk.lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(readers);
        disk.lock().unwrap();
        assert!(RealDisk::read_only(directory.path().join("nowhere")).is_err());
        assert_eq!(disk.list("").unwrap(), ["a", "lock"]);
    }

    #[test]
    fn allocate_zero_fills_and_preserves_data() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(directory.path()).unwrap();
        let by_system = |file: &dyn File| file.allocate(3 << 20);
        let by_writing = |file: &dyn File| write_zeros(file, 3 << 20);
        for (name, allocate) in [("a", &by_system as &dyn Fn(&dyn File) -> _), ("b", &by_writing)] {
            let file = disk.open(name, OpenMode::CreateNew).unwrap();
            file.write_at(0, b"there").unwrap();
            allocate(&*file).unwrap();
            assert_eq!(file.len().unwrap(), 3 << 20, "{name}");
            let mut bytes = vec![1; 3 << 20];
            file.read_at(0, &mut bytes).unwrap();
            assert!(bytes.starts_with(b"there") && bytes[5..].iter().all(|byte| *byte == 0), "{name}");
            // Allocating again changes nothing.
            allocate(&*file).unwrap();
            assert_eq!(file.len().unwrap(), 3 << 20, "{name}");
        }
    }
}
