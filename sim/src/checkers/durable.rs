//! P1 (durable): every send with a publish ack is delivered, unless its recipient was deregistered on purpose.

use std::collections::{BTreeMap, BTreeSet};

use super::names::NameHistory;
use crate::history::{Exchange, History, Observation};

pub(super) fn check(history: &History) -> Vec<String> {
    if !history.complete {
        return Vec::new();
    }
    let names = NameHistory::read(history);
    let mut accepted = BTreeMap::new();
    let mut delivered = BTreeSet::new();
    let mut with_time_to_arrive = BTreeSet::new();
    for entry in &history.entries {
        match &entry.observation {
            Observation::Accepted { send, offset } => drop(accepted.entry(send).or_insert((entry, Some(*offset)))),
            Observation::Exchange(Exchange::Requested { send, http: false, .. }) if history.is_in_service(entry.at) => {
                with_time_to_arrive.insert(send);
            }
            // A request that timed out waiting for its reply had a publish ack, but the library does not expose the
            // offset. It may expire undelivered, except in a service stage, where its deadline leaves enough time.
            Observation::Exchange(Exchange::TimedOut { send }) if with_time_to_arrive.contains(send) => {
                accepted.entry(send).or_insert((entry, None));
            }
            Observation::Delivered { send: Some(send), .. } => drop(delivered.insert(send)),
            _ => {}
        }
    }
    let dropping = history.lossy_inboxes();
    let lost = accepted.into_iter().filter(|(send, _)| {
        // Loss is allowed if a deregistration of the recipient was requested, or if its inbox drops the oldest messages
        // on overflow.
        !delivered.contains(send)
            && names.candidates(send).all(|one| one.ending == usize::MAX)
            && names.recipient(send).is_none_or(|name| !dropping.contains(name))
    });
    lost.map(|(send, (entry, offset))| {
        let at = entry.at.as_secs_f64();
        let place = offset.map_or(String::new(), |offset| format!(" at offset {offset}"));
        format!("{send} was accepted at {at:.3} s{place} but never delivered")
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::history::ClientChange;

    #[test]
    fn an_accepted_send_that_never_arrives_is_lost() {
        let history = complete(vec![
            registered(),
            invoked(1),
            accepted(1, 1),
            invoked(2),
            accepted(2, 2),
            attached(1),
            delivered(1, 1, 1),
        ]);
        let violations = check(&history);
        assert_eq!(violations.len(), 1);
        assert!(violations[0].starts_with("client1.1.2 was accepted"), "{violations:?}");
    }

    #[test]
    fn pending_and_unaccepted_sends_are_not_lost() {
        let mut history = complete(vec![invoked(1), accepted(1, 1)]);
        history.complete = false;
        assert!(check(&history).is_empty());
        let rejected = Observation::Rejected { send: key(2), reason: crate::history::RejectReason::InboxFull };
        assert!(
            check(&complete(vec![invoked(1), Observation::Unknown { send: key(1) }, invoked(2), rejected])).is_empty()
        );
        assert!(check(&good()).is_empty());
    }

    #[test]
    fn deregistration_excuses_only_earlier_sends() {
        let ops = |last: Vec<Observation>| {
            let first = vec![registered(), invoked(1), accepted(1, 1), deregistering(Some(1)), deregistered(Some(1))];
            complete([first, vec![registered_as(9)], last].concat())
        };
        assert!(check(&ops(vec![])).is_empty());
        assert_eq!(check(&ops(vec![invoked(2), accepted(2, 1)])).len(), 1);
        // Drop-oldest excuses a loss even if the registration that received the send is uncertain.
        let change = ClientChange::SetInbox { drop_oldest: true, retain: 0 };
        let drops = Observation::Updating { name: "client2".into(), request: 1, change };
        let early = vec![registering(), invoked(1), registered(), accepted(1, 1)];
        assert_eq!(check(&complete(early.clone())).len(), 1);
        assert!(check(&complete([early, vec![drops]].concat())).is_empty());
        // Either registration may have received the send.
        let between = vec![registered(), deregistering(Some(1)), invoked(1), registered_as(9), accepted(1, 1)];
        assert!(check(&complete(between)).is_empty());
    }
}
