//! A bounded log of a server's recent notable events, such as elections, reassignments, damage and slow disks.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use restante_proto::Timestamp;
use serde::Serialize;
use tokio::sync::Notify;
use utoipa::ToSchema;

/// The number of events retained.
const CAPACITY: usize = 256;

/// A notable event on a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ServerEvent)]
pub struct ServerEvent {
    /// Increasing event id. The first id of a run is its Unix time in milliseconds, so ids keep increasing across
    /// restarts.
    pub id: u64,
    /// Time of the event by the server's clock, in RFC 3339.
    #[schema(format = DateTime)]
    pub time: String,
    /// The category: `election`, `service`, `servers`, `disk`, `damage`, `clients` or `start`.
    #[schema(value_type = String)]
    pub kind: &'static str,
    /// Whether the event needs an operator's attention.
    pub serious: bool,
    /// A one-sentence description.
    pub text: String,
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
    /// Records an event and wakes waiting readers.
    pub fn record(&self, unix_ms: u64, kind: &'static str, serious: bool, text: impl Into<String>) {
        let mut ring = self.ring.lock();
        // Start ids at the current time so that a reader holding an id from an earlier run misses nothing.
        let id = if ring.last_id == 0 { unix_ms.max(1) } else { ring.last_id + 1 };
        ring.last_id = id;
        ring.events.push_back(ServerEvent {
            id,
            time: Timestamp(unix_ms).to_string(),
            kind,
            serious,
            text: text.into(),
        });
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

    /// Returns a notifier that fires after each new event.
    pub fn changed(&self) -> &Arc<Notify> {
        &self.changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_latest_events_with_increasing_ids() {
        let log = EventLog::default();
        for n in 1..=CAPACITY as u64 + 5 {
            log.record(n, "start", false, format!("{n}"));
        }
        let all = log.after(0);
        assert_eq!((all.len(), all[0].id, all[CAPACITY - 1].id), (CAPACITY, 6, CAPACITY as u64 + 5));
        assert_eq!(log.after(CAPACITY as u64 + 4).len(), 1);
        assert_eq!(log.after(10_000).len(), CAPACITY, "an id from another run returns everything");
        let next_run = EventLog::default();
        next_run.record(1_000, "start", false, "1");
        next_run.record(1_000, "election", false, "2");
        assert_eq!(next_run.after(CAPACITY as u64 + 5).len(), 2, "a later run has higher ids");
    }
}
