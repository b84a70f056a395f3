//! Checks dead-lettering, and that every message is accounted for.
//!
//! * Honest: a message is dead-lettered exactly at the limit on attempts or on request, and carries its origin, its
//!   attempts and its last error. The counters agree with each other and with what clients did.
//! * Deduplicated: it returns only by a redrive.
//! * Durable: an accepted message is acked in the end, in its queue or the dead-letter queue, unless it has a TTL or
//!   was cancelled. A move is atomic, so both queues count it at the same instant.

use restante_proto::query::Counters;

use super::{Call, Found, Guarantee, Jobs, Lease, Message, QueueCount};
use crate::history::{JobAction, JobDelivery, JobOperation, Place};

pub(super) fn check(jobs: &Jobs<'_>, found: &mut Found) {
    for (id, message) in &jobs.messages {
        message.leases.iter().for_each(|lease| check_delivery(jobs, message, lease, found));
        message.successions().for_each(|(lease, next)| check_succession(jobs, lease, next, found));
        let may_vanish = message.sent.ttl_ms > 0
            || message.sent.to == Place::Requester
            || message.cancels.iter().any(|cancel| !cancel.is_rejected);
        let is_stored = message.call.is_done() || !message.leases.is_empty();
        if jobs.is_complete && is_stored && !may_vanish && message.leases.iter().all(|lease| lease.ack().is_none()) {
            let text = format!("message {id} was stored in {} and is gone, but was never acked", message.sent.to);
            found.push((Guarantee::Durable, text));
        }
    }
    jobs.counts.iter().for_each(|(call, queues)| check_counters(jobs, *call, queues, found));
}

fn check_delivery(jobs: &Jobs<'_>, message: &Message<'_>, lease: &Lease<'_>, found: &mut Found) {
    let (home, delivery) = (message.sent.to, lease.delivery);
    let (lowest, highest) = jobs.attempt_limits(home, message.call.invoked, lease.seen);
    let is_requested = || {
        let mut settlements = message.leases.iter().filter_map(Lease::settlement);
        settlements.any(|action| action.kind == JobAction::DeadLetter && action.call.may_precede(lease.seen))
    };
    let problem = match &delivery.dead_letter {
        None if delivery.place != home => "has no dead-letter record".to_owned(),
        None if delivery.attempt > highest => format!("is attempt {}, but the limit is {highest}", delivery.attempt),
        Some(_) if delivery.place == home => "has a dead-letter record outside the dead-letter queue".to_owned(),
        Some((origin, ..)) if origin != home.name() => format!("names {origin} as its origin instead of {home}"),
        Some((_, attempts, _)) if *attempts > highest || *attempts < lowest && !is_requested() => {
            format!("was dead-lettered after {attempts} attempts, but the limit was {lowest} to {highest}")
        }
        _ => return,
    };
    found.push((Guarantee::Honest, format!("{lease} {problem}")));
}

fn check_succession(jobs: &Jobs<'_>, lease: &Lease<'_>, next: &Lease<'_>, found: &mut Found) {
    let JobDelivery { place, count, attempt, .. } = *lease.delivery;
    let has_stayed = lease.shares_offset(next) || (place, next.delivery.place) == (Place::Inbox, Place::Inbox);
    let is_redriven =
        |(operation, call): &(_, Call)| *operation == JobOperation::Redrive && call.may_precede(next.seen);
    let is_dead_lettered = place.dead_letter_queue() == Some(next.delivery.place);
    let may_return = matches!(place, Place::Jobs | Place::DeadJobs) && jobs.operations.iter().any(is_redriven);
    if !has_stayed && !is_dead_lettered && !may_return {
        return found
            .push((Guarantee::Deduplicated, format!("{next} is another copy than {lease}, without a redrive")));
    }
    // The rest needs to know how the lease ended, and that no other delivery came in between.
    let Some(nack) = lease.confirmed().filter(|_| next.delivery.count == count + 1) else { return };
    let (lowest, highest) = jobs.attempt_limits(place, nack.call.invoked, nack.call.confirmed);
    let (may_stay, may_leave) = match nack.kind {
        JobAction::Retry(_) => (attempt < highest, attempt >= lowest),
        JobAction::DeadLetter => (false, true),
        // A redrive can take a message out of the dead-letter queue at any time.
        _ => (true, false),
    };
    if place.dead_letter_queue().is_some() && !if has_stayed { may_stay } else { may_leave } {
        let (kind, effect) = (nack.kind, if has_stayed { "stayed in" } else { "left" });
        let text = format!("{lease} {effect} its place after {kind:?} of attempt {attempt} of {lowest} to {highest}");
        return found.push((Guarantee::Honest, text));
    }
    let error = Some(JobAction::error(lease.delivery.lease));
    if let Some((_, attempts, recorded)) = next.delivery.dead_letter.as_ref().filter(|_| is_dead_lettered)
        && (*attempts, recorded) != (attempt, &error)
    {
        let text = format!("{next} records {attempts} attempts and {recorded:?} instead of {attempt} and {error:?}");
        found.push((Guarantee::Honest, text));
    }
}

fn check_counters(jobs: &Jobs<'_>, count: Call, queues: &[QueueCount], found: &mut Found) {
    let of = |place| queues.iter().find(|queue| queue.0 == place).map_or(Counters::default(), |queue| queue.1);
    let (at, moved, arrived) = (count.confirmed, of(Place::Jobs).dead_lettered, of(Place::DeadJobs).received);
    if moved != arrived {
        let text = format!("at {at}, {moved} messages were dead-lettered, but the dead-letter queue got {arrived}");
        found.push((Guarantee::Durable, text));
    }
    for (place, counters, held) in queues {
        let mut expect = |name: &str, value: u64, least: usize, most: usize| {
            if !(least as u64..=most as u64).contains(&value) {
                let text = format!("at {at}, {place} counts {value} messages as {name} instead of {least} to {most}");
                found.push((Guarantee::Honest, text));
            }
        };
        let accounted = (counters.ended() + held) as usize;
        expect("received", counters.received, accounted, accounted);
        expect("dropped, purged or skipped", counters.dropped + counters.purged + counters.skipped, 0, 0);

        let acks = || {
            let leases = jobs.messages.values().flat_map(|message| &message.leases);
            leases.filter(|lease| lease.delivery.place == *place).filter_map(Lease::ack)
        };
        let least = acks().filter(|ack| ack.confirmed < count.invoked).count();
        expect("acked", counters.acked, least, acks().filter(|ack| ack.may_precede(at)).count());

        let sent = || jobs.messages.values().filter(|it| it.sent.to == *place && it.call.may_precede(at));
        expect("expired", counters.expired, 0, sent().filter(|message| message.sent.ttl_ms > 0).count());
        if !matches!(place, Place::DeadJobs | Place::DeadInbox) {
            let redriven = if *place == Place::Jobs { of(Place::DeadJobs).redriven as usize } else { 0 };
            let least = sent().filter(|it| it.call.confirmed < count.invoked && it.sent.delay_ms == 0).count();
            expect("received", counters.received, least + redriven, sent().count() + redriven);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::JobEvent;

    /// A job whose attempt `attempt` ends by `action`, and that is then delivered and acked as `next` describes.
    fn fails(attempt: u32, action: JobAction, next: impl FnOnce(&mut JobDelivery, String)) -> Script {
        let mut script = Script::new(check);
        let message = script.send(Place::Jobs, |_| {});
        let lease = script.deliver(message, |it| (it.count, it.attempt) = (attempt, attempt));
        script.settle(lease, action);
        let last = script.deliver(message, |it| {
            it.count = attempt + 1;
            next(it, JobAction::error(lease));
        });
        script.settle(last, JobAction::Ack);
        script
    }

    fn dead(attempts: u32) -> impl FnOnce(&mut JobDelivery, String) {
        move |it, error| {
            (it.place, it.dead_letter) = (Place::DeadJobs, Some((Place::Jobs.name().into(), attempts, Some(error))));
        }
    }

    #[test]
    fn message_is_dead_lettered_exactly_at_the_limit_or_on_request() {
        let retry = JobAction::Retry(None);
        fails(3, retry, dead(3)).expect(None);
        fails(1, JobAction::DeadLetter, dead(1)).expect(None);
        fails(2, retry, |it, _| it.attempt = 3).expect(None);
        fails(2, retry, dead(2)).expect(Some("after 2 attempts"));
        fails(3, retry, |it, _| it.attempt = 4).expect(Some("the limit is 3"));
        fails(3, JobAction::Release, dead(3)).expect(Some("left its place"));
        fails(1, JobAction::DeadLetter, |_, _| {}).expect(Some("stayed in its place"));
    }

    #[test]
    fn dead_letter_records_why() {
        fails(1, JobAction::DeadLetter, dead(2)).expect(Some("records 2 attempts"));
        fails(1, JobAction::DeadLetter, |it, _| dead(1)(it, "other".into())).expect(Some("other"));
        fails(1, JobAction::DeadLetter, |it, _| it.place = Place::DeadJobs).expect(Some("no dead-letter record"));
    }

    #[test]
    fn message_returns_only_by_a_redrive() {
        fails(1, JobAction::DeadLetter, |it, _| it.offset += 1).expect(Some("without a redrive"));
    }

    #[test]
    fn accepted_message_is_not_lost() {
        for (ttl_ms, expected) in [(0, Some("never acked")), (10, None)] {
            let mut script = Script::new(check);
            script.send(Place::Jobs, |it| it.ttl_ms = ttl_ms);
            script.expect(expected);
        }
    }

    #[test]
    fn counters_add_up() {
        let correct = Counters { received: 1, acked: 1, ..Counters::default() };
        for (counters, held, expected) in [
            (correct, 0, None),
            (correct, 1, Some("as received")),
            (Counters { acked: 0, ..correct }, 1, Some("as acked")),
            (Counters { acked: 0, dead_lettered: 1, ..correct }, 0, Some("the dead-letter queue got 0")),
        ] {
            let mut script = fails(1, JobAction::Release, |_, _| {});
            let call = script.operate(JobOperation::Count);
            script.write(JobEvent::Counted { call, queues: vec![(Place::Jobs, counters, held)] });
            script.expect(expected);
        }
    }
}
