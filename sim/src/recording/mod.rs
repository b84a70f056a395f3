//! Detailed recording of a run: its events, log lines and decoded network messages.
//!
//! Recording does not change the [`crate::trace`] hash, but it is slow, so only [`record`] enables it. Bytes are
//! decoded as they are written and then discarded. A message counts as read when the peer has read its last byte.

mod frames;
mod logs;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use self::frames::Connections;
use crate::plan::Plan;
use crate::run::{Outcome, run};
use crate::scenario::{FrameDecoder, FrameSummary, Scenario};
use crate::trace::{Event, TraceOutput, TraceSink};

/// Runs `plan` and records it.
pub fn record(plan: &Plan, scenario: &dyn Scenario) -> (Outcome, Recording) {
    let recorder = Recorder::new(scenario.decoder());
    let outcome = logs::capture(|| run(plan, scenario, TraceOutput::Record(Box::new(recorder.clone()))));
    (outcome, recorder.take())
}

/// One event of the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedEvent {
    /// The simulated time.
    pub at: Duration,
    /// The host that emitted the event; `-` is the runner.
    pub host: Arc<str>,
    /// See [`Event`].
    pub kind: Arc<str>,
    /// See [`Event`].
    pub subject: Arc<str>,
    /// See [`Event`].
    pub fields: Vec<(Arc<str>, u64)>,
    /// See [`Event`].
    pub text: Arc<str>,
}

impl RecordedEvent {
    /// The value of the field called `name`.
    pub fn field(&self, name: &str) -> Option<u64> {
        self.fields.iter().find(|(field, _)| **field == *name).map(|(_, value)| *value)
    }

    /// Formats the event as a trace line.
    pub fn line(&self, ordinal: u64) -> String {
        let fields: Vec<(&str, u64)> = self.fields.iter().map(|(name, value)| (&**name, *value)).collect();
        let event = Event { kind: &self.kind, subject: &self.subject, fields: &fields, text: &self.text };
        let mut line = String::new();
        crate::trace::write_line(&mut line, ordinal, self.at, &self.host, &event);
        line
    }
}

/// One frame, or one write on an unframed connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The sending host.
    pub from: Arc<str>,
    /// The receiving host.
    pub to: Arc<str>,
    /// The connection's label.
    pub connection: Arc<str>,
    /// When its last byte was written.
    pub sent: Duration,
    /// Ordinal of the write event.
    pub written: u64,
    /// The time and ordinal of the event that read its last byte, if any did.
    pub read: Option<(Duration, u64)>,
    /// Byte offset within its direction of the connection.
    pub offset: u64,
    /// Length in bytes.
    pub bytes: u64,
    /// The decoded description.
    pub summary: FrameSummary,
}

/// A log line from a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// The simulated time.
    pub at: Duration,
    /// Ordinal of the preceding event.
    pub after: u64,
    /// The host that logged the line.
    pub host: Arc<str>,
    /// `ERROR`, `WARN`, `INFO` or `DEBUG`.
    pub level: &'static str,
    /// The message and its fields.
    pub text: String,
}

/// Everything recorded about a run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Recording {
    /// All events. The event at index 0 has ordinal 1.
    pub events: Vec<RecordedEvent>,
    /// All network messages, in write order.
    pub messages: Vec<Message>,
    /// All log lines.
    pub logs: Vec<LogLine>,
    /// The server names by replica id, as learned from messages.
    pub replica_ids: BTreeMap<u64, String>,
}

impl Recording {
    /// Looks up an event by its ordinal.
    pub fn event(&self, ordinal: u64) -> Option<&RecordedEvent> {
        self.events.get(usize::try_from(ordinal.checked_sub(1)?).ok()?)
    }
}

/// A shared handle that builds a [`Recording`]. Cloning is cheap.
#[derive(Clone)]
pub struct Recorder(Rc<RefCell<State>>);

struct State {
    record: Recording,
    connections: Connections,
    decoder: Box<dyn FrameDecoder>,
}

impl Recorder {
    /// Creates a recorder that describes frames with `decoder`.
    pub fn new(decoder: Box<dyn FrameDecoder>) -> Self {
        Self(Rc::new(RefCell::new(State {
            record: Recording::default(),
            connections: Connections::default(),
            decoder,
        })))
    }

    /// Takes the recording and leaves the recorder empty.
    pub fn take(&self) -> Recording {
        let mut state = self.0.borrow_mut();
        let mut record = std::mem::take(&mut state.record);
        record.replica_ids = state.decoder.replica_ids();
        record
    }
}

impl TraceSink for Recorder {
    fn add(&self, at: Duration, host: &str, event: &Event<'_>) {
        let state = &mut *self.0.borrow_mut();
        let recorded = RecordedEvent {
            at,
            host: host.into(),
            kind: event.kind.into(),
            subject: event.subject.into(),
            fields: event.fields.iter().map(|(name, value)| ((*name).into(), *value)).collect(),
            text: event.text.into(),
        };
        state.record.events.push(recorded);
        let ordinal = state.record.events.len() as u64;
        let messages = &mut state.record.messages;
        if let Some(event) = state.record.events.last() {
            state.connections.on_event(ordinal, event, messages);
        }
    }

    fn write(&self, at: Duration, host: &str, connection: &str, bytes: &[u8]) {
        let state = &mut *self.0.borrow_mut();
        let connection = Arc::<str>::from(connection);
        let ordinal = state.record.events.len() as u64 + 1;
        let State { record, connections, decoder } = state;
        connections.on_write(host, &connection, bytes, &mut **decoder, |to, offset, bytes, summary| {
            let from = host.into();
            let to = to.into();
            let connection = connection.clone();
            let message =
                Message { from, to, connection, sent: at, written: ordinal, read: None, offset, bytes, summary };
            record.messages.push(message);
            record.messages.len() - 1
        });
    }

    fn log(&self, at: Duration, host: &str, level: &'static str, line: String) {
        let state = &mut *self.0.borrow_mut();
        let host = host.into();
        let after = state.record.events.len() as u64;
        state.record.logs.push(LogLine { at, after, host, level, text: line });
    }
}
