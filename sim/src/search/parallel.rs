//! Runs many plans in parallel and reports their results in order.
//!
//! Each run is confined to one thread, so runs are independent. Results are reported in input order, and those after
//! the one that stops the search are discarded. The outcome is therefore the same for any number of threads.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use crate::run::{Outcome, Verdict};
use crate::search::failure_kind::FailureKind;
use crate::trace::coverage::Coverage;

/// The name of simulation worker threads.
pub const THREAD_NAME: &str = "simulation";
/// Stack size of a worker thread; the same as a typical main thread.
const STACK_BYTES: usize = 8 << 20;
/// Maximum time between calls to [`Observer::on_tick`].
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of available CPU cores.
pub fn all_cores() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// Receives the results of [`run_ordered`].
pub trait Observer<I, T> {
    /// Handles the next result in input order. After `Break`, no more results are reported.
    fn on_result(&mut self, item: I, result: T) -> ControlFlow<()>;

    /// Called periodically. After `Break`, no new items start, but running ones finish and are reported.
    fn on_tick(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

/// Runs `work` for each item on `jobs` threads, and passes the results to `observer` in input order.
///
/// # Panics
/// If `work` panics or a thread cannot be spawned.
pub fn run_ordered<I, T>(
    items: impl Iterator<Item = I> + Send,
    jobs: usize,
    work: impl Fn(&I) -> T + Sync,
    observer: &mut impl Observer<I, T>,
) where
    I: Send,
    T: Send,
{
    let items = Mutex::new(items.enumerate());
    let stop = AtomicBool::new(false);
    let (results, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (items, stop, work, results) = (&items, &stop, &work, results.clone());
            let thread = move || {
                while !stop.load(Ordering::Relaxed) {
                    let Some((index, item)) = items.lock().next() else { break };
                    let result = work(&item);
                    if results.send((index, item, result)).is_err() {
                        break;
                    }
                }
            };
            let builder = thread::Builder::new().name(THREAD_NAME.to_owned()).stack_size(STACK_BYTES);
            builder
                .spawn_scoped(scope, thread)
                .unwrap_or_else(|error| panic!("cannot spawn a simulation thread: {error}"));
        }
        drop(results);
        let mut out_of_order = BTreeMap::new();
        let mut next = 0;
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok((index, item, result)) => drop(out_of_order.insert(index, (item, result))),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
            while let Some((item, result)) = out_of_order.remove(&next) {
                next += 1;
                if observer.on_result(item, result).is_break() {
                    // Workers see the flag after their current item.
                    stop.store(true, Ordering::Relaxed);
                    return;
                }
            }
            if observer.on_tick().is_break() {
                stop.store(true, Ordering::Relaxed);
            }
        }
    });
}

/// Runs `work` for each item on `jobs` threads, and returns the results in input order.
///
/// # Panics
/// Like [`run_ordered`].
pub fn map_ordered<I, T>(items: impl Iterator<Item = I> + Send, jobs: usize, work: impl Fn(&I) -> T + Sync) -> Vec<T>
where
    I: Send,
    T: Send,
{
    struct Collector<T>(Vec<T>);
    impl<I, T> Observer<I, T> for Collector<T> {
        fn on_result(&mut self, _: I, result: T) -> ControlFlow<()> {
            self.0.push(result);
            ControlFlow::Continue(())
        }
    }
    let mut collector = Collector(Vec::new());
    run_ordered(items, jobs, work, &mut collector);
    collector.0
}

/// An [`Outcome`] without its history, plus the CPU time used.
#[derive(Debug, Clone)]
pub struct RunSummary {
    /// Whether the run passed, or how it failed.
    pub verdict: Verdict,
    /// Hash of all events.
    pub hash: u64,
    /// Number of trace events.
    pub events: u64,
    /// Simulated duration of the run.
    pub simulated: Duration,
    /// CPU time used.
    pub cpu: Duration,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u32>,
    /// Coverage probe hits.
    pub coverage: Coverage,
}

impl RunSummary {
    /// Calls `run` and measures its CPU time on this thread.
    pub fn measure(run: impl FnOnce() -> Outcome) -> Self {
        let before = cpu_time();
        let Outcome { verdict, hash, events, simulated, faults, coverage, .. } = run();
        let cpu = cpu_time().saturating_sub(before);
        Self { verdict, hash, events, simulated, cpu, faults, coverage }
    }
}

/// The CPU time used by this thread, which includes all the work of its runs.
pub fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Totals over many runs.
#[derive(Debug, Clone, Default)]
pub struct SearchStats {
    /// Number of runs.
    pub runs: u64,
    /// Total number of trace events.
    pub events: u64,
    /// Total simulated time.
    pub simulated: Duration,
    /// Total CPU time.
    pub cpu: Duration,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Coverage probe hits.
    pub coverage: Coverage,
    /// The failing seeds, by failure kind.
    pub failed: BTreeMap<FailureKind, Vec<u64>>,
}

impl SearchStats {
    /// Adds the run of `seed` to the totals.
    pub fn add(&mut self, seed: u64, summary: &RunSummary) {
        self.runs += 1;
        self.events += summary.events;
        self.simulated += summary.simulated;
        self.cpu += summary.cpu;
        for (kind, count) in &summary.faults {
            *self.faults.entry(kind).or_default() += u64::from(*count);
        }
        self.coverage.merge(&summary.coverage);
        if let Some(symptom) = FailureKind::of(&summary.verdict) {
            self.failed.entry(symptom).or_default().push(seed);
        }
    }

    /// Simulated seconds per CPU second.
    pub fn speed(&self) -> f64 {
        self.simulated.as_secs_f64() / self.cpu.as_secs_f64().max(f64::MIN_POSITIVE)
    }
}

impl fmt::Display for SearchStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated.as_secs_f64() / 3600.0;
        writeln!(f, "simulated {:.0} s ({hours:.2} hours)", self.simulated.as_secs_f64())?;
        writeln!(f, "cpu {:.1} s: {:.0} simulated seconds per second", self.cpu.as_secs_f64(), self.speed())?;
        writeln!(f, "events {}", self.events)?;
        writeln!(f, "faults {}", self.faults.values().sum::<u64>())?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {kind:<16} {count:>8}")?;
        }
        write!(f, "{}", self.coverage)?;
        if !self.failed.is_empty() {
            writeln!(f, "failed")?;
        }
        for (symptom, seeds) in &self.failed {
            let first: Vec<String> = seeds.iter().take(5).map(u64::to_string).collect();
            let more = if seeds.len() > first.len() { "…" } else { "" };
            writeln!(f, "  {:>8}  {symptom} (seeds {}{more})", seeds.len(), first.join(" "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects up to `limit` results.
    struct Collector {
        limit: usize,
        results: Vec<(u64, u64)>,
    }

    impl Observer<u64, u64> for Collector {
        fn on_result(&mut self, item: u64, result: u64) -> ControlFlow<()> {
            self.results.push((item, result));
            if self.results.len() == self.limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }
    }

    fn squares(jobs: usize, limit: usize) -> Vec<(u64, u64)> {
        let mut collector = Collector { limit, results: Vec::new() };
        // Early items take longest, so that parallel runs finish out of order.
        let work = |item: &u64| {
            (0..(50 - item.min(&50)) * 20_000).fold(0u64, |sum, n| std::hint::black_box(sum.wrapping_add(n)));
            item * item
        };
        run_ordered(0..60, jobs, work, &mut collector);
        collector.results
    }

    #[test]
    fn results_are_ordered_for_any_thread_count() {
        let expected: Vec<_> = (0..60).map(|n| (n, n * n)).collect();
        for jobs in [0, 1, 2, 7, 100] {
            assert_eq!(squares(jobs, usize::MAX), expected);
            assert_eq!(squares(jobs, 11), expected[..11]);
        }
    }

    struct StopEarly(Collector);

    impl Observer<u64, u64> for StopEarly {
        fn on_result(&mut self, item: u64, result: u64) -> ControlFlow<()> {
            self.0.on_result(item, result)
        }

        fn on_tick(&mut self) -> ControlFlow<()> {
            if self.0.results.len() >= 5 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }
    }

    #[test]
    fn stopped_search_has_no_gaps() {
        let mut observer = StopEarly(Collector { limit: usize::MAX, results: Vec::new() });
        run_ordered(0.., 3, |item| item + 1, &mut observer);
        assert!(observer.0.results.len() >= 5);
        for (index, (item, result)) in observer.0.results.into_iter().enumerate() {
            assert_eq!((item, result), (index as u64, item + 1));
        }
    }
}
