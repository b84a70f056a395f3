//! A leader's check of its own progress.

use std::time::Duration;

/// The state of a leader's log at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ProgressSample {
    pub term: u64,
    /// The index of the last applied entry.
    pub applied: Option<u64>,
    /// The sum of the voters' last replicated indexes. It grows while a voter that the quorum needs catches up.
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
}

impl ProgressMonitor {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, seen: ProgressSample::default(), waited: Duration::ZERO }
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
}
