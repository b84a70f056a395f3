//! `restante queue pause`, `resume`, `mute` and `unmute`.

use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use restante_client::{Client, PauseTarget, QueueProblem};
use restante_proto::Name;
use serde_json::json;

use super::Target;
use crate::common::failure::{Context as _, Failure};
use crate::common::output::{human_duration, joined, print_stderr};
use crate::common::values;

/// Stop leasing a queue's messages, or only the jobs of one task or group. Sends and running jobs continue
#[derive(Debug, Args)]
pub struct Pause {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    part: Part,
    /// Continue after this long, at most a day, unless the queue is paused for longer already
    #[arg(long = "for", value_name = "DURATION", value_parser = values::duration, conflicts_with = "Part")]
    duration: Option<Duration>,
}

/// Continue leasing the messages of a paused queue, or the jobs of a paused task or group
#[derive(Debug, Args)]
pub struct Resume {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    part: Part,
}

/// The jobs that a pause applies to, unless it is for the whole queue.
#[derive(Debug, Args)]
#[group(multiple = false)]
struct Part {
    /// Only the jobs of this task
    #[arg(long, value_name = "TASK")]
    task: Option<Name>,
    /// Only the jobs that were sent with this --group, such as those of one customer
    #[arg(long, value_name = "GROUP")]
    group: Option<Name>,
}

/// Keep a queue's problem out of the headline of `restante status`, and out of the alerts. It is still listed
#[derive(Debug, Args)]
pub struct Mute {
    #[command(flatten)]
    problem: Unmute,
    /// End the mute after this long [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = values::duration)]
    duration: Option<Duration>,
}

/// Undo `restante queue mute`
#[derive(Debug, Args)]
pub struct Unmute {
    #[command(flatten)]
    target: Target,
    /// The problem's code [default: all problems of the queue]
    #[arg(value_name = "CODE", value_parser = problem())]
    code: Option<QueueProblem>,
}

fn problem() -> impl TypedValueParser<Value = QueueProblem> {
    PossibleValuesParser::new(QueueProblem::ALL.map(QueueProblem::code)).try_map(|code| code.parse::<QueueProblem>())
}

impl Part {
    fn jobs(&self) -> Option<PauseTarget> {
        let group = self.group.as_ref().map(|group| PauseTarget::Group(group.to_string()));
        self.task.clone().map(PauseTarget::Task).or(group)
    }
}

fn print_part(Target { queue, output }: &Target, action: &str, jobs: &PauseTarget) -> Result<(), Failure> {
    let done = json!({ "action": action, "queue": queue, jobs.kind(): jobs.name() });
    output.print(&done, |_| format!("{action} {jobs} in queue {queue}"))
}

impl Pause {
    pub(super) async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let target @ Target { queue, output } = &self.target;
        match (self.part.jobs(), self.duration) {
            (Some(jobs), _) => {
                let paused = target.of(client).pause_jobs(jobs.clone()).await;
                paused.context(target.cannot(&format!("pause {jobs} in")))?;
                print_part(target, "paused", &jobs)?;
                // This reveals a mistyped name. The count is complete only once the pause has reached the whole backlog.
                if !output.json && target.of(client).info().await.is_ok_and(|info| info.paused_jobs == 0) {
                    print_stderr(&format!(
                        "note: it blocks no job yet; check the name with `restante job list --queue {queue}`"
                    ));
                }
                Ok(())
            }
            (None, Some(duration)) => {
                target.of(client).pause_for(duration).await.context(target.cannot("pause"))?;
                let done = json!({ "action": "paused", "queue": queue, "duration_ms": duration.as_millis() as u64 });
                output.print(&done, |_| format!("paused queue {queue} for at least {}", human_duration(duration)))
            }
            (None, None) => {
                target.of(client).pause().await.context(target.cannot("pause"))?;
                target.print_action("paused")
            }
        }
    }
}

impl Resume {
    pub(super) async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let target = &self.target;
        let queue = target.of(client);
        if let Some(jobs) = self.part.jobs() {
            queue.resume_jobs(jobs.clone()).await.context(target.cannot(&format!("resume {jobs} in")))?;
            print_part(target, "resumed", &jobs)?;
        } else {
            queue.resume().await.context(target.cannot("resume"))?;
            target.print_action("resumed")?;
        }
        // The note is optional, so a user who may not read the queue gets no error.
        if let Ok(info) = queue.info().await {
            let whole = (info.settings.paused || info.paused_for_ms.is_some()).then(|| "the whole queue".to_owned());
            let left = Vec::from_iter(whole.into_iter().chain(info.pauses.iter().map(ToString::to_string)));
            if !left.is_empty() {
                print_stderr(&format!("note: still paused: {}", joined(&left)));
            }
        }
        Ok(())
    }
}

impl Mute {
    pub(super) async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let Unmute { target: target @ Target { queue, output }, code } = &self.problem;
        target.of(client).mute(*code, self.duration).await.context(target.cannot("mute"))?;
        let duration_ms = self.duration.map(|duration| duration.as_millis() as u64);
        output.print(&json!({ "action": "muted", "queue": queue, "problem": code, "duration_ms": duration_ms }), |_| {
            let time = self.duration.map_or(String::new(), |duration| format!(" for {}", human_duration(duration)));
            format!("muted {}{time}", self.problem.name())
        })
    }
}

impl Unmute {
    pub(super) async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let target @ Target { queue, output } = &self.target;
        target.of(client).unmute(self.code).await.context(target.cannot("unmute"))?;
        let done = json!({ "action": "unmuted", "queue": queue, "problem": self.code });
        output.print(&done, |_| format!("unmuted {}", self.name()))
    }

    fn name(&self) -> String {
        let problem = self.code.map_or("all problems".to_owned(), |code| format!("the problem {code}"));
        format!("{problem} of queue {}", self.target.queue)
    }
}
