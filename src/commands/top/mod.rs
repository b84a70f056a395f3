//! `restante top`: a live cluster dashboard in the terminal.

mod draw;
mod fetch;
mod view;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use self::view::View;
use crate::commands::status;
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output;
use restante_runtime as runtime;

/// Connecting and the request take one round trip each.
const STATUS_ROUND_TRIPS: u32 = 2;
/// Width in columns of the plain-text output.
const TEXT_WIDTH: u16 = 140;

/// Show a live dashboard: message rates, leader, replication lag and problems.
///
/// This is the terminal counterpart of the web console. Rates are summed over the reachable servers.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Press q, Esc or Ctrl-C to quit.

Examples:
  restante top
  restante top --interval 5s
  restante top --once                  print one frame as text")]
pub struct Top {
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = crate::common::values::duration)]
    interval: Duration,
    /// Measure rates over one interval, print them as text, and exit
    #[arg(long)]
    once: bool,
}

impl Top {
    /// Runs the dashboard until the user quits. Prints a single frame with `--once`, or if stdout is not a terminal.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let interval = self.interval.max(Duration::from_millis(100));
        let mut view = View::new(connection.servers.clone());
        refresh(connection, &mut view).await;
        if view.reachable_count() == 0 {
            status::check_access(connection).await?;
        }
        if self.once || !io::stdout().is_terminal() {
            if view.reachable_count() == 0 {
                return Err(Failure::new(Exit::Unavailable, "no server is reachable")
                    .hint("Check that the cluster is running, or choose other servers with --servers."));
            }
            runtime::sleep(interval).await;
            refresh(connection, &mut view).await;
            return output::print(&as_text(&view)?);
        }
        let mut interrupt = Interrupt::new()?;
        let mut terminal = ratatui::try_init().map_err(|error| terminal_failure(&error))?;
        let ended = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            ended = self.show(connection, &mut terminal, &mut view, interval) => ended,
        };
        ratatui::restore();
        ended
    }

    async fn show(
        &self,
        connection: &Connection,
        terminal: &mut ratatui::DefaultTerminal,
        view: &mut View,
        interval: Duration,
    ) -> Result<(), Failure> {
        loop {
            let next = runtime::now() + interval;
            refresh(connection, view).await;
            terminal.draw(|frame| draw::draw(frame, view)).map_err(|error| terminal_failure(&error))?;
            loop {
                let left = next.saturating_duration_since(runtime::now());
                // Poll on a blocking thread, so signals are still handled while waiting for a key.
                let pressed = runtime::blocking(move || event::poll(left)).await;
                if !pressed.map_err(|error| terminal_failure(&error))? {
                    break;
                }
                match event::read().map_err(|error| terminal_failure(&error))? {
                    Event::Key(key) if key.kind == KeyEventKind::Press => {
                        let interrupted =
                            key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                        if interrupted || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc) {
                            return Ok(());
                        }
                    }
                    Event::Resize(..) => {
                        terminal.draw(|frame| draw::draw(frame, view)).map_err(|error| terminal_failure(&error))?;
                    }
                    _ => {}
                }
            }
        }
    }
}

async fn refresh(connection: &Connection, view: &mut View) {
    let timeout = connection.round_trips(STATUS_ROUND_TRIPS);
    let answers = fetch::fetch_all(&connection.security, &view.addresses(), timeout).await;
    view.update(answers, runtime::now());
}

/// Renders one frame as plain text.
fn as_text(view: &View) -> Result<String, Failure> {
    let size = (TEXT_WIDTH, draw::height(view));
    let mut terminal = Terminal::new(TestBackend::new(size.0, size.1)).map_err(|_| render_failure())?;
    terminal.draw(|frame| draw::draw(frame, view)).map_err(|_| render_failure())?;
    let buffer = terminal.backend().buffer();
    let mut text = String::new();
    for row in buffer.content().chunks(usize::from(size.0)) {
        let line: String = row.iter().map(ratatui::buffer::Cell::symbol).collect();
        text.push_str(line.trim_end());
        text.push('\n');
    }
    Ok(text)
}

fn render_failure() -> Failure {
    Failure::new(Exit::Failed, "cannot render the dashboard")
}

fn terminal_failure(error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot use the terminal: {error}"))
        .hint("Use `restante top --once` or `restante status --watch` instead.")
}
