//! Tasks, time, randomness, sockets and disks: everything in Restante that is not a pure function.
//!
//! The free functions of this crate ([`spawn`], [`sleep`], [`rng`] and so on) call the current thread's [`Runtime`].
//! By default that is tokio and the operating system. The simulator [`install`]s its own, so the same compiled code
//! runs in production and in a simulation. Sockets, disks and object stores differ per host, so they are passed
//! explicitly, as the [`Network`], [`Disk`] and [`ObjectStore`] of a [`Host`].
//!
//! `clippy.toml` bans the standard library and tokio functions that would bypass this crate.

mod disk;
pub mod event;
mod network;
mod object_store;
mod partial_file;
mod probe;
mod real;
mod task;
pub mod tls;
mod watch;

use std::cell::Cell;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub use disk::{Disk, File, OpenMode};
pub use event::Event;
pub use network::{BoxFuture, Connection, Listener, Network, UNSENT_BYTES_MAX};
pub use object_store::{Misconfigured, ObjectInfo, ObjectStore};
pub use partial_file::{FileError, PartialFile};
pub use probe::Probe;
pub use real::RealNetwork;
pub use real::directory::RealDisk;
pub use real::lock_file::LockFile;
pub use real::read_secret_file;
pub use task::{AbortOnDrop, AnyOutput, BlockingWork, JoinHandle, blocking, blocking_briefly, run_server, spawn};
pub use tls::{TlsInfo, VerifiedCertificate};
pub use watch::{WatchClosed, WatchReceiver, WatchRef, WatchSender, watch};

/// A reading of the host's monotonic clock. Get one from [`now`].
pub type Instant = tokio::time::Instant;

/// The source of tasks, time and randomness for one thread.
///
/// Timers are always tokio's. A simulation pauses tokio's clock, and models clock drift with [`Runtime::now`] and
/// [`Runtime::timer_duration`].
#[expect(clippy::disallowed_methods, reason = "the runtime is the one place that reads the clock")]
pub trait Runtime: Sync {
    /// Starts a task.
    fn spawn(&self, task: BoxFuture<'static, AnyOutput>) -> tokio::task::JoinHandle<AnyOutput>;

    /// Runs blocking work, such as disk I/O, without stalling other tasks.
    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput>;

    /// Runs blocking work that is usually over within a millisecond. It may stall other tasks for a few milliseconds.
    fn blocking_briefly(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput> {
        self.blocking(work)
    }

    /// Returns 64 random bits.
    fn random_u64(&self) -> u64;

    /// Fills `bytes` with random data.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn unix_millis(&self) -> u64;

    /// Reads the host's monotonic clock.
    fn now(&self) -> Instant {
        Instant::now()
    }

    /// Converts a duration on the host's clock to a duration on tokio's clock.
    fn timer_duration(&self, duration: Duration) -> Duration {
        duration
    }

    /// Returns a timer that fires when the host's clock reaches `deadline`.
    fn sleep_until(&self, deadline: Instant) -> tokio::time::Sleep {
        tokio::time::sleep_until(deadline)
    }

    /// Receives an event. The runtime calls `event` at most once, and only if it records events.
    fn observe(&self, _event: &mut dyn FnMut() -> Event) {}

    /// Returns whether the runtime wants an event with the contents of the log entry at `index`.
    fn wants_entry(&self, _index: u64) -> bool {
        false
    }

    /// Returns whether the runtime wants the digest of this server's state after the log entry at `index`.
    fn wants_digest(&self, _index: u64) -> bool {
        false
    }

    /// Records that execution reached a coverage probe.
    fn probe(&self, probe: Probe) {
        self.observe(&mut || Event::Probe(probe));
    }
}

thread_local! {
    static CURRENT: Cell<&'static dyn Runtime> = const { Cell::new(&real::RealRuntime) };
}

/// Makes `runtime` the current thread's runtime until the returned guard is dropped.
pub fn install(runtime: &'static dyn Runtime) -> RuntimeGuard {
    RuntimeGuard { previous: CURRENT.replace(runtime) }
}

/// Restores the thread's previous runtime when dropped. Drop it on the thread that called [`install`].
#[must_use = "the runtime is uninstalled when the guard is dropped"]
pub struct RuntimeGuard {
    previous: &'static dyn Runtime,
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        CURRENT.set(self.previous);
    }
}

impl std::fmt::Debug for RuntimeGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RuntimeGuard").finish_non_exhaustive()
    }
}

/// Reads the host's monotonic clock.
pub fn now() -> Instant {
    CURRENT.get().now()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. The value can jump in either direction.
pub fn unix_millis() -> u64 {
    CURRENT.get().unix_millis()
}

/// Waits for `duration` on the host's clock.
#[expect(clippy::disallowed_methods, reason = "the runtime is the one place that creates timers")]
pub fn sleep(duration: Duration) -> tokio::time::Sleep {
    tokio::time::sleep(CURRENT.get().timer_duration(duration))
}

/// Waits until the host's clock reaches `deadline`.
pub fn sleep_until(deadline: Instant) -> tokio::time::Sleep {
    CURRENT.get().sleep_until(deadline)
}

/// Polls `future` for at most `duration` on the host's clock.
#[expect(clippy::disallowed_methods, reason = "the runtime is the one place that creates timers")]
pub fn timeout<F: Future>(duration: Duration, future: F) -> tokio::time::Timeout<F> {
    tokio::time::timeout(CURRENT.get().timer_duration(duration), future)
}

/// Returns a random number generator that draws from the current runtime.
pub fn rng() -> RuntimeRng {
    RuntimeRng
}

/// The generator returned by [`rng`]. It holds no state, so a task may keep it across `await` points.
#[derive(Debug, Clone, Copy, Default)]
pub struct RuntimeRng;

impl rand::TryRng for RuntimeRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((CURRENT.get().random_u64() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(CURRENT.get().random_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        CURRENT.get().fill_random(bytes);
        Ok(())
    }
}

/// Reports an event to the runtime. In production `event` is never called, so it may be expensive.
pub fn observe(event: impl FnOnce() -> Event) {
    let mut event = Some(event);
    CURRENT.get().observe(&mut || event.take().expect("a runtime builds an event at most once")());
}

/// Returns whether the runtime wants an event with the contents of the log entry at `index`.
pub fn wants_entry(index: u64) -> bool {
    CURRENT.get().wants_entry(index)
}

/// Returns whether the runtime wants the digest of this server's state after the log entry at `index`.
pub fn wants_digest(index: u64) -> bool {
    CURRENT.get().wants_digest(index)
}

/// Marks a rare code path. The simulation suite fails if none of its runs reaches the probe.
pub fn probe(probe: Probe) {
    CURRENT.get().probe(probe);
}

/// The network and disk of one machine.
#[derive(Debug, Clone)]
pub struct Host {
    /// Opens and accepts connections.
    pub network: Arc<dyn Network>,
    /// The data directory. `None` on a host that runs only clients.
    pub disk: Option<Arc<dyn Disk>>,
    /// The store that the servers of a cluster share, if they have one.
    pub object_store: Option<Arc<dyn ObjectStore>>,
}
