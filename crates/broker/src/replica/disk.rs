//! The data directory and its health.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use restante_proto::RequestId;
use restante_runtime::Disk;
use restante_storage::DataDirectory;

/// The data directory, with the condition of its disk as recorded by the tasks that observe it.
pub(crate) struct LocalDisk {
    pub files: Arc<dyn Disk>,
    /// The id of the data directory.
    pub id: RequestId,
    /// Whether the directory holds quarantined data.
    pub has_quarantine: bool,
    /// The size of the leader's last append if that did not fit, otherwise 0.
    pub rejected_bytes: AtomicU64,
    damage: Mutex<Option<String>>,
}

impl LocalDisk {
    pub fn new(files: Arc<dyn Disk>, directory: &DataDirectory) -> Self {
        Self {
            files,
            id: directory.disk_id(),
            has_quarantine: directory.has_quarantined_data(),
            rejected_bytes: AtomicU64::default(),
            damage: Mutex::default(),
        }
    }

    /// Detected damage that is waiting to be quarantined.
    pub fn damage(&self) -> Option<String> {
        self.damage.lock().clone()
    }

    /// Records damage. Returns `false` if damage was already recorded.
    pub fn set_damage(&self, reason: &str) -> bool {
        let mut damage = self.damage.lock();
        let is_first = damage.is_none();
        damage.get_or_insert_with(|| reason.to_owned());
        is_first
    }
}
