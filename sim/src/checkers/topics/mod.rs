//! Checkers for the retained topic and its cursors, and the index of their history that they share.

mod cursors;
#[cfg(test)]
mod fixtures;
mod retention;

use std::collections::BTreeMap;

use super::Guarantee;
use super::calls::{Call, Moment};
use super::tolerance::Tolerance;
use crate::history::{History, Observation, TopicEvent, TopicRequest};
use crate::plan::Plan;

/// Violations, each with its guarantee.
type Found = Vec<(Guarantee, String)>;

/// Returns the retained topic's violations of all guarantees.
pub(super) fn check(history: &History, plan: &Plan) -> Found {
    let (topic, mut found) = (Topic::read(history, plan), Found::new());
    retention::check(&topic, &mut found);
    cursors::check(&topic, &mut found);
    found
}

/// The topic's history.
struct Topic {
    /// All calls by id.
    requests: BTreeMap<u64, Request>,
    tolerance: Tolerance,
}

struct Request {
    kind: TopicRequest,
    call: Call,
    /// The value that the call returned.
    value: Option<u64>,
    /// If the call opened a reader, what that received.
    reads: Vec<Read>,
    /// Offsets that the reader was told it missed after its last message.
    missed: u64,
}

/// A message that a reader received.
#[derive(Clone, Copy)]
struct Read {
    at: Moment,
    offset: u64,
    message: u64,
    /// Offsets that the reader was told it missed since its previous message.
    missed: u64,
}

impl Topic {
    fn read(history: &History, plan: &Plan) -> Self {
        let mut requests: BTreeMap<u64, Request> = BTreeMap::new();
        for (at, entry) in Moment::of_entries(history) {
            let Observation::Topic(event) = &entry.observation else { continue };
            match *event {
                TopicEvent::Calling { call, request: kind } => {
                    let request = Request { kind, call: Call::new(at), value: None, reads: Vec::new(), missed: 0 };
                    requests.insert(call, request);
                }
                TopicEvent::Returned { call, ref outcome, value } => {
                    requests.entry(call).and_modify(|request| {
                        request.call.finish(at, outcome);
                        request.value = value;
                    });
                }
                TopicEvent::Read { reader, offset, message } => {
                    requests.entry(reader).and_modify(|reader| {
                        reader.reads.push(Read { at, offset, message, missed: std::mem::take(&mut reader.missed) });
                    });
                }
                TopicEvent::Reopened { previous, reader, after } => {
                    let Some(&Request { kind, call, .. }) = requests.get(&previous) else { continue };
                    // The library may have sent the request at any time since it opened the previous reader.
                    let call = Call { confirmed: at, ..call };
                    requests.insert(reader, Request { kind, call, value: Some(after), reads: Vec::new(), missed: 0 });
                }
                TopicEvent::Missed { reader, count } => {
                    requests.entry(reader).and_modify(|reader| reader.missed += count);
                }
            }
        }
        Self { requests, tolerance: Tolerance::of(plan) }
    }
}
