//! Marks an empty directory as meant for a server.
//!
//! An empty directory may be a new disk, or a mount point whose volume is missing. The mark tells them apart, because it is
//! on the volume. It is removed once the server has an identity, so an older release never meets it beside data.

use std::{fmt, io};

use restante_proto::Name;
use restante_runtime::{Disk, OpenMode};

use super::{DataDirectory, IDENTITY, OpenError, quarantine, restore};

/// The file in a data directory that holds its [`Preparation`], as text.
pub const PREPARED_FILE: &str = "prepared";
/// A real file is far smaller.
const BYTES_MAX: u64 = 4096;

/// What a server may do with a prepared directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Bootstrap a cluster, but not join one. Such a mark is copied along with a server's configuration, so it does not
    /// prove that the server's disk was replaced.
    FirstStart,
    /// Bootstrap a cluster, or join one.
    NewDisk,
    /// Like [`Intent::NewDisk`], even if the object store holds an earlier cluster.
    NewCluster,
}

impl Intent {
    const ALL: [Self; 3] = [Self::FirstStart, Self::NewDisk, Self::NewCluster];

    fn keyword(self) -> &'static str {
        match self {
            Self::FirstStart => "first-start",
            Self::NewDisk => "new-disk",
            Self::NewCluster => "new-cluster",
        }
    }
}

/// The mark of a prepared directory. `Display` gives the contents of [`PREPARED_FILE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preparation {
    /// The server that may use the directory.
    pub server: Name,
    /// What it may do.
    pub intent: Intent,
}

impl fmt::Display for Preparation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {}", self.intent.keyword(), self.server)
    }
}

impl Preparation {
    /// Reads the mark without locking the directory. Returns `None` if it is missing or damaged. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn read(disk: &dyn Disk) -> io::Result<Option<Self>> {
        let file = match disk.open(PREPARED_FILE, OpenMode::Existing) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
        file.read_at(0, &mut bytes)?;
        Ok(Self::parse(&String::from_utf8_lossy(&bytes)))
    }

    /// Reads the `Display` form. Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<Self> {
        let (keyword, server) = text.trim().split_once(' ')?;
        let intent = Intent::ALL.into_iter().find(|intent| intent.keyword() == keyword)?;
        Some(Self { server: Name::new(server).ok()?, intent })
    }

    /// Durably removes the mark. Blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if there is none, or any other I/O error.
    pub fn remove(disk: &dyn Disk) -> io::Result<()> {
        disk.remove(PREPARED_FILE)?;
        disk.sync_directory("")
    }

    /// Returns whether a directory needs a mark, because it has no data, not even restored or quarantined data. Blocks.
    ///
    /// # Errors
    /// [`OpenError::NotADataDirectory`] if it has only files of another program, or an I/O error.
    pub fn is_needed(disk: &dyn Disk) -> Result<bool, OpenError> {
        let data = [IDENTITY, "log", "checkpoint", restore::FILE, quarantine::DIRECTORY];
        if disk.list("")?.iter().any(|name| data.contains(&name.as_str())) {
            return Ok(false);
        }
        DataDirectory::check_no_foreign_files(disk).map(|()| true)
    }
}
