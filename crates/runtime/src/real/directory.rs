//! A directory of the local file system, accessed through a handle.
//!
//! A path can lead to another directory at any time, after a mount, a rename or a change of a symbolic link. So it is
//! resolved once, and every file is opened relative to the resulting handle.

use std::any::Any;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, retry_on_intr};

use super::{RealFile, path_error};
use crate::{Disk, File, LockFile, OpenMode};

/// The mode of new files. Data and backups hold messages in the clear, so only their owner may read them.
const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR);
const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A directory in the local file system. The files and directories that it creates are accessible to their owner only.
///
/// It stays with the directory that it has opened, wherever its path leads later. See [`RealDisk::check_path`].
#[derive(Debug)]
pub struct RealDisk {
    handle: Arc<std::fs::File>,
    /// The path as it was given, for messages.
    root: PathBuf,
    /// The path from the root of the file system. The working directory is a handle too, and would hide a mount over it.
    absolute: PathBuf,
    read_only: bool,
}

/// Creates a directory and its missing parents. Their entries are synced, or a power loss could take synced files along.
#[expect(clippy::disallowed_methods, reason = "this implements the real disk")]
fn create_root(path: &Path) -> io::Result<()> {
    let path = absolute(path)?;
    let missing = path.ancestors().take_while(|it| it.metadata().is_err()).count();
    // Missing parents get the default mode, so that the directory can be handed to another user.
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    path.ancestors().skip(1).take(missing).try_for_each(|parent| std::fs::File::open(parent)?.sync_all())
}

/// Like [`std::path::absolute`], and takes the empty path for the working directory.
fn absolute(path: &Path) -> io::Result<PathBuf> {
    std::path::absolute(Path::new(".").join(path))
}

/// Opens the file at `path` below `directory`.
pub(super) fn open_at(directory: &std::fs::File, path: &str, flags: OFlags) -> io::Result<std::fs::File> {
    let path = if path.is_empty() { "." } else { path };
    Ok(retry_on_intr(|| rustix::fs::openat(directory, path, flags | OFlags::CLOEXEC, FILE_MODE))?.into())
}

impl RealDisk {
    /// Opens the directory at `path`, creating it if needed. An existing directory keeps its mode.
    ///
    /// # Errors
    /// The OS error, with the path in its message.
    pub fn new(path: impl Into<PathBuf>) -> io::Result<Self> {
        let root = path.into();
        create_root(&root).map_err(|e| path_error(e, "create", &root))?;
        Self::existing(root)
    }

    /// Opens the directory at `path`, which must exist.
    ///
    /// # Errors
    /// The OS error, with the path in its message.
    pub fn existing(path: impl Into<PathBuf>) -> io::Result<Self> {
        let root = path.into();
        let absolute = absolute(&root).map_err(|e| path_error(e, "read", &root))?;
        let handle =
            retry_on_intr(|| rustix::fs::openat(CWD, Path::new(".").join(&root), DIRECTORY_FLAGS, Mode::empty()));
        let handle = handle.map_err(|e| path_error(e.into(), "read", &root))?;
        Ok(Self { handle: Arc::new(handle.into()), root, absolute, read_only: false })
    }

    /// Opens an existing directory read-only. Its lock is shared with other readers but excludes a server.
    ///
    /// # Errors
    /// The OS error, with the path in its message.
    pub fn read_only(path: impl Into<PathBuf>) -> io::Result<Self> {
        Ok(Self { read_only: true, ..Self::existing(path)? })
    }

    /// Returns the size, in bytes, of the file system that holds `path` or will hold it once it is created. Returns
    /// `None` if the file system does not tell.
    pub fn volume_bytes(path: &Path) -> Option<u64> {
        let path = std::path::absolute(path).ok()?;
        let mut stats = path.ancestors().map(rustix::fs::statvfs);
        let stat = stats.find(|stat| !matches!(stat, Err(Errno::NOENT)))?.ok()?;
        Some(stat.f_blocks.saturating_mul(stat.f_frsize)).filter(|bytes| *bytes > 0)
    }

    /// Checks that the path still leads to the directory that was opened. Blocks.
    ///
    /// # Errors
    /// The path leads to another directory, or to none. The message is a clause that says which.
    pub fn check_path(&self) -> io::Result<()> {
        let path = self.absolute.display();
        // A handle that fails says nothing about the path. The next read or write reports it.
        let Ok(opened) = self.handle.metadata() else { return Ok(()) };
        match self.absolute.metadata() {
            Ok(found) if (found.dev(), found.ino()) == (opened.dev(), opened.ino()) => Ok(()),
            Ok(_) => Err(io::Error::other(format!("{path} now leads to another directory"))),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Err(io::Error::new(error.kind(), format!("{path} is gone: {error}")))
            }
            // An error such as a denied permission does not show that the path has changed.
            Err(_) => Ok(()),
        }
    }

    /// The path of an entry, for messages.
    fn full_path(&self, path: &str) -> PathBuf {
        if path.is_empty() { self.root.clone() } else { self.root.join(path) }
    }

    fn failed(&self, error: impl Into<io::Error>, verb: &str, path: &str) -> io::Error {
        path_error(error.into(), verb, &self.full_path(path))
    }

    /// Returns the handle for a change of `path`. Fails if the disk is read-only.
    fn writable(&self, path: &str) -> io::Result<&Arc<std::fs::File>> {
        if self.read_only {
            Err(self.failed(io::ErrorKind::ReadOnlyFilesystem, "change", path))
        } else {
            Ok(&self.handle)
        }
    }

    fn open_file(&self, path: &str, mode: OpenMode) -> io::Result<std::fs::File> {
        let access = if self.read_only { OFlags::RDONLY } else { OFlags::RDWR };
        let (directory, creation) = match mode {
            OpenMode::Existing => (&self.handle, OFlags::empty()),
            OpenMode::CreateNew => (self.writable(path)?, OFlags::CREATE | OFlags::EXCL),
            OpenMode::Create => (self.writable(path)?, OFlags::CREATE),
        };
        open_at(directory, path, access | creation).map_err(|e| self.failed(e, "open", path))
    }

    fn names(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::new(open_at(&self.handle, path, DIRECTORY_FLAGS)?)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name != "." && name != "..");
        names.sort();
        Ok(names)
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(RealFile { file: self.open_file(path, mode)?, path: self.full_path(path) }))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        match self.names(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names.map_err(|e| self.failed(e, "list", path)),
        }
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        let directory = self.writable(path)?;
        let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
        for level in parents.chain([path]).filter(|level| !level.is_empty()) {
            match rustix::fs::mkdirat(directory, level, Mode::RWXU) {
                Err(_) if open_at(directory, level, DIRECTORY_FLAGS).is_ok() => {}
                created => created.map_err(|e| self.failed(e, "create", level))?,
            }
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = self.writable(from)?;
        rustix::fs::renameat(directory, from, directory, to).map_err(|e| self.failed(e, "rename", from))
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = self.writable(from)?;
        // Creating a hard link fails if the target exists, whereas a rename would replace it.
        match rustix::fs::linkat(directory, from, directory, to, AtFlags::empty()) {
            Ok(()) => self.remove(from),
            Err(Errno::EXIST) => Err(self.failed(Errno::EXIST, "rename", from)),
            Err(_) => rustix::fs::renameat_with(directory, from, directory, to, RenameFlags::NOREPLACE)
                .map_err(|e| self.failed(e, "rename", from)),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        rustix::fs::unlinkat(self.writable(path)?, path, AtFlags::empty()).map_err(|e| self.failed(e, "remove", path))
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        let synced = open_at(&self.handle, path, OFlags::RDONLY).and_then(|directory| directory.sync_all());
        synced.map_err(|e| self.failed(e, "sync", path))
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        const FILE: &str = "lock";
        let file = match self.open_file(FILE, if self.read_only { OpenMode::Existing } else { OpenMode::Create }) {
            // A quarantined directory has no lock file, and no server uses it.
            Err(e) if self.read_only && e.kind() == io::ErrorKind::NotFound => return Ok(Box::new(())),
            opened => opened?,
        };
        let locked = if self.read_only { file.try_lock_shared() } else { file.try_lock() };
        match locked {
            Ok(()) => Ok(Box::new(file)),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is in use by another process", self.root.display()),
            )),
            Err(std::fs::TryLockError::Error(e)) => Err(self.failed(e, "lock", FILE)),
        }
    }

    fn lock_file(&self, path: &str) -> io::Result<Option<LockFile>> {
        LockFile::acquire(self.writable(path)?.clone(), path).map_err(|e| self.failed(e, "lock", path))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.handle).map_err(|e| self.failed(e, "stat", ""))?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn describe(&self) -> String {
        self.root.display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stays_with_its_directory_when_the_path_leads_elsewhere() {
        let temporary = tempfile::tempdir().unwrap();
        let parent = RealDisk::new(temporary.path()).unwrap();
        let disk = RealDisk::new(temporary.path().join("data")).unwrap();
        disk.check_path().unwrap();
        parent.rename("data", "moved").unwrap();
        assert_eq!(disk.check_path().unwrap_err().kind(), io::ErrorKind::NotFound);
        parent.create_directory("data").unwrap();
        assert!(disk.check_path().unwrap_err().to_string().contains("now leads to another directory"));

        let _lock = disk.lock().unwrap();
        let lock_file = disk.lock_file("held").unwrap();
        disk.create_directory("a/b").unwrap();
        disk.create_directory("a/b").unwrap();
        for name in ["a/one", "a/two", "a/three"] {
            disk.open(name, OpenMode::CreateNew).unwrap();
        }
        assert!(disk.create_directory("a/one").is_err());
        disk.rename("a/one", "a/b/one").unwrap();
        disk.rename_new("a/two", "a/b/two").unwrap();
        disk.remove("a/three").unwrap();
        disk.sync_directory("").unwrap();
        drop(lock_file);
        assert!(parent.list("data").unwrap().is_empty());
        assert_eq!(parent.list("moved").unwrap(), ["a", "lock"]);
        assert_eq!(disk.list("a/b").unwrap(), ["one", "two"]);
    }
}
