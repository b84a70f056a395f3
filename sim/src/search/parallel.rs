//! Runs many plans in parallel and reports their results in order.
//!
//! Each run is confined to one thread, so runs are independent. Results are reported in input order, and those after
//! the one that stops the search are discarded. The outcome is therefore the same for any number of threads.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::ControlFlow;
use std::thread;

use parking_lot::Mutex;

/// The name of simulation worker threads.
pub const THREAD_NAME: &str = "simulation";
/// Stack size of a worker thread; the same as a typical main thread.
const STACK_BYTES: usize = 8 << 20;

/// The number of available CPU cores.
pub fn all_cores() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// Runs `work` for each item on `jobs` threads, and passes the results to `on_result` in input order, until that
/// returns `Break`.
///
/// # Panics
/// If `work` panics or a thread cannot be spawned.
pub fn run_ordered<I, T>(
    items: impl Iterator<Item = I> + Send,
    jobs: usize,
    work: impl Fn(&I) -> T + Sync,
    on_result: impl FnMut(I, T) -> ControlFlow<()> + Send,
) where
    I: Send,
    T: Send,
{
    let items = Mutex::new(items.enumerate());
    let reporter = Mutex::new(Reporter { on_result, out_of_order: BTreeMap::new(), next: 0, has_stopped: false });
    // Each worker reports its own result before it takes another item, so that it starts no run after the one that stops the search.
    let worker = || {
        while !reporter.lock().has_stopped {
            let Some((index, item)) = items.lock().next() else { break };
            let result = work(&item);
            reporter.lock().report(index, item, result);
        }
    };
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let builder = thread::Builder::new().name(THREAD_NAME.to_owned()).stack_size(STACK_BYTES);
            builder
                .spawn_scoped(scope, worker)
                .unwrap_or_else(|error| panic!("cannot spawn a simulation thread: {error}"));
        }
    });
}

/// Passes results to `on_result` in input order.
struct Reporter<I, T, F> {
    on_result: F,
    /// The results that wait for an earlier one, by the index of their item.
    out_of_order: BTreeMap<usize, (I, T)>,
    /// The index of the next result to pass on.
    next: usize,
    has_stopped: bool,
}

impl<I, T, F: FnMut(I, T) -> ControlFlow<()>> Reporter<I, T, F> {
    fn report(&mut self, index: usize, item: I, result: T) {
        self.out_of_order.insert(index, (item, result));
        while !self.has_stopped
            && let Some((item, result)) = self.out_of_order.remove(&self.next)
        {
            self.next += 1;
            self.has_stopped = (self.on_result)(item, result).is_break();
        }
    }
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
    let mut results = Vec::new();
    run_ordered(items, jobs, work, |_, result| {
        results.push(result);
        ControlFlow::Continue(())
    });
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects up to `limit` results.
    fn squares(jobs: usize, limit: usize) -> Vec<(u64, u64)> {
        // Early items take longest, so that parallel runs finish out of order.
        let work = |item: &u64| {
            (0..(50 - item.min(&50)) * 20_000).fold(0u64, |sum, n| std::hint::black_box(sum.wrapping_add(n)));
            item * item
        };
        let mut results = Vec::new();
        run_ordered(0..60, jobs, work, |item, result| {
            results.push((item, result));
            if results.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        results
    }

    #[test]
    fn one_thread_starts_no_run_after_the_one_that_stops_the_search() {
        let started = Mutex::new(Vec::new());
        run_ordered(0..60, 1, |item| started.lock().push(*item), |_, ()| ControlFlow::Break(()));
        assert_eq!(started.into_inner(), [0]);
    }

    #[test]
    fn results_are_ordered_for_any_thread_count() {
        let expected: Vec<_> = (0..60).map(|n| (n, n * n)).collect();
        for jobs in [0, 1, 2, 7, 100] {
            assert_eq!(squares(jobs, usize::MAX), expected);
            assert_eq!(squares(jobs, 11), expected[..11]);
        }
    }
}
