//! A backup file held by a simulated client.

use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

/// The bytes of a backup file. `Debug` prints only the length and hash.
#[derive(Clone, PartialEq, Eq)]
pub struct Backup(Arc<Vec<u8>>);

impl Backup {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self(Arc::new(bytes))
    }

    /// The file's contents.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a backup of {} bytes, {:016x}", self.0.len(), xxh3_64(&self.0))
    }
}
