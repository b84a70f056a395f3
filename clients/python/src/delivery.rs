//! Received messages, and the ways to settle them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures::{FutureExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use pyo3::prelude::*;
use restante_client::{
    self as rust, AckAndSendError, Address, DeliveryReceipt, History, Interruption, JobContext, Nack, Outgoing, Verdict,
};

use crate::engine::{Engine, Local};
use crate::failure::Failure;
use crate::operation::{Operation, Outcome};
use crate::send::Message;
use crate::values::{Arg, Data, millis};

/// A received message of any kind, and how often its handler has reported progress.
#[pyclass(frozen, module = "restante._native")]
pub struct Delivery(Local<Received>, AtomicU64);

enum Received {
    Message(rust::Delivery),
    /// A queue's message.
    Job(JobContext, Arc<Held>),
}

/// A job until it is settled.
type Held = Mutex<Option<rust::Job>>;

/// What replaces the queue's retry settings for one failed attempt.
#[derive(Clone, Copy)]
pub struct Retry {
    max_attempts: Option<u32>,
    delay_ms: Option<u64>,
}

impl Retry {
    pub fn new(max_attempts: Option<u32>, delay: Option<Arg<Duration>>) -> Result<Self, Failure> {
        match max_attempts {
            Some(0) => Err(Failure::invalid("max_attempts must be at least 1, not 0")),
            _ => Ok(Self { max_attempts, delay_ms: delay.map(|delay| millis(delay.0)) }),
        }
    }

    /// Like [`rust::Delivery::limited_retry`], where the limit and the error are optional.
    pub fn nack(self, attempt: u32, error: Option<String>) -> Nack {
        let delay_ms = self.delay_ms;
        match self.max_attempts {
            None => Nack::Retry { delay_ms, error },
            Some(max_attempts) if attempt < max_attempts => Nack::RetryUpTo { max_attempts, delay_ms, error },
            Some(_) => Nack::DeadLetter { reason: error.unwrap_or_else(|| "the last attempt has failed".to_owned()) },
        }
    }
}

fn already_settled() -> Failure {
    Failure::new("lease_ended", "Settled", "the job was already acked or nacked")
}

fn interruption_name(interruption: Interruption) -> &'static str {
    match interruption {
        Interruption::LeaseLost => "lease_lost",
        Interruption::Cancelled => "cancelled",
        Interruption::TimedOut => "timed_out",
        Interruption::Shutdown => "shutdown",
    }
}

impl Delivery {
    pub fn new(engine: &'static Engine, message: rust::Delivery) -> Self {
        Self(Local::new(engine, Received::Message(message)), AtomicU64::new(0))
    }

    pub fn of_job(engine: &'static Engine, job: rust::Job) -> Self {
        Self(Local::new(engine, Received::Job(job.context(), Arc::new(Mutex::new(Some(job))))), AtomicU64::new(0))
    }

    fn message(&self) -> &rust::Delivery {
        match self.0.data() {
            Received::Message(message) => message,
            Received::Job(context, _) => context,
        }
    }

    /// Calls `work` with the parts of a job.
    fn with_job<R>(&self, work: impl FnOnce(&JobContext, &Arc<Held>) -> R) -> Result<R, Failure> {
        self.0.with(|received| match received {
            Received::Job(context, held) => Ok(work(context, held)),
            Received::Message(_) => Err(Failure::invalid("the message is not from a queue")),
        })?
    }

    /// Calls `of_job` if this is a job, which is then settled, and otherwise `of_message`.
    fn settle<A, R>(
        &self,
        argument: A,
        of_job: impl FnOnce(rust::Job, A) -> R,
        of_message: impl FnOnce(&rust::Delivery, A) -> R,
    ) -> PyResult<R> {
        Ok(self.0.with(|received| match received {
            Received::Job(_, held) => held.lock().take().map(|job| of_job(job, argument)).ok_or_else(already_settled),
            Received::Message(message) => Ok(of_message(message, argument)),
        })??)
    }

    /// Waits for a job's ack-and-send, and takes the job back if it is still unsettled then.
    fn await_results(&self, sent: impl Future<Output = Result<(), AckAndSendError>> + Send + 'static) -> Operation {
        let place = match self.0.data() {
            Received::Job(_, held) => Some(Arc::clone(held)),
            Received::Message(_) => None,
        };
        Operation::new(self.0.engine(), async move {
            let Err(failed) = sent.await else { return Ok(()) };
            if let Some(place) = place {
                *place.lock() = failed.job.map(|job| *job);
            }
            Err(failed.error.into())
        })
    }

    fn nack_job(&self, nack: impl FnOnce(rust::Job) -> rust::AckFuture) -> PyResult<Outcome> {
        let nacked = self.with_job(|_, held| held.lock().take().map(nack))?;
        Ok(Outcome::new(self.0.engine(), nacked.ok_or_else(already_settled)?))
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

    /// The first value of a header.
    fn header(&self, name: &str) -> Option<&str> {
        self.message().headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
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
    fn missed(&self) -> u64 {
        self.message().missed()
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
    fn group(&self) -> Option<&str> {
        self.message().group()
    }

    #[getter]
    fn suspect(&self) -> bool {
        self.message().is_suspect()
    }

    #[getter]
    fn starts_once(&self) -> bool {
        self.message().starts_once()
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

    #[getter]
    fn queue(&self) -> Option<&str> {
        match self.0.data() {
            Received::Job(context, _) => Some(context.queue()),
            Received::Message(_) => None,
        }
    }

    #[getter]
    fn settled(&self) -> PyResult<bool> {
        Ok(self.with_job(|_, held| held.lock().is_none())?)
    }

    #[getter]
    fn interruption(&self) -> PyResult<Option<&'static str>> {
        Ok(self.with_job(|context, _| context.interruption().map(interruption_name))?)
    }

    fn interrupted(&self) -> PyResult<Operation> {
        let interrupted = self.with_job(|context, _| context.interrupted())?;
        Ok(Operation::new(self.0.engine(), async move { Ok(interruption_name(interrupted.await)) }))
    }

    #[getter]
    fn progress_reports(&self) -> u64 {
        self.1.load(Ordering::Relaxed)
    }

    fn progress(&self, text: &str) -> PyResult<Outcome> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Ok(Outcome::new(self.0.engine(), self.with_job(|context, _| context.progress(text))?))
    }

    fn dependencies(&self, start: u32, limit: u32) -> PyResult<Operation> {
        let page = self.with_job(|context, _| context.dependencies(start, limit))?;
        Ok(Operation::new(self.0.engine(), async move { Ok(Data(page.await?)) }))
    }

    fn pause_queue(&self, duration: Arg<Duration>) -> PyResult<Operation> {
        let paused = self.with_job(|context, _| context.pause_queue(duration.0))?;
        Ok(Operation::new(self.0.engine(), async move { Ok(paused.await?) }))
    }

    /// Stores the payload of `result`. If the client rejects that, this raises, and the job stays unsettled.
    fn complete(&self, result: Arg<rust::Message>) -> PyResult<Outcome> {
        let engine = self.0.engine();
        Ok(self.with_job(|_, held| {
            let mut place = held.lock();
            let mut completed = place.take().ok_or_else(already_settled)?.complete(result.0.payload().clone());
            // A poll asks the server for a flush, so only the future of a result that is rejected at once is polled here.
            let is_too_large = result.0.payload().len() > restante_proto::limits::JOB_RESULT_BYTES_MAX;
            match is_too_large.then(|| (&mut completed).now_or_never()).flatten() {
                Some(Err(AckAndSendError { error, job: Some(job), .. })) => {
                    *place = Some(*job);
                    Err(Failure::from(error))
                }
                Some(outcome) => Ok(Outcome::new(engine, std::future::ready(outcome.map_err(rust::Error::from)))),
                None => Ok(Outcome::new(engine, completed.map_err(rust::Error::from))),
            }
        })??)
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

    #[pyo3(signature = (error, delay, max_attempts=None))]
    fn retry(
        &self,
        error: Option<String>,
        delay: Option<Arg<Duration>>,
        max_attempts: Option<u32>,
    ) -> PyResult<Outcome> {
        self.nack(Retry::new(max_attempts, delay)?.nack(self.attempt(), error))
    }

    fn decline(&self, reason: &str, build: Option<&str>) -> PyResult<Outcome> {
        self.nack_job(|job| job.decline(build, reason))
    }

    fn give_up(&self, reason: &str) -> PyResult<Outcome> {
        self.nack_job(|job| job.give_up(reason))
    }

    fn postpone(&self, delay: Arg<Duration>) -> PyResult<Outcome> {
        self.nack(Nack::Postpone { delay_ms: millis(delay.0) })
    }

    fn dead_letter(&self, reason: String) -> PyResult<Outcome> {
        self.nack(Nack::DeadLetter { reason })
    }

    fn extend(&self, duration: Arg<Duration>) -> PyResult<Outcome> {
        let extended = self.with_job(|_, held| Some(held.lock().as_ref()?.extend(duration.0)))?;
        Ok(Outcome::new(self.0.engine(), extended.ok_or_else(already_settled)?))
    }

    /// Only a job can wait for a full destination.
    fn ack_and_send(
        &self,
        results: Vec<(Arg<Address>, Arg<rust::Message>)>,
        wait_if_full: bool,
    ) -> PyResult<Operation> {
        self.settle(
            results.into_iter().map(|(to, message)| Outgoing::new(to.0, message.0)),
            |job, results| match wait_if_full {
                true => self.await_results(job.finish(Verdict::Send(results.collect()))),
                false => self.await_results(job.ack_and_send(results)),
            },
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
        self.settle(reply.0, |job, reply| self.await_results(job.finish(Verdict::Reply(reply))), of_message)
    }

    fn as_reply(&self, reply: Arg<rust::Message>) -> Message {
        Message(self.message().reply(reply.0))
    }
}
