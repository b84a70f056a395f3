//! Reporting, shrinking and saving a failing plan.

use std::fmt;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use crate::explanation::Explanation;
use crate::plan::Plan;
use crate::run::{Outcome, Verdict, run};
use crate::scenario::Scenario;
use crate::search::failure_kind::FailureKind;
use crate::search::shrink::{ShrinkProgress, Shrinker, shrink, size};
use crate::trace::TraceOutput;

/// The command prefix that replays a plan from the workspace root.
pub const REPLAY_COMMAND: &str = "cargo run --profile sim --bin restante-sim -- replay";

/// A failing plan and its verdict.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The class of failure, which shrinking must preserve.
    pub kind: FailureKind,
    /// The verdict of running `plan`.
    pub verdict: Verdict,
    /// The plan that failed.
    pub plan: Plan,
    /// What led to the verdict.
    pub explanation: Explanation,
    /// Describes the shrinking that produced `plan`, if any.
    pub shrink_summary: Option<String>,
}

impl Failure {
    /// Returns `None` if the run of `plan` passed.
    pub fn of(plan: &Plan, outcome: &Outcome) -> Option<Self> {
        let kind = FailureKind::of(&outcome.verdict)?;
        let verdict = outcome.verdict.clone();
        Some(Self { kind, verdict, plan: plan.clone(), explanation: Explanation::new(outcome), shrink_summary: None })
    }

    /// A file name made of the failure kind and the seed.
    pub fn file_name(&self) -> String {
        let shrunk = if self.shrink_summary.is_some() { "-shrunk" } else { "" };
        format!("{}-seed-{}{shrunk}.plan", self.kind.slug(), self.plan.seed)
    }

    /// The plan's text, preceded by comments that describe the failure and give the replay `command`.
    pub fn text(&self, command: &str) -> String {
        let sentences = self.explanation.findings.iter().flat_map(|finding| finding.sentence.lines());
        let mut comments: Vec<String> = sentences.take(1).map(str::to_owned).collect();
        comments.push(format!("Generated from seed {}.", self.plan.seed));
        comments.extend(self.shrink_summary.clone());
        comments.push(format!("Replay: {command}"));
        let comments: String = comments.iter().map(|line| format!("# {line}\n")).collect();
        format!("{comments}{}", self.plan)
    }

    /// Shrinks the plan while preserving the failure kind. Returns `None` if the result does not fail on a rerun.
    ///
    /// `on_progress` is called after every step and can stop early; see [`shrink`].
    pub fn shrink(
        &self,
        scenario: &(dyn Scenario + Sync),
        jobs: usize,
        on_progress: impl FnMut(&ShrinkProgress) -> ControlFlow<()>,
    ) -> Option<Self> {
        let run = |plan: &Plan| run(plan, scenario, TraceOutput::Discard);
        let shrinker = Shrinker::new(self.plan.clone(), self.explanation.needed_operations());
        let ShrinkProgress { plan, tried, finished } =
            shrink(shrinker, jobs, |plan| self.kind.matches(&run(plan).verdict), on_progress);
        // Rerun to get the shrunk plan's own verdict, which may contain additional violations.
        let failure = Self::of(&plan, &run(&plan)).filter(|failure| self.kind.matches(&failure.verdict))?;
        let end = if finished { "nothing smaller fails" } else { "stopped early" };
        let from = size(&self.plan);
        let to = size(&plan);
        let shrunk = format!("Shrunk from {from} to {to} in {tried} runs; {end}.");
        Some(Self { kind: self.kind.clone(), shrink_summary: Some(shrunk), ..failure })
    }

    /// Saves the plan in `directory`, creating the directory if needed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, directory: &Path) -> io::Result<SavedFailure<'_>> {
        self.save_as(directory.join(self.file_name()))
    }

    /// Saves the plan at `path`. Beside it, a `.txt` file has the explanation and a `.history` file the transcript.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_as(&self, path: PathBuf) -> io::Result<SavedFailure<'_>> {
        let saved = SavedFailure { failure: self, path };
        saved.write()?;
        Ok(saved)
    }
}

/// A failure whose plan was saved. Its `Display` output is the report for the user.
#[derive(Debug)]
pub struct SavedFailure<'a> {
    failure: &'a Failure,
    /// Path of the plan file.
    pub path: PathBuf,
}

impl SavedFailure<'_> {
    /// The command that replays the plan.
    pub fn command(&self) -> String {
        let bug = std::env::var("RESTANTE_INJECTED_BUG").map(|bug| format!("RESTANTE_INJECTED_BUG={bug} "));
        format!("{}{REPLAY_COMMAND} {}", bug.unwrap_or_default(), self.path.display())
    }

    #[expect(clippy::disallowed_methods, reason = "plans are saved on the real disk")]
    fn write(&self) -> io::Result<()> {
        if let Some(directory) = self.path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let explanation = &self.failure.explanation;
        std::fs::write(self.path.with_extension("txt"), explanation.to_string())?;
        std::fs::write(self.path.with_extension("history"), explanation.transcript.to_string())?;
        std::fs::write(&self.path, self.failure.text(&self.command()))
    }
}

impl fmt::Display for SavedFailure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { kind, explanation, plan, shrink_summary: shrunk, .. } = self.failure;
        writeln!(f, "seed {} failed: {kind}", plan.seed)?;
        writeln!(f, "{explanation}\n{plan}")?;
        if let Some(shrunk) = shrunk {
            writeln!(f, "{shrunk}")?;
        }
        writeln!(f, "saved {}", self.path.display())?;
        writeln!(f, "replay with: {}", self.command())
    }
}
