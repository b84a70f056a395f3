//! Notices that this process has not run for a while, for example because its virtual machine was suspended.

use std::time::Duration;

use restante_runtime::Instant;

/// A timer that is this late indicates a freeze. It is the shortest Keep Alive of an MQTT client.
const FREEZE_MIN: Duration = Duration::from_secs(1);
/// How long after a freeze the server may still find connections that their clients gave up during it.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

/// Compares the ticks of a periodic task with when they were due.
#[derive(Debug, Default)]
pub(crate) struct FreezeDetector {
    /// `None` while the task works, because it may then be waiting for the disk.
    due: Option<Instant>,
    resumed_at: Option<Instant>,
}

impl FreezeDetector {
    pub fn on_sleep(&mut self, until: Instant) {
        self.due = Some(until);
    }

    pub fn on_wake(&mut self, now: Instant) {
        if self.is_late(now) {
            self.resumed_at = Some(now);
        }
        self.due = None;
    }

    /// Whether a freeze has just ended. The periodic task need not have run since.
    pub fn was_frozen(&self, now: Instant) -> bool {
        self.is_late(now) || self.resumed_at.is_some_and(|at| now < at + RECOVERY_TIME)
    }

    fn is_late(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| now >= due + FREEZE_MIN)
    }
}
