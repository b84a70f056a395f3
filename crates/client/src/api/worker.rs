//! The [`Worker`] handle. Its decisions are made in the session.

use std::any::Any;
use std::fmt::{self, Display};
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{Either, join_all, select, try_join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;

use super::ack_and_send::AckFuture;
use super::client::Client;
use super::job::{Job, JobContext, Source, Verdict};
use super::long_runs::UsualDurations;
use super::queue_consumer::QueueConsumer;
use crate::connection::shared::Shared;
use crate::error::Error;
use crate::message::Interruption;
use crate::session::{ClientSession, LeaseId, NextWork, Work};
use crate::settings::WorkerOptions;
use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::{ConsumerId, Name, Tag};
use restante_runtime as runtime;

/// How often [`Worker::hand_over`] looks whether the earlier settlements are answered.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the jobs of one or more queues under one limit on concurrency. Clones are handles to the same worker.
///
/// * It extends the leases of running jobs, and [tells their handlers](Job::interrupted) if one is lost.
/// * A job that is cancelled, is requeued or times out keeps its lease, and so its key, until its handler has ended.
/// * It never runs two jobs of a queue with the same id or key at once, even if a lease is lost and the job is redelivered
///   while its first handler continues.
/// * It runs no job of another queue beside a [suspect](crate::Delivery::is_suspect), so a further crash is blamed on the
///   right job.
/// * It leases only as many jobs as it can start, and prefetches more only while they take less than 10 ms each. A job that
///   has not started within 250 ms goes back to its queue, which counts neither an attempt nor a delivery.
///
/// Either [`Worker::run`] calls a handler, or the application takes jobs with [`Worker::next`]. Dropping the last handle
/// and the last [`Slot`] closes the worker in the background.
///
/// ```no_run
/// # use restante_client::{Client, Error, JobContext, Verdict, WorkerOptions};
/// # async fn resize(image: &[u8]) -> std::io::Result<Vec<u8>> { Ok(Vec::new()) }
/// # async fn example(client: Client) -> Result<(), Error> {
/// let worker = client.worker(["thumbnails", "previews"], WorkerOptions::new(8)).await?;
/// worker
///     .run(async |job: JobContext| {
///         job.progress("resizing");
///         resize(&job.payload).await.map(Verdict::complete)
///     })
///     .await
/// # }
/// ```
#[derive(Clone)]
pub struct Worker(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    key: usize,
    queues: Vec<Name>,
    /// The key of each queue's consumer, and what its jobs share.
    sources: Vec<(usize, Arc<Source>)>,
    /// Empty once the worker is closed.
    consumers: Mutex<Vec<QueueConsumer>>,
    /// One for each queue.
    usual_durations: Vec<UsualDurations>,
    job_timeout: Option<Duration>,
    stop_timeout: Option<Duration>,
    /// Held by the one task that waits for the session, so that a job does not wake all of them.
    receiving: tokio::sync::Mutex<()>,
}

impl Inner {
    fn change<R>(&self, change: impl FnOnce(&mut ClientSession, Duration) -> R) -> R {
        self.shared.with(|state, now| state.change_worker(|session| change(session, now)))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.change(|session, now| session.remove_worker(now, self.key));
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("queues", &self.0.queues).finish_non_exhaustive()
    }
}

/// One place of a [`Worker`]'s concurrency, with the id and the key of the job that has it. Dropping it frees them.
///
/// Keep it for as long as the handler runs, even after its job is settled or interrupted. The worker takes the time until
/// the drop as the job's duration, so drop it before awaiting the outcome of an ack. The drop also ends the lease of an
/// interrupted job.
#[must_use = "dropping the slot tells the worker that the handler has ended"]
pub struct Slot {
    worker: Arc<Inner>,
    index: usize,
    /// The position of the job's queue among those of the worker.
    queue: usize,
    lease: LeaseId,
}

impl Slot {
    /// Awaits the `handler` of this slot's `job`, and calls `report` with its running time if that becomes unusual.
    ///
    /// That is when the job has not reported [progress](Job::progress) for a minute, and has run four times as long as its task
    /// usually does in this worker. The call is repeated at doubling intervals. [`Worker::run`] logs a warning in this way.
    pub async fn watch<F: Future>(&self, job: &JobContext, handler: F, report: impl FnMut(Duration)) -> F::Output {
        let started = runtime::now();
        let usual = &self.worker.usual_durations[self.queue];
        let task = job.task().unwrap_or_default();
        let reports = || self.worker.shared.with_lazy_time(|state, _| state.session.progress_reports(self.lease));
        let output = match select(pin!(handler), pin!(usual.watch(task, reports, report))).await {
            Either::Left((output, _)) => output,
            Either::Right((never, _)) => match never {},
        };
        // A job that hung until it was stopped must not make later ones look usual.
        if job.interruption().is_none() {
            usual.record(task, runtime::now().saturating_duration_since(started));
        }
        output
    }

    /// Interrupts the handler with [`Interruption::TimedOut`], for a job that has a timeout of its own. The job ends with `nack`
    /// when the slot is dropped. A later call replaces `nack`. It does nothing if the job is settled or otherwise interrupted.
    pub fn time_out(&self, nack: Nack) {
        self.worker.change(|session, _| session.interrupt_work(self.lease, Interruption::TimedOut, nack));
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("index", &self.index).finish_non_exhaustive()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.worker.change(|session, now| session.finish_work(now, self.worker.key, self.index));
    }
}

impl Client {
    /// Starts a worker for `queues`, which it serves in turn or by [weight](WorkerOptions::weight). A queue that is named twice counts once.
    ///
    /// # Errors
    /// [`Error::InvalidWorker`] if there is no queue or an option is out of range, and those of
    /// [`Queue::consume_with`](crate::Queue::consume_with).
    pub fn worker<Q: IntoIterator<Item: AsRef<str>>>(
        &self,
        queues: Q,
        options: WorkerOptions,
    ) -> impl Future<Output = Result<Worker, Error>> + Send + use<Q> {
        let client = self.clone();
        let names = queues.into_iter().map(|queue| Name::new(queue.as_ref()));
        let names: Result<Vec<Name>, _> = names.collect();
        async move { Worker::start(&client, names?, options).await }
    }

    /// Nacks a lease of any consumer of the same user, such as one from [`Worker::hand_over`]. The command is queued at once.
    ///
    /// The future fails with [`Error::LeaseEnded`] if the lease has ended otherwise. A consumer's leases end 2 s after its process.
    pub fn nack_lease(&self, consumer: ConsumerId, tag: Tag, nack: Nack) -> AckFuture {
        if !(1..u64::MAX).contains(&tag.0) {
            return AckFuture::new(Err(Error::LeaseEnded(LeaseStatus::NotGranted)));
        }
        let lease = LeaseId { consumer, tag };
        AckFuture::new(Ok(self.handle.0.request(|session, _, token| session.end_lease(lease, Some(nack), Some(token)))))
    }
}

impl Worker {
    async fn start(client: &Client, names: Vec<Name>, options: WorkerOptions) -> Result<Self, Error> {
        let mut queues = Vec::<Name>::new();
        for name in names {
            if !queues.contains(&name) {
                queues.push(name);
            }
        }
        if queues.is_empty() {
            return Err(Error::InvalidWorker("name at least one queue".to_owned()));
        }
        if let Some(queue) = options.weights.keys().find(|name| queues.iter().all(|it| it.as_str() != name.as_str())) {
            return Err(Error::InvalidWorker(format!("queue {queue} has a weight, but the worker does not serve it")));
        }
        let consumer = options.consumer(queues.len())?;
        let starts = queues.iter().map(|queue| QueueConsumer::start(client, queue.clone(), consumer.clone()));
        let consumers = try_join_all(Vec::from_iter(starts)).await?;
        let keys = Vec::from_iter(consumers.iter().map(|consumer| consumer.key));
        let shared = Arc::clone(&client.handle.0);
        Ok(Self(Arc::new(Inner {
            key: shared.with_and_notify(|state, now| state.session.add_worker(now, &keys, &options)),
            shared,
            usual_durations: queues.iter().map(|_| UsualDurations::default()).collect(),
            queues,
            sources: consumers.iter().map(|consumer| (consumer.key, Arc::clone(&consumer.source))).collect(),
            consumers: Mutex::new(consumers),
            job_timeout: options.job_timeout,
            stop_timeout: options.stop_timeout,
            receiving: tokio::sync::Mutex::new(()),
        })))
    }

    /// The names of the worker's queues.
    pub fn queues(&self) -> &[Name] {
        &self.0.queues
    }

    /// Number of jobs whose [`Slot`] has not been dropped.
    pub fn running(&self) -> usize {
        self.0.shared.with_lazy_time(|state, _| state.session.running_work(self.0.key))
    }

    /// Whether the worker is connected to a server and attached to all of its queues, for a readiness probe. It is false during
    /// a failover, and once the worker is closed.
    pub fn is_connected(&self) -> bool {
        self.0.shared.with_lazy_time(|state, _| state.session.is_worker_attached(self.0.key))
    }

    /// Waits until a slot is free and a job can start in it, or returns `None` once the worker has stopped. It is cancel
    /// safe, and any number of tasks may wait at once.
    ///
    /// The caller settles the job. Once that is [interrupted](Job::interrupted), the caller should end its handler, and the
    /// worker settles the job when the slot is dropped.
    ///
    /// If a consumer ends abnormally, the worker stops and one call returns the error: for example [`Error::Rejected`]
    /// with `NoSuchQueue` after a queue was deleted.
    pub async fn next(&self) -> Option<Result<(Job, Slot), Error>> {
        let _receiving = self.0.receiving.lock().await;
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Polls for the result of [`Worker::next`]. Only the waker of the last call is woken.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Option<Result<(Job, Slot), Error>>> {
        let Inner { shared, key, sources, .. } = &*self.0;
        let next = shared.with(|state, now| {
            let next = state.change_worker(|session| session.next_work(now, *key));
            if let NextWork::Pending = next {
                sources.iter().for_each(|(consumer, _)| state.wait_for_arrival(*consumer, context.waker()));
            }
            next
        });
        match next {
            NextWork::Start(Work { queue, slot, lease, delivery }) => {
                let slot = Slot { worker: Arc::clone(&self.0), index: slot, queue, lease };
                Poll::Ready(Some(Ok((Job::new(&sources[queue].1, lease, delivery), slot))))
            }
            NextWork::Pending => Poll::Pending,
            NextWork::Ended(error) => Poll::Ready(error.map(Err)),
        }
    }

    /// Runs `handler` on each job until the worker [stops](Worker::stop), then finishes the running jobs and
    /// [closes](Worker::close) it.
    ///
    /// A job is [finished](Job::finish) with the handler's [`Verdict`], where `()` is an ack. While its results wait for
    /// space, it keeps its lease and costs no attempt. It is [retried](Job::retry) if the handler returns `Err` or panics,
    /// or if a result is rejected for another reason. At the [job timeout](WorkerOptions::job_timeout), the handler's
    /// future is dropped. After any other [interruption](JobContext::interrupted), such as a cancel, a requeue or the queue's
    /// timeout, it is dropped at the [stop timeout](WorkerOptions::stop_timeout). A job that runs [unusually long](Slot::watch) is
    /// logged as a warning.
    ///
    /// The handlers run on the calling task, so spawn work that needs a core of its own. Dropping the future cancels them,
    /// which counts an attempt for each.
    ///
    /// # Errors
    /// The error that ended one of the consumers, or that of closing. It returns `Ok` if the client was closed.
    pub async fn run<F, V, E>(&self, mut handler: impl FnMut(JobContext) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<V, E>>,
        V: Into<Verdict>,
        E: Display,
    {
        let mut running = FuturesUnordered::new();
        let mut result = Ok(());
        let mut is_open = true;
        poll_fn(|context| {
            loop {
                while is_open && let Poll::Ready(next) = self.poll_next(context) {
                    match next {
                        Some(Ok((job, slot))) => running.push(handle(handler(job.context()), job, slot)),
                        Some(Err(error)) => result = Err(error),
                        None => is_open = false,
                    }
                }
                match running.poll_next_unpin(context) {
                    Poll::Ready(Some(())) => {}
                    Poll::Ready(None) if !is_open => return Poll::Ready(()),
                    _ => return Poll::Pending,
                }
            }
        })
        .await;
        result.and(self.close().await)
    }

    /// Starts no more jobs, and at once gives back those that have not started. Running jobs keep their leases.
    pub fn stop(&self) {
        self.0.change(|session, now| session.stop_worker(now, self.0.key));
    }

    /// Stops the worker, and interrupts its handlers with [`Interruption::Shutdown`]. Each job keeps its lease until its handler
    /// has ended or the worker is closed, and is then [given up](Job::give_up).
    pub fn interrupt(&self) {
        self.0.change(|session, now| session.interrupt_worker(now, self.0.key));
    }

    /// Prepares for a supervisor to kill this process: [interrupts](Worker::interrupt) the worker, waits up to `timeout` for the
    /// outcomes of its settlements, and returns the leases of the handlers that still run.
    ///
    /// The worker goes on extending them. After the kill, the supervisor passes each to [`Client::nack_lease`], so that a job
    /// which has timed out loses an attempt and the others do not.
    pub async fn hand_over(&self, timeout: Duration) -> Vec<(ConsumerId, Tag, Nack)> {
        self.interrupt();
        let mut left = timeout;
        loop {
            let pending = self.0.shared.with_lazy_time(|state, _| {
                (left.is_zero() || state.session.is_worker_flushed(self.0.key))
                    .then(|| state.session.pending_nacks(self.0.key))
            });
            if let Some(pending) = pending {
                return pending;
            }
            runtime::sleep(FLUSH_POLL_INTERVAL).await;
            left = left.saturating_sub(FLUSH_POLL_INTERVAL);
        }
    }

    /// Stops the worker, waits for the outcomes of all settlements so far, and ends its consumers. Call it once the handlers
    /// have ended: a job that is neither settled nor interrupted loses its lease, and counts an attempt.
    ///
    /// # Errors
    /// The same as [`QueueConsumer::close`].
    pub async fn close(&self) -> Result<(), Error> {
        self.stop();
        let consumers = std::mem::take(&mut *self.0.consumers.lock());
        join_all(consumers.into_iter().map(QueueConsumer::close)).await.into_iter().collect()
    }
}

/// Runs a handler, and settles its job.
async fn handle<V: Into<Verdict>, E: Display>(handler: impl Future<Output = Result<V, E>>, job: Job, slot: Slot) {
    let retry = |error| Verdict::Nack(Nack::Retry { delay_ms: None, error: Some(error) });
    let handler = async {
        match AssertUnwindSafe(handler).catch_unwind().await {
            Ok(Ok(verdict)) => verdict.into(),
            Ok(Err(error)) => retry(error.to_string()),
            Err(panic) => retry(describe_panic(&*panic)),
        }
    };
    let Some(verdict) = supervise(handler, &job.context(), &slot).await else { return drop(job) };
    let may_wait_for_space = !matches!(verdict, Verdict::Ack | Verdict::Nack(_));
    let finished = match verdict {
        // Only the end of the worker waits for this future.
        Verdict::Complete(result) => Either::Left(job.complete(result).without_flush()),
        verdict => Either::Right(job.finish(verdict)),
    };
    drop(slot);
    if may_wait_for_space {
        // Dropping an error retries its job.
        drop(finished.await);
    }
}

/// Awaits a handler. Returns `None` if it was dropped at the job timeout or the stop timeout.
async fn supervise(handler: impl Future<Output = Verdict>, job: &JobContext, slot: &Slot) -> Option<Verdict> {
    let worker = &slot.worker;
    let warn = |running: Duration| {
        let running_s = running.as_secs();
        tracing::warn!(queue = %job.queue(), job = %job.id(), task = job.task(), running_s, "a job is running unusually long");
    };
    let stop = async {
        let Some(timeout) = worker.stop_timeout else { return std::future::pending().await };
        let interruption = job.interrupted().await;
        runtime::sleep(timeout).await;
        tracing::warn!(queue = %job.queue(), job = %job.id(), %interruption, "dropping a handler that has not stopped");
    };
    let run = async {
        match select(pin!(slot.watch(job, handler, warn)), pin!(stop)).await {
            Either::Left((verdict, _)) => Some(verdict),
            Either::Right(_) => None,
        }
    };
    let Some(timeout) = worker.job_timeout else { return run.await };
    runtime::timeout(timeout, run).await.unwrap_or_else(|_| {
        // The session's timer may not have fired yet.
        worker.change(|session, _| session.time_out_work(worker.key, slot.index));
        None
    })
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    message.map_or("panicked".to_owned(), |message| format!("panicked: {message}"))
}
