//! One data directory.
//!
//! All calls block; call them inside [`super::crate::blocking`]. Paths are relative to the directory, with `/` between
//! their parts.

use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// It must exist.
    Existing,
    /// It must not exist.
    CreateNew,
    /// Either.
    Create,
}

/// A data directory: a tree of files.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// The system's, with the path in its text.
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>>;

    /// Names in a directory (`""` is the top), ascending. A directory that is not there has none.
    ///
    /// # Errors
    /// The system's.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;

    /// Makes a directory and those above it; one that is there is fine.
    ///
    /// # Errors
    /// The system's.
    fn create_directory(&self, path: &str) -> io::Result<()>;

    /// Moves a file or directory, replacing a file of that name. Durable after [`Disk::sync_directory`] of both parents.
    ///
    /// # Errors
    /// The system's.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Moves a file to a name that must be free. Durable as [`Disk::rename`] is.
    ///
    /// # Errors
    /// [`std::io::ErrorKind::AlreadyExists`] if something has that name; the system's.
    fn rename_new(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Durable after [`Disk::sync_directory`] of its parent.
    ///
    /// # Errors
    /// The system's.
    fn remove(&self, path: &str) -> io::Result<()>;

    /// Makes the names in a directory durable: creations, renames and removals.
    ///
    /// # Errors
    /// The system's.
    fn sync_directory(&self, path: &str) -> io::Result<()>;

    /// Takes the directory for this process until the guard is dropped or the process ends.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process has it.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;

    /// Bytes that can still be written.
    ///
    /// # Errors
    /// The system's.
    fn free_bytes(&self) -> io::Result<u64>;

    /// The directory as a person knows it, for messages.
    fn describe(&self) -> String;
}

/// An open file.
pub trait File: Debug + Send + Sync + 'static {
    /// Its length in bytes.
    ///
    /// # Errors
    /// The system's.
    fn len(&self) -> io::Result<u64>;

    /// Whether it is empty.
    ///
    /// # Errors
    /// The system's.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file ends before.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Asks for these bytes to be read from the medium the next time, and not from what the system remembers of them.
    /// What was written and not yet synced is none the less for it. Advice: where it cannot be followed, it is not.
    fn forget(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Says that these bytes will be read soon, in whatever order, so that the system can begin to read them as fast as the
    /// medium gives them. Advice, as [`File::forget`] is.
    fn prefetch(&self, offset: u64, bytes: u64) {
        let _ = (offset, bytes);
    }

    /// Writes all of `bytes` at `offset`, growing the file.
    ///
    /// # Errors
    /// The system's; what part was written is unknown.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// The same file for the only one who writes to it, within its length, and never before anything but zeros: a
    /// write may take zeros along. Its writes go past the system's cache, and have to be synced all the same. `None`
    /// where that cannot be had.
    fn appender(&self) -> Option<Arc<dyn File>> {
        None
    }

    /// Grows the file to `bytes`, with zeros, and takes the room for them on the disk, so that a disk that fills up later is no
    /// obstacle to writing there. Nothing is written if the file system can do it without.
    ///
    /// # Errors
    /// The system's; how far it was grown is unknown.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        fill(self, bytes)
    }

    /// Cuts or grows (with zeros) the file.
    ///
    /// # Errors
    /// The system's.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes what was written durable (`fdatasync`).
    ///
    /// # Errors
    /// The system's. After one, nothing is known about what was written before: the caller must not retry.
    fn sync(&self) -> io::Result<()>;
}

/// [`File::allocate`] for every system: writes the zeros.
pub(super) fn fill(file: &(impl File + ?Sized), bytes: u64) -> io::Result<()> {
    const PART: u64 = 1 << 20;
    let mut at = file.len()?;
    let zeros = vec![0; bytes.saturating_sub(at).min(PART) as usize];
    while at < bytes {
        let length = (bytes - at).min(PART);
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
    fn a_disk_that_is_only_read_changes_nothing_and_keeps_servers_away() {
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
    fn what_is_allocated_reads_as_zeros_and_keeps_what_was_there() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(directory.path()).unwrap();
        let by_system = |file: &dyn File| file.allocate(3 << 20);
        let by_writing = |file: &dyn File| fill(file, 3 << 20);
        for (name, allocate) in [("a", &by_system as &dyn Fn(&dyn File) -> _), ("b", &by_writing)] {
            let file = disk.open(name, OpenMode::CreateNew).unwrap();
            file.write_at(0, b"there").unwrap();
            allocate(&*file).unwrap();
            assert_eq!(file.len().unwrap(), 3 << 20, "{name}");
            let mut bytes = vec![1; 3 << 20];
            file.read_at(0, &mut bytes).unwrap();
            assert!(bytes.starts_with(b"there") && bytes[5..].iter().all(|byte| *byte == 0), "{name}");
            // What is there already is no less for it.
            allocate(&*file).unwrap();
            assert_eq!(file.len().unwrap(), 3 << 20, "{name}");
        }
    }
}
