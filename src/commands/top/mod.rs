//! `restante top`: a live cluster dashboard in the terminal.

mod draw;
mod fetch;
mod layout;

use std::io::{self, IsTerminal as _};
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures::StreamExt as _;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::widgets::Paragraph;

use self::fetch::{Snapshot, Source};
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::interrupt::Interrupt;
use crate::common::output;
use restante_runtime as runtime;

/// Columns and lines of the plain-text output.
const TEXT_SIZE: (usize, usize) = (120, 50);
/// How long one wait for a key blocks a thread, which delays the exit.
const KEY_WAIT: Duration = Duration::from_millis(100);

/// Show a live dashboard: health, problems, rates, servers, the longest waits, busy queues, and the largest inboxes.
///
/// This is the terminal counterpart of the web console. One reachable address is enough, such as that of a load
/// balancer. The figures at the top cover the whole cluster, and the queues and inboxes are those of the namespace. A
/// user of another namespace than `default` sees no servers, and figures for what it may monitor in that namespace.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Press q, Esc or Ctrl-C to quit.

Columns:
  IN/S       messages that came into inboxes and queues; the graph shows them in steps of 10 s
  FAILED/S   messages that were dead-lettered, expired, dropped or skipped
  SEND P50   the median time until a publish ack
  WHY        the reason that most of a queue's messages have; `restante why QUEUE` has the details
  DEAD       messages in a queue's dead-letter queue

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
        let mut source = Source::new(connection);
        let is_live = !self.once && io::stdout().is_terminal();
        let first = match source.snapshot().await {
            // A cluster that is unreachable may come back, but a denial lasts.
            Err(failure) if !is_live || failure.exit != Exit::Unavailable => return Err(failure),
            first => first,
        };
        if !is_live {
            runtime::sleep(interval).await;
            let lines = draw::screen(&source.snapshot().await?, TEXT_SIZE.0, TEXT_SIZE.1);
            let lines: Vec<String> = lines.iter().map(|line| line.to_string().trim_end().to_owned() + "\n").collect();
            return output::print(&lines.concat());
        }
        let mut interrupt = Interrupt::new()?;
        let mut terminal = ratatui::try_init().map_err(|error| terminal_failure(&error))?;
        let ended = tokio::select! {
            biased;
            _ = interrupt.next() => Ok(()),
            ended = show(&mut terminal, source, first, interval) => ended,
        };
        ratatui::restore();
        ended.map_err(|error| terminal_failure(&error))
    }
}

/// Draws snapshots until the user quits. Keys work while a snapshot is being taken, which is slow during an outage.
async fn show(
    terminal: &mut ratatui::DefaultTerminal,
    source: Source<'_>,
    mut shown: Result<Snapshot, Failure>,
    interval: Duration,
) -> io::Result<()> {
    let mut snapshots = pin!(futures::stream::unfold(source, |mut source| async move {
        runtime::sleep(interval).await;
        Some((source.snapshot().await, source))
    }));
    loop {
        terminal.draw(|frame| {
            let width = frame.area().width.into();
            let height = frame.area().height.into();
            let lines = match &shown {
                Ok(snapshot) => draw::screen(snapshot, width, height),
                Err(failure) => draw::failure(&failure.text, width),
            };
            frame.render_widget(Paragraph::new(lines), frame.area());
        })?;
        tokio::select! {
            biased;
            Some(snapshot) = snapshots.next() => shown = snapshot,
            event = next_event() => if is_quit(&event?) {
                return Ok(());
            },
        }
    }
}

/// Waits for a key or a resize. Cancel-safe: the blocking thread only polls.
async fn next_event() -> io::Result<Event> {
    while !runtime::blocking(|| event::poll(KEY_WAIT)).await? {}
    event::read()
}

fn is_quit(event: &Event) -> bool {
    let Event::Key(key) = event else { return false };
    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    key.kind == KeyEventKind::Press && (is_interrupt || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc))
}

fn terminal_failure(error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot use the terminal: {error}"))
        .hint("Use `restante top --once` or `restante status --watch` instead.")
}
