//! Declares, changes and deletes queues, and removes or redrives their messages on request.

use restante_proto::limits::PAUSES_PER_QUEUE_MAX;
use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::queue::{QueueSetting, QueueSettings};
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset, Time};

use super::deletion;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::work::Work;
use crate::index::reason::ReleaseReason;
use crate::logs::Logs;

/// Creates a queue, or declares those of `settings` again that no release holds.
pub(super) fn declare_queue(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: Name,
    settings: Vec<QueueSetting>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let mut changes = merged(Vec::new(), settings);
    let Some(key) = logs.catalog.destinations.queue_key(context.namespace(), &name) else {
        return logs.catalog.create_queue(context, name, changes);
    };
    // An invalid value stays among the changes, so that it is rejected like any other.
    let is_valid = |setting: &QueueSetting| QueueSettings::default().set(setting.clone()).is_ok();
    for (claimed, release) in &logs.catalog.queue(key)?.claims {
        changes.retain(|setting| {
            !setting.has_field_of(claimed) || logs.catalog.releases.get(*release).is_none() || !is_valid(setting)
        });
    }
    redeclare(logs, context, (key, &name), changes, emit)
}

/// Applies those of `changes` that differ from their last declaration.
pub(super) fn redeclare(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (key, name): (u32, &Name),
    mut changes: Vec<QueueSetting>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let declared = logs.catalog.queue(key)?.declared.clone();
    if logs.catalog.rules().adds_owners() {
        // A repeated route is no change, but its user becomes an owner.
        let settings = logs.catalog.queue(key)?.settings.clone();
        let repeated = changes.iter().filter(|it| declared.contains(it) && settings.value_of(it) == **it);
        logs.catalog.record_route(key, context.acting, repeated.filter_map(QueueSetting::as_retry));
    }
    changes.retain(|setting| !declared.contains(setting));
    if !changes.is_empty() {
        update_queue(logs, context, name, changes.clone(), emit)?;
        logs.catalog.queue_mut(key)?.declared = merged(declared, changes);
    }
    Ok(Outcome::Done)
}

/// Adds `changes` to `settings`, keeping only the last value of each field.
pub(super) fn merged(mut settings: Vec<QueueSetting>, changes: Vec<QueueSetting>) -> Vec<QueueSetting> {
    for change in changes {
        settings.retain(|setting| !setting.has_field_of(&change));
        settings.push(change);
    }
    settings
}

pub(super) fn update_queue(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
    changes: Vec<QueueSetting>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let namespace = context.namespace();
    let key = logs.catalog.queue_key(namespace, name)?;
    let old = logs.catalog.queue(key)?.settings.clone();
    let settings = logs.catalog.changed_settings(namespace, name, old, changes.clone())?;
    logs.catalog.record_route(key, context.acting, changes.iter().filter_map(QueueSetting::as_retry));
    if changes.contains(&QueueSetting::Paused(false)) {
        logs.catalog.queue_mut(key)?.jobs.paused_until = Time(0);
    }
    replace_settings(logs, key, settings, emit)?;
    Ok(Outcome::Done)
}

/// Gives the queue at `key` valid `settings`, and applies them to its messages.
pub(super) fn replace_settings(
    logs: &mut Logs<'_>,
    key: u32,
    settings: restante_proto::queue::QueueSettings,
    emit: EffectSink<'_>,
) -> std::io::Result<()> {
    let old = logs.catalog.queue(key)?.settings.clone();
    logs.catalog.touch_destination(key);
    logs.catalog.destinations.change_policy(key, |details| {
        if let Some(queue) = &mut details.queue {
            queue.spared.take_if(|_| settings.ttl_ms != old.ttl_ms);
            queue.settings = settings;
        }
    });
    logs.apply_queue_settings(key, &old, emit)?;
    logs.review_later(key);
    Ok(())
}

pub(super) fn pause_queue(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    duration_ms: u64,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, name)?;
    let end = Time(logs.catalog.time.0.saturating_add(duration_ms));
    let until = &mut logs.catalog.queue_mut(key)?.jobs.paused_until;
    *until = end.max(*until);
    logs.review_later(key);
    Ok(Outcome::Done)
}

pub(super) fn pause_jobs(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    target: PauseTarget,
    paused: bool,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, name)?;
    target.check()?;
    let pauses = &mut logs.catalog.queue_mut(key)?.pauses;
    match (pauses.binary_search(&target), paused) {
        (Err(_), true) if pauses.len() >= PAUSES_PER_QUEUE_MAX => {
            let reason = format!(
                "a queue can have at most {PAUSES_PER_QUEUE_MAX} paused tasks and groups; resume one, or pause the whole queue"
            );
            return Err(ErrorCode::InvalidSetting(reason).into());
        }
        (Err(position), true) => pauses.insert(position, target),
        (Ok(position), false) => drop(pauses.remove(position)),
        _ => return Ok(Outcome::Done),
    }
    let destination = logs.catalog.destinations.get_mut(key);
    // The jobs have waited for the pause, which is no standstill.
    destination.observed.progress_at = logs.catalog.time;
    logs.apply_pauses(key)?;
    logs.review_later(key);
    Ok(Outcome::Done)
}

/// Mutes one kind of problem, or all kinds for `None`. `mute` is `None` to unmute, or else has the duration in milliseconds.
pub(super) fn mute_problem(
    logs: &mut Logs<'_>,
    (namespace, name): (NamespaceId, &str),
    problem: Option<QueueProblem>,
    mute: Option<Option<u64>>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, name)?;
    let now = logs.catalog.time;
    let is_named = |kind: &QueueProblem| problem.is_none_or(|named| named == *kind);
    let mutes = &mut logs.catalog.queue_mut(key)?.mutes;
    mutes.retain(|(kind, until)| !is_named(kind) && until.is_none_or(|until| until > now));
    if let Some(duration_ms) = mute {
        let until = duration_ms.map(|millis| Time(now.0.saturating_add(millis)));
        mutes.extend(QueueProblem::ALL.into_iter().filter(is_named).map(|kind| (kind, until)));
        mutes.sort_unstable();
    }
    Ok(Outcome::Done)
}

pub(super) fn delete_queue(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, name)?;
    let destination = logs.catalog.destinations.get(key);
    let messages = destination.inbox.backlog().saturating_add(destination.details().delayed);
    logs.end_consumers(key, emit);
    deletion::remove_destination(logs, key, emit)?;
    Ok(Outcome::Removed { messages, more: false, as_of: None })
}

pub(super) fn delete_message(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    queue: &str,
    id: Option<Id>,
    Offset(offset): Offset,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    if id.is_some_and(|id| id != logs.catalog.destinations.get(key).id) {
        return Err(ErrorCode::LogReplaced.into());
    }
    if logs.catalog.queue(key)?.leased.contains(&offset) {
        return Err(ErrorCode::MessageLeased.into());
    }
    if !logs.withdraw(key, offset, ReleaseReason::Purged, emit)? {
        return Err(ErrorCode::NoSuchMessage.into());
    }
    logs.issue_due_receipts(emit);
    Ok(Outcome::Done)
}

pub(super) fn redrive(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    queue: &str,
    to: Option<&str>,
    Offset(mut from): Offset,
    up_to: Option<Offset>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    let to = to.map(|to| logs.catalog.queue_key(namespace, to)).transpose()?;
    if to == Some(key) {
        return Err(ErrorCode::InvalidSetting("a queue cannot be redriven into itself".into()).into());
    }
    let up_to = up_to.map_or(u64::MAX, |offset| offset.0).min(logs.catalog.destinations.get(key).inbox.end());
    let mut moved = 0;
    let mut skipped = 0;
    while logs.budget.allows((Task::Redrive, namespace)) {
        let Some(found) = logs.first_unleased(key, from, up_to)?.map(|found| found.head()) else {
            return Ok(Outcome::Redriven { moved, skipped, next: None });
        };
        from = found.first + 1;
        logs.budget.spend((Task::Redrive, namespace), 1);
        *if logs.redrive(key, found, to, emit)? { &mut moved } else { &mut skipped } += 1;
    }
    logs.report_stop_in(Work::Redrive, key, from);
    Ok(Outcome::Redriven { moved, skipped, next: Some((Offset(from), Offset(up_to))) })
}
