//! P3 (ordered): a producer's messages are stored in the order sent, and its sequences are used without gaps. Every
//! consumer of an inbox sees the same order and skips no unacked message.

use std::collections::{BTreeMap, BTreeSet};

use super::names::NameHistory;
use crate::history::{History, Observation, RejectReason, SendKey};

#[derive(Default)]
struct Inbox<'a> {
    /// The send at each offset, known from deliveries and publish acks.
    sends: BTreeMap<u64, &'a SendKey>,
    /// The last offset delivered to each attachment.
    last: BTreeMap<u64, u64>,
    /// All offsets up to here were acked by some consumer. `above` holds the individual acks beyond it.
    ack_floor: u64,
    above: BTreeSet<u64>,
}

impl<'a> Inbox<'a> {
    /// Records `send` at `offset`. Returns the earlier send if a different one is already known there.
    fn record(&mut self, offset: u64, send: &'a SendKey) -> Option<&'a SendKey> {
        let before = *self.sends.entry(offset).or_insert(send);
        (before != send).then_some(before)
    }

    fn ack(&mut self, from: u64, to: u64) {
        if from <= self.ack_floor + 1 {
            self.ack_floor = self.ack_floor.max(to);
        } else {
            self.above.extend(from..=to);
        }
        while self.above.remove(&(self.ack_floor + 1)) {
            self.ack_floor += 1;
        }
    }

    /// The first unacked offset strictly between `after` and `before` for which `stays` holds.
    fn first_skipped(&self, after: u64, before: u64, stays: impl Fn(u64) -> bool) -> Option<u64> {
        (after.max(self.ack_floor) + 1..before).find(|offset| !self.above.contains(offset) && stays(*offset))
    }
}

/// A client name and registration id.
type InboxId<'a> = (&'a str, u64);

/// The inbox, offset and send that a journal record reveals, if any.
fn location_of<'a>(what: &'a Observation, names: &NameHistory<'a>) -> Option<(InboxId<'a>, u64, &'a SendKey)> {
    match what {
        Observation::Accepted { send, offset } => names.of_send(send).map(|inbox| (inbox, *offset, send)),
        Observation::Delivered { session, inbox, offset, send: Some(send), .. } => {
            Some(((inbox.as_str(), names.of_session(*session)), *offset, send))
        }
        _ => None,
    }
}

/// The locations of messages that can neither expire nor be dropped.
fn lasting<'a>(history: &'a History, names: &NameHistory<'a>) -> BTreeSet<(InboxId<'a>, u64)> {
    let (expiring, dropping) = (history.sends_with_ttl(), history.lossy_inboxes());
    let locations = history.entries.iter().filter_map(|entry| location_of(&entry.observation, names));
    let lasting = locations.filter(|((name, _), _, send)| !expiring.contains(send) && !dropping.contains(name));
    lasting.map(|(inbox, offset, _)| (inbox, offset)).collect()
}

pub(super) fn check(history: &History) -> Vec<String> {
    let names = NameHistory::read(history);
    let mut violations = Vec::new();
    // Expired and dropped messages leave gaps at unknown offsets. If the run has any, only skipping a message known to
    // be lasting is a violation.
    let is_withdrawn = !history.sends_with_ttl().is_empty() || !history.lossy_inboxes().is_empty();
    let lasting = is_withdrawn.then(|| lasting(history, &names));
    let ops = history.entries.iter().map(|entry| &entry.observation);
    let delayed = ops.filter_map(|what| match what {
        Observation::FanoutInvoked { send, delayed: true, .. } => Some(send),
        _ => None,
    });
    let delayed: BTreeSet<&SendKey> = delayed.collect();
    let mut inboxes: BTreeMap<InboxId<'_>, Inbox<'_>> = BTreeMap::new();
    for entry in &history.entries {
        let at = entry.at.as_secs_f64();
        if let Some((inbox, offset, send)) = location_of(&entry.observation, &names)
            && let Some(before) = inboxes.entry(inbox).or_default().record(offset, send)
        {
            let name = inbox.0;
            violations.push(format!("offset {offset} of {name} was {before}, but at {at:.3} s it is {send}"));
        }
        match &entry.observation {
            Observation::Skipped { session, inbox: name, to } => {
                let inbox = inboxes.entry((name.as_str(), names.of_session(*session))).or_default();
                inbox.last.insert(*session, *to);
            }
            Observation::Delivered { session, inbox: name, offset, .. } => {
                let inbox_id = (name.as_str(), names.of_session(*session));
                let inbox = inboxes.entry(inbox_id).or_default();
                let last = inbox.last.insert(*session, *offset).unwrap_or(0);
                let stays = |offset| lasting.as_ref().is_none_or(|lasting| lasting.contains(&(inbox_id, offset)));
                if *offset < last {
                    violations.push(format!("offset {offset} of {name} was delivered after {last}, at {at:.3} s"));
                } else if let Some(skipped) = inbox.first_skipped(last, *offset, stays) {
                    violations.push(format!(
                        "offset {offset} of {name} was delivered at {at:.3} s, skipping the unacked \
                             offset {skipped}"
                    ));
                }
            }
            Observation::Acked { session, inbox, from, to } => {
                let inbox = (inbox.as_str(), names.of_session(*session));
                inboxes.entry(inbox).or_default().ack(*from, *to);
            }
            _ => {}
        }
    }
    for ((name, _), inbox) in &inboxes {
        let mut last: BTreeMap<(&str, u64), u64> = BTreeMap::new();
        // Delayed messages are exempt from producer order.
        for (offset, send) in inbox.sends.iter().filter(|(_, send)| !delayed.contains(*send)) {
            let before = last.insert((&send.sender, send.producer), send.sequence);
            if let Some(before) = before.filter(|before| *before > send.sequence) {
                violations.push(format!(
                    "offset {offset} of {name} is {send}, stored after sequence {before} of the same \
                         producer"
                ));
            }
        }
    }
    violations.extend(gaps(history));
    violations
}

/// Finds producers that used a sequence although an earlier one was certainly unused. The cluster must only accept the
/// next sequence.
fn gaps(history: &History) -> Vec<String> {
    let mut free: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    let mut used: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for entry in &history.entries {
        let (send, uses) = match &entry.observation {
            Observation::Accepted { send, .. } | Observation::Delivered { send: Some(send), .. } => (send, true),
            Observation::Rejected { send, reason: RejectReason::NoSuchClient | RejectReason::InboxFull } => {
                (send, true)
            }
            Observation::Rejected { send, .. } => (send, false),
            _ => continue,
        };
        let producer = (send.sender.as_str(), send.producer);
        if uses {
            let last = used.entry(producer).or_default();
            *last = send.sequence.max(*last);
        } else {
            let first = free.entry(producer).or_insert(u64::MAX);
            *first = send.sequence.min(*first);
        }
    }
    let gap = |(producer, free): (&(&str, u64), &u64)| {
        let used = used.get(producer).filter(|used| *used > free)?;
        Some(format!("sequence {free} of producer {} of {} was not applied, but {used} was", producer.1, producer.0))
    };
    free.iter().filter_map(gap).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::history::{ClientChange, Recipients};

    fn assert_violation(ops: Vec<Observation>, expected: &str) {
        let violations = check(&complete([vec![registered()], ops].concat()));
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    #[test]
    fn producer_order_is_preserved() {
        assert_violation(vec![delivered(1, 1, 2), delivered(1, 2, 1)], "after sequence 2");
        // Publish acks alone are enough to detect it.
        assert_violation(vec![invoked(1), invoked(2), accepted(1, 2), accepted(2, 1)], "after sequence 2");
    }

    #[test]
    fn every_consumer_sees_the_same_order() {
        assert_violation(
            vec![delivered(1, 1, 1), as_redelivery(delivered(2, 1, 2))],
            "offset 1 of client2 was client1.1.1, but",
        );
        assert_violation(
            vec![invoked(1), accepted(1, 1), attached(1), delivered(1, 1, 2)],
            "offset 1 of client2 was client1.1.1, but",
        );
    }

    #[test]
    fn consumer_advances_without_skipping() {
        assert_violation(vec![delivered(1, 1, 1), delivered(1, 2, 2), delivered(1, 1, 1)], "delivered after 2");
        assert_violation(vec![delivered(1, 1, 1), delivered(1, 3, 3)], "unacked offset 2");
        assert_violation(vec![delivered(1, 2, 2)], "unacked offset 1");
    }

    #[test]
    fn only_expired_or_dropped_messages_may_be_skipped() {
        let to = Recipients::Clients(vec!["client2".into()]);
        let posted =
            Observation::FanoutInvoked { send: key(1), to, digest: 1, receipt: false, ttl_ms: 40, delayed: false };
        let before = vec![registered(), posted, invoked(2), accepted(2, 2), attached(1), attached(2)];
        let passes = |rest: Vec<Observation>| check(&complete([before.clone(), rest].concat())).is_empty();
        assert!(passes(vec![delivered(1, 2, 2)]));
        assert!(passes(vec![delivered(1, 1, 1), delivered(1, 2, 2), as_redelivery(delivered(2, 2, 2))]));
        assert!(!passes(vec![delivered(1, 3, 3)]), "the second one does not expire");
        assert!(passes(vec![acked_one(1, 2), delivered(1, 3, 3)]));
        let change = ClientChange::SetInbox { drop_oldest: true, retain: 0 };
        let drops = Observation::Updating { name: "client2".into(), request: 1, change };
        assert!(passes(vec![drops, delivered(1, 3, 3)]));
    }

    #[test]
    fn acked_messages_may_be_skipped() {
        let single = Observation::Acked { session: 1, inbox: "client2".into(), from: 2, to: 2 };
        let first = vec![delivered(1, 1, 1), delivered(1, 2, 2), delivered(1, 3, 3), single];
        let ops = |rest: Vec<Observation>| complete([first.clone(), rest].concat());
        assert!(check(&ops(vec![as_redelivery(delivered(2, 1, 1)), as_redelivery(delivered(2, 3, 3))])).is_empty());
        assert!(!check(&ops(vec![as_redelivery(delivered(2, 3, 3))])).is_empty());
        assert!(check(&ops(vec![acked(1, 1), as_redelivery(delivered(2, 3, 3))])).is_empty());
        assert!(check(&good()).is_empty());
    }

    #[test]
    fn each_registration_has_its_own_offsets() {
        let second = [deregistering(Some(1)), registered_as(9), attached_to(2, 9), invoked(2), delivered(2, 1, 2)];
        let ops = |second: &[Observation]| [&[registered(), attached(1), delivered(1, 1, 1)], second].concat();
        assert!(check(&complete(ops(&second))).is_empty());
        // The same deliveries are a violation within one registration.
        assert_violation(ops(&[attached_to(2, 1), delivered(2, 1, 2)]), "offset 1 of client2 was client1.1.1, but");
    }

    #[test]
    fn sequences_have_no_gaps() {
        let rejected = |why| Observation::Rejected { send: key(1), reason: why };
        let gap = "sequence 1 of producer 1 of client1 was not applied, but 2 was";
        assert_violation(vec![invoked(1), invoked(2), rejected(RejectReason::ProducerClosed), accepted(2, 1)], gap);
        assert_violation(
            vec![invoked(1), invoked(2), accepted(2, 1), rejected(RejectReason::Other(String::new()))],
            gap,
        );
        for fine in [
            rejected(RejectReason::InboxFull),
            rejected(RejectReason::NoSuchClient),
            Observation::Unknown { send: key(1) },
        ] {
            assert!(check(&complete(vec![registered(), invoked(1), invoked(2), fine, accepted(2, 1)])).is_empty());
        }
    }
}
