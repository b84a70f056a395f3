//! The data directory: its lock, format and identity.
//!
//! ```text
//! lock            held by the running process
//! prepared        the server that an empty directory is meant for; removed once there is an identity
//! manifest        magic number, format, disk id, creation time, and whether the disk has had an identity
//! identity        cluster, server name and replica id; absent until the server joins
//! addresses       the server's name, port and peers at its last start; only a source of defaults
//! restored        present if the state came from a backup
//! secured         present if the data must not be served without authentication
//! diverged        present if the state differs from that of a majority, or the history has forked; the server then serves nothing
//! admin-token     the hash of an admin token, from `restante auth recover` until it is installed
//! log/            the write-ahead log
//! checkpoint/     the state: the catalog `state.redb`, sorted files `<number>.sst` and message segments `<number>.msg`;
//!                 also the `ballast`, `has-object-store` once the cluster has used an object store, and the cache `provider-keys`
//! quarantine/     damaged data, kept for inspection
//! setting-aside   the destination of a move to quarantine that is in progress
//! ```

mod addresses;
mod diverged;
mod object_store;
mod prepared;
mod provider_keys;
mod quarantine;
mod restore;
mod secured;

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use rand::Rng as _;
use serde::{Deserialize, Serialize};

pub use self::addresses::Addresses;
pub use self::diverged::{read_divergence, write_divergence};
pub use self::object_store::{has_object_store, set_has_object_store};
pub use self::prepared::{Intent, PREPARED_FILE, Preparation};
pub use self::provider_keys::ProviderKeys;
pub use self::restore::{RestoreGuard, RestoreInfo};
pub use self::secured::{is_secured, set_secured};
use crate::small_file::{self, FileKind, ReadError};
use restante_proto::wire::client::QuarantineInfo;
use restante_proto::wire::frame;
use restante_proto::wire::peer::BootstrapRecord;
use restante_proto::{ClusterId, Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Disk;

/// The file in a data directory that holds, in hexadecimal, the hash of an admin token for the server to install. The
/// server removes it afterwards.
pub const ADMIN_TOKEN_FILE: &str = "admin-token";
const MANIFEST: &str = "manifest";
const MANIFEST_KIND: FileKind = FileKind { magic: *b"RSTDATA\n", format: 10 };
const IDENTITY: &str = "identity";
const IDENTITY_KIND: FileKind = FileKind { magic: *b"RSTIDEN\n", format: 1 };
/// The top-level entries of a data directory. Any other entry means that the directory is not one.
const KNOWN_ENTRIES: [&str; 18] = [
    addresses::FILE,
    addresses::TEMPORARY_FILE,
    ADMIN_TOKEN_FILE,
    diverged::FILE,
    diverged::TEMPORARY_FILE,
    "lock",
    MANIFEST,
    IDENTITY,
    "manifest.new",
    "identity.new",
    "log",
    "checkpoint",
    PREPARED_FILE,
    "quarantine",
    restore::FILE,
    "restored.new",
    secured::FILE,
    secured::TEMPORARY_FILE,
];

/// An error while opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the lock.
    #[error("{directory} is in use by another process; stop that process or use a different data directory")]
    InUse {
        /// The directory's path.
        directory: String,
    },
    /// A file was written by a newer version.
    #[error(
        "{file} was written by a newer version (format {found}, this version supports {known}); upgrade \
         this server"
    )]
    NewerFormat {
        /// The file's name.
        file: String,
        /// The file's format version.
        found: u32,
        /// The newest format version supported.
        known: u32,
    },
    /// A file was written by an older version, whose data this one cannot read. Nothing was changed.
    #[error(
        "{file} was written by an older version (format {found}, this version supports {known}); use that \
         version, or a new data directory"
    )]
    OlderFormat {
        /// The file's name.
        file: String,
        /// The file's format version.
        found: u32,
        /// The supported format version.
        known: u32,
    },
    /// A file is corrupt or missing.
    #[error("{file} is damaged")]
    Damaged {
        /// The file's name.
        file: String,
    },
    /// The directory has no manifest and contains unrelated files.
    #[error(
        "{directory} is not a Restante data directory and is not empty (it contains {example}); use an \
         empty directory"
    )]
    NotADataDirectory {
        /// The directory's path.
        directory: String,
        /// One of the unrelated files.
        example: String,
    },
    /// A restore into the directory did not finish.
    #[error("{directory} contains an incomplete restore; run `restante restore` again")]
    IncompleteRestore {
        /// The directory's path.
        directory: String,
    },
    /// The destination of a restore is not empty.
    #[error("{directory} is not empty (it contains {example}); restore into an empty directory")]
    NotEmpty {
        /// The directory's path.
        directory: String,
        /// One of its entries.
        example: String,
    },
    /// An I/O operation failed.
    #[error("data directory I/O failed: {0}")]
    Io(#[from] io::Error),
}

/// The cluster and server that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The server's name.
    pub name: Name,
    /// The Raft id of this disk.
    pub replica_id: ReplicaId,
    /// The bootstrap record, if this disk took part in bootstrapping the cluster.
    pub bootstrap: Option<BootstrapRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    disk_id: u128,
    created_unix_ms: u64,
}

/// The byte that is appended to the manifest once the file `identity` is written. Release 0.3 neither writes nor reads it.
const HAS_IDENTITY: u8 = 1;

/// An open data directory, locked until it is dropped.
pub struct DataDirectory {
    disk: Arc<dyn Disk>,
    _lock: Box<dyn Any + Send + Sync>,
    manifest: Manifest,
    identity: Option<Identity>,
    restore_info: Option<RestoreInfo>,
    quarantine: Option<Quarantined>,
}

/// The most recently quarantined data.
#[derive(Debug)]
struct Quarantined {
    /// Its bootstrap record, if it has a readable one.
    bootstrap: Option<BootstrapRecord>,
}

impl fmt::Debug for DataDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataDirectory")
            .field("directory", &self.disk.describe())
            .field("disk_id", &self.disk_id())
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl DataDirectory {
    /// Locks and opens the directory, initializing it if it is empty. Finishes an interrupted quarantine. Blocks.
    ///
    /// After [`OpenError::Damaged`], use [`DataDirectory::quarantine_and_open`].
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        let lock = Self::lock(&*disk)?;
        quarantine::finish(&*disk)?;
        Self::load(disk, lock)
    }

    /// Like [`Self::open`], for offline recovery. Replaces a damaged or missing manifest, which recovery does not need.
    /// Blocks.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open_for_recovery(disk: Arc<dyn Disk>) -> Result<Self, OpenError> {
        match Self::open(disk.clone()) {
            Err(OpenError::Damaged { file }) if file == MANIFEST => {
                Self::write_new_manifest(&*disk)?;
                Self::open(disk)
            }
            opened => opened,
        }
    }

    /// Locks the directory, quarantines its contents without reading them, and opens it empty. Blocks.
    ///
    /// # Errors
    /// [`OpenError::InUse`], [`OpenError::NotADataDirectory`] or an I/O error.
    pub fn quarantine_and_open(disk: Arc<dyn Disk>, reason: &str) -> Result<Self, OpenError> {
        let lock = Self::lock(&*disk)?;
        quarantine::finish(&*disk)?;
        Self::check_no_foreign_files(&*disk)?;
        quarantine::move_all(&*disk, runtime::unix_millis(), reason)?;
        Self::load(disk, lock)
    }

    /// Re-verifies the manifest and identity of a directory that is in use. Blocks.
    ///
    /// # Errors
    /// [`OpenError::Damaged`] if either file is corrupt or missing, or an I/O error.
    pub fn check(disk: &dyn Disk) -> Result<(), OpenError> {
        for (file, kind) in [(MANIFEST, MANIFEST_KIND), (IDENTITY, IDENTITY_KIND)] {
            match small_file::read(disk, file, kind) {
                Ok(Some(_)) => {}
                Ok(None) | Err(ReadError::Damaged | ReadError::NewerFormat(_) | ReadError::OlderFormat(_)) => {
                    return Err(OpenError::Damaged { file: file.to_owned() });
                }
                Err(ReadError::Io(error)) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads the identity without locking the directory. Returns `None` if there is none or it is unreadable. Blocks.
    pub fn peek_identity(disk: &dyn Disk) -> Option<Identity> {
        postcard::from_bytes(&small_file::read(disk, IDENTITY, IDENTITY_KIND).ok()??).ok()
    }

    /// Returns whether the directory holds data of a cluster, even if that is damaged or quarantined. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn has_cluster_data(disk: &dyn Disk) -> io::Result<bool> {
        Ok(disk.list("")?.iter().any(|name| name == IDENTITY) || quarantine::latest(disk)?.is_some())
    }

    /// Lists the quarantined data, oldest first. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn list_quarantined(disk: &dyn Disk) -> io::Result<Vec<QuarantineInfo>> {
        quarantine::list(disk)
    }

    /// Returns whether a crash interrupted a quarantine. The next [`DataDirectory::open`] finishes it. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn is_quarantine_incomplete(disk: &dyn Disk) -> io::Result<bool> {
        quarantine::is_unfinished(disk)
    }

    pub(super) fn lock(disk: &dyn Disk) -> Result<Box<dyn Any + Send + Sync>, OpenError> {
        disk.lock().map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => OpenError::InUse { directory: disk.describe() },
            _ => error.into(),
        })
    }

    /// Rejects another program's directory, which must be neither used nor quarantined.
    fn check_no_foreign_files(disk: &dyn Disk) -> Result<(), OpenError> {
        let foreign =
            |name: &String| !KNOWN_ENTRIES.contains(&name.as_str()) && !quarantine::IGNORED.contains(&name.as_str());
        match disk.list("")?.into_iter().find(foreign) {
            None => Ok(()),
            Some(example) => Err(OpenError::NotADataDirectory { directory: disk.describe(), example }),
        }
    }

    fn load(disk: Arc<dyn Disk>, lock: Box<dyn Any + Send + Sync>) -> Result<Self, OpenError> {
        let failed = |file: &str, kind: FileKind| {
            let file = file.to_owned();
            move |problem| match problem {
                ReadError::Io(error) => OpenError::Io(error),
                ReadError::Damaged => OpenError::Damaged { file },
                ReadError::NewerFormat(found) => OpenError::NewerFormat { file, found, known: kind.format },
                ReadError::OlderFormat(found) => OpenError::OlderFormat { file, found, known: kind.format },
            }
        };
        let restore_info = match restore::read(&*disk).map_err(failed(restore::FILE, restore::KIND))? {
            None => None,
            Some(Some(restore_info)) => Some(restore_info),
            Some(None) => return Err(OpenError::IncompleteRestore { directory: disk.describe() }),
        };
        let manifest = small_file::read(&*disk, MANIFEST, MANIFEST_KIND).map_err(failed(MANIFEST, MANIFEST_KIND))?;
        let (manifest, had_identity) = match manifest {
            Some(bytes) => postcard::take_from_bytes::<Manifest>(&bytes)
                .map(|(manifest, rest)| (manifest, rest.first() == Some(&HAS_IDENTITY)))
                .map_err(|_| OpenError::Damaged { file: MANIFEST.to_owned() })?,
            None => {
                Self::check_no_foreign_files(&*disk)?;
                // The manifest is written first, so data without it means that it was lost.
                let rest = disk.list("")?;
                if [IDENTITY, "log", "checkpoint"].iter().any(|known| rest.iter().any(|name| name == known)) {
                    return Err(OpenError::Damaged { file: MANIFEST.to_owned() });
                }
                (Self::write_new_manifest(&*disk)?, false)
            }
        };
        let identity = small_file::read(&*disk, IDENTITY, IDENTITY_KIND).map_err(failed(IDENTITY, IDENTITY_KIND))?;
        let identity = match identity {
            Some(bytes) => {
                Some(postcard::from_bytes(&bytes).map_err(|_| OpenError::Damaged { file: IDENTITY.to_owned() })?)
            }
            // With its old id, the disk would get its old replica id back, without the votes and entries of that replica.
            None if had_identity => return Err(OpenError::Damaged { file: IDENTITY.to_owned() }),
            // Only a server with an identity or a restore creates a checkpoint. The identity was lost, and the disk
            // must not pass as new.
            None if restore_info.is_none() && disk.list("")?.iter().any(|name| name == "checkpoint") => {
                return Err(OpenError::Damaged { file: IDENTITY.to_owned() });
            }
            None => None,
        };
        // A crash may have left the mark, or it was copied here again along with the configuration.
        if identity.is_some() {
            Self::remove_preparation(&*disk);
        }
        // The previous process may have crashed between a rename and its sync.
        disk.sync_directory("")?;
        // Release 0.3 or a crash has left the identity unrecorded. Errors are ignored, so that a server starts on a full disk.
        if identity.is_some() && !had_identity {
            let _ = Self::record_identity(&*disk, &manifest);
        }
        let quarantine = Self::read_quarantined(&*disk)?;
        Ok(Self { disk, _lock: lock, manifest, identity, restore_info, quarantine })
    }

    pub(super) fn write_new_manifest(disk: &dyn Disk) -> io::Result<Manifest> {
        let mut rng = runtime::rng();
        let disk_id = u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64());
        let manifest = Manifest { disk_id, created_unix_ms: runtime::unix_millis() };
        small_file::write(disk, "", MANIFEST, MANIFEST_KIND, &frame::encode(&manifest))?;
        Ok(manifest)
    }

    /// Records in the manifest that the disk has an identity, which must already be durable.
    fn record_identity(disk: &dyn Disk, manifest: &Manifest) -> io::Result<()> {
        small_file::write(disk, "", MANIFEST, MANIFEST_KIND, &frame::encode(&(manifest, HAS_IDENTITY)))
    }

    /// Returns the random id assigned when the directory was created or last quarantined.
    pub fn disk_id(&self) -> u128 {
        self.manifest.disk_id
    }

    /// Returns the identity, once the server has joined a cluster.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns details of the backup, if the directory was restored from one.
    pub fn restore_info(&self) -> Option<&RestoreInfo> {
        self.restore_info.as_ref()
    }

    /// Durably stores the identity. Blocks.
    ///
    /// # Errors
    /// After an I/O error the next startup may find the old or the new identity.
    pub fn set_identity(&mut self, identity: Identity) -> io::Result<()> {
        small_file::write(&*self.disk, "", IDENTITY, IDENTITY_KIND, &frame::encode(&identity))?;
        self.identity = Some(identity);
        Self::record_identity(&*self.disk, &self.manifest)?;
        Self::remove_preparation(&*self.disk);
        Ok(())
    }

    /// Ignores errors, because the mark means nothing beside an identity, and the next start tries again.
    fn remove_preparation(disk: &dyn Disk) {
        if disk.list("").is_ok_and(|names| names.iter().any(|name| name == PREPARED_FILE)) {
            let _ = Preparation::remove(disk);
        }
    }

    /// Assigns a new disk id to a directory that belongs to no cluster, so that it is not mistaken for a retired disk.
    /// Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn renew_disk_id(&mut self) -> io::Result<()> {
        self.manifest = Self::write_new_manifest(&*self.disk)?;
        Ok(())
    }

    /// Returns whether quarantined data here may have belonged to a cluster. If so, the server must not bootstrap a new
    /// one, even without an identity.
    pub fn has_quarantined_data(&self) -> bool {
        self.quarantine.is_some()
    }

    /// Returns the bootstrap record of the latest quarantined data, if it is readable. Unless another server accepted
    /// that record, the cluster never formed.
    pub fn quarantined_bootstrap(&self) -> Option<&BootstrapRecord> {
        self.quarantine.as_ref()?.bootstrap.as_ref()
    }

    fn read_quarantined(disk: &dyn Disk) -> io::Result<Option<Quarantined>> {
        let Some(path) = quarantine::latest(disk)? else { return Ok(None) };
        // Treat an unreadable identity as absent.
        let identity = small_file::read(disk, &format!("{path}/{IDENTITY}"), IDENTITY_KIND).ok().flatten();
        let identity = identity.and_then(|bytes| postcard::from_bytes::<Identity>(&bytes).ok());
        Ok(Some(Quarantined { bootstrap: identity.and_then(|identity| identity.bootstrap) }))
    }

    /// Moves all data to quarantine, records `reason`, and leaves an empty directory with a new disk id. Nothing is
    /// deleted. The WAL and checkpoint must be closed. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error. The next [`DataDirectory::open`] finishes the move.
    pub fn quarantine(&mut self, reason: &str) -> io::Result<()> {
        quarantine::move_all(&*self.disk, runtime::unix_millis(), reason)?;
        self.identity = None;
        self.restore_info = None;
        self.quarantine = Self::read_quarantined(&*self.disk)?;
        self.manifest = Self::write_new_manifest(&*self.disk)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
