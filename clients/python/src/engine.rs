//! The tokio runtime that drives the connections, and the guard against its use after a fork.

use std::cell::Cell;
use std::io;
use std::sync::Once;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use pyo3::pyfunction;
use tokio::runtime::{Builder, Runtime};

use crate::failure::Failure;

/// The number of forks between the process that loaded this library and the current one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Differs between a process that has used a client and each of its descendants.
#[pyfunction]
pub fn forks() -> u32 {
    FORKS.load(Relaxed)
}

/// The runtime of one process. It is never shut down.
pub struct Engine {
    runtime: Runtime,
    forks: u32,
}

impl Engine {
    /// Returns this process's engine, and starts it if there is none.
    pub fn current() -> io::Result<&'static Self> {
        // Only locked while the GIL is held, and so never during a fork.
        static CURRENT: Mutex<Option<&'static Engine>> = Mutex::new(None);
        let mut current = CURRENT.lock();
        if let Some(engine) = current.filter(|engine| !engine.is_inherited()) {
            return Ok(engine);
        }
        count_forks();
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("restante").enable_all().build()?;
        Ok(current.insert(Box::leak(Box::new(Self { runtime, forks: FORKS.load(Relaxed) }))))
    }

    fn is_inherited(&self) -> bool {
        self.forks != FORKS.load(Relaxed)
    }

    /// A child inherits the random number generator of the thread that has forked. Without a new seed, all children
    /// would draw the same reply inboxes and tokens.
    fn reseed_after_fork(&self) {
        thread_local!(static SEEDED_AFTER: Cell<u32> = const { Cell::new(0) });
        if SEEDED_AFTER.replace(self.forks) != self.forks {
            rand::rng().reseed().expect("the operating system provides random numbers");
        }
    }
}

/// Unlike `os.register_at_fork`, this also sees the forks of a C program that embeds Python.
#[expect(unsafe_code, reason = "the standard library has no fork handlers")]
fn count_forks() {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Relaxed);
    }
    static REGISTERED: Once = Once::new();
    // SAFETY: the handler is async-signal-safe, and Python never unloads an extension module.
    REGISTERED.call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(in_child)) });
}

/// A value that belongs to the process that created it.
///
/// A forked child has none of the runtime's threads, and inherits their locks in any state. There the value can be
/// neither used nor dropped.
pub struct Local<T> {
    engine: &'static Engine,
    /// `None` only during `drop`.
    value: Option<T>,
}

impl<T> Local<T> {
    pub fn new(engine: &'static Engine, value: T) -> Self {
        Self { engine, value: Some(value) }
    }

    pub fn engine(&self) -> &'static Engine {
        self.engine
    }

    /// Runs `work` in the context of the runtime, which timers and new tasks need.
    pub fn with<R>(&self, work: impl FnOnce(&T) -> R) -> Result<R, Failure> {
        if self.engine.is_inherited() {
            return Err(Failure::forked());
        }
        self.engine.reseed_after_fork();
        let _context = self.engine.runtime.enter();
        Ok(work(self.data()))
    }

    /// The value, for reading plain data. That is safe in any process.
    pub fn data(&self) -> &T {
        self.value.as_ref().expect("the value is present until it is dropped")
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.engine.is_inherited() {
            return std::mem::forget(value);
        }
        // Python may free a thread's objects after Rust has destroyed its thread-locals, and `enter` would then panic.
        let is_exiting = tokio::runtime::Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed());
        let _context = (!is_exiting).then(|| self.engine.runtime.enter());
        drop(value);
    }
}
