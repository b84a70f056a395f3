//! Sends jobs that are unique, wait for others or are awaited. Nothing is changed until all checks have passed.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use restante_proto::job::dependencies::{BadRelation, JobRef, JobTarget, Unique, UniqueMode, Wait, WaitProgress};
use restante_proto::job::{JobState, headers};
use restante_proto::limits::{CYCLE_SEARCH_MAX, JOB_RECORD_COST_BYTES};
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::task_and_payload;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Id, Name, SendOutcome, SendRejection, Time};

use super::budget;
use super::fanout::{self, Claims, NotSent, Outgoing};
use crate::catalog::destination::counted_bytes;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::catalog::router::Route;
use crate::entry::actor::{Principal, secure_hash};
use crate::entry::context::EffectSink;
use crate::entry::work::{RESULT_BYTES_PER_ROW, WorkBudget};
use crate::index::annotations::chain_key;
use crate::index::deadline::Deadline;
use crate::index::log::Located;
use crate::index::reason::ReleaseReason;
use crate::index::relations::{Exclusion, JobKey, Node, Phase, UniqueJob, Waiter};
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
    // The delay and the TTL of a waiting job start when its wait ends, unless it has an absolute `deliver_at`.
    let starts_later = logs.catalog.rules().follows_continuations() && send.options.deliver_at.is_none();
    let SendOptions { delay_ms, ttl_ms, .. } = send.options;
    let later = if starts_later && target.wait.is_some() { (delay_ms, ttl_ms) } else { (0, 0) };
    let options = SendOptions { delay_ms: delay_ms - later.0, ttl_ms: ttl_ms - later.1, ..send.options };
    let send = &Outgoing { options, ..send.clone() };
    let waiter = target.wait.as_ref().map(|wait| new_waiter(logs, send, wait, later));
    let node = new_node(logs, send, dependent)?;
    logs.insert_node(job, Node { waiter, ..node })?;
    for (dependency, node, result) in dependencies {
        logs.keep_dependency(dependency, node, result)?;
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

/// The node of a new job, which `dependent` awaits.
fn new_node(logs: &Logs<'_>, send: &Outgoing<'_>, dependent: Option<JobKey>) -> io::Result<Node> {
    let task = task_and_payload(send.contents).0.and_then(|task| Name::new(task).ok());
    let continued = headers::continued_job(send.contents).filter(|_| logs.catalog.rules().reads_control_headers());
    let requester = match (continued, dependent) {
        (None, _) => None,
        // Copy the requester from the waiting job, so that the members of a large group need not each look up the
        // continued job.
        (Some(_), Some(dependent)) => logs.index.jobs.node(dependent)?.requester,
        (Some(continued), None) => requester_of(logs, send, &continued)?,
    };
    Ok(Node { sender: Some(send.context.principal()), task, requester, ..Node::default() })
}

/// The user who has started the flow that `job` belongs to.
fn requester_of(logs: &Logs<'_>, send: &Outgoing<'_>, job: &JobRef) -> io::Result<Option<Principal>> {
    let Ok((key, row)) = resolve(logs, send, job) else { return Ok(None) };
    match logs.index.jobs.nodes.get(row)? {
        Some(node) => Ok(node.requester.or(node.sender)),
        None => logs.catalog.find_job(logs.index, key, job.id)?.map_or(Ok(None), |found| found.sender(logs.index)),
    }
}

fn new_waiter(logs: &Logs<'_>, send: &Outgoing<'_>, wait: &Wait, (delay_ms, ttl_ms): (u64, u64)) -> Waiter {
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
        delay_ms,
        ttl_ms,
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
        let node = logs.dependency_node(key, job.id)?;
        let is_readable = |(node, _): &(Node, Option<Bytes>)| {
            node.belongs_to(send.context.principal())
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

/// The hash under which the queue at `key` knows the unique key of `send`.
fn stored_key(logs: &Logs<'_>, send: &Outgoing<'_>, key: u32, unique: u128) -> io::Result<u128> {
    let is_per_user = logs.catalog.queue(key)?.settings.unique_per_user;
    let Principal(user) = send.context.principal();
    let scoped = |hash: u128| if is_per_user { secure_hash(&[&user.to_le_bytes(), &hash.to_le_bytes()]) } else { hash };
    let log = logs.catalog.destinations.get(key).log_id();
    let has_job = |hash| logs.index.jobs.unique.get(chain_key(log, hash)).map(|last| last.is_some());
    let former = headers::former_unique_key(send.contents).filter(|_| logs.catalog.rules().reads_control_headers());
    Ok(match (scoped(unique), former.map(scoped)) {
        (own, Some(former)) if !has_job(own)? && has_job(former)? => former,
        (own, _) => own,
    })
}

fn send_unique(
    logs: &mut Logs<'_>,
    mut send: Outgoing<'_>,
    key: u32,
    Unique { key: hash, mode }: Unique,
    emit: EffectSink<'_>,
) -> Result<SendOutcome, NotSent> {
    let log = logs.catalog.destinations.get(key).log_id();
    let id = send.context.id;
    let job = [log.0, id.0];
    let now = logs.catalog.time;
    let holds_keys = logs.catalog.rules().holds_unique_keys();
    let unique = stored_key(logs, &send, key, hash)?;
    let last = logs.index.jobs.unique.get(chain_key(log, unique))?.map(|last| *last);
    let mut replaced = None;
    if let Some(last) = last
        && let Some(holder) = key_holder(logs, key, last, mode)?
        && !is_next_run(logs, &send, [log.0, last.id.0], &holder)?
    {
        let UniqueMode::Debounce { max_wait_ms } = mode else {
            if holds_keys {
                merge(logs, &send, key, &holder)?;
            }
            logs.count_merged(key);
            return Ok(SendOutcome::Merged(last.id));
        };
        let node = logs.index.jobs.node([log.0, last.id.0])?;
        let left_ms = last.since.0.saturating_add(max_wait_ms).saturating_sub(now.0);
        // Replacing a job would cancel those that depend on it.
        if left_ms > 0
            && node.dependents == 0
            && !node.is_awaited
            && let Holder::Scheduled(message) | Holder::Queued(message) = holder
        {
            let is_shared =
                node.is_from_worker && logs.catalog.destinations.get(key).shows_all_jobs(&grants(logs, &send));
            if !is_shared && !may_change(logs, &send, key, node.sender) {
                return Err(bad(last.id.0, BadRelation::NotOwner));
            }
            send.options.delay_ms = send.options.delay_ms.min(left_ms);
            if holds_keys {
                send.options.priority = send.options.priority.max(logs.index.run_of(&message)?.priority());
            }
            replaced = Some((last, logs.index.bytes_of(&message)?));
        }
    }
    let route = admit(logs, &send, replaced.map(|(_, bytes)| (key, bytes)))?;
    let exclusion = match mode {
        UniqueMode::UntilEnded if holds_keys => Some(Exclusion::UntilEnded),
        UniqueMode::Debounce { .. } if holds_keys => Some(Exclusion::Debounced),
        _ => None,
    };
    let is_from_worker = exclusion == Some(Exclusion::Debounced)
        && grants(logs, &send).allows(Action::Consume, Kind::Queue, &logs.catalog.destinations.get(key).name);
    let continued = headers::continued_job(send.contents).filter(|_| exclusion == Some(Exclusion::Debounced));
    let is_awaited = match continued.and_then(|job| resolve(logs, &send, &job).ok()) {
        Some((_, continued)) => logs.index.jobs.nodes.get(continued)?.is_some(),
        None => false,
    };
    let node = Node { unique: Some(unique), exclusion, is_from_worker, is_awaited, ..new_node(logs, &send, None)? };
    match (replaced, last.map(|last| [log.0, last.id.0])) {
        (Some((last, _)), _) => remove_replaced(logs, key, last.id, id, emit)?,
        // The new job must not wait for one whose sender may no longer send it.
        (None, Some(last)) if holds_keys && !logs.is_live(last)? => logs.leave_line(last)?,
        _ => {}
    }
    logs.insert_node(job, node)?;
    let is_first = exclusion.is_none() || logs.join_line(job, job)?;
    let since = replaced.map_or(now, |(last, _)| last.since);
    logs.index.jobs.unique.put(chain_key(log, unique), UniqueJob { id, since })?;
    let outcome = if is_first || fanout::due(logs, send.options).is_some() {
        fanout::store(logs, &send, &route, emit)?
    } else {
        fanout::store_waiting(logs, &send, key, Deadline::NEVER, emit)?;
        // Making room for the job may have dropped the one before it.
        logs.pass_turn(log.0, unique)?;
        SendOutcome::Waiting
    };
    Ok(replaced.map_or(outcome, |(last, _)| SendOutcome::Replaced(last.id)))
}

/// Removes the debounced job `id` of the queue at `key`, which the job `by` replaces.
fn remove_replaced(logs: &mut Logs<'_>, key: u32, id: Id, by: Id, emit: EffectSink<'_>) -> io::Result<()> {
    let Some(found) = logs.catalog.find_job(logs.index, key, id)? else { return Ok(()) };
    // A replacement is admitted even at the limits, so its records would grow without a bound there.
    // They must not stop the queue either, as full results do.
    let queue = logs.catalog.queue(key)?;
    let could_stop = !queue.settings.drop_oldest_results && queue.results.bytes >= logs.catalog.result_limit(queue) / 2;
    if could_stop || !logs.catalog.admits_more(key, JOB_RECORD_COST_BYTES) {
        return logs.remove_job(key, &found, ReleaseReason::Purged, emit).map(drop);
    }
    logs.remove_job(key, &found, ReleaseReason::Cancelled, emit)?;
    logs.record_replacement(key, by)
}

/// The location of the job that holds a unique key.
enum Holder {
    Scheduled(Located),
    Queued(Located),
    /// It is in its queue, and has been leased.
    Started(Located),
    /// It was acked, and its continuation is not over.
    Continued,
}

/// Returns where the newest job of a unique key is, if it still holds the key. A job that is about to be removed does
/// not hold it, because a send that is merged into that job would be lost.
fn key_holder(logs: &Logs<'_>, key: u32, last: UniqueJob, mode: UniqueMode) -> io::Result<Option<Holder>> {
    let queue = logs.catalog.destinations.get(key);
    let job = [queue.log_id().0, last.id.0];
    if logs.index.jobs.nodes.get(job)?.is_some_and(|node| node.continuation.is_some() && node.is_active()) {
        return Ok((mode == UniqueMode::UntilEnded).then_some(Holder::Continued));
    }
    let Some(FoundJob { info, place }) = logs.catalog.find_job(logs.index, key, last.id)? else { return Ok(None) };
    Ok(match place {
        Place::Scheduled(message) if logs.will_deliver(job)? => Some(Holder::Scheduled(message)),
        Place::Queued(message) if info.state != JobState::Cancelled && !logs.awaits_purge(key, message.first) => {
            let history = queue.history(logs.index, message.first)?;
            let has_started = info.state == JobState::InFlight || history.is_some_and(|it| !it.is_only_gap());
            match has_started {
                true => (mode == UniqueMode::UntilEnded).then_some(Holder::Started(message)),
                false => Some(Holder::Queued(message)),
            }
        }
        _ => None,
    })
}

/// Whether `send` comes from `holder`, or from a job that it waits for. Merging it would end a series of runs.
fn is_next_run(logs: &mut Logs<'_>, send: &Outgoing<'_>, holder: JobKey, place: &Holder) -> io::Result<bool> {
    let parent = headers::parent_job(send.contents).filter(|_| logs.catalog.rules().reads_control_headers());
    let Some((_, parent)) = parent.and_then(|job| resolve(logs, send, &job).ok()) else { return Ok(false) };
    // A continuation can run before the ack that names it has arrived.
    if headers::continued_by_parent(send.contents).is_some_and(|continued| holder[1] <= continued.0)
        && matches!(place, Holder::Continued | Holder::Started(_))
    {
        return Ok(true);
    }
    if logs.index.jobs.node(holder)?.continuation.is_none() {
        return Ok(parent == holder);
    }
    let (waits, rows) = logs.index.jobs.waits_for(holder, parent, CYCLE_SEARCH_MAX)?;
    logs.work.sending += rows * WorkBudget::ROW;
    // If the search reached its limit, do not merge: an extra run is safer than a lost one.
    Ok(waits.unwrap_or(true))
}

/// Makes the holder of a key at least as urgent as the send that is merged into it.
fn merge(logs: &mut Logs<'_>, send: &Outgoing<'_>, key: u32, holder: &Holder) -> io::Result<()> {
    let priority = send.options.priority;
    match holder {
        Holder::Queued(message) | Holder::Started(message) if logs.index.run_of(message)?.priority() < priority => {
            logs.raise_priority(key, message, priority)
        }
        Holder::Scheduled(message) => {
            if logs.index.run_of(message)?.priority() < priority {
                logs.index.runs.get_mut(message.span.run)?.extra_mut().priority = priority;
            }
            let due = fanout::due(logs, send.options).unwrap_or(Deadline::elapsed(logs.catalog.time));
            logs.advance_due([logs.catalog.destinations.get(key).log_id().0, message.span.run.0], due)
        }
        _ => Ok(()),
    }
}
