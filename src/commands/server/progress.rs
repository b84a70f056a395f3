//! A single-line progress display.

use std::io::{self, IsTerminal as _, Write as _};

/// Shows progress on stderr: redrawn in place on a terminal, otherwise one line per change.
pub struct Progress {
    in_place: bool,
    last: String,
}

impl Progress {
    pub fn new() -> Self {
        Self { in_place: io::stderr().is_terminal(), last: String::new() }
    }

    /// Shows `text`, unless it is unchanged.
    pub fn update(&mut self, text: &str) {
        if self.last == text {
            return;
        }
        text.clone_into(&mut self.last);
        // Ignore write errors, so a closed terminal does not abort the operation.
        drop(match self.in_place {
            // A line that wraps cannot be redrawn, and must not be truncated because it may be a command to copy.
            true if console::measure_text_width(text) >= usize::from(console::Term::stderr().size().1) => {
                writeln!(io::stderr(), "\r\x1b[K{text}")
            }
            true => write!(io::stderr(), "\r{text}\x1b[K"),
            false => writeln!(io::stderr(), "{text}"),
        });
    }

    /// Clears the progress line.
    pub fn finish(&mut self) {
        if self.in_place && !self.last.is_empty() {
            drop(write!(io::stderr(), "\r\x1b[K"));
        }
        self.last.clear();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}
