//! P5 (honest) for presence: every event has a matching client request, and the events of a registration come in a
//! valid order. A reply inbox has no such request, so it must cause no event. A client whose consumer holds a WebSocket
//! is listed as online.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Entry, History, Observation, PresenceChange, Process};

#[derive(Default)]
struct Check<'a> {
    /// Names with a register request so far. The next two sets track attach and deregister requests.
    registering: BTreeSet<&'a str>,
    attaching: BTreeSet<&'a str>,
    ending: BTreeSet<&'a str>,
    /// The last state reported to each watcher for each registration.
    last_reported: BTreeMap<(u64, u64), State>,
    /// The attachment most recently requested for each inbox, and whether it is known to hold a WebSocket.
    consumers: BTreeMap<&'a str, (u64, bool)>,
    /// For each pending listing, the inboxes and attachments that held a WebSocket when it started.
    listings: BTreeMap<u64, Vec<(&'a str, u64)>>,
    /// The inbox of each process's WebSocket.
    sockets: BTreeMap<&'a Process, &'a str>,
    violations: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Offline,
    Online,
    Gone,
}

pub(super) fn check(history: &History) -> Vec<String> {
    let mut check = Check::default();
    for entry in &history.entries {
        check.read(entry.at.as_secs_f64(), &entry.observation);
        check.read_connections(entry);
    }
    check.violations
}

impl<'a> Check<'a> {
    /// Checks that a client is listed as online if its consumer held a WebSocket throughout the listing.
    fn read_connections(&mut self, entry: &'a Entry) {
        match &entry.observation {
            Observation::Attaching { session, inbox, .. } => drop(self.consumers.insert(inbox, (*session, false))),
            Observation::Deregistering { name, .. } => drop(self.consumers.remove(name.as_str())),
            Observation::Streaming { session, inbox } | Observation::Ended { session, inbox } => {
                let is_streaming = matches!(entry.observation, Observation::Streaming { .. });
                if let Some(consumer) = self.consumers.get_mut(inbox.as_str()).filter(|(last, _)| last == session) {
                    consumer.1 = is_streaming;
                    self.sockets.insert(&entry.process, inbox);
                }
            }
            Observation::Died => {
                if let Some(inbox) = self.sockets.remove(&entry.process) {
                    self.consumers.remove(inbox);
                }
            }
            Observation::Listing { request } => {
                let streaming = self.consumers.iter().filter(|(_, (_, is_streaming))| *is_streaming);
                self.listings.insert(*request, streaming.map(|(inbox, (session, _))| (*inbox, *session)).collect());
            }
            Observation::ListedOffline { request, names } => {
                for (inbox, session) in self.listings.remove(request).unwrap_or_default() {
                    if self.consumers.get(inbox) == Some(&(session, true)) && names.iter().any(|name| name == inbox) {
                        self.violations.push(format!(
                            "{inbox} is listed as offline at {:.3} s, but its attachment {session} holds a WebSocket",
                            entry.at.as_secs_f64()
                        ));
                    }
                }
            }
            _ => {}
        }
    }

    fn read(&mut self, at: f64, what: &'a Observation) {
        match what {
            Observation::Registering { name, .. } => drop(self.registering.insert(name)),
            Observation::Attaching { inbox, .. } => drop(self.attaching.insert(inbox)),
            Observation::Deregistering { name, .. } => drop(self.ending.insert(name)),
            Observation::Presence { watcher, name, registration, how } => {
                let asked = match how {
                    PresenceChange::Registered | PresenceChange::Reassigned => &self.registering,
                    PresenceChange::Online | PresenceChange::Offline => &self.attaching,
                    PresenceChange::Deregistered => &self.ending,
                };
                let is_asked = asked.contains(name.as_str());
                let key = (*watcher, *registration);
                let before = self.last_reported.get(&key).copied();
                let now = match (how, before) {
                    (PresenceChange::Registered, None) | (PresenceChange::Offline, Some(State::Online)) => {
                        Some(State::Offline)
                    }
                    (PresenceChange::Online, Some(State::Offline)) => Some(State::Online),
                    (PresenceChange::Reassigned, Some(known @ (State::Offline | State::Online))) => Some(known),
                    (PresenceChange::Deregistered, Some(State::Offline | State::Online)) => Some(State::Gone),
                    _ => None,
                };
                match now.filter(|_| is_asked) {
                    Some(now) => drop(self.last_reported.insert(key, now)),
                    None => self.violations.push(format!(
                        "watcher {watcher} got the presence event {how:?} for {name} (registration \
                             {registration}) at {at:.3} s, which is out of order or has no cause"
                    )),
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    fn came(how: PresenceChange) -> Observation {
        Observation::Presence { watcher: 1, name: "client2".into(), registration: 1, how }
    }

    fn asked() -> Vec<Observation> {
        let registering = Observation::Registering { name: "client2".into(), request: 1 };
        vec![registering, attaching(1), deregistering(Some(1))]
    }

    #[test]
    fn reply_inbox_causes_no_event() {
        let (name, how) = ("client2.replies-0123456789abcdef".into(), PresenceChange::Registered);
        let event = Observation::Presence { watcher: 1, name, registration: 2, how };
        assert_eq!(check(&complete([asked(), vec![event]].concat())).len(), 1);
    }

    #[test]
    fn websocket_consumer_is_listed_as_online() {
        let broken = |during: Vec<Observation>, offline: &str| {
            let streaming = Observation::Streaming { session: 1, inbox: "client2".into() };
            let before = vec![attaching(1), streaming, Observation::Listing { request: 7 }];
            let listed = Observation::ListedOffline { request: 7, names: vec![offline.into()] };
            check(&complete([before, during, vec![listed]].concat())).len()
        };
        assert_eq!(broken(vec![], "client2"), 1);
        assert_eq!(broken(vec![], "client1"), 0);
        for excuse in [ended(1), attaching(2), deregistering(None), Observation::Died] {
            assert_eq!(broken(vec![excuse], "client2"), 0);
        }
    }

    #[test]
    fn presence_events_need_a_cause_and_a_valid_order() {
        use PresenceChange::{Deregistered, Offline, Online, Reassigned, Registered};
        let broken = |asked: Vec<Observation>, events: &[PresenceChange]| {
            check(&complete([asked, events.iter().map(|how| came(*how)).collect()].concat())).len()
        };
        assert_eq!(broken(asked(), &[Registered, Online, Offline, Reassigned, Online, Deregistered]), 0);
        for events in [&[Online][..], &[Registered, Offline], &[Registered, Registered], &[Registered, Online, Online]]
        {
            assert_eq!(broken(asked(), events), 1, "{events:?}");
        }
        assert_eq!(broken(asked(), &[Registered, Deregistered, Online]), 1);
        assert_eq!(broken(vec![], &[Registered]), 1);
        let registering = asked()[..1].to_vec();
        assert_eq!(broken(registering.clone(), &[Registered, Online]), 1);
        assert_eq!(broken(registering, &[Registered, Deregistered]), 1);
        // Each watcher is tracked separately.
        let other = Observation::Presence { watcher: 2, name: "client2".into(), registration: 1, how: Registered };
        assert!(check(&complete([asked(), vec![came(Registered), other]].concat())).is_empty());
    }
}
