//! Commands that delete topics, set their retention and place their cursors.
//!
//! A retained topic has a log that gets a copy of every publish, like one more subscriber. Readers do not change it:
//! only its limits remove messages. A **family** is a retained topic whose name is a filter. Its log gets a copy of every
//! publish that matches.

use std::io;

use restante_proto::limits::usage::Resource;
use restante_proto::limits::{CURSORS_MAX, DESTINATION_COST_BYTES, FAMILIES_MAX, OBJECT_COST_BYTES};
use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::topic::is_topic;
use restante_proto::request::operation::Outcome;
use restante_proto::{Epoch, ErrorCode, Id, Name, NamespaceId, Offset};

use super::{deletion, remembered};
use crate::catalog::attachment::{Admission, Attachment};
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::Role;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::index::delays::topic_schedule;
use crate::logs::Logs;

pub(super) fn set_retention(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
    retention: Option<Retention>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let namespace = context.namespace();
    let Some(retention) = retention else {
        logs.catalog.topics.id_of(namespace, name).ok_or(ErrorCode::NoSuchTopic)?;
        remove_topic_log(logs, namespace, name, emit)?;
        return Ok(Outcome::Done);
    };
    retention.check()?;
    let existing = logs.catalog.destinations.topic_key(namespace, name).map(|key| logs.catalog.destinations.get(key));
    if retention.last_per_key && existing.is_some_and(|topic| topic.tier().messages > 0) {
        return Err(ErrorCode::Tiered.into());
    }
    if existing.is_none() {
        if !is_topic(name) && logs.catalog.destinations.names(namespace).family_count() >= FAMILIES_MAX {
            let reason = format!("the namespace has reached its limit of {FAMILIES_MAX} retained filters; delete some");
            return Err(ErrorCode::InvalidSetting(reason).into());
        }
        logs.catalog.check_storage(context.acting, DESTINATION_COST_BYTES)?;
    }
    logs.catalog.ensure_topic(context, name)?;
    let key = logs
        .catalog
        .destinations
        .topic_key(namespace, name)
        .unwrap_or_else(|| logs.catalog.add_destination(context.id, Role::Topic, context.account(), name.clone()));
    let topic = logs.catalog.destination_mut(key).details_mut().topic.get_or_insert_default();
    if retention.last_per_key != topic.retention.last_per_key {
        topic.compact_from = retention.last_per_key.then_some(0);
    }
    topic.retention = retention;
    logs.review_later(key);
    Ok(Outcome::Done)
}

/// Deletes a topic's retained messages and cursors, if it has any.
pub(super) fn remove_topic_log(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let Some(key) = logs.catalog.destinations.topic_key(namespace, name) else { return Ok(()) };
    let log = logs.catalog.destinations.get(key).log_id();
    for name in logs.catalog.cursors.by_log.remove(&log).unwrap_or_default().into_keys() {
        logs.catalog.cursors.count -= 1;
        logs.catalog.changes.touch(DirtyKey::Cursor(log, name));
    }
    deletion::remove_destination(logs, key, emit).map(drop)
}

/// Attaches the consumer of a cursor, which is created at `start` if it is missing.
pub(super) fn attach_cursor(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    attach: &Attach<'_>,
    new: Attachment,
    (name, start): (&Name, Start),
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    // A deleted cursor is back at epoch 0, so the epoch alone would let a delayed copy create it again.
    let is_copy = attach.expected == Epoch(0) && remembered::is_repeated(logs, context.acting, new.request_id)?;
    let key = logs.catalog.topic_log(context.namespace(), attach.name)?;
    let topic = logs.catalog.destinations.get(key);
    let cursor = logs.catalog.cursors.get(topic.log_id(), name);
    if !context.acting.may_use(cursor.and_then(|cursor| cursor.owner)) {
        return Err(ErrorCode::NotOwner.into());
    }
    let epoch = Epoch(cursor.map_or(0, |cursor| logs.catalog.id_base.apply(Id(cursor.epoch)).0));
    match (new.admit(attach, epoch, cursor.and_then(|cursor| cursor.consumer.as_ref()))?, cursor) {
        (Admission::Resumed, Some(cursor)) => Ok(Attached::exclusive(topic.id, epoch, 0, Offset(cursor.position))),
        (_, None) if is_copy => Err(ErrorCode::NoSuchCursor.into()),
        _ => place_cursor(logs, context, key, (name, start), Some(new), emit),
    }
}

/// Gives a cursor of the topic at `key` a new epoch. It moves to `start` if it is new or gets no `consumer`.
pub(super) fn place_cursor(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    (name, start): (&Name, Start),
    consumer: Option<Attachment>,
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    let opens = consumer.is_some();
    let id = logs.catalog.destinations.get(key).id;
    let log = logs.catalog.destinations.get(key).log_id();
    let position = match logs.catalog.cursors.get(log, name) {
        Some(cursor) if opens => cursor.position,
        None if logs.catalog.cursors.count >= CURSORS_MAX => {
            return Err(ErrorCode::TooManyCursors { limit: CURSORS_MAX }.into());
        }
        _ => logs.catalog.destinations.get(key).resolve_start(logs.index, start)?,
    };
    let is_new = logs.catalog.cursors.get(log, name).is_none();
    if is_new {
        logs.catalog.check_new(context.acting, Resource::Cursors, OBJECT_COST_BYTES)?;
    }
    let cursor = logs.catalog.cursors.entry(log, name);
    cursor.position = position;
    cursor.epoch = context.id.0;
    cursor.consumer = consumer;
    cursor.last_seen = logs.catalog.time;
    cursor.owner = cursor.owner.or(context.acting.as_owner().filter(|_| opens));
    cursor.account = cursor.owner.unwrap_or(if is_new { context.principal() } else { cursor.account });
    logs.catalog.changes.touch(DirtyKey::Cursor(log, name.clone()));
    emit(Effect::Changed { id });
    let epoch = Epoch(logs.catalog.id_base.apply(context.id).0);
    Ok(Attached::exclusive(id, epoch, 0, Offset(position)))
}

/// Deletes a topic with its direct subscriptions, its retained messages and its delayed ones.
/// `by` is the deleting command. Returns whether there was anything to delete.
pub(super) fn remove_topic(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    by: Id,
    emit: EffectSink<'_>,
) -> io::Result<bool> {
    let had_delayed = logs.drop_scheduled(topic_schedule(namespace, Some(name)), by, emit)?;
    let Some((id, topic)) =
        logs.catalog.topics.id_of(namespace, name).and_then(|id| Some((id, logs.catalog.topics.remove(id)?)))
    else {
        return Ok(had_delayed);
    };
    remove_topic_log(logs, namespace, name, emit)?;
    logs.catalog.changes.touch(DirtyKey::Topic(id));
    for (&subscriber, &(key, _)) in topic.subscribers() {
        if let Some(config) = &mut logs.catalog.destinations.get_mut(key).config {
            config.topics.remove(&id);
        }
        logs.catalog.changes.touch(DirtyKey::Subscriber(id, subscriber));
        logs.catalog.wake_subscriber(key);
    }
    Ok(true)
}
