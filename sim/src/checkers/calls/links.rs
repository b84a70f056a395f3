//! Which consumers in the log belong to which calls, and which commands a call may produce.
//!
//! An operation belongs to the call for which its request id was made. Its arguments must then be those of the call. A
//! settlement is known by its delivery. The client library repeats an attach under new ids, so that can belong to any equal call.

use std::collections::{BTreeMap, BTreeSet};

use restante_broker::hash_token;
use restante_model::Event;
use restante_proto::job::declaration::ReleaseChange;
use restante_proto::job::search::{JobAction, JobChange};
use restante_proto::limits::{ERROR_BYTES_MAX, SHORT_ERROR_BYTES};
use restante_proto::messaging::consumer::{Attach, ConsumerLabel, ConsumerSource};
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::sharing::Delivered;
use restante_proto::queue::{LeaseStatus, Nack, Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::security::access::{AccessChange, TokenKind};
use restante_proto::{Epoch, Id, Offset, Tag, limits};

use crate::checkers::audit::{Audit, Record};
use crate::checkers::log::{Grant, Logged};
use crate::checkers::security::logins::is_hash_of;
use crate::history::{Action, CallId, DeliveryId, Failure, Received, Reply, Settle, Source};
use crate::plan::{Feature, Protocol};

/// A consumer as the cluster knows it.
#[derive(Debug, Clone, Copy)]
pub(in crate::checkers) struct LoggedLink {
    /// The inbox's registration, the id of the queue's consumer, or that of the topic's log.
    pub id: Id,
    pub epoch: Epoch,
    /// The first state that has it.
    pub state: usize,
    /// The ack floor or the cursor's position at that point.
    pub acked: Offset,
}

/// Every consumer in the log, with each call that may have opened it.
pub(in crate::checkers) fn find(audit: &Audit<'_>) -> Vec<(CallId, LoggedLink)> {
    let consumers = Vec::from_iter(audit.judged().filter(|record| record.source().is_some()));
    let mut revealed = BTreeMap::new();
    for record in &consumers {
        revealed.extend(record.deliveries().filter_map(|(_, id, _)| match id {
            DeliveryId::Lease(id, _) => Some(((id, Epoch(0)), record.id)),
            DeliveryId::Offset { log, epoch, .. } => Some((log.zip(epoch)?, record.id)),
            DeliveryId::Packet { .. } => None,
        }));
    }
    let mut links = Vec::new();
    let mut seen = BTreeSet::new();
    for (logged, attached) in audit.log.commands.iter().filter_map(|logged| Some((logged, logged.attached()?))) {
        let key @ (id, epoch) = (attached.link.consumer, attached.link.epoch);
        if seen.insert(key) {
            let openers = consumers.iter().filter(|record| revealed.get(&key).is_none_or(|id| *id == record.id));
            let link = LoggedLink { id, epoch, state: logged.state, acked: attached.acked };
            links.extend(openers.filter(|record| may_open(audit, record, logged)).map(|record| (record.id, link)));
        }
    }
    links
}

/// Whether an attach may add a consumer for `record`. One that resumes must never do so, or it would fence another.
fn may_open(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let is_open = || {
        let ended = record.ended().at;
        !record.has_failed() && (logged.at <= ended + audit.round_trip || audit.is_disturbed(record, ended, logged.at))
    };
    is_command_of(audit, record, logged)
        && match (record.source(), record.outcome) {
            (_, None | Some(Err(Failure::Unknown(_)))) => true,
            _ if record.spans(logged) => true,
            (Some(Source::Queue { .. }), _) => is_open(),
            (Some(Source::Topic { .. }), _) => is_open() && follows_move(audit, record, logged),
            _ => false,
        }
}

/// Whether an attach is that with which the client library opens a cursor again after it was moved.
fn follows_move(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let Command::Attach(Attach { source: ConsumerSource::Cursor { cursor, start: Start::Bookmark(_) }, .. }) =
        &logged.command
    else {
        return false;
    };
    // A cursor that another reader has taken and closed again also counts as moved.
    let frees = |earlier: &Logged<'_>| match earlier.operation() {
        Some(Operation::MoveCursor { name, .. }) => name == cursor,
        Some(Operation::CommitCursor { cursor: closed, close: true, .. }) => closed.name == *cursor,
        _ => false,
    };
    record.protocol() == Protocol::Library && audit.log.between(record.start.applied, logged.state).iter().any(frees)
}

/// The commands of a call that were applied before it returned, except for sends.
pub(in crate::checkers) fn commands_of<'b, 'a>(
    audit: &'b Audit<'a>,
    record: &'b Record<'a>,
) -> impl Iterator<Item = &'b Logged<'a>> + Clone {
    audit
        .log
        .between(record.start.applied, record.end.known)
        .iter()
        .filter(|logged| is_command_of(audit, record, logged))
}

/// Whether a command other than a send does what a call asks for, with all of its options.
pub(in crate::checkers) fn is_command_of(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    record.may_cause(logged)
        && has_request_id_of(audit, record, logged)
        && match (record.action, logged.operation()) {
            (Action::Operate(asked), Some(applied)) => {
                (is_same_operation(audit, record, asked, applied) && !restarts_deletion(audit, record, logged))
                    || continues_deletion(audit, record, logged)
                    || continues_redrive(audit, record, logged)
                    || continues_change(audit, record, logged)
            }
            (Action::OpenProducer(asked), Some(Operation::OpenProducer { name })) => asked == name,
            (Action::Consume(source), None) => is_attach_of(audit, record, source, logged),
            (Action::Settle { delivery, settle, .. }, _) => is_settlement_of(audit, record, *delivery, settle, logged),
            (_, Some(Operation::Access(change))) => is_credential_of(record, change),
            _ => false,
        }
}

/// Whether the request id of a command allows it to belong to `record`.
fn has_request_id_of(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let mut calls = logged.command.request_id().into_iter().flat_map(|id| audit.calls_with(id));
    match record.action {
        Action::Settle { .. } => true,
        Action::Consume(_) => {
            let mut own = calls.filter(|call| call.may_cause(logged)).peekable();
            own.peek().is_none() || own.any(|call| call.id == record.id || call.handle() == record.id)
        }
        _ => calls.any(|call| call.id == record.id),
    }
}

/// The commands before `logged` whose request ids were made for `record`.
fn earlier_steps<'b, 'a>(
    audit: &'b Audit<'a>,
    record: &'b Record<'a>,
    logged: &Logged<'_>,
) -> impl Iterator<Item = &'b Logged<'a>> {
    let earlier = audit.log.between(record.start.applied, logged.state - 1).iter();
    earlier.filter(|step| record.may_cause(step) && has_request_id_of(audit, record, step))
}

/// Whether a step of a deletion says when an earlier step of the call began.
fn continues_deletion(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let (
        Action::Operate(Operation::DeleteObjects { user, resource, key, .. }),
        Some(Operation::DeleteObjects { user: other, resource: kind, key: only, as_of }),
    ) = (record.action, logged.operation())
    else {
        return false;
    };
    let began_then = |step: &Logged<'_>| matches!(step.partial_outcome(), Some(Outcome::Removed { as_of: began, .. }) if began == as_of);
    (user, resource, key) == (other, kind, only) && earlier_steps(audit, record, logged).any(began_then)
}

/// Whether the client library restarts a deletion after a step of it. It could then chase new objects for ever.
/// The other clients restart it when they repeat the whole call.
fn restarts_deletion(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    // A late copy of the first step has that step's request id, and is answered without effect.
    let first_step = || earlier_steps(audit, record, logged).find(|step| step.partial_outcome().is_some());
    record.protocol() == Protocol::Library
        && matches!(logged.operation(), Some(Operation::DeleteObjects { .. }))
        && first_step().is_some_and(|step| step.command.request_id() != logged.command.request_id())
}

/// Whether a redrive starts where an earlier step of the call has stopped.
fn continues_redrive(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let (
        Action::Operate(Operation::Redrive { queue: source, to: target, .. }),
        Some(Operation::Redrive { queue, to, from, up_to: Some(up_to) }),
    ) = (record.action, logged.operation())
    else {
        return false;
    };
    let stops_there = |step: &Logged<'_>| matches!(step.partial_outcome(), Some(Outcome::Redriven { next, .. }) if *next == Some((*from, *up_to)));
    (queue, to) == (source, target) && earlier_steps(audit, record, logged).any(stops_there)
}

/// Whether a step of a bulk action has the jobs that an earlier step of the call has not reached.
fn continues_change(audit: &Audit<'_>, record: &Record<'_>, logged: &Logged<'_>) -> bool {
    let (Action::Operate(Operation::ChangeJobs(asked)), Some(Operation::ChangeJobs(change))) =
        (record.action, logged.operation())
    else {
        return false;
    };
    asked.jobs.ends_with(&change.jobs)
        && **change == (JobChange { jobs: change.jobs.clone(), ..(**asked).clone() })
        && earlier_steps(audit, record, logged).any(|it| it.remaining_change().as_ref() == Some(&**change))
}

/// Whether the server that has taken the call of `record` may have been at a feature level too low for `operation`.
pub(super) fn may_exceed_level(audit: &Audit<'_>, record: &Record<'_>, operation: &Operation) -> bool {
    let required = operation.clone().command(0).feature_level();
    // A server that has restarted or joined can be behind the entries that all have applied.
    let oldest = if audit.is_disturbed(record, record.start.at, record.end.at) { 0 } else { record.start.everywhere };
    audit.history.ledger.get(oldest.saturating_sub(1)).is_some_and(|it| it.state.feature_level < required)
}

fn is_same_operation(audit: &Audit<'_>, record: &Record<'_>, asked: &Operation, applied: &Operation) -> bool {
    use Operation::{AssignServer, Deregister, Redrive, Register};
    match (asked, applied) {
        _ if asked == applied => true,
        // No offset is 0.
        (Redrive { queue, to, from, up_to }, Redrive { queue: other, to: target, from: first, up_to: last }) => {
            (queue, to, from.0.max(1), up_to) == (other, target, first.0.max(1), last)
        }
        _ if record.protocol() == Protocol::Native => false,
        _ if asked.in_previous_release().as_ref() == Some(applied) => may_exceed_level(audit, record, asked),
        // The server is the one that takes the request, and the registration is looked up first.
        (Register { name, .. }, Register { name: other, .. })
        | (Deregister { name, registration: None }, Deregister { name: other, .. }) => name == other,
        (
            Register { name, server } | AssignServer { name, server, .. },
            AssignServer { name: other, server: to, .. },
        ) => {
            // A legacy request may select its server by a port that several share.
            record.is_http() && name == other && (server == to || record.protocol() == Protocol::LegacyHttp)
        }

        (Operation::NackInbox { client, registration, epoch, offset, nack }, _) => {
            let client = client.clone();
            let registration = *registration;
            let epoch = *epoch;
            let offset = *offset;
            *applied == Operation::NackInbox { client, registration, epoch, offset, nack: cut(nack, SHORT_ERROR_BYTES) }
        }
        // HTTP does not keep the order of headers.
        (Operation::PutSchedule { name, schedule }, Operation::PutSchedule { name: other, schedule: applied }) => {
            let mut sorted = applied.clone();
            sorted.headers.sort();
            record.is_http() && (name, schedule) == (other, &sorted)
        }
        (
            Operation::ChangeRelease { release, change },
            Operation::ChangeRelease { release: other, change: applied },
        ) => {
            let mut sorted = applied.clone();
            if let ReleaseChange::Schedule { schedule, .. } = &mut *sorted {
                schedule.headers.sort();
            }
            record.is_http() && (release, change) == (other, &sorted)
        }
        _ => false,
    }
}

/// A nack with as much of its text as the state keeps. A server or a client may cut off the rest.
fn cut(nack: &Nack, max_bytes: usize) -> Nack {
    let mut nack = nack.clone();
    nack.truncate_error(max_bytes);
    nack
}

fn is_credential_of(record: &Record<'_>, change: &AccessChange) -> bool {
    match (record.action, change) {
        (Action::SetPassword { user, password }, AccessChange::SetPasswordHash { user: other, hash }) => {
            (user, password.is_some()) == (other, hash.is_some())
                && password.iter().zip(hash).all(|(password, hash)| is_hash_of(password, hash))
        }
        (
            Action::CreateToken { user, description, expires_at },
            AccessChange::AddToken { hash, kind, expires_at: until },
        ) => {
            *kind == TokenKind::Api { user: user.clone(), description: description.clone() }
                && expires_at == until
                && !matches!(record.outcome, Some(Ok(Reply::Token(token))) if hash_token(token) != *hash)
        }
        _ => false,
    }
}

fn is_attach_of(audit: &Audit<'_>, record: &Record<'_>, source: &Source, logged: &Logged<'_>) -> bool {
    let attach = match (&logged.command, source) {
        (Command::Attach(attach), _) => attach,
        (
            Command::Receive { queue: name, max_messages, lease_ms: asked, label: named, .. },
            Source::Queue { queue, prefetch, lease_ms, label, .. },
        ) => {
            // The host defaults to the address of the client.
            let label = ConsumerLabel { host: label.host.clone().or_else(|| named.host.clone()), ..label.clone() };
            return record.polls_queues()
                && **name == **queue
                && max_messages <= prefetch
                && (asked, named) == (lease_ms, &label);
        }
        _ => return false,
    };
    let is_for = |name: &str, prefetch: u32| attach.name == name && attach.prefetch.max(1) == prefetch.max(1);
    match (source, &attach.source) {
        (Source::Inbox { client, prefetch }, ConsumerSource::Inbox { .. }) => is_for(client, *prefetch),
        (
            Source::Queue { queue, prefetch, lease_ms, label, is_worker, .. },
            ConsumerSource::Queue { lease_ms: asked, reports_starts, shares_process, label: named, confirms_stops },
        ) => {
            let may_adapt =
                record.protocol() == Protocol::Library && audit.plan.has(Feature::Workers) && !record.spans(logged);
            let prefetch = if *is_worker || may_adapt { &attach.prefetch } else { prefetch };
            let is_socket = record.protocol() == Protocol::WebSocket;
            let host = label.host.clone().or_else(|| named.host.clone().filter(|_| is_socket));
            !record.polls_queues()
                && is_for(queue, *prefetch)
                && (asked, named) == (lease_ms, &ConsumerLabel { host, ..label.clone() })
                && *reports_starts == (is_socket || record.protocol() == Protocol::Library)
                && (is_socket || !shares_process)
                && (record.protocol() != Protocol::Library || confirms_stops == is_worker)
        }
        (Source::Topic { topic, cursor: Some(name), start }, ConsumerSource::Cursor { cursor, start: asked }) => {
            *attach.name == **topic && name == cursor && (start == asked || follows_move(audit, record, logged))
        }
        _ => false,
    }
}

/// What a `Settle` command must say for `settle`.
pub(super) fn settlement_of(settle: &Settle) -> Option<Settlement> {
    match settle {
        Settle::Ack | Settle::AckUpTo => Some(Settlement::Ack),
        Settle::Nack(nack) => Some(Settlement::Nack(nack.clone())),
        Settle::Extend(lease_ms) => Some(Settlement::Extend { lease_ms: *lease_ms }),
        Settle::Complete(result) => Some(Settlement::Complete(result.clone())),
        Settle::Progress(progress) => Some(Settlement::Progress(progress.clone())),
        Settle::Return { .. } => Some(Settlement::Return),
        Settle::AckAndSend { .. } => settle.reply().map(|_| Settlement::Ack),
    }
}

/// A settlement within the limits to which a client or a server may cut it.
fn capped(settlement: Settlement) -> Settlement {
    match settlement {
        Settlement::Ack
        | Settlement::Complete(_)
        | Settlement::Progress(_)
        | Settlement::Return
        | Settlement::Renew => settlement,
        Settlement::Nack(nack) => Settlement::Nack(cut(&nack, ERROR_BYTES_MAX)),
        Settlement::Extend { lease_ms } => {
            Settlement::Extend { lease_ms: lease_ms.map(|it| it.min(limits::LEASE_MS_MAX)) }
        }
    }
}

/// The value of the range that has `tag`.
pub(in crate::checkers) fn at_tag<T>(ranges: &[(Tags, T)], tag: Tag) -> Option<&T> {
    ranges.iter().find(|(tags, _)| (tags.first..=tags.last).contains(&tag)).map(|(_, value)| value)
}

fn is_settlement_of(
    audit: &Audit<'_>,
    record: &Record<'_>,
    delivery: DeliveryId,
    settle: &Settle,
    logged: &Logged<'_>,
) -> bool {
    let offset = match (delivery, &logged.command) {
        (DeliveryId::Lease(id, tag), Command::Settle { consumer, settlements, .. }) if id == *consumer => {
            return settlement_of(settle)
                .is_some_and(|asked| at_tag(settlements, tag).cloned().map(capped) == Some(capped(asked)));
        }
        (DeliveryId::Offset { offset, .. }, _) => offset,
        _ => return false,
    };
    match (settle, &logged.command, logged.operation()) {
        (Settle::Ack | Settle::AckUpTo, Command::Ack { registration, epoch, up_to, ranges, .. }, _) => {
            let is_in_range = *settle == Settle::Ack && ranges.iter().any(|(from, to)| (*from..=*to).contains(&offset));
            (offset <= *up_to || is_in_range) && settles_in(audit, record, Some(*registration), *epoch)
        }
        (Settle::Ack | Settle::AckUpTo, _, Some(Operation::CommitCursor { cursor, up_to, .. })) => {
            offset <= *up_to && settles_in(audit, record, None, cursor.epoch)
        }
        (Settle::Nack(asked), _, Some(Operation::NackInbox { registration, epoch, offset: nacked, nack, .. })) => {
            (cut(asked, SHORT_ERROR_BYTES), offset) == (cut(nack, SHORT_ERROR_BYTES), *nacked)
                && settles_in(audit, record, Some(*registration), *epoch)
        }
        _ => false,
    }
}

/// Whether `record` settles an offset in this epoch of an inbox, or of a cursor, whose epoch is unique by itself.
pub(super) fn settles_in(audit: &Audit<'_>, record: &Record<'_>, inbox: Option<Id>, epoch: Epoch) -> bool {
    let Action::Settle { consumer, delivery: DeliveryId::Offset { log, epoch: named, .. }, .. } = *record.action else {
        return false;
    };
    let is_named =
        |link: &LoggedLink| inbox.is_none_or(|id| id == log.unwrap_or(link.id)) && epoch == named.unwrap_or(link.epoch);
    audit.call(consumer).links.iter().any(is_named)
}

/// Whether `record` settles the delivery that an ack-and-send names.
pub(in crate::checkers) fn settles(audit: &Audit<'_>, record: &Record<'_>, acked: &Delivered) -> bool {
    let Action::Settle { delivery, .. } = *record.action else { return false };
    match (delivery, acked) {
        (DeliveryId::Lease(id, asked), Delivered::Lease { consumer, tag }) => (id, asked) == (*consumer, *tag),
        (DeliveryId::Offset { offset: asked, .. }, Delivered::Inbox { registration, epoch, offset, .. }) => {
            asked == *offset && settles_in(audit, record, Some(*registration), *epoch)
        }
        (DeliveryId::Offset { offset: asked, .. }, Delivered::Cursor { cursor, offset }) => {
            asked == *offset && settles_in(audit, record, None, cursor.epoch)
        }
        _ => false,
    }
}

/// The highest offset or tag that `record` has received through `link`.
pub(in crate::checkers) fn highest_received<'a>(
    received: impl Iterator<Item = &'a Received>,
    link: &LoggedLink,
) -> u64 {
    let numbers = received.filter_map(|received| match *received {
        Received::Message(DeliveryId::Lease(id, tag), _) if id == link.id => Some(tag.0),
        Received::Message(DeliveryId::Offset { offset, .. }, _) => Some(offset.0),
        _ => None,
    });
    numbers.max().unwrap_or(0)
}

/// Whether the job of a lease was cancelled or stopped by the state with the number `until`.
pub(in crate::checkers) fn is_cancelled(audit: &Audit<'_>, consumer: Id, tag: Tag, until: usize) -> bool {
    let Some(grant) = audit.log.grants.get(&(consumer, tag)) else { return false };
    let is_stop = |event: &Event| matches!(*event, Event::LeaseStopped { consumer: id, tag: of, .. } if (id, of) == (consumer, tag));
    if audit.log.events_between(grant.state - 1, until).iter().any(|(_, event)| is_stop(event)) {
        return true;
    }
    audit.log.between(grant.state - 1, until).iter().any(|logged| {
        let cancels = match logged.operation() {
            Some(Operation::CancelJob { job, .. }) => *job == grant.stored.message.id,
            Some(Operation::ChangeJobs(it)) => {
                it.action == JobAction::Cancel && it.jobs.contains(&grant.stored.message.id)
            }
            _ => false,
        };
        cancels && logged.error().is_none()
    })
}

/// Whether a worker has rightly answered a settlement by itself, because sending it would end a cancelled lease too early.
pub(in crate::checkers) fn is_refused_by_worker(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    let Action::Settle { consumer, delivery: DeliveryId::Lease(id, tag), .. } = *record.action else { return false };
    matches!(record.outcome, Some(Ok(Reply::DeliveryEnded(seen))) if seen.matches(&LeaseStatus::Cancelled))
        && audit.call(consumer).is_worker()
        && is_cancelled(audit, id, tag, record.end.known)
}

/// For each state from the grant of a lease up to `until`, whether its queue promised a single start.
pub(in crate::checkers) fn starts_once(audit: &Audit<'_>, grant: &Grant<'_>, until: usize) -> Vec<bool> {
    let states = audit.states(grant.state..=until);
    states.map(|state| state.destinations.contains_key(&grant.queue) && state.starts_once(grant.queue)).collect()
}
