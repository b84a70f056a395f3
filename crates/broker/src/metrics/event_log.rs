//! A server's notable events, such as elections and disk faults. Each is logged once and kept in a bounded list.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::monitoring::cluster::{ClusterEvent, Severity};
use restante_proto::{Name, Timestamp};
use restante_runtime as runtime;
use tokio::sync::Notify;

/// The number of events retained.
const CAPACITY: usize = 256;
/// How long [`EventLog::record_unless_repeated`] suppresses an event.
const REPEAT_WINDOW_MS: u64 = 300_000;

/// A notable event on a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerEvent {
    /// Increasing event id. The first id of a run is its Unix time in milliseconds, so ids keep increasing across
    /// restarts.
    pub id: u64,
    time: Timestamp,
    severity: Severity,
    code: &'static str,
    server: Option<Name>,
    message: String,
}

impl ServerEvent {
    /// The event as the server `reported_by` reports it.
    pub fn reported_by(self, reported_by: &Name) -> ClusterEvent {
        let Self { time, severity, code, server, message, .. } = self;
        ClusterEvent { time, severity, code: code.to_owned(), server, reported_by: reported_by.clone(), message }
    }
}

/// A server's most recent events.
#[derive(Debug, Default)]
pub struct EventLog {
    ring: Mutex<Ring>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Ring {
    last_id: u64,
    events: VecDeque<ServerEvent>,
}

impl EventLog {
    /// Logs an event that concerns `server`, retains it and wakes waiting readers. `message` has the form of
    /// [`ClusterEvent::message`].
    pub(crate) fn record(&self, severity: Severity, code: &'static str, server: Option<&Name>, message: String) {
        match severity {
            Severity::Info => tracing::info!(event = %code, "{message}"),
            Severity::Warning => tracing::warn!(event = %code, "{message}"),
            Severity::Critical => tracing::error!(event = %code, "{message}"),
        }
        let time = Timestamp(runtime::unix_millis());
        self.push(ServerEvent { id: 0, time, severity, code, server: server.cloned(), message });
    }

    /// Like [`Self::record`], for a step that is retried while it fails: the same message is recorded only once in five
    /// minutes, unless an event with the code `success` came in between.
    pub(crate) fn record_unless_repeated(
        &self,
        severity: Severity,
        (code, success): (&'static str, &'static str),
        server: Option<&Name>,
        message: String,
    ) {
        let since = Timestamp(runtime::unix_millis().saturating_sub(REPEAT_WINDOW_MS));
        let is_recent = |event: &&ServerEvent| event.time >= since && event.code != success;
        let is_repeated = self.ring.lock().events.iter().rev().take_while(is_recent).any(|e| e.message == message);
        if !is_repeated {
            self.record(severity, code, server, message);
        }
    }

    fn push(&self, event: ServerEvent) {
        let mut ring = self.ring.lock();
        // Start ids at the current time so that a reader holding an id from an earlier run misses nothing.
        let id = if ring.last_id == 0 { event.time.0.max(1) } else { ring.last_id + 1 };
        ring.last_id = id;
        ring.events.push_back(ServerEvent { id, ..event });
        if ring.events.len() > CAPACITY {
            ring.events.pop_front();
        }
        drop(ring);
        self.changed.notify_waiters();
    }

    /// Returns the retained events after `id`. An id newer than the last event came from another server or from a run
    /// with a faster clock, and returns all events.
    pub fn after(&self, id: u64) -> Vec<ServerEvent> {
        let ring = self.ring.lock();
        let id = if id > ring.last_id { 0 } else { id };
        ring.events.iter().filter(|event| event.id > id).cloned().collect()
    }

    /// Returns the last `count` events, oldest first.
    pub(crate) fn latest(&self, count: usize) -> Vec<ServerEvent> {
        let ring = self.ring.lock();
        ring.events.iter().skip(ring.events.len().saturating_sub(count)).cloned().collect()
    }

    /// Returns a notifier that fires after each new event.
    pub fn changed(&self) -> &Arc<Notify> {
        &self.changed
    }
}

/// Formats the time that has passed since `start`, such as `4.2 s` or `3 min 10 s`.
pub(crate) fn elapsed_since(start: runtime::Instant) -> String {
    format_duration(runtime::now().saturating_duration_since(start))
}

fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        0..60 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(unix_ms: u64) -> ServerEvent {
        let time = Timestamp(unix_ms);
        let severity = Severity::Info;
        ServerEvent { id: 0, time, severity, code: "started", server: None, message: String::new() }
    }

    #[test]
    fn keeps_latest_events_with_increasing_ids() {
        let log = EventLog::default();
        (1..=CAPACITY as u64 + 5).for_each(|n| log.push(event(n)));
        let all = log.after(0);
        assert_eq!((all.len(), all[0].id, all[CAPACITY - 1].id), (CAPACITY, 6, CAPACITY as u64 + 5));
        assert_eq!(log.after(CAPACITY as u64 + 4), log.latest(1));
        assert_eq!(log.after(10_000).len(), CAPACITY, "an id from another run returns everything");
        let next_run = EventLog::default();
        (0..2).for_each(|_| next_run.push(event(1_000)));
        assert_eq!(next_run.after(CAPACITY as u64 + 5).len(), 2, "a later run has higher ids");
    }

    #[test]
    fn retried_step_is_recorded_once_until_it_succeeds() {
        let log = EventLog::default();
        let fail = || log.record_unless_repeated(Severity::Info, ("failed", "finished"), None, "failed".to_owned());
        (0..3).for_each(|_| fail());
        log.record(Severity::Info, "finished", None, "finished".to_owned());
        fail();
        assert_eq!(log.after(0).iter().map(|event| event.code).collect::<Vec<_>>(), ["failed", "finished", "failed"]);
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let shown = [4_240, 190_000, 7_500_000].map(|ms| format_duration(Duration::from_millis(ms)));
        assert_eq!(shown, ["4.2 s", "3 min 10 s", "2 h 5 min"]);
    }
}
