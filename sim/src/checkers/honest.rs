//! P5 (honest): a rejected send has no effect, every delivery matches a send, each send has one outcome, and client
//! lists, "inbox full" errors and server status are accurate.

mod responses;

use std::collections::BTreeMap;

use super::names::NameHistory;
use crate::history::{Exchange, History, Observation, RejectReason, SendKey};
use crate::plan::Mix;

#[derive(Default)]
struct Send<'a> {
    to: &'a str,
    digest: u64,
    invoked: usize,
    /// The reason, if the send was rejected.
    rejected: Option<&'a RejectReason>,
    accepted: bool,
    delivered: bool,
}

pub(super) fn check(history: &History, mix: &Mix) -> Vec<String> {
    let names = NameHistory::read(history);
    let mut violations = Vec::new();
    let mut sends: BTreeMap<&SendKey, Send<'_>> = BTreeMap::new();
    for (order, entry) in history.entries.iter().enumerate() {
        let at = entry.at.as_secs_f64();
        match &entry.observation {
            Observation::Invoked { send, to, digest }
            | Observation::Exchange(Exchange::Requested { send, to, digest, .. }) => {
                sends.insert(send, Send { to, digest: *digest, invoked: order, ..Send::default() });
            }
            Observation::Accepted { send, .. } => {
                let sent = sends.entry(send).or_default();
                if !sent.accepted && !names.may_have_recipient(send) {
                    violations.push(format!("{send} was accepted at {at:.3} s, but {} is not registered", sent.to));
                }
                sent.accepted = true;
            }
            Observation::Rejected { send, reason: why } => {
                let sent = sends.entry(send).or_default();
                if let Some(earlier) = sent.rejected.replace(why).filter(|earlier| *earlier != why) {
                    violations
                        .push(format!("{send} was rejected twice with different reasons: {earlier:?} and {why:?}"));
                }
                if let Some(problem) = false_rejection(&names, send, sent, why, order) {
                    violations.push(format!("{send} was rejected at {at:.3} s: {problem}"));
                }
            }
            Observation::Delivered { send: Some(send), .. } if send.is_fanout() => {}
            Observation::Delivered { inbox, offset, from, sequence, send, digest, receipt, .. } => {
                let Some(send) = send else {
                    // A delivery receipt has no payload.
                    if receipt.is_some() {
                        continue;
                    }
                    violations
                        .push(format!("offset {offset} of {inbox} has a payload that no client sent, at {at:.3} s"));
                    continue;
                };
                let Some(sent) = sends.get_mut(send) else {
                    violations.push(format!("{send} was delivered at {at:.3} s but never sent"));
                    continue;
                };
                sent.delivered = true;
                if sent.to != inbox {
                    violations.push(format!("{send} was sent to {} but delivered to {inbox}, at {at:.3} s", sent.to));
                }
                if sent.digest != *digest {
                    violations.push(format!("{send} was delivered with a different payload, at {at:.3} s"));
                }
                if *from != send.sender
                    || (send.is_sequenced() && *sequence != send.sequence && !mix.producers_expire())
                {
                    violations.push(format!("{send} was delivered as sequence {sequence} of {from}, at {at:.3} s"));
                }
            }
            _ => {}
        }
    }
    for (send, sent) in &sends {
        if sent.rejected.is_some() && sent.accepted {
            violations.push(format!("{send} was both accepted and rejected"));
        }
        if sent.rejected.is_some() && sent.delivered {
            violations.push(format!("{send} was rejected but still delivered"));
        }
    }
    violations.extend(responses::client_lists(history, &names));
    // Journals do not track backlog bytes. With a byte quota, the model checker verifies "inbox full" instead.
    if mix.inbox_bytes == Mix::default().inbox_bytes {
        violations.extend(responses::inbox_full(history, &names, mix.lowest_inbox_quota()));
    }
    violations.extend(responses::status(history));
    violations
}

/// Returns why the rejection was unjustified, or `None` if it may be correct.
fn false_rejection(
    names: &NameHistory<'_>,
    send: &SendKey,
    sent: &Send<'_>,
    why: &RejectReason,
    order: usize,
) -> Option<String> {
    match why {
        RejectReason::NoSuchClient => {
            let there = names.certain_holder(sent.to, sent.invoked, order);
            there.map(|_| format!("no such client, but {} is registered", sent.to))
        }
        RejectReason::ProducerClosed => {
            let ended = names.may_have_ended(&send.sender, order);
            (!ended).then(|| format!("producer closed, but {} was never deregistered", send.sender))
        }
        // `InboxFull` is checked by `responses::inbox_full`. For `NotSent`, `check` verifies that nothing was delivered.
        RejectReason::InboxFull | RejectReason::NotSent => None,
        // The model checker verifies the keys.
        RejectReason::KeyUnusable => None,
        RejectReason::Other(other) => Some(format!("unexpected error: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;

    fn check(history: &History) -> Vec<String> {
        super::check(history, &Mix { inbox_messages: 0, ..Mix::default() })
    }

    fn assert_violation(ops: Vec<Observation>, expected: &str) {
        let violations = check(&complete(ops));
        assert!(violations.iter().any(|text| text.contains(expected)), "{violations:?}");
    }

    fn rejected(sequence: u64, why: RejectReason) -> Observation {
        Observation::Rejected { send: key(sequence), reason: why }
    }

    #[test]
    fn rejected_send_is_not_delivered_and_has_one_outcome() {
        assert_violation(vec![invoked(1), rejected(1, RejectReason::InboxFull), delivered(1, 1, 1)], "still delivered");
        assert_violation(vec![invoked(1), delivered(1, 1, 1), rejected(1, RejectReason::InboxFull)], "still delivered");
        assert_violation(vec![invoked(1), accepted(1, 1), rejected(1, RejectReason::InboxFull)], "both");
        assert_violation(
            vec![invoked(1), rejected(1, RejectReason::NoSuchClient), rejected(1, RejectReason::InboxFull)],
            "rejected twice",
        );
    }

    #[test]
    fn deliveries_match_what_was_sent() {
        assert_violation(vec![delivered(1, 1, 1)], "never sent");
        let changed = |change: fn(&mut Observation)| {
            let mut delivery = delivered(1, 1, 1);
            change(&mut delivery);
            vec![invoked(1), delivery]
        };
        assert_violation(
            changed(|d| {
                if let Observation::Delivered { digest, .. } = d {
                    *digest = 9
                }
            }),
            "different payload",
        );
        assert_violation(
            changed(|d| {
                if let Observation::Delivered { from, .. } = d {
                    *from = "x".into()
                }
            }),
            "of x",
        );
        assert_violation(
            changed(|d| {
                if let Observation::Delivered { sequence, .. } = d {
                    *sequence = 9
                }
            }),
            "sequence 9",
        );
        assert_violation(
            changed(|d| {
                if let Observation::Delivered { inbox, .. } = d {
                    *inbox = "x".into()
                }
            }),
            "delivered to x",
        );
        assert_violation(
            changed(|d| {
                if let Observation::Delivered { send, .. } = d {
                    *send = None
                }
            }),
            "no client sent",
        );
    }

    #[test]
    fn no_such_client_requires_a_possibly_absent_recipient() {
        let rejection = || vec![invoked(1), rejected(1, RejectReason::NoSuchClient)];
        assert_violation([vec![registered()], rejection()].concat(), "but client2 is registered");
        assert!(check(&complete(rejection())).is_empty());
        assert!(check(&complete([vec![registered(), deregistering(None)], rejection()].concat())).is_empty());
        // The recipient registered while the send was in flight, so either outcome is correct.
        assert!(check(&complete(vec![invoked(1), registered(), rejected(1, RejectReason::NoSuchClient)])).is_empty());
        // The name is certainly registered again.
        let again = vec![registered(), deregistering(Some(1)), deregistered(Some(1)), registered_as(9)];
        assert_violation([again, rejection()].concat(), "but client2 is registered");
        assert!(check(&good()).is_empty());
    }

    #[test]
    fn send_to_an_absent_recipient_is_not_accepted() {
        assert_violation(vec![invoked(1), accepted(1, 1)], "client2 is not registered");
        let gone = vec![registering(), registered(), deregistering(Some(1)), deregistered(Some(1))];
        assert_violation([gone.clone(), vec![invoked(1), accepted(1, 1)]].concat(), "client2 is not registered");
        assert!(check(&complete([gone, vec![invoked(1), registering(), accepted(1, 1)]].concat())).is_empty());
    }

    #[test]
    fn rejection_needs_a_valid_reason() {
        assert_violation(
            vec![invoked(1), rejected(1, RejectReason::Other("some error".into()))],
            "unexpected error: some error",
        );
        assert_violation(vec![invoked(1), rejected(1, RejectReason::ProducerClosed)], "client1 was never deregistered");
        let ending = Observation::Deregistering { name: "client1".into(), registration: None };
        assert!(check(&complete(vec![invoked(1), ending, rejected(1, RejectReason::ProducerClosed)])).is_empty());
    }
}
