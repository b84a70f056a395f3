//! A single-threaded executor that syncs the WAL on its own thread while the disk is fast.
//!
//! Handing a sync to the blocking pool and back wakes two threads, which can cost as much CPU time as the sync. So the event
//! loop runs such work itself, between tasks. It releases the scheduler and arms a timer first. If the timer expires, a standby
//! thread runs the tasks until the work is done, so a stalled disk delays the network by at most [`TAKEOVER_DELAY`].

use std::cell::OnceCell;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, oneshot};

use crate::{AnyOutput, BlockingWork, BoxFuture};

/// How long blocking work may keep all tasks from running.
const TAKEOVER_DELAY: Duration = Duration::from_millis(5);
/// Work goes to the blocking pool while it takes longer than this on average.
const AVERAGE_TIME_MAX: Duration = Duration::from_millis(1);
/// The usual stack size of a main thread.
const STACK_BYTES: usize = 8 << 20;

type Reply = oneshot::Sender<thread::Result<AnyOutput>>;

#[derive(Default)]
struct State {
    queued: Option<(BlockingWork, Reply)>,
    is_blocked: bool,
    is_stopping: bool,
    /// A moving average of how long the work takes, wherever it runs.
    average_time: Duration,
}

struct Shared {
    state: Mutex<State>,
    /// Wakes the event loop for queued work, or to stop.
    requested: Notify,
    /// Tells the standby thread that the work is done.
    unblocked: Notify,
    timer: OwnedFd,
}

thread_local! {
    /// Set only on the thread of an event loop.
    static EVENT_LOOP: OnceCell<Arc<Shared>> = const { OnceCell::new() };
}

/// The threads that run the tasks of a current-thread runtime.
pub(crate) struct EventLoop {
    shared: Arc<Shared>,
    thread: thread::JoinHandle<()>,
}

impl EventLoop {
    pub fn start(executor: Runtime) -> io::Result<Self> {
        let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        let state = Default::default();
        let requested = Default::default();
        let unblocked = Default::default();
        let shared = Arc::new(Shared { state, requested, unblocked, timer });
        let executor = Arc::new(executor);
        let named = |name: &str| thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        let primary = shared.clone();
        let standby = shared.clone();
        let weak = Arc::downgrade(&executor);
        named("event-standby").spawn(move || {
            while rustix::io::retry_on_intr(|| rustix::io::read(&standby.timer, &mut [0; 8])).is_ok()
                && let Some(executor) = weak.upgrade()
            {
                executor.block_on(standby.until_unblocked());
            }
        })?;
        let thread = named("event-loop").spawn(move || {
            primary.run(&executor);
            if let Some(executor) = Arc::into_inner(executor) {
                executor.shutdown_background();
            }
            // The standby thread wakes up, finds no runtime and exits.
            primary.set_timer(TAKEOVER_DELAY);
        })?;
        Ok(Self { shared, thread })
    }

    /// Drops all tasks. Does not wait for blocking work, because the disk may have stalled.
    pub fn stop(self) {
        let is_blocked = {
            let mut state = self.shared.state.lock();
            state.is_stopping = true;
            state.is_blocked
        };
        self.shared.requested.notify_one();
        if !is_blocked && let Err(panic) = self.thread.join() {
            resume_unwind(panic);
        }
    }
}

impl Shared {
    fn run(self: &Arc<Self>, executor: &Runtime) {
        EVENT_LOOP.with(|current| drop(current.set(self.clone())));
        let mut done = None;
        // tokio runs the ready tasks before it polls this future again, so a leader sends an entry before it syncs it.
        while let Some((work, reply)) = executor.block_on(self.next_work(done)) {
            self.set_timer(TAKEOVER_DELAY);
            done = Some((reply, catch_unwind(AssertUnwindSafe(work))));
            self.set_timer(Duration::ZERO);
            self.state.lock().is_blocked = false;
            self.unblocked.notify_one();
        }
    }

    /// Passes on the result of the previous work, and waits for more. Within the runtime, waking a task needs no system call.
    async fn next_work(&self, done: Option<(Reply, thread::Result<AnyOutput>)>) -> Option<(BlockingWork, Reply)> {
        if let Some((reply, result)) = done {
            drop(reply.send(result));
        }
        loop {
            self.requested.notified().await;
            let mut state = self.state.lock();
            if state.is_stopping {
                return None;
            }
            if state.queued.is_some() {
                state.is_blocked = true;
                return state.queued.take();
            }
        }
    }

    async fn until_unblocked(&self) {
        while self.state.lock().is_blocked {
            self.unblocked.notified().await;
        }
    }

    /// Wakes the standby thread after `delay`, which is less than a second. Zero disarms the timer.
    fn set_timer(&self, delay: Duration) {
        let after = |nanos: u32| Timespec { tv_sec: 0, tv_nsec: nanos.into() };
        let time = Itimerspec { it_interval: after(0), it_value: after(delay.subsec_nanos()) };
        // The call fails only for invalid arguments.
        let _ = rustix::time::timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &time);
    }
}

/// Queues `work` on the current thread's event loop. Returns it if the blocking pool must run it instead.
pub(super) fn try_run(work: BlockingWork) -> Result<BoxFuture<'static, AnyOutput>, BlockingWork> {
    let Some(shared) = EVENT_LOOP.with(|current| current.get().cloned()) else { return Err(work) };
    let measured = shared.clone();
    let work: BlockingWork = Box::new(move || {
        let started = crate::now();
        let output = work();
        let average = &mut measured.state.lock().average_time;
        *average = (*average * 15 + crate::now().saturating_duration_since(started)) / 16;
        output
    });
    let mut state = shared.state.lock();
    if state.average_time > AVERAGE_TIME_MAX || state.queued.is_some() {
        return Err(work);
    }
    let (reply, result) = oneshot::channel();
    state.queued = Some((work, reply));
    shared.requested.notify_one();
    Ok(Box::pin(async move {
        match result.await {
            Ok(output) => output.unwrap_or_else(|panic| resume_unwind(panic)),
            // The event loop has stopped, and is about to drop the caller.
            Err(_) => std::future::pending().await,
        }
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::{blocking_briefly, run_server, sleep, spawn};

    fn run<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> T {
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        run_server(executor, async { spawn(task).await.unwrap() }).unwrap()
    }

    fn is_on_event_loop() -> bool {
        thread::current().name() == Some("event-loop")
    }

    #[test]
    fn tasks_run_during_stalled_work_and_later_work_goes_to_the_pool() {
        run(async {
            let (resume, stall) = mpsc::channel();
            let (started, has_started) = oneshot::channel();
            spawn(async move {
                has_started.await.unwrap();
                sleep(AVERAGE_TIME_MAX * 100).await;
                resume.send(()).unwrap();
            });
            let stalled = move || started.send(()).is_ok() && stall.recv().is_ok() && is_on_event_loop();
            assert!(blocking_briefly(stalled).await);
            while !is_on_event_loop() {
                tokio::task::yield_now().await;
            }
            assert!(!blocking_briefly(is_on_event_loop).await);
            // Fast work lowers the average again.
            while !blocking_briefly(is_on_event_loop).await {}
        });
    }

    #[test]
    fn server_stops_during_stalled_work() {
        let (_resume, stall) = mpsc::channel::<()>();
        run(async {
            let (started, has_started) = oneshot::channel();
            spawn(blocking_briefly(move || (started.send(()), stall.recv())));
            has_started.await.unwrap();
        });
    }

    #[test]
    fn panic_resumes_in_the_caller() {
        let failing = || -> u8 { panic!("the work failed") };
        assert!(run(async move { spawn(blocking_briefly(failing)).await.unwrap_err().is_panic() }));
    }
}
