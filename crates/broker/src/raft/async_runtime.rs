//! Runs openraft on [`restante_runtime`], so that its tasks, timers and election jitter are deterministic in
//! simulations.

use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use openraft_rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend, OptionalSync};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use restante_runtime as runtime;

/// The [`AsyncRuntime`] in openraft's type configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = runtime::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = RaftInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = runtime::RuntimeRng;
    type Mpsc = TokioMpsc;
    type Watch = RaftWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        runtime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        runtime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        runtime::sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        runtime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        runtime::timeout(deadline.saturating_duration_since(RaftInstant::now()), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        runtime::rng()
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, _future: F) -> T
    where
        F: Future<Output = T>,
    {
        // openraft calls this from its own tests only; our runtimes are made by `main` or by the simulator.
        unreachable!("openraft always runs inside an existing tokio runtime")
    }
}

/// openraft's watch channel, over [`runtime::watch`]. tokio's would wake the receivers in a random order.
#[derive(Debug)]
pub struct RaftWatch;

/// The sending half of a [`RaftWatch`].
#[derive(Debug)]
pub struct RaftWatchSender<T>(runtime::WatchSender<T>);

/// The receiving half of one of openraft's watch channels.
#[derive(Debug)]
pub struct RaftWatchReceiver<T>(runtime::WatchReceiver<T>);

impl Watch for RaftWatch {
    type Sender<T: OptionalSend + OptionalSync> = RaftWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = RaftWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = runtime::WatchRef<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (RaftWatchSender<T>, RaftWatchReceiver<T>) {
        let (sender, receiver) = runtime::watch(value);
        (RaftWatchSender(sender), RaftWatchReceiver(receiver))
    }
}

impl<T> Clone for RaftWatchSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<RaftWatch, T> for RaftWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.is_closed() {
            return Err(SendError(value));
        }
        self.0.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        self.0.send_if_modified(modify)
    }

    fn borrow_watched(&self) -> runtime::WatchRef<'_, T> {
        self.0.borrow_watched()
    }

    fn subscribe(&self) -> RaftWatchReceiver<T> {
        RaftWatchReceiver(self.0.subscribe())
    }
}

impl<T> Clone for RaftWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<RaftWatch, T> for RaftWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> runtime::WatchRef<'_, T> {
        self.0.borrow_watched()
    }

    fn borrow_and_update(&mut self) -> runtime::WatchRef<'_, T> {
        self.0.borrow_and_update()
    }
}

/// A reading of [`runtime::now`], as openraft's instant type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant(pub(crate) runtime::Instant);

impl openraft_rt::Instant for RaftInstant {
    fn now() -> Self {
        Self(runtime::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}
