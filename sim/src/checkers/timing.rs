//! Checks delays, scheduled deliveries, TTLs, timestamps and retention against the simulation's true time.
//!
//! A message is enqueued when it is accepted or, if delayed, when it is due.
//!
//! * On time: a timestamp lies between the send and its publish ack, no message arrives before it is due, and a
//!   consumer gets no message that expired before it attached. `available` checks that a due message arrives.
//! * Ordered: an inbox is sorted by enqueue time.
//! * Honest: every retained message was delivered and acked.

use std::collections::{BTreeMap, BTreeSet};

use super::Guarantee;
use super::names::NameHistory;
use super::tolerance::Tolerance;
use crate::history::{History, Observation, SendKey};
use crate::plan::EPOCH_MS;

/// A client name and registration id.
type InboxId<'a> = (&'a str, u64);

#[derive(Default)]
struct Inbox<'a> {
    /// The enqueue time according to the cluster, and the send, at each offset.
    times: BTreeMap<u64, (u64, &'a SendKey)>,
    /// The send and digest delivered at each offset.
    delivered: BTreeMap<u64, (Option<&'a SendKey>, u64)>,
    /// All offsets up to here were acked. `above` holds the individual acks beyond it.
    ack_floor: u64,
    above: BTreeSet<u64>,
}

/// What is known about a send. Times are true UTC in Unix milliseconds, except for `due`.
#[derive(Default)]
struct Sent {
    invoked: u64,
    acked: Option<u64>,
    first_delivered: Option<u64>,
    ttl_ms: u64,
    /// Whether it asked for a delay or an instant, and no publish ack says that it was enqueued at once.
    is_delayed: bool,
    /// The requested wait, once a publish ack has confirmed it.
    delay_ms: u64,
    /// The due time in the publish ack.
    due: Option<u64>,
}

#[derive(Default)]
struct Check<'a> {
    tolerance: Tolerance,
    names: NameHistory<'a>,
    inboxes: BTreeMap<InboxId<'a>, Inbox<'a>>,
    sends: BTreeMap<&'a SendKey, Sent>,
    /// When each attach was requested.
    attach_times: BTreeMap<u64, u64>,
    found: Vec<(Guarantee, String)>,
}

/// Returns the timing violations of `guarantee`.
pub(super) fn check(history: &History, guarantee: Guarantee, tolerance: Tolerance) -> Vec<String> {
    if !matches!(guarantee, Guarantee::OnTime | Guarantee::Ordered | Guarantee::Honest) {
        return Vec::new();
    }
    let mut check = Check { tolerance, names: NameHistory::read(history), ..Check::default() };
    let entries = || history.entries.iter().map(|entry| (EPOCH_MS + entry.at.as_millis() as u64, &entry.observation));
    // Collect the sends first, because a publish ack can arrive after the delivery.
    entries().for_each(|(now, what)| check.read_send(now, what));
    entries().for_each(|(now, what)| check.read(now, what));
    check.verify_order();
    check.found.into_iter().filter(|(broken, _)| *broken == guarantee).map(|(_, text)| text).collect()
}

/// Converts Unix milliseconds to seconds since the start of the run.
fn seconds(unix_ms: u64) -> f64 {
    (unix_ms as f64 - EPOCH_MS as f64) / 1000.0
}

impl<'a> Check<'a> {
    fn read_send(&mut self, now: u64, what: &'a Observation) {
        match what {
            Observation::Invoked { send, .. } => {
                self.sends.entry(send).or_insert(Sent { invoked: now, ..Sent::default() });
            }
            Observation::FanoutInvoked { send, ttl_ms, delayed, .. } => {
                let sent = Sent { invoked: now, ttl_ms: *ttl_ms, is_delayed: *delayed, ..Sent::default() };
                self.sends.entry(send).or_insert(sent);
            }
            Observation::Accepted { send, .. } | Observation::FanoutAccepted { send, .. } => {
                let Some(sent) = self.sends.get_mut(send) else { return };
                (sent.acked, sent.is_delayed) = (sent.acked.or(Some(now)), false);
            }
            Observation::Scheduled { send, due, after } => {
                let Some(sent) = self.sends.get_mut(send) else { return };
                (sent.acked, sent.due, sent.delay_ms) = (Some(now), Some(*due), *after);
                let range = (sent.invoked + after, now + after);
                self.verify_within(*due, range, || format!("the due time in the publish ack of {send}"));
            }
            _ => {}
        }
    }

    fn read(&mut self, now: u64, what: &'a Observation) {
        match what {
            Observation::Attaching { session, .. } => drop(self.attach_times.insert(*session, now)),
            Observation::Delivered { session, inbox, offset, send, digest, time, .. } => {
                let known = self.inboxes.entry((inbox.as_str(), self.names.of_session(*session))).or_default();
                known.delivered.entry(*offset).or_insert((send.as_ref(), *digest));
                // Skip delivery receipts, which have no send, and brokers without timestamps.
                let Some(send) = send.as_ref().filter(|_| *time > 0) else { return };
                let Some(sent) = self.sends.get(send) else { return };
                // The due time is unknown if a delayed message's publish ack was lost.
                if let Some(enqueued) = if sent.is_delayed { sent.due } else { Some(*time) } {
                    known.times.entry(*offset).or_insert((enqueued, send));
                }
                self.verify_delivery(now, send, *time, self.attach_times.get(session).copied());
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
                self.verify_retained(seconds(now), (inbox, *registration), messages)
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

    /// Checks a delivery at `now`, to a consumer that asked to attach at `attached`.
    fn verify_delivery(&mut self, now: u64, send: &SendKey, timestamp: u64, attached: Option<u64>) {
        let Some(sent) = self.sends.get_mut(send) else { return };
        let delivered = *sent.first_delivered.get_or_insert(now);
        let earliest = sent.invoked + sent.delay_ms;
        if now.saturating_add(self.tolerance.early_ms) < earliest {
            let (now, earliest) = (seconds(now), seconds(earliest));
            let text = format!("{send} was delivered at {now:.3} s, but was not due before {earliest:.3} s");
            self.found.push((Guarantee::OnTime, text));
        }
        let expired = sent.acked.map_or(delivered, |acked| delivered.min(acked + sent.delay_ms)) + sent.ttl_ms;
        // A message that arrived early may still expire on time.
        let slack = self.tolerance.late_ms.saturating_add(self.tolerance.early_ms);
        if let Some(attached) = attached.filter(|at| sent.ttl_ms > 0 && *at > expired.saturating_add(slack)) {
            let (attached, expired) = (seconds(attached), seconds(expired));
            let text = format!(
                "{send} had expired by {expired:.3} s, but was delivered to a consumer that attached at {attached:.3} s"
            );
            self.found.push((Guarantee::OnTime, text));
        }
        let range = (sent.invoked, sent.acked.map_or(delivered, |acked| acked.min(delivered)));
        self.verify_within(timestamp, range, || format!("the timestamp of {send}"));
    }

    /// Checks that a time given by the cluster lies in a range of true time.
    fn verify_within(&mut self, time: u64, (from, to): (u64, u64), what: impl FnOnce() -> String) {
        if !self.tolerance.allows(i128::from(time) - i128::from(time.clamp(from, to))) {
            let (time, from, to) = (seconds(time), seconds(from), seconds(to));
            let text = format!("{} is {time:.3} s, but must be between {from:.3} and {to:.3} s", what());
            self.found.push((Guarantee::OnTime, text));
        }
    }

    fn verify_order(&mut self) {
        // UTC steps back when it is corrected.
        let slack = self.tolerance.early_ms.saturating_add(self.tolerance.late_ms);
        for ((name, _), inbox) in &self.inboxes {
            let mut latest: Option<(u64, u64)> = None;
            for (offset, (time, send)) in &inbox.times {
                if let Some((before, behind)) = latest.filter(|(before, _)| *before > time.saturating_add(slack)) {
                    let (time, before) = (seconds(*time), seconds(before));
                    let text = format!(
                        "offset {offset} of {name} is {send}, enqueued at {time:.3} s, but the earlier offset \
                             {behind} was enqueued at {before:.3} s"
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
            *time = EPOCH_MS + accepted;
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
        super::check(&complete([vec![registered()], ops].concat()), guarantee, Tolerance::default())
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

    /// The violations in a history of observations, each at a true time in milliseconds.
    fn timed(ops: Vec<(u64, Observation)>, guarantee: Guarantee) -> String {
        let (times, ops): (Vec<u64>, Vec<Observation>) = [vec![(0, registered())], ops].concat().into_iter().unzip();
        let mut history = complete(ops);
        history.entries.iter_mut().zip(times).for_each(|(entry, at)| entry.at = std::time::Duration::from_millis(at));
        super::check(&history, guarantee, Tolerance::default()).join("\n")
    }

    /// A message that is sent at 10 ms with a delay of 40 ms, and acked at 12 ms.
    fn delayed(due: u64) -> Vec<(u64, Observation)> {
        let scheduled = Observation::Scheduled { send: key(1), due: EPOCH_MS + due, after: 40 };
        vec![(1, attaching(1)), (2, attached(1)), (10, posted(1, 0, true)), (12, scheduled)]
    }

    #[test]
    fn delayed_message_is_not_early_and_its_times_are_true() {
        let found = |due, timestamp, now| {
            timed([delayed(due), vec![(now, at(timestamp, delivered(1, 1, 1)))]].concat(), Guarantee::OnTime)
        };
        assert_eq!(found(51, 11, 50), "");
        assert!(found(51, 11, 49).contains("not due before 0.050"));
        assert!(found(53, 11, 60).contains("the due time"));
        assert!(found(51, 9, 60).contains("the timestamp") && found(51, 13, 60).contains("the timestamp"));
    }

    #[test]
    fn delayed_message_is_ordered_by_its_due_time() {
        let found = |timestamp, offsets: (u64, u64)| {
            let (first, second) = (at(11, delivered(1, offsets.0, 1)), at(timestamp, delivered(1, offsets.1, 2)));
            let ops = vec![(20, posted(2, 0, false)), (60, first), (60, second)];
            timed([delayed(51), ops].concat(), Guarantee::Ordered)
        };
        assert_eq!(found(50, (2, 1)) + &found(52, (1, 2)), "");
        assert!(found(50, (1, 2)).contains("earlier offset 1") && found(52, (2, 1)).contains("earlier offset 1"));
    }

    #[test]
    fn message_expired_before_attach_is_not_delivered() {
        let found = |attach| {
            let accepted = Observation::FanoutAccepted { send: key(1), inboxes: 1, full: 0 };
            let sent = vec![(10, posted(1, 40, false)), (12, accepted)];
            let seen = vec![(attach, attaching(1)), (60, attached(1)), (60, at(11, delivered(1, 1, 1)))];
            timed([sent, seen].concat(), Guarantee::OnTime)
        };
        assert_eq!(found(52), "");
        assert!(found(53).contains("had expired by 0.052"));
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
