//! The command line, with one file per subcommand.
//!
//! To add a subcommand, create a file with its arguments and an `execute` method, then add it to [`Command`] and
//! [`execute`].

mod explain;
mod replay;
mod report;
mod run;
mod search;
mod shrink;

use std::fs;
use std::io::{self, BufWriter};
use std::panic;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use clap::{Args, Parser, Subcommand};
use restante_sim::plan::{ParsePlanError, Plan};
use restante_sim::run::Verdict;
use restante_sim::trace::TraceOutput;

/// Runs Restante's servers and clients in a deterministic simulation, from a seed or a plan.
///
/// Exit codes: 0 passed, 1 safety violation, 2 liveness timeout, 3 panic or unexpected exit, 4 simulator error or
/// invalid input.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(run::Run),
    Replay(replay::Replay),
    Explain(explain::Explain),
    Report(report::Report),
    Search(search::Search),
    Shrink(shrink::Shrink),
}

/// Exit code after a second Ctrl-C (128 + SIGINT).
const EXIT_INTERRUPTED: u8 = 130;

pub(crate) fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        // Clap would exit with 2, which is the code of a liveness failure.
        Err(error) if error.use_stderr() => {
            let _ = error.print();
            return ExitCode::from(Verdict::Harness(String::new()).exit_code());
        }
        Err(help) => help.exit(),
    };
    silence_simulated_panics();
    match execute(arguments.command) {
        Ok(code) => ExitCode::from(code),
        // The output was piped to a program that exited early, such as `head`.
        Err(error) if error.downcast_ref().is_some_and(|it: &io::Error| it.kind() == io::ErrorKind::BrokenPipe) => {
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("restante-sim: {error:#}");
            ExitCode::from(Verdict::Harness(String::new()).exit_code())
        }
    }
}

fn execute(command: Command) -> Result<u8> {
    match command {
        Command::Run(run) => run.execute(),
        Command::Replay(replay) => replay.execute(),
        Command::Explain(explain) => explain.execute(),
        Command::Report(report) => report.execute(),
        Command::Search(search) => search.execute(),
        Command::Shrink(shrink) => shrink.execute(),
    }
}

/// Changes to a plan.
#[derive(Debug, Args)]
struct Overrides {
    /// Replace a setting or add a fault, e.g. `--set 'protocols mqtt5'`. A keyword alone restores the default.
    #[arg(long, value_name = "LINE")]
    set: Vec<String>,
    /// Remove the plan's own faults.
    #[arg(long)]
    no_faults: bool,
}

impl Overrides {
    fn apply(&self, plan: &Plan) -> Result<Plan> {
        let is_replaced = |line: &str| match line.split(' ').next() {
            Some("at") => self.no_faults,
            keyword => self.set.iter().any(|line| line.split(' ').next() == keyword),
        };
        let text = plan.to_string();
        let added = self.set.iter().map(String::as_str).filter(|line| line.contains(' '));
        let lines: Vec<&str> = text.lines().filter(|line| !is_replaced(line)).chain(added).collect();
        lines.join("\n").parse().map_err(|ParsePlanError { text, reason, .. }| anyhow!("--set {text:?}: {reason}"))
    }
}

/// How a seed becomes a plan.
#[derive(Debug, Args)]
struct Generator {
    /// Also generate the situations that are known to fail.
    #[arg(long)]
    known_failures: bool,
}

impl Generator {
    fn plan(&self, seed: u64) -> Plan {
        if self.known_failures { Plan::from_seed_with_known_failures(seed) } else { Plan::from_seed(seed) }
    }
}

#[expect(clippy::disallowed_methods, reason = "this command runs on the real machine")]
fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| path.display().to_string())
}

/// Reads a plan file and prints a warning for each line that will have no effect.
#[expect(clippy::disallowed_methods, reason = "this command runs on the real machine")]
fn read_plan(path: &Path) -> Result<Plan> {
    let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let plan: Plan = text.parse().with_context(|| path.display().to_string())?;
    for warning in plan.warnings() {
        eprintln!("restante-sim: warning: {warning}");
    }
    Ok(plan)
}

#[expect(clippy::disallowed_methods, reason = "this command runs on the real machine")]
fn trace_output(trace: Option<&Path>) -> Result<TraceOutput> {
    let Some(path) = trace else { return Ok(TraceOutput::Discard) };
    let file = fs::File::create(path).with_context(|| path.display().to_string())?;
    Ok(TraceOutput::Writer(Box::new(BufWriter::new(file))))
}

/// The real (not simulated) time.
#[expect(clippy::disallowed_methods, reason = "this command runs on the real machine")]
fn now() -> Instant {
    Instant::now()
}

/// Converts a `--minutes` limit to a deadline.
fn deadline(minutes: Option<f64>) -> Option<Instant> {
    let minutes = minutes.filter(|minutes| minutes.is_finite() && *minutes >= 0.0)?;
    now().checked_add(Duration::try_from_secs_f64(minutes * 60.0).ok()?)
}

/// Records whether the user pressed Ctrl-C.
#[derive(Debug, Clone, Default)]
struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the handler. The first Ctrl-C requests a graceful stop; the second exits immediately.
    fn install() -> Self {
        let interrupt = Self::default();
        let requested = interrupt.0.clone();
        // If the handler cannot be installed, Ctrl-C keeps its default behaviour and kills the process.
        let listener = thread::Builder::new().name("interrupts".to_owned()).spawn(move || {
            let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() else { return };
            runtime.block_on(async {
                while tokio::signal::ctrl_c().await.is_ok() {
                    if requested.swap(true, Ordering::Relaxed) {
                        std::process::exit(EXIT_INTERRUPTED.into());
                    }
                }
            });
        });
        drop(listener);
        interrupt
    }

    fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Suppresses the default panic output on simulation threads. The verdict reports those panics, with the host's name.
fn silence_simulated_panics() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if thread::current().name() != Some(restante_sim::search::parallel::THREAD_NAME) {
            default_hook(info);
        }
    }));
}
