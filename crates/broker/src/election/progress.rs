//! A leader's check of its own progress.

use std::time::Duration;

/// The state of a leader's log at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProgressSample {
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: Option<u64>,
    /// The sum of the voters' last replicated indexes, each capped at [`ProgressMonitor::target`]. It grows while a voter
    /// that the quorum needs catches up.
    pub replicated: u64,
    /// Entries are not yet applied, or a quorum has not answered recently.
    pub is_waiting: bool,
    /// A local write or a large transfer is in progress. Each has its own timeout.
    pub is_busy: bool,
}

/// Detects a leader that makes no progress while work waits, whatever the cause.
#[derive(Debug)]
pub(super) struct ProgressMonitor {
    timeout: Duration,
    seen: ProgressSample,
    waited: Duration,
    target: Option<u64>,
}

impl ProgressMonitor {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, seen: ProgressSample::default(), waited: Duration::ZERO, target: None }
    }

    /// Returns the index up to which replication counts as progress: the end of the log when the wait began. The leader
    /// and a minority can go on storing later entries although none commits. Call this before [`Self::is_stalled`].
    pub fn target(&mut self, term: u64, applied: Option<u64>, last_index: Option<u64>) -> Option<u64> {
        if term != self.seen.term || applied != self.seen.applied || self.target <= applied {
            self.target = last_index;
        }
        self.target
    }

    /// Returns whether the leader is stalled. `elapsed` is the time since the previous call.
    pub fn is_stalled(&mut self, sample: ProgressSample, elapsed: Duration) -> bool {
        let seen = std::mem::replace(&mut self.seen, sample);
        let has_advanced =
            sample.term != seen.term || sample.applied > seen.applied || sample.replicated > seen.replicated;
        if has_advanced || !sample.is_waiting {
            self.waited = Duration::ZERO;
        } else if !sample.is_busy {
            self.waited += elapsed;
        }
        self.waited >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const WAITING: ProgressSample =
        ProgressSample { term: 1, applied: Some(7), replicated: 21, is_waiting: true, is_busy: false };

    fn stalled_ticks(sample: impl Fn(u64) -> ProgressSample) -> Vec<u64> {
        let mut monitor = ProgressMonitor::new(TICK * 3);
        (0..10).filter(|tick| monitor.is_stalled(sample(*tick), TICK)).collect()
    }

    #[test]
    fn leader_is_stalled_while_waiting_work_makes_no_progress() {
        assert_eq!(stalled_ticks(|tick| ProgressSample { applied: Some(tick / 6), ..WAITING }), [3, 4, 5, 9]);
    }

    #[test]
    fn idle_or_slow_leader_is_not_stalled() {
        let none: [u64; 0] = [];
        assert_eq!(stalled_ticks(|_| ProgressSample { is_waiting: false, ..WAITING }), none);
        assert_eq!(stalled_ticks(|_| ProgressSample { is_busy: true, ..WAITING }), none);
        assert_eq!(stalled_ticks(|tick| ProgressSample { replicated: tick / 2, ..WAITING }), none);
    }

    #[test]
    fn entries_appended_during_the_wait_do_not_move_the_target() {
        let mut monitor = ProgressMonitor::new(Duration::from_secs(3));
        let mut target = |term, applied, last_index| {
            let target = monitor.target(term, Some(applied), Some(last_index));
            monitor.is_stalled(
                ProgressSample { term, applied: Some(applied), ..ProgressSample::default() },
                Duration::ZERO,
            );
            target
        };
        assert_eq!(target(1, 5, 5), Some(5));
        assert_eq!(target(1, 5, 7), Some(7), "the wait begins");
        assert_eq!(target(1, 5, 8), Some(7));
        assert_eq!(target(1, 6, 8), Some(8), "an entry was applied");
        assert_eq!(target(2, 6, 9), Some(9), "a new term");
    }
}
