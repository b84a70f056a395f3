//! The data directory and its health.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::RequestId;
use restante_runtime::{self as runtime, Disk, Instant};
use restante_storage::DataDirectory;

/// Entries that were rejected are sent again within this time, if they are still wanted.
const RESEND_TIME_MAX: Duration = Duration::from_secs(2);

/// The data directory, with the condition of its disk as recorded by the tasks that observe it.
pub(crate) struct LocalDisk {
    pub files: Arc<dyn Disk>,
    /// The id of the data directory.
    pub id: RequestId,
    /// Whether the directory holds quarantined data.
    pub has_quarantine: bool,
    /// The size of the last entries that did not fit, and when they were rejected.
    rejected: Mutex<Option<(u64, Instant)>>,
    damage: Mutex<Option<String>>,
    is_low: AtomicBool,
}

impl LocalDisk {
    pub fn new(files: Arc<dyn Disk>, directory: &DataDirectory) -> Self {
        Self {
            files,
            id: directory.disk_id(),
            has_quarantine: directory.has_quarantined_data(),
            rejected: Mutex::default(),
            damage: Mutex::default(),
            is_low: AtomicBool::new(false),
        }
    }

    /// Whether the free space is close to the reserve, or below it.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    pub fn set_low(&self, is_low: bool) {
        self.is_low.store(is_low, Ordering::Relaxed);
    }

    pub fn record_rejection(&self, bytes: u64) {
        *self.rejected.lock() = Some((bytes, runtime::now()));
    }

    /// The size of the entries that are waiting for space, or 0.
    pub fn rejected_bytes(&self) -> u64 {
        self.rejected.lock().filter(|(_, at)| runtime::now() <= *at + RESEND_TIME_MAX).map_or(0, |(bytes, _)| bytes)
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
