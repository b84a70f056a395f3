//! The `search` subcommand.

use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::Result;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use restante_sim::cluster::Cluster;
use restante_sim::plan::Plan;
use restante_sim::search::failure::Failure;
use restante_sim::search::parallel::{all_cores, run_ordered};
use restante_sim::search::stats::{RunSummary, SearchStats};
use restante_sim::trace::coverage::PROBES;
use restante_sim::verdict::counted;

use super::{Generator, Interrupt, Overrides, deadline, now, read_plan, write_file};

/// Run many seeds in parallel and stop at the first failure.
///
/// The result does not depend on the number of threads. On Ctrl-C or after --minutes, running seeds finish and a
/// summary is printed. The exit code is that of the first failing seed.
#[derive(Debug, Args)]
pub(super) struct Search {
    /// Seeds to run: FROM..TO (TO is excluded), FROM.. (until --minutes or Ctrl-C), or a single seed.
    #[arg(long)]
    seeds: Seeds,
    /// Number of seeds to run in parallel [default: one per core].
    #[arg(long, short)]
    jobs: Option<usize>,
    /// Stop starting new seeds after this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    /// Continue after a failure, and group failures by kind.
    #[arg(long)]
    collect: bool,
    /// Run this plan under each seed, instead of generating one.
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    #[command(flatten)]
    generator: Generator,
    #[command(flatten)]
    overrides: Overrides,
    /// Write the whole coverage report to this file.
    #[arg(long, value_name = "FILE")]
    coverage: Option<PathBuf>,
    /// Directory in which failing plans are saved, with their explanations and histories.
    #[arg(long, default_value = "target/simulation")]
    save: PathBuf,
}

/// A range of seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seeds {
    from: u64,
    /// Exclusive; `None` is unbounded.
    to: Option<u64>,
}

impl FromStr for Seeds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            text.parse::<u64>().map_err(|_| format!("invalid seed {text:?}: expected a non-negative integer"))
        };
        let seeds = match text.split_once("..") {
            None => number(text).map(|from| Self { from, to: from.checked_add(1) })?,
            Some((from, "")) => Self { from: number(from)?, to: None },
            Some((from, to)) => Self { from: number(from)?, to: Some(number(to)?) },
        };
        match seeds.to {
            Some(to) if to <= seeds.from => {
                Err("empty seed range: use FROM..TO with TO greater than FROM, e.g. 0..100".to_owned())
            }
            _ => Ok(seeds),
        }
    }
}

impl Seeds {
    fn count(self) -> Option<u64> {
        self.to.map(|to| to - self.from)
    }
}

impl Search {
    pub(super) fn execute(self) -> Result<u8> {
        let jobs = self.jobs.unwrap_or_else(all_cores);
        let start = now();
        let deadline = deadline(self.minutes);
        let interrupt = Interrupt::install();
        let mut progress = Progress {
            search: &self,
            bar: bar(self.seeds.count()),
            stats: SearchStats::default(),
            first_exit_code: None,
        };
        let base = self.plan.as_deref().map(read_plan).transpose()?;
        let run_seed = |&seed: &u64| {
            let plan = base.clone().map_or_else(|| self.generator.plan(seed), |base| Plan { seed, ..base });
            Ok(RunSummary::measure(&self.overrides.apply(&plan)?, &Cluster))
        };
        let seeds = self.seeds.from..self.seeds.to.unwrap_or(u64::MAX);
        let seeds = seeds.take_while(|_| !interrupt.is_requested() && deadline.is_none_or(|until| now() < until));
        let mut error = None;
        run_ordered(seeds, jobs, run_seed, |_, summary: Result<RunSummary>| {
            summary.and_then(|summary| progress.record(&summary)).unwrap_or_else(|failed| {
                error = Some(failed);
                ControlFlow::Break(())
            })
        });
        let Progress { bar, stats, first_exit_code, .. } = progress;
        bar.finish_and_clear();
        error.map_or(Ok(()), Err)?;
        let wall = start.elapsed().as_secs_f64().max(f64::MIN_POSITIVE);
        let mut out = io::stdout().lock();
        if interrupt.is_requested() {
            writeln!(out, "interrupted")?;
        }
        let speed = stats.runs as f64 / wall;
        writeln!(out, "seeds {} in {wall:.1} s on {jobs} threads: {speed:.2} per second", stats.runs)?;
        let report = stats.coverage.report(&restante_sim::transport::http_options());
        if let Some(path) = &self.coverage {
            write_file(path, &format!("{stats}{report:#}"))?;
        }
        write!(out, "{report}{stats}")?;
        match first_exit_code {
            None => writeln!(out, "all passed")?,
            Some(_) => writeln!(out, "{} failed", counted(stats.failed.values().map(Vec::len).sum::<usize>(), "seed"))?,
        }
        Ok(first_exit_code.unwrap_or_default())
    }
}

fn bar(seeds: Option<u64>) -> ProgressBar {
    // indicatif hides the bar when stderr is not a terminal.
    let (bar, template) = match seeds {
        Some(seeds) => (ProgressBar::new(seeds), "{bar:30} {pos}/{len} seeds  {per_sec}  {eta} to go\n{msg}"),
        None => (ProgressBar::new_spinner(), "{spinner} {pos} seeds  {per_sec}  {elapsed}\n{msg}"),
    };
    // The templates are valid constants, so the fallback style is never used.
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}

struct Progress<'a> {
    search: &'a Search,
    bar: ProgressBar,
    stats: SearchStats,
    /// The exit code of the first failing seed.
    first_exit_code: Option<u8>,
}

impl Progress<'_> {
    fn report_failure(&mut self, failure: &Failure) -> io::Result<()> {
        self.first_exit_code.get_or_insert(failure.verdict.exit_code());
        let saved = failure.save(&self.search.save)?;
        self.bar.suspend(|| {
            let mut out = io::stdout().lock();
            match failure.explanation.findings.first().filter(|_| self.search.collect) {
                Some(finding) => {
                    writeln!(out, "seed {} failed: {}", failure.plan.seed, finding.sentence)?;
                    writeln!(out, "  see {}", saved.path.with_extension("txt").display())
                }
                None => writeln!(out, "{saved}"),
            }
        })
    }

    fn record(&mut self, summary: &RunSummary) -> Result<ControlFlow<()>> {
        self.stats.add(summary);
        self.bar.inc(1);
        let failed: usize = self.stats.failed.values().map(Vec::len).sum();
        let failures = if failed == 0 { String::new() } else { format!(", {} failed", counted(failed, "seed")) };
        let hours = self.stats.simulated.as_secs_f64() / 3600.0;
        let reached = self.stats.coverage.probes.probes_hit();
        let probes = PROBES.len();
        self.bar.set_message(format!("{hours:.2} h simulated, {reached}/{probes} probes{failures}"));
        let Some(failure) = &summary.failure else { return Ok(ControlFlow::Continue(())) };
        self.report_failure(failure)?;
        Ok(if self.search.collect { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_seed_ranges() {
        let seeds = |text: &str| text.parse::<Seeds>();
        assert_eq!(seeds("3..9"), Ok(Seeds { from: 3, to: Some(9) }));
        assert_eq!(seeds("3.."), Ok(Seeds { from: 3, to: None }));
        assert_eq!(seeds("7"), Ok(Seeds { from: 7, to: Some(8) }));
        for bad in ["", "..", "..7", "9..3", "3..3", "a..b", "-1..4", "1..2..3"] {
            assert!(seeds(bad).is_err(), "{bad}");
        }
    }
}
