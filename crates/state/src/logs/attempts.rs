//! Records the attempts of jobs, and counts them by task.

use std::io;

use restante_proto::Name;
use restante_proto::job::search::Attempt;
use restante_proto::job::statistics::TaskStats;
use restante_proto::limits::{ATTEMPTS_KEPT_MAX, SHORT_ERROR_BYTES, TASKS_PER_QUEUE_MAX};

use super::work::Logs;
use crate::index::deadline::Deadline;
use crate::index::jobs::task_key;
use crate::index::log::{Located, LogId};
use crate::index::store::inconsistent;
use crate::index::summaries::JobSummary;

impl Logs<'_> {
    /// The attempt whose lease is ending.
    pub(super) fn ending_attempt(&self, error: Option<&str>) -> Attempt {
        Attempt {
            worker: self.ending_lease.worker.clone(),
            started_at: Deadline::elapsed(self.ending_lease.granted_at).to_utc(self.catalog.stamp()),
            ended_at: Some(self.catalog.utc),
            error: error.map(|error| error[..error.floor_char_boundary(SHORT_ERROR_BYTES)].to_owned()),
        }
    }

    /// Records that the attempt of the job at `offset` has failed. Without room for it, it is only counted.
    pub(super) fn record_failure(&mut self, key: u32, offset: u64, error: &str) -> io::Result<()> {
        let found = self.message_at(key, offset)?;
        let attempt = self.ending_attempt(Some(error));
        let summaries = self.index.summaries_of(&found)?;
        self.count_attempts(key, &found, &summaries, false)?;
        if self.catalog.admits_more(key, attempt.bytes()) {
            self.change_annotation(key, offset, |annotation| {
                annotation.failures.push(attempt);
                annotation.failures.drain(..annotation.failures.len().saturating_sub(ATTEMPTS_KEPT_MAX));
            })?;
        }
        Ok(())
    }

    /// Counts the attempts whose lease is ending, for those of the jobs that have a task.
    pub(super) fn count_attempts(
        &mut self,
        key: u32,
        jobs: &Located,
        summaries: &[JobSummary],
        is_acked: bool,
    ) -> io::Result<()> {
        if summaries.is_empty() {
            return Ok(());
        }
        let now = self.catalog.time;
        let granted_at = self.ending_lease.granted_at;
        let entered_at = self.catalog.destinations.get(key).entered_at(self.index, jobs)?;
        for (offset, summary) in jobs.offsets().zip(summaries) {
            let Some(task) = &summary.task else { continue };
            let history = self.catalog.destinations.get(key).history(self.index, offset)?;
            let stats = self.task_stats(key, task)?;
            if history.is_none_or(|history| history.attempts == 0 && history.last_error.is_none()) {
                stats.waiting.add(granted_at.0.saturating_sub(entered_at.0), 1);
            }
            stats.running.add(now.0.saturating_sub(granted_at.0), 1);
            stats.advance(now);
            for counts in [&mut stats.attempts, &mut stats.recent[1]] {
                let count = if is_acked { &mut counts.acked } else { &mut counts.failed };
                *count = count.saturating_add(1);
            }
        }
        Ok(())
    }

    /// The statistics that count `task` in the queue at `key`, which are added if they are missing.
    pub(super) fn task_stats(&mut self, key: u32, task: &Name) -> io::Result<&mut TaskStats> {
        let log = self.catalog.destinations.get(key).log_id();
        let mut row = task_key(log, Some(task));
        if self.index.jobs.tasks.get_mut(row)?.is_none() {
            let count = &mut self.catalog.queue_mut(key)?.jobs.tasks;
            let task = (*count < TASKS_PER_QUEUE_MAX).then(|| task.clone());
            row = task_key(log, task.as_deref());
            if self.index.jobs.tasks.get_mut(row)?.is_none() {
                *count = count.saturating_add(1);
                self.index.jobs.tasks.insert(row, TaskStats { task, ..TaskStats::default() });
            }
        }
        self.index.jobs.tasks.get_mut(row)?.ok_or_else(|| inconsistent("the statistics of a task are missing"))
    }

    /// Removes the statistics of a queue that is being deleted.
    pub(crate) fn remove_task_stats(&mut self, LogId(log): LogId) -> io::Result<()> {
        while let Some((row, _)) = self.index.jobs.tasks.first_in([log, 0], [log, u64::MAX])? {
            self.index.jobs.tasks.remove(row)?;
        }
        Ok(())
    }
}
