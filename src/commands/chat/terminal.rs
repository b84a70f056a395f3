//! Line input and output for `chat`: a line editor on a terminal, plain stdin and stdout otherwise.
#![expect(
    clippy::disallowed_methods,
    reason = "the line editor blocks on its own thread and never runs in the simulator"
)]

use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use rustyline::error::ReadlineError;
use rustyline::history::MemHistory;
use rustyline::{Config, Editor, ExternalPrinter};
use tokio::io::{AsyncBufReadExt as _, BufReader, Split, Stdin};
use tokio::sync::{mpsc, oneshot};

use crate::common::failure::{Exit, Failure};
use crate::common::output;

/// How long to wait for the rest of an escape sequence, such as an arrow key. Without a timeout, a lone Esc blocks the
/// editor.
const KEY_SEQUENCE_TIMEOUT_MS: u16 = 50;
/// Moves the cursor up and back down, leaving the screen unchanged.
const INVISIBLE_LINE: &str = "\x1b[A\n";

/// A line to print, and the channel that reports the result.
type PrintJob = (String, oneshot::Sender<Result<(), Failure>>);

/// The output side of the chat.
pub struct Terminal {
    /// Sends lines to the thread that prints above the prompt.
    printer: Option<mpsc::UnboundedSender<PrintJob>>,
    /// The terminal mode from before the editor started, restored on close.
    saved_termios: Option<Termios>,
}

/// The input side of the chat.
pub enum Input {
    /// Lines from the editor thread.
    Typed(mpsc::UnboundedReceiver<Result<String, Failure>>),
    /// Lines from a pipe or file.
    Piped(Split<BufReader<Stdin>>),
}

/// Starts a line editor with `prompt` if stdin and stdout are both terminals. Otherwise uses them directly.
pub fn open(prompt: &str) -> Result<(Terminal, Input), Failure> {
    if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        let input = Input::Piped(BufReader::new(tokio::io::stdin()).split(b'\n'));
        return Ok((Terminal { printer: None, saved_termios: None }, input));
    }
    let failed = |error: ReadlineError| Failure::new(Exit::Failed, format!("cannot use the terminal: {error}"));
    let saved_termios = tcgetattr(io::stdin().as_fd()).ok();
    let config = Config::builder().auto_add_history(true).keyseq_timeout(Some(KEY_SEQUENCE_TIMEOUT_MS)).build();
    let history = MemHistory::with_config(&config);
    let mut editor = Editor::<(), _>::with_history(config, history).map_err(failed)?;
    let external_printer = editor.create_external_printer().map_err(failed)?;
    let (printer, to_print) = mpsc::unbounded_channel();
    // Printing needs its own thread, because the editor blocks it during a history search.
    tokio::task::spawn_blocking(move || print_all(external_printer, to_print));
    let (lines, input) = mpsc::unbounded_channel();
    let prompt = prompt.to_owned();
    // `readline` cannot be interrupted, so this thread is never joined.
    tokio::task::spawn_blocking(move || {
        loop {
            let line = match editor.readline(&prompt) {
                Ok(line) => Ok(line),
                Err(ReadlineError::Eof | ReadlineError::Interrupted) => return,
                // A signal such as a window resize interrupted `readline`.
                Err(ReadlineError::Signal(_)) => continue,
                Err(error) => Err(failed(error)),
            };
            let is_fatal = line.is_err();
            if lines.send(line).is_err() || is_fatal {
                return;
            }
        }
    });
    Ok((Terminal { printer: Some(printer), saved_termios }, Input::Typed(input)))
}

/// Prints lines above the prompt until the channel closes.
fn print_all(mut external_printer: impl ExternalPrinter, mut lines: mpsc::UnboundedReceiver<PrintJob>) {
    while let Some((line, done)) = lines.blocking_recv() {
        // The editor buffers one line, so only its accepting a second line proves that the first was printed. If the
        // editor has exited, the retry prints directly.
        let printed =
            external_printer.print(line.clone()).and_then(|()| external_printer.print(INVISIBLE_LINE.to_owned()));
        let printed = printed.or_else(|_| external_printer.print(line));
        let printed =
            printed.map_err(|error| Failure::new(Exit::Failed, format!("cannot write to the terminal: {error}")));
        // `Terminal::note` does not wait for the result.
        let _ = done.send(printed);
    }
}

impl Input {
    /// Returns the next line, or `None` at end of input. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<String, Failure>> {
        match self {
            Self::Typed(lines) => lines.recv().await,
            Self::Piped(lines) => {
                let line = lines.next_segment().await.transpose()?;
                // Invalid UTF-8 is replaced instead of ending the chat.
                let line = line.map(|line| String::from_utf8_lossy(&line).into_owned());
                Some(line.map_err(|error| Failure::new(Exit::Failed, format!("cannot read input: {error}"))))
            }
        }
    }
}

impl Terminal {
    /// Whether the chat is attached to a terminal.
    pub fn is_interactive(&self) -> bool {
        self.saved_termios.is_some() || self.printer.is_some()
    }

    /// Prints a line above the prompt and waits until it is written, so the caller can safely ack it.
    pub async fn print(&self, line: &str) -> Result<(), Failure> {
        let line = format!("{}\n", line.trim_end_matches('\n'));
        let Some(printer) = &self.printer else { return output::print(&line) };
        let (done, printed) = oneshot::channel();
        // The printer thread runs as long as this sender exists.
        let _ = printer.send((line, done));
        printed.await.unwrap_or_else(|_| {
            Err(Failure::new(Exit::Failed, "cannot write to the terminal: the printer thread has stopped"))
        })
    }

    /// Prints a status message without waiting. When not interactive it goes to stderr, so stdout carries only
    /// messages.
    pub fn note(&self, text: &str) -> Result<(), Failure> {
        if !self.is_interactive() {
            output::print_stderr(&format!("-- {text}"));
            return Ok(());
        }
        let line = format!("{}\n", console::style(format!("-- {text}")).dim());
        let Some(printer) = &self.printer else { return output::print(&line) };
        let _ = printer.send((line, oneshot::channel().0));
        Ok(())
    }

    /// Restores the terminal mode. The editor thread may still be blocked on a key press.
    pub fn close(&mut self) {
        self.printer = None;
        if let Some(saved_termios) = &self.saved_termios {
            // The terminal may already be closed.
            let _ = tcsetattr(io::stdin().as_fd(), OptionalActions::Now, saved_termios);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.close();
    }
}
