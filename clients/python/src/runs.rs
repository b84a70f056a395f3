//! The running jobs of a worker, and their timeouts, which hold even while a handler has the GIL.
//!
//! The Rust worker has one timeout for all jobs. A task's own timeout is known only once its job has started, so it is
//! enforced here.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use parking_lot::Mutex;
use restante_client::{self as rust, ConsumerId, Interrupted, Interruption, Nack, Tag};

use crate::delivery::Retry;

/// How often timeouts are checked. A timer per job would wake the runtime's thread for each job.
pub const TICK: Duration = Duration::from_millis(50);

#[derive(Default)]
pub struct Runs(Mutex<State>);

#[derive(Default)]
struct State {
    runs: BTreeMap<u64, Run>,
    next_key: u64,
    is_ticking: bool,
    /// The supervisor ends the leases, after it has killed this process and its subprocesses.
    is_handed_over: bool,
    /// Number of the guard's ticks since the last heartbeat. Unlike a time, it does not grow while the process is
    /// suspended.
    silent_ticks: u32,
}

struct Run {
    slot: rust::Slot,
    lease: (ConsumerId, Tag),
    attempt: u32,
    starts_once: bool,
    interrupted: Interrupted,
    /// Until it has ended: when the timeout was set, its length, and how the job is then retried.
    timeout: Option<(Instant, Duration, Retry)>,
    /// When the handler was first seen to be interrupted or past its timeout.
    overdue_since: Option<Instant>,
}

impl Run {
    fn interruption(&mut self) -> Option<Interruption> {
        (&mut self.interrupted).now_or_never()
    }

    fn overdue(&mut self) -> Duration {
        if self.overdue_since.is_none() {
            self.overdue_since = self.interruption().map(|_| Instant::now());
        }
        self.overdue_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Runs {
    /// Records a job that has started, and returns its key.
    pub fn start(&self, job: &rust::Job, slot: rust::Slot) -> u64 {
        let run = Run {
            slot,
            lease: (job.consumer(), job.tag()),
            attempt: job.attempt(),
            starts_once: job.starts_once(),
            interrupted: job.interrupted(),
            timeout: None,
            overdue_since: None,
        };
        let mut state = self.0.lock();
        let key = state.next_key;
        state.next_key += 1;
        state.runs.insert(key, run);
        key
    }

    /// Frees the slot of a job whose handler has ended, which ends its lease if it was interrupted. Idempotent.
    pub fn finish(&self, key: u64) {
        let mut state = self.0.lock();
        let run = if state.is_handed_over { None } else { state.runs.remove(&key) };
        drop((state, run));
    }

    /// Interrupts the handler if it still runs after `timeout`. The attempt has then failed.
    pub fn set_timeout(self: &Arc<Self>, key: u64, timeout: Duration, retry: Retry) {
        let mut state = self.0.lock();
        state.runs.entry(key).and_modify(|run| run.timeout = Some((Instant::now(), timeout, retry)));
        if !std::mem::replace(&mut state.is_ticking, true) {
            tokio::spawn(enforce_timeouts(Arc::downgrade(self)));
        }
    }

    /// Spares a job the attempt if it has timed out, because another task has kept it from running.
    pub fn excuse(&self, key: u64) {
        if let Some(run) = self.0.lock().runs.get_mut(&key)
            && run.interruption() == Some(Interruption::TimedOut)
            && !run.starts_once
        {
            run.slot.time_out(Nack::Release);
        }
    }

    /// For how long the handler has outlasted its interruption or its timeout.
    pub fn overdue(&self, key: u64) -> Duration {
        self.0.lock().runs.get_mut(&key).map_or(Duration::ZERO, Run::overdue)
    }

    /// The maximum of [`Self::overdue`].
    pub fn most_overdue(&self) -> Duration {
        self.0.lock().runs.values_mut().map(Run::overdue).max().unwrap_or_default()
    }

    /// Keeps all slots taken from now on. Returns the leases of the jobs that have timed out.
    pub fn hand_over(&self) -> Vec<(ConsumerId, Tag)> {
        let mut state = self.0.lock();
        state.is_handed_over = true;
        let timed_out = |run: &mut Run| (run.interruption() == Some(Interruption::TimedOut)).then_some(run.lease);
        state.runs.values_mut().filter_map(timed_out).collect()
    }

    pub fn heartbeat(&self) {
        self.0.lock().silent_ticks = 0;
    }

    /// Counts a [`TICK`], and returns the time since the last heartbeat.
    pub fn count_silence(&self) -> Duration {
        let mut state = self.0.lock();
        state.silent_ticks = state.silent_ticks.saturating_add(1);
        TICK * state.silent_ticks
    }
}

/// Runs until no job has a timeout.
async fn enforce_timeouts(runs: Weak<Runs>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(runs) = runs.upgrade() else { return };
        let mut state = runs.0.lock();
        for run in state.runs.values_mut() {
            if let Some((set, timeout, retry)) = run.timeout.take_if(|(set, timeout, _)| set.elapsed() >= *timeout) {
                run.slot.time_out(retry.nack(run.attempt, Some(format!("timed out after {timeout:?}"))));
                run.overdue_since.get_or_insert(set + timeout);
            }
        }
        state.is_ticking = state.runs.values().any(|run| run.timeout.is_some());
        if !state.is_ticking {
            return;
        }
    }
}
