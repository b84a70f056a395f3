//! Cancels, retries and deletes jobs, and ends their wait.

use std::io;

use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobChange};
use restante_proto::request::operation::Outcome;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, MessageId, NamespaceId};

use crate::catalog::queuing::consumers::Lease;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::entry::work::Work;
use crate::index::reason::ReleaseReason;
use crate::logs::Logs;
use crate::logs::leases::{Ending, tags_of};

/// The rows that it takes to find and change one job.
const JOB_ROWS: u64 = 4;

pub(super) fn cancel_job(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    queue: &str,
    id: MessageId,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(context.namespace(), queue)?;
    check_owner(logs, context, key, &[id])?;
    match logs.catalog.job(logs.index, key, id)? {
        Some(job) if job.info.state == JobState::Cancelled => {}
        job => cancel(logs, key, &unless_ended(job, id)?, emit)?,
    }
    logs.issue_due_receipts(emit);
    Ok(Outcome::Done)
}

/// Checks that the caller may cancel those of `ids` that the queue at `key` knows. Without `manage`, they must be its own.
fn check_owner(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    ids: &[MessageId],
) -> Result<(), RequestError> {
    let queue = logs.catalog.destinations.get(key);
    let grants = logs.catalog.access.grants_of_actor(&context.acting.actor);
    if !logs.catalog.rules().checks_job_owners() || grants.allows(Action::Manage, Kind::Queue, &queue.name) {
        return Ok(());
    }
    for id in ids {
        if let Some(job) = logs.catalog.find_job(logs.index, key, *id)?
            && !logs.index.jobs.is_own([queue.log_id().0, id.0], job.sender(logs.index)?, context.principal())?
        {
            grants.require(Action::Manage, Kind::Queue, &queue.name)?;
        }
    }
    Ok(())
}

fn unless_ended(job: Option<FoundJob>, id: MessageId) -> Result<FoundJob, ErrorCode> {
    let state = job.as_ref().map_or(JobState::Forgotten, |job| job.info.state);
    job.filter(|_| !state.has_ended()).ok_or(ErrorCode::WrongJobState { id, state })
}

/// Cancels a job that has not ended.
fn cancel(logs: &mut Logs<'_>, key: u32, job: &FoundJob, emit: EffectSink<'_>) -> io::Result<()> {
    if let Place::Queued(message) = &job.place
        && let Some((consumer, tag)) = logs.catalog.holder_of(logs.catalog.destinations.get(key), message.first)
        && let Some(mut taken) = logs.catalog.consumers.take(consumer)
    {
        let consumer = logs.catalog.id_base.apply(consumer);
        let tags = tag..tag + 1;
        emit(Effect::LeasesExpired { consumer, tags: tags_of(&tags), cancelled: true });
        match taken.consumer.leases.get(&tag).copied().filter(|_| taken.consumer.confirms_stops) {
            Some(lease) => {
                taken.consumer.set_lease(tags, Lease { is_cancelled: true, ..lease });
                logs.note_ended(job.info.id.0..job.info.id.0 + 1);
            }
            None => logs.end_leases(&mut taken, tags, Ending::Cancel, emit)?,
        }
        logs.put_consumer(taken);
        return Ok(());
    }
    logs.remove_job(key, job, ReleaseReason::Cancelled, emit).map(drop)
}

pub(super) fn run_now(
    logs: &mut Logs<'_>,
    (namespace, queue): (NamespaceId, &str),
    id: Option<MessageId>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    let Some(id) = id else {
        let jobs = logs.catalog.destinations.get(key).details().retrying;
        logs.retry_all_now(key, emit)?;
        return Ok(Outcome::Readied { jobs });
    };
    let job = unless_ended(logs.catalog.job(logs.index, key, id)?, id)?;
    Ok(Outcome::Readied { jobs: end_delay(logs, key, &job, emit)?.into() })
}

/// Ends the wait of a job that is delayed or retrying, and returns whether it was.
fn end_delay(logs: &mut Logs<'_>, key: u32, job: &FoundJob, emit: EffectSink<'_>) -> io::Result<bool> {
    match (job.info.state, &job.place) {
        (JobState::Retrying, Place::Queued(message)) => logs.retry_now(key, message.first, emit)?,
        (JobState::Delayed, _) => logs.make_due([logs.catalog.destinations.get(key).log_id().0, job.info.id.0])?,
        _ => return Ok(false),
    }
    Ok(true)
}

pub(super) fn change_jobs(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    change: &JobChange,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(context.namespace(), &change.queue)?;
    let turn = (Task::Redrive, context.namespace());
    let applies_to =
        |state| change.action.states().contains(&state) && (change.states.is_empty() || change.states.contains(&state));
    if applies_to(JobState::DeadLettered) {
        let dead_letters = logs.catalog.dead_letter_queue(logs.catalog.destinations.get(key));
        logs.catalog.access.grants_of_actor(&context.acting.actor).require(
            Action::Manage,
            Kind::Queue,
            &dead_letters,
        )?;
    }
    if change.action == JobAction::Cancel {
        check_owner(logs, context, key, &change.jobs)?;
    }
    let as_of = change.as_of.unwrap_or(u64::MAX);
    let mut changed = 0;
    let mut skipped = 0;
    for (id, position) in change.jobs.iter().zip(0..) {
        if !logs.budget.allows(turn) {
            logs.report_stop_in(Work::JobChange, key, position);
            break;
        }
        logs.budget.spend(turn, JOB_ROWS);
        let job = logs
            .catalog
            .find_job(logs.index, key, *id)?
            .filter(|job| id.index() <= as_of && applies_to(job.info.state));
        match job {
            Some(job) if change_job(logs, key, &job, (change.action, as_of), emit)? => changed += 1,
            _ => skipped += 1,
        }
        logs.issue_due_receipts(emit);
    }
    Ok(Outcome::Changed { changed, skipped })
}

/// Changes a job that is in one of the states of the action, and returns whether it could.
fn change_job(
    logs: &mut Logs<'_>,
    key: u32,
    job: &FoundJob,
    (action, as_of): (JobAction, u64),
    emit: EffectSink<'_>,
) -> io::Result<bool> {
    let has_failed_since = |logs: &Logs<'_>, key, offset| {
        logs.catalog
            .destinations
            .get(key)
            .annotation(logs.index, offset)
            .map(|it| it.is_some_and(|it| it.failed_in > as_of))
    };
    match (action, &job.place) {
        (_, Place::DeadLetter(holder, message)) if has_failed_since(logs, *holder, message.first)? => Ok(false),
        (JobAction::Cancel, _) => cancel(logs, key, job, emit).map(|()| true),
        (JobAction::Delete, _) => logs.remove_job(key, job, ReleaseReason::Purged, emit),
        (_, Place::DeadLetter(holder, message)) => Ok(!logs.catalog.queue(*holder)?.leased.contains(&message.first)
            && logs.redrive(*holder, message.clone(), None, emit)?),
        (_, Place::Queued(message)) if has_failed_since(logs, key, message.first)? => Ok(false),
        _ => end_delay(logs, key, job, emit),
    }
}
