//! Reconstructs from the journals which registration held each name, and when.
//!
//! A request takes effect at some point between its start and its response. Without a response it may take effect at
//! any later point. All times in this module are indexes into the history.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Exchange, History, Observation, Process, SendKey};

/// The time of something that is not known to have happened.
const NEVER: usize = usize::MAX;

/// Bounds on the lifetime of one registration.
#[derive(Debug)]
pub(super) struct Registration {
    pub id: u64,
    /// The registration did not exist before this time.
    begins: usize,
    /// The registration existed by this time, because a client got the response.
    confirmed: usize,
    /// Deregistration was requested at this time, so the registration may be gone from then on.
    pub ending: usize,
    /// The registration was gone by this time.
    pub ended: usize,
}

/// Everything known about one name.
#[derive(Debug, Default)]
struct NameRecord {
    /// Sorted by id.
    registrations: Vec<Registration>,
    /// When the first register request started.
    asked: Option<usize>,
    /// Start times of register requests without a response.
    open: BTreeSet<usize>,
    /// Start times of requests to deregister by name, which can hit any registration.
    endings: Vec<usize>,
}

/// The registrations of all names in a run, and the recipients of its sends.
#[derive(Debug, Default)]
pub(super) struct NameHistory<'a> {
    names: BTreeMap<&'a str, NameRecord>,
    /// The registration of each attachment.
    sessions: BTreeMap<u64, u64>,
    sends: BTreeMap<&'a SendKey, Sent<'a>>,
    /// Start times of the register requests that await a response.
    requests: BTreeMap<(&'a Process, u64), usize>,
}

/// A send, with the times of its start and its response.
#[derive(Debug, Clone, Copy)]
struct Sent<'a> {
    to: &'a str,
    invoked: usize,
    answered: usize,
    /// The registration that it was delivered from, if any.
    delivered: Option<u64>,
}

impl<'a> NameHistory<'a> {
    pub fn read(history: &'a History) -> Self {
        let mut names = Self::default();
        for (order, entry) in history.entries.iter().enumerate() {
            names.read_entry(order, &entry.process, &entry.observation);
        }
        for name in names.names.values_mut() {
            name.finish();
        }
        names
    }

    fn read_entry(&mut self, order: usize, process: &'a Process, what: &'a Observation) {
        match what {
            Observation::Registering { name, request } => {
                let known = self.names.entry(name).or_default();
                known.asked.get_or_insert(order);
                known.open.insert(order);
                // A retry replaces the tracked attempt, so the earlier attempt stays open and may still take effect.
                self.requests.insert((process, *request), order);
            }
            Observation::Registered { name, request, registration } => {
                let asked = self.requests.remove(&(process, *request));
                let known = self.names.entry(name).or_default();
                if let Some(asked) = asked {
                    known.open.remove(&asked);
                }
                known.asked.get_or_insert(order);
                known.confirm(*registration, order);
            }
            Observation::Deregistering { name, registration } => {
                let known = self.names.entry(name).or_default();
                match registration {
                    None => known.endings.push(order),
                    Some(id) => {
                        let registration = known.registrations.iter_mut().find(|one| one.id == *id);
                        registration.into_iter().for_each(|one| one.ending = one.ending.min(order));
                    }
                }
            }
            Observation::Deregistered { name, registration: Some(id) } => {
                let known = self.names.entry(name).or_default();
                let registration = known.registrations.iter_mut().find(|one| one.id == *id);
                registration.into_iter().for_each(|one| one.ended = one.ended.min(order));
            }
            Observation::Invoked { send, to, .. } | Observation::Exchange(Exchange::Requested { send, to, .. }) => {
                self.sends.insert(send, Sent { to, invoked: order, answered: NEVER, delivered: None });
            }
            Observation::Accepted { send, .. }
            | Observation::Rejected { send, .. }
            | Observation::Exchange(Exchange::Replied { send, .. } | Exchange::TimedOut { send }) => {
                let sent = self.sends.get_mut(send);
                sent.into_iter().for_each(|sent| sent.answered = sent.answered.min(order));
            }
            Observation::Attached { session, registration, .. } => drop(self.sessions.insert(*session, *registration)),
            Observation::Delivered { session, send: Some(send), .. } => {
                let registration = self.of_session(*session);
                if let Some(sent) = self.sends.get_mut(send) {
                    sent.delivered.get_or_insert(registration);
                }
            }
            _ => {}
        }
    }

    /// The registration that an attachment consumes, or 0 if the attach got no response.
    pub fn of_session(&self, session: u64) -> u64 {
        self.sessions.get(&session).copied().unwrap_or(0)
    }

    /// The recipient and registration that would hold the send, if they are certain.
    pub fn of_send(&self, send: &SendKey) -> Option<(&'a str, u64)> {
        let sent = self.sends.get(send)?;
        let certain = || self.certain_holder(sent.to, sent.invoked, sent.answered).map(|one| one.id);
        sent.delivered.or_else(certain).map(|registration| (sent.to, registration))
    }

    /// The recipient of a send.
    pub fn recipient(&self, send: &SendKey) -> Option<&'a str> {
        self.sends.get(send).map(|sent| sent.to)
    }

    /// The registrations that may have received a send.
    pub fn candidates(&self, send: &SendKey) -> impl Iterator<Item = &Registration> {
        let found = self.sends.get(send).and_then(|sent| Some((sent, self.names.get(sent.to)?)));
        found.into_iter().flat_map(|(sent, name)| {
            let overlaps = |one: &&Registration| one.begins <= sent.answered && one.ended >= sent.invoked;
            name.registrations.iter().filter(overlaps)
        })
    }

    /// Whether the recipient may have existed during the send, counting register requests without a response.
    pub fn may_have_recipient(&self, send: &SendKey) -> bool {
        let unknown = self.sends.get(send).is_some_and(|sent| {
            let name = self.names.get(sent.to);
            name.is_some_and(|name| name.open.iter().any(|asked| *asked <= sent.answered))
        });
        unknown || self.candidates(send).next().is_some()
    }

    /// The registration that certainly held `name` throughout `from..=to`, if any.
    pub fn certain_holder(&self, name: &str, from: usize, to: usize) -> Option<&Registration> {
        let mut all = self.names.get(name)?.registrations.iter();
        all.find(|one| one.confirmed <= from && one.ending >= to)
    }

    /// Whether `name` was certainly unregistered throughout `from..=to`.
    pub fn certainly_unregistered(&self, name: &str, from: usize, to: usize) -> bool {
        let Some(known) = self.names.get(name) else { return true };
        known.asked.is_none_or(|asked| asked > to)
            || (known.open.first().is_none_or(|asked| *asked > to)
                && known.registrations.iter().all(|one| one.ended < from || one.begins > to))
    }

    /// Looks up a registration of `name` by id.
    pub fn registration(&self, name: &str, id: u64) -> Option<&Registration> {
        self.names.get(name)?.registrations.iter().find(|one| one.id == id)
    }

    /// The names that were certainly registered throughout `from..=to`.
    pub fn certainly_registered(&self, from: usize, to: usize) -> impl Iterator<Item = (&'a str, &Registration)> {
        let names = self.names.keys().copied();
        names.filter_map(move |name| self.certain_holder(name, from, to).map(|one| (name, one)))
    }

    /// Whether a deregistration of `name` was requested earlier than `before`.
    pub fn may_have_ended(&self, name: &str, before: usize) -> bool {
        let Some(known) = self.names.get(name) else { return false };
        let mut asked = known.endings.iter().copied().chain(known.registrations.iter().map(|one| one.ending));
        asked.any(|asked| asked < before)
    }
}

impl NameRecord {
    fn confirm(&mut self, id: u64, order: usize) {
        if self.registrations.iter().any(|one| one.id == id) {
            return;
        }
        let registration = Registration { id, begins: 0, confirmed: order, ending: NEVER, ended: NEVER };
        let at = self.registrations.partition_point(|one| one.id < id);
        self.registrations.insert(at, registration);
    }

    /// Tightens the bounds. A name has one registration at a time, so each ends before the next is confirmed and starts
    /// only after the previous one may have ended.
    fn finish(&mut self) {
        let endings = &self.endings;
        for one in &mut self.registrations {
            // A request to deregister by name can hit any registration that exists after it started.
            let any = endings.iter().map(|asked| (*asked).max(one.confirmed)).min();
            one.ending = any.map_or(one.ending, |any| any.min(one.ending));
        }
        let first = self.asked.unwrap_or(0);
        let mut before = first;
        for at in 0..self.registrations.len() {
            let next = self.registrations.get(at + 1).map_or(NEVER, |next| next.confirmed);
            let one = &mut self.registrations[at];
            one.begins = before.min(one.confirmed);
            one.ended = one.ended.min(next);
            before = one.ending.max(first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    #[test]
    fn registration_is_possible_from_the_request_and_certain_from_the_response() {
        let history = complete(vec![registering(), registered(), invoked(1), accepted(1, 1)]);
        let names = NameHistory::read(&history);
        assert_eq!(names.certain_holder("client2", 2, 3).map(|one| one.id), Some(1));
        assert!(names.certain_holder("client2", 0, 3).is_none());
        assert!(!names.certainly_unregistered("client2", 0, 1));
        assert!(names.certainly_unregistered("absent", 0, 9));
        assert_eq!(names.of_send(&key(1)), Some(("client2", 1)));
    }

    #[test]
    fn registrations_follow_each_other() {
        let history = complete(vec![
            registered(),
            invoked(1),
            deregistering(Some(1)),
            accepted(1, 1),
            deregistered(Some(1)),
            invoked(2),
            registered_as(9),
            accepted(2, 1),
            invoked(3),
            accepted(3, 2),
        ]);
        let names = NameHistory::read(&history);
        let candidates = |sequence| names.candidates(&key(sequence)).map(|one| one.id).collect::<Vec<_>>();
        assert_eq!((candidates(1), candidates(2), candidates(3)), (vec![1, 9], vec![9], vec![9]));
        assert_eq!((names.of_send(&key(1)), names.of_send(&key(3))), (None, Some(("client2", 9))));
        assert!(names.may_have_ended("client2", 3) && !names.may_have_ended("client2", 2));
    }

    #[test]
    fn deregistering_by_name_may_end_any_registration() {
        let history = complete(vec![registered(), deregistering(None), registered_as(9), invoked(1), accepted(1, 1)]);
        let names = NameHistory::read(&history);
        assert!(names.certain_holder("client2", 3, 4).is_none());
        assert!(names.candidates(&key(1)).all(|one| one.ending < NEVER));
    }

    #[test]
    fn name_is_free_between_registrations_unless_requested() {
        let ended = vec![registering(), registered(), deregistering(Some(1)), deregistered(Some(1)), invoked(1)];
        let history = complete(ended.clone());
        assert!(NameHistory::read(&history).certainly_unregistered("client2", 4, 5));
        let history = complete([ended, vec![registering()]].concat());
        assert!(!NameHistory::read(&history).certainly_unregistered("client2", 4, 6));
    }

    #[test]
    fn each_register_request_has_its_own_response() {
        let asks = |request| Observation::Registering { name: "client2".into(), request };
        let has = |request| Observation::Registered { name: "client2".into(), request, registration: 1 };
        let is_free = |ops: Vec<Observation>| {
            let ended = [deregistering(Some(1)), deregistered(Some(1)), invoked(1), accepted(1, 1)];
            let (from, ops) = (ops.len() + 2, ops.into_iter().chain(ended).collect());
            NameHistory::read(&complete(ops)).certainly_unregistered("client2", from, from + 1)
        };
        assert!(is_free(vec![asks(1), asks(2), has(1), has(2)]));
        assert!(!is_free(vec![asks(1), asks(2), has(2)]), "the unanswered request may still take effect");
        assert!(
            !is_free(vec![asks(1), asks(1), has(1)]),
            "the first attempt of a retried request may still take effect"
        );
    }
}
