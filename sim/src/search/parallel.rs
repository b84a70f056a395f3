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
    mut on_result: impl FnMut(I, T) -> ControlFlow<()>,
) where
    I: Send,
    T: Send,
{
    let items = Mutex::new(items.enumerate());
    let stop = AtomicBool::new(false);
    let (results, receiver) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let items = &items;
            let stop = &stop;
            let work = &work;
            let results = results.clone();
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
        for (index, item, result) in receiver {
            out_of_order.insert(index, (item, result));
            while let Some((item, result)) = out_of_order.remove(&next) {
                next += 1;
                if on_result(item, result).is_break() {
                    // Workers see the flag after their current item.
                    return stop.store(true, Ordering::Relaxed);
                }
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
    fn results_are_ordered_for_any_thread_count() {
        let expected: Vec<_> = (0..60).map(|n| (n, n * n)).collect();
        for jobs in [0, 1, 2, 7, 100] {
            assert_eq!(squares(jobs, usize::MAX), expected);
            assert_eq!(squares(jobs, 11), expected[..11]);
        }
    }
}
