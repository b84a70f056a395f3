//! What a queue counts for each task.

use serde::{Deserialize, Serialize};

use crate::types::{Name, Time};

/// The upper bounds of the buckets of [`Durations`], in milliseconds. A last bucket has the longer ones.
pub const DURATION_BOUNDS_MS: [u64; 11] = [10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 120_000, 600_000, 3_600_000];
/// The length of a period of [`TaskStats::recent`], in milliseconds.
pub const RECENT_PERIOD_MS: u64 = 5 * 60 * 1000;

/// A histogram of durations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durations {
    /// The number in each bucket of [`DURATION_BOUNDS_MS`]. They are not cumulative.
    pub buckets: [u64; DURATION_BOUNDS_MS.len() + 1],
    /// Their sum, in milliseconds.
    pub sum_ms: u64,
}

impl Durations {
    /// Adds `count` durations of `millis` milliseconds.
    pub fn add(&mut self, millis: u64, count: u64) {
        let bucket = &mut self.buckets[DURATION_BOUNDS_MS.partition_point(|bound| *bound < millis)];
        *bucket = bucket.saturating_add(count);
        self.sum_ms = self.sum_ms.saturating_add(millis.saturating_mul(count));
    }

    /// Number of durations.
    pub fn count(&self) -> u64 {
        self.buckets.into_iter().fold(0, u64::saturating_add)
    }

    /// Their mean in milliseconds, if there are any.
    pub fn mean_ms(&self) -> Option<u64> {
        self.sum_ms.checked_div(self.count())
    }
}

/// How a number of attempts have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptCounts {
    /// By an ack.
    pub acked: u64,
    /// By a nack that counts an attempt, the death of the worker, or the end of the lease.
    pub failed: u64,
}

/// The statistics of one task in one queue, since its first attempt there. Every server has the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStats {
    /// The task. `None` stands for all tasks after the first [`crate::limits::TASKS_PER_QUEUE_MAX`].
    pub task: Option<Name>,
    /// All of its attempts.
    pub attempts: AttemptCounts,
    /// Number of its jobs that were dead-lettered.
    pub dead_lettered: u64,
    /// The times from entering the queue to the first attempt.
    pub waiting: Durations,
    /// The times from the lease of an attempt to its end.
    pub running: Durations,
    /// The attempts in the previous period of [`RECENT_PERIOD_MS`], and in the current one.
    pub recent: [AttemptCounts; 2],
    /// The number of the current period.
    pub period: u64,
}

impl TaskStats {
    /// Moves [`Self::recent`] on to the period of `now`.
    pub fn advance(&mut self, now: Time) {
        let period = self.period.max(now.0 / RECENT_PERIOD_MS);
        for _ in 0..(period - self.period).min(2) {
            self.recent = [self.recent[1], AttemptCounts::default()];
        }
        self.period = period;
    }
}
