//! `restante work`: runs a program for each message of a queue.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use restante_client::{
    AckAndSendError, Address, CORRELATION_ID, Client, ConsumeOptions, Delivery, Error, ErrorCode, Job, Message,
    Outgoing, QueueConsumer, REPLY_TO,
};
use restante_proto::command::MESSAGE_KEY;
use restante_proto::{Name, limits};

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::lines::Outcome;
use crate::common::output::{counted, grouped, print_stderr};
use crate::common::values;
use crate::local::program::{self, Program, Verdict};

/// Run a program for each message of a queue.
///
/// The program gets the payload on stdin. Its exit code decides what happens to the message: 0 acks it, 65 dead-letters
/// it at once, and anything else retries it, with the end of the program's stderr as the error. The lease is extended
/// for as long as the program runs. Start any number of workers, on any machines.
///
/// With --send-to or --publish-to, the program's stdout is sent in one atomic operation with the ack, so each job's
/// result appears exactly once even if a job runs again. While the destination is full, the job waits. Without these
/// options, stdout is the reply if the message is a request, and is printed if not.
///
/// Ctrl-C or SIGTERM lets the running jobs finish, and returns the prefetched ones. A second signal kills the jobs.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante work jobs -- cat
  restante work images --concurrency 4 --job-timeout 5min -- ./resize.sh
  restante work texts --send-to shouts -- tr a-z A-Z
  restante work jobs -- sh -c 'echo \"attempt $RESTANTE_ATTEMPT: $(cat)\"'

The program's environment:
  RESTANTE_QUEUE, RESTANTE_OFFSET, RESTANTE_MESSAGE_ID, RESTANTE_FROM, RESTANTE_TIMESTAMP, RESTANTE_PRIORITY
  RESTANTE_ATTEMPT, RESTANTE_DELIVERY_COUNT      both count from 1
  RESTANTE_KEY, RESTANTE_TOPIC                   if the message has one
  RESTANTE_HEADERS                               a JSON list of [name, value] pairs
It does not get RESTANTE_TOKEN, RESTANTE_TOKEN_FILE, RESTANTE_CERT or RESTANTE_CERT_KEY.")]
pub struct Work {
    /// Queue name
    queue: Name,
    /// The program and its arguments
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
    /// Maximum number of programs that run at once
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PREFETCH_MAX)))]
    concurrency: u32,
    /// Maximum number of leased messages, including those that run [default: the concurrency]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PREFETCH_MAX)))]
    prefetch: Option<u32>,
    /// Exit after running the program this many times, whatever the outcomes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Kill a program that runs longer than this, with the processes that it started, and retry its message
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    job_timeout: Option<Duration>,
    /// Send the program's stdout to this queue, unless it is empty. The result keeps the message's key and reply address
    #[arg(long, value_name = "QUEUE")]
    send_to: Option<Name>,
    /// Like --send-to, for a topic
    #[arg(long, value_name = "TOPIC", value_parser = Name::topic, conflicts_with = "send_to")]
    publish_to: Option<Name>,
}

/// How a job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Acked,
    Failed,
    /// The ack or nack had no effect, usually because the lease had ended before the job did.
    Unsettled,
    /// The ack or nack may have taken effect.
    Unknown,
}

impl Ending {
    /// The ending of a job whose ack or nack failed with `error`.
    fn of(error: &Error) -> Self {
        match error {
            Error::LeaseEnded(_) | Error::Rejected(_) => Self::Unsettled,
            Error::Send(error) if Outcome::of(error) != Outcome::Unknown => Self::Unsettled,
            _ => Self::Unknown,
        }
    }
}

impl Work {
    /// Works until `--count` is reached or Ctrl-C. Fails if the queue is deleted or the program cannot be started.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let prefetch = self.prefetch.unwrap_or(self.concurrency);
        if prefetch < self.concurrency {
            return Err(Failure::new(Exit::Usage, "--prefetch must be at least --concurrency"));
        }
        let mut interrupt = Interrupt::new()?;
        let (client, mut jobs) = interrupt.race(self.start(connection, prefetch)).await?;
        let worked = self.work(&client, &mut jobs, &mut interrupt).await;
        interrupt.exit_on_next_signal();
        let closed = jobs.close().await.context("cannot return the prefetched messages");
        client.close().await;
        worked.and(closed)
    }

    async fn start(&self, connection: &Connection, prefetch: u32) -> Result<(Client, QueueConsumer), Failure> {
        // Without a send timeout, a result is resent until the cluster is back.
        let client = Client::connect_with(connection.settings(None)).await?;
        self.check_destination(&client).await?;
        let jobs = client.queue(&self.queue).consume_with(ConsumeOptions::default().prefetch(prefetch)).await;
        Ok((client, jobs.context(self.cannot_work())?))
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

    async fn work(&self, client: &Client, jobs: &mut QueueConsumer, interrupt: &mut Interrupt) -> Result<(), Failure> {
        let program = Program {
            path: self.command[0].clone(),
            arguments: self.command[1..].to_vec(),
            timeout: self.job_timeout,
            queue: Some(self.queue.to_string()),
        };
        let mut running = FuturesUnordered::new();
        let mut to_start = self.count.unwrap_or(u64::MAX);
        let (mut endings, mut failure, mut signalled) = ([0; 4], None, false);
        while to_start > 0 || !running.is_empty() {
            tokio::select! {
                biased;
                _ = interrupt.next() => {
                    if std::mem::replace(&mut signalled, true) {
                        let jobs = counted(running.len() as u64, "job");
                        let hint = format!("Killed {jobs}; the messages will be retried, unless an ack was in flight.");
                        return Err(Failure::interrupted().hint(hint));
                    }
                    to_start = 0;
                    if !running.is_empty() {
                        let jobs = counted(running.len() as u64, "running job");
                        print_stderr(&format!("finishing {jobs}; repeat the signal to stop at once"));
                    }
                }
                Some(ended) = running.next() => match ended {
                    Ok(ending) => endings[ending as usize] += 1,
                    Err(error) => (to_start, failure) = (0, failure.or(Some(error))),
                },
                next = jobs.next(), if to_start > 0 && running.len() < self.concurrency as usize => match next {
                    Some(Ok(job)) => {
                        to_start -= 1;
                        running.push(self.handle(client, &program, job));
                    }
                    Some(Err(error)) => (to_start, failure) = (0, Some(Failure::from(error).context(self.cannot_work()))),
                    None => to_start = 0,
                },
            }
        }
        let [acked, failed, unsettled, unknown] = endings;
        let unknown = if unknown > 0 { format!(", {} unknown", grouped(unknown)) } else { String::new() };
        let unsettled = if unsettled > 0 { format!(", {} unsettled", grouped(unsettled)) } else { String::new() };
        print_stderr(&format!("{} acked, {} failed{unsettled}{unknown}", counted(acked, "job"), grouped(failed)));
        failure.map_or(Ok(()), Err)
    }

    /// Runs the program for a job, and waits until the outcome is durable.
    async fn handle(&self, client: &Client, program: &Program, job: Job) -> Result<Ending, Failure> {
        let results = self.send_to.clone().map(Address::Queue).or(self.publish_to.clone().map(Address::Topic));
        let message = Delivery::clone(&job);
        let report = |what: &str| program::report(&message, what);
        let (ending, settled) = match program.run(&job, results.is_some() || job.reply_to().is_some()).await {
            Ok(Verdict::Succeeded(stdout)) => match ack(job, results, stdout).await {
                Ok(()) => (Ending::Acked, Ok(())),
                Err(AckAndSendError { error, job: Some(job), .. }) => {
                    let error = format!("cannot send the result: {error}");
                    (Ending::Failed, self.retry(client, *job, error).await)
                }
                Err(failed) => (Ending::Unsettled, Err(Error::from(failed))),
            },
            Ok(Verdict::Retry(error)) => (Ending::Failed, self.retry(client, job, error).await),
            Ok(Verdict::DeadLetter(reason)) => {
                report(&format!("dead-lettering: {reason}"));
                (Ending::Failed, job.dead_letter(reason).await)
            }
            Err(failure) => {
                drop(job.release());
                return Err(failure);
            }
        };
        Ok(settled.map_or_else(
            |error| {
                report(&format!("cannot settle the job: {error}"));
                Ending::of(&error)
            },
            |()| ending,
        ))
    }

    /// Reports and settles a failed attempt, and says so if it was the last.
    async fn retry(&self, client: &Client, job: Job, error: String) -> Result<(), Error> {
        let message = Delivery::clone(&job);
        program::report(&message, &error);
        job.retry(error).await?;
        // The settings are read each time, because they can change while the worker runs.
        if let Ok(queue) = client.queue(&self.queue).info().await
            && queue.settings.retry.is_exhausted(message.attempt())
        {
            let to = queue.dead_letter_queue;
            program::report(&message, &format!("that was the last attempt; dead-lettering to queue {to}"));
        }
        Ok(())
    }

    fn cannot_work(&self) -> String {
        format!("cannot work on queue {}", self.queue)
    }
}

/// Acks a job, and atomically sends `stdout` to `results`, or else to the job's requester if it has one.
async fn ack(job: Job, results: Option<Address>, stdout: Vec<u8>) -> Result<(), AckAndSendError> {
    let Some(to) = results else { return job.reply(stdout).await };
    let result = (!stdout.is_empty()).then(|| {
        let kept =
            job.headers.iter().filter(|(name, _)| [MESSAGE_KEY, REPLY_TO, CORRELATION_ID].contains(&name.as_str()));
        Outgoing::new(to, kept.fold(Message::new(stdout), |message, (name, value)| message.header(name, value)))
    });
    let message = Delivery::clone(&job);
    let Err(mut failed) = job.ack_and_send(result.clone()).await else { return Ok(()) };
    let is_full = failed.is_full();
    let Some(job) = failed.job.take_if(|_| is_full) else { return Err(failed) };
    program::report(&message, &format!("waiting to send the result: {failed}"));
    job.ack_and_send_when_ready(result.into_iter().collect()).await
}

#[cfg(test)]
mod tests {
    use restante_client::{AbortReason, SendError};
    use restante_proto::queue::LeaseStatus;

    use super::*;

    #[test]
    fn ack_that_may_have_taken_effect_is_not_called_unsettled() {
        assert_eq!(Ending::of(&Error::LeaseEnded(LeaseStatus::Expired)), Ending::Unsettled);
        for error in [Error::Forgotten, Error::Closed, SendError::Unknown(AbortReason::Closed).into()] {
            assert_eq!(Ending::of(&error), Ending::Unknown);
        }
    }
}
