//! A builder for hand-written histories of the pipeline, in which every call succeeds at once.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Found, Jobs};
use crate::history::{
    CallOutcome, Entry, History, JobAction, JobDelivery, JobEvent, JobMessage, JobOperation, JobSource, Observation,
    Place, Process,
};
use crate::plan::Plan;

pub(super) struct Script {
    check: fn(&Jobs<'_>, &mut Found),
    history: History,
    places: BTreeMap<u64, Place>,
    now: Duration,
    last_id: u64,
}

impl Script {
    pub(super) fn new(check: fn(&Jobs<'_>, &mut Found)) -> Self {
        let history = History { complete: true, ..History::default() };
        Self { check, history, places: BTreeMap::new(), now: Duration::ZERO, last_id: 0 }
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn write(&mut self, event: JobEvent) {
        let process = Process { client: "client1".into(), generation: 1 };
        self.history.entries.push(Entry { at: self.now, process, observation: Observation::Job(event) });
    }

    pub(super) fn wait(&mut self, millis: u64) -> &mut Self {
        self.now += Duration::from_millis(millis);
        self
    }

    fn call(&mut self, start: impl FnOnce(u64) -> JobEvent) -> u64 {
        let call = self.next_id();
        self.write(start(call));
        self.write(JobEvent::Returned { call, outcome: CallOutcome::Done });
        call
    }

    /// Sends a plain message, as modified by `change`, and returns its id.
    pub(super) fn send(&mut self, to: Place, change: impl FnOnce(&mut JobMessage)) -> u64 {
        let id = self.call(|id| {
            let mut message = JobMessage { id, to, source: JobSource::Producer(0), key: None, ttl_ms: 0, delay_ms: 0 };
            change(&mut message);
            JobEvent::Sending(message)
        });
        self.places.insert(id, to);
        id
    }

    /// Gives a first delivery, as modified by `change`, to a new consumer with leases of 1 s. Returns the lease.
    pub(super) fn deliver(&mut self, message: u64, change: impl FnOnce(&mut JobDelivery)) -> u64 {
        let id = self.next_id();
        self.write(JobEvent::Consuming { consumer: id, lease_ms: 1000, extends: false });
        let mut delivery = JobDelivery {
            lease: id,
            consumer: id,
            message,
            place: self.places[&message],
            offset: message,
            count: 1,
            attempt: 1,
            redelivered: false,
            dead_letter: None,
        };
        change(&mut delivery);
        self.write(JobEvent::Delivered(delivery));
        id
    }

    pub(super) fn settle(&mut self, lease: u64, action: JobAction) {
        self.call(|call| JobEvent::Settling { call, lease, action });
    }

    pub(super) fn operate(&mut self, operation: JobOperation) -> u64 {
        self.call(|call| JobEvent::Operating { call, operation })
    }

    /// Asserts that the checker finds a violation with this text, or none at all.
    #[track_caller]
    pub(super) fn expect(&self, text: Option<&str>) {
        let mut found = Found::new();
        (self.check)(&Jobs::read(&self.history, &Plan::default()), &mut found);
        let is_expected = text.map_or(found.is_empty(), |text| found.iter().any(|(_, found)| found.contains(text)));
        assert!(is_expected, "expected {text:?}, but found {found:?}");
    }
}
