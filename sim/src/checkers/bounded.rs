//! P7 (bounded): consumers stay within their prefetch, inboxes within their quota, and servers within their configured
//! limits.

use std::collections::{BTreeMap, BTreeSet};

use restante_runtime::Event;

use super::names::NameHistory;
use crate::history::{History, Observation};
use crate::observed::Observed;

pub(super) fn check(history: &History, inbox_quota: u64) -> Vec<String> {
    [check_prefetch(history), check_inbox_quota(history, inbox_quota)].concat()
}

#[derive(Default)]
struct Consumer {
    prefetch: u64,
    unacked: BTreeSet<u64>,
}

impl Consumer {
    fn ack(&mut self, from: u64, to: u64) {
        if from <= 1 {
            self.unacked = self.unacked.split_off(&(to + 1));
        } else {
            self.unacked.retain(|offset| !(from..=to).contains(offset));
        }
    }
}

/// Checks that no consumer holds more unacked deliveries than its prefetch. A server frees a slot only after applying
/// the ack, so the client's count is a safe lower bound.
fn check_prefetch(history: &History) -> Vec<String> {
    // Expired and dropped messages free their prefetch slot without the client knowing, so messages that might do so
    // are not counted.
    let (expiring, dropping) = (history.sends_with_ttl(), history.lossy_inboxes());
    let mut violations = Vec::new();
    let mut consumers: BTreeMap<u64, Consumer> = BTreeMap::new();
    for entry in &history.entries {
        match &entry.observation {
            Observation::Attaching { session, prefetch, .. } => {
                consumers.insert(*session, Consumer { prefetch: u64::from(*prefetch), ..Consumer::default() });
            }
            Observation::Delivered { session, inbox, offset, send, .. } => {
                let may_be_dropped =
                    dropping.contains(inbox.as_str()) || send.as_ref().is_some_and(|it| expiring.contains(it));
                let Some(consumer) = consumers.get_mut(session).filter(|_| !may_be_dropped) else { continue };
                consumer.unacked.insert(*offset);
                let held = consumer.unacked.len() as u64;
                if held > consumer.prefetch {
                    violations.push(format!(
                        "attachment {session} to {inbox} holds {held} deliveries at {:.3} s, but its \
                             prefetch is {}",
                        entry.at.as_secs_f64(),
                        consumer.prefetch
                    ));
                }
            }
            Observation::Acked { session, from, to, .. } => {
                consumers.entry(*session).or_default().ack(*from, *to);
            }
            _ => {}
        }
    }
    violations
}

/// Checks that the accepted, certainly unacked messages of an inbox never exceed its quota.
fn check_inbox_quota(history: &History, quota: u64) -> Vec<String> {
    let names = NameHistory::read(history);
    let dropping = history.lossy_inboxes();
    let mut violations = Vec::new();
    let mut inboxes: BTreeMap<(&str, u64), BTreeSet<u64>> = BTreeMap::new();
    let mut gone: BTreeMap<(&str, u64), (u64, BTreeSet<u64>)> = BTreeMap::new();
    for entry in &history.entries {
        let at = entry.at.as_secs_f64();
        match &entry.observation {
            Observation::Accepted { send, offset } => {
                let Some(inbox) = names.of_send(send).filter(|(name, _)| !dropping.contains(name)) else { continue };
                let (ack_floor, singles) = gone.entry(inbox).or_default();
                if *offset <= *ack_floor || singles.contains(offset) {
                    continue;
                }
                let waiting = inboxes.entry(inbox).or_default();
                waiting.insert(*offset);
                if waiting.len() as u64 > quota {
                    let (name, waiting) = (inbox.0, waiting.len());
                    violations.push(format!(
                        "{waiting} messages are pending for {name} at {at:.3} s, but the quota is {quota}"
                    ));
                }
            }
            Observation::Acked { session, inbox, from, to } => {
                let inbox = (inbox.as_str(), names.of_session(*session));
                let (ack_floor, singles) = gone.entry(inbox).or_default();
                let waiting = inboxes.entry(inbox).or_default();
                if *from <= 1 {
                    *ack_floor = (*ack_floor).max(*to);
                    *waiting = waiting.split_off(&(*ack_floor + 1));
                } else {
                    singles.extend(*from..=*to);
                    waiting.retain(|offset| !(*from..=*to).contains(offset));
                }
            }
            Observation::Listed { clients, .. } => {
                for row in clients.iter().filter(|row| row.backlog > quota) {
                    let (name, waiting) = (&row.name, row.backlog);
                    violations.push(format!(
                        "the client list reports a backlog of {waiting} for {name}, but the quota is {quota}"
                    ));
                }
            }
            _ => {}
        }
    }
    violations
}

/// Checks one event from a server.
///
/// # Errors
/// Fails if a resource exceeds its limit or is miscounted.
pub(crate) fn read(observed: &Observed) -> Result<(), String> {
    let Observed { host, event, open_connections: open, .. } = observed;
    match *event {
        Event::PendingBytes { bytes, limit } if bytes > limit => {
            Err(format!("{host} holds {bytes} bytes of pending commands, but the limit is {limit}"))
        }
        // Admission uses these counters, so a leak would eventually make the server reject everything.
        Event::ConnectionAccepted { counted } if counted > *open => {
            Err(format!("{host} counts {counted} connections, but only {open} are open"))
        }
        Event::ConnectionClosed { connections, http, push, body_bytes }
            if http > connections || push > http || (http == 0 && body_bytes > 0) =>
        {
            Err(format!("{host} leaks resources of closed HTTP connections: {event}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::history::{ClientChange, ListedClient, Recipients};

    fn attaching_with(prefetch: u32) -> Observation {
        Observation::Attaching { session: 1, inbox: "client2".into(), prefetch }
    }

    #[test]
    fn consumer_stays_within_its_prefetch() {
        let two = || vec![attaching_with(1), attached(1), delivered(1, 1, 1)];
        let check = |rest: Vec<Observation>| check(&complete([two(), rest].concat()), 9);
        assert!(check(vec![delivered(1, 2, 2)])[0].contains("holds 2 deliveries"));
        assert!(check(vec![acked(1, 1), delivered(1, 2, 2)]).is_empty());
        assert!(check(vec![acked_one(1, 1), delivered(1, 2, 2)]).is_empty());
        assert_eq!(check(vec![acked_one(1, 2), delivered(1, 2, 2)]).len(), 1, "a different offset was acked");
        assert!(super::check(&good(), 9).is_empty());
    }

    #[test]
    fn messages_that_may_have_expired_do_not_count_against_prefetch() {
        let to = Recipients::Clients(vec!["client2".into()]);
        let posted =
            Observation::FanoutInvoked { send: key(1), to, digest: 1, receipt: false, ttl_ms: 40, delayed: false };
        let before = vec![posted, attaching_with(1), attached(1), delivered(1, 1, 1), delivered(1, 2, 2)];
        let check = |rest: Vec<Observation>| check(&complete([before.clone(), rest].concat()), 9);
        assert!(check(vec![]).is_empty());
        assert!(check(vec![delivered(1, 3, 3)])[0].contains("holds 2 deliveries"));
        let change = ClientChange::SetInbox { drop_oldest: true, retain: 0 };
        let drops = Observation::Updating { name: "client2".into(), request: 1, change };
        assert!(check(vec![drops, delivered(1, 3, 3)]).is_empty());
    }

    #[test]
    fn an_inbox_holds_no_more_than_its_quota() {
        let ops = |between: Vec<Observation>| {
            let first = vec![registered(), attaching(1), attached(1), invoked(1), accepted(1, 1), delivered(1, 1, 1)];
            complete([first, between, vec![invoked(2), accepted(2, 2)]].concat())
        };
        assert!(check(&ops(vec![]), 1)[0].contains("2 messages are pending for client2"));
        assert!(check(&ops(vec![]), 2).is_empty());
        assert!(check(&ops(vec![acked(1, 1)]), 1).is_empty());
        assert!(check(&ops(vec![acked_one(1, 1)]), 1).is_empty());
        let row = ListedClient { name: "client2".into(), registration: 1, backlog: 2 };
        let listed = complete(vec![Observation::Listed { request: 1, clients: vec![row] }]);
        assert!(check(&listed, 1)[0].contains("reports a backlog of 2"));
    }

    #[test]
    fn a_server_holds_no_more_than_its_limits() {
        let accepts = |event| read(&observed(event)).is_ok();
        assert!(accepts(Event::PendingBytes { bytes: 4, limit: 4 }));
        assert!(!accepts(Event::PendingBytes { bytes: 5, limit: 4 }));
        assert!(accepts(Event::ConnectionAccepted { counted: 2 }));
        assert!(!accepts(Event::ConnectionAccepted { counted: 3 }));
        let closed = |http, push, body_bytes| Event::ConnectionClosed { connections: 2, http, push, body_bytes };
        assert!(accepts(closed(1, 1, 7)));
        assert!(!accepts(closed(3, 0, 0)));
        assert!(!accepts(closed(1, 2, 0)));
        assert!(!accepts(closed(0, 0, 1)));
    }
}
