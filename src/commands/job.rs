//! `restante job`: follows, cancels or hurries one job by its id.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, JobHandle, JobInfo, JobState};
use restante_http::json;
use restante_proto::{Id, MessageId, Name};
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, counted, grouped, human_duration, payload_text, printable};
use crate::common::{stats, values};

/// Show a job, wait for its result, cancel it or run it now.
///
/// A job is named by its queue and by the id that `restante send` prints. A queue remembers how a job has ended, and its
/// result, only if it has --keep-results. Otherwise an ended job is `forgotten`, unless it is in the dead-letter queue.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante job show reports 1245184
  restante job wait reports 1245184 --deadline 5min
  restante job result reports 1245184 --wait > report.pdf
  restante job cancel reports 1245184
  restante job run-now reports 1245184

States of a job:
  delayed, ready, blocked, in_flight, retrying     it has not ended; see `restante queue --help`
  acked                                            it has succeeded
  dead_lettered, cancelled, expired                it has not; `wait` and `result` exit with 14
  forgotten                                        the queue has no record of it; they exit with 3")]
pub struct Job {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a job's state, attempts, progress, last error and result
    Show(Target),
    /// Wait until a job has ended, and show it. Succeeds only if it was acked
    Wait {
        #[command(flatten)]
        target: Target,
        /// Exit with 4 if the job has not ended after this long [default: no limit]
        #[arg(long, value_name = "DURATION", value_parser = values::duration)]
        deadline: Option<Duration>,
    },
    /// Print the result of a job that was acked, byte for byte
    Result {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove a job that has not ended. If it is running, its worker is told to stop it
    Cancel(Target),
    /// End the wait of a job that is delayed or retrying
    RunNow(Target),
}

#[derive(Debug, Args)]
struct Target {
    /// Queue name
    queue: Name,
    /// The job's id, from `restante send` or `restante queue peek`
    id: u64,
    #[command(flatten)]
    output: Output,
}

/// Whether, and for how long, to wait for a job's result.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct WaitArgs {
    /// Wait until the job has ended, and print its result. The queue needs --keep-results
    #[arg(long)]
    pub wait: bool,
    /// Exit with 4 if the job has not ended after this long. The job continues [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = values::duration, requires = "wait")]
    deadline: Option<Duration>,
}

impl Job {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Show(target) => {
                let job = target.of(client);
                job.print(&job.info().await?, target.output)
            }
            Self::Wait { target, deadline } => {
                let job = target.of(client);
                let info = job.wait(*deadline).await?;
                job.print(&info, target.output)?;
                job.check_success(&info, *deadline)
            }
            Self::Result { target, wait } => target.of(client).print_result(*wait, target.output).await,
            Self::Cancel(target @ Target { queue, id, output }) => {
                let job = target.of(client);
                job.handle.cancel().await.context(job.cannot("cancel"))?;
                let done = json!({ "action": "cancelled", "queue": queue, "id": id });
                output.print(&done, |_| format!("cancelled job {id} of queue {queue}"))
            }
            Self::RunNow(target @ Target { queue, id, output }) => {
                let job = target.of(client);
                let was_waiting = job.handle.run_now().await.context(job.cannot("run"))?;
                output.print(&json::Readied { readied: was_waiting.into() }, |_| match was_waiting {
                    true => format!("job {id} of queue {queue} no longer waits for its time"),
                    false => format!("job {id} of queue {queue} is neither delayed nor retrying; nothing was changed"),
                })
            }
        }
    }
}

impl Target {
    fn of<'a>(&'a self, client: &Client) -> NamedJob<'a> {
        NamedJob::new(client, &self.queue, Id(self.id))
    }
}

/// A job, with the name of its queue for output and errors.
pub struct NamedJob<'a> {
    queue: &'a Name,
    handle: JobHandle,
}

impl<'a> NamedJob<'a> {
    pub fn new(client: &Client, queue: &'a Name, id: MessageId) -> Self {
        Self { queue, handle: client.queue(queue).job(id) }
    }

    /// Prints the job's result, or with `--json` all that is known of the job. Fails unless the job was acked.
    pub async fn print_result(&self, wait: WaitArgs, output: Output) -> Result<(), Failure> {
        let info = if wait.wait { self.wait(wait.deadline).await? } else { self.info().await? };
        if output.json {
            self.print(&info, output)?;
        }
        self.check_success(&info, wait.deadline)?;
        match info.result.filter(|result| !output.json && !result.is_empty()) {
            Some(result) if io::stdout().is_terminal() => output::print(&(payload_text(&result) + "\n")),
            Some(result) => output::print_bytes(&result),
            None => Ok(()),
        }
    }

    fn name(&self) -> String {
        format!("job {} of queue {}", self.handle.id(), self.queue)
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} {}", self.name())
    }

    async fn info(&self) -> Result<JobInfo, Failure> {
        self.handle.info().await.context(self.cannot("read"))
    }

    /// The job at its end, or after `deadline`.
    async fn wait(&self, deadline: Option<Duration>) -> Result<JobInfo, Failure> {
        let waiting = async {
            match deadline {
                Some(deadline) => self.handle.wait_for(deadline).await,
                None => self.handle.wait().await,
            }
        };
        let mut interrupt = Interrupt::new()?;
        match interrupt.race(async { Ok(waiting.await) }).await {
            Ok(info) => info.context(self.cannot("wait for")),
            Err(interrupted) => Err(interrupted.hint(self.how_to_continue())),
        }
    }

    fn how_to_continue(&self) -> String {
        format!("The job continues. To wait for it, run `restante job wait {} {}`.", self.queue, self.handle.id())
    }

    fn check_success(&self, info: &JobInfo, deadline: Option<Duration>) -> Result<(), Failure> {
        let (name, queue) = (self.name(), self.queue);
        let failed = |what: &str| Failure::new(Exit::JobFailed, format!("{name} {what}"));
        Err(match info.state {
            JobState::Acked => return Ok(()),
            JobState::DeadLettered => {
                let cause = info.error.as_ref().map_or(String::new(), |error| format!(": {}", printable(error)));
                failed(&format!("was dead-lettered after {}{cause}", counted(info.attempts.into(), "attempt")))
            }
            JobState::Cancelled => failed("was cancelled"),
            JobState::Expired => failed("has expired"),
            JobState::Forgotten => Failure::new(Exit::Rejected, format!("there is no record of how {name} has ended"))
                .hint(format!(
                    "A queue keeps that for the time of `restante queue set {queue} --keep-results 1h`, and not for jobs \
                     that were dropped or purged."
                )),
            state => {
                let after = deadline.map_or(String::new(), |deadline| format!(" after {}", human_duration(deadline)));
                Failure::new(Exit::Unavailable, format!("{name} has not ended{after}; its state is {state}"))
                    .hint(self.how_to_continue())
            }
        })
    }

    fn print(&self, info: &JobInfo, output: Output) -> Result<(), Failure> {
        output.print(&json::Job::from(info.clone()), |_| {
            let lines = [
                Some(("state", info.state.to_string())),
                (info.state != JobState::Forgotten).then(|| ("failed attempts", grouped(info.attempts.into()))),
                info.due.map(|due| ("due", due.to_string())),
                info.consumer.map(|consumer| ("consumer", consumer.to_string())),
                info.progress.as_deref().map(|progress| ("progress", printable(progress))),
                info.ended_at.map(|at| ("ended", at.to_string())),
                info.error.as_deref().map(|error| ("last error", printable(error))),
                info.result.as_deref().map(|result| ("result", payload_text(result))),
            ];
            stats::describe(&self.name(), &lines.into_iter().flatten().collect::<Vec<_>>())
        })
    }
}
