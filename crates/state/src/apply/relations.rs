//! Sends jobs that are unique, wait for others or are awaited. Nothing is changed until all checks have passed.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::job::dependencies::{BadRelation, JobRef, JobTarget, Unique, UniqueMode, Wait, WaitProgress};
use restante_proto::limits::{CYCLE_SEARCH_MAX, JOB_RECORD_COST_BYTES};
use restante_proto::messaging::sharing::Target;
use restante_proto::request::command::task_and_payload;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Id, Name, SendOutcome, SendRejection, Time};

use super::budget;
use super::fanout::{self, Claims, NotSent, Outgoing};
use crate::catalog::destination::counted_bytes;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::catalog::router::Route;
use crate::entry::actor::Principal;
use crate::entry::context::EffectSink;
use crate::entry::work::{RESULT_BYTES_PER_ROW, WorkBudget};
use crate::index::annotations::chain_key;
use crate::index::deadline::Deadline;
use crate::index::reason::ReleaseReason;
use crate::index::relations::{JobKey, Node, Phase, UniqueJob, Waiter};
use crate::logs::Logs;

fn bad(id: u64, problem: BadRelation) -> NotSent {
    SendRejection::Relation { job: Id(id), problem }.into()
}

pub(super) fn send_job(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    target: &JobTarget,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    let send = &Outgoing { to: Target::Queue(&target.queue), ..*send };
    let key = logs.catalog.usable_queue(send.context.namespace(), &target.queue).ok_or(SendRejection::NoSuchQueue)?;
    if let Some(unique) = target.unique {
        return send_unique(logs, send.clone(), key, unique, emit);
    }
    let dependencies = find_dependencies(logs, send, target.depends_on())?;
    let keys = Vec::from_iter(dependencies.iter().map(|(key, ..)| *key));
    let dependent = target.awaited_by.as_ref().map(|job| find_expecting(logs, send, job, &keys)).transpose()?;
    let route = admit(logs, send, None)?;
    if dependent.is_none() && target.wait.is_none() {
        return Ok(fanout::store(logs, send, &route, emit)?);
    }
    keys.iter().chain(&dependent).try_for_each(|other| logs.restart_timeouts(*other))?;
    // The rows come first, because making room for the job can drop one of its dependencies.
    let job = [logs.catalog.destinations.get(key).log_id().0, send.context.id.0];
    let waiter = target.wait.as_ref().map(|wait| new_waiter(logs, send, wait));
    logs.insert_node(job, Node { waiter, ..new_node(send) })?;
    for (dependency, node, result) in dependencies {
        if logs.index.jobs.nodes.get(dependency)?.is_none() {
            logs.insert_node(dependency, node)?;
        }
        if result.is_some() {
            logs.keep_result(dependency, result)?;
        }
        logs.add_dependency(job, dependency)?;
    }
    dependent.map_or(Ok(()), |dependent| logs.add_dependency(dependent, job))?;
    let Some(waiter) = waiter else { return Ok(fanout::store(logs, send, &route, emit)?) };
    let expects_more = waiter.progress.total as usize > keys.len();
    let timeout = waiter.next_check(expects_more, logs.catalog.stamp()).unwrap_or(Deadline::NEVER);
    fanout::store_waiting(logs, send, key, timeout, emit)?;
    keys.into_iter().try_for_each(|dependency| logs.count_dependency(job, dependency, emit))?;
    logs.release_if_complete(job, emit)?;
    Ok(SendOutcome::Waiting)
}

/// Routes a job and checks the storage limits. `replaced` has the queue and the content size of a job that it removes.
fn admit(logs: &mut Logs<'_>, send: &Outgoing<'_>, replaced: Option<(u32, u64)>) -> Result<Route, NotSent> {
    let mut routed = [(send.clone(), fanout::route(logs, send, &Claims::replacing(replaced))?)];
    budget::admit(logs, send, &mut routed, replaced.map_or(0, |(_, bytes)| counted_bytes(1, bytes)))?;
    let [(_, route)] = routed;
    Ok(route)
}

fn new_node(send: &Outgoing<'_>) -> Node {
    let task = task_and_payload(send.contents).0.and_then(|task| Name::new(task).ok());
    Node { sender: Some(send.context.principal()), task, ..Node::default() }
}

fn new_waiter(logs: &Logs<'_>, send: &Outgoing<'_>, wait: &Wait) -> Waiter {
    let Wait { ref depends_on, expects, timeout_ms, on_failure, is_barrier } = *wait;
    Waiter {
        progress: WaitProgress {
            total: depends_on.len() as u32 + expects,
            on_failure,
            is_barrier,
            ..WaitProgress::default()
        },
        phase: Phase::Waiting,
        timeout_ms,
        timeout_at: Time(logs.catalog.time.0.saturating_add(timeout_ms)),
        not_before: fanout::due(logs, send.options),
        removed: 0,
        expires_at: fanout::expiry(logs, send.options),
    }
}

fn grants(logs: &Logs<'_>, send: &Outgoing<'_>) -> Grants {
    logs.catalog.access.grants_of_actor(&send.context.acting.actor)
}

/// Whether the sender of `send` may replace or add to a job of `owner` in the queue at `key`.
fn may_change(logs: &Logs<'_>, send: &Outgoing<'_>, key: u32, owner: Option<Principal>) -> bool {
    owner == Some(send.context.principal())
        || grants(logs, send).allows(Action::Manage, Kind::Queue, &logs.catalog.destinations.get(key).name)
}

/// The key of the queue of a job that a send names, and that of the job.
fn resolve(logs: &Logs<'_>, send: &Outgoing<'_>, job: &JobRef) -> Result<(u32, JobKey), NotSent> {
    let key = logs.catalog.destinations.queue_key(send.context.namespace(), &job.queue);
    let key = key.ok_or_else(|| bad(job.id.0, BadRelation::Missing))?;
    Ok((key, [logs.catalog.destinations.get(key).log_id().0, job.id.0]))
}

/// The nodes that existing jobs need as dependencies, and the results that must be copied from their records.
fn find_dependencies(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    jobs: &[JobRef],
) -> Result<Vec<(JobKey, Node, Option<Bytes>)>, NotSent> {
    let mut nodes = Vec::with_capacity(jobs.len());
    let mut known_grants = None;
    let mut storage = None;
    for job in jobs {
        logs.work.sending += 4 * WorkBudget::ROW;
        let (key, dependency) = resolve(logs, send, job)?;
        let node = match logs.index.jobs.nodes.get(dependency)? {
            Some(node) if node.dependents > 0 || node.ended.is_none() => Some((node.into_owned(), None)),
            _ => logs.catalog.find_job(logs.index, key, job.id)?.map(|found| node_for(logs, found)).transpose()?,
        };
        let is_readable = |(node, _): &(Node, Option<Bytes>)| {
            node.sender == Some(send.context.principal())
                || logs
                    .catalog
                    .destinations
                    .get(key)
                    .shows_all_jobs(known_grants.get_or_insert_with(|| grants(logs, send)))
        };
        let (node, result) = node.filter(is_readable).ok_or_else(|| bad(job.id.0, BadRelation::Missing))?;
        let bytes = result.as_ref().map_or(0, Bytes::len) as u64;
        logs.work.sending += bytes * WorkBudget::ROW / RESULT_BYTES_PER_ROW;
        if bytes > 0
            && let Some(storage) = storage.get_or_insert_with(|| logs.catalog.budget(send.context.namespace(), None))
        {
            storage.check_quota()?;
            let owner = logs.catalog.destinations.get(key).account;
            storage.claim(logs.catalog, send.context.principal(), owner, bytes).map_err(SendRejection::from)?;
        }
        nodes.push((dependency, node, result));
    }
    Ok(nodes)
}

fn node_for(logs: &mut Logs<'_>, found: FoundJob) -> io::Result<(Node, Option<Bytes>)> {
    let (ended, task) = match &found.place {
        Place::Ended(job) => (true, job.details.as_ref().and_then(|details| details.summary.task.clone())),
        Place::DeadLetter(_, message) => (true, logs.index.task_of(message)?),
        Place::Queued(message) | Place::Scheduled(message) => (false, logs.index.task_of(message)?),
    };
    let mut is_dead_letter = false;
    // Deleting a dead letter that 0.2 has stored notifies no dependent job, so treat that dependency as permanently failed.
    if let Place::DeadLetter(key, message) = &found.place {
        let annotation = logs.catalog.destinations.get(*key).annotation(logs.index, message.first)?;
        is_dead_letter =
            annotation.is_some_and(|it| it.dead_job.is_some_and(|dead| logs.catalog.owner_of(dead.origin).is_some()));
    }
    let sender = found.sender(logs.index)?;
    let ended = ended.then_some(found.info.state);
    Ok((Node { sender, task, ended, is_dead_letter, ..Node::default() }, found.info.result))
}

/// Checks that `job` can await a new job that has these dependencies.
fn find_expecting(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    job: &JobRef,
    dependencies: &[JobKey],
) -> Result<JobKey, NotSent> {
    let (key, waiter @ [_, id]) = resolve(logs, send, job)?;
    let problem = match logs.index.jobs.nodes.get(waiter)? {
        Some(node) if !may_change(logs, send, key, node.sender) => BadRelation::NotOwner,
        Some(node) if node.waiting().is_some_and(|it| it.progress.sent < it.progress.total) => {
            return check_for_cycle(logs, waiter, BTreeSet::from_iter(dependencies)).map(|()| waiter);
        }
        None if logs.catalog.find_job(logs.index, key, job.id)?.is_none() => BadRelation::Missing,
        _ => BadRelation::NotExpecting,
    };
    Err(bad(id, problem))
}

/// Checks that none of `dependencies` is `waiter` or waits for it, however indirectly.
fn check_for_cycle(logs: &mut Logs<'_>, waiter: JobKey, dependencies: BTreeSet<&JobKey>) -> Result<(), NotSent> {
    let mut pending = vec![waiter];
    let mut seen = BTreeSet::new();
    let mut followed = 0;
    while let Some(job) = pending.pop().filter(|_| !dependencies.is_empty()) {
        if dependencies.contains(&job) {
            return Err(bad(job[1], BadRelation::Cycle));
        }
        let mut from = 0;
        while let Some(dependent) = logs.index.jobs.first_dependent(job, from)? {
            from = dependent[1].saturating_add(1);
            followed += 1;
            logs.work.sending += WorkBudget::ROW;
            if followed > CYCLE_SEARCH_MAX {
                return Err(bad(waiter[1], BadRelation::TooManyDependents));
            }
            pending.extend(seen.insert(dependent).then_some(dependent));
        }
    }
    Ok(())
}

fn send_unique(
    logs: &mut Logs<'_>,
    mut send: Outgoing<'_>,
    key: u32,
    unique: Unique,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    let log = logs.catalog.destinations.get(key).log_id();
    let id = send.context.id;
    let now = logs.catalog.time;
    let mut replaced = None;
    if let Some((last, bytes)) = key_holder(logs, key, unique)? {
        let UniqueMode::Debounce { max_wait_ms } = unique.mode else { return Ok(SendOutcome::Merged(last.id)) };
        let node = logs.index.jobs.node([log.0, last.id.0])?;
        let left_ms = last.since.0.saturating_add(max_wait_ms).saturating_sub(now.0);
        // Replacing a job would cancel those that depend on it.
        if left_ms > 0 && node.dependents == 0 {
            if !may_change(logs, &send, key, node.sender) {
                return Err(bad(last.id.0, BadRelation::NotOwner));
            }
            send.options.delay_ms = send.options.delay_ms.min(left_ms);
            replaced = Some((last, bytes));
        }
    }
    let route = admit(logs, &send, replaced.map(|(_, bytes)| (key, bytes)))?;
    if let Some((last, _)) = replaced
        && let Some(found) = logs.catalog.find_job(logs.index, key, last.id)?
    {
        // A replacement is admitted even at the limits, so its records would grow without a bound there.
        // They must not stop the queue either, as full results do.
        let queue = logs.catalog.queue(key)?;
        if queue.results.bytes >= logs.catalog.result_limit(queue) / 2
            || !logs.catalog.admits_more(key, JOB_RECORD_COST_BYTES)
        {
            logs.remove_job(key, &found, ReleaseReason::Purged, emit)?;
        } else {
            logs.remove_job(key, &found, ReleaseReason::Cancelled, emit)?;
            logs.record_replacement(key, id)?;
        }
    }
    logs.insert_node([log.0, id.0], Node { unique: Some(unique.key), ..new_node(&send) })?;
    let since = replaced.map_or(now, |(last, _)| last.since);
    logs.index.jobs.unique.put(chain_key(log, unique.key), UniqueJob { id, since })?;
    let outcome = fanout::store(logs, &send, &route, emit)?;
    Ok(replaced.map_or(outcome, |(last, _)| SendOutcome::Replaced(last.id)))
}

/// The job that holds a unique key, and its content size. One that is about to be removed holds none, or a merged send would be lost.
fn key_holder(logs: &Logs<'_>, key: u32, unique: Unique) -> io::Result<Option<(UniqueJob, u64)>> {
    let queue = logs.catalog.destinations.get(key);
    let Some(last) = logs.index.jobs.unique.get(chain_key(queue.log_id(), unique.key))? else { return Ok(None) };
    let Some(FoundJob { info, place }) = logs.catalog.find_job(logs.index, key, last.id)? else { return Ok(None) };
    let message = match place {
        Place::Scheduled(message) if logs.will_deliver([queue.log_id().0, last.id.0])? => message,
        Place::Queued(message) if info.state != JobState::Cancelled && !logs.awaits_purge(key, message.first) => {
            let has_started = info.state == JobState::InFlight || queue.history(logs.index, message.first)?.is_some();
            if has_started && unique.mode != UniqueMode::UntilEnded {
                return Ok(None);
            }
            message
        }
        _ => return Ok(None),
    };
    Ok(Some((*last, logs.index.bytes_of(&message)?)))
}
