//! Typed tasks on top of the type-erased methods of [`crate::Runtime`].

use std::any::Any;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use tokio::task::JoinError;

use crate::CURRENT;

/// The output of a task, with its type erased so that [`crate::Runtime`] can be a trait object.
pub type AnyOutput = Box<dyn Any + Send>;

/// A closure for [`crate::Runtime::blocking`].
pub type BlockingWork = Box<dyn FnOnce() -> AnyOutput + Send>;

/// Starts a task on the current runtime.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let task = Box::pin(future.map(|output| Box::new(output) as AnyOutput));
    JoinHandle { task: CURRENT.get().spawn(task), output: PhantomData }
}

/// Runs blocking work, such as disk I/O, without stalling other tasks.
///
/// The work starts when the future is first polled. A panic in `work` resumes in the caller.
pub async fn blocking<T, F>(work: F) -> T
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    let running = CURRENT.get().blocking(Box::new(|| Box::new(work())));
    downcast(running.await)
}

/// Like [`blocking`], for work that is usually over within a millisecond, such as a small write with its sync.
///
/// Under [`run_server`] it may run between tasks, which saves two thread switches. Other tasks then wait for up to 5 ms.
pub async fn blocking_briefly<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let running = CURRENT.get().blocking_briefly(Box::new(|| Box::new(work())));
    downcast(running.await)
}

/// Runs `future` to completion, and then shuts `executor` down without waiting for blocking work.
///
/// Tasks may run on another thread than `future`, so it should [`spawn`] whatever wakes up often.
///
/// # Errors
/// The OS error if a thread or a timer cannot be created.
pub fn run_server<T>(executor: tokio::runtime::Runtime, future: impl Future<Output = T>) -> std::io::Result<T> {
    #[cfg(target_os = "linux")]
    if executor.handle().runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread {
        let handle = executor.handle().clone();
        let event_loop = crate::real::event_loop::EventLoop::start(executor)?;
        let output = handle.block_on(future);
        event_loop.stop();
        return Ok(output);
    }
    let output = executor.block_on(future);
    executor.shutdown_background();
    Ok(output)
}

fn downcast<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("a runtime returns the output of the task that it was given")
}

/// A handle to a task started with [`spawn`]. Awaiting it yields the task's output; dropping it detaches the task.
#[derive(Debug)]
pub struct JoinHandle<T> {
    task: tokio::task::JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T> JoinHandle<T> {
    /// Cancels the task at its next `await` point.
    pub fn abort(&self) {
        self.task.abort();
    }

    /// Returns a handle that can cancel the task but not await it.
    pub fn abort_handle(&self) -> tokio::task::AbortHandle {
        self.task.abort_handle()
    }

    /// Returns whether the task has completed, panicked or been cancelled.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }
}

impl<T: 'static> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.task).poll(cx).map_ok(downcast)
    }
}

/// A task that is aborted when this handle is dropped.
pub struct AbortOnDrop<T>(pub JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
