//! The consumer of a queue gets each of its leases once and in order, and the client library looks after them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use restante_model::{Ending, Event, Role};
use restante_proto::queue::Settlement;
use restante_proto::request::command::{Command, MESSAGE_KEY};
use restante_proto::{Id, Tag};

use super::{Arrival, Owed, owed_to_consumer};
use crate::checkers::audit::{Audit, Checked, Record};
use crate::checkers::calls::failures::may_be_interrupted;
use crate::checkers::calls::links::{LoggedLink, at_tag, highest_received, starts_once};
use crate::checkers::log::Grant;
use crate::guarantee::Guarantee;
use crate::history::{Action, Delivery, DeliveryId, Reply, Settle, Source};
use crate::plan::Protocol;

pub(super) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let mut latest = BTreeMap::new();
    let mut all = BTreeSet::new();
    for (at, id, seen) in record.deliveries() {
        let arrival = Arrival { audit, record, at, seen };
        let DeliveryId::Lease(id, tag) = id else { continue };
        let grant = audit
            .log
            .grants
            .get(&(id, tag))
            .filter(|it| it.state <= at.known && record.links.iter().any(|link| link.id == id));
        let grant = grant
            .ok_or_else(|| arrival.violation(Guarantee::Exclusive, "a consumer got a lease that it was not granted"))?;
        let last = latest.insert(id, tag).unwrap_or_default();
        // A worker passes over the jobs that cannot start yet.
        arrival.require(
            all.insert((id, tag)) && (last < tag || record.is_worker()),
            Guarantee::Deduplicated,
            "a consumer got a lease twice or out of order",
        )?;
        // A merge can raise the priority of a leased job before its server reads it.
        let mut expected = grant.stored.delivery(grant.offset);
        if let Some(priority) = seen.metadata.pattern()["priority"].as_u64().filter(|it| *it > expected.priority.into())
        {
            let is_raised = audit.log.events.iter().any(|(state, event)| {
                matches!(event, Event::PriorityRaised { stored, .. } if (grant.state..=at.known).contains(state)
                    && stored.message.id == expected.message
                    && u64::from(stored.message.priority) == priority)
            });
            expected.priority = if is_raised { priority as u8 } else { expected.priority };
        }
        arrival.check_copy(grant.stored, expected, grant.state)?;
        let skips = (last.0 + 1..tag.0)
            .any(|skipped| is_deliverable(audit, id, Tag(skipped), at.known) && !is_settled(audit, id, Tag(skipped)));
        // The release of a lease that the client library has skipped may be lost with its consumer.
        let may_be_lost = record.protocol() == Protocol::Library
            && (record.ended().at < at.at + audit.round_trip || may_be_interrupted(audit, record, at, audit.end));
        arrival.require(
            !skips || may_be_lost || record.is_worker(),
            Guarantee::Ordered,
            "a consumer skipped a running lease",
        )?;
        if record.protocol() == Protocol::Library {
            check_start(arrival, id, tag, grant)?;
            check_expiry(arrival, id, tag, grant)?;
        }
        if record.is_worker() {
            check_running(arrival)?;
        }
    }
    Ok(())
}

/// A worker stays within its concurrency, and never runs one job or one key twice at once, even after a lease has ended.
fn check_running(arrival: Arrival<'_, '_>) -> Checked {
    let Arrival { audit, record, at, seen } = arrival;
    let Some(Source::Queue { prefetch: concurrency, .. }) = record.source() else { return Ok(()) };
    let has_finished = |job: DeliveryId| {
        audit.settlements_of(record).any(|it| match it.action {
            Action::Settle { delivery, .. } if *delivery != job => false,
            Action::Settle { settle: Settle::Extend(_) | Settle::Progress(_), .. } => {
                it.end < at && matches!(it.outcome, Some(Ok(Reply::DeliveryEnded(_))))
            }
            _ => it.start < at,
        })
    };
    let running = Vec::from_iter(record.deliveries().filter(|(since, job, _)| *since < at && !has_finished(*job)));
    arrival.require(running.len() < *concurrency as usize, Guarantee::Bounded, "a worker exceeds its concurrency")?;
    let key = |job: &Delivery| job.headers.iter().flatten().find(|(name, _)| name == MESSAGE_KEY).cloned();
    let conflicts = running.iter().any(|(.., other)| {
        other.metadata.pattern()["message"] == seen.metadata.pattern()["message"]
            || (key(seen).is_some() && key(other) == key(seen))
    });
    arrival.require(!conflicts, Guarantee::Exclusive, "a worker runs one job or one key twice at once")
}

/// Whether a lease is running in a state, on a message that no server may withhold for its TTL.
fn is_deliverable(audit: &Audit<'_>, id: Id, tag: Tag, state: usize) -> bool {
    audit.state(state).consumers.get(&id).is_some_and(|it| it.leases.get(&tag).is_some_and(|it| !it.is_cancelled))
        && audit.log.grants[&(id, tag)].stored.expires().is_none()
}

/// What the commands after the state `since` ask for a lease.
fn settlements<'b>(audit: &'b Audit<'_>, id: Id, tag: Tag, since: usize) -> impl Iterator<Item = &'b Settlement> {
    audit.log.between(since, audit.end.known).iter().filter_map(move |logged| match &logged.command {
        Command::Settle { consumer, settlements, .. } if *consumer == id => at_tag(settlements, tag),
        _ => None,
    })
}

fn is_settled(audit: &Audit<'_>, id: Id, tag: Tag) -> bool {
    settlements(audit, id, tag, 0)
        .any(|it| !matches!(it, Settlement::Extend { .. } | Settlement::Progress(_) | Settlement::Renew))
}

/// The cluster learns of a start within a round trip, and of that of a redelivered message or a single attempt in advance.
fn check_start(arrival: Arrival<'_, '_>, id: Id, tag: Tag, grant: &Grant<'_>) -> Checked {
    let Arrival { audit, record, at, .. } = arrival;
    let is_in_advance = grant.stored.history.deliveries > 0 || !starts_once(audit, grant, at.known).contains(&false);
    let due = if is_in_advance { at } else { audit.moment(at.at + audit.round_trip) };
    let is_reported = audit.state(due.known).consumers.get(&id).is_none_or(|it| tag <= it.started);
    let is_end = |event: &Event| matches!(event, Event::ConsumerEnded { consumer, .. } if *consumer == id);
    let is_deleted = || audit.log.deletions_between(grant.state, due.known).any(is_end);
    let is_excused = || {
        !is_in_advance && (record.ended().at <= due.at || is_deleted() || may_be_interrupted(audit, record, at, due))
    };
    arrival.require(is_reported || is_excused(), Guarantee::Honest, "the start of a job was not reported")
}

/// The application gets no lease that has long expired, and an automatic extension is at least attempted.
fn check_expiry(arrival: Arrival<'_, '_>, id: Id, tag: Tag, grant: &Grant<'_>) -> Checked {
    let Arrival { audit, record, at, .. } = arrival;
    let mut renewed = grant.state;
    let mut resumed = None;
    let mut expired = None;
    let mut is_stopped = false;
    for (state, event) in audit.log.events_of(grant.queue) {
        match *event {
            Event::Attached { link, .. } if link.consumer == id => resumed = Some(state),
            Event::LeaseExtended { consumer, tag: of, .. } if (consumer, of) == (id, tag) => renewed = state,
            Event::LeaseStopped { consumer, tag: of, .. } if (consumer, of) == (id, tag) => is_stopped = true,
            Event::LeaseEnded { consumer, tag: of, cause: Ending::Expired, .. } if (consumer, of) == (id, tag) => {
                expired = Some(state)
            }
            _ => {}
        }
    }
    let Some(expired) = expired else { return Ok(()) };
    let from = audit.time_of(renewed);
    let until = audit.time_of(expired);
    let is_interrupted =
        may_be_interrupted(audit, record, audit.moment(from), audit.moment(until.max(at.at) + audit.round_trip));
    let is_timely = is_interrupted || at.at <= until + audit.round_trip;
    arrival.require(is_timely, Guarantee::Exclusive, "a job was started after its lease had expired")?;
    let is_own = |it: &Record<'_>| {
        it.start.at <= until
            && matches!(it.action, Action::Settle { delivery, .. } if *delivery == DeliveryId::Lease(id, tag))
    };
    // An extension is sent after a third of the lease, unless the client has heard of the expiry by then.
    let transit = 4 * (Duration::from(*audit.plan.latency.end()) + Duration::from(audit.plan.tick));
    let is_kept = matches!(record.source(), Some(Source::Queue { auto_extend: true, .. }))
        // A stopped lease cannot be extended.
        && !is_stopped
        && at.at.max(from + transit) + (until - from) / 2 < until
        && until + audit.round_trip < record.ended().at
        && !audit.calls().any(is_own);
    let is_attempted = || match resumed.filter(|state| (renewed + 1..expired).contains(state)) {
        _ if !is_interrupted => settlements(audit, id, tag, expired - 1).next().is_some(),
        resumed => resumed.is_none_or(|state| extends_after(audit, id, state)),
    };
    arrival
        .require(!is_kept || is_attempted(), Guarantee::Available, "a lease was not extended automatically")
        .map_err(|it| it.at(until))
}

/// Whether a consumer that resumed in this state extends its leases with its next settlements, if it has any.
fn extends_after(audit: &Audit<'_>, id: Id, state: usize) -> bool {
    let mut later = audit.log.between(state, audit.end.known).iter().filter_map(|logged| match &logged.command {
        // A renewal comes from the server.
        Command::Settle { settlements, .. } if matches!(settlements[..], [(_, Settlement::Renew)]) => None,
        Command::Settle { consumer, settlements, .. } if *consumer == id => Some((logged.at, settlements)),
        _ => None,
    });
    let Some((first, _)) = later.clone().next() else { return true };
    later.any(|(at, all)| {
        at <= first + audit.round_trip && all.iter().any(|it| matches!(it.1, Settlement::Extend { .. }))
    })
}

pub(super) fn owed<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let Some(Source::Queue { queue, .. }) = record.source() else { return Vec::new() };
    owed_to_consumer(audit, record, "a message of a queue, or the end of its consumer", |index, number| {
        let state = audit.state(number);
        let Some(queue) = record.actor(state).and_then(|actor| state.find(actor.namespace, Role::Queue, queue)) else {
            return true;
        };
        if record.polls_queues() {
            return !state.leasable(queue).is_empty();
        }
        let has_news = |link: &LoggedLink| {
            let last = highest_received(record.receptions[..index].iter().filter_map(|it| it.received), link);
            state.consumers.get(&link.id).filter(|it| !it.has_ended() && !it.is_disconnected).is_none_or(|consumer| {
                // The client library releases a lease that is too short to reach the application, and gets the next.
                let is_waiting = |tag: &Tag| tag.0 > last && is_deliverable(audit, link.id, *tag, number);
                Duration::from_millis(state.lease_ms(link.id)) > audit.round_trip
                    && consumer.leases.keys().any(is_waiting)
            })
        };
        record.links.iter().all(has_news)
    })
}
