//! `restante work`: runs a program for each job of some queues.
//!
//! The client's [`Worker`] decides which jobs are leased and started. This module runs their programs, and reports.

mod dependencies;
mod probe;

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures::future::Fuse;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use restante_client::{
    AckAndSendError, Address, CORRELATION_ID, Client, Error, ErrorCode, Interruption, Job, JobContext, LeaseStatus,
    Message, Nack, Outgoing, REPLY_TO, Slot, Verdict, Worker, WorkerOptions,
};
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY};
use restante_proto::{Name, limits};
use restante_runtime as runtime;

use crate::commands::consume;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::lines::Outcome;
use crate::common::output::{counted, grouped, human_duration, human_size, joined, print_stderr, printable};
use crate::common::values;
use crate::local::program::{Exited, Input, POSTPONE_DEFAULT, Program, Stdout};

/// The headers that a result in another queue or a topic takes over from its job.
const INHERITED_HEADERS: [&str; 4] = [MESSAGE_KEY, MESSAGE_GROUP, REPLY_TO, CORRELATION_ID];
/// An ack that takes longer than this is reported.
const SLOW_ACK: Duration = Duration::from_secs(5);
/// How long a worker that has killed its programs waits for their end, and for acks that are in flight.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// For the health probe: the worker while it takes jobs, or else why it does not.
type State = RefCell<Result<Worker, &'static str>>;

/// Run a program for each job of one or more queues.
///
/// The program gets the payload on stdin, and its exit code decides what happens to the job. The lease is extended for as
/// long as the program runs. If the job is cancelled or requeued, reaches its queue's timeout or loses its lease, the
/// program and its subprocesses get SIGTERM, and later SIGKILL. The job keeps its key until they are gone. A program that runs
/// unusually long is reported with its pid. Start any number of workers, on any machines.
///
/// The program's stdout is printed, and is stored as the job's result if the queue has --keep-results or another job
/// depends on it. If the job is a
/// request, stdout is the reply instead. With --send-to or --publish-to, it is sent there instead, and the job waits while
/// that destination is full. Each of these is atomic with the ack, so a result appears once even if a job runs again.
///
/// Ctrl-C or SIGTERM returns the prefetched jobs, and lets the running ones finish. A second signal kills them,
/// which costs their jobs no attempt. In a queue with --max-attempts 1, they are dead-lettered instead.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante work jobs -- cat
  restante work images videos --name media --concurrency 4 --job-timeout 5min -- ./convert.sh
  restante work texts --send-to shouts -- tr a-z A-Z
  restante work jobs -- sh -c 'echo \"attempt $RESTANTE_ATTEMPT at job $RESTANTE_JOB_ID: $(cat)\"'

The program's exit code:
  0        acks the job
  75       postpones it without spending an attempt: by 10s, or by a last line of stdout such as 30s
  65       dead-letters it at once
  79       declines it: it goes to a worker with another --build, without spending an attempt
  other    retries it after the backoff. The end of stderr is stored as the error

The program's environment:
  RESTANTE_QUEUE, RESTANTE_JOB_ID, RESTANTE_OFFSET, RESTANTE_FROM, RESTANTE_TIMESTAMP
  RESTANTE_MESSAGE_ID                            the same as RESTANTE_JOB_ID
  RESTANTE_PRIORITY                              0 to 3
  RESTANTE_ATTEMPT, RESTANTE_DELIVERY_COUNT      both count from 1
  RESTANTE_KEY, RESTANTE_GROUP, RESTANTE_TOPIC   if the message has one
  RESTANTE_TASK                                  likewise
  RESTANTE_DEPENDENCIES                          a file of JSON lines, with --dependencies
  RESTANTE_HEADERS                               a JSON object
It does not get RESTANTE_TOKEN, RESTANTE_TOKEN_FILE, RESTANTE_CERT or RESTANTE_CERT_KEY.")]
pub struct Work {
    /// Queue names
    #[arg(value_name = "QUEUE", required = true)]
    queues: Vec<Name>,
    /// The program and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
    /// The name under which the queues list this worker, beside its host and pid
    #[arg(long, value_name = "NAME")]
    name: Option<Name>,
    /// Maximum number of programs that run at once, for all queues together
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PREFETCH_MAX)))]
    concurrency: u32,
    /// Maximum number of leased jobs per queue, including those that run. The worker leases only what it can start soon
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PREFETCH_MAX)))]
    prefetch: Option<u32>,
    /// Exit after running the program this many times, not counting jobs that it declines
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Terminate a program that runs longer than this, with the processes that it started, and retry its job
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    job_timeout: Option<Duration>,
    /// After Ctrl-C or SIGTERM, terminate the programs that still run after this long, and give their jobs back
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    grace: Option<Duration>,
    /// The time between SIGTERM and SIGKILL when a program is terminated
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "5s")]
    kill_after: Duration,
    /// A queue's share of the starts while several have jobs waiting, from 1, the default, to 1000. May be repeated
    #[arg(long, value_name = "QUEUE=N", value_parser = weight)]
    weight: Vec<(String, u32)>,
    /// Identifies the program's code, e.g. by its commit, so that workers with the same code do not all try a declined job
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    build: Option<String>,
    /// Answer GET /health/live and /health/ready at this address. The worker is ready while it is connected and not stopping
    #[arg(long, value_name = "[HOST:]PORT", value_parser = probe::address)]
    health: Option<String>,
    /// Give the program a file with its job's dependencies and their results, as `restante job dependencies --json` prints them
    #[arg(long)]
    dependencies: bool,
    /// Send the program's stdout to this queue, unless it is empty. It keeps the job's key, group and reply address
    #[arg(long, value_name = "QUEUE")]
    send_to: Option<Name>,
    /// Like --send-to, for a topic
    #[arg(long, value_name = "TOPIC", value_parser = Name::topic, conflicts_with = "send_to")]
    publish_to: Option<Name>,
}

fn weight(text: &str) -> Result<(String, u32), &'static str> {
    let parsed = text.rsplit_once('=').and_then(|(queue, weight)| Some((queue.to_owned(), weight.parse().ok()?)));
    parsed.ok_or("expected QUEUE=N, e.g. emails=3")
}

/// How a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Acked,
    Failed,
    Postponed,
    Declined,
    Released,
    /// The job was cancelled or requeued, or has reached its queue's timeout.
    Stopped,
    /// The lease had ended before the job did, or the ack or nack had no effect for another reason.
    Unsettled,
    /// The ack or nack may have taken effect.
    Unknown,
}

impl Ending {
    /// The ending of a job whose ack or nack failed with `error`.
    fn of(error: &Error) -> Self {
        match error {
            Error::LeaseEnded(LeaseStatus::Cancelled) => Self::Stopped,
            Error::LeaseEnded(_) | Error::Rejected(_) => Self::Unsettled,
            Error::Send(error) if Outcome::of(error) != Outcome::Unknown => Self::Unsettled,
            _ => Self::Unknown,
        }
    }
}

impl Work {
    /// Works until `--count` is reached or Ctrl-C. Fails if a queue is deleted or the program cannot be started.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if self.prefetch.is_some_and(|prefetch| prefetch < self.concurrency) {
            return Err(Failure::new(Exit::Usage, "--prefetch must be at least --concurrency"));
        }
        let state = RefCell::new(Err("starting"));
        let readiness = || match &*state.borrow() {
            Ok(worker) => Worker::is_connected(worker).then_some(()).ok_or("not connected to the cluster"),
            Err(reason) => Err(*reason),
        };
        tokio::select! {
            biased;
            failure = probe::serve(self.health.as_deref(), readiness) => Err(failure),
            worked = self.start_and_work(connection, &state) => worked,
        }
    }

    async fn start_and_work(&self, connection: &Connection, state: &State) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let (client, worker) = interrupt.race(self.start(connection)).await?;
        *state.borrow_mut() = Ok(worker.clone());
        let worked = self.work(&client, &worker, &mut interrupt, state).await;
        interrupt.exit_on_next_signal();
        let closed = worker.close().await.context("cannot close the worker");
        client.close().await;
        worked.and(closed)
    }

    async fn start(&self, connection: &Connection) -> Result<(Client, Worker), Failure> {
        // Without a send timeout, a result is resent until the cluster is back.
        let client = Client::connect_with(connection.settings(None)).await?;
        self.check_destination(&client).await?;
        // The program has the timeout, so that it is gone before its job is retried, and its stderr is in the error.
        let mut options = WorkerOptions::new(self.concurrency).max_jobs(self.count);
        if let Some(prefetch) = self.prefetch {
            options = options.max_prefetch(prefetch);
        }
        for (queue, weight) in &self.weight {
            options = options.weight(queue, *weight);
        }
        if let Some(name) = &self.name {
            options = options.name(name.as_str());
        }
        match client.worker(values::strs(&self.queues), options).await {
            Ok(worker) => Ok((client, worker)),
            Err(error) => Err(self.failure(&client, error).await),
        }
    }

    /// Converts an error of the worker. If a queue is missing, it names only that one.
    async fn failure(&self, client: &Client, error: Error) -> Failure {
        let is_missing = |error: &Error| matches!(error, Error::Rejected(ErrorCode::NoSuchQueue));
        let mut names = &self.queues[..];
        for name in self.queues.iter().filter(|_| is_missing(&error)) {
            if client.queue(name).info().await.is_err_and(|error| is_missing(&error)) {
                names = std::slice::from_ref(name);
                break;
            }
        }
        let noun = if names.len() == 1 { "queue" } else { "queues" };
        Failure::from(error).context(format_args!("cannot work on {noun} {}", joined(names)))
    }

    /// Fails if the results cannot be sent, which would otherwise use up the attempts of every message.
    async fn check_destination(&self, client: &Client) -> Result<(), Failure> {
        let permission = match (&self.send_to, &self.publish_to) {
            (Some(queue), _) => format!("send queue:{queue}"),
            (None, Some(topic)) => format!("publish topic:{topic}"),
            (None, None) => return Ok(()),
        };
        if client.access().can(&permission).await == Ok(false) {
            let text = format!("cannot send results: the user lacks the permission `{permission}`");
            return Err(Failure::new(Exit::PermissionDenied, text));
        }
        let Some(queue) = &self.send_to else { return Ok(()) };
        match client.queue(queue).info().await {
            // A user may send to a queue that it cannot see.
            Ok(_) | Err(Error::Rejected(ErrorCode::PermissionDenied { .. })) => Ok(()),
            Err(error) => Err(error).context(format_args!("cannot send results to queue {queue}")),
        }
    }

    async fn work(
        &self,
        client: &Client,
        worker: &Worker,
        interrupt: &mut Interrupt,
        state: &State,
    ) -> Result<(), Failure> {
        let path = self.command[0].clone();
        let arguments = self.command[1..].to_vec();
        let program =
            Program { path, arguments, timeout: self.job_timeout, kill_after: self.kill_after, ..Program::default() };
        let mut running = FuturesUnordered::new();
        let mut endings = [0; 8];
        let mut failure = None;
        let mut error = None;
        let mut is_open = true;
        let mut signals = 0;
        let mut grace = pin!(Fuse::terminated());
        let mut last_wait = pin!(Fuse::terminated());
        while is_open || !running.is_empty() {
            tokio::select! {
                biased;
                _ = interrupt.next() => {
                    signals += 1;
                    let jobs = counted(running.len() as u64, "running job");
                    match signals {
                        1 => {
                            *state.borrow_mut() = Err("stopping");
                            worker.stop();
                            grace.set(self.grace.map_or(Fuse::terminated(), |grace| runtime::sleep(grace).fuse()));
                            if !running.is_empty() {
                                print_stderr(&format!("finishing {jobs}; repeat the signal to stop at once"));
                            }
                        }
                        2 => {
                            worker.interrupt();
                            _ = program.kills_at_once.set(());
                            last_wait.set(runtime::sleep(LAST_WAIT).fuse());
                            failure = Some(Failure::interrupted().hint(format!("Killed {jobs}.")));
                        }
                        _ => break,
                    }
                }
                () = &mut grace, if signals == 1 => {
                    worker.interrupt();
                    last_wait.set(runtime::sleep(self.kill_after + LAST_WAIT).fuse());
                }
                () = &mut last_wait => break,
                Some(ended) = running.next() => match ended {
                    Ok(ending) => endings[ending as usize] += 1,
                    Err(cause) => failure = failure.or(Some(cause)),
                },
                next = worker.next(), if is_open => match next {
                    Some(Ok((job, slot))) => running.push(self.handle(client, worker, &program, job, slot)),
                    Some(Err(cause)) => error = Some(cause),
                    None => is_open = false,
                },
            }
        }
        endings[Ending::Unknown as usize] += running.len() as u64;
        print_stderr(&summary(endings));
        match (failure, error) {
            (Some(failure), _) => Err(failure),
            (None, Some(error)) => Err(self.failure(client, error).await),
            (None, None) => Ok(()),
        }
    }

    /// Runs the program for a job, and waits until the outcome is durable.
    async fn handle(
        &self,
        client: &Client,
        worker: &Worker,
        program: &Program,
        job: Job,
        slot: Slot,
    ) -> Result<Ending, Failure> {
        consume::warn_of_gap(&job);
        let context = job.context();
        let verdict = match self.run_program(program, &context, &slot).await {
            Ok(Exited::Succeeded(stdout)) => self.success(client, &context, stdout).await,
            Ok(Exited::Failed(error)) => retry(error),
            Ok(Exited::DeadLetter(reason)) => Verdict::dead_letter(reason),
            Ok(Exited::Postponed(delay)) => Verdict::postpone(delay),
            Ok(Exited::Declined(reason)) => Verdict::decline(self.build.as_deref(), reason),
            Ok(Exited::Terminated) => {
                // The worker ends the lease of an interrupted job when its slot is dropped.
                drop((job, slot));
                return Ok(match context.interruption() {
                    Some(Interruption::Cancelled) => Ending::Stopped,
                    Some(Interruption::Shutdown) if context.starts_once() => Ending::Failed,
                    Some(Interruption::Shutdown) => Ending::Released,
                    _ => Ending::Unsettled,
                });
            }
            Err(failure) => {
                worker.stop();
                drop(job.release());
                return Err(failure);
            }
        };
        let settled = match self.settle(client, job, verdict, Some(slot)).await {
            Err(AckAndSendError { error, job: Some(job), .. }) => {
                self.settle(client, *job, retry(format!("cannot send the result: {error}")), None).await
            }
            settled => settled,
        };
        Ok(settled.unwrap_or_else(|failed| {
            self.report(&context, &format!("cannot settle the job: {failed}"));
            Ending::of(&failed.error)
        }))
    }

    async fn run_program(&self, program: &Program, job: &JobContext, slot: &Slot) -> Result<Exited, Failure> {
        let mut file = None;
        if self.dependencies {
            tokio::select! {
                biased;
                _ = job.interrupted() => return Ok(Exited::Terminated),
                written = dependencies::write(job) => match written {
                    Ok(written) => file = Some(written),
                    Err(failure) => {
                        self.report(job, &format!("cannot provide the dependencies: {failure}"));
                        return Ok(Exited::Postponed(POSTPONE_DEFAULT));
                    }
                },
            }
        }
        let is_sent = self.destination().is_some() || job.reply_to().is_some();
        let stdout = if is_sent { Stdout::Payload } else { Stdout::Printed };
        let stop = async {
            let interruption = job.interrupted().await;
            self.report(job, &format!("terminating the program: {interruption}"));
        };
        let pid = Cell::new(None);
        let warn = |running| {
            let pid = pid.get().map_or(String::new(), |pid| format!(" (pid {pid})"));
            let requeue = format!("restante job requeue {} {}", job.queue(), job.id());
            let time = human_duration(running);
            self.report(job, &format!("warning: the program{pid} has run for {time}; if it hangs, run `{requeue}`"));
        };
        let input =
            Input { message: job, queue: Some(job.queue()), dependencies: file.as_deref(), stdout, pid: Some(&pid) };
        slot.watch(job, program.run(input, stop), warn).await
    }

    /// What becomes of the `stdout` of a program that has succeeded.
    async fn success(&self, client: &Client, job: &JobContext, stdout: Vec<u8>) -> Verdict {
        match self.destination() {
            None if job.reply_to().is_some() => Verdict::Reply(stdout.into()),
            _ if stdout.is_empty() => Verdict::Ack,
            Some(to) => {
                let headers = job.headers.iter().filter(|(name, _)| INHERITED_HEADERS.contains(&name.as_str()));
                let result = headers.fold(Message::new(stdout), |message, (name, value)| message.header(name, value));
                Verdict::Send(vec![Outgoing::new(to, result)])
            }
            // Another job may depend on this one, even if the queue keeps no results.
            None if stdout.len() <= limits::JOB_RESULT_BYTES_MAX => Verdict::complete(stdout),
            None => {
                let max = human_size(limits::JOB_RESULT_BYTES_MAX as u64);
                let too_large = format!("wrote more than {max}, the maximum size of a result");
                match needs_result(client, job).await {
                    Some(false) => Verdict::Ack,
                    Some(true) => retry(too_large),
                    None => {
                        self.report(job, &format!("acking without a result: the program {too_large}"));
                        Verdict::Ack
                    }
                }
            }
        }
    }

    /// Reports a verdict other than an ack, applies it, and waits until that is durable.
    async fn settle(
        &self,
        client: &Client,
        job: Job,
        verdict: Verdict,
        slot: Option<Slot>,
    ) -> Result<Ending, AckAndSendError> {
        let context = job.context();
        let (ending, report) = match &verdict {
            Verdict::Nack(Nack::Retry { error, .. }) => (Ending::Failed, error.clone()),
            Verdict::Nack(Nack::DeadLetter { reason }) => (Ending::Failed, Some(format!("dead-lettering: {reason}"))),
            Verdict::Nack(Nack::Postpone { delay_ms }) => (
                Ending::Postponed,
                Some(format!("postponing for {}", human_duration(Duration::from_millis(*delay_ms)))),
            ),
            Verdict::Nack(Nack::Decline { reason, .. }) => (Ending::Declined, Some(format!("declining: {reason}"))),
            _ => (Ending::Acked, None),
        };
        if let Some(report) = report {
            self.report(&context, &report);
        }
        let is_retry = matches!(verdict, Verdict::Nack(Nack::Retry { .. }));
        let may_meet_backpressure = matches!(verdict, Verdict::Send(_) | Verdict::Reply(_));
        let mut finishing = pin!(job.finish(verdict));
        // A result that waits for room keeps its slot, so that a full destination slows the worker down.
        let _slot = slot.filter(|_| may_meet_backpressure);
        match runtime::timeout(SLOW_ACK, &mut finishing).await {
            Ok(finished) => finished?,
            Err(_) => {
                self.report(
                    &context,
                    "waiting to settle the job: there is no room for its result, or no server answers",
                );
                finishing.await?;
            }
        }
        // The settings are read each time, because they can change while the worker runs.
        if is_retry
            && let Ok(queue) = client.queue(context.queue()).info().await
            && queue.settings.retry.is_exhausted(context.attempt())
        {
            let to = queue.dead_letter_queue;
            self.report(&context, &format!("that was the last attempt; dead-lettering to queue {to}"));
        }
        Ok(ending)
    }

    fn destination(&self) -> Option<Address> {
        self.send_to.clone().map(Address::Queue).or(self.publish_to.clone().map(Address::Topic))
    }

    /// Tells the operator what has happened to an attempt at a job.
    fn report(&self, job: &JobContext, what: &str) {
        let queue = if self.queues.len() > 1 { format!(" of queue {}", job.queue()) } else { String::new() };
        print_stderr(&format!("job {}{queue}, attempt {}: {}", job.id(), job.attempt(), printable(what)));
    }
}

fn retry(error: String) -> Verdict {
    Verdict::Nack(Nack::Retry { delay_ms: None, error: Some(error) })
}

/// Whether the job has a dependent or its queue keeps results, or `None` if the user may not know. Waits through an outage.
async fn needs_result(client: &Client, job: &JobContext) -> Option<bool> {
    let job = client.queue(job.queue()).job(job.id());
    loop {
        match futures::join!(job.details(), job.queue().info()) {
            (Err(Error::TimedOut { .. }), _) | (_, Err(Error::TimedOut { .. })) => {}
            (Ok(details), _) if !details.dependents.is_empty() => return Some(true),
            (_, info) => return Some(info.ok()?.settings.result_ttl_ms.is_some()),
        }
    }
}

/// Formats the number of runs with each [`Ending`].
fn summary([acked, failed, others @ ..]: [u64; 8]) -> String {
    let others = others.into_iter().zip(["postponed", "declined", "released", "stopped", "unsettled", "unknown"]);
    let start = format!("{} acked, {} failed", counted(acked, "job"), grouped(failed));
    others.filter(|(count, _)| *count > 0).fold(start, |text, (count, how)| format!("{text}, {} {how}", grouped(count)))
}

#[cfg(test)]
mod tests {
    use restante_client::{AbortReason, SendError};

    use super::*;

    #[test]
    fn ack_that_may_have_taken_effect_is_not_called_unsettled() {
        assert_eq!(Ending::of(&Error::LeaseEnded(LeaseStatus::Expired)), Ending::Unsettled);
        for error in [Error::Forgotten, Error::Closed, SendError::Unknown(AbortReason::Closed).into()] {
            assert_eq!(Ending::of(&error), Ending::Unknown);
        }
    }
}
