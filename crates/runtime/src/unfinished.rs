//! A backup's file until it is whole.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Disk, File, OpenMode};

/// A file under its first name, which has `.part` behind the one that it is to get. It goes with the value, unless it was
/// published or kept.
pub struct Unfinished {
    disk: Arc<dyn Disk>,
    path: String,
    part: String,
    file: Arc<dyn File>,
    /// It is there under its first name.
    exists: AtomicBool,
}

impl Unfinished {
    /// Makes the file that is to be `path`.
    ///
    /// # Errors
    /// One of its names is taken; the disk's.
    pub async fn create(disk: Arc<dyn Disk>, path: &str) -> Result<Self, FileError> {
        let (path, part) = (path.to_owned(), format!("{path}.part"));
        let (on, target, name) = (disk.clone(), path.clone(), part.clone());
        let opened = crate::blocking(move || {
            if on.list("")?.contains(&target) {
                return Err(FileError::Exists { file: named(&*on, &target) });
            }
            match on.open(&name, OpenMode::CreateNew) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(FileError::Unfinished { file: named(&*on, &name) })
                }
                opened => Ok(opened?),
            }
        });
        let (file, exists) = (opened.await?, true.into());
        Ok(Self { disk, path, part, file, exists })
    }

    /// The file itself.
    pub fn file(&self) -> Arc<dyn File> {
        self.file.clone()
    }

    /// Does something to it.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn write(
        &self,
        work: impl FnOnce(&dyn File) -> io::Result<()> + Send + 'static,
    ) -> Result<(), FileError> {
        let file = self.file.clone();
        Ok(crate::blocking(move || work(&*file)).await?)
    }

    /// The file gets its name, durably, unless another one has it by now.
    ///
    /// # Errors
    /// Another one has it; the disk's.
    pub async fn publish(&self) -> Result<(), FileError> {
        let (disk, file, part, path) = (self.disk.clone(), self.file.clone(), self.part.clone(), self.path.clone());
        crate::blocking(move || {
            file.sync()?;
            match disk.rename_new(&part, &path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    Err(FileError::Exists { file: named(&*disk, &path) })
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

    /// Leaves the file under its first name, and says where that is.
    pub fn keep(mut self) -> String {
        *self.exists.get_mut() = false;
        named(&*self.disk, &self.part)
    }

    /// Removes the file, unless it was published.
    pub async fn remove(&self) {
        if self.exists.swap(false, Ordering::Relaxed) {
            let (disk, part) = (self.disk.clone(), self.part.clone());
            if let Err(error) = crate::blocking(move || disk.remove(&part)).await {
                tracing::warn!(%error, file = self.part, "what was written of the backup could not be removed");
            }
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if *self.exists.get_mut() {
            // Whoever wanted it has given up.
            let _ = self.disk.remove(&self.part);
        }
    }
}

/// A file of the disk, as a person finds it.
fn named(disk: &dyn Disk, file: &str) -> String {
    format!("{}/{file}", disk.describe())
}

/// Why a backup's file cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It is there already.
    #[error("{file} exists: a backup overwrites nothing; give another name, or move it away")]
    Exists {
        /// The file.
        file: String,
    },
    /// The name is of the file under which a backup is written until it is whole.
    #[error("{file} exists: another backup is writing it, or one was killed; in that case remove it")]
    Unfinished {
        /// The file.
        file: String,
    },
    /// The disk failed.
    #[error("the backup cannot be written: {0}")]
    Disk(#[from] io::Error),
}
