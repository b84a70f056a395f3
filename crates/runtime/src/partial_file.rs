//! Writes a backup under a temporary name and publishes it atomically.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Disk, File, LockFile, OpenMode};

/// A file being written as `<path>.part`. Dropping it removes the file unless it was published or kept.
pub struct PartialFile {
    disk: Arc<dyn Disk>,
    path: String,
    part: String,
    file: Arc<dyn File>,
    /// The `.part` file exists and must be removed on drop.
    exists: AtomicBool,
    _lock: Option<LockFile>,
}

impl PartialFile {
    /// Creates `<path>.part`, replacing one whose writer was killed.
    ///
    /// # Errors
    /// Fails if `path` or any other `<path>.part` exists, or on an I/O error.
    pub async fn create(disk: Arc<dyn Disk>, path: &str) -> Result<Self, FileError> {
        let part = format!("{path}.part");
        let path = path.to_owned();
        let task_disk = disk.clone();
        let target = path.clone();
        let name = part.clone();
        let opened = crate::blocking(move || {
            if task_disk.list("")?.contains(&target) {
                return Err(FileError::Exists { file: display_path(&*task_disk, &target) });
            }
            match open_part(&*task_disk, &name) {
                Err(error) if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::WouldBlock) => {
                    Err(FileError::PartialFile { file: display_path(&*task_disk, &name) })
                }
                opened => Ok(opened?),
            }
        });
        let (file, lock) = opened.await?;
        Ok(Self { disk, path, part, file, exists: true.into(), _lock: lock })
    }

    /// Returns the open file.
    pub fn file(&self) -> Arc<dyn File> {
        self.file.clone()
    }

    /// Runs `work` on the file in a blocking task.
    ///
    /// # Errors
    /// Returns the error of `work`.
    pub async fn write(
        &self,
        work: impl FnOnce(&dyn File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), FileError> {
        let file = self.file.clone();
        Ok(crate::blocking(move || work(&*file)).await?)
    }

    /// Syncs the file and durably renames it to its final name, without overwriting.
    ///
    /// # Errors
    /// Fails if the final name now exists, or on an I/O error.
    pub async fn publish(&self) -> Result<(), FileError> {
        let disk = self.disk.clone();
        let file = self.file.clone();
        let part = self.part.clone();
        let path = self.path.clone();
        crate::blocking(move || {
            file.sync()?;
            match disk.rename_new(&part, &path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(FileError::Exists { file: display_path(&*disk, &path) })
                }
                renamed => {
                    renamed?;
                    Ok(disk.sync_directory("")?)
                }
            }
        })
        .await?;
        self.exists.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Keeps the `.part` file and returns its path.
    pub fn keep(mut self) -> String {
        *self.exists.get_mut() = false;
        display_path(&*self.disk, &self.part)
    }

    /// Removes the file unless it was published.
    pub async fn remove(&self) {
        if self.exists.swap(false, Ordering::Relaxed) {
            let disk = self.disk.clone();
            let part = self.part.clone();
            if let Err(error) = crate::blocking(move || disk.remove(&part)).await {
                tracing::warn!(%error, file = self.part, "cannot remove the partial backup file");
            }
        }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if *self.exists.get_mut() {
            // The backup was cancelled.
            let _ = self.disk.remove(&self.part);
        }
    }
}

/// Creates `part` under a lock. The lock is a file of its own, so that a `part` without one is never removed: it was kept on
/// purpose, or its writer takes no locks.
fn open_part(disk: &dyn Disk, part: &str) -> io::Result<(Arc<dyn File>, Option<LockFile>)> {
    let lock = disk.lock_file(&format!("{part}.lock"))?;
    if lock.as_ref().is_some_and(LockFile::was_abandoned)
        && let Err(error) = disk.remove(part)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    Ok((disk.open(part, OpenMode::CreateNew)?, lock))
}

/// Returns the full path of `file`, for error messages.
fn display_path(disk: &dyn Disk, file: &str) -> String {
    format!("{}/{file}", disk.describe())
}

/// An error while writing a backup file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The destination already exists.
    #[error("{file} already exists and will not be overwritten; choose another name or move it")]
    Exists {
        /// The destination's path.
        file: String,
    },
    /// The temporary `.part` file already exists.
    #[error("{file} already exists: another backup is running or has left it; if none is running, remove the file")]
    PartialFile {
        /// The temporary file's path.
        file: String,
    },
    /// An I/O operation failed.
    #[error("cannot write the backup: {0}")]
    Disk(#[from] io::Error),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RealDisk;

    #[tokio::test]
    async fn only_the_part_of_a_killed_writer_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(directory.path()).unwrap());
        let create = || PartialFile::create(disk.clone(), "a");
        let running = create().await.unwrap();
        running.file().write_at(0, b"half").unwrap();
        assert!(matches!(create().await, Err(FileError::PartialFile { .. })));
        drop(running.keep());
        assert!(matches!(create().await, Err(FileError::PartialFile { .. })));

        // A killed writer leaves its lock file, unlocked.
        disk.open("a.part.lock", OpenMode::CreateNew).unwrap();
        let next = create().await.unwrap();
        assert!(next.file().is_empty().unwrap());
        next.publish().await.unwrap();
        drop(next);
        assert_eq!(disk.list("").unwrap(), ["a"]);
    }
}
