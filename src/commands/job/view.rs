//! The text output of `restante job`.

use std::cmp::Reverse;

use restante_client::explanation::Cause;
use restante_client::{
    Attempt, AttemptCounts, Changed, Dependency, JobAction, JobCount, JobCounts, JobDetails, JobState, OnFailure,
    TaskStats, WaitProgress,
};
use restante_proto::Name;
use restante_proto::job::search::start_of;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use crate::common::failure::Failure;
use crate::common::output::{self, Output, grouped, human_size, joined, payload_text, printable};
use crate::common::stats::{age, describe};
use crate::common::table::Align::{Left, Right};
use crate::common::table::{LongTable, render};

pub const NO_JOBS: &str = "no matching jobs\n";
pub const WHY_NOT_RETRIED: &str = "A job is not retried if its queue is full, if it has failed for its dependencies, if a consumer of \
                                   the dead-letter queue holds it, or if its state has just changed. For one job, \
                                   `restante job retry ID` says why.";
/// The width of arguments, results and errors in a list, in characters.
const CELL_WIDTH: usize = 48;
/// The part of a payload that the text of `job show` has, in bytes.
const SHOWN_ARGUMENTS_BYTES: usize = 4 << 10;

/// The verb for an action, and its past tense.
pub fn verbs(action: JobAction) -> (&'static str, &'static str) {
    match action {
        JobAction::Retry => ("retry", "retried"),
        JobAction::Requeue => ("requeue", "requeued"),
        JobAction::Cancel => ("cancel", "cancelled"),
        JobAction::Delete => ("delete", "deleted"),
        JobAction::RunNow => ("end the wait of", "ended the wait of"),
    }
}

pub fn applicable_states(action: JobAction) -> String {
    let kept = Some(JobState::Cancelled).filter(|state| action.applies_to(*state));
    let states = Vec::from_iter(action.states().iter().copied().chain(kept));
    format!(
        "This command changes jobs in the {} {}.",
        if states.len() == 1 { "state" } else { "states" },
        joined(&states)
    )
}

pub fn print_changed(Changed { changed, skipped }: Changed, output: Output, text: String) -> Result<(), Failure> {
    output.print(&json!({ "changed": changed, "skipped": skipped }), |_| text)
}

fn or_dash(cell: Option<impl ToString>) -> String {
    cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string())
}

/// The start of a payload or an error, on one line and without control characters.
fn cell(content: &[u8]) -> String {
    let Ok(text) = str::from_utf8(start_of(content, 1 << 10)) else { return "(binary)".to_owned() };
    let line = printable(&Vec::from_iter(text.split_whitespace()).join(" "));
    or_dash(Some(console::truncate_str(&line, CELL_WIDTH, "…")).filter(|line| !line.is_empty()))
}

fn first_line(error: &str) -> &str {
    error.lines().next().unwrap_or_default()
}

pub fn job_table() -> LongTable<12> {
    let titles = [
        "ID",
        "QUEUE",
        "TASK",
        "STATE",
        "REASON",
        "PRIORITY",
        "GROUP",
        "KEY",
        "UNIQUE HASH",
        "TIME",
        "ARGUMENTS",
        "LAST ERROR",
    ];
    LongTable::new(titles.map(|title| (title, Left)))
}

/// The cells from the reason to the unique key are empty if they do not apply, so that the table leaves out unused columns.
pub fn job_row(queue: &Name, job: &JobDetails) -> [String; 12] {
    let reason = match job.cause {
        Some(Cause::Stopping) => "stopping",
        cause => cause.and_then(Cause::reason).map_or("", |reason| reason.name()),
    };
    let label = |text: &Option<String>| text.as_ref().map_or(String::new(), |text| cell(text.as_bytes()));
    [
        job.info.id.to_string(),
        queue.to_string(),
        or_dash(job.task.as_ref()),
        job.info.state.to_string(),
        reason.to_owned(),
        job.priority.filter(|priority| *priority > 0).map_or(String::new(), |priority| priority.to_string()),
        label(&job.group),
        label(&job.key),
        job.unique_key.map_or(String::new(), |hash| format!("{hash:032x}")),
        or_dash(output::timestamp(job.time().0)),
        cell(FlowStep::parse(job).map_or(&job.arguments, |step| step.own_arguments())),
        or_dash(job.info.error.as_deref().map(|error| cell(first_line(error).as_bytes()))),
    ]
}

pub fn largest_first<'a>(counts: impl Iterator<Item = (&'a Name, &'a JobCounts)>) -> Vec<(&'a Name, &'a JobCount)> {
    let mut groups = Vec::from_iter(counts.flat_map(|(queue, counts)| counts.groups.iter().map(move |it| (queue, it))));
    groups.sort_by_key(|(_, group)| Reverse(group.jobs));
    groups
}

pub fn summary(groups: &[(&Name, &JobCount)]) -> String {
    let rows = groups.iter().map(|(queue, group)| {
        let task = or_dash(group.task.as_ref());
        let error = or_dash(group.error.as_deref().map(printable));
        [grouped(group.jobs), queue.to_string(), task, group.state.to_string(), error]
    });
    render(
        [("JOBS", Right), ("QUEUE", Left), ("TASK", Left), ("STATE", Left), ("LAST ERROR", Left)],
        &Vec::from_iter(rows),
    )
}

pub fn tasks(queues: &[(Name, Vec<TaskStats>)]) -> String {
    let row = |queue: &Name, stats: &TaskStats| {
        [
            queue.to_string(),
            stats.task.as_deref().unwrap_or("(others)").to_owned(),
            grouped(stats.attempts.acked),
            grouped(stats.attempts.failed),
            grouped(stats.dead_lettered),
            failure_rate(&[stats.attempts]),
            failure_rate(&stats.recent),
            age(stats.waiting.mean_ms()),
            age(stats.running.mean_ms()),
        ]
    };
    let rows = Vec::from_iter(queues.iter().flat_map(|(queue, tasks)| tasks.iter().map(move |it| row(queue, it))));
    if rows.is_empty() {
        return "no job with a task has run yet\n".to_owned();
    }
    let titles = ["QUEUE", "TASK", "ACKED", "FAILED", "DEAD", "FAILURE RATE", "RECENT", "MEAN WAIT", "MEAN RUN"];
    render(titles.map(|title| (title, if matches!(title, "QUEUE" | "TASK") { Left } else { Right })), &rows)
}

fn failure_rate(periods: &[AttemptCounts]) -> String {
    let failed: f64 = periods.iter().map(|counts| counts.failed as f64).sum();
    let all = periods.iter().fold(failed, |sum, counts| sum + counts.acked as f64);
    or_dash((all > 0.0).then(|| format!("{:.1}%", 100.0 * failed / all)))
}

pub fn job(queue: &Name, job: &JobDetails) -> String {
    let info = &job.info;
    let dependents = Vec::from_iter(job.dependents.iter().map(|job| format!("{}:{}", job.queue, job.id)));
    let lines = [
        Some(("state", state(job))),
        job.cause.and_then(Cause::reason).map(|reason| ("reason", format!("{reason}; see `restante why {}`", info.id))),
        job.retry_until.map(|until| ("retry", format!("possible until {until}"))),
        job.task.as_ref().map(|task| ("task", task.to_string())),
        (job.payload_bytes > 0).then(|| ("arguments", arguments(job))),
        FlowStep::parse(job).and_then(|step| step.input_text()).map(|text| ("input", text)),
        job.group.as_deref().map(|group| ("group", printable(group))),
        job.key.as_deref().map(|key| ("key", printable(key))),
        job.unique_key.map(|hash| ("unique hash", format!("{hash:032x}"))),
        job.priority
            .filter(|priority| *priority > 0 || !info.state.has_ended())
            .map(|priority| ("priority", priority.to_string())),
        (info.state != JobState::Forgotten).then(|| ("failed attempts", grouped(info.attempts.into()))),
        job.sent_at.map(|at| ("sent", at.to_string())),
        info.due.map(|due| ("due", due.to_string())),
        info.consumer.map(|consumer| ("consumer", consumer.to_string())),
        info.progress.as_deref().map(|progress| ("progress", printable(progress))),
        info.ended_at.map(|at| ("ended", at.to_string())),
        job.replaced_by.map(|id| ("replaced by", format!("job {id}"))),
        job.wait.map(|wait| ("dependencies", progress(wait))),
        job.wait.map(|wait| ("if one fails", policy(wait.on_failure).to_owned())),
        job.wait.filter(|wait| wait.is_barrier).map(|_| ("barrier", "is acked without a worker".to_owned())),
        (!dependents.is_empty()).then(|| ("dependents", joined(&dependents))),
        info.error.as_deref().map(|error| ("last error", printable(error))),
        info.result.as_deref().map(|result| ("result", payload_text(result))),
    ];
    let text = describe(&format!("job {} of queue {queue}", info.id), &Vec::from_iter(lines.into_iter().flatten()));
    if job.history.is_empty() { text } else { format!("{text}\n{}", attempts(&job.history)) }
}

fn state(job: &JobDetails) -> String {
    match job.cause {
        Some(Cause::Stopping) => format!("{} (its worker was told to stop it)", job.info.state),
        _ => job.info.state.to_string(),
    }
}

/// The payload of a step in a flow: its own arguments, and where a further one comes from. See `docs/reference/tasks.md`.
#[derive(Deserialize)]
struct FlowStep<'a>(#[serde(borrow)] &'a RawValue, StepInput);

#[derive(Deserialize)]
#[serde(tag = "input", rename_all = "snake_case")]
enum StepInput {
    Result { into: String },
    Results { into: String },
    None {},
}

impl<'a> FlowStep<'a> {
    fn parse(job: &'a JobDetails) -> Option<Self> {
        let step: Self = serde_json::from_slice(&job.arguments).ok()?;
        (job.task.is_some() && step.0.get().starts_with('{')).then_some(step)
    }

    fn own_arguments(&self) -> &'a [u8] {
        self.0.get().as_bytes()
    }

    fn input_text(&self) -> Option<String> {
        match &self.1 {
            StepInput::Result { into } => Some(format!("{} is the result of the previous step", printable(into))),
            StepInput::Results { into } => {
                Some(format!("{} is the list of the previous steps' results", printable(into)))
            }
            StepInput::None {} => None,
        }
    }
}

fn arguments(job: &JobDetails) -> String {
    if let Some(step) = FlowStep::parse(job).filter(|step| step.own_arguments().len() <= SHOWN_ARGUMENTS_BYTES) {
        return payload_text(step.own_arguments());
    }
    let size = human_size(job.payload_bytes.into());
    match start_of(&job.arguments, SHOWN_ARGUMENTS_BYTES) {
        [] => format!("({size}, not shown)"),
        start if str::from_utf8(start).is_err() => format!("({size} of binary data)"),
        start if start.len() < job.payload_bytes as usize => format!("{}… ({size} in all)", payload_text(start)),
        all => payload_text(all),
    }
}

fn progress(WaitProgress { total, sent, acked, failed, .. }: WaitProgress) -> String {
    let others =
        [(failed, "failed"), (total.saturating_sub(sent), "not sent")].into_iter().filter(|(count, _)| *count > 0);
    let start = format!("{} of {} acked", grouped(acked.into()), grouped(total.into()));
    others.fold(start, |text, (count, how)| format!("{text}, {} {how}", grouped(count.into())))
}

fn policy(on_failure: OnFailure) -> &'static str {
    match on_failure {
        OnFailure::Wait => "waits while that can be retried",
        OnFailure::Fail => "fails",
        OnFailure::Run => "runs anyway",
    }
}

fn attempts(history: &[Attempt]) -> String {
    let rows = history.iter().map(|Attempt { worker, started_at, ended_at, error }| {
        let outcome = match error.as_deref().map(first_line) {
            Some("") => "failed",
            Some(error) => error,
            None if ended_at.is_some() => "acked",
            None => "running",
        };
        let duration = age(ended_at.map(|end| end.0.saturating_sub(started_at.0)));
        [started_at.to_string(), duration, or_dash(worker.as_ref()), printable(outcome)]
    });
    render([("ATTEMPT STARTED", Left), ("RAN", Right), ("WORKER", Left), ("OUTCOME", Left)], &Vec::from_iter(rows))
}

pub fn dependency_table() -> LongTable<5> {
    LongTable::new(["DEPENDENCY", "QUEUE", "TASK", "STATE", "OUTCOME"].map(|title| (title, Left)))
}

pub fn dependency_row(Dependency { id, queue, task, state, error, result, wait, .. }: &Dependency) -> [String; 5] {
    let outcome = result.as_deref().or(error.as_deref().map(|error| first_line(error).as_bytes()));
    let outcome = outcome.map(cell).or(wait.map(progress));
    [id.to_string(), or_dash(queue.as_ref()), or_dash(task.as_ref()), state.to_string(), or_dash(outcome)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_of_a_flow_shows_its_arguments_and_its_input_apart() {
        let payload = br#"[{"order":87},{"input":"result","into":"total","follow":true}]"#;
        let mut step = JobDetails::new(restante_client::JobInfo::new(restante_proto::Id(1), JobState::Waiting));
        step.task = Name::new("charge").ok();
        step.arguments = payload[..].into();
        step.payload_bytes = payload.len() as u32;
        let queue = Name::new("shop").unwrap();
        let shown = job(&queue, &step);
        assert!(
            shown.contains(" {\"order\":87}\n") && shown.contains(" total is the result of the previous"),
            "{shown}"
        );
        assert!(job_row(&queue, &step).contains(&r#"{"order":87}"#.to_owned()));
    }

    #[test]
    fn cell_is_one_short_line_without_control_characters() {
        assert_eq!(cell(b"{\n\t\"a\": \x1b[31m}\n"), "{ \"a\": \\u{1b}[31m}");
        assert_eq!(cell("é".repeat(1000).as_bytes()), "é".repeat(CELL_WIDTH - 1) + "…");
        assert_eq!([cell(b""), cell(&[0xff])], ["-", "(binary)"]);
    }
}
