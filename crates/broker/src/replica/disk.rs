//! The data directory and its health.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::RequestId;
use restante_runtime::{Disk, Instant};
use restante_storage::DataDirectory;

/// A rejected append counts as current for this long. The leader retries within it.
const APPEND_REJECTED_WINDOW: Duration = Duration::from_secs(2);

/// The data directory, with the condition of its disk as recorded by the tasks that observe it.
pub(crate) struct LocalDisk {
    pub files: Arc<dyn Disk>,
    /// The id of the data directory.
    pub id: RequestId,
    /// Whether the directory holds quarantined data.
    pub has_quarantine: bool,
    stalled: AtomicBool,
    append_rejected_at: Mutex<Option<Instant>>,
    damage: Mutex<Option<String>>,
}

impl LocalDisk {
    pub fn new(files: Arc<dyn Disk>, directory: &DataDirectory) -> Self {
        Self {
            files,
            id: directory.disk_id(),
            has_quarantine: directory.has_quarantined_data(),
            stalled: AtomicBool::new(false),
            append_rejected_at: Mutex::default(),
            damage: Mutex::default(),
        }
    }

    pub fn stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    pub fn set_stalled(&self, stalled: bool) {
        self.stalled.store(stalled, Ordering::Relaxed);
    }

    /// Whether the leader's entries were recently rejected for lack of space, and no append has succeeded since.
    pub fn has_rejected_append(&self) -> bool {
        let rejected_at = *self.append_rejected_at.lock();
        rejected_at.is_some_and(|at| restante_runtime::now().saturating_duration_since(at) <= APPEND_REJECTED_WINDOW)
    }

    /// Records a rejected append, or a successful one with `None`.
    pub fn set_append_rejected_at(&self, at: Option<Instant>) {
        *self.append_rejected_at.lock() = at;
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

/// Measures how long the WAL has had pending writes without making progress.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    /// The count of written batches at the last observation, and its time.
    seen: Option<(u64, Instant)>,
    waited: Duration,
}

impl StallDetector {
    /// Takes a sample of the WAL's progress and returns how long the disk has been stalled. One sample adds at most
    /// twice `interval`, so that a paused process does not blame its disk.
    pub fn observe(&mut self, (batches, has_pending): (u64, bool), now: Instant, interval: Duration) -> Duration {
        let before = self.seen.replace((batches, now));
        self.waited = match before {
            Some((seen, at)) if has_pending && seen == batches => {
                self.waited + now.saturating_duration_since(at).min(interval * 2)
            }
            _ => Duration::ZERO,
        };
        self.waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_time_grows_only_while_writes_are_pending() {
        const INTERVAL: Duration = Duration::from_millis(10);
        let start = restante_runtime::now();
        let at = |rounds: u32| start + INTERVAL * rounds;
        let mut watch = StallDetector::default();
        assert_eq!(watch.observe((5, true), at(0), INTERVAL), Duration::ZERO);
        assert_eq!(watch.observe((5, true), at(1), INTERVAL), INTERVAL);
        assert_eq!(watch.observe((5, true), at(2), INTERVAL), INTERVAL * 2);
        assert_eq!(watch.observe((6, true), at(3), INTERVAL), Duration::ZERO, "the disk made progress");
        assert_eq!(watch.observe((6, true), at(4), INTERVAL), INTERVAL);
        assert_eq!(watch.observe((6, false), at(5), INTERVAL), Duration::ZERO, "no writes are pending");
        assert_eq!(watch.observe((6, true), at(6), INTERVAL), INTERVAL, "overestimates by less than one interval");
        assert_eq!(watch.observe((6, true), at(600), INTERVAL), INTERVAL * 3, "a process pause is not a disk stall");
    }
}
