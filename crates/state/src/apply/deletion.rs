//! Deletes a destination with everything that depends on it.
//!
//! Deletion cascades: a client takes its session with it, and the last session of a group takes the group's queue.

use std::io;

use restante_proto::Id;
use restante_proto::messaging::session::{Source, plain_filters};
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::wire::client::PresenceChange;

use super::wills;
use crate::catalog::accounting::activity::Event;
use crate::catalog::changes::{Charged, DirtyKey};
use crate::catalog::destination::{Accounted, Destination, Role};
use crate::catalog::mqtt::sessions::StoredSession;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;
use crate::index::reason::ReleaseReason;
use crate::index::relations::DELETED_QUEUE;
use crate::logs::Logs;

/// Deregisters a client or a reply inbox.
pub(super) fn remove_client(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.close_producers_of(key, emit);
    logs.catalog.emit_presence(key, PresenceChange::Deregistered, emit);
    remove_destination(logs, key, emit)
}

/// Deletes an inbox, a queue or a topic's log, with its subscriptions and its pending and delayed messages.
pub(super) fn remove_destination(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.finish_letters(key, emit)?;
    drop_session(logs, key, emit)?;
    clear_config(logs, key)?;
    logs.set_age_check(key, None)?;
    if let Some(queue) = logs.catalog.destinations.get(key).queue() {
        let ids = queue.job_ids.clone();
        let rows = queue.results.rows.clone();
        let log = logs.catalog.destinations.get(key).log_id();
        let jobs = queue.jobs;
        if jobs.relation_bytes > 0 {
            logs.index.jobs.mark([log.0, DELETED_QUEUE])?;
        }
        logs.budget.spend(logs.turn(Task::Release, key), jobs.tasks.into());
        logs.remove_task_stats(log)?;
        logs.note_ended(ids);
        logs.set_queue_timer(key, None)?;
        logs.remove_deleted_results(log, rows, emit)?;
    }
    logs.catalog.charge_destination(key, Accounted::default());
    let mut destination = logs.catalog.destinations.remove(key);
    logs.catalog.changes.uncharged.push(Charged::DeadLetterRoute(destination.log_id()));
    logs.catalog.exchanges.orphan_bindings(Id(destination.log_id().0));
    if let Some(declared) = destination.declared() {
        logs.catalog.lifetimes.remove(destination.log_id(), declared);
        logs.catalog.waiting_letters.remove(destination.log_id(), declared);
        if !declared.parked.is_empty() {
            logs.discard_parked(destination.log_id(), emit)?;
        }
    }
    if destination.queue().is_some_and(|queue| queue.cancelled.jobs > 0) {
        logs.discard_all_cancelled(destination.log_id(), emit)?;
    }
    if destination.details().held.is_some() {
        logs.catalog.holders.remove(&destination);
        logs.discard_held(destination.log_id(), emit)?;
    }
    logs.catalog.waiting_letters.wake_sources_of(destination.log_id());
    let held = destination.meter.held();
    logs.catalog.activity.count(&mut destination, Event::Ended(ReleaseReason::Deregistered), held);
    let log = destination.log_id();
    let has_delayed = destination.details().has_scheduled();
    let floor = destination.floor();
    let Destination { id, role, namespace, inbox, .. } = &mut destination;
    logs.catalog.changes.registration_removed(*id, logs.catalog.id_base);
    logs.index.store_tail(&mut inbox.log);
    if *role != Role::Topic {
        logs.index.subtract_backlog(inbox.backlog(), inbox.backlog_bytes());
    }
    if role.is_counted() {
        ReleaseReason::Deregistered.add_to(&mut logs.index.counts.counters, inbox.backlog());
    }
    logs.budget.start_pass(Task::Release);
    logs.with_rows((Task::Release, *namespace), |logs, left| logs.release_deleted(log, floor + 1, inbox.end(), left))?;
    emit(match role.is_inbox() {
        true => Effect::Fenced { registration: *id, epoch: inbox.epoch(), by: None },
        false => Effect::Changed { id: *id },
    });
    logs.issue_due_receipts(emit);
    if destination.details().idempotency_keys > 0 {
        logs.remove_deleted_keys(log, emit)?;
    }
    if has_delayed {
        logs.drop_scheduled(log.0, Id(u64::MAX), emit)?;
    }
    Ok(())
}

pub(super) fn unsubscribe_session(
    logs: &mut Logs<'_>,
    key: u32,
    session: &mut StoredSession,
    source: &Source,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let (Some(removed), Some(filter)) = (session.subscriptions.remove(source), source.filter()) else {
        return Ok(());
    };
    let namespace = logs.catalog.destinations.get(key).namespace;
    logs.catalog.remeasure_group(key, source);
    if let Source::Topics(_) = source {
        session.replays.remove(filter);
        let unused = plain_filters(filter, removed.includes_parent).filter(|it| session.settings_of(it).is_none());
        unused.for_each(|filter| logs.catalog.remove_filter(key, filter));
    } else if logs.catalog.sessions.leave(namespace, source, logs.catalog.destinations.get(key).log_id())
        && let Ok(Some(queue)) = source.queue()
        && let Some(queue) = logs.catalog.destinations.queue_key(namespace, &queue)
    {
        plain_filters(filter, true).for_each(|filter| logs.catalog.remove_filter(queue, filter));
        let is_unsubscribed = logs.catalog.destinations.get(queue).config.as_ref().is_none_or(|it| it.len() == 0);
        if is_unsubscribed && logs.catalog.queue(queue)?.ends_with_group {
            logs.end_consumers(queue, emit);
            remove_destination(logs, queue, emit)?;
        }
    }
    Ok(())
}

/// Removes the session of a client that is being deregistered. A will that is not scheduled yet is discarded.
fn drop_session(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.catalog.take_session(key).map_or(Ok(()), |session| release_session(logs, key, session, emit))
}

pub(super) fn release_session(
    logs: &mut Logs<'_>,
    key: u32,
    mut session: Box<StoredSession>,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    logs.catalog.changes.touch(DirtyKey::Session(logs.catalog.destinations.get(key).log_id()));
    logs.catalog.remeasure_session(key, &session);
    wills::discard_will(logs, &mut session)?;
    if logs.budget.is_shared() {
        let examined = logs.catalog.end_session_filters(key, &mut session);
        logs.budget.spend_units(logs.turn(Task::Release, key), examined);
        logs.remove_ended_filters(logs.catalog.destinations.get(key).log_id(), emit)?;
        let shared = Vec::from_iter(session.shared().cloned());
        return shared.iter().rev().try_for_each(|source| unsubscribe_session(logs, key, &mut session, source, emit));
    }
    // All subscriptions end together, so none keeps a filter that it shares with another.
    while let Some((source, &subscription)) = session.subscriptions.iter().next() {
        let source = source.clone();
        match &source {
            Source::Topics(filter) => {
                session.subscriptions.remove(&source);
                plain_filters(filter, subscription.includes_parent).for_each(|it| logs.catalog.remove_filter(key, it));
            }
            shared => unsubscribe_session(logs, key, &mut session, shared, emit)?,
        }
    }
    Ok(())
}

/// Removes the subscriptions, inbox settings and retained acked messages of a destination that is being deleted.
fn clear_config(logs: &mut Logs<'_>, key: u32) -> io::Result<()> {
    let client = logs.catalog.destinations.get_mut(key);
    let registration = client.id;
    let namespace = client.namespace;
    let Some(config) = client.config.take() else { return Ok(()) };
    logs.budget.spend((Task::Release, namespace), config.len() as u64 + client.inbox.retained.messages);
    if config.settings != InboxSettings::default() {
        logs.catalog.changes.touch(DirtyKey::Settings(registration));
    }
    for (id, _) in config.topics {
        if let Some(subscribers) = logs.catalog.topics.subscribers_mut(id) {
            subscribers.remove(&registration);
        }
        logs.catalog.changes.touch(DirtyKey::Subscriber(id, registration));
    }
    for (filter, _) in config.filters {
        logs.catalog.topics.unsubscribe(namespace, &filter, registration);
        logs.catalog.changes.touch(DirtyKey::Subscription(registration, filter));
    }
    // The default settings retain nothing.
    logs.trim_retained(key)
}
