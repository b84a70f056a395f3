//! Changes schedules, and sends the occurrences that the leader has found due.

use std::io;

use restante_proto::job::schedule::{OverlapPolicy, Schedule, ScheduleStatus, ScheduleStep};
use restante_proto::limits::usage::Resource;
use restante_proto::limits::{POSTPONE_MS, SCHEDULES_MAX};
use restante_proto::messaging::sharing::{Address, SendOptions};
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Action;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, SendRejection, Sequence, Timestamp};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::budget;
use super::fanout::{self, Claims, NotSent, Outgoing};
use crate::catalog::changes::DirtyKey;
use crate::catalog::queuing::schedules::{StoredSchedule, schedule_bytes};
use crate::catalog::router::permissions::Owners;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Acting;
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::work::WorkBudget;
use crate::index::store::inconsistent;
use crate::logs::Logs;

/// The `due` of a schedule whose next occurrence the leader has yet to compute.
const AT_ONCE: Option<Timestamp> = Some(Timestamp(0));

/// Changes a schedule and raises its revision.
fn revise(logs: &mut Logs<'_>, id: Id, change: impl FnOnce(&mut StoredSchedule)) {
    update(logs, id, |stored| {
        stored.revision = stored.revision.wrapping_add(1);
        change(stored);
    });
}

pub(super) fn update(logs: &mut Logs<'_>, id: Id, change: impl FnOnce(&mut StoredSchedule)) {
    logs.catalog.schedules.update(id, change);
    logs.catalog.changes.touch(DirtyKey::Schedule(id));
}

/// Makes the next occurrence the first one after `now`.
fn restart(stored: &mut StoredSchedule, now: Timestamp) {
    stored.status.handled_up_to = stored.status.handled_up_to.max(now);
    stored.status.blocked = None;
}

/// The id of a schedule that the actor may change.
pub(super) fn changeable(logs: &Logs<'_>, context: CommandContext<'_>, name: &Name) -> Result<Id, ErrorCode> {
    let caller = context.principal();
    let grants = logs.catalog.access.grants_of_actor(&context.acting.actor);
    match logs.catalog.schedules.find(context.namespace(), name) {
        Some((id, stored)) if stored.may_change(caller, &grants) => Ok(id),
        Some((_, stored)) if stored.is_visible(caller, &grants) => Err(ErrorCode::NotOwner),
        _ => Err(ErrorCode::NoSuchSchedule { name: name.clone() }),
    }
}

pub(super) fn digest(schedule: &Schedule) -> u128 {
    xxh3_128(&restante_proto::wire::frame::encode(schedule))
}

/// Checks a definition, and that its queue exists.
pub(super) fn check(logs: &Logs<'_>, namespace: NamespaceId, schedule: &Schedule) -> Result<(), ErrorCode> {
    schedule.check()?;
    if let Address::Queue(queue) = &schedule.to {
        logs.catalog.queue_key(namespace, queue)?;
    }
    Ok(())
}

pub(super) fn put_schedule(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: Name,
    schedule: Schedule,
) -> Result<Outcome, ErrorCode> {
    let (namespace, owner) = context.account();
    check(logs, namespace, &schedule)?;
    let declared = (owner, digest(&schedule));
    let Some((id, stored)) = logs.catalog.schedules.find(namespace, &name) else {
        return create(logs, context, name, schedule, declared.1).map(|()| Outcome::Created);
    };
    // An application declares its schedules at every start, also after an operator has replaced them.
    let is_creator = stored.creator.0 == owner;
    let is_same = stored.schedule == schedule;
    let adds_owners = logs.catalog.rules().adds_owners();
    let keeps_edit = stored.creator == declared && !(adds_owners && (is_same || is_edit_orphaned(logs, stored)));
    if keeps_edit || (is_same && !adds_owners && stored.owner == owner) {
        return Ok(Outcome::Done);
    }
    if !is_creator {
        changeable(logs, context, &name).map_err(|_| ErrorCode::NotOwner)?;
    }
    replace(logs, context, id, schedule)?;
    // Adopting an edit is no declaration, or the application would undo that edit at its next start.
    if is_creator && !(adds_owners && is_same) {
        update(logs, id, |stored| stored.creator = declared);
    }
    Ok(Outcome::Done)
}

/// The first user for whom a schedule may send.
fn sender<'a>(logs: &'a Logs<'_>, stored: &'a StoredSchedule) -> Option<&'a Actor> {
    let mut actors = Owners::new(stored.owner, &stored.co_owners).edited_by(&stored.editors).actors(logs.catalog);
    actors.find(|actor| stored.allows(&logs.catalog.access.grants_of_actor(actor), Action::Send, Action::Publish))
}

/// Whether a schedule has an edit that it may send for none of its editors. A repeated declaration then replaces that edit.
pub(super) fn is_edit_orphaned(logs: &Logs<'_>, stored: &StoredSchedule) -> bool {
    !stored.editors.is_empty() && sender(logs, stored).is_none()
}

/// Stores a schedule whose name is free. `declared` is the digest for [`StoredSchedule::creator`], or 0 for none.
pub(super) fn create(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: Name,
    schedule: Schedule,
    declared: u128,
) -> Result<(), ErrorCode> {
    if logs.catalog.schedules.len() >= SCHEDULES_MAX {
        return Err(ErrorCode::InvalidSetting(format!(
            "the cluster has reached its limit of {SCHEDULES_MAX} schedules; delete some"
        )));
    }
    logs.catalog.check_new(context.acting, Resource::Schedules, schedule_bytes(&schedule))?;
    let (namespace, owner) = context.account();
    let stored = StoredSchedule {
        namespace,
        name,
        owner,
        creator: (owner, declared),
        last_occurrence: None,
        schedule,
        status: ScheduleStatus { handled_up_to: logs.catalog.utc, ..ScheduleStatus::default() },
        revision: 0,
        due: AT_ONCE,
        claim: None,
        co_owners: CoOwners::default(),
        editors: CoOwners::default(),
    };
    logs.catalog.schedules.insert(context.id, stored);
    logs.catalog.changes.touch(DirtyKey::Schedule(context.id));
    Ok(())
}

/// Whether two definitions send the same message to the same destination.
fn sends_the_same(a: &Schedule, b: &Schedule) -> bool {
    (&a.to, &a.headers, &a.payload, a.priority, a.ttl_ms) == (&b.to, &b.headers, &b.payload, b.priority, b.ttl_ms)
}

/// Replaces the definition of a schedule, and makes the actor one of its owners.
pub(super) fn replace(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    id: Id,
    schedule: Schedule,
) -> Result<(), ErrorCode> {
    let acting = context.acting;
    let catalog = &*logs.catalog;
    let Some(old) = catalog.schedules.get(id) else { return Ok(()) };
    let owner = if catalog.rules().adds_owners() { old.owner } else { acting.principal };
    let co_owners = catalog.co_owners_with(owner, &old.co_owners, acting).unwrap_or_else(|| old.co_owners.clone());
    let editors = match sends_the_same(&old.schedule, &schedule) {
        true => catalog.editors_with(&old.editors, acting),
        false if co_owners.is_empty() => CoOwners::default(),
        false => CoOwners::only(acting),
    };
    let is_unchanged =
        (owner, &co_owners, &editors, &schedule) == (old.owner, &old.co_owners, &old.editors, &old.schedule);
    if is_unchanged && catalog.rules().adds_owners() {
        return Ok(());
    }
    let now = catalog.utc;
    let bytes = schedule_bytes(&schedule);
    let charged = if old.owner == owner { schedule_bytes(&old.schedule) } else { 0 };
    if bytes > charged {
        logs.catalog.check_storage(acting, bytes - charged)?;
    }
    revise(logs, id, |stored| {
        if stored.schedule.timing != schedule.timing {
            restart(stored, now);
        }
        stored.owner = owner;
        stored.co_owners = co_owners;
        stored.editors = editors;
        stored.schedule = schedule;
        stored.due = AT_ONCE.filter(|_| !stored.status.paused);
    });
    Ok(())
}

pub(super) fn pause_schedule(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
    paused: bool,
) -> Result<Outcome, ErrorCode> {
    set_paused(logs, changeable(logs, context, name)?, paused);
    Ok(Outcome::Done)
}

pub(super) fn set_paused(logs: &mut Logs<'_>, id: Id, paused: bool) {
    let now = logs.catalog.utc;
    if logs
        .catalog
        .schedules
        .get(id)
        .is_some_and(|stored| stored.status.paused != paused || stored.status.omitted_by.is_some())
    {
        revise(logs, id, |stored| {
            restart(stored, now);
            stored.status.paused = paused;
            stored.status.omitted_by = None;
            stored.due = AT_ONCE.filter(|_| !paused);
        });
    }
}

pub(super) fn delete_schedule(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
) -> Result<Outcome, ErrorCode> {
    remove_schedule(logs, changeable(logs, context, name)?);
    Ok(Outcome::Done)
}

pub(super) fn remove_schedule(logs: &mut Logs<'_>, id: Id) {
    logs.catalog.schedules.remove(id);
    logs.catalog.changes.touch(DirtyKey::Schedule(id));
}

pub(super) fn run_schedule(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let id = changeable(logs, context, name)?;
    match send_occurrence(logs, Task::Fanout, context, id, logs.catalog.utc, emit) {
        Ok(()) => {
            revise(logs, id, |_| {});
            Ok(Outcome::Sent(context.id))
        }
        Err(NotSent::Rejected(rejection)) => Err(ErrorCode::NotSent(rejection).into()),
        Err(NotSent::Busy) => Err(ErrorCode::Busy.into()),
        Err(NotSent::Read(error)) => Err(error.into()),
    }
}

/// Applies a step, unless the schedule has changed since it was computed, or UTC was stepped back before it. An occurrence
/// that is rejected stays due, with those after it.
pub(super) fn advance(
    logs: &mut Logs<'_>,
    mut context: CommandContext<'_>,
    step: ScheduleStep,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let id = step.schedule;
    let now = logs.catalog.utc;
    let Some(stored) = logs.catalog.schedules.get(id).filter(|it| it.revision == step.revision && it.due.is_some())
    else {
        return Ok(());
    };
    let instants = || step.missed.iter().map(|(_, last)| last).chain(&step.occurrences);
    if !std::iter::once(&stored.status.handled_up_to).chain(instants()).is_sorted_by(|a, b| a < b)
        || instants().any(|instant| *instant > now)
        || logs.catalog.paused_at.is_some()
    {
        return Ok(());
    }
    revise(logs, id, |stored| {
        stored.due = step.next;
        stored.status.blocked = None;
        if let Some((count, last)) = step.missed {
            stored.status.missed = stored.status.missed.saturating_add(count);
            stored.status.handled_up_to = last;
        }
    });
    for at in step.occurrences {
        let overlaps = is_overlapping(logs, id)?;
        let (blocked, wait_ms) =
            match if overlaps { Ok(()) } else { send_occurrence(logs, Task::Occur, context, id, at, emit) } {
                Ok(()) => {
                    update(logs, id, |stored| {
                        stored.status.handled_up_to = at;
                        stored.last_occurrence = if overlaps { stored.last_occurrence } else { Some(context.id) };
                        stored.status.overlapped = stored.status.overlapped.saturating_add(overlaps.into());
                    });
                    context.id = Id(context.id.0 + 1);
                    continue;
                }
                Err(NotSent::Rejected(rejection)) => {
                    (Some(rejection), (now.0 - at.0).clamp(POSTPONE_MS.0, POSTPONE_MS.1))
                }
                Err(NotSent::Busy) => (None, 0),
                Err(NotSent::Read(error)) => return Err(error),
            };
        update(logs, id, |stored| {
            stored.due = Some(now.plus_ms(wait_ms));
            stored.status.blocked = blocked;
        });
        break;
    }
    Ok(())
}

/// Whether the schedule leaves an occurrence out, because its previous job, or that of a later run on request, has not ended.
fn is_overlapping(logs: &Logs<'_>, id: Id) -> io::Result<bool> {
    if let Some(stored) = logs.catalog.schedules.get(id).filter(|it| it.schedule.overlap == OverlapPolicy::Skip)
        && let (Address::Queue(queue), Some((_, job))) = (&stored.schedule.to, stored.status.last)
        && let Some(key) = logs.catalog.destinations.queue_key(stored.namespace, queue)
    {
        let has_job = |job| logs.catalog.has_job(logs.index, key, job);
        return Ok(has_job(job)? || stored.last_occurrence.map_or(Ok(false), has_job)?);
    }
    Ok(false)
}

/// Calls [`store_occurrence`] if the schedule's namespace has the budget for it.
fn send_occurrence(
    logs: &mut Logs<'_>,
    task: Task,
    context: CommandContext<'_>,
    id: Id,
    at: Timestamp,
    emit: EffectSink<'_>,
) -> Result<(), NotSent> {
    let namespace = logs.catalog.schedules.get(id).ok_or_else(|| inconsistent("a schedule is missing"))?.namespace;
    if !logs.admit_fanout((task, namespace), context.id.0) {
        return Err(NotSent::Busy);
    }
    logs.work.sending = WorkBudget::ROW;
    let sent = store_occurrence(logs, context, id, at, emit);
    logs.spend_fanout((task, namespace), 1);
    sent
}

/// Sends the schedule's message for the instant `at` as one of its owners, under the id of `context`.
fn store_occurrence(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    id: Id,
    at: Timestamp,
    emit: EffectSink<'_>,
) -> Result<(), NotSent> {
    let stored = logs.catalog.schedules.get(id).ok_or_else(|| inconsistent("a schedule is missing"))?;
    let acting = Acting::new(sender(logs, stored).ok_or(SendRejection::PermissionDenied)?.clone());
    let Schedule { to, priority, ttl_ms, .. } = &stored.schedule;
    let to = to.clone();
    let contents = stored.schedule.content_at(&stored.name, at);
    let context = CommandContext { acting: &acting, ..context };
    let options = SendOptions { priority: *priority, ttl_ms: ttl_ms.unwrap_or(0), ..SendOptions::default() };
    let sequence = Sequence(stored.status.sent.saturating_add(1));
    logs.catalog.open_account(&acting);
    let send = Outgoing {
        context,
        producer: logs.catalog.id_base.apply(id),
        sequence,
        digest: xxh3_64(&contents),
        to: to.target(),
        options,
        sizes: &[contents.len() as u32],
        contents: &contents,
        crossed_to: None,
        sender: logs.ensure_anonymous(context.account()),
    };
    let mut routed = [(send.clone(), fanout::route(logs, &send, &Claims::default())?)];
    budget::admit(logs, &send, &mut routed, 0)?;
    fanout::store(logs, &send, &routed[0].1, emit)?;
    logs.issue_due_receipts(emit);
    update(logs, id, |stored| {
        stored.status.sent = send.sequence.0;
        stored.status.last = Some((at, context.id));
    });
    Ok(())
}
