//! Runs many plans in parallel and reports their results in order.
//!
//! Each run is confined to one thread, so runs are independent. Results are reported in input order, and those after
//! the one that stops the search are discarded. The outcome is therefore the same for any number of threads.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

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
