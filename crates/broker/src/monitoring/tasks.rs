//! The Prometheus series of tasks. At most [`METRIC_LABELS_MAX`] have them: those with the most failures, then the busiest.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use restante_proto::job::statistics::{AttemptCounts, TaskStats};
use restante_proto::limits::METRIC_LABELS_MAX;

use crate::metrics::page::{Labels, MetricsPage, each, each_by};

/// The orders of magnitude of a task's failed and acked attempts, which rarely change. Smaller ranks are preferred.
type Rank = Reverse<[Option<u32>; 2]>;

/// The tasks that get series.
#[derive(Debug, Default)]
pub(super) struct TaskSeries(BTreeMap<(Rank, Labels), TaskStats>);

impl TaskSeries {
    /// Considers a task of the queue with the labels `queue`.
    pub fn add(&mut self, queue: &Labels, stats: TaskStats) {
        let AttemptCounts { acked, failed } = stats.attempts;
        let mut labels = queue.clone();
        // No task has an empty name, so that can stand for the tasks that are counted together.
        labels.push(("task", stats.task.as_ref().map(ToString::to_string).unwrap_or_default()));
        self.0.insert((Reverse([failed, acked].map(u64::checked_ilog10)), labels), stats);
        if self.0.len() > METRIC_LABELS_MAX {
            self.0.pop_last();
        }
    }

    /// Adds the series to `page`, and returns the number of their tasks.
    pub fn put(self, page: &mut MetricsPage) -> usize {
        let tasks = Vec::from_iter(self.0.into_iter().map(|((_, labels), stats)| (labels, stats)));
        let attempts =
            each_by(&tasks, "outcome", |task| [("acked", task.attempts.acked), ("failed", task.attempts.failed)]);
        page.counters("task_attempts", "Attempts of a task's jobs that have ended, by outcome.", None, attempts);
        let help = "Jobs of a task that were dead-lettered.";
        page.counters("task_dead_lettered", help, None, each(&tasks, |task| task.dead_lettered));
        let help = "Time from a job's entering its queue to its first attempt.";
        page.durations("task_waiting", help, each(&tasks, |task| task.waiting));
        page.durations(
            "task_running",
            "Time from the lease of an attempt to its end.",
            each(&tasks, |task| task.running),
        );
        tasks.len()
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;

    use super::*;

    #[test]
    fn series_are_capped_and_keep_a_rare_task_that_fails() {
        let mut series = TaskSeries::default();
        let mut page = MetricsPage::default();
        let busy = (0..600).map(|n| (format!("busy-{n}"), AttemptCounts { acked: 9000, failed: 0 }));
        for (name, attempts) in busy.chain([("rare".to_owned(), AttemptCounts { acked: 0, failed: 3 })]) {
            let mut stats = TaskStats { task: Name::new(&name).ok(), attempts, ..TaskStats::default() };
            stats.running.add(30, 2);
            stats.running.add(7_200_000, 1);
            series.add(&Vec::new(), stats);
        }
        assert_eq!(series.put(&mut page), METRIC_LABELS_MAX);
        let text = page.text();
        let bucket = |bound: &str| {
            let parts = ["restante_task_running_seconds_bucket", "task=\"rare\"", &format!("le=\"{bound}\"")];
            text.lines().find(|line| parts.iter().all(|part| line.contains(part)))?.rsplit(' ').next()
        };
        assert_eq!(["0.01", "0.03", "3600", "+Inf"].map(bucket), ["0", "2", "2", "3"].map(Some));
    }
}
