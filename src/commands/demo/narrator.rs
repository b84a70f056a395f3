//! Prints the demo's progress: timestamped lines, and a progress bar during traffic.

use std::io::{self, IsTerminal as _, Write as _};

use indicatif::{ProgressBar, ProgressStyle};
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::common::output::grouped;

/// Writes progress to stdout, or to stderr when stdout is reserved for JSON.
#[derive(Debug)]
pub struct Narrator {
    started_at: Instant,
    to_stderr: bool,
    bar: Option<ProgressBar>,
    /// Quarters of the traffic reported so far. Used when there is no progress bar.
    quarters: u64,
}

impl Narrator {
    pub fn new(to_stderr: bool) -> Self {
        Self { started_at: runtime::now(), to_stderr, bar: None, quarters: 0 }
    }

    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Prints a line prefixed with the elapsed time.
    pub fn say(&self, text: &str) {
        let at = self.started_at.elapsed().as_secs_f64();
        self.line(&format!("{} {text}", console::style(format!("{at:6.2} s")).dim()));
    }

    /// Prints a line without a timestamp.
    pub fn line(&self, text: &str) {
        let write = || {
            // Ignore write errors, so the demo still cleans up if its output is closed.
            drop(if self.to_stderr { writeln!(io::stderr(), "{text}") } else { writeln!(io::stdout(), "{text}") });
        };
        match &self.bar {
            Some(bar) => bar.suspend(write),
            None => write(),
        }
    }

    /// Shows a progress bar for `messages` deliveries, if the output is a terminal.
    pub fn begin_traffic(&mut self, messages: u64) {
        if !io::stdout().is_terminal() || !io::stderr().is_terminal() {
            return;
        }
        let template = "         {bar:40} {human_pos} of {human_len} delivered";
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        self.bar = Some(ProgressBar::new(messages).with_style(style));
    }

    /// Updates the progress bar. Without one, prints a line at each quarter.
    pub fn progress(&mut self, delivered: u64, of: u64) {
        if let Some(bar) = &self.bar {
            bar.set_position(delivered);
        } else if let Some(quarter) = (delivered * 4).checked_div(of)
            && quarter > self.quarters
        {
            self.quarters = quarter;
            self.say(&format!("{} of {} messages delivered", grouped(delivered), grouped(of)));
        }
    }

    /// Removes the progress bar.
    pub fn end_traffic(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}
