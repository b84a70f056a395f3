//! Lists and counts the jobs of several queues.

use std::collections::BTreeSet;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use futures::{StreamExt as _, stream};
use restante_client::explanation::WaitReason;
use restante_client::{Client, Error, ErrorCode, JobFilter, JobState, Queue, unique_key_hash};
use restante_http::json;
use restante_proto::{Name, Timestamp, limits};
use serde::Serialize;

use super::view;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{self, Output, counted, joined};
use crate::common::values;

/// Number of queues that are read at once.
const CONCURRENT_QUEUES: usize = 8;

/// Conditions that a job must all meet.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Filter")]
pub struct FilterArgs {
    /// The queue that the job was sent to; can be repeated [default: all queues]
    #[arg(long = "queue", value_name = "QUEUE")]
    pub queues: Vec<Name>,
    /// The name of its task
    #[arg(long, value_name = "TASK")]
    task: Option<Name>,
    /// One of these states, separated by commas. `dead`, `running` and `succeeded` work too
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',', value_parser = state())]
    states: Vec<JobState>,
    /// The reason for which it waits; see `restante why --help`
    #[arg(long, value_name = "REASON", value_parser = reason())]
    reason: Option<WaitReason>,
    /// Its group. Like the keys and the priority, this is not known once a job is acked
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Its ordering key
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// The unique or debounce key that it holds or waits for
    #[arg(long, value_name = "KEY")]
    unique_key: Option<String>,
    /// The hash of that key, as `restante job show` prints it. Use this if the key is scoped or derived from arguments
    #[arg(long, value_name = "HASH", value_parser = hash, conflicts_with = "unique_key")]
    unique_hash: Option<u128>,
    /// Its priority: 0 to 3
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=i64::from(limits::PRIORITY_MAX)))]
    priority: Option<u8>,
    /// Text in its last error, in any case, or an error as `restante job list --summary` shows it
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Text in its arguments, in any case. A job that has ended keeps only their first KiB
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,
    /// It has ended, or else was sent, at or after this time: an age such as 1h, a date, or a timestamp in RFC 3339
    #[arg(long, value_name = "TIME", value_parser = values::past)]
    since: Option<Timestamp>,
    /// It has ended, or else was sent, before this time
    #[arg(long, value_name = "TIME", value_parser = values::past)]
    until: Option<Timestamp>,
}

fn state() -> impl TypedValueParser<Value = JobState> {
    let value = |state: JobState| {
        PossibleValue::new(state.name()).aliases(match state {
            JobState::DeadLettered => vec!["dead", "dead-lettered", "failed"],
            JobState::InFlight => vec!["running", "in-flight"],
            JobState::Acked => vec!["succeeded"],
            _ => Vec::new(),
        })
    };
    let listed = JobState::ALL.into_iter().filter(|state| *state != JobState::Forgotten);
    PossibleValuesParser::new(listed.map(value)).try_map(move |text: String| {
        JobState::ALL.into_iter().find(|state| value(*state).matches(&text, false)).ok_or("unknown state")
    })
}

fn reason() -> impl TypedValueParser<Value = WaitReason> {
    PossibleValuesParser::new(WaitReason::ALL.map(WaitReason::name)).try_map(|name| name.parse::<WaitReason>())
}

fn hash(text: &str) -> Result<u128, &'static str> {
    u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32).ok_or("expected 32 hexadecimal digits")
}

impl FilterArgs {
    pub fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// The conditions other than the queue.
    pub fn conditions(&self) -> Result<JobFilter, Failure> {
        let filter = JobFilter {
            states: self.states.clone(),
            task: self.task.clone(),
            since: self.since,
            until: self.until,
            error: self.error.clone(),
            text: self.text.clone(),
            group: self.group.clone(),
            key: self.key.clone(),
            unique_key: self.unique_key.as_ref().map(unique_key_hash).or(self.unique_hash),
            priority: self.priority,
            reason: self.reason,
        };
        filter.check().map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        Ok(filter)
    }
}

/// The queues that a command reads.
struct Scope {
    queues: BTreeSet<Name>,
    /// Whether the user has named them, so that none may be left out.
    is_named: bool,
    denials: Vec<(Name, Error)>,
}

impl Scope {
    /// The `named` queues, or else all but the dead-letter queues, whose jobs are found through their origins.
    async fn new(client: &Client, named: &[Name]) -> Result<Self, Failure> {
        let mut queues = BTreeSet::from_iter(named.iter().cloned());
        if named.is_empty() {
            let all = client.queues().await.context("cannot list the queues")?;
            let dead_letter_queues = BTreeSet::from_iter(all.iter().map(|queue| &queue.dead_letter_queue));
            queues.extend(all.iter().map(|queue| &queue.name).filter(|it| !dead_letter_queues.contains(it)).cloned());
        }
        for origin in named.iter().filter_map(|name| name.strip_suffix(".dlq")) {
            output::print_stderr(&format!(
                "note: `--queue {origin} --state dead` finds dead letters with their errors"
            ));
        }
        if queues.is_empty() {
            output::print_stderr("note: there is no queue that this user may monitor; name one with --queue");
        }
        Ok(Self { queues, is_named: !named.is_empty(), denials: Vec::new() })
    }

    /// The answer of a queue, or `None` if that is left out.
    fn accept<T>(&mut self, queue: &Name, answer: Result<T, Error>) -> Result<Option<T>, Failure> {
        match answer {
            Err(Error::Rejected(ErrorCode::NoSuchQueue)) if !self.is_named => Ok(None),
            Err(error @ Error::Rejected(ErrorCode::PermissionDenied { .. })) if !self.is_named => {
                self.denials.push((queue.clone(), error));
                Ok(None)
            }
            answer => answer.map(Some).context(format_args!("cannot read the jobs of queue {queue}")),
        }
    }

    /// Names the queues that the user may not read. Fails if those are all.
    fn report_denials(self) -> Result<(), Failure> {
        let Some((_, error)) = self.denials.first() else { return Ok(()) };
        if self.denials.len() == self.queues.len() {
            return Err(error.clone()).context("cannot read the jobs of any queue");
        }
        let names = Vec::from_iter(self.denials.iter().map(|(name, _)| name));
        let count = counted(names.len() as u64, "queue");
        output::print_stderr(&format!("note: left out {count} that this user may not consume: {}", joined(&names)));
        Ok(())
    }
}

/// Calls `read` for each of the `named` queues, or else for all.
pub async fn read_queues<T>(
    client: &Client,
    named: &[Name],
    read: impl AsyncFn(Queue) -> Result<T, Error>,
) -> Result<Vec<(Name, T)>, Failure> {
    let mut scope = Scope::new(client, named).await?;
    let mut all = Vec::new();
    let read = &read;
    let reads = scope.queues.clone().into_iter().map(|name| async move { (read(client.queue(&name)).await, name) });
    let mut answers = stream::iter(reads).buffered(CONCURRENT_QUEUES);
    while let Some((answer, name)) = answers.next().await {
        all.extend(scope.accept(&name, answer)?.map(|answer| (name, answer)));
    }
    scope.report_denials().map(|()| all)
}

/// A value with the queue that HTTP has in its path.
#[derive(Serialize)]
struct InQueue<'a, T> {
    queue: &'a Name,
    #[serde(flatten)]
    value: T,
}

pub async fn list(client: &Client, args: &FilterArgs, count: u64, output: Output) -> Result<(), Failure> {
    let filter = args.conditions()?;
    let mut scope = Scope::new(client, &args.queues).await?;
    let mut table = view::job_table();
    let mut left = count;
    let mut has_more = false;
    'queues: for queue in scope.queues.clone() {
        let mut next = Some(None);
        while let Some(from) = next {
            // One job more than is wanted tells whether the list is complete.
            let limit = left.saturating_add(1).min(limits::QUERY_RESULTS_MAX as u64) as u32;
            let page = client.queue(&queue).search(&filter, from, limit).await;
            let page = scope.accept(&queue, page)?.unwrap_or_default();
            next = page.next.map(Some);
            for job in page.jobs {
                has_more = left == 0;
                match output.json {
                    _ if has_more => break 'queues,
                    true => output::print_json(&json::Job::from(job).in_queue(&queue))?,
                    false => table.push(view::job_row(&queue, &job))?,
                }
                left -= 1;
            }
        }
    }
    scope.report_denials()?;
    if !output.json {
        table.finish(view::NO_JOBS)?;
    }
    if has_more {
        output::print_stderr("more jobs match; raise --count, or count them with --summary");
    }
    Ok(())
}

pub async fn summarize(client: &Client, args: &FilterArgs, output: Output) -> Result<(), Failure> {
    let filter = args.conditions()?;
    let counts = read_queues(client, &args.queues, async |queue: Queue| queue.count(&filter).await).await?;
    let groups = view::largest_first(counts.iter().map(|(queue, counts)| (queue, counts)));
    match output.json {
        true => groups.into_iter().try_for_each(|(queue, value)| output::print_json(&InQueue { queue, value })),
        false if groups.is_empty() => output::print(view::NO_JOBS),
        false => output::print(&view::summary(&groups)),
    }
}

pub async fn statistics(client: &Client, queues: &[Name], output: Output) -> Result<(), Failure> {
    let all = read_queues(client, queues, async |queue: Queue| queue.tasks().await).await?;
    if !output.json {
        return output::print(&view::tasks(&all));
    }
    all.into_iter()
        .try_for_each(|(queue, tasks)| output::print_json(&InQueue { queue: &queue, value: json::Tasks::from(tasks) }))
}
