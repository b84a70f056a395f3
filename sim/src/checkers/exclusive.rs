//! P4 (exclusive): once a newer consumer is attached, the older one's acks are rejected, it receives nothing sent after
//! that point, and it is told that it was fenced. A consumer is also told when its registration ends.

use std::collections::{BTreeMap, BTreeSet};

use super::names::NameHistory;
use crate::history::{Exchange, History, Observation, Process, SendKey};

#[derive(Default)]
struct Session<'a> {
    inbox: (&'a str, u64),
    process: Option<&'a Process>,
    /// History index of the attach request. `attached` and `ended` are history indexes too.
    attaching: usize,
    attached: Option<usize>,
    ended: Option<usize>,
    /// The first offset, last offset and history index of each ack.
    acked: Vec<(u64, u64, usize)>,
    /// History index of each ack confirmation.
    confirmed: Vec<usize>,
    /// Each delivery with its history index.
    delivered: Vec<(&'a SendKey, usize)>,
    delivered_last: usize,
}

pub(super) fn check(history: &History) -> Vec<String> {
    let names = NameHistory::read(history);
    let (sessions, invoked, died) = read(history, &names);
    let mut violations = Vec::new();
    for (id, session) in &sessions {
        let (name, registration) = session.inbox;
        if session.ended.is_some_and(|ended| session.delivered_last > ended) {
            violations.push(format!("attachment {id} to {name} got a delivery after it had ended"));
        }
        let alive = session.process.is_some_and(|process| !died.contains(process));
        let unaware = history.complete && alive && session.attached.is_some() && session.ended.is_none();
        if unaware && names.registration(name, registration).is_some_and(|one| one.ended < usize::MAX) {
            violations.push(format!("attachment {id} to {name} was never told that its registration has ended"));
        }
        let Some(replaced) = replaced_at(session, &sessions) else { continue };
        for (from, to, _) in counted_too_late(session, replaced) {
            let what = if from == to { format!("{to}") } else { format!("up to {to}") };
            violations.push(format!(
                "attachment {id} to {name} acked {what} after a newer attachment was confirmed, and \
                     the ack was accepted"
            ));
        }
        let late = session.delivered.iter().find(|(send, _)| invoked.get(send).is_some_and(|sent| *sent > replaced));
        if let Some((send, _)) = late {
            violations.push(format!(
                "attachment {id} to {name} got {send}, which was sent after a newer attachment was \
                     confirmed"
            ));
        }
        if unaware {
            violations.push(format!("attachment {id} to {name} was never told that a newer one replaced it"));
        }
    }
    violations
}

/// The attachments, the history index of each send, and the processes that died.
type Read<'a> = (BTreeMap<u64, Session<'a>>, BTreeMap<&'a SendKey, usize>, BTreeSet<&'a Process>);

fn read<'a>(history: &'a History, names: &NameHistory<'_>) -> Read<'a> {
    let mut sessions: BTreeMap<u64, Session<'_>> = BTreeMap::new();
    let (mut invoked, mut died) = (BTreeMap::new(), BTreeSet::new());
    for (order, entry) in history.entries.iter().enumerate() {
        match &entry.observation {
            Observation::Attaching { session, inbox, .. } => {
                let registration = names.of_session(*session);
                let session = sessions.entry(*session).or_default();
                (session.inbox, session.attaching) = ((inbox.as_str(), registration), order);
                session.process = Some(&entry.process);
            }
            Observation::Attached { session, .. } => sessions.entry(*session).or_default().attached = Some(order),
            Observation::Ended { session, .. } => sessions.entry(*session).or_default().ended = Some(order),
            Observation::Acked { session, from, to, .. } => {
                sessions.entry(*session).or_default().acked.push((*from, *to, order));
            }
            Observation::Confirmed { session, .. } => sessions.entry(*session).or_default().confirmed.push(order),
            Observation::Delivered { session, send, .. } => {
                let session = sessions.entry(*session).or_default();
                session.delivered_last = order;
                session.delivered.extend(send.iter().map(|send| (send, order)));
            }
            Observation::Invoked { send, .. }
            | Observation::FanoutInvoked { send, .. }
            | Observation::Exchange(Exchange::Requested { send, .. }) => {
                invoked.insert(send, order);
            }
            Observation::Died => drop(died.insert(&entry.process)),
            _ => {}
        }
    }
    (sessions, invoked, died)
}

/// Returns the acks that were first made after history index `replaced` and still confirmed.
fn counted_too_late(session: &Session<'_>, replaced: usize) -> Vec<(u64, u64, usize)> {
    let last = session.confirmed.iter().max().copied().unwrap_or(0);
    let confirmed = session.acked.iter().filter(|(.., made)| *made > replaced && *made < last);
    // A repeated ack may have been applied the first time, whole or in parts.
    let mut before: Vec<(u64, u64)> = Vec::new();
    before.extend(session.acked.iter().filter(|(.., made)| *made < replaced).map(|(from, to, _)| (*from, *to)));
    before.sort_unstable();
    let is_new = |from: u64, to: u64| {
        let reached = before.iter().fold(from, |next, (from, to)| if *from <= next { next.max(to + 1) } else { next });
        reached <= to
    };
    confirmed.filter(|(from, to, _)| is_new(*from, *to)).copied().collect()
}

/// The history index at which the first strictly newer attachment to the same inbox was confirmed.
fn replaced_at(session: &Session<'_>, sessions: &BTreeMap<u64, Session<'_>>) -> Option<usize> {
    let attached = session.attached?;
    let newer = sessions.values().filter(|other| other.inbox == session.inbox && other.attaching > attached);
    newer.filter_map(|other| other.attached).min()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::history::Recipients;

    fn two_consumers(between: Vec<Observation>) -> History {
        let first = vec![attaching(1), attached(1), delivered(1, 1, 1)];
        let second = vec![attaching(2), attached(2)];
        complete([first, second, between].concat())
    }

    #[test]
    fn ack_of_a_replaced_consumer_is_not_confirmed() {
        let history = two_consumers(vec![acked(1, 1), confirmed(1, 1), ended(1)]);
        assert!(check(&history)[0].contains("the ack was accepted"));
        let history = two_consumers(vec![acked_one(1, 1), confirmed(1, 0), ended(1)]);
        assert!(check(&history)[0].contains("acked 1 after"));
        // The same ack was also made before the replacement.
        let ops = vec![attaching(1), attached(1), delivered(1, 1, 1), acked(1, 1), attaching(2), attached(2)];
        let again = vec![acked(1, 1), confirmed(1, 1), ended(1)];
        assert!(check(&complete([ops, again].concat())).is_empty());
        // The range was acked in parts before the replacement, either fully or partly.
        let begin = vec![attaching(1), attached(1), delivered(1, 1, 1), delivered(1, 2, 2), acked_one(1, 2)];
        let end = vec![attaching(2), attached(2), acked(1, 2), confirmed(1, 2), ended(1)];
        let whole = [begin.clone(), vec![acked_one(1, 1)], end.clone()].concat();
        assert!(check(&complete(whole)).is_empty());
        assert!(check(&complete([begin, end].concat()))[0].contains("up to 2 after"));
    }

    #[test]
    fn replaced_consumer_gets_no_later_sends() {
        let (send, to) = (key(2), Recipients::Broadcast);
        let posted =
            Observation::FanoutInvoked { send: send.clone(), to, digest: 2, receipt: false, ttl_ms: 0, delayed: false };
        let asked = Observation::Exchange(Exchange::Requested {
            send,
            to: "client2".into(),
            digest: 2,
            http: false,
            timeout: std::time::Duration::from_secs(1),
        });
        for sent in [invoked(2), posted, asked] {
            let history = two_consumers(vec![sent, delivered(1, 2, 2), ended(1)]);
            assert!(check(&history)[0].contains("sent after a newer attachment"));
        }
        // A send that started before the replacement may still be delivered.
        let ops = vec![attaching(1), attached(1), invoked(2), attaching(2), attached(2), delivered(1, 2, 2), ended(1)];
        assert!(check(&complete(ops)).is_empty());
    }

    #[test]
    fn a_consumer_learns_that_its_registration_has_ended() {
        let ops = vec![registered(), attaching(1), attached(1), deregistering(Some(1)), deregistered(Some(1))];
        assert!(check(&complete(ops.clone()))[0].contains("its registration has ended"));
        assert!(check(&complete([ops.clone(), vec![ended(1)]].concat())).is_empty());
        // A consumer of the next registration does not replace one of this registration.
        let next = vec![registered_as(9), attaching(2), attached_to(2, 9)];
        assert_eq!(check(&complete([ops, next].concat())).len(), 1);
    }

    #[test]
    fn replaced_consumer_is_notified_unless_it_died() {
        assert!(check(&two_consumers(vec![]))[0].contains("never told"));
        assert!(check(&two_consumers(vec![ended(1)])).is_empty());
        assert!(check(&two_consumers(vec![Observation::Died])).is_empty());
        let mut history = two_consumers(vec![]);
        history.complete = false;
        assert!(check(&history).is_empty(), "it may still be told");
    }

    #[test]
    fn ended_attachment_gets_no_deliveries() {
        assert!(check(&two_consumers(vec![ended(1), delivered(1, 2, 2)]))[0].contains("after it had ended"));
    }

    #[test]
    fn consumers_that_overlap_or_were_confirmed_in_time_are_fine() {
        // Acked before the newer attach was confirmed, and confirmed afterwards.
        let ops = vec![attaching(1), attached(1), attaching(2), acked(1, 1), attached(2), confirmed(1, 1), ended(1)];
        assert!(check(&complete(ops)).is_empty());
        // The attaches overlap, so their order is unknown.
        let ops = vec![attaching(1), attaching(2), attached(2), attached(1), acked(1, 1), confirmed(1, 1)];
        assert!(check(&complete(ops)).is_empty());
        assert!(check(&good()).is_empty());
    }
}
