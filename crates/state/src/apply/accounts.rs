//! Deletes the objects of an account: on request, or because its user or its namespace was deleted.

use std::io;
use std::ops::Bound;

use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource};
use restante_proto::messaging::topic;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, Id, Name, NamespaceId};

use super::{attach, deletion, releases, schedules, sessions, topics, wills};
use crate::catalog::accounting::charges::split_subscription_key;
use crate::catalog::changes::DirtyKey;
use crate::catalog::mqtt::sessions::SessionLink;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;
use crate::entry::budget::{Task, Turn};
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::index::deadline::Deadline;
use crate::index::log::LogId;
use crate::logs::Logs;

/// One step of a deletion.
#[derive(Clone, Copy)]
struct Deletion {
    /// The deleting command.
    by: Id,
    /// Objects that were created after this log index stay.
    as_of: u64,
    turn: Turn,
}

/// Applies `Operation::DeleteObjects`.
pub(super) fn delete_objects(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    user: Option<AccountUser>,
    resource: Resource,
    (key, as_of): (Option<ObjectKey>, Option<u64>),
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    if !resource.is_deletable() {
        let reason = "users, roles and tokens are deleted by their own commands, and results expire after an hour";
        return Err(ErrorCode::InvalidSetting(reason.into()).into());
    }
    logs.catalog.measure();
    let namespace = context.namespace();
    let mut messages = 0;
    let mut more = false;
    let as_of = as_of.unwrap_or(logs.catalog.applied);
    let deletion = Deletion { by: context.id, as_of, turn: (Task::Delete, namespace).into() };
    match (logs.catalog.accounts.find(&(namespace, user)), key) {
        (Some(owner), None) if resource == Resource::DelayedMessages => {
            messages = cancel_delayed(logs, owner, context.id);
            logs.sweep_delayed(emit)?;
        }
        (Some(owner), None) => (messages, more) = delete_all(logs, (namespace, owner), resource, deletion, emit)?,
        (Some(owner), Some(key)) if logs.catalog.accounts.has_object(owner, resource, &key) => {
            delete_object(logs, namespace, resource, &key, deletion, emit)?;
            messages = 1;
        }
        _ => {}
    }
    Ok(Outcome::Removed { messages, more, as_of: (more && logs.budget.is_shared()).then_some(as_of) })
}

/// Has the next sweep cancel the delayed messages that `owner` has sent before the command `by`, and returns their number.
pub(super) fn cancel_delayed(logs: &mut Logs<'_>, owner: Principal, by: Id) -> u64 {
    let mut messages = 0;
    logs.catalog.update_account(owner, |record| {
        messages = record.delayed.count;
        // The mark is cleared with the last message or the sweep, or it would cancel the wills of older sessions.
        record.cancelled_below = if messages > 0 { by } else { Id(0) };
    });
    logs.catalog.sweep_from(Deadline(0));
    messages
}

/// The accounts of a stored user. An administrator of the cluster can have one in every namespace.
pub(super) fn accounts_of(logs: &Logs<'_>, home: NamespaceId, name: &Name) -> Vec<Principal> {
    let Some(subject) = logs.catalog.access.stored_subject(home, name) else { return Vec::new() };
    let last = if home == NamespaceId::DEFAULT { NamespaceId(u32::MAX) } else { home };
    let found = logs.catalog.access.namespaces.range(home..=last).filter_map(|(&namespace, _)| {
        let user = AccountUser::of(&Actor { namespace, subject: Some(subject.clone()) });
        logs.catalog.accounts.find(&(namespace, user))
    });
    found.collect()
}

/// Marks the accounts in a namespace that is being deleted.
pub(super) fn mark_namespace(logs: &mut Logs<'_>, namespace: NamespaceId) {
    let accounts = logs.catalog.accounts.range(Bound::Included((namespace, None)));
    let own = accounts.take_while(|(_, account)| account.record.actor.namespace == namespace);
    let owners: Vec<_> = own.map(|(owner, _)| owner).collect();
    logs.catalog.accounts.changed.extend(owners);
}

/// Deletes the objects that end with deleted users and namespaces. What exceeds the limit of work is left to later
/// entries, and has no permissions meanwhile. Those start with the next namespace.
pub(super) fn end_deleted(logs: &mut Logs<'_>, emit: EffectSink<'_>) -> io::Result<()> {
    logs.catalog.find_ending();
    let deletion = Deletion { by: Id(u64::MAX), as_of: u64::MAX, turn: Task::Delete.into() };
    let first = std::mem::take(&mut logs.catalog.turns.namespace);
    while let Some((key, owner)) = logs.catalog.accounts.next_ending(first) {
        let namespace = key.0;
        let ends_all = !logs.catalog.access.namespaces.contains_key(&namespace);
        for resource in Resource::ALL.into_iter().filter(|it| it.is_deletable() && (ends_all || it.ends_with_user())) {
            if delete_all(logs, (namespace, owner), resource, deletion, emit)?.1 {
                if logs.budget.is_shared() {
                    logs.catalog.turns.namespace = NamespaceId(namespace.0.wrapping_add(1));
                }
                return logs.sweep_delayed(emit);
            }
        }
        // The sweep is started once, after the sessions have turned their wills into delayed messages.
        let record = logs.catalog.accounts.get(owner).map(|account| &account.record);
        if record.is_some_and(|it| it.has_uncancelled_messages() && logs.catalog.cancels_messages_of(&it.actor)) {
            logs.catalog.update_account(owner, |record| record.cancelled_below = Id(u64::MAX));
            logs.catalog.sweep_from(Deadline(0));
        }
        logs.catalog.accounts.ending.remove(&key);
    }
    logs.sweep_delayed(emit)
}

/// Closes the accounts that the entry has left empty, with their anonymous senders. That of a namespace lasts as long
/// as the namespace and the last values that its anonymous sender stores.
pub(super) fn close_empty(logs: &mut Logs<'_>, emit: EffectSink<'_>) -> io::Result<()> {
    logs.catalog.find_ending();
    while let Some(owner) = logs.catalog.accounts.changed.pop_first() {
        let Some(account) = logs.catalog.accounts.get(owner).filter(|it| it.totals.is_empty()) else { continue };
        let actor = &account.record.actor;
        let has_last_values = || logs.catalog.last_values.by_namespace.contains_key(&actor.namespace);
        if actor.subject.is_some() || (logs.catalog.access.is_deleted(actor) && !has_last_values()) {
            if let Some(key) = logs.catalog.destinations.anonymous_key(owner) {
                deletion::remove_destination(logs, key, emit)?;
            }
            logs.catalog.accounts.remove(owner);
            logs.catalog.changes.touch(DirtyKey::Account(owner));
        }
    }
    logs.catalog.measure();
    Ok(())
}

/// Deletes objects of one kind until the entry's limit of work. Returns their number, and whether any are left.
fn delete_all(
    logs: &mut Logs<'_>,
    (namespace, owner): (NamespaceId, Principal),
    resource: Resource,
    deletion: Deletion,
    emit: EffectSink<'_>,
) -> io::Result<(u64, bool)> {
    let mut deleted = 0;
    loop {
        logs.catalog.measure();
        let next = logs.catalog.accounts.objects(owner, resource, None).next().map(|(key, _)| key.clone());
        let id = |key: &ObjectKey| {
            Id(if resource == Resource::Subscriptions { split_subscription_key(key).0.0 } else { key.0 })
        };
        match next.filter(|key| id(key).index() <= deletion.as_of) {
            Some(key) if logs.admit_deletion(deletion.turn) => {
                delete_object(logs, namespace, resource, &key, deletion, emit)?
            }
            next => return Ok((deleted, next.is_some())),
        }
        deleted += 1;
    }
}

/// Deletes an object that its account lists. One that has further owners passes to the next of them instead.
fn delete_object(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    resource: Resource,
    object @ ObjectKey(id, name): &ObjectKey,
    deletion: Deletion,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let (subscriber, is_topic) = split_subscription_key(object);
    let key = logs.catalog.owner_of(if resource == Resource::Subscriptions { subscriber } else { LogId(*id) });
    let backlog = |logs: &Logs<'_>| {
        key.and_then(|key| logs.catalog.destinations.try_get(key))
            .map_or(0, |it| it.inbox.backlog() + it.inbox.usage.reserved)
    };
    let before = backlog(logs);
    let spent = logs.budget.spent();
    match (resource, key, name) {
        (Resource::Sessions, Some(key), _) => delete_session(logs, key, emit)?,
        (Resource::Producers, ..) if logs.catalog.connections.get(Id(*id)).is_some() => {
            _ = logs.end_connection(Id(*id), emit)
        }
        (Resource::Producers, ..) => {
            if let Some(producer) = logs.catalog.producers.key(logs.catalog.id_base.apply(Id(*id))) {
                let sender = logs.catalog.producers.get(producer).owner;
                match logs.catalog.is_session_producer(producer) {
                    true => close_connection(logs, sender, emit)?,
                    false => logs.close_producer(producer, emit),
                }
            }
        }
        (Resource::Consumers, ..) => logs.evict_consumer(Id(*id), emit)?,
        (Resource::ReplyInboxes | Resource::Clients, Some(key), _) => deletion::remove_client(logs, key, emit)?,
        (Resource::Subscriptions, None, _) => logs.catalog.delete_routing_object(Id(subscriber.0)),
        (Resource::Topics, ..) if logs.catalog.exchanges.exchange(Id(*id)).is_some() => {
            logs.catalog.delete_routing_object(Id(*id))
        }
        (Resource::Subscriptions, Some(key), Some(filter))
            if is_topic == topic::is_topic(filter) && logs.catalog.pass_on_subscription(key, filter) => {}
        (Resource::DeadLetterRoutes, Some(key), _) if logs.catalog.pass_on_route(key) => {}
        (Resource::Schedules, ..) if logs.catalog.pass_on_schedule(Id(*id)) => {}
        (Resource::Subscriptions, Some(key), Some(topic)) if is_topic => logs.catalog.remove_subscriber(key, topic),
        (Resource::Subscriptions, Some(key), Some(filter)) => logs.catalog.remove_filter(key, filter),
        (Resource::DeadLetterRoutes, Some(key), _) => {
            logs.catalog.destinations.change_policy(key, |details| {
                details
                    .queue
                    .as_mut()
                    .map_or(&mut details.retry, |queue| &mut queue.settings.retry)
                    .dead_letter_queue = None;
                // The next declaration sets the route again.
                let route = QueueSetting::Retry(RetrySetting::DeadLetterQueue(None));
                details.queue.iter_mut().for_each(|queue| queue.declared.retain(|it| !it.has_field_of(&route)));
            });
            logs.catalog.set_route_owners(key, None, CoOwners::default());
        }
        (Resource::Schedules, ..) if logs.catalog.releases.get(Id(*id)).is_some() => releases::remove(logs, Id(*id)),
        (Resource::Schedules, ..) => schedules::remove_schedule(logs, Id(*id)),
        (Resource::Cursors, Some(key), Some(name)) => _ = logs.catalog.delete_cursor(key, name, emit),
        (Resource::Queues, Some(key), _) => {
            logs.end_consumers(key, emit);
            deletion::remove_destination(logs, key, emit)?;
        }
        (Resource::RetainedTopics, Some(key), _) => {
            topics::remove_topic_log(logs, namespace, &logs.catalog.destinations.get(key).name.clone(), emit)?
        }
        (Resource::Topics, _, Some(name)) => _ = topics::remove_topic(logs, namespace, name, deletion.by, emit)?,
        (Resource::LastValues, _, Some(topic)) => logs.delete_last_value(namespace, topic)?,
        (Resource::IdempotencyKeys, Some(key), _) => {
            let details = logs.catalog.destination_mut(key).details_mut();
            details.idempotency_keys = 0;
            details.key_generation = details.key_generation.saturating_add(1);
            logs.remove_deleted_keys(logs.catalog.destinations.get(key).log_id(), emit)?;
        }
        _ => {}
    }
    let rows = 1 + before.saturating_sub(backlog(logs)) / 16;
    logs.budget.attribute(deletion.turn, spent);
    logs.budget.spend(deletion.turn, rows);
    Ok(())
}

/// Closes the connection of the session at `key`, and ends the session.
pub(super) fn delete_session(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    close_connection(logs, key, emit)?;
    sessions::end_session(logs, key, emit)
}

/// Ends the connection of the session at `key`, if it has one.
fn close_connection(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.catalog.unwatch_will(key);
    let client = logs.catalog.destinations.get(key);
    if logs.catalog.session(key).is_some_and(|session| matches!(session.link, SessionLink::Connected(_)))
        && let Some(server) = client.inbox.connected_server().cloned()
        && let Some(link) = logs.catalog.link_at(client.id, &server)
    {
        attach::consumer_lost(logs, link, &server, false, emit)?;
    }
    wills::disconnect_session(logs, key, emit)
}
