//! Presence changes for long-polling watchers.
//!
//! Every server applies the same log, so each knows every change and its log index, and keeps the latest in a journal.
//! A watcher can ask any server for the changes after an index. If the journal does not reach back that far, the
//! watcher must resync by listing all clients.

use std::collections::VecDeque;

use restante_proto::NamespaceId;
use restante_proto::limits::HTTP_INBOX_BYTES_MAX;
use restante_proto::request::query::PresenceChanges;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::wire::client::{PresenceChange, PresenceEvent};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::config::batch_limits::BatchLimits;

/// Upper bound on the encoded size of an event, in bytes.
fn encoded_bytes(event: &PresenceEvent) -> usize {
    let moved_from = if let PresenceChange::Moved { from } = &event.change { from.len() } else { 0 };
    event.client.name.len() + event.client.server.len() + moved_from + 64
}

/// A bounded journal of recent presence changes.
#[derive(Debug)]
pub(crate) struct PresenceJournal {
    /// Maximum number of events.
    capacity: usize,
    /// Soft limit on events per response. The events of one entry are never split.
    response_events: usize,
    events: VecDeque<(NamespaceId, PresenceEvent)>,
    /// The journal holds every event after this index. `None` before the first entry.
    complete_after: Option<u64>,
    /// Index of the last applied entry.
    applied: u64,
}

impl PresenceJournal {
    pub fn new(limits: &BatchLimits) -> Self {
        let capacity = limits.presence_events;
        let response_events = limits.response_rows;
        Self { capacity, response_events, events: VecDeque::new(), complete_after: None, applied: 0 }
    }

    /// Index of the last applied entry.
    pub fn last_index(&self) -> u64 {
        self.applied
    }

    pub fn record(&mut self, namespace: NamespaceId, event: &PresenceEvent) {
        self.complete_after.get_or_insert(event.index.saturating_sub(1));
        self.events.push_back((namespace, event.clone()));
        if self.events.len() > self.capacity {
            runtime::probe(Probe::PresenceEventEvicted);
            self.complete_after = self.events.pop_front().map(|(_, oldest)| oldest.index);
        }
    }

    /// Records an applied entry, and returns whether it changed presence.
    pub fn applied(&mut self, index: u64) -> bool {
        self.complete_after.get_or_insert(index);
        self.applied = index;
        self.events.back().is_some_and(|(_, last)| last.index == index)
    }

    /// Resets the journal after the state at `index` was loaded from a checkpoint or snapshot. `index` is Raft's applied
    /// index. The state machine's own can be lower, because it skips blank and membership entries.
    pub fn installed(&mut self, index: u64) {
        *self = Self { events: VecDeque::new(), complete_after: Some(index), applied: index, ..*self };
    }

    /// Returns the changes after an index that `grants` may see, or `None` if there are none yet.
    pub fn since(&self, grants: &Grants, since: Option<u64>) -> Option<PresenceChanges> {
        let up_to = self.applied;
        let Some(since) = since.filter(|since| self.complete_after.is_some_and(|start| *since >= start)) else {
            return Some(PresenceChanges { up_to, events: None });
        };
        let first = self.events.partition_point(|(_, event)| event.index <= since);
        let mut events: Vec<PresenceEvent> = Vec::new();
        let mut bytes = 0;
        // Hold back the events of an entry that is still being applied.
        for (namespace, event) in self.events.range(first..).take_while(|(_, event)| event.index <= up_to) {
            if *namespace != grants.namespace() || !grants.allows(Action::Monitor, Kind::Client, &event.client.name) {
                continue;
            }
            if events.len() >= self.response_events && events.last().is_some_and(|last| last.index != event.index) {
                runtime::probe(Probe::PresenceEventsPaged);
                let up_to = events.last().map_or(up_to, |last| last.index);
                return Some(PresenceChanges { up_to, events: Some(events) });
            }
            bytes += encoded_bytes(event);
            if bytes > HTTP_INBOX_BYTES_MAX {
                // The response must fit its reserved memory. If this entry's events do not fit alone, the watcher must resync.
                events.retain(|earlier| earlier.index != event.index);
                let last = events.last().map(|last| last.index);
                return Some(PresenceChanges { up_to: last.unwrap_or(up_to), events: last.map(|_| events) });
            }
            events.push(event.clone());
        }
        // Never move the cursor backwards: it may come from a server that is further ahead.
        (!events.is_empty()).then_some(PresenceChanges { up_to: up_to.max(since), events: Some(events) })
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::NamespaceId;
    use restante_proto::limits::PRESENCE_EVENTS_MAX;
    use restante_proto::wire::client::ClientInfo;
    use restante_proto::{Id, Name, Time};

    use super::*;

    const EVENTS_PER_RESPONSE: usize = 1000;

    fn event(index: u64) -> PresenceEvent {
        let name = Name::new("a").expect("a name");
        let client = ClientInfo {
            server: name.clone(),
            name,
            registration: Id(index),
            online: false,
            last_seen: Time(0),
            backlog: 0,
            backlog_bytes: 0,
            producers: 0,
        };
        PresenceEvent { index, change: PresenceChange::Registered, client }
    }

    fn indexes(journal: &PresenceJournal, since: u64) -> Option<(u64, Option<Vec<u64>>)> {
        let changed = journal.since(&Grants::unrestricted(NamespaceId::DEFAULT), Some(since))?;
        Some((changed.up_to, changed.events.map(|events| events.iter().map(|event| event.index).collect())))
    }

    #[test]
    fn returns_events_after_an_index_or_asks_for_a_resync() {
        let mut journal = PresenceJournal::new(&BatchLimits::default());
        assert_eq!(
            journal.since(&Grants::unrestricted(NamespaceId::DEFAULT), Some(0)),
            Some(PresenceChanges { up_to: 0, events: None }),
            "the journal is empty"
        );
        assert!(!journal.applied(7));
        journal.record(NamespaceId::DEFAULT, &event(8));
        assert!(journal.applied(8));
        assert!(!journal.applied(9));
        assert_eq!(indexes(&journal, 6), Some((9, None)), "entry 7 was the first");
        assert_eq!(indexes(&journal, 7), Some((9, Some(vec![8]))));
        assert_eq!(indexes(&journal, 8), None);
        assert_eq!(indexes(&journal, 12), None, "the cursor is from a server that is ahead");
        journal.installed(20);
        assert_eq!(indexes(&journal, 19), Some((20, None)));
        assert_eq!(indexes(&journal, 20), None);
    }

    #[test]
    fn journal_is_bounded_and_never_splits_an_entry() {
        let mut journal = PresenceJournal::new(&BatchLimits::default());
        for index in 1..=PRESENCE_EVENTS_MAX as u64 + 5 {
            journal.record(NamespaceId::DEFAULT, &event(index));
            journal.applied(index);
        }
        assert_eq!(journal.events.len(), PRESENCE_EVENTS_MAX);
        assert_eq!(indexes(&journal, 4).and_then(|(_, events)| events), None);
        let (up_to, events) = indexes(&journal, 5).expect("events");
        assert_eq!(
            (up_to, events.map(|events| events.len())),
            (5 + EVENTS_PER_RESPONSE as u64, Some(EVENTS_PER_RESPONSE))
        );
        let mut journal = PresenceJournal::new(&BatchLimits::default());
        (0..2 * EVENTS_PER_RESPONSE).for_each(|_| journal.record(NamespaceId::DEFAULT, &event(3)));
        journal.record(NamespaceId::DEFAULT, &event(4));
        journal.applied(4);
        let (up_to, events) = indexes(&journal, 2).expect("events");
        assert_eq!((up_to, events.map(|events| events.len())), (3, Some(2 * EVENTS_PER_RESPONSE)));
    }

    #[test]
    fn entry_whose_events_exceed_a_frame_causes_a_resync() {
        let mut journal = PresenceJournal::new(&BatchLimits::default());
        let mut wide = event(4);
        wide.client.name = Name::new(&"x".repeat(255)).expect("a name");
        journal.record(NamespaceId::DEFAULT, &event(3));
        (0..4096).for_each(|_| journal.record(NamespaceId::DEFAULT, &wide));
        journal.applied(4);
        assert_eq!(indexes(&journal, 2), Some((3, Some(vec![3]))));
        assert_eq!(indexes(&journal, 3), Some((4, None)));
    }

    #[test]
    fn events_are_visible_once_their_entry_is_applied() {
        let mut journal = PresenceJournal::new(&BatchLimits::default());
        assert!(!journal.applied(7));
        journal.record(NamespaceId::DEFAULT, &event(8));
        assert_eq!(indexes(&journal, 7), None, "entry 8 is not fully applied");
        journal.record(NamespaceId::DEFAULT, &event(8));
        assert!(journal.applied(8));
        assert_eq!(indexes(&journal, 7), Some((8, Some(vec![8, 8]))));
        journal.record(NamespaceId::DEFAULT, &event(9));
        assert_eq!(indexes(&journal, 7), Some((8, Some(vec![8, 8]))), "entry 9 is not applied yet");
    }
}
