//! `restante job`: finds, follows and changes jobs, by id or by filter.

mod bulk;
mod dependents;
mod id;
mod named;
mod relations;
mod search;
mod view;

use std::time::Duration;

use clap::{Args, Subcommand};
use restante_client::{Client, JobAction};
use restante_proto::Name;

pub use self::dependents::Dependents;
use self::id::IdArgs;
pub use self::id::JobId;
pub use self::named::{NamedJob, WaitArgs};
pub use self::relations::RelationArgs;
use self::search::FilterArgs;
use crate::common::confirm::Confirm;
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::output::Output;
use crate::common::values;

/// List, show, retry, requeue or cancel jobs, and get their results.
///
/// A job is one message in a queue, such as one call of a task. It is named by the id that its sender got. A queue remembers
/// how a job has ended, and its result, only if it has --keep-results. Otherwise an ended job is `forgotten`, unless it is in
/// the dead-letter queue.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante job list --state dead --summary             what has failed, by task and error
  restante job list --text alice@example.com           search the arguments
  restante job show 1245184
  restante job retry --task send_receipt --state dead  count the jobs, ask, and retry them
  restante job requeue 1245184                         stop a job that hangs, and run it again
  restante job cancel 1245184
  restante job result 1245184 --wait > report.pdf
  restante job stats

States of a job:
  waiting, delayed, blocked, ready, in_flight, retrying   it has not ended; see `restante queue --help`
  acked                                                   it has succeeded
  dead_lettered, cancelled, expired                       it has not; `wait` and `result` exit with 14
  forwarded                                               a bridge has taken it; they exit with 14
  forgotten                                               the queue has no record of it; they exit with 3")]
pub struct Job {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the jobs that match a filter, or count them by task and error
    List {
        /// Count all matching jobs by queue, task, state and error instead, the most frequent first
        #[arg(long, conflicts_with = "count")]
        summary: bool,
        /// Maximum number of jobs to list
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..))]
        count: u64,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        filter: FilterArgs,
    },
    /// Show a job's state, task, arguments, attempts, dependencies and result
    Show(Target),
    /// Give dead letters new attempts, end the backoff of retrying jobs, and bring back cancelled jobs
    ///
    /// A cancelled job comes back with its cancelled dependents, for as long as its queue keeps it; see --keep-cancelled of
    /// `restante queue set`. A filter matches cancelled jobs only with --state cancelled.
    Retry(Change),
    /// End the attempts of running jobs, and keep the jobs
    ///
    /// The worker is told to stop the job, which is ready again once the worker has confirmed that, or its lease has ended. This
    /// counts no failed attempt, and the jobs that depend on it go on waiting.
    Requeue(Change),
    /// Cancel jobs that have not ended, and the jobs that depend on them. The worker of a running job is told to stop it
    Cancel(Change),
    /// Remove dead letters, cancelled jobs, and jobs that are neither running nor ended, without a record. Their dependents fail
    Delete(Change),
    /// End the wait of jobs that are delayed or retrying
    RunNow(Change),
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
    /// List the jobs that a job waits or has waited for, with their results
    Dependencies(Target),
    /// Show each task's attempts, failure rate, and mean waiting and running time
    ///
    /// ACKED and FAILED count attempts, and DEAD the jobs that were ever dead-lettered. RECENT is the failure rate of the last 5 to
    /// 10 minutes.
    Stats {
        /// Only this queue; can be repeated [default: all queues]
        #[arg(long = "queue", value_name = "QUEUE")]
        queues: Vec<Name>,
        #[command(flatten)]
        output: Output,
    },
}

/// The arguments of a command for one job.
#[derive(Debug, Args)]
#[command(mut_arg("job", |job| job.required(true)))]
struct Target {
    #[command(flatten)]
    id: IdArgs,
    #[command(flatten)]
    output: Output,
}

/// The arguments of a command for one job, or for all that match a filter.
#[derive(Debug, Args)]
struct Change {
    #[command(flatten)]
    id: IdArgs,
    /// Change all jobs of all queues, unless there is a filter
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    filter: FilterArgs,
}

impl Job {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        self.command.check()?;
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    /// Rejects bad arguments before the cluster is contacted.
    fn check(&self) -> Result<(), Failure> {
        match self {
            Self::List { filter, .. } => filter.conditions().map(drop),
            Self::Retry(change)
            | Self::Requeue(change)
            | Self::Cancel(change)
            | Self::Delete(change)
            | Self::RunNow(change) => change.check(),
            Self::Show(target)
            | Self::Wait { target, .. }
            | Self::Result { target, .. }
            | Self::Dependencies(target) => target.id.parse().map(drop),
            Self::Stats { .. } => Ok(()),
        }
    }

    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::List { summary: true, output, filter, .. } => search::summarize(client, filter, *output).await,
            Self::List { count, output, filter, .. } => search::list(client, filter, *count, *output).await,
            Self::Show(target) => target.id.find(client).await?.show(target.output).await,
            Self::Retry(change) => change.execute(client, JobAction::Retry).await,
            Self::Requeue(change) => change.execute(client, JobAction::Requeue).await,
            Self::Cancel(change) => change.execute(client, JobAction::Cancel).await,
            Self::Delete(change) => change.execute(client, JobAction::Delete).await,
            Self::RunNow(change) => change.execute(client, JobAction::RunNow).await,
            Self::Wait { target, deadline } => target.id.find(client).await?.print_end(*deadline, target.output).await,
            Self::Result { target, wait } => target.id.find(client).await?.print_result(*wait, target.output).await,
            Self::Dependencies(target) => target.id.find(client).await?.print_dependencies(target.output).await,
            Self::Stats { queues, output } => search::statistics(client, queues, *output).await,
        }
    }
}

impl Change {
    fn check(&self) -> Result<(), Failure> {
        match (self.id.is_given(), self.all || self.filter.is_given()) {
            (true, false) => self.id.parse().map(drop),
            (false, true) => self.filter.conditions().map(drop),
            (true, true) => Err(Failure::new(Exit::Usage, "a job id cannot be combined with a filter or --all")
                .hint("Name one job as ID or QUEUE:ID. In a filter, name a queue with --queue.")),
            (false, false) => Err(Failure::new(Exit::Usage, "no job was named")
                .hint("Pass a job id, a filter such as --task or --queue, or --all.")),
        }
    }

    async fn execute(&self, client: &Client, action: JobAction) -> Result<(), Failure> {
        match self.id.is_given() {
            true => self.id.find(client).await?.change(action, self.output).await,
            false => bulk::run(client, action, &self.filter, self.confirm, self.output).await,
        }
    }
}
