//! The interface through which the runner has a run checked.

use std::time::Duration;

use super::{Recovery, Restored};
use crate::guarantee::Violation;
use crate::history::{Entry, History};
use crate::observed::Observed;
use crate::plan::Fault;
use crate::verdict::Verdict;

/// What the runner knows about the circumstances of an event.
#[derive(Debug, Clone, Copy)]
pub struct EventContext {
    /// The simulated time at the end of the step.
    pub now: Duration,
    /// Whether the run is in the part of an idle period in which the cluster must be stable.
    pub is_idle: bool,
    /// Whether the run is idle, and the cluster has been [quiet](crate::history::Activity) for a round trip.
    pub is_quiet: bool,
    /// Whether the host has a disk that no fault has ever damaged.
    pub has_undamaged_disk: bool,
    /// Whether the host's process has received an injected I/O error.
    pub has_disk_errors: bool,
}

/// A wait that has exceeded the liveness bound.
#[derive(Debug, Clone)]
pub struct Overdue {
    /// Describes the wait. Its time is that at which the bound was exceeded.
    pub violation: Violation,
    /// Whether the client still waits at the end of the history.
    pub is_open: bool,
}

/// The waits of a run that were longer than expected, each list in the order in which they became so.
#[derive(Debug, Clone, Default)]
pub struct LongWaits {
    /// Those that exceeded the latency budget of a fault, which fails the run.
    pub over_budget: Vec<Violation>,
    /// Those that exceeded the liveness bound. They fail the run only if they never end.
    pub overdue: Vec<Overdue>,
}

/// Checks one run, step by step and at its end.
///
/// After each step the runner calls [`expect_recovery`](Self::expect_recovery) and
/// [`note_requests`](Self::note_requests) before it passes on that step's events, since some of those may be later than
/// the disk copy or the request. Every `Err` fails the run and describes what is wrong.
/// The default methods accept everything.
#[expect(unused_variables, reason = "the names document the parameters of the default methods")]
pub trait Oracle {
    /// Sees the journal entries of the last step, to record what was already applied when a request started.
    fn note_requests(&mut self, entries: &[Entry]) {}

    /// Records that `fault`, with `leader` resolved, began or ended at `now`.
    fn note_fault(&mut self, fault: &Fault, is_active: bool, now: Duration) {}

    /// Checks an event that a host reported.
    ///
    /// # Errors
    /// The verdict with which the run ends.
    fn check_event(&mut self, observed: &Observed, context: EventContext) -> Result<(), Verdict> {
        Ok(())
    }

    /// Checks the state restored from the backup that answered `request`.
    ///
    /// # Errors
    /// The backup is stale or differs from the servers' state.
    fn check_backup(&mut self, request: u64, restored: &Restored) -> Result<(), String> {
        Ok(())
    }

    /// Checks a state that was restored from the continuous backup.
    ///
    /// # Errors
    /// It differs from the servers' state at its index.
    fn check_restored_point(&mut self, restored: &Restored) -> Result<(), String> {
        Ok(())
    }

    /// Records what a copy of `server`'s disk, made in the last step, must recover. A server that is `at_startup` has
    /// reported nothing yet. Returns false if the copy cannot be checked.
    fn expect_recovery(&mut self, server: &str, at_startup: bool) -> bool {
        false
    }

    /// Checks one recovery from the disk copy last announced with [`expect_recovery`](Self::expect_recovery).
    ///
    /// # Errors
    /// Recovery lost or changed durable data.
    fn check_recovery(&mut self, server: &str, recovered: &Recovery) -> Result<(), String> {
        Ok(())
    }

    /// Records that a `put-back` fault reverted the disk of `server`, which therefore forgets what it had synced.
    fn note_disk_reverted(&mut self, server: &str) {}

    /// Whether the log entry with this index and term is committed.
    fn is_committed(&self, index: u64, term: u64) -> bool {
        false
    }

    /// Checks, after all clients have left, that `servers` hold nothing for them.
    ///
    /// # Errors
    /// What is still held.
    fn check_released(&self, servers: &[&str]) -> Result<(), String> {
        Ok(())
    }

    /// Returns the safety violations in the history of the whole run.
    fn check_safety(&self, history: &History) -> Vec<Violation> {
        Vec::new()
    }

    /// Returns the waits in the history that were longer than expected.
    fn long_waits(&self, history: &History) -> LongWaits {
        LongWaits::default()
    }
}
