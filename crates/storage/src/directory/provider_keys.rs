//! The last key set of an identity provider, so that a server that restarts during the provider's outage still accepts its JWTs.
//!
//! The file is only a cache, so losing it is not damage. It is in the checkpoint's directory, because earlier releases ignore unknown
//! files there.

use std::io;

use serde::{Deserialize, Serialize};

use crate::small_file::{self, FileKind};
use restante_proto::wire::frame;
use restante_runtime::Disk;

const DIRECTORY: &str = "checkpoint";
const FILE: &str = "checkpoint/provider-keys";
const KIND: FileKind = FileKind { magic: *b"RSTJWKS\n", format: 1 };

/// A JSON Web Key Set, with where and when it was fetched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderKeys {
    /// The SHA-256 hash of the URL, which may hold a secret.
    pub url_hash: [u8; 32],
    /// When the provider sent it, in milliseconds since 1970.
    pub fetched_unix_ms: u64,
    /// What the provider sent.
    pub json: Vec<u8>,
}

impl ProviderKeys {
    /// Returns `None` if the file is missing or unreadable. Blocks.
    pub fn read(disk: &dyn Disk) -> Option<Self> {
        postcard::from_bytes(&small_file::read(disk, FILE, KIND).ok()??).ok()
    }

    /// Durably replaces the file. The caller must hold the directory's lock. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error. The previous file is then removed if possible, because it may have a key that was withdrawn.
    pub fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        small_file::write(disk, DIRECTORY, FILE, KIND, &frame::encode(self)).inspect_err(|_| drop(disk.remove(FILE)))
    }
}
