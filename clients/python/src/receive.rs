//! Consumers, readers and other streams.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker};

use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyo3::prelude::*;
use restante_client::{self as rust, Bookmark, Offset, TopicEvent};
use tokio::sync::Notify;

use crate::delivery::Delivery;
use crate::engine::{Engine, Local};
use crate::failure::Failure;
use crate::operation::{Operation, Value};
use crate::send::close;
use crate::values::Data;

/// A handle that several threads or tasks may wait on, and that any of them may stop or close meanwhile.
struct Source<T>(Local<Arc<SourceState<T>>>);

struct SourceState<T> {
    /// `None` once it is closed. Never locked across a wait.
    handle: Mutex<Option<T>>,
    stopped: AtomicBool,
    /// A Rust handle remembers one waker. This one wakes all waiters.
    changed: Arc<WakeAll>,
}

#[derive(Default)]
struct WakeAll(Notify);

impl Wake for WakeAll {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

impl<T: Send + 'static> Source<T> {
    fn new(engine: &'static Engine, handle: T) -> Self {
        let state = SourceState { handle: Mutex::new(Some(handle)), stopped: false.into(), changed: Arc::default() };
        Self(Local::new(engine, Arc::new(state)))
    }

    /// An operation for the next item, or for `None` at the end. An item is only taken by the poll that returns it.
    fn next<I, E, V>(
        &self,
        poll: impl Fn(&mut T, &mut Context<'_>) -> Poll<Option<Result<I, E>>> + Send + 'static,
        convert: impl FnOnce(&'static Engine, I) -> V + Send + 'static,
    ) -> PyResult<Operation>
    where
        E: Into<Failure>,
        V: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let engine = self.0.engine();
        let state = self.0.with(Arc::clone)?;
        Ok(Operation::new(engine, async move {
            let waker = Waker::from(Arc::clone(&state.changed));
            loop {
                let changed = state.changed.0.notified();
                {
                    let mut handle = state.handle.lock();
                    let Some(handle) = handle.as_mut().filter(|_| !state.stopped.load(Relaxed)) else {
                        return Ok(None);
                    };
                    if let Poll::Ready(item) = poll(handle, &mut Context::from_waker(&waker)) {
                        state.changed.0.notify_waiters();
                        return Ok(item.transpose().map_err(Into::into)?.map(|item| convert(engine, item)));
                    }
                }
                changed.await;
            }
        }))
    }

    fn with<R>(&self, work: impl FnOnce(&T) -> R) -> PyResult<R> {
        let result = self.0.with(|state| state.handle.lock().as_ref().map(work))?;
        Ok(result.ok_or_else(|| Failure::closed("consumer or reader"))?)
    }

    /// Ends all current and future waits for an item, but keeps the handle open.
    fn stop(&self) -> PyResult<()> {
        Ok(self.0.with(|state| {
            state.stopped.store(true, Relaxed);
            state.changed.0.notify_waiters();
        })?)
    }

    fn close<F>(&self, closer: impl FnOnce(T) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<(), rust::Error>> + Send + 'static,
    {
        self.stop()?;
        Ok(close(self.0.engine(), self.0.with(|state| state.handle.lock().take())?, closer))
    }
}

/// Any stream whose items need no further calls.
#[pyclass(frozen, module = "restante._native")]
pub struct Stream(Source<BoxStream<'static, Result<Value, Failure>>>);

impl Stream {
    pub fn new<V, E>(engine: &'static Engine, items: impl futures::Stream<Item = Result<V, E>> + Send + 'static) -> Self
    where
        V: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + 'static,
    {
        Self(Source::new(engine, items.map_ok(Value::new).map_err(Into::into).fuse().boxed()))
    }
}

#[pymethods]
impl Stream {
    fn next(&self) -> PyResult<Operation> {
        self.0.next(|stream, context| stream.poll_next_unpin(context), |_, item| item)
    }

    fn stop(&self) -> PyResult<()> {
        self.0.stop()
    }

    fn close(&self) -> PyResult<Operation> {
        self.0.close(async |stream| {
            drop(stream);
            Ok(())
        })
    }
}

#[pyclass(frozen, module = "restante._native")]
pub struct Consumer(Source<rust::Consumer>);

impl Consumer {
    pub fn new(engine: &'static Engine, consumer: rust::Consumer) -> Self {
        Self(Source::new(engine, consumer))
    }
}

#[pymethods]
impl Consumer {
    fn next(&self) -> PyResult<Operation> {
        self.0.next(|consumer, context| consumer.poll_next_unpin(context), Delivery::new)
    }

    fn next_batch(&self, max: usize) -> PyResult<Operation> {
        self.0.next(
            move |consumer, context| pin!(consumer.next_batch(max)).poll(context),
            |engine, batch| batch.into_iter().map(|message| Delivery::new(engine, message)).collect::<Vec<_>>(),
        )
    }

    fn registration(&self) -> PyResult<Option<u64>> {
        self.0.with(|consumer| consumer.registration().map(|id| id.0))
    }

    fn ack_up_to(&self, offset: u64) -> PyResult<()> {
        self.0.with(|consumer| consumer.ack_up_to(Offset(offset)))
    }

    fn flush(&self) -> PyResult<Operation> {
        let flushed = self.0.with(rust::Consumer::flush)?;
        Ok(Operation::new(self.0.0.engine(), async move { Ok(flushed.await?) }))
    }

    fn stop(&self) -> PyResult<()> {
        self.0.stop()
    }

    fn close(&self) -> PyResult<Operation> {
        self.0.close(rust::Consumer::close)
    }
}

#[pyclass(frozen, module = "restante._native")]
pub struct QueueConsumer(Source<rust::QueueConsumer>);

impl QueueConsumer {
    pub fn new(engine: &'static Engine, consumer: rust::QueueConsumer) -> Self {
        Self(Source::new(engine, consumer))
    }
}

#[pymethods]
impl QueueConsumer {
    fn next(&self) -> PyResult<Operation> {
        self.0.next(|consumer, context| consumer.poll_next_unpin(context), Delivery::of_job)
    }

    fn id(&self) -> PyResult<Option<u64>> {
        self.0.with(|consumer| consumer.id().map(|id| id.0))
    }

    fn set_prefetch(&self, prefetch: u32) -> PyResult<()> {
        self.0.with(|consumer| consumer.set_prefetch(prefetch))
    }

    fn return_prefetched(&self) -> PyResult<()> {
        self.0.with(rust::QueueConsumer::return_prefetched)
    }

    fn stop(&self) -> PyResult<()> {
        self.0.stop()
    }

    fn close(&self) -> PyResult<Operation> {
        self.0.close(rust::QueueConsumer::close)
    }
}

#[pyclass(frozen, module = "restante._native")]
pub struct TopicReader(Source<rust::TopicReader>);

impl TopicReader {
    pub fn new(engine: &'static Engine, reader: rust::TopicReader) -> Self {
        Self(Source::new(engine, reader))
    }
}

#[pymethods]
impl TopicReader {
    /// Yields a delivery, a number of missed offsets, or a bookmark. Unless `follow`, it ends when it has caught up.
    fn next(&self, follow: bool) -> PyResult<Operation> {
        self.0.next(
            move |reader, context| {
                if !follow && reader.is_caught_up() {
                    return Poll::Ready(None);
                }
                match reader.poll_next_unpin(context) {
                    // The last page is empty if its messages were replaced or have expired.
                    Poll::Pending if !follow && reader.is_caught_up() => Poll::Ready(None),
                    polled => polled,
                }
            },
            |engine, event| match event {
                TopicEvent::Message(message) => Value::new(Delivery::new(engine, message)),
                TopicEvent::Missed(count) => Value::new(count),
                TopicEvent::Moved(to) => Value::new(Data(to)),
            },
        )
    }

    /// The bookmark, the end, and whether the reader has caught up.
    fn position(&self) -> PyResult<(Data<Bookmark>, u64, bool)> {
        self.0.with(|reader| (Data(reader.bookmark()), reader.end().0, reader.is_caught_up()))
    }

    fn commit(&self) -> PyResult<Operation> {
        let committed = self.0.with(rust::TopicReader::commit)?;
        Ok(Operation::new(self.0.0.engine(), async move { Ok(committed.await?) }))
    }

    fn stop(&self) -> PyResult<()> {
        self.0.stop()
    }

    fn close(&self) -> PyResult<Operation> {
        self.0.close(rust::TopicReader::close)
    }
}
