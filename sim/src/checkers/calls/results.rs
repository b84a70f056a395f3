//! P1 and P5: a call that succeeds has a command that was applied during the call, and returns the model's result.

use std::collections::BTreeMap;

use restante_model::{Event, Model, Owner, Response};
use restante_proto::request::operation::{Operation, Outcome};

use super::failures::{self, has_invalid_arguments};
use super::links::{LoggedLink, at_tag, commands_of, is_refused_by_worker, settlement_of};
use super::queries;
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::log::Logged;
use crate::checkers::messages::deliveries::Owed;
use crate::checkers::security::authorized::is_revoked;
use crate::guarantee::Guarantee;
use crate::history::{Action, Closing, DeliveryId, Received, Reply, Settle, Source, brief};
use crate::plan::Protocol;

/// Checks the outcome of a call. Those of its messages are left to [`sends`](crate::checkers::messages::sends).
pub(in crate::checkers) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let reply = match record.outcome {
        None | Some(Ok(Reply::Unconfirmed | Reply::Sent(_))) => return Ok(()),
        Some(Err(failure)) => return failures::check(audit, record, failure, record.end),
        Some(Ok(reply)) => reply,
    };
    ensure(!has_invalid_arguments(audit, record), || {
        record.violation(Guarantee::Honest, "invalid arguments were accepted")
    })?;
    let mut results = commands_of(audit, record).filter_map(Logged::result);
    let expected = results.clone().last();
    let is_right = match (record.action, reply) {
        (Action::Query { query, wait_ms }, Reply::Answer(answer, messages)) => {
            return queries::check(audit, record, (query, *wait_ms), answer, messages);
        }
        (Action::Close(handle, Closing::Graceful), _) => return check_close(audit, record, audit.call(*handle)),
        (_, Reply::Operated(outcome)) => {
            commands_of(audit, record).filter_map(|last| total(audit, record, last)).any(|it| outcome.matches(&it))
        }
        // The HTTP API treats the producers of servers as closed.
        (Action::Operate(Operation::CloseProducer { producer }), _) if record.is_http() && expected.is_none() => audit
            .states(record.start.everywhere..=record.end.known)
            .any(|state| state.producers.get(producer).is_some_and(|it| it.is_internal())),
        // Over HTTP, it is no error if the client exists.
        (Action::Operate(Operation::Register { .. }), _) if record.is_http() => expected.is_some(),
        (Action::Operate(_) | Action::OpenProducer(_) | Action::SetPassword { .. } | Action::CreateToken { .. }, _) => {
            results.any(Result::is_ok)
        }
        (Action::Consume(Source::Presence | Source::Topic { cursor: None, .. }), _) => true,
        (Action::Consume(_), _) => record.links.iter().any(|link| link.state <= record.end.known),
        (Action::Settle { settle: Settle::AckAndSend { .. }, .. }, _) => true,
        (Action::Settle { settle: Settle::Progress(_), .. }, Reply::Done) if is_superseded(audit, record) => true,
        _ if expected.is_none() && is_refused_by_worker(audit, record) => true,
        (Action::Settle { delivery: DeliveryId::Lease(_, tag), settle, .. }, _) => results.any(|result| {
            let Ok(Response::Settled(_, statuses)) = result else { return false };
            at_tag(statuses, *tag).zip(settlement_of(settle)).is_some_and(|(status, asked)| match reply {
                Reply::DeliveryEnded(seen) => seen.matches(status) && !asked.leads_to(*status),
                _ => asked.leads_to(*status),
            })
        }),
        (Action::Settle { settle: Settle::Nack(_), .. }, _) => {
            results.any(Result::is_ok) && !is_unapplied(audit, record, record.end.known)
        }
        (Action::Settle { .. }, _) => results.any(Result::is_ok) || !is_unapplied(audit, record, record.end.known),
        _ => true,
    };
    ensure(is_right, || match expected {
        Some(result) => {
            record.violation(Guarantee::Honest, "a result is not the model's").answers(brief(result), reply.to_string())
        }
        None => record.violation(Guarantee::Durable, "a call succeeded, but the log has no such command"),
    })
}

/// What a call returns that ends with the step `last`. A step that was sent twice counts once.
fn total(audit: &Audit<'_>, record: &Record<'_>, last: &Logged<'_>) -> Option<Outcome> {
    let Ok(Response::Operated(outcome)) = last.result()? else { return None };
    let earlier = commands_of(audit, record).take_while(|step| step.command.request_id() != last.command.request_id());
    let steps = earlier.filter_map(|step| Some((step.command.request_id(), step.partial_outcome()?)));
    let total = BTreeMap::from_iter(steps).into_values().fold(*outcome, |mut total, step| {
        match (&mut total, step) {
            (Outcome::Removed { messages, more: false, .. }, Outcome::Removed { messages: count, .. }) => {
                *messages += count
            }
            (Outcome::Redriven { moved, skipped, next: None }, Outcome::Redriven { moved: a, skipped: b, .. }) => {
                *moved += a;
                *skipped += b;
            }
            (Outcome::Changed { changed, skipped }, Outcome::Changed { changed: a, skipped: b }) => {
                *changed += a;
                *skipped += b;
            }
            _ => {}
        }
        total
    });
    Some(total)
}

/// Whether the client library may have replaced a report of progress by a later one before it was sent.
fn is_superseded(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    let Action::Settle { delivery: job, .. } = record.action else { return false };
    let mut later = audit.calls().filter(|it| record.start < it.start && it.start < record.end);
    record.protocol() == Protocol::Library
        && later.any(
            |it| matches!(it.action, Action::Settle { delivery, settle: Settle::Progress(_), .. } if delivery == job),
        )
}

/// Whether the ack or nack of `record` has had no effect up to the state with this number, although it could have.
fn is_unapplied(audit: &Audit<'_>, record: &Record<'_>, number: usize) -> bool {
    let Action::Settle { consumer, delivery, settle } = record.action else { return false };
    let consumer = audit.call(*consumer);
    let state = audit.state(number);
    let offset = match *delivery {
        _ if matches!(settle, Settle::Extend(_) | Settle::Progress(_) | Settle::AckAndSend { .. }) => return false,
        _ if !consumer.deliveries().any(|(_, id, _)| id == *delivery) => return false,
        DeliveryId::Lease(id, tag) => return state.consumers.get(&id).is_some_and(|it| it.leases.contains_key(&tag)),
        DeliveryId::Offset { offset, .. } => offset,
        DeliveryId::Packet { .. } => return false,
    };
    // The client library keeps its acks from overtaking a nack or an ack-and-send.
    let held = Vec::from_iter(audit.settlements_of(consumer).filter_map(|other| {
        match other.action {
            Action::Settle {
                delivery: DeliveryId::Offset { offset, .. },
                settle: Settle::Nack(_) | Settle::AckAndSend { .. },
                ..
            } => (record.protocol() == Protocol::Library && other.id != record.id && other.end > record.start)
                .then_some(*offset),
            _ => None,
        }
    }));
    let is_unapplied = |link: &LoggedLink| {
        match consumer.source() {
        Some(Source::Inbox { .. }) => state.destinations.get(&link.id).is_some_and(|inbox| {
            let mut pending = inbox.messages.range(..=offset).map(|(pending, _)| pending);
            pending.any(|pending| (*pending == offset || *settle == Settle::AckUpTo) && !held.contains(pending))
        }),
        _ => held.is_empty() && !audit.log.events_of(link.id).any(|(state, event)| {
            matches!(event, Event::Cursor { cursor: Some(it), .. } if state <= number && it.epoch == link.epoch && it.position >= offset)
        }),
    }
    };
    // The acks of the messages before a move are ignored.
    let is_moved = consumer.received().any(|(_, received)| matches!(received, Received::Moved(_)));
    !is_moved && !consumer.links.is_empty() && consumer.links.iter().all(is_unapplied)
}

/// Whether a consumer that `record` may have opened is attached in `state`.
pub(super) fn is_attached(record: &Record<'_>, link: &LoggedLink, state: &Model) -> bool {
    let destination = state.destinations.get(&link.id);
    match record.source() {
        Some(Source::Inbox { .. }) => {
            destination.is_some_and(|it| it.inbox.epoch == link.epoch && it.inbox.consumer.is_some())
        }
        Some(Source::Topic { cursor: Some(name), .. }) => destination
            .and_then(|log| log.topic.cursors.get(name))
            .is_some_and(|it| it.epoch == link.epoch && it.consumer.is_some()),
        _ => state
            .consumers
            .get(&link.id)
            .is_some_and(|it| it.attachment.is_pushed && !it.has_ended() && !it.is_disconnected),
    }
}

/// A handle that was closed is gone from the state, and its acks are applied.
fn check_close(audit: &Audit<'_>, close: &Record<'_>, handle: &Record<'_>) -> Checked {
    if handle.ended() < close.start || close.released < close.end || is_revoked(audit, handle, handle.start, close.end)
    {
        return Ok(());
    }
    let is_held = |state: usize| {
        !handle.links.is_empty() && handle.links.iter().all(|link| is_attached(handle, link, audit.state(state)))
    };
    let mut producers = commands_of(audit, handle).filter_map(Logged::opened_producer).peekable();
    let state = audit.state(close.end.known);
    let is_open = producers.peek().is_some()
        && producers.all(|id| handle.actors.iter().any(|actor| state.own_producer(&Owner::of(actor), id).is_some()));
    ensure(!is_open && !is_held(close.end.known), || {
        close.violation(Guarantee::Honest, "a handle is still open after its close")
    })?;
    let has_detached =
        audit.log.between(close.start.applied, close.end.known).iter().any(|logged| {
            logged.error().is_none() && handle.links.iter().all(|link| logged.closes(link.id, link.epoch))
        });
    let mut acks =
        audit.settlements_of(handle).filter(|it| it.end < close.start && it.outcome == Some(&Ok(Reply::Unconfirmed)));
    match acks.find(|ack| has_detached && is_unapplied(audit, ack, close.end.known)) {
        Some(ack) => {
            Err(ack.violation(Guarantee::Deduplicated, "a consumer was closed without its ack").at(close.end.at))
        }
        None => Ok(()),
    }
}

/// The periods in which an ack or nack that nothing confirms had yet to be applied.
pub(in crate::checkers) fn owed<'b, 'a>(audit: &'b Audit<'a>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let (Action::Settle { consumer, .. }, Some(Ok(Reply::Unconfirmed))) = (record.action, record.outcome) else {
        return Vec::new();
    };
    let consumer = audit.call(*consumer);
    let is_owed = |state| {
        consumer.links.iter().all(|link| is_attached(consumer, link, audit.state(state)))
            && is_unapplied(audit, record, state)
    };
    if !is_owed(audit.state_at(record.end.at + audit.round_trip)) {
        return Vec::new();
    }
    Owed::whenever(audit, record, "its settlement to be applied", record.end.at..consumer.ended().at, is_owed)
}
