//! Reporting, shrinking and saving a failing plan.

use std::fmt;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use crate::plan::Plan;
use crate::run::{Verdict, run};
use crate::scenario::Scenario;
use crate::search::failure_kind::FailureKind;
use crate::search::shrink::{ShrinkProgress, shrink, size};
use crate::trace::TraceOutput;

/// The command prefix that replays a plan from the workspace root.
pub const REPLAY_COMMAND: &str = "cargo run --profile sim -p restante-sim -- replay";

/// A failing plan and its verdict.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The class of failure, which shrinking must preserve.
    pub kind: FailureKind,
    /// The verdict of running `plan`.
    pub verdict: Verdict,
    /// The plan that failed.
    pub plan: Plan,
    /// The command-line flag that selects the scenario, with a leading space.
    pub scenario_flag: String,
    /// Describes the shrinking that produced `plan`, if any.
    pub shrink_summary: Option<String>,
}

impl Failure {
    /// Returns `None` if the verdict is a pass.
    pub fn from_verdict(plan: &Plan, verdict: &Verdict, scenario_flag: &str) -> Option<Self> {
        let (plan, verdict, kind) = (plan.clone(), verdict.clone(), FailureKind::of(verdict)?);
        Some(Self { kind, verdict, plan, scenario_flag: scenario_flag.to_owned(), shrink_summary: None })
    }

    /// A file name made of the failure kind and the seed.
    pub fn file_name(&self) -> String {
        let shrunk = if self.shrink_summary.is_some() { "-shrunk" } else { "" };
        format!("{}-seed-{}{shrunk}.plan", self.kind.slug(), self.plan.seed)
    }

    /// The plan's text, preceded by comments that describe the failure and give the replay `command`.
    pub fn text(&self, command: &str) -> String {
        let mut comments = vec![self.kind.to_string()];
        comments.extend(self.verdict.to_string().lines().skip(1).take(3).map(str::to_owned));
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
        let verdict = |plan: &Plan| run(plan, scenario, TraceOutput::Discard).verdict;
        let ShrinkProgress { plan, tried, finished } =
            shrink(&self.plan, jobs, |plan| self.kind.matches(&verdict(plan)), on_progress);
        // Rerun to get the shrunk plan's own verdict, which may contain additional violations.
        let verdict = verdict(&plan);
        let end = if finished { "nothing smaller fails" } else { "stopped early" };
        let (from, to) = (size(&self.plan), size(&plan));
        let shrunk = format!("Shrunk from {from} to {to} in {tried} runs; {end}.");
        let (kind, scenario_flag) = (self.kind.clone(), self.scenario_flag.clone());
        kind.matches(&verdict).then_some(Self { kind, verdict, plan, scenario_flag, shrink_summary: Some(shrunk) })
    }

    /// Saves the plan in `directory`, creating the directory if needed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, directory: &Path) -> io::Result<SavedFailure<'_>> {
        self.save_as(directory.join(self.file_name()))
    }

    /// Saves the plan at `path`.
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
        format!("{REPLAY_COMMAND} {}{}", self.path.display(), self.failure.scenario_flag)
    }

    #[expect(clippy::disallowed_methods, reason = "plans are saved on the real disk")]
    fn write(&self) -> io::Result<()> {
        if let Some(directory) = self.path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        std::fs::write(&self.path, self.failure.text(&self.command()))
    }
}

impl fmt::Display for SavedFailure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { kind, verdict, plan, shrink_summary: shrunk, .. } = self.failure;
        writeln!(f, "seed {} failed: {kind}", plan.seed)?;
        writeln!(f, "{verdict}\n\n{plan}")?;
        if let Some(shrunk) = shrunk {
            writeln!(f, "{shrunk}")?;
        }
        writeln!(f, "saved {}", self.path.display())?;
        writeln!(f, "replay with: {}", self.command())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_plan_parses_and_describes_the_failure() {
        let plan = Plan::from_seed(12);
        let mut failure =
            Failure::from_verdict(&plan, &Verdict::Liveness("no leader".into()), " --scenario toy").unwrap();
        assert_eq!(failure.file_name(), "liveness-seed-12.plan");
        failure.shrink_summary = Some("Shrunk from 3 faults to 1.".to_owned());
        assert_eq!(failure.file_name(), "liveness-seed-12-shrunk.plan");
        let text = failure.text("replay it");
        assert_eq!(text.parse(), Ok(plan));
        for part in ["# liveness", "# Generated from seed 12", "# Shrunk from 3", "# Replay: replay it"] {
            assert!(text.contains(part), "{text}");
        }
        assert!(Failure::from_verdict(&Plan::default(), &Verdict::Passed, "").is_none());
    }
}
