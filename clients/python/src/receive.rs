//! Consumers, readers and other streams, and the messages that they yield.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyo3::prelude::*;
use restante_client::{self as rust, Address, Bookmark, DeliveryReceipt, History, Nack, Offset, Outgoing, TopicEvent};
use tokio::sync::Notify;

use crate::engine::{Engine, Local};
use crate::failure::Failure;
use crate::operation::{Operation, Outcome, Value};
use crate::send::{Message, close};
use crate::values::{Arg, Data};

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
        let (engine, state) = (self.0.engine(), self.0.with(Arc::clone)?);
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

/// A received message of any kind.
#[pyclass(frozen, module = "restante._native")]
pub struct Delivery(Local<Received>);

struct Received {
    message: rust::Delivery,
    /// Set for a queue's message. It is empty once the job is settled.
    job: Option<Arc<Mutex<Option<rust::Job>>>>,
}

fn already_settled() -> Failure {
    Failure::new("lease_ended", "Settled", "the job was already acked or nacked")
}

impl Delivery {
    pub fn new(engine: &'static Engine, message: rust::Delivery) -> Self {
        Self(Local::new(engine, Received { message, job: None }))
    }

    fn of_job(engine: &'static Engine, job: rust::Job) -> Self {
        let message = rust::Delivery::clone(&job);
        Self(Local::new(engine, Received { message, job: Some(Arc::new(Mutex::new(Some(job)))) }))
    }

    fn message(&self) -> &rust::Delivery {
        &self.0.data().message
    }

    /// Calls `of_job` if this is a job, which is then settled, and otherwise `of_message`.
    fn settle<A, R>(
        &self,
        argument: A,
        of_job: impl FnOnce(rust::Job, A) -> R,
        of_message: impl FnOnce(&rust::Delivery, A) -> R,
    ) -> PyResult<R> {
        Ok(self.0.with(|received| match &received.job {
            Some(job) => job.lock().take().map(|job| of_job(job, argument)).ok_or_else(already_settled),
            None => Ok(of_message(&received.message, argument)),
        })??)
    }

    /// Waits for a job's ack-and-send, and takes the job back if it is still unsettled then.
    fn await_results(&self, sent: rust::AckAndSendFuture) -> Operation {
        let slot = self.0.data().job.clone();
        Operation::new(self.0.engine(), async move {
            let Err(failed) = sent.await else { return Ok(()) };
            if let Some(slot) = slot {
                *slot.lock() = failed.job.map(|job| *job);
            }
            Err(failed.error.into())
        })
    }

    fn nack(&self, nack: Nack) -> PyResult<Outcome> {
        let nacked =
            self.settle(nack, |job, nack| job.nack(nack).boxed(), |message, nack| message.nack(nack).boxed())?;
        Ok(Outcome::new(self.0.engine(), nacked))
    }
}

#[pymethods]
impl Delivery {
    #[getter]
    fn payload(&self) -> &[u8] {
        &self.message().payload
    }

    #[getter]
    fn headers(&self) -> Vec<(String, String)> {
        self.message().headers.to_vec()
    }

    #[getter]
    fn offset(&self) -> u64 {
        self.message().offset.0
    }

    #[getter]
    fn id(&self) -> u64 {
        self.message().message_id.0
    }

    #[getter]
    fn sender(&self) -> &str {
        &self.message().from
    }

    #[getter]
    fn producer(&self) -> u64 {
        self.message().producer.0
    }

    #[getter]
    fn sequence(&self) -> u64 {
        self.message().sequence.0
    }

    #[getter]
    fn timestamp(&self) -> SystemTime {
        self.message().timestamp
    }

    #[getter]
    fn redelivered(&self) -> bool {
        self.message().redelivered
    }

    #[getter]
    fn delivery_count(&self) -> u32 {
        self.message().delivery_count()
    }

    #[getter]
    fn attempt(&self) -> u32 {
        self.message().attempt()
    }

    #[getter]
    fn ttl_ms(&self) -> Option<u128> {
        self.message().ttl.map(|ttl| ttl.as_millis())
    }

    #[getter]
    fn topic(&self) -> Option<&str> {
        self.message().topic.as_deref()
    }

    #[getter]
    fn key(&self) -> Option<&str> {
        self.message().key()
    }

    #[getter]
    fn reply_to(&self) -> Option<String> {
        self.message().reply_to().map(|name| name.to_string())
    }

    #[getter]
    fn priority(&self) -> u8 {
        self.message().priority
    }

    #[getter]
    fn malformed(&self) -> bool {
        self.message().malformed
    }

    #[getter]
    fn receipt(&self) -> Data<Option<DeliveryReceipt>> {
        Data(self.message().receipt)
    }

    #[getter]
    fn history(&self) -> Data<Option<&History>> {
        Data(self.message().history.as_deref())
    }

    /// Whether this is a job that was settled.
    #[getter]
    fn settled(&self) -> PyResult<bool> {
        Ok(self.0.with(|received| received.job.as_ref().is_some_and(|job| job.lock().is_none()))?)
    }

    /// Only the ack of a job has an outcome.
    fn ack(&self) -> PyResult<Option<Outcome>> {
        let of_message = |message: &rust::Delivery, ()| {
            message.ack();
            None
        };
        Ok(self.settle((), |job, ()| Some(job.ack()), of_message)?.map(|acked| Outcome::new(self.0.engine(), acked)))
    }

    fn release(&self) -> PyResult<Outcome> {
        self.nack(Nack::Release)
    }

    fn retry(&self, error: Option<String>, delay: Option<Arg<Duration>>) -> PyResult<Outcome> {
        self.nack(Nack::Retry { delay_ms: delay.map(|delay| crate::values::millis(delay.0)), error })
    }

    fn dead_letter(&self, reason: String) -> PyResult<Outcome> {
        self.nack(Nack::DeadLetter { reason })
    }

    fn extend(&self, duration: Arg<Duration>) -> PyResult<Outcome> {
        let extended = self.0.with(|received| Some(received.job.as_ref()?.lock().as_ref()?.extend(duration.0)))?;
        Ok(Outcome::new(self.0.engine(), extended.ok_or_else(already_settled)?))
    }

    fn ack_and_send(&self, results: Vec<(Arg<Address>, Arg<rust::Message>)>) -> PyResult<Operation> {
        self.settle(
            results.into_iter().map(|(to, message)| Outgoing::new(to.0, message.0)),
            |job, results| self.await_results(job.ack_and_send(results)),
            |message, results| Operation::new(self.0.engine(), message.ack_and_send(results).map(|sent| Ok(sent?))),
        )
    }

    /// Acks and replies atomically. It is a plain ack if the message is not a request or the requester is gone.
    fn reply(&self, reply: Arg<rust::Message>) -> PyResult<Operation> {
        let of_message = |request: &rust::Delivery, reply| {
            let request = request.clone();
            let reply = request.reply_to().map(|to| Outgoing::new(Address::Inbox(to), request.reply(reply)));
            let sent = reply.map(|reply| request.ack_and_send([reply]));
            Operation::new(self.0.engine(), async move {
                match futures::future::OptionFuture::from(sent).await {
                    None
                    | Some(Err(rust::Error::Send(rust::SendError::Rejected(rust::SendRejection::NoSuchClient)))) => {
                        request.ack();
                    }
                    Some(sent) => sent?,
                }
                Ok(())
            })
        };
        self.settle(reply.0, |job, reply| self.await_results(job.reply(reply)), of_message)
    }

    fn as_reply(&self, reply: Arg<rust::Message>) -> Message {
        Message(self.message().reply(reply.0))
    }
}
