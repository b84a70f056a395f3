//! P2 (deduplicated): a send enters an inbox at most once. A delivery repeats only in a later attachment, flagged as
//! redelivered, and never after its ack was confirmed.
//!
//! The flag is set only on messages that an earlier consumer may have seen: at most its prefetch, and no more than it
//! received if it detached cleanly.

use std::collections::{BTreeMap, BTreeSet};

use super::names::NameHistory;
use crate::history::{History, Observation, SendKey};

/// A client name and registration id.
type InboxId<'a> = (&'a str, u64);

#[derive(Default)]
struct Inbox {
    /// The deliveries of each offset, as attachment and redelivered flag.
    delivered: BTreeMap<u64, Vec<(u64, bool)>>,
    /// Pairs of history index and ack floor. Attachments that start after the index must get nothing up to the floor.
    confirmed: Vec<(usize, u64)>,
    /// The history index at which each individual ack was confirmed.
    singles: BTreeMap<u64, usize>,
}

#[derive(Default)]
struct Attachment<'a> {
    name: &'a str,
    /// History index of the attach request. `attached` is that of its response.
    attaching: usize,
    attached: Option<usize>,
    prefetch: u32,
    /// Offsets that this attachment acked individually.
    singles: BTreeSet<u64>,
}

/// All consumers of one inbox so far.
#[derive(Default)]
struct Consumers {
    /// Attachments that may still be active.
    open: BTreeSet<u64>,
    /// Set once any consumer's progress is unknown, because it was replaced, died or attached without a response.
    is_uncertain: bool,
    /// The highest offset received, by registration.
    taken: BTreeMap<u64, u64>,
}

#[derive(Default)]
struct Check<'a> {
    names: NameHistory<'a>,
    attachments: BTreeMap<u64, Attachment<'a>>,
    inboxes: BTreeMap<InboxId<'a>, Inbox>,
    violations: Vec<String>,
}

impl Inbox {
    /// Whether the ack of `offset` was confirmed earlier than history index `before`.
    fn was_confirmed(&self, offset: u64, before: usize) -> bool {
        let known = self.confirmed.partition_point(|(order, _)| *order < before);
        known.checked_sub(1).is_some_and(|last| self.confirmed[last].1 >= offset)
            || self.singles.get(&offset).is_some_and(|order| *order < before)
    }

    fn confirm(&mut self, order: usize, to: u64, singles: &BTreeSet<u64>) {
        let ack_floor = self.confirmed.last().map_or(0, |(_, to)| *to).max(to);
        self.confirmed.push((order, ack_floor));
        for offset in singles {
            self.singles.entry(*offset).or_insert(order);
        }
    }
}

impl Check<'_> {
    /// Whether `one` was attached before `other` was requested. Overlapping attaches are unordered.
    fn is_older(&self, one: u64, other: u64) -> bool {
        match (self.attachments.get(&one), self.attachments.get(&other)) {
            (Some(one), Some(other)) => one.attached.is_some_and(|attached| attached < other.attaching),
            _ => false,
        }
    }

    /// Whether two deliveries of one offset are flagged correctly: the newer one must be flagged, or either if their
    /// order is unknown.
    fn is_marked(&self, one: (u64, bool), other: (u64, bool)) -> bool {
        match (self.is_older(one.0, other.0), self.is_older(other.0, one.0)) {
            (true, _) => other.1,
            (_, true) => one.1,
            _ => one.1 || other.1,
        }
    }

    /// Upper bound on the unacked messages seen by consumers of `name` other than `session`.
    fn exposed_to_others(&self, name: &str, session: u64) -> u64 {
        let others = self.attachments.iter().filter(|(other, one)| **other != session && one.name == name);
        others.map(|(_, one)| u64::from(one.prefetch)).sum()
    }
}

pub(super) fn check(history: &History) -> Vec<String> {
    let mut check = Check { names: NameHistory::read(history), ..Check::default() };
    check.check_single_offset(history);
    check.read_deliveries(history);
    check.check_redelivery_flags();
    check.check_flags_after_clean_detach(history);
    check.violations
}

impl<'a> Check<'a> {
    /// Checks that each send has exactly one inbox and offset.
    fn check_single_offset(&mut self, history: &'a History) {
        let mut locations: BTreeMap<&SendKey, (InboxId<'_>, u64)> = BTreeMap::new();
        for entry in &history.entries {
            let (send, how, location) = match &entry.observation {
                Observation::Accepted { send, offset } => {
                    let location = self.names.of_send(send).unwrap_or_default();
                    (send, "accepted at", (location, *offset))
                }
                Observation::Delivered { session, inbox, offset, send: Some(send), .. } if !send.is_fanout() => {
                    let location = (inbox.as_str(), self.names.of_session(*session));
                    (send, "delivered from", (location, *offset))
                }
                _ => continue,
            };
            let known = *locations.entry(send).or_insert(location);
            if known != location {
                let at = entry.at.as_secs_f64();
                let ((name, registration), offset) = location;
                let ((known, known_registration), known_offset) = known;
                self.violations.push(format!(
                    "{send} was {how} offset {offset} of {name} (registration {registration}) at \
                         {at:.3} s, but is at offset {known_offset} of {known} (registration \
                         {known_registration}) too"
                ));
            }
        }
    }

    fn read_deliveries(&mut self, history: &'a History) {
        for (order, entry) in history.entries.iter().enumerate() {
            let at = entry.at.as_secs_f64();
            match &entry.observation {
                Observation::Attaching { session, inbox, prefetch } => {
                    let attachment =
                        Attachment { name: inbox, attaching: order, prefetch: *prefetch, ..Attachment::default() };
                    self.attachments.insert(*session, attachment);
                }
                Observation::Attached { session, .. } => {
                    self.attachments.entry(*session).or_default().attached = Some(order);
                }
                Observation::Acked { session, from, to, .. } if *from > 1 => {
                    self.attachments.entry(*session).or_default().singles.extend(*from..=*to);
                }
                Observation::Confirmed { session, inbox, to } => {
                    let location = (inbox.as_str(), self.names.of_session(*session));
                    let singles = &self.attachments.entry(*session).or_default().singles;
                    self.inboxes.entry(location).or_default().confirm(order, *to, singles);
                }
                Observation::Delivered { session, inbox: name, offset, redelivered, .. } => {
                    let location = (name.as_str(), self.names.of_session(*session));
                    let attaching = self.attachments.get(session).map_or(0, |one| one.attaching);
                    let inbox = self.inboxes.entry(location).or_default();
                    let seen = inbox.delivered.entry(*offset).or_default();
                    if seen.iter().any(|(earlier, _)| earlier == session) {
                        self.violations.push(format!(
                            "offset {offset} of {name} was delivered twice to one consumer, at {at:.3} s"
                        ));
                    }
                    seen.push((*session, *redelivered));
                    if inbox.was_confirmed(*offset, attaching) {
                        self.violations.push(format!(
                            "offset {offset} of {name} was redelivered at {at:.3} s, after its ack \
                                 was confirmed"
                        ));
                    }
                }
                _ => {}
            }
        }
    }

    /// While every consumer detached cleanly before the next attached, no offset beyond those received may be flagged.
    fn check_flags_after_clean_detach(&mut self, history: &'a History) {
        let mut inboxes: BTreeMap<&str, Consumers> = BTreeMap::new();
        for entry in &history.entries {
            match &entry.observation {
                Observation::Attaching { session, inbox, .. } => {
                    let consumers = inboxes.entry(inbox).or_default();
                    consumers.is_uncertain |= !consumers.open.is_empty();
                    consumers.open.insert(*session);
                }
                Observation::Detached { session, inbox } => {
                    inboxes.entry(inbox).or_default().open.remove(session);
                }
                Observation::Ended { session, inbox } => {
                    let consumers = inboxes.entry(inbox).or_default();
                    consumers.is_uncertain |= consumers.open.remove(session);
                }
                // A delayed attach request may hit the next registration.
                Observation::Deregistering { name, .. } => inboxes.entry(name).or_default().is_uncertain = true,
                Observation::Delivered { session, inbox, offset, redelivered, .. } => {
                    let consumers = inboxes.entry(inbox).or_default();
                    let taken = consumers.taken.entry(self.names.of_session(*session)).or_default();
                    if *redelivered && *offset > *taken && !consumers.is_uncertain {
                        let at = entry.at.as_secs_f64();
                        self.violations.push(format!(
                            "offset {offset} of {inbox} was flagged as redelivered at {at:.3} s, but \
                                 earlier consumers only received up to {taken}"
                        ));
                    }
                    *taken = (*taken).max(*offset);
                }
                _ => {}
            }
        }
    }

    fn check_redelivery_flags(&mut self) {
        let mut found = Vec::new();
        for ((name, _), inbox) in &self.inboxes {
            // For each attachment, the flagged deliveries that no other consumer is known to have received.
            let mut unseen: BTreeMap<u64, u64> = BTreeMap::new();
            for (offset, deliveries) in &inbox.delivered {
                let pairs = deliveries
                    .iter()
                    .enumerate()
                    .flat_map(|(n, one)| deliveries[..n].iter().map(move |two| (one, two)));
                if pairs.into_iter().any(|(one, two)| one.0 != two.0 && !self.is_marked(*one, *two)) {
                    found.push(format!("offset {offset} of {name} was redelivered without the flag"));
                }
                if let [(session, true)] = deliveries[..] {
                    *unseen.entry(session).or_default() += 1;
                }
            }
            for (session, marked) in unseen {
                let most = self.exposed_to_others(name, session);
                if marked > most {
                    found.push(format!(
                        "attachment {session} to {name} got {marked} first deliveries flagged as \
                             redelivered, but earlier consumers can have seen at most {most}"
                    ));
                }
            }
        }
        self.violations.extend(found);
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    fn assert_violation(ops: Vec<Observation>, expected: &str) {
        let violations = check(&complete([vec![registered()], ops].concat()));
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    #[test]
    fn send_at_two_offsets_is_a_duplicate() {
        assert_violation(vec![invoked(1), attached(1), delivered(1, 1, 1), delivered(1, 2, 1)], "too");
        assert_violation(vec![invoked(1), accepted(1, 1), attached(1), delivered(1, 2, 1)], "too");
        assert_violation(vec![invoked(1), accepted(1, 1), accepted(1, 2)], "too");
        // A resend to another server reports the same offset.
        let again = Observation::Resent { send: key(1) };
        assert!(check(&complete(vec![registered(), invoked(1), accepted(1, 1), again, accepted(1, 1)])).is_empty());
    }

    #[test]
    fn message_does_not_reach_a_later_registration() {
        let first = vec![invoked(1), accepted(1, 1), attaching(1), attached(1), delivered(1, 1, 1)];
        let second = vec![deregistering(Some(1)), registered_as(9), attaching(2), attached_to(2, 9)];
        assert_violation(
            [first.clone(), second.clone(), vec![as_redelivery(delivered(2, 1, 1))]].concat(),
            "registration 9",
        );
        // Offsets restart for the new registration.
        let history = [vec![registered()], first, second, vec![invoked(2), delivered(2, 1, 2)]].concat();
        assert!(check(&complete(history)).is_empty());
    }

    #[test]
    fn consumer_gets_an_offset_once() {
        assert_violation(
            vec![attaching(1), delivered(1, 1, 1), as_redelivery(delivered(1, 1, 1))],
            "twice to one consumer",
        );
    }

    #[test]
    fn a_repeat_is_marked_and_only_a_repeat_can_be() {
        assert_violation(vec![attaching(1), delivered(1, 1, 1), attaching(2), delivered(2, 1, 1)], "without the flag");
        // The flag must be on the newer consumer's delivery.
        let ordered = |one, two| vec![attaching(1), attached(1), attaching(2), attached(2), one, two];
        assert_violation(ordered(as_redelivery(delivered(1, 1, 1)), delivered(2, 1, 1)), "without the flag");
        // A delivery in flight to the older consumer may arrive after the newer one's.
        assert!(check(&complete(ordered(as_redelivery(delivered(2, 1, 1)), delivered(1, 1, 1)))).is_empty());
        assert_violation(vec![attaching(1), as_redelivery(delivered(1, 1, 1))], "can have seen at most 0");
        // A delivery that was in flight to the first consumer may be flagged although it never arrived.
        assert!(check(&complete(vec![attaching(1), attaching(2), as_redelivery(delivered(2, 1, 1))])).is_empty());
    }

    #[test]
    fn no_more_is_marked_than_an_earlier_consumer_may_have_seen() {
        let narrow = Observation::Attaching { session: 1, inbox: "client2".into(), prefetch: 1 };
        let first = vec![narrow, attached(1), attaching(2), attached(2), as_redelivery(delivered(2, 1, 1))];
        assert!(check(&complete(first.clone())).is_empty());
        assert_violation([first, vec![as_redelivery(delivered(2, 2, 2))]].concat(), "can have seen at most 1");
    }

    #[test]
    fn nothing_is_marked_beyond_the_offset_reported_at_detach() {
        let first = [registered(), attaching(1), attached(1), delivered(1, 1, 1)];
        let left = |how: Vec<Observation>| [first.to_vec(), how, vec![attaching(2), attached(2)]].concat();
        let next =
            |how: Vec<Observation>, offset| [left(how), vec![as_redelivery(delivered(2, offset, offset))]].concat();
        let in_order = || vec![detached(1), ended(1)];
        assert!(check(&complete(next(in_order(), 1))).is_empty());
        assert_violation(next(in_order(), 2), "only received up to 1");
        // Deliveries in flight are unknown if the consumer died or was replaced.
        assert!(check(&complete(next(vec![Observation::Died], 2))).is_empty());
        assert!(check(&complete(next(vec![ended(1)], 2))).is_empty());
        let replaced = [first.to_vec(), vec![attaching(3), detached(1), ended(1), detached(3), ended(3)]].concat();
        let replaced = [replaced, vec![attaching(2), attached(2), as_redelivery(delivered(2, 2, 2))]].concat();
        assert!(check(&complete(replaced)).is_empty());
        // A delayed attach request may have been the new registration's first consumer.
        let renewed = vec![detached(1), ended(1), deregistering(Some(1)), registered_as(9)];
        let second = vec![attaching(2), attached_to(2, 9), as_redelivery(delivered(2, 1, 2))];
        assert!(check(&complete([first.to_vec(), renewed, second].concat())).is_empty());
    }

    #[test]
    fn confirmed_ack_prevents_redelivery() {
        let first = [registered(), attaching(1), attached(1), delivered(1, 1, 1), acked(1, 1)];
        let second = [attaching(2), attached(2), as_redelivery(delivered(2, 1, 1))];
        let ops = |middle: Vec<Observation>| [first.to_vec(), middle, second.to_vec()].concat();
        assert_violation(ops(vec![confirmed(1, 1)]), "after its ack was confirmed");
        assert!(check(&complete(ops(vec![]))).is_empty(), "an unconfirmed ack may be lost");
        assert!(check(&good()).is_empty());
    }

    #[test]
    fn confirmed_single_ack_prevents_redelivery() {
        let first = vec![registered(), attaching(1), attached(1), delivered(1, 1, 1), delivered(1, 2, 2)];
        let second = vec![acked_one(1, 2), confirmed(1, 0), attaching(2), attached(2)];
        let ops = |last: Observation| [first.clone(), second.clone(), vec![last]].concat();
        assert_violation(ops(as_redelivery(delivered(2, 2, 2))), "after its ack was confirmed");
        assert!(check(&complete(ops(as_redelivery(delivered(2, 1, 1))))).is_empty());
    }
}
