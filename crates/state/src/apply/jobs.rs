//! Cancels, retries, requeues and deletes jobs, and ends their wait.

use std::io;

use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobChange};
use restante_proto::request::operation::Outcome;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, MessageId, NamespaceId};

use crate::catalog::queuing::consumers::Taken;
use crate::catalog::queuing::consumers::tags_of;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::catalog::queuing::leases::{Lease, Stop};
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;
use crate::entry::work::Work;
use crate::index::cancelled::CancelledJob;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::logs::Logs;
use crate::logs::leases::Ending;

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
        job => cancel(logs, key, &unless_ended(job, id)?, false, emit)?,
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

/// The consumer that holds the lease on a job, and the tag of that lease.
fn take_holder(logs: &mut Logs<'_>, key: u32, job: &FoundJob) -> Option<(Taken, u64)> {
    let Place::Queued(message) = &job.place else { return None };
    let (consumer, tag) = logs.catalog.holder_of(logs.catalog.destinations.get(key), message.first)?;
    Some((logs.catalog.consumers.take(consumer)?, tag))
}

/// Cancels a job that has not ended, and keeps it for a retry. A job of a bulk cancel comes back with its dependencies.
fn cancel(logs: &mut Logs<'_>, key: u32, job: &FoundJob, is_bulk: bool, emit: EffectSink<'_>) -> io::Result<()> {
    if let Some((mut taken, tag)) = take_holder(logs, key, job) {
        let tags = tag..tag + 1;
        let lease = *taken.consumer.leases.get(&tag).ok_or_else(|| inconsistent("a lease is missing"))?;
        let id = job.info.id.0;
        if lease.stop.is_some() {
            logs.stop_leases(&mut taken, tags, Stop::Cancel, emit);
            logs.note_ended(id..id + 1);
        } else {
            let consumer = logs.catalog.id_base.apply(taken.id);
            emit(Effect::LeasesExpired { consumer, tags: tags_of(&tags), cancelled: true });
            if taken.consumer.confirms_stops {
                taken.consumer.set_lease(tags, Lease { is_cancelled: true, ..lease });
                logs.note_ended(id..id + 1);
            } else {
                // The attempt may go on unnoticed, so a retry must wait for the end that the lease would have had.
                let until = logs.stop_deadline(&taken.consumer, lease);
                logs.end_leases(&mut taken, tags, Ending::Cancel, emit)?;
                logs.delay_retry(key, job.info.id, until)?;
            }
        }
        logs.put_consumer(taken);
        return Ok(());
    }
    match &job.place {
        Place::Queued(message) if logs.awaits_purge(key, message.first) => {}
        Place::Queued(message) => logs.keep_queued(key, message.first)?,
        _ => logs.keep_scheduled(key, job.info.id, is_bulk)?,
    }
    logs.remove_job(key, job, ReleaseReason::Cancelled, emit).map(drop)
}

/// Stops the attempt of a leased job, and has the job return to its queue. Returns `false` if the job is not leased.
fn requeue(logs: &mut Logs<'_>, key: u32, job: &FoundJob, emit: EffectSink<'_>) -> bool {
    let Some((mut taken, tag)) = take_holder(logs, key, job) else { return false };
    logs.stop_leases(&mut taken, tag..tag + 1, Stop::Requeue, emit);
    logs.put_consumer(taken);
    true
}

/// Brings back a cancelled job that is kept, unless its queue is full. Returns whether it could.
fn retry_cancelled(logs: &mut Logs<'_>, key: u32, job: &CancelledJob, emit: EffectSink<'_>) -> io::Result<bool> {
    let id = job.span.first_message();
    let is_full = logs.catalog.is_full_itself(key, logs.index.content_bytes(job.span)?, 0);
    if is_full || !logs.restore_cancelled(key, id)? {
        return Ok(false);
    }
    let job = [logs.catalog.destinations.get(key).log_id().0, id.0];
    if logs.index.jobs.nodes.get(job)?.is_some() {
        logs.release_if_complete(job, emit)?;
    }
    Ok(true)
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
    // A bulk action, which has an `as_of`, changes cancelled jobs only if it names that state.
    let applies_to = |state| match change.states.is_empty() {
        true if change.as_of.is_some() => change.action.states().contains(&state),
        is_unfiltered => change.action.applies_to(state) && (is_unfiltered || change.states.contains(&state)),
    };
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
            Some(job) if change_job(logs, key, &job, change, emit)? => changed += 1,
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
    change: &JobChange,
    emit: EffectSink<'_>,
) -> io::Result<bool> {
    let as_of = change.as_of.unwrap_or(u64::MAX);
    let has_failed_since = |logs: &Logs<'_>, key, offset| {
        logs.catalog
            .destinations
            .get(key)
            .annotation(logs.index, offset)
            .map(|it| it.is_some_and(|it| it.failed_in > as_of))
    };
    match (change.action, &job.place) {
        (_, Place::DeadLetter(holder, message)) if has_failed_since(logs, *holder, message.first)? => Ok(false),
        (_, Place::Cancelled(kept)) if kept.annotation.failed_in > as_of => Ok(false),
        (JobAction::Requeue, _) => Ok(requeue(logs, key, job, emit)),
        (JobAction::Retry, Place::Cancelled(kept)) => retry_cancelled(logs, key, kept, emit),
        // The worker of this job has yet to confirm the cancel.
        (JobAction::Retry, _) if job.info.state == JobState::Cancelled => {
            Ok(logs.catalog.rules().keeps_cancelled_jobs() && requeue(logs, key, job, emit))
        }
        (JobAction::Cancel, _) => cancel(logs, key, job, change.as_of.is_some(), emit).map(|()| true),
        (JobAction::Delete, _) => logs.remove_job(key, job, ReleaseReason::Purged, emit),
        (_, Place::DeadLetter(holder, message)) => Ok(!logs.catalog.queue(*holder)?.leased.contains(&message.first)
            && logs.redrive(*holder, message.clone(), None, emit)?),
        (_, Place::Queued(message)) if has_failed_since(logs, key, message.first)? => Ok(false),
        _ => end_delay(logs, key, job, emit),
    }
}
