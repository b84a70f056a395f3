//! The event trace of a run: a running hash, and optionally text lines.
//!
//! The hash and count are always computed, since comparing them is how determinism is tested. Formatting costs more
//! than simulating, so lines are produced only on request.

pub mod coverage;

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::io::Write;
use std::time::Duration;

use xxhash_rust::xxh3::Xxh3;

use crate::trace::coverage::Coverage;

/// One trace event.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    /// The event kind, such as `disk.sync`. The prefix names the subsystem.
    pub kind: &'a str,
    /// The connection, path or name that the event is about.
    pub subject: &'a str,
    /// Named numeric values, in a fixed order for each kind.
    pub fields: &'a [(&'a str, u64)],
    /// Free-form detail.
    pub text: &'a str,
}

impl<'a> Event<'a> {
    /// Creates an event without text.
    pub fn new(kind: &'a str, subject: &'a str, fields: &'a [(&'a str, u64)]) -> Self {
        Self { kind, subject, fields, text: "" }
    }
}

/// Receives everything that happens in a run, for a detailed recording.
pub trait TraceSink {
    /// Records an event that `host` saw at the simulated time `at`.
    fn add(&self, at: Duration, host: &str, event: &Event<'_>);

    /// Records bytes written to a connection. Called just before the matching `net.write` event is added.
    fn write(&self, at: Duration, host: &str, connection: &str, bytes: &[u8]);

    /// Records a log line of `host`.
    fn log(&self, at: Duration, host: &str, level: &'static str, line: String);
}

/// The destination of trace events.
pub enum TraceOutput {
    /// Keep only the hash and the count.
    Discard,
    /// Keep the most recent lines in memory.
    Ring {
        /// Maximum number of lines.
        keep: usize,
        /// The lines, oldest first.
        lines: VecDeque<String>,
    },
    /// Write every line as it is produced.
    Writer(Box<dyn Write>),
    /// Pass structured events to a recorder.
    Record(Box<dyn TraceSink>),
}

impl TraceOutput {
    /// Keeps the last `keep` lines in memory.
    pub fn ring(keep: usize) -> Self {
        Self::Ring { keep, lines: VecDeque::new() }
    }
}

impl fmt::Debug for TraceOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Discard => "Discard",
            Self::Ring { .. } => "Ring",
            Self::Writer(_) => "Writer",
            Self::Record(_) => "Record",
        })
    }
}

/// The running hash and count over a run's events.
pub struct Trace {
    hash: Xxh3,
    count: u64,
    coverage: Coverage,
    output: TraceOutput,
    line: String,
    /// Scratch buffer for the bytes to hash, reused to avoid allocations.
    bytes: Vec<u8>,
    error: Option<std::io::Error>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").field("count", &self.count).field("hash", &self.hash.digest()).finish_non_exhaustive()
    }
}

impl Trace {
    /// Creates an empty trace that writes to `lines`.
    pub fn new(lines: TraceOutput) -> Self {
        Self {
            hash: Xxh3::new(),
            count: 0,
            coverage: Coverage::default(),
            output: lines,
            line: String::new(),
            bytes: Vec::new(),
            error: None,
        }
    }

    /// Adds an event that `host` saw at the simulated time `at`.
    pub fn add(&mut self, at: Duration, host: &str, event: &Event<'_>) {
        self.count += 1;
        // Strings are length-prefixed, so that moving a byte between adjacent ones changes the hash.
        self.number(at.as_nanos() as u64);
        self.text(host);
        self.text(event.kind);
        self.text(event.subject);
        self.number(event.fields.len() as u64);
        for (name, value) in event.fields {
            self.text(name);
            self.number(*value);
        }
        self.text(event.text);
        // One large update is much faster than many small ones, and gives the same hash.
        self.hash.update(&self.bytes);
        self.bytes.clear();
        self.coverage.record(event);
        if !matches!(self.output, TraceOutput::Discard) {
            self.write_line(at, host, event);
        }
    }

    fn number(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.bytes.extend_from_slice(text.as_bytes());
    }

    /// The recorder, if the run is being recorded.
    pub(crate) fn recorder(&self) -> Option<&dyn TraceSink> {
        match &self.output {
            TraceOutput::Record(recorder) => Some(&**recorder),
            _ => None,
        }
    }

    fn write_line(&mut self, at: Duration, host: &str, event: &Event<'_>) {
        if let TraceOutput::Record(recorder) = &self.output {
            return recorder.add(at, host, event);
        }
        let line = &mut self.line;
        line.clear();
        write_line(line, self.count, at, host, event);
        match &mut self.output {
            TraceOutput::Discard | TraceOutput::Record(_) => {}
            TraceOutput::Ring { keep, lines } => {
                if lines.len() >= *keep {
                    lines.pop_front();
                }
                lines.push_back(line.clone());
            }
            TraceOutput::Writer(writer) => {
                line.push('\n');
                if let (None, Err(error)) = (&self.error, writer.write_all(line.as_bytes())) {
                    self.error = Some(error);
                }
            }
        }
    }

    /// Records that a client drew an option. This is not an event.
    pub(crate) fn record_option(&mut self, option: &'static str) {
        self.coverage.options.insert(option);
    }

    /// Coverage probe hits so far.
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// The number of events so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The hash over all events so far.
    pub fn hash(&self) -> u64 {
        self.hash.digest()
    }

    /// Flushes the output, and returns the lines of a [`TraceOutput::Ring`].
    ///
    /// # Errors
    /// The first write error of a [`TraceOutput::Writer`].
    pub fn finish(mut self) -> std::io::Result<Vec<String>> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        match self.output {
            TraceOutput::Discard | TraceOutput::Record(_) => Ok(Vec::new()),
            TraceOutput::Ring { lines, .. } => Ok(lines.into()),
            TraceOutput::Writer(mut writer) => writer.flush().map(|()| Vec::new()),
        }
    }
}

/// Appends the event's trace line to `line`, without a newline.
pub(crate) fn write_line(line: &mut String, ordinal: u64, at: Duration, host: &str, event: &Event<'_>) {
    // Writing to a `String` cannot fail.
    let _ = write!(line, "{:>8} {:>11.6} {:<8} {:<14}", ordinal, at.as_secs_f64(), host, event.kind);
    if !event.subject.is_empty() {
        let _ = write!(line, " {}", event.subject);
    }
    for (name, value) in event.fields {
        // Print digests in hexadecimal and other numbers in decimal.
        let _ = if *name == "digest" { write!(line, " {name}={value:016x}") } else { write!(line, " {name}={value}") };
    }
    if !event.text.is_empty() {
        let _ = write!(line, " {}", event.text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Row<'a> = (u64, &'a str, &'a str, &'a str, &'a [(&'a str, u64)], &'a str);

    fn hash_of(events: &[Row<'_>]) -> u64 {
        let mut trace = Trace::new(TraceOutput::Discard);
        for (at, host, kind, subject, fields, text) in events {
            trace.add(Duration::from_millis(*at), host, &Event { kind, subject, fields, text });
        }
        trace.hash()
    }

    #[test]
    fn hash_covers_all_fields_and_order() {
        let base = hash_of(&[(1, "a", "disk.write", "log", &[("bytes", 3)], "x")]);
        assert_eq!(base, hash_of(&[(1, "a", "disk.write", "log", &[("bytes", 3)], "x")]));
        for other in [
            hash_of(&[(2, "a", "disk.write", "log", &[("bytes", 3)], "x")]),
            hash_of(&[(1, "b", "disk.write", "log", &[("bytes", 3)], "x")]),
            hash_of(&[(1, "a", "disk.read", "log", &[("bytes", 3)], "x")]),
            hash_of(&[(1, "a", "disk.write", "lot", &[("bytes", 3)], "x")]),
            hash_of(&[(1, "a", "disk.write", "log", &[("bytes", 4)], "x")]),
            hash_of(&[(1, "a", "disk.write", "log", &[("bytez", 3)], "x")]),
            hash_of(&[(1, "a", "disk.write", "log", &[], "x")]),
            hash_of(&[(1, "a", "disk.write", "log", &[("bytes", 3)], "y")]),
            hash_of(&[(1, "a", "disk.write", "logx", &[("bytes", 3)], "")]),
        ] {
            assert_ne!(base, other);
        }
        let one = (1, "a", "draw", "", [].as_slice(), "");
        let two = (1, "b", "draw", "", [].as_slice(), "");
        assert_ne!(hash_of(&[one, two]), hash_of(&[two, one]));
    }

    #[test]
    fn ring_keeps_last_lines_without_changing_hash() {
        let mut plain = Trace::new(TraceOutput::Discard);
        let mut ring = Trace::new(TraceOutput::ring(2));
        for n in 0..5 {
            let fields = [("offset", n), ("digest", 0xabc)];
            let event = Event::new("disk.write", "log/1", &fields);
            plain.add(Duration::from_millis(n), "a", &event);
            ring.add(Duration::from_millis(n), "a", &event);
        }
        assert_eq!((plain.count(), plain.hash()), (ring.count(), ring.hash()));
        let lines = ring.finish().unwrap();
        assert_eq!(lines.len(), 2);
        assert!(lines[1].contains("disk.write") && lines[1].contains("offset=4 digest=0000000000000abc"));
        assert!(lines[1].trim_start().starts_with("5 "), "{}", lines[1]);
    }
}
