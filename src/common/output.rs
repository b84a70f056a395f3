//! Text and JSON output, and formatting helpers.

use std::io::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde::Serialize;

use crate::common::failure::{Failure, stdout_failure};

/// The `--json` flag, shared by commands with machine-readable output.
#[derive(Debug, Clone, Copy, Args)]
pub struct Output {
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
}

impl Output {
    /// Prints `value` as one line of JSON, or formatted by `text`, and flushes stdout.
    pub fn print<T: Serialize>(self, value: &T, text: impl FnOnce(&T) -> String) -> Result<(), Failure> {
        print_line(if self.json { json(value) } else { text(value) })
    }
}

/// Prints `value` as one line of JSON.
pub fn print_json<T: Serialize>(value: &T) -> Result<(), Failure> {
    print_line(json(value))
}

fn print_line(mut line: String) -> Result<(), Failure> {
    if !line.ends_with('\n') {
        line.push('\n');
    }
    print(&line)
}

/// Writes `text` to stdout and flushes it.
pub fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

/// Writes `bytes` to stdout as they are, and flushes it.
pub fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| stdout_failure(&error))
}

/// Writes a line to stderr. Unlike `eprintln!`, it does not panic if stderr is closed.
pub fn print_stderr(text: &str) {
    drop(writeln!(io::stderr(), "{text}"));
}

/// Serializes one of the CLI's output types as one line.
pub fn json<T: Serialize>(value: &T) -> String {
    one_line(serde_json::to_string(value))
}

fn one_line(json: serde_json::Result<String>) -> String {
    // Serialization cannot fail, because all output types use string keys.
    let json = json.unwrap_or_else(|error| unreachable!("output type cannot be serialized as JSON: {error}"));
    // `payload_json` keeps the whitespace that its sender wrote.
    if json.contains('\n') || json.contains('\r') { json.replace(['\n', '\r'], " ") } else { json }
}

/// Formats a payload for a terminal, escaping control characters so a message cannot inject escape sequences.
pub fn payload_text(payload: &[u8]) -> String {
    match std::str::from_utf8(payload) {
        Ok(text) => printable(text.strip_suffix('\n').unwrap_or(text)),
        Err(_) => format!("({} of binary data; use --json to see them)", counted(payload.len() as u64, "byte")),
    }
}

/// Escapes control characters except newlines and tabs, and indents continuation lines.
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' => escaped.push_str("\n    "),
            '\t' => escaped.push('\t'),
            c if c.is_control() => escaped.extend(c.escape_default()),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Formats a number with thousands separators: `12,345`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a noun whose plural ends in `s`: `1 client`, `1,200 clients`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", grouped(number), if number == 1 { "" } else { "s" })
}

/// Formats a list with commas, or `none`.
pub fn joined(items: &[impl ToString]) -> String {
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// Formats a size in bytes: `812 B`, `1.5 KiB`.
pub fn human_size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            return if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") };
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

/// Formats Unix milliseconds as RFC 3339: `2023-11-14T22:13:20Z`. Returns `None` after the year 9999, which the format
/// cannot represent.
pub fn timestamp(unix_ms: u64) -> Option<String> {
    let seconds = unix_ms / 1000;
    let representable = seconds < 253_402_300_800;
    representable.then(|| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string())
}

/// Formats a duration: `0.38 s`, `12 s`, `5 min`, `3 h`, `2 d`.
pub fn human_duration(duration: Duration) -> String {
    match duration.as_secs() {
        0..10 => format!("{:.2} s", duration.as_secs_f64()),
        seconds @ 10..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// Formats a setting in milliseconds as a flag accepts it, in the largest unit that needs no rounding: `90s`, `7d`.
pub fn exact_duration(millis: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)];
    let (unit, size) =
        units.into_iter().find(|(_, size)| millis >= *size && millis.is_multiple_of(*size)).unwrap_or(("ms", 1));
    format!("{}{unit}", millis / size)
}

/// Prints how many messages a command has removed. `text` receives their number with its noun.
pub fn print_removed(output: Output, removed: u64, text: impl FnOnce(String) -> String) -> Result<(), Failure> {
    output.print(&restante_http::json::Removed { removed }, |_| text(counted(removed, "message")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_payload_is_not_printed() {
        assert_eq!(payload_text(&[0xff; 2000]), "(2,000 bytes of binary data; use --json to see them)");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(payload_text(b"red \x1b[31m\r\n"), "red \\u{1b}[31m\\r");
        assert_eq!(printable("one\ntwo\tthree"), "one\n    two\tthree");
        assert_eq!(printable("\u{9b}31m"), "\\u{9b}31m");
    }

    #[test]
    fn numbers_are_grouped_by_thousands() {
        for (number, text) in [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")] {
            assert_eq!(grouped(number), text);
        }
    }

    #[test]
    fn timestamps_after_year_9999_are_none() {
        assert_eq!(timestamp(1_700_000_000_999).as_deref(), Some("2023-11-14T22:13:20Z"));
        assert_eq!(timestamp(253_402_300_799_999).as_deref(), Some("9999-12-31T23:59:59Z"));
        assert_eq!((timestamp(253_402_300_800_000), timestamp(u64::MAX)), (None, None));
    }

    #[test]
    fn durations_and_sizes_use_a_suitable_unit() {
        assert_eq!(human_duration(Duration::from_millis(384)), "0.38 s");
        assert_eq!(human_duration(Duration::from_secs(125)), "2 min");
        assert_eq!(human_duration(Duration::from_secs(200_000)), "2 d");
        assert_eq!([0, 1500, 90_000, 300_000, 604_800_000].map(exact_duration), ["0ms", "1500ms", "90s", "5min", "7d"]);
        assert_eq!(human_size(1023), "1023 B");
        assert_eq!(human_size(1536), "1.5 KiB");
        assert_eq!(human_size(1 << 41), "2.0 TiB");
    }
}
