//! The `explain` subcommand.

use std::io::{self, BufWriter, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use restante_sim::cluster::Cluster;
use restante_sim::recording::record;
use restante_sim::report::text::{self, Options};
use restante_sim::timeline::Timeline;

use super::{CommandError, read_plan};

/// Print what went wrong in a run, then a timeline of what each server and client saw.
///
/// Routine calls and deliveries are summarized as counts. Events involved in a violation are printed
/// individually and marked with `!`. Exits with 0 even if the run fails.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// Path of the plan file.
    plan: PathBuf,
    /// Skip events before this time, e.g. `2.5s` or `800ms`.
    #[arg(long, value_parser = parse_time)]
    from: Option<Duration>,
    /// Skip events after this time.
    #[arg(long, value_parser = parse_time)]
    to: Option<Duration>,
    /// Show only faults and this host's events, without summarizing.
    #[arg(long)]
    host: Option<String>,
    /// Also show the model's events, coverage probes, passed recovery checks and scrubs.
    #[arg(long)]
    details: bool,
    /// Show every event and every network message.
    #[arg(long)]
    all: bool,
}

impl Explain {
    pub(super) fn execute(self) -> Result<u8, CommandError> {
        if self.from.zip(self.to).is_some_and(|(from, to)| from > to) {
            return Err(CommandError { message: "`--from` must not be later than `--to`".to_owned(), io_kind: None });
        }
        let plan = read_plan(&self.plan)?;
        let (outcome, record) = record(&plan, &Cluster);
        let timeline = Timeline::new(&plan, &outcome, &record);
        let options = Options { from: self.from, to: self.to, host: self.host, details: self.details, all: self.all };
        let mut out = BufWriter::new(io::stdout().lock());
        text::write(&mut out, &plan, &outcome, &record, &timeline, &options)?;
        out.flush()?;
        Ok(0)
    }
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let (number, unit) = match text.strip_suffix("ms") {
        Some(number) => (number, 1e-3),
        None => (text.strip_suffix('s').unwrap_or(text), 1.0),
    };
    let seconds: Option<f64> = number.trim().parse().ok();
    seconds
        .and_then(|seconds| Duration::try_from_secs_f64(seconds * unit).ok())
        .ok_or_else(|| format!("invalid time {text:?}: expected a value like `800ms`, `2s` or `2.5s`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_in_plan_syntax() {
        assert_eq!(parse_time("800ms"), Ok(Duration::from_millis(800)));
        assert_eq!(parse_time("2.5s"), Ok(Duration::from_millis(2500)));
        assert_eq!(parse_time("3"), Ok(Duration::from_secs(3)));
        for bad in ["", "s", "soon", "-1s", "inf", "NaN", "1e400s"] {
            assert!(parse_time(bad).is_err(), "{bad}");
        }
    }
}
