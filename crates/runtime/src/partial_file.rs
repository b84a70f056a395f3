//! Writes a backup under a temporary name and publishes it atomically.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Disk, File, OpenMode};

/// A file being written as `<path>.part`. Dropping it removes the file unless it was published or kept.
pub struct PartialFile {
    disk: Arc<dyn Disk>,
    path: String,
    part: String,
    file: Arc<dyn File>,
    /// The `.part` file exists and must be removed on drop.
    exists: AtomicBool,
}

impl PartialFile {
    /// Creates `<path>.part`.
    ///
    /// # Errors
    /// Fails if `path` or `<path>.part` exists, or on an I/O error.
    pub async fn create(disk: Arc<dyn Disk>, path: &str) -> Result<Self, FileError> {
        let (path, part) = (path.to_owned(), format!("{path}.part"));
        let (task_disk, target, name) = (disk.clone(), path.clone(), part.clone());
        let opened = crate::blocking(move || {
            if task_disk.list("")?.contains(&target) {
                return Err(FileError::Exists { file: display_path(&*task_disk, &target) });
            }
            match task_disk.open(&name, OpenMode::CreateNew) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(FileError::PartialFile { file: display_path(&*task_disk, &name) })
                }
                opened => Ok(opened?),
            }
        });
        let (file, exists) = (opened.await?, true.into());
        Ok(Self { disk, path, part, file, exists })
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
        let (disk, file, part, path) = (self.disk.clone(), self.file.clone(), self.part.clone(), self.path.clone());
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
            let (disk, part) = (self.disk.clone(), self.part.clone());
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
    #[error("{file} already exists: another backup is running or was killed; if none is running, remove the file")]
    PartialFile {
        /// The temporary file's path.
        file: String,
    },
    /// An I/O operation failed.
    #[error("cannot write the backup: {0}")]
    Disk(#[from] io::Error),
}
