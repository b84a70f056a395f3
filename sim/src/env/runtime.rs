//! The simulated runtime: tasks, timers, randomness and blocking work.
//!
//! Each task inherits its host from the task that spawned it. This attributes random draws and events to the right
//! host, and lets the runner pause all tasks of a host.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use futures::future::{Either, select};
use restante_runtime as runtime;
use restante_runtime::{AnyOutput, BlockingWork, BoxFuture};
use restante_runtime::{Event as Observed, Instant};
use xxhash_rust::xxh3::xxh3_64;

pub use crate::env::context::Panicked;
use crate::env::context::{self, Context, DiskCost, HostIndex};
use crate::trace::Event;

/// The runtime of this thread's simulation run.
#[derive(Debug)]
pub struct SimRuntime;

#[expect(clippy::disallowed_methods, reason = "this implements the runtime")]
impl runtime::Runtime for SimRuntime {
    fn spawn(&self, task: BoxFuture<'static, AnyOutput>) -> tokio::task::JoinHandle<AnyOutput> {
        tokio::task::spawn_local(Scoped::here(task))
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput> {
        Box::pin(async move {
            wait(context::expect(|run| run.draw_blocking_delay())).await;
            let (value, cost) = context::expect(|run| run.run_blocking(work));
            if context::expect(|run| run.is_dead(run.current())) {
                // The machine lost power during this work, so the caller must never see the result.
                std::future::pending::<()>().await;
            }
            if !cost.total.is_zero() {
                context::expect(|run| run.note_disk_wait(cost.total));
                wait_for_disk(cost).await;
            }
            value
        })
    }

    fn random_u64(&self) -> u64 {
        context::expect(|run| {
            let value = run.draw(rand::Rng::next_u64);
            run.trace(&Event::new("draw", "", &[("digest", value)]));
            value
        })
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        context::expect(|run| {
            run.draw(|stream| rand::Rng::fill_bytes(stream, bytes));
            run.trace(&Event::new("draw", "", &[("bytes", bytes.len() as u64), ("digest", xxh3_64(bytes))]));
        });
    }

    fn now(&self) -> Instant {
        let (now, (ahead, _)) = context::expect(|run| (run.instant(), run.clock_drift()));
        if ahead == 0.0 {
            return now;
        }
        // This cannot underflow in practice: drift is at most half the run's length, far less than the machine's
        // uptime.
        let shifted = if ahead < 0.0 {
            now.checked_sub(Duration::from_secs_f64(-ahead))
        } else {
            now.checked_add(Duration::from_secs_f64(ahead))
        };
        shifted.unwrap_or(now)
    }

    fn timer_duration(&self, duration: Duration) -> Duration {
        to_simulated_time(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> tokio::time::Sleep {
        runtime::sleep(deadline.saturating_duration_since(self.now()))
    }

    fn unix_millis(&self) -> u64 {
        context::expect(|run| run.unix_millis())
    }

    fn wants_entry(&self, index: u64) -> bool {
        context::with(|run| run.wants_entry(index)).unwrap_or(false)
    }

    fn wants_digest(&self, index: u64) -> bool {
        context::with(|run| run.wants_digest(index)).unwrap_or(false)
    }

    fn observe(&self, event: &mut dyn FnMut() -> Observed) {
        context::with(|run| run.observe(event()));
    }
}

/// Adds a line to the current run's trace, attributed to the current host. For scenarios with events of their own.
pub fn trace(kind: &str, text: &str) {
    context::with(|run| run.trace(&Event { kind, subject: "", fields: &[], text }));
}

/// Runs `future` for the workload's call with the id `call`, which thereby owns the request ids that it makes or causes.
pub(crate) async fn for_call<T>(call: u64, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|task| {
        context::expect(|run| {
            let outer = run.current_call.replace(Some(call));
            let polled = future.as_mut().poll(task);
            run.current_call.set(outer);
            polled
        })
    })
    .await
}

/// Converts a duration on the current host's clock to simulated time.
fn to_simulated_time(duration: Duration) -> Duration {
    let (_, rate) = context::expect(Context::clock_drift);
    // Skip the division for accurate clocks, where it would only add rounding error.
    if rate == 1.0 { duration } else { Duration::try_from_secs_f64(duration.as_secs_f64() / rate).unwrap_or(duration) }
}

/// Sleeps for `duration`. tokio's timers have millisecond resolution, so a zero duration yields instead.
#[expect(clippy::disallowed_methods, reason = "this is the runtime implementation")]
async fn wait(duration: Duration) {
    if duration.is_zero() {
        tokio::task::yield_now().await;
    } else {
        tokio::time::sleep(duration).await;
    }
}

/// Waits for the simulated duration of disk operations. If a `slow-sync` fault ends meanwhile, its share of the
/// remaining time is skipped.
async fn wait_for_disk(cost: DiskCost) {
    if cost.slowed.is_zero() || cost.stalled {
        return wait(cost.total).await;
    }
    let (started, speedup) = context::expect(|run| (run.elapsed(), run.disk_speedup()));
    let finished = Box::pin(wait(cost.total));
    let speedup = Box::pin(speedup.raised());
    if let Either::Right(_) = select(finished, speedup).await {
        let left = (started + cost.total).saturating_sub(context::expect(Context::elapsed));
        wait(left.mul_f64(1.0 - cost.slowed.div_duration_f64(cost.total))).await;
    }
}

/// A future that runs as a given host and is suspended while that host is paused.
pub(crate) struct Scoped<F> {
    host: HostIndex,
    /// The gate closing at which this task last registered its waker.
    registered_at: u64,
    /// `None` only during drop.
    future: Option<Pin<Box<F>>>,
}

impl<F> Scoped<F> {
    pub(crate) fn new(host: HostIndex, future: F) -> Self {
        Self { host, registered_at: 0, future: Some(Box::pin(future)) }
    }

    fn here(future: F) -> Self {
        Self::new(context::expect(|run| run.current()), future)
    }
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        context::expect(|run| {
            if run.must_wait(this.host, &mut this.registered_at, task.waker()) {
                return Poll::Pending;
            }
            let _entered = run.enter(this.host);
            let Some(future) = &mut this.future else { unreachable!("polled after drop") };
            // Record the panic for the runner, since most tasks are never joined.
            catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(task))).unwrap_or_else(|panic| {
                run.record_panic(this.host, message_of(&*panic));
                resume_unwind(panic)
            })
        })
    }
}

impl<F> Drop for Scoped<F> {
    fn drop(&mut self) {
        let future = self.future.take();
        let host = self.host;
        context::with(|run| {
            let _entered = run.enter(host);
            drop(future);
        });
    }
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "panic with a non-string payload".to_owned())
}
