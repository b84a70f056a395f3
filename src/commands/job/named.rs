//! Shows, follows or changes one job.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;
use restante_client::{Client, Error, ErrorCode, JobAction, JobDetails, JobHandle, JobInfo, JobState};
use restante_http::json;
use restante_proto::{MessageId, Name, limits};
use serde_json::json;

use super::view;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, counted, human_duration, payload_text, printable};
use crate::common::values;

/// Number of dependencies that `job show` lists.
const DEPENDENCIES_SHOWN_MAX: u32 = 10;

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

/// A job, with the name of its queue for output and errors.
pub struct NamedJob {
    queue: Name,
    handle: JobHandle,
}

impl NamedJob {
    pub fn new(client: &Client, queue: &Name, id: MessageId) -> Self {
        Self { queue: queue.clone(), handle: client.queue(queue).job(id) }
    }

    /// Prints the job with its details, if the cluster has them.
    pub(super) async fn show(&self, output: Output) -> Result<(), Failure> {
        let details = match self.handle.details().await {
            Err(error) if error.needs_upgrade() => return self.print(&self.info().await?, output),
            details => details.context(self.cannot("read"))?,
        };
        output.print(&json::Job::from(details.clone()).in_queue(&self.queue), |_| view::job(&self.queue, &details))?;
        if output.json || details.wait.is_none_or(|wait| wait.sent == 0) {
            return Ok(());
        }
        let page = match self.handle.dependencies(0, DEPENDENCIES_SHOWN_MAX, true).await {
            // A user can have the permission to read a job, but not its dependencies.
            Err(Error::Rejected(_)) => return Ok(()),
            page => page.context(self.cannot("read the dependencies of"))?,
        };
        let mut table = view::dependency_table();
        page.items.iter().try_for_each(|item| table.push(view::dependency_row(item)))?;
        output::print("\n")?;
        table.finish("")?;
        if page.more {
            output::print(&format!("`restante job dependencies {}` lists all.\n", self.handle.id()))?;
        }
        Ok(())
    }

    pub(super) async fn print_dependencies(&self, output: Output) -> Result<(), Failure> {
        let mut table = view::dependency_table();
        let mut next = Some(0);
        while let Some(from) = next {
            let page = match self.handle.dependencies(from, limits::QUERY_RESULTS_MAX as u32, true).await {
                Err(Error::Rejected(ErrorCode::WrongJobState { .. })) => {
                    return Err(Failure::new(Exit::Rejected, format!("there is no record of {}", self.name())));
                }
                page => page.context(self.cannot("read the dependencies of"))?,
            };
            next = page.items.last().filter(|_| page.more).map(|last| last.position + 1);
            page.items.into_iter().try_for_each(|item| match output.json {
                true => output::print_json(&json::Dependency::from(item)),
                false => table.push(view::dependency_row(&item)),
            })?;
        }
        table.finish(if output.json { "" } else { "no dependencies\n" })
    }

    pub(super) async fn change(&self, action: JobAction, output: Output) -> Result<(), Failure> {
        let name = self.name();
        let id = self.handle.id();
        let (verb, past) = view::verbs(action);
        match action {
            JobAction::Cancel => {
                self.handle.cancel().await.context(self.cannot(verb))?;
                output.print(&json!({ "action": past, "queue": self.queue, "id": id }), |_| format!("{past} {name}"))
            }
            JobAction::RunNow => {
                let was_waiting = self.handle.run_now().await.context(self.cannot("run"))?;
                output.print(&json::Readied { readied: was_waiting.into() }, |_| match was_waiting {
                    true => format!("{name} no longer waits for its time"),
                    false => format!("{name} is neither delayed nor retrying; nothing was changed"),
                })
            }
            JobAction::Retry | JobAction::Delete => {
                let done = self.handle.queue().change_jobs(action, &[id]).await.context(self.cannot(verb))?;
                if done.changed > 0 {
                    return view::print_changed(done, output, format!("{past} {name}"));
                }
                let JobDetails { info: JobInfo { state, attempts, error, .. }, wait, .. } =
                    self.handle.details().await.context(self.cannot(verb))?;
                let failure = Failure::new(Exit::Rejected, format!("{}; its state is {state}", self.cannot(verb)));
                let gone = "The dead-letter queue may no longer have it";
                Err(failure.hint(match (state, action) {
                    (JobState::DeadLettered, JobAction::Retry) if attempts == 0 && wait.is_some() => {
                        format!("It has never run: {}. Send it again.", printable(&error.unwrap_or_default()))
                    }
                    (JobState::DeadLettered, JobAction::Retry) => format!("{gone}.\n{}", view::WHY_NOT_RETRIED),
                    (JobState::DeadLettered, _) => format!("{gone}, or a consumer there holds it."),
                    _ => view::applicable_states(action),
                }))
            }
        }
    }

    /// Waits until the job has ended, and prints how. Fails unless it was acked.
    pub(super) async fn print_end(&self, deadline: Option<Duration>, output: Output) -> Result<(), Failure> {
        let (last, info) = self.wait(deadline).await?;
        last.print(&info, output)?;
        last.check_success(&info, deadline)
    }

    /// Prints the job's result, or with `--json` all that is known of the job. Fails unless the job was acked.
    pub async fn print_result(&self, wait: WaitArgs, output: Output) -> Result<(), Failure> {
        let (last, info) = if wait.wait {
            self.wait(wait.deadline).await?
        } else {
            self.follow(Duration::ZERO).await.context(self.cannot("read"))?
        };
        if output.json {
            last.print(&info, output)?;
        }
        last.check_success(&info, wait.deadline)?;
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

    /// A debounced job stands for the one that has replaced it, and a job that has continued for its continuation.
    async fn follow(&self, limit: Duration) -> Result<(Self, JobInfo), Error> {
        let (handle, info) = self.handle.follow_continuations(limit).await?;
        Ok((Self { queue: handle.to_ref()?.queue, handle }, info))
    }

    /// The [last job](Self::follow) at its end, or after `deadline`.
    async fn wait(&self, deadline: Option<Duration>) -> Result<(Self, JobInfo), Failure> {
        let waiting = self.follow(deadline.unwrap_or(Duration::MAX));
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
        let name = format!("job {} of queue {}", info.id, self.queue);
        let queue = &self.queue;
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
        output.print(&json::Job::from(info.clone()).in_queue(&self.queue), |_| {
            view::job(&self.queue, &JobDetails::new(info.clone()))
        })
    }
}
