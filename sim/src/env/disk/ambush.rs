//! Power cuts triggered by a coverage probe, to interrupt rarely executed code.

use std::cell::RefCell;

use super::Drive;

thread_local! {
    /// The drive that loses power at the next probe, and the number of mutating operations to allow first.
    static ARMED: RefCell<Option<(Drive, u32)>> = const { RefCell::new(None) };
}

impl Drive {
    /// Calls `f`. Once it hits a coverage probe, the power fails during the mutating operation that follows
    /// `operations` more.
    pub fn with_power_cut_at_probe<R>(&self, operations: u32, f: impl FnOnce() -> R) -> R {
        ARMED.set(Some((self.clone(), operations)));
        let value = f();
        ARMED.take();
        value
    }
}

/// Schedules the armed power cut, if any. Called for every coverage probe.
pub(crate) fn on_probe() {
    if let Some((drive, operations)) = ARMED.take() {
        drive.schedule_power_cut(operations);
    }
}
