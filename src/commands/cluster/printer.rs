//! Merges the output of the servers and the supervisor, line by line.

use std::io::{self, Write as _};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use crate::common::logging::Format;
use crate::local::process::Server;

/// Prints each line from a server's pipe, tagged with the server's name.
pub async fn relay(pipe: impl AsyncRead + Unpin, printer: Printer, server: Server, index: usize) {
    let mut lines = BufReader::new(pipe);
    let mut line = Vec::new();
    while matches!(lines.read_until(b'\n', &mut line).await, Ok(1..)) {
        let text = String::from_utf8_lossy(&line);
        printer.line(Some((&server.name, index)), text.trim_end_matches(['\n', '\r']));
        line.clear();
    }
}

/// Prints lines to stdout, tagged with their source.
#[derive(Clone)]
pub struct Printer {
    format: Format,
    /// Keeps concurrent lines from interleaving.
    write_lock: Arc<Mutex<()>>,
}

impl Printer {
    pub fn new(format: Format) -> Self {
        Self { format, write_lock: Arc::new(Mutex::new(())) }
    }

    /// Prints a message from the supervisor.
    pub fn note(&self, text: &str) {
        match self.format {
            Format::Human => self.line(None, text),
            Format::Json => self.line(None, &serde_json::json!({ "level": "INFO", "message": text }).to_string()),
        }
    }

    fn line(&self, server: Option<(&str, usize)>, text: &str) {
        let line = match self.format {
            Format::Human => with_prefix(server, text),
            Format::Json => with_server(server.map(|(name, _)| name), text),
        };
        let _guard = self.write_lock.lock();
        // Keep the servers running even if stdout is closed.
        drop(writeln!(io::stdout().lock(), "{line}"));
    }
}

fn with_prefix(server: Option<(&str, usize)>, text: &str) -> String {
    use console::Color::{Blue, Cyan, Green, Magenta, Red, Yellow};
    match server {
        Some((name, index)) => {
            let colour = [Green, Cyan, Magenta, Yellow, Blue, Red][index % 6];
            format!("{} {text}", console::style(format!("{name} |")).fg(colour))
        }
        None => format!("{} {text}", console::style("- |").bold()),
    }
}

/// Adds a leading `server` field to a JSON log line. Other text is wrapped in a JSON object.
fn with_server(server: Option<&str>, text: &str) -> String {
    let server = server.unwrap_or("-");
    match text.strip_prefix('{') {
        Some("}") => format!(r#"{{"server":"{server}"}}"#),
        Some(rest) => format!(r#"{{"server":"{server}",{rest}"#),
        None => serde_json::json!({ "server": server, "message": text }).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_line_stays_valid_and_gains_server_field() {
        for line in [r#"{"level":"INFO","message":"x"}"#, "{}", "thread panicked"] {
            let value: serde_json::Value = serde_json::from_str(&with_server(Some("b"), line)).unwrap();
            assert_eq!(value["server"], "b", "{line}");
        }
    }
}
