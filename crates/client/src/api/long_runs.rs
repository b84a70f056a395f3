//! Notices jobs that run unusually long.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;

use restante_runtime as runtime;

/// A job is not reported until it has gone this long without a report of progress.
const SILENCE_MIN: Duration = Duration::from_secs(60);
/// A job is not reported until it has run this many times as long as its task usually does.
const USUAL_FACTOR: u32 = 4;
/// How often a running job is examined.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of tasks per queue whose duration is remembered. Senders choose the names.
const TASKS_MAX: usize = 1000;

/// How long the slow tasks of one queue usually run in this process. Jobs without a task have the empty name.
#[derive(Debug, Default)]
pub(super) struct UsualDurations(Mutex<BTreeMap<String, Duration>>);

impl UsualDurations {
    /// Adds a run to the moving average of its task.
    pub(super) fn record(&self, task: &str, duration: Duration) {
        let mut tasks = self.0.lock();
        if let Some(usual) = tasks.get_mut(task) {
            *usual = (*usual * 3 + duration) / 4;
        } else if duration * USUAL_FACTOR > SILENCE_MIN && tasks.len() < TASKS_MAX {
            // A shorter run cannot postpone a report, so quick tasks need no entry.
            tasks.insert(task.to_owned(), duration);
        }
    }

    /// Calls `report` with the job's running time when that becomes unusual, and then each time that its silence has doubled.
    /// `progress_reports` counts the job's reports so far.
    pub(super) async fn watch(
        &self,
        task: &str,
        progress_reports: impl Fn() -> u64,
        mut report: impl FnMut(Duration),
    ) -> Infallible {
        let started = runtime::now();
        let mut silent_since = started;
        let mut silence_max = SILENCE_MIN;
        let mut reports = 0;
        loop {
            runtime::sleep(CHECK_INTERVAL).await;
            let now = runtime::now();
            if std::mem::replace(&mut reports, progress_reports()) != reports {
                silent_since = now;
                silence_max = SILENCE_MIN;
            }
            let running = now.saturating_duration_since(started);
            let silence = now.saturating_duration_since(silent_since);
            let usual = self.0.lock().get(task).copied().unwrap_or_default();
            if silence >= silence_max && running >= usual * USUAL_FACTOR {
                report(running);
                silence_max = silence * 2;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after which a job of `task` is reported within ten minutes, if it reports progress for `active_seconds`.
    async fn reported(usual: &UsualDurations, task: &str, active_seconds: u64) -> Vec<u64> {
        let started = runtime::now();
        let progress = || runtime::now().saturating_duration_since(started).as_secs().min(active_seconds);
        let mut seconds = Vec::new();
        let watch = usual.watch(task, progress, |running| seconds.push(running.as_secs()));
        assert!(runtime::timeout(Duration::from_secs(600), watch).await.is_err());
        seconds
    }

    #[tokio::test(start_paused = true)]
    async fn silent_job_is_reported_at_doubling_intervals_unless_its_task_is_slow() {
        let usual = UsualDurations::default();
        usual.record("quick", Duration::from_secs(1));
        usual.record("slow", Duration::from_secs(100));
        assert_eq!(reported(&usual, "quick", 0).await, [60, 120, 240, 480]);
        assert_eq!(reported(&usual, "quick", 400).await, [460, 520]);
        assert_eq!(reported(&usual, "slow", 0).await, [400]);
    }
}
