//! The guarantees as they apply to delays, TTLs and retention.
//!
//! All times are cluster time, which never decreases. A message is enqueued when it is accepted or, if delayed, when it
//! is due.
//!
//! * Ordered: an inbox is sorted by enqueue time, so a delayed message is neither early nor late.
//! * Honest: a consumer gets no message that expired before it attached, and every retained message was delivered and
//!   acked.

use std::collections::{BTreeMap, BTreeSet};

use super::Guarantee;
use super::names::NameHistory;
use crate::history::{History, Observation, SendKey};

/// A client name and registration id.
type InboxId<'a> = (&'a str, u64);

#[derive(Default)]
struct Inbox<'a> {
    /// The enqueue time and send at each offset.
    times: BTreeMap<u64, (u64, String)>,
    /// The send and digest delivered at each offset.
    delivered: BTreeMap<u64, (Option<&'a SendKey>, u64)>,
    /// All offsets up to here were acked. `above` holds the individual acks beyond it.
    ack_floor: u64,
    above: BTreeSet<u64>,
}

#[derive(Default)]
struct Check<'a> {
    names: NameHistory<'a>,
    inboxes: BTreeMap<InboxId<'a>, Inbox<'a>>,
    /// The due time of each delayed send, if known.
    due: BTreeMap<&'a SendKey, Option<u64>>,
    /// The TTL of each send that has one, in milliseconds.
    ttls: BTreeMap<&'a SendKey, u64>,
    /// A lower bound on cluster time at each attach request.
    attach_times: BTreeMap<u64, u64>,
    clock: u64,
    found: Vec<(Guarantee, String)>,
}

/// Returns the timing violations of `guarantee`.
pub(super) fn check(history: &History, guarantee: Guarantee) -> Vec<String> {
    if !matches!(guarantee, Guarantee::Ordered | Guarantee::Honest) {
        return Vec::new();
    }
    let mut check = Check { names: NameHistory::read(history), ..Check::default() };
    for entry in &history.entries {
        // Collect the sends first, because a publish ack can arrive after the delivery.
        match &entry.observation {
            Observation::FanoutInvoked { send, ttl_ms: expires, delayed, .. } => {
                if *expires > 0 {
                    check.ttls.insert(send, *expires);
                }
                if *delayed {
                    check.due.insert(send, None);
                }
            }
            Observation::Scheduled { send, due, .. } => drop(check.due.insert(send, Some(*due))),
            _ => {}
        }
    }
    history.entries.iter().for_each(|entry| check.read(entry.at.as_secs_f64(), &entry.observation));
    check.verify_order();
    check.found.into_iter().filter(|(broken, _)| *broken == guarantee).map(|(_, text)| text).collect()
}

impl<'a> Check<'a> {
    fn read(&mut self, at: f64, what: &'a Observation) {
        match what {
            Observation::Attaching { session, .. } => drop(self.attach_times.insert(*session, self.clock)),
            Observation::Delivered { session, inbox, offset, send, digest, time, .. } => {
                let inbox_id = (inbox.as_str(), self.names.of_session(*session));
                let send = send.as_ref();
                self.clock = self.clock.max(*time);
                // The due time is unknown if a delayed message's publish ack was lost.
                let enqueued = match send.and_then(|send| self.due.get(send)) {
                    Some(due) => *due,
                    None => Some(*time),
                };
                let known = self.inboxes.entry(inbox_id).or_default();
                known.delivered.entry(*offset).or_insert((send, *digest));
                let Some(enqueued) = enqueued else { return };
                // Skip delivery receipts, which are enqueued in the middle of the entry that causes them.
                let Some(what) = send.map(ToString::to_string) else { return };
                known.times.entry(*offset).or_insert((enqueued, what.clone()));
                let expires = send.and_then(|send| self.ttls.get(send)).map(|after| enqueued + after);
                let clock = self.attach_times.get(session).copied().unwrap_or(0);
                if let Some(expires) = expires.filter(|expires| *expires <= clock) {
                    let text = format!(
                        "{what} was delivered to {inbox} at {at:.3} s, but had expired at {expires}, \
                             and its consumer attached at cluster time {clock} or later"
                    );
                    self.found.push((Guarantee::Honest, text));
                }
            }
            Observation::Acked { session, inbox, from, to } => {
                let inbox_id = (inbox.as_str(), self.names.of_session(*session));
                let known = self.inboxes.entry(inbox_id).or_default();
                if *from <= 1 {
                    known.ack_floor = known.ack_floor.max(*to);
                } else {
                    known.above.extend(*from..=*to);
                }
            }
            Observation::RetainedListed { inbox, registration, messages } => {
                self.verify_retained(at, (inbox, *registration), messages)
            }
            _ => {}
        }
    }

    /// Checks that retained messages are in order and were delivered and acked.
    fn verify_retained(&mut self, at: f64, inbox_id: InboxId<'a>, messages: &'a [(u64, Option<SendKey>, u64)]) {
        let known = self.inboxes.entry(inbox_id).or_default();
        for (offset, send, digest) in messages {
            let is_acked = *offset <= known.ack_floor || known.above.contains(offset);
            let delivered = known.delivered.get(offset);
            if !is_acked || delivered.is_none_or(|seen| *seen != (send.as_ref(), *digest)) {
                let text = format!(
                    "the inbox of {} retains offset {offset} at {at:.3} s, but that message was not \
                         delivered and acked",
                    inbox_id.0
                );
                self.found.push((Guarantee::Honest, text));
            }
        }
        if !messages.is_sorted_by(|one, other| one.0 < other.0) {
            self.found.push((Guarantee::Ordered, format!("the retained messages of {} are out of order", inbox_id.0)));
        }
    }

    fn verify_order(&mut self) {
        for ((name, _), inbox) in &self.inboxes {
            let mut latest: Option<(u64, u64)> = None;
            for (offset, (time, what)) in &inbox.times {
                if let Some((before, behind)) = latest.filter(|(before, _)| before > time) {
                    let text = format!(
                        "offset {offset} of {name} is {what} with time {time}, but the earlier offset \
                             {behind} has time {before}"
                    );
                    self.found.push((Guarantee::Ordered, text));
                }
                latest = latest.max(Some((*time, *offset)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    fn at(accepted: u64, mut delivery: Observation) -> Observation {
        if let Observation::Delivered { time, .. } = &mut delivery {
            *time = accepted;
        }
        delivery
    }

    fn posted(sequence: u64, expires: u64, delayed: bool) -> Observation {
        let to = crate::history::Recipients::Clients(vec!["client2".into()]);
        Observation::FanoutInvoked {
            send: key(sequence),
            to,
            digest: sequence,
            receipt: false,
            ttl_ms: expires,
            delayed,
        }
    }

    fn broken(ops: Vec<Observation>, guarantee: Guarantee) -> Vec<String> {
        super::check(&complete([vec![registered()], ops].concat()), guarantee)
    }

    fn assert_violation(ops: Vec<Observation>, guarantee: Guarantee, expected: &str) {
        let violations = broken(ops, guarantee);
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    fn passes(ops: Vec<Observation>) {
        for guarantee in Guarantee::ALL {
            assert_eq!(broken(ops.clone(), guarantee), Vec::<String>::new());
        }
    }

    #[test]
    fn delayed_message_is_ordered_by_its_due_time() {
        let scheduled = Observation::Scheduled { send: key(1), due: 50, after: 50 };
        let sent = vec![posted(1, 0, true), scheduled, attaching(1), attached(1)];
        let with = |more: &[Observation]| [sent.clone(), more.to_vec()].concat();
        passes(with(&[at(49, delivered(1, 1, 2)), at(10, delivered(1, 2, 1)), at(50, delivered(1, 3, 3))]));
        assert_violation(
            with(&[at(10, delivered(1, 1, 1)), at(49, delivered(1, 2, 2))]),
            Guarantee::Ordered,
            "earlier offset 1",
        );
        assert_violation(
            with(&[at(51, delivered(1, 1, 2)), at(10, delivered(1, 2, 1))]),
            Guarantee::Ordered,
            "with time 50",
        );
        assert_violation(vec![at(9, delivered(1, 1, 1)), at(8, delivered(1, 2, 2))], Guarantee::Ordered, "with time 8");
        // Without a publish ack the due time is unknown.
        passes(vec![
            posted(1, 0, true),
            at(90, delivered(1, 1, 2)),
            at(10, delivered(1, 2, 1)),
            at(95, delivered(1, 3, 3)),
        ]);
    }

    #[test]
    fn message_expired_before_attach_is_not_delivered() {
        let first = vec![posted(1, 40, false), attaching(1), attached(1), at(10, delivered(1, 1, 1))];
        let second = |clock| {
            let seen = at(clock, delivered(1, 2, 2));
            [first.clone(), vec![seen, attaching(2), attached(2), as_redelivery(at(10, delivered(2, 1, 1)))]].concat()
        };
        passes(second(49));
        assert_violation(second(50), Guarantee::Honest, "had expired at 50");
    }

    #[test]
    fn retained_messages_were_delivered_and_acked() {
        let retained = |sequence: u64| Observation::RetainedListed {
            inbox: "client2".into(),
            registration: 1,
            messages: vec![(1, Some(key(sequence)), sequence)],
        };
        let seen = vec![attaching(1), attached(1), delivered(1, 1, 1), delivered(1, 2, 2), acked(1, 1)];
        let with = |what| [seen.clone(), vec![what]].concat();
        passes(with(retained(1)));
        assert_violation(with(retained(2)), Guarantee::Honest, "not delivered and acked");
        let waits = Observation::RetainedListed {
            inbox: "client2".into(),
            registration: 1,
            messages: vec![(2, Some(key(2)), 2)],
        };
        assert_violation(with(waits), Guarantee::Honest, "retains offset 2");
    }
}
