//! The running jobs of a worker, and what must happen to them even while a handler holds the GIL.
//!
//! The Rust worker has one timeout for all jobs. A task's own timeout is known only once its job has started, so it is
//! enforced here.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use restante_client::{self as rust, Interruption};

use crate::delivery::Held;

/// How often timeouts are checked. A timer per job would wake the runtime's thread for each job.
const TICK: Duration = Duration::from_millis(50);
/// How long the guard waits for the cluster before it ends the process.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Runs(Mutex<State>);

#[derive(Default)]
struct State {
    runs: BTreeMap<u64, Run>,
    next_key: u64,
    is_ticking: bool,
    /// Number of the guard's ticks since the last heartbeat. Unlike a time, it does not grow while the process is
    /// suspended.
    silent_ticks: u32,
}

struct Run {
    job: Arc<Held>,
    _slot: rust::Slot,
    /// When the timeout was set, and its length.
    timeout: Option<(Instant, Duration)>,
}

impl Run {
    fn overdue(&self) -> Duration {
        self.timeout.map_or(Duration::ZERO, |(started, timeout)| started.elapsed().saturating_sub(timeout))
    }
}

impl Runs {
    /// Records a job that has started, and returns its key.
    pub fn start(&self, job: Arc<Held>, slot: rust::Slot) -> u64 {
        let mut state = self.0.lock();
        let key = state.next_key;
        state.next_key += 1;
        state.runs.insert(key, Run { job, _slot: slot, timeout: None });
        key
    }

    /// Frees the slot of a job whose handler has ended. Idempotent.
    pub fn finish(&self, key: u64) {
        let run = self.0.lock().runs.remove(&key);
        drop(run);
    }

    /// Retries the job and interrupts its handler, if that still runs after `timeout`.
    pub fn set_timeout(self: &Arc<Self>, key: u64, timeout: Duration) {
        let mut state = self.0.lock();
        state.runs.entry(key).and_modify(|run| run.timeout = Some((Instant::now(), timeout)));
        if !std::mem::replace(&mut state.is_ticking, true) {
            tokio::spawn(enforce_timeouts(Arc::downgrade(self)));
        }
    }

    /// For how long the handler has outlasted its timeout.
    pub fn overdue(&self, key: u64) -> Duration {
        self.0.lock().runs.get(&key).map_or(Duration::ZERO, Run::overdue)
    }

    /// Gives all running jobs back without counting their attempts, and interrupts their handlers.
    pub fn release(&self) {
        for run in self.0.lock().runs.values() {
            run.job.interrupt(Interruption::LeaseLost).map(rust::Job::release);
        }
    }

    pub fn heartbeat(&self) {
        self.0.lock().silent_ticks = 0;
    }

    /// Ends the process with `status` if there is no heartbeat for `limit`, and either a handler has outlasted its
    /// timeout by as much or the process `supervisor` has ended. The other running jobs are released first.
    pub fn guard(self: Arc<Self>, worker: rust::Worker, supervisor: u32, limit: Duration, status: i32) {
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(TICK).await;
                let mut state = self.0.lock();
                state.silent_ticks = state.silent_ticks.saturating_add(1);
                let is_orphan = || std::os::unix::process::parent_id() != supervisor;
                if TICK * state.silent_ticks >= limit
                    && (state.runs.values().any(|run| run.overdue() >= limit) || is_orphan())
                {
                    break;
                }
            }
            worker.stop();
            self.release();
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, worker.close()).await;
            let _ = writeln!(std::io::stderr(), "restante: a task does not release the GIL; ending its process");
            exit(status);
        });
    }
}

/// Runs until no job has a timeout.
async fn enforce_timeouts(runs: Weak<Runs>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(runs) = runs.upgrade() else { return };
        let mut state = runs.0.lock();
        for run in state.runs.values().filter(|run| !run.overdue().is_zero()) {
            if let Some((_, timeout)) = run.timeout
                && let Some(job) = run.job.interrupt(Interruption::TimedOut)
            {
                drop(job.retry(format_args!("timed out after {timeout:?}")));
            }
        }
        state.is_ticking = state.runs.values().any(|run| run.timeout.is_some());
        if !state.is_ticking {
            return;
        }
    }
}

#[expect(
    unsafe_code,
    reason = "`std::process::exit` runs the exit handlers of libraries that a handler is still using"
)]
fn exit(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status) }
}
