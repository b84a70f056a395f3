//! P5 (honest) for presence: every event has a matching client request, and the events of a registration come in a
//! valid order.

use std::collections::{BTreeMap, BTreeSet};

use super::request_reply::is_reply_inbox;
use crate::history::{History, Observation, PresenceChange};

#[derive(Default)]
struct Check<'a> {
    /// Names with a register request so far. The next two sets track attach and deregister requests.
    registering: BTreeSet<&'a str>,
    attaching: BTreeSet<&'a str>,
    ending: BTreeSet<&'a str>,
    /// The last state reported to each watcher for each registration.
    last_reported: BTreeMap<(u64, u64), State>,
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
    history.entries.iter().for_each(|entry| check.read(entry.at.as_secs_f64(), &entry.observation));
    check.violations
}

impl<'a> Check<'a> {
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
                // The library registers reply inboxes without a journal record.
                let is_asked = asked.contains(name.as_str()) || is_reply_inbox(name);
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
