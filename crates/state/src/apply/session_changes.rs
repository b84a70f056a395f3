//! Applies the changes that a connection makes to its session.

use std::collections::BTreeSet;
use std::io;

use restante_proto::limits::{
    FANOUT_ENTRY_MAX, OBJECT_COST_BYTES, RESERVED_SUBSCRIPTIONS, SESSION_COPIES_MAX, SESSION_PARTIAL_FILTERS_MAX,
    SESSION_SHARED_MAX, SESSION_SUBSCRIPTIONS_MAX, SHALLOW_FILTER_LEVELS, SUBSCRIPTIONS_MAX,
};
use restante_proto::messaging::session::{
    Copied, Copies, Replay, SessionChange, SessionSubscription, Source, Superseded, plain_filters,
};
use restante_proto::messaging::sharing::WhenFull;
use restante_proto::queue::{LeaseStatus, QueueSetting, RetrySetting};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ConsumerId, ErrorCode, Name, NamespaceId, Offset, ProducerId, Tag};

use super::{attach, deletion, wills};
use crate::catalog::messaging::topics::{Feed, Subscribed};
use crate::catalog::mqtt::sessions::{SessionLink, StoredSession};
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Response;
use crate::entry::work::WorkBudget;
use crate::index::log::{CopyKind, Span};
use crate::index::store::inconsistent;
use crate::logs::Logs;
use crate::logs::append::Arrival;
use crate::logs::last_values::ReplayFilter;
use crate::logs::leases::Ending;

/// A scan of a session that takes fewer units than this is never put off.
const SHORT_SCAN_UNITS: u64 = WorkBudget::STEP / 32;
/// The most that it may take to count a session's partly readable filters, which cannot be divided into steps.
const PARTIAL_CHECK_UNITS_MAX: u64 = 8 * WorkBudget::STEP;

pub(super) fn update_session(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    producer: ProducerId,
    change: SessionChange,
    emit: EffectSink<'_>,
) -> Result<Response, RequestError> {
    let own = logs
        .catalog
        .producers
        .own_key(producer, context.principal())
        .filter(|key| logs.catalog.is_session_producer(*key));
    let key = logs.catalog.producers.get(own.ok_or(ErrorCode::AttachedElsewhere)?).owner;
    let mut session = logs.catalog.take_session(key).ok_or(ErrorCode::AttachedElsewhere)?;
    session.forget_up_to(logs.catalog.destinations.get(key).inbox.ack_floor());
    logs.catalog.put_session(key, session);
    // A check of a limit must not measure the session while it is out of its table.
    logs.catalog.measure();
    let mut session = logs.catalog.take_session(key).ok_or(ErrorCode::AttachedElsewhere)?;
    let closing = match (&change, session.link) {
        (SessionChange::Close { delivered, failed_at, .. }, SessionLink::Connected(epoch)) => {
            Some((epoch, *delivered, *failed_at))
        }
        _ => None,
    };
    let copied = change_session(logs, context, key, &mut session, change, emit);
    logs.catalog.put_session(key, session);
    if let Some((epoch, delivered, failed_at)) = closing {
        if failed_at.is_some() {
            logs.catalog.blame_server(key, failed_at);
        }
        attach::detach(logs, context, logs.catalog.destinations.get(key).id, epoch, Some(delivered.0), emit)?;
    }
    copied.map(|copied| Response::SessionUpdated(Box::new(copied)))
}

fn change_session(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    session: &mut StoredSession,
    change: SessionChange,
    emit: EffectSink<'_>,
) -> Result<Copied, RequestError> {
    let end = logs.catalog.destinations.get(key).inbox.end();
    let reader = (key, &context.acting.actor);
    let floor = logs.catalog.destinations.get(key).inbox.ack_floor();
    let before = match &change {
        SessionChange::Subscribe { source, .. } | SessionChange::Unsubscribe(source) => Some(Superseded {
            last: Offset(end),
            source: source.clone(),
            subscription: session.subscriptions.get(source).copied(),
        }),
        _ => None,
    };
    // Leaving a group can delete its queue. The receipts that this puts into the inbox are not copies.
    let may_copy = !matches!(change, SessionChange::Unsubscribe(_));
    let (source, next) = match change {
        SessionChange::Subscribe { source, subscription, replay } => {
            let is_new = !session.subscriptions.contains_key(&source);
            let replays = replay == Replay::Always || (replay == Replay::IfNew && is_new);
            check_copying(logs, key, session)?;
            subscribe_session(logs, context, key, session, &source, subscription)?;
            let next = match &source {
                Source::Topics(filter) if replays => {
                    let replay = ReplayFilter { filter, includes_parent: subscription.includes_parent, before: None };
                    let next = logs.replay_last_values(reader, replay, None)?;
                    record_replay(logs, session, filter, next.clone());
                    next
                }
                _ => None,
            };
            (source, next)
        }
        SessionChange::ContinueReplay { filter, includes_parent, from } => {
            check_copying(logs, key, session)?;
            let source = Source::Topics(filter.clone());
            let next = match session.subscriptions.contains_key(&source) {
                true => logs.replay_last_values(
                    reader,
                    ReplayFilter { filter: &filter, includes_parent, before: None },
                    Some(&from),
                )?,
                false => None,
            };
            // A subscription that has restarted the replay since this step was proposed keeps its earlier position.
            if session.replays.get(&filter).is_none_or(|position| from <= *position) {
                record_replay(logs, session, &filter, next.clone());
            }
            (source, next)
        }
        SessionChange::Claim { source, consumer, tag } => {
            check_copying(logs, key, session)?;
            claim(logs, context, key, consumer, tag, emit)?;
            (source, None)
        }
        SessionChange::Unsubscribe(source) => {
            deletion::unsubscribe_session(logs, key, session, &source, emit)?;
            (source, None)
        }
        SessionChange::Progress { released, delivered, completed } => {
            record_progress(logs, key, session, (&released, &delivered, &completed), emit)?;
            return Ok(Copied::default());
        }
        SessionChange::Close { expiry_ms, publishes_will, .. } => {
            if session.expiry_ms != Some(0) {
                session.expiry_ms = expiry_ms;
            }
            if !publishes_will {
                wills::discard_will(logs, session)?;
            }
            return Ok(Copied::default());
        }
    };
    let first = Offset(end + 1);
    let last = Offset(logs.catalog.destinations.get(key).inbox.end());
    let copies = (may_copy && first <= last).then_some(Copies { first, last, source });
    session.copies.extend(copies.clone());
    let superseded =
        before.filter(|it| it.last > floor && it.subscription.as_ref() != session.subscriptions.get(&it.source));
    session.superseded.extend(superseded.clone());
    session.superseded_bytes += superseded.as_ref().map_or(0, Superseded::stored_bytes);
    Ok(Copied { copies, superseded, next })
}

/// Stores where a replay continues, for the session's next connection.
fn record_replay(logs: &Logs<'_>, session: &mut StoredSession, filter: &Name, next: Option<Name>) {
    match next.filter(|_| logs.catalog.rules().replays_without_charge()) {
        Some(next) => session.replays.insert(filter.clone(), next),
        None => session.replays.remove(filter),
    };
}

/// Spends the budget for examining `items` of a session, each for `units`.
fn admit_scan(logs: &mut Logs<'_>, namespace: NamespaceId, items: usize, units: u64) -> Result<(), ErrorCode> {
    let turn = (Task::Subscribe, namespace);
    let total = items as u64 * units;
    if !logs.budget.is_shared() {
        logs.work.lookups += items;
    } else if total < SHORT_SCAN_UNITS || logs.budget.allows(turn) {
        logs.budget.spend_units(turn, total);
    } else {
        return Err(ErrorCode::Busy);
    }
    Ok(())
}

/// Checks that the entry and the session can take more copies, and forgets the copies that have left the inbox.
fn check_copying(logs: &mut Logs<'_>, key: u32, session: &mut StoredSession) -> Result<(), RequestError> {
    if logs.work.lookups >= FANOUT_ENTRY_MAX {
        return Err(ErrorCode::Busy.into());
    }
    // One unacked message holds the floor back, so the later copies must be looked up.
    if session.copies.len() >= SESSION_COPIES_MAX {
        admit_scan(logs, logs.catalog.destinations.get(key).namespace, session.copies.len(), 1)?;
        let log = &logs.catalog.destinations.get(key).inbox.log;
        for copies in std::mem::take(&mut session.copies) {
            let pending = log.first(&logs.index.spans, copies.first.0, copies.last.0)?;
            session.copies.extend(pending.map(|_| copies));
        }
    }
    if session.copies.len().max(session.superseded.len()) >= SESSION_COPIES_MAX {
        return Err(ErrorCode::TooManySubscriptions { limit: SESSION_COPIES_MAX as u64 }.into());
    }
    Ok(())
}

fn subscribe_session(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    session: &mut StoredSession,
    source: &Source,
    subscription: SessionSubscription,
) -> Result<(), RequestError> {
    let namespace = context.namespace();
    let previous = session.subscriptions.get(source).copied();
    if previous.is_none() && session.subscriptions.len() >= SESSION_SUBSCRIPTIONS_MAX {
        return Err(ErrorCode::TooManySubscriptions { limit: SESSION_SUBSCRIPTIONS_MAX as u64 }.into());
    }
    if previous.is_none() && !matches!(source, Source::Topics(_)) && session.shared_count() >= SESSION_SHARED_MAX {
        return Err(ErrorCode::TooManySubscriptions { limit: SESSION_SHARED_MAX as u64 }.into());
    }
    if previous.is_none() {
        check_partial_filters(logs, context, key, session, source)?;
    }
    let inbox = &logs.catalog.destinations.get(key).inbox;
    let supersedes = previous != Some(subscription) && inbox.end() > inbox.ack_floor().0;
    if (previous.is_none() && session.subscriptions.len() >= RESERVED_SUBSCRIPTIONS)
        || (supersedes && session.superseded.len() >= RESERVED_SUBSCRIPTIONS)
    {
        logs.catalog.check_storage(context.acting, OBJECT_COST_BYTES)?;
    }
    let subscriber = match (source.queue().map_err(|bad| ErrorCode::Malformed(bad.to_string()))?, source) {
        (None, _) => key,
        (Some(queue), Source::Group { .. }) => ensure_group_queue(logs, context, queue)?,
        (Some(queue), _) => logs.catalog.queue_key(namespace, &queue)?,
    };
    // Nothing below can fail if both plain filters fit.
    let config = logs.catalog.destinations.get(subscriber).config.as_ref();
    if subscriber != key && config.is_some_and(|config| config.len() + 2 > SUBSCRIPTIONS_MAX) {
        return Err(ErrorCode::TooManySubscriptions { limit: SUBSCRIPTIONS_MAX as u64 }.into());
    }
    if previous.is_none() {
        logs.catalog.sessions.join(namespace, source, logs.catalog.destinations.get(key).log_id());
    }
    session.subscriptions.insert(source.clone(), subscription);
    let had_parent = previous.is_some_and(|previous| previous.includes_parent) && subscriber == key;
    let Some(filter) = source.filter() else { return Ok(()) };
    let by = if subscriber == key { context.principal() } else { logs.catalog.namespace_account(namespace) };
    for filter in plain_filters(filter, subscription.includes_parent || had_parent) {
        let settings = match subscriber == key {
            true => session.settings_of(filter),
            false => Some(group_settings(logs, subscriber, filter, subscription)),
        };
        match settings {
            Some((when_full, feed)) => {
                logs.catalog.add_filter(subscriber, filter, Subscribed::new(when_full, by, feed))
            }
            None => logs.catalog.remove_filter(subscriber, filter),
        }
    }
    Ok(())
}

/// The settings of a group's subscription to the plain `filter` once `member` has joined. A member never weakens them, because
/// the others may receive at a higher QoS.
fn group_settings(logs: &Logs<'_>, queue: u32, filter: &str, member: SessionSubscription) -> (WhenFull, Feed) {
    let current = logs.catalog.destinations.get(queue).config.as_ref().and_then(|config| config.filters.get(filter));
    let own = (member.when_full, Feed::of(&member));
    current.filter(|it| it.feed != Feed::Always).map_or(own, |it| (it.when_full.min(own.0), it.feed.min(own.1)))
}

/// Checks that a session can have a new `source`, if that is a filter which its user may read only in part.
fn check_partial_filters(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    session: &StoredSession,
    source: &Source,
) -> Result<(), ErrorCode> {
    let name = logs.catalog.destinations.get(key).name.as_str();
    let grants = logs.catalog.access.grants_of_actor(&context.acting.actor).in_session(Some(name));
    let is_shallow = |it: &str| !it.split('.').skip(SHALLOW_FILTER_LEVELS).any(|level| matches!(level, "*" | ">"));
    let is_exempt =
        |it: &str| (grants.silences_denials() && is_shallow(it)) || grants.allows(Action::Subscribe, Kind::Topic, it);
    let is_partial = |source: &&Source| matches!(source, Source::Topics(it) if !is_exempt(it));
    if is_partial(&source) {
        let check_units = logs.catalog.access.permission_count(&context.acting.actor).max(1);
        let limit = PARTIAL_CHECK_UNITS_MAX / check_units;
        if logs.budget.is_shared() && session.subscriptions.len() as u64 > limit {
            return Err(ErrorCode::TooManySubscriptions { limit });
        }
        admit_scan(logs, context.namespace(), session.subscriptions.len(), check_units)?;
        if session.subscriptions.keys().filter(is_partial).count() >= SESSION_PARTIAL_FILTERS_MAX {
            return Err(ErrorCode::TooManySubscriptions { limit: SESSION_PARTIAL_FILTERS_MAX as u64 });
        }
    }
    Ok(())
}

/// The key of a group's queue, which is created if it is missing.
fn ensure_group_queue(logs: &mut Logs<'_>, context: CommandContext<'_>, queue: Name) -> Result<u32, RequestError> {
    if logs.catalog.destinations.queue_key(context.namespace(), &queue).is_none() {
        // A member never resumes its leases, and a lost connection is no fault of the message.
        let settings = vec![QueueSetting::GraceMs(0), QueueSetting::Retry(RetrySetting::MaxAttempts(None))];
        logs.catalog.create_queue(context, queue.clone(), settings)?;
        logs.catalog.queue_mut(logs.catalog.queue_key(context.namespace(), &queue)?)?.ends_with_group = true;
    }
    Ok(logs.catalog.queue_key(context.namespace(), &queue)?)
}

fn record_progress(
    logs: &mut Logs<'_>,
    key: u32,
    session: &mut StoredSession,
    (released, delivered, completed): (&[u16], &[(Offset, u16)], &[u16]),
    emit: EffectSink<'_>,
) -> io::Result<()> {
    for packet_id in released {
        session.received.remove(packet_id);
    }
    // Removing the ids that are about to be added keeps each in the list once, which bounds it.
    let removed: BTreeSet<u16> = completed.iter().copied().chain(delivered.iter().map(|(_, id)| *id)).collect();
    session.releasing.retain(|packet_id| !removed.contains(packet_id));
    let mut added = BTreeSet::new();
    session.releasing.extend(delivered.iter().map(|(_, id)| *id).filter(|id| added.insert(*id)));
    let ranges: Vec<_> = delivered.iter().map(|(offset, _)| (*offset, *offset)).collect();
    if ranges.is_empty() { Ok(()) } else { logs.apply_ack(key, Offset(0), &ranges, emit) }
}

/// Acks a lease and appends its message to the inbox at `key`.
fn claim(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    consumer: ConsumerId,
    Tag(tag): Tag,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    if logs.catalog.lease_status(context.principal(), consumer, Tag(tag)) != LeaseStatus::Leased {
        return Ok(());
    }
    let missing = || inconsistent("a running lease has no message");
    let mut taken = logs.catalog.consumers.take(logs.catalog.id_base.strip(consumer)).ok_or_else(missing)?;
    let (tags, lease) = taken.consumer.leases_in(tag..tag + 1).next().ok_or_else(missing)?;
    let queue = logs.catalog.owner_of(taken.consumer.queue).ok_or_else(missing)?;
    let leased = logs.message_at(queue, lease.offsets(&tags).start)?;
    let expires_at = logs.index.run_of(&leased)?.expiry_of(leased.span);
    let span = Span { copy: if expires_at.is_some() { CopyKind::Claimed } else { CopyKind::Moved }, ..leased.span };
    let bytes = logs.index.bytes_of(&leased)?;
    logs.index.add_copy(&leased, span.copy)?;
    logs.count_received(key, 1);
    let Offset(offset) = logs.append(key, Arrival { span, bytes, priority: 0, labels: &[] })?;
    if let Some(history) = logs.catalog.destinations.get(queue).history(logs.index, leased.first)?
        && history.missed > 0
    {
        logs.add_missed(key, offset, history.missed)?;
    }
    logs.end_leases(&mut taken, tags, Ending::Ack, emit)?;
    // The ack of an inline message removes its timer, so this comes after it.
    if let Some(deadline) = expires_at {
        logs.expire_later(span.run, deadline, vec![(logs.catalog.destinations.get(key).log_id(), offset)])?;
    }
    logs.put_consumer(taken);
    Ok(())
}
