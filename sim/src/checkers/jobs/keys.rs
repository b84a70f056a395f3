//! P3 (ordered) for queues: the messages of one key are processed one at a time, in the order of their offsets, and one
//! producer's messages get offsets in the order in which it sent them.
//!
//! A settlement or an extension that succeeds proves that its message was still in the queue when the call began. No
//! later message with the same key may have been delivered by then.

use std::collections::BTreeMap;

use super::{Found, Guarantee, Jobs, Lease};
use crate::history::{JobSource, Place};

pub(super) fn check(jobs: &Jobs<'_>, found: &mut Found) {
    let mut by_key: BTreeMap<(Place, u8), Vec<&Lease<'_>>> = BTreeMap::new();
    let mut last_sent: BTreeMap<(JobSource, Place), &Lease<'_>> = BTreeMap::new();
    for message in jobs.messages.values() {
        // An inbox does not record keys, so they do not order the messages that it dead-letters either.
        let has_keys = |lease: &&Lease<'_>| !matches!(lease.delivery.place, Place::Inbox | Place::DeadInbox);
        for lease in message.leases.iter().filter(has_keys) {
            if let Some(key) = message.sent.key {
                by_key.entry((lease.delivery.place, key)).or_default().push(lease);
            }
        }
        // Only a first delivery is certain to have the offset that the send was given.
        let first = message.leases.first().filter(|lease| lease.delivery.count == 1 && message.sent.delay_ms == 0);
        if let Some(lease) = first
            && let Some(earlier) = last_sent.insert((message.sent.source, message.sent.to), lease)
            && earlier.delivery.offset >= lease.delivery.offset
        {
            found.push((Guarantee::Ordered, format!("{lease} was sent after {earlier}, but has no higher offset")));
        }
    }
    for ((_, key), leases) in by_key {
        for lease in &leases {
            let Some(held) = lease.actions.iter().rfind(|action| action.call.is_done()) else { continue };
            let at = held.call.invoked;
            if let Some(later) = leases.iter().find(|it| it.delivery.offset > lease.delivery.offset && it.seen < at) {
                let text =
                    format!("{later} has the same key {key} as the earlier {lease}, which was still leased at {at}");
                found.push((Guarantee::Ordered, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::JobAction;

    #[test]
    fn key_is_processed_one_at_a_time() {
        for (second_key, is_overlapping, is_wrong) in [(1, false, false), (1, true, true), (2, true, false)] {
            let mut script = Script::new(check);
            let [first, second] = [1, second_key].map(|key| script.send(Place::Jobs, |it| it.key = Some(key)));
            let lease = script.deliver(first, |_| {});
            if is_overlapping {
                script.deliver(second, |_| {});
            }
            script.settle(lease, JobAction::Ack);
            script.deliver(second, |it| it.count = 2);
            script.expect(is_wrong.then_some("same key"));
        }
    }

    #[test]
    fn retry_keeps_blocking_its_key() {
        let mut script = Script::new(check);
        let [first, second] = [1, 1].map(|key| script.send(Place::Jobs, |it| it.key = Some(key)));
        for (message, count, action) in
            [(first, 1, JobAction::Retry(None)), (second, 1, JobAction::Ack), (first, 2, JobAction::Ack)]
        {
            let lease = script.deliver(message, |it| it.count = count);
            script.settle(lease, action);
        }
        script.expect(Some("same key"));
    }

    #[test]
    fn producer_keeps_its_order() {
        let mut script = Script::new(check);
        for offset in [2, 1] {
            let message = script.send(Place::Jobs, |_| {});
            script.deliver(message, |it| it.offset = offset);
        }
        script.expect(Some("no higher offset"));
    }
}
