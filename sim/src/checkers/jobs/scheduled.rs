//! Checks the delays and TTLs of jobs, and the listing and cancelling of scheduled messages.
//!
//! * On time: no message is delivered before it is due, or to a consumer that opened after it expired.
//! * Honest: a cancelled message is never delivered, and a listing has exactly the messages that are not due yet.

use super::{Call, Found, Guarantee, Jobs, Message};
use crate::history::{JobMessage, Place};

pub(super) fn check(jobs: &Jobs<'_>, found: &mut Found) {
    for message in jobs.messages.values() {
        let (Some(lease), JobMessage { delay_ms, ttl_ms, .. }) = (message.leases.first(), message.sent) else {
            continue;
        };
        if jobs.is_early(lease.seen, message.call.invoked.ms + delay_ms) {
            found.push((Guarantee::OnTime, format!("{lease} came before its delay of {delay_ms} ms had passed")));
        }
        // A message that was moved to a dead-letter queue has no TTL any more, but it has been delivered before.
        let expired_ms = latest_due_ms(jobs, message).saturating_add(*ttl_ms);
        if *ttl_ms > 0 && lease.delivery.count == 1 && expired_ms < lease.consumer.opening.ms {
            found.push((Guarantee::OnTime, format!("{lease} had expired before its consumer opened")));
        }
        if message.cancels.iter().any(|cancel| cancel.is_done()) {
            found.push((Guarantee::Honest, format!("{lease} is of a message that was cancelled")));
        }
    }
    for (call, listed) in &jobs.listings {
        let at = call.confirmed;
        for id in listed.iter().filter(|id| !jobs.messages.get(id).is_some_and(|it| may_be_listed(it, *call))) {
            found.push((Guarantee::Honest, format!("message {id} is listed at {at}, but is not scheduled then")));
        }
        for (id, _) in jobs.messages.iter().filter(|(id, it)| !listed.contains(id) && must_be_listed(jobs, it, *call)) {
            found.push((Guarantee::Honest, format!("message {id} is scheduled at {at}, but is not listed")));
        }
    }
}

fn latest_due_ms(jobs: &Jobs<'_>, message: &Message<'_>) -> u64 {
    message.call.confirmed.ms.saturating_add(message.sent.delay_ms).saturating_add(jobs.tolerance.late_ms)
}

fn may_be_listed(message: &Message<'_>, listing: Call) -> bool {
    message.sent.delay_ms > 0
        && message.call.may_precede(listing.confirmed)
        && message.cancels.iter().all(|cancel| listing.invoked < cancel.confirmed)
        && message.leases.iter().all(|lease| listing.invoked < lease.seen)
}

fn must_be_listed(jobs: &Jobs<'_>, message: &Message<'_>, listing: Call) -> bool {
    message.sent.to == Place::Jobs
        && message.call.confirmed < listing.invoked
        && jobs.is_early(listing.confirmed, message.call.invoked.ms + message.sent.delay_ms)
        && !message.cancels.iter().any(|cancel| cancel.may_precede(listing.confirmed))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::{JobEvent, JobOperation};

    #[test]
    fn message_is_delivered_between_its_delay_and_its_ttl() {
        for (wait_ms, expected) in [(100, Some("before its delay")), (600, None), (1200, Some("had expired"))] {
            let mut script = Script::new(check);
            let message = script.send(Place::Jobs, |it| (it.delay_ms, it.ttl_ms) = (500, 500));
            script.wait(wait_ms).deliver(message, |_| {});
            script.expect(expected);
        }
    }

    #[test]
    fn cancelled_message_is_not_delivered() {
        let mut script = Script::new(check);
        let message = script.send(Place::Jobs, |it| it.delay_ms = 500);
        script.operate(JobOperation::Cancel(message));
        script.wait(500).deliver(message, |_| {});
        script.expect(Some("was cancelled"));
    }

    #[test]
    fn listing_has_exactly_the_scheduled_messages() {
        for (is_cancelled, is_listed) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut script = Script::new(check);
            let message = script.send(Place::Jobs, |it| it.delay_ms = 500);
            if is_cancelled {
                script.operate(JobOperation::Cancel(message));
            }
            let call = script.operate(JobOperation::ListScheduled);
            script.write(JobEvent::Listed { call, messages: Vec::from_iter(is_listed.then_some(message)) });
            script.expect((is_cancelled == is_listed).then_some("listed"));
        }
    }
}
