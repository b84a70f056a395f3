//! Futures that Python polls, and the wakers of threads and event loops.

use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::engine::{Engine, Local};
use crate::failure::Failure;

/// A result that is converted to a Python object later, when no lock is held.
pub struct Value(Box<Convert>);

type Convert = dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send;

impl Value {
    pub fn new(value: impl for<'py> IntoPyObject<'py> + Send + 'static) -> Self {
        Self(Box::new(|py| value.into_py_any(py)))
    }
}

impl<'py> IntoPyObject<'py> for Value {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok(self.0(py)?.into_bound(py))
    }
}

type Running = BoxFuture<'static, Result<Value, Failure>>;

/// A future with one waiter. It only makes progress while it is polled.
///
/// The methods that poll return the result, raise the error, or return `...` if the future is pending.
#[pyclass(frozen, module = "restante._native")]
pub struct Operation(Local<Mutex<Option<Running>>>);

impl Operation {
    pub fn new<T>(engine: &'static Engine, future: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Self(Local::new(engine, Mutex::new(Some(future.map_ok(Value::new).boxed()))))
    }

    /// Polls the future, and returns `None` if it is pending.
    fn poll_with(&self, py: Python<'_>, waker: &Waker) -> PyResult<Option<Py<PyAny>>> {
        let polled = self.0.with(|slot| {
            // The lock is not held during the poll, which may call Python and so let other threads run.
            let Some(mut future) = slot.lock().take() else { return Poll::Ready(Err(Failure::closed("operation"))) };
            let polled = future.poll_unpin(&mut Context::from_waker(waker));
            if polled.is_pending() {
                *slot.lock() = Some(future);
            }
            polled
        })?;
        match polled {
            Poll::Ready(result) => result?.0(py).map(Some),
            Poll::Pending => Ok(None),
        }
    }
}

#[pymethods]
impl Operation {
    /// Polls without asking to be woken.
    fn poll(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(self.poll_with(py, Waker::noop())?.unwrap_or_else(|| py.Ellipsis()))
    }

    /// Polls, and if the future is pending, sleeps without the GIL until it is woken or `seconds` have passed.
    fn poll_or_sleep(&self, py: Python<'_>, seconds: f64) -> PyResult<Py<PyAny>> {
        let result = self.poll_with(py, &Arc::new(Unpark(thread::current())).into())?;
        Ok(result.unwrap_or_else(|| {
            py.detach(|| thread::park_timeout(Duration::try_from_secs_f64(seconds).unwrap_or_default()));
            py.Ellipsis()
        }))
    }

    /// Polls, and if the future is pending, makes `notifier` report `token` once it is woken.
    fn poll_or_notify(&self, py: Python<'_>, notifier: &Notifier, token: u64) -> PyResult<Py<PyAny>> {
        let waker = Arc::new(Notify { channel: Arc::clone(&notifier.0), token }).into();
        Ok(self.poll_with(py, &waker)?.unwrap_or_else(|| py.Ellipsis()))
    }

    /// Drops the future now, even if a traceback keeps this object alive.
    fn cancel(&self) {
        let _ = self.0.with(|slot| drop(slot.lock().take()));
    }

    /// Completes the future in the background, and discards its result.
    fn detach(&self) {
        let _ = self.0.with(|slot| slot.lock().take().map(|future| tokio::spawn(future.map(drop))));
    }
}

type SharedValue = Arc<dyn Fn() -> Value + Send + Sync>;

/// The result of something that proceeds by itself, such as a queued send. It can have any number of waiters.
#[pyclass(frozen, module = "restante._native")]
pub struct Outcome(Local<Shared<BoxFuture<'static, Result<SharedValue, Failure>>>>);

impl Outcome {
    pub fn new<T, E>(engine: &'static Engine, future: impl Future<Output = Result<T, E>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Clone + Send + Sync + 'static,
        E: Into<Failure>,
    {
        let share = |result: Result<T, E>| match result {
            Ok(value) => Ok(Arc::new(move || Value::new(value.clone())) as SharedValue),
            Err(error) => Err(error.into()),
        };
        Self(Local::new(engine, future.map(share).boxed().shared()))
    }
}

#[pymethods]
impl Outcome {
    /// Whether it has succeeded, or `None` while that is not known.
    fn succeeded(&self) -> PyResult<Option<bool>> {
        Ok(self.0.with(|shared| shared.clone().now_or_never().map(|result| result.is_ok()))?)
    }

    fn wait(&self) -> PyResult<Operation> {
        Ok(Operation::new(self.0.engine(), self.0.with(Shared::clone)?.map_ok(|value| value())))
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Tells an event loop which of its operations to poll, through a socket that is readable while there are some.
#[pyclass(frozen, module = "restante._native")]
pub struct Notifier(Arc<Channel>);

struct Channel {
    reader: UnixStream,
    writer: UnixStream,
    /// The socket holds one byte if and only if this is not empty.
    woken: Mutex<Vec<u64>>,
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Self(Arc::new(Channel { reader, writer, woken: Mutex::default() })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    /// Reports `token`, for an operation that is written in Python.
    fn wake(&self, token: u64) {
        Arc::new(Notify { channel: Arc::clone(&self.0), token }).wake();
    }

    /// Takes the tokens of the operations that were woken.
    fn take(&self) -> Vec<u64> {
        let mut woken = self.0.woken.lock();
        // The read fails if nothing was woken, which is harmless.
        let _ = (&self.0.reader).read(&mut [0]);
        std::mem::take(&mut woken)
    }
}

struct Notify {
    channel: Arc<Channel>,
    token: u64,
}

impl Wake for Notify {
    fn wake(self: Arc<Self>) {
        let mut woken = self.channel.woken.lock();
        if woken.is_empty() {
            // The socket is empty and both of its ends are open, so the write neither blocks nor fails.
            let _ = (&self.channel.writer).write_all(&[0]);
        }
        woken.push(self.token);
    }
}
