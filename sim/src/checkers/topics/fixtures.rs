//! A builder for hand-written histories of the retained topic.

use std::time::Duration;

use super::{Found, Topic};
use crate::history::{CallOutcome, Entry, History, Observation, Process, TopicEvent, TopicRequest};
use crate::plan::Plan;

pub(super) struct Script {
    check: fn(&Topic, &mut Found),
    history: History,
    now: Duration,
}

impl Script {
    pub(super) fn new(check: fn(&Topic, &mut Found)) -> Self {
        Self { check, history: History::default(), now: Duration::ZERO }
    }

    pub(super) fn write(&mut self, event: TopicEvent) {
        let process = Process { client: "client1".into(), generation: 1 };
        self.history.entries.push(Entry { at: self.now, process, observation: Observation::Topic(event) });
    }

    pub(super) fn wait(&mut self, millis: u64) -> &mut Self {
        self.now += Duration::from_millis(millis);
        self
    }

    /// Adds a call that returns `value` at once, and returns its id.
    pub(super) fn call(&mut self, request: TopicRequest, value: Option<u64>) -> u64 {
        let call = self.history.entries.len() as u64;
        self.write(TopicEvent::Calling { call, request });
        self.write(TopicEvent::Returned { call, outcome: CallOutcome::Done, value });
        call
    }

    /// Asserts that the checker finds a violation with this text, or none at all.
    #[track_caller]
    pub(super) fn expect(&self, text: Option<&str>) {
        let mut found = Found::new();
        (self.check)(&Topic::read(&self.history, &Plan::default()), &mut found);
        let is_expected = text.map_or(found.is_empty(), |text| found.iter().any(|(_, found)| found.contains(text)));
        assert!(is_expected, "expected {text:?}, but found {found:?}");
    }
}
