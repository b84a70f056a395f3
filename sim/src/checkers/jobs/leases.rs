//! Checks leases.
//!
//! * Exclusive: a lease cannot be settled or extended once the message was delivered again, and a paused queue grants
//!   none.
//! * Deduplicated: an acked message is not delivered again, and every redelivery is marked and counted.
//! * Honest: only messages that were sent are delivered, and only a delivery that a worker started and did not release
//!   costs an attempt.
//! * On time: neither a lease nor the wait for a retry ends early.
//! * Available: without faults, the library keeps a lease for as long as the worker needs it.
//!
//! An inbox has no leases, and counts an abandoned delivery only for its first message. So only the rules for acks and
//! nacks apply to it.

use restante_proto::limits::CLOSED_GRACE_MS;

use super::{Action, Found, Guarantee, Jobs, Lease, Message};
use crate::history::{JobAction, JobDelivery, Place};

pub(super) fn check(jobs: &Jobs<'_>, found: &mut Found) {
    for JobDelivery { message, place, .. } in &jobs.strays {
        found.push((Guarantee::Honest, format!("{place} delivered message {message}, which was never sent")));
    }
    for message in jobs.messages.values() {
        for (index, lease) in message.leases.iter().enumerate() {
            check_delivery(jobs, message, lease, found);
            check_attempt(lease, &message.leases[..index], found);
            check_fencing(lease, &message.leases[index + 1..], found);
        }
        for (lease, next) in message.successions() {
            check_succession(jobs, message, lease, next, found);
        }
    }
}

fn check_delivery(jobs: &Jobs<'_>, message: &Message<'_>, lease: &Lease<'_>, found: &mut Found) {
    let JobDelivery { place, count, redelivered, .. } = *lease.delivery;
    if message.call.is_rejected {
        found.push((Guarantee::Honest, format!("{lease} is of a message that was rejected")));
    }
    if place != message.sent.to && Some(place) != message.sent.to.dead_letter_queue() {
        found.push((Guarantee::Honest, format!("{lease} is of a message that was sent to {}", message.sent.to)));
    }
    if count > 1 && !redelivered {
        found.push((Guarantee::Deduplicated, format!("{lease} is not marked as a redelivery")));
    }
    let granted = message.call.invoked.max(lease.consumer.opening);
    if place == Place::Jobs && jobs.paused.possible(granted, lease.seen).all(|paused| paused) {
        found.push((Guarantee::Exclusive, format!("{lease} was granted while the queue was paused")));
    }
    let is_lost = |action: &Action| {
        action.kind == JobAction::Ack && action.call.is_rejected && action.call.invoked < lease.consumer.closing
    };
    if jobs.is_undisturbed && lease.consumer.extends && lease.actions.iter().any(is_lost) {
        found.push((Guarantee::Available, format!("{lease} lost its lease, which the library should have extended")));
    }
}

/// Compares a delivery's attempt number with what workers did with the `earlier` ones.
fn check_attempt(lease: &Lease<'_>, earlier: &[Lease<'_>], found: &mut Found) {
    if lease.delivery.place == Place::Inbox {
        return;
    }
    let (mut least, mut most) = (1, 1);
    for other in earlier.iter().filter(|other| other.shares_offset(lease)) {
        let confirmed = other.confirmed().map(|action| action.kind);
        least += u32::from(matches!(confirmed, Some(JobAction::Retry(_))));
        most += u32::from(confirmed != Some(JobAction::Release));
    }
    // The library reports a redelivery as started before it hands it over, so a worker may not have lived to see it.
    let is_unseen = |count: &u32| earlier.iter().all(|other| other.delivery.count != *count);
    most += (2..lease.delivery.count).filter(is_unseen).count() as u32;
    let attempt = lease.delivery.attempt;
    if !(least..=most).contains(&attempt) {
        let text = format!("{lease} is attempt {attempt}, but by what workers did it is attempt {least} to {most}");
        found.push((Guarantee::Honest, text));
    }
}

/// Checks that nothing succeeds on a lease after one of the `later` deliveries was seen.
fn check_fencing(lease: &Lease<'_>, later: &[Lease<'_>], found: &mut Found) {
    let Some(next) = later.iter().min_by_key(|next| next.seen) else { return };
    if let Some(action) = lease.actions.iter().find(|action| action.call.is_done() && next.seen < action.call.invoked) {
        let (kind, at) = (action.kind, action.call.invoked);
        found.push((Guarantee::Exclusive, format!("{kind:?} of {lease} at {at} succeeded after {next}")));
    }
}

fn check_succession(jobs: &Jobs<'_>, message: &Message<'_>, lease: &Lease<'_>, next: &Lease<'_>, found: &mut Found) {
    let JobDelivery { place, count, attempt, .. } = *lease.delivery;
    let confirmed = lease.confirmed();
    if confirmed.is_some_and(|action| action.kind.is_ack()) {
        return found.push((Guarantee::Deduplicated, format!("{lease} was acked, but {next} followed")));
    }
    if next.delivery.count == count && (place != Place::Inbox || confirmed.is_some() || !next.delivery.redelivered) {
        return found.push((Guarantee::Deduplicated, format!("{next} has the same count as {lease}")));
    }
    let is_same_copy = lease.shares_offset(next) || (place, next.delivery.place) == (Place::Inbox, Place::Inbox);
    match confirmed.map(|action| (action.kind, action.call.invoked)) {
        Some((JobAction::Retry(delay_ms), at)) if is_same_copy => {
            let backoff_ms = (Place::BACKOFF_MS << attempt.saturating_sub(1).min(16)).min(Place::MAX_BACKOFF_MS);
            let delay_ms = delay_ms.unwrap_or(backoff_ms);
            if jobs.is_early(next.seen, at.ms + delay_ms) {
                let text = format!("{next} came less than {delay_ms} ms after the nack of {lease} at {at}");
                found.push((Guarantee::OnTime, text));
            }
        }
        _ if place != Place::Inbox && jobs.is_early(next.seen, earliest_end_ms(message, lease)) => {
            found.push((Guarantee::OnTime, format!("{next} came before the lease of {lease} could have ended")));
        }
        _ => {}
    }
}

/// The earliest time at which a lease can end: by its worker, its deadline, or the grace period of a lost connection.
fn earliest_end_ms(message: &Message<'_>, lease: &Lease<'_>) -> u64 {
    let granted = (message.call.invoked.ms + message.sent.delay_ms).max(lease.consumer.opening.ms);
    let (mut deadline, mut lost) = (granted + lease.consumer.lease_ms, granted + CLOSED_GRACE_MS);
    let mut given_up = lease.consumer.closing.ms;
    for action in lease.actions.iter().filter(|action| !action.call.is_rejected) {
        let at = action.call.invoked.ms;
        match action.kind {
            JobAction::Extend(lease_ms) if action.call.is_done() => (deadline, lost) = (at + lease_ms, lost.max(at)),
            JobAction::Extend(lease_ms) => deadline = deadline.min(at + lease_ms),
            _ => given_up = given_up.min(at),
        }
    }
    deadline.min(lost).min(given_up)
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::JobOperation;

    fn delivered_once() -> (Script, u64, u64) {
        let mut script = Script::new(check);
        let message = script.send(Place::Jobs, |_| {});
        let lease = script.deliver(message, |_| {});
        (script, message, lease)
    }

    fn again(attempt: u32) -> impl FnOnce(&mut JobDelivery) {
        move |delivery| (delivery.count, delivery.attempt, delivery.redelivered) = (2, attempt, true)
    }

    #[test]
    fn lease_lasts_until_its_deadline() {
        for (extension, wait_ms, is_early) in [(None, 500, true), (None, 1000, false), (Some(1800), 1500, true)] {
            let (mut script, message, lease) = delivered_once();
            extension.into_iter().for_each(|lease_ms| script.settle(lease, JobAction::Extend(lease_ms)));
            script.wait(wait_ms).deliver(message, again(2));
            script.expect(is_early.then_some("could have ended"));
        }
    }

    #[test]
    fn stale_lease_cannot_be_used() {
        let (mut script, message, lease) = delivered_once();
        script.wait(1000).deliver(message, again(2));
        script.settle(lease, JobAction::Extend(10));
        script.expect(Some("succeeded after"));
    }

    #[test]
    fn acked_message_is_not_delivered_again() {
        let (mut script, message, lease) = delivered_once();
        script.settle(lease, JobAction::Ack);
        script.deliver(message, again(2));
        script.expect(Some("was acked"));
    }

    #[test]
    fn redelivery_is_marked_and_counted() {
        for (count, redelivered, expected) in [(1, true, "same count"), (2, false, "not marked")] {
            let (mut script, message, _) = delivered_once();
            script.wait(1000).deliver(message, |it| (it.count, it.redelivered) = (count, redelivered));
            script.expect(Some(expected));
        }
    }

    #[test]
    fn only_failed_deliveries_cost_an_attempt() {
        let (release, retry) = (JobAction::Release, JobAction::Retry(Some(0)));
        for (action, attempt, is_wrong) in
            [(release, 1, false), (release, 2, true), (retry, 1, true), (retry, 2, false)]
        {
            let (mut script, message, lease) = delivered_once();
            script.settle(lease, action);
            script.deliver(message, again(attempt));
            script.expect(is_wrong.then_some("by what workers did"));
        }
        let mut script = Script::new(check);
        let unstarted = script.send(Place::Jobs, |_| {});
        script.deliver(unstarted, again(2));
        script.expect(Some("by what workers did"));
    }

    #[test]
    fn retry_is_never_early() {
        for (delay_ms, wait_ms, is_early) in [(None, 0, true), (None, 100, false), (Some(500), 300, true)] {
            let (mut script, message, lease) = delivered_once();
            script.settle(lease, JobAction::Retry(delay_ms));
            script.wait(wait_ms).deliver(message, again(2));
            script.expect(is_early.then_some("after the nack"));
        }
    }

    #[test]
    fn paused_queue_grants_nothing() {
        let mut script = Script::new(check);
        script.operate(JobOperation::SetPaused(true));
        let message = script.send(Place::Jobs, |_| {});
        script.deliver(message, |_| {});
        script.expect(Some("paused"));
    }
}
