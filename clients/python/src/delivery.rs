//! Received messages, and the ways to settle them.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::select;
use futures::{FutureExt as _, TryFutureExt as _};
use parking_lot::Mutex;
use pyo3::prelude::*;
use restante_client::{
    self as rust, AckAndSendError, Address, DeliveryReceipt, History, Interruption, JobContext, Nack, Outgoing, Verdict,
};
use tokio::sync::SetOnce;

use crate::engine::{Engine, Local};
use crate::failure::Failure;
use crate::operation::{Operation, Outcome};
use crate::send::Message;
use crate::values::{Arg, Data, millis};

/// A received message of any kind.
#[pyclass(frozen, module = "restante._native")]
pub struct Delivery(Local<Received>);

enum Received {
    Message(rust::Delivery),
    /// A queue's message.
    Job(JobContext, Arc<Held>),
}

/// A job that its handler and its worker can both settle.
pub struct Held {
    /// Taken when it is settled.
    job: Mutex<Option<rust::Job>>,
    /// Set if the worker has taken the job from its handler.
    interruption: SetOnce<Interruption>,
}

impl Held {
    /// Takes the job from its handler, unless that has settled it.
    pub fn interrupt(&self, interruption: Interruption) -> Option<rust::Job> {
        let mut place = self.job.lock();
        let job = place.take()?;
        let _ = self.interruption.set(job.interruption().unwrap_or(interruption));
        Some(job)
    }
}

fn already_settled() -> Failure {
    Failure::new("lease_ended", "Settled", "the job was already acked or nacked, or has timed out")
}

fn interruption_name(interruption: Interruption) -> &'static str {
    match interruption {
        Interruption::LeaseLost => "lease_lost",
        Interruption::Cancelled => "cancelled",
        Interruption::TimedOut => "timed_out",
    }
}

impl Delivery {
    pub fn new(engine: &'static Engine, message: rust::Delivery) -> Self {
        Self(Local::new(engine, Received::Message(message)))
    }

    pub fn of_job(engine: &'static Engine, job: rust::Job) -> Self {
        Self::holding(engine, job).0
    }

    /// Like [`Delivery::of_job`], and also returns the worker's handle to the job.
    pub fn holding(engine: &'static Engine, job: rust::Job) -> (Self, Arc<Held>) {
        let context = job.context();
        let held = Arc::new(Held { job: Mutex::new(Some(job)), interruption: SetOnce::new() });
        (Self(Local::new(engine, Received::Job(context, Arc::clone(&held)))), held)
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
            Received::Job(_, held) => {
                held.job.lock().take().map(|job| of_job(job, argument)).ok_or_else(already_settled)
            }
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
                *place.job.lock() = failed.job.map(|job| *job);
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
        Ok(self.with_job(|_, held| held.job.lock().is_none())?)
    }

    #[getter]
    fn interruption(&self) -> PyResult<Option<&'static str>> {
        Ok(self.with_job(|context, held| {
            held.interruption.get().copied().or_else(|| context.interruption()).map(interruption_name)
        })?)
    }

    fn interrupted(&self) -> PyResult<Operation> {
        let (by_cluster, held) = self.with_job(|context, held| (context.interrupted(), Arc::clone(held)))?;
        Ok(Operation::new(self.0.engine(), async move {
            let by_worker = pin!(held.interruption.wait().map(|interruption| *interruption));
            Ok(interruption_name(select(by_worker, by_cluster).await.factor_first().0))
        }))
    }

    fn progress(&self, text: &str) -> PyResult<Outcome> {
        Ok(Outcome::new(self.0.engine(), self.with_job(|context, _| context.progress(text))?))
    }

    /// Stores the payload of `result`. If the client rejects that, this raises, and the job stays unsettled.
    fn complete(&self, result: Arg<rust::Message>) -> PyResult<Outcome> {
        let engine = self.0.engine();
        Ok(self.with_job(|_, held| {
            let mut place = held.job.lock();
            let mut completed = place.take().ok_or_else(already_settled)?.complete(result.0.payload().clone());
            match (&mut completed).now_or_never() {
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

    fn retry(&self, error: Option<String>, delay: Option<Arg<Duration>>) -> PyResult<Outcome> {
        self.nack(Nack::Retry { delay_ms: delay.map(|delay| millis(delay.0)), error })
    }

    fn postpone(&self, delay: Arg<Duration>) -> PyResult<Outcome> {
        self.nack(Nack::Postpone { delay_ms: millis(delay.0) })
    }

    fn dead_letter(&self, reason: String) -> PyResult<Outcome> {
        self.nack(Nack::DeadLetter { reason })
    }

    fn extend(&self, duration: Arg<Duration>) -> PyResult<Outcome> {
        let extended = self.with_job(|_, held| Some(held.job.lock().as_ref()?.extend(duration.0)))?;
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
