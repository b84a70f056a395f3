//! What a server remembers of its command line, so that a restart needs less of it.

use std::io;

use serde::{Deserialize, Serialize};

use crate::small_file::{self, FileKind};
use restante_proto::wire::frame;
use restante_proto::{Name, ServerAddress};
use restante_runtime::Disk;

pub(super) const FILE: &str = "addresses";
pub(super) const TEMPORARY_FILE: &str = "addresses.new";
const KIND: FileKind = FileKind { magic: *b"RSTADDR\n", format: 1 };

/// Where a server and its peers were last known to be.
///
/// It supplies defaults and decides nothing else, so losing it is not damage. A quarantine leaves it in place, because
/// the server needs it to rejoin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The server's name.
    pub name: Name,
    /// Its listen address, as `host:port`.
    pub listen: String,
    /// Whether that address requires TLS.
    pub uses_tls: bool,
    /// The cluster's servers, including this one.
    pub cluster: Vec<ServerAddress>,
}

impl Addresses {
    /// Reads the file without locking the directory. Returns `None` if it is missing or unreadable. Blocks.
    pub fn read(disk: &dyn Disk) -> Option<Self> {
        postcard::from_bytes(&small_file::read(disk, FILE, KIND).ok()??).ok()
    }

    /// Durably replaces the file. The caller must hold the directory's lock. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        small_file::write(disk, "", FILE, KIND, &frame::encode(self))
    }
}
