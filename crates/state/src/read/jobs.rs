//! Describes jobs, their dependencies and their tasks.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use restante_proto::job::dependencies::{Dependency, JobRef, OnFailure};
use restante_proto::job::search::{Attempt, JobDetails, start_of};
use restante_proto::job::statistics::TaskStats;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::limits::{
    CONTINUATIONS_FOLLOWED_MAX, DEPENDENTS_COUNTED_MAX, DEPENDENTS_SHOWN_MAX, SHORT_ERROR_BYTES,
    SHOWN_PAYLOAD_BYTES_MAX,
};
use restante_proto::request::query::Page;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{ErrorCode, Id, MessageId, Name, Time};

use super::contents::ContentCache;
use super::pages::{Reader, capped};
use super::scan::{PartialPage, Scan, ScanStop};
use crate::catalog::destination::{Destination, Queue};
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::entry::actor::Principal;
use crate::entry::context::RequestError;
use crate::entry::work::WorkBudget;
use crate::index::annotations::Labels;
use crate::index::deadline::Deadline;
use crate::index::log::{Located, LogId};
use crate::index::relations::{Continuation, DependsOn, JobKey, Node, Phase};
use crate::index::results::EndedJob;

/// The units that it takes to find a job by its id.
const LOOKUP_UNITS: u64 = 8 * WorkBudget::ROW;

pub(super) fn may_use(grants: &Grants, queue: &Destination) -> bool {
    [Action::Consume, Action::Send].into_iter().any(|action| grants.allows(action, Kind::Queue, &queue.name))
}

impl Reader<'_> {
    pub(super) fn is_own(&self, grants: &Grants, key: u32, job: &FoundJob) -> io::Result<bool> {
        let row = [self.catalog.destinations.get(key).log_id().0, job.info.id.0];
        self.index.jobs.is_own(row, job.sender(self.index)?, Principal::of(grants.actor()))
    }

    fn shows_job(&self, grants: &Grants, key: u32, job: &FoundJob) -> io::Result<bool> {
        Ok(self.catalog.destinations.get(key).shows_all_jobs(grants) || self.is_own(grants, key, job)?)
    }

    /// Like `Catalog::job`, for the holder of `grants`.
    pub(super) fn visible_job(
        &self,
        grants: &Grants,
        key: u32,
        id: MessageId,
    ) -> Result<Option<FoundJob>, RequestError> {
        let job = match self.catalog.job(self.index, key, id)? {
            None => self.linked_job([self.catalog.destinations.get(key).log_id().0, id.0])?,
            job => job,
        };
        match job {
            Some(job) if !self.shows_job(grants, key, &job)? => Err(ErrorCode::NoSuchJob { id }.into()),
            job => Ok(job),
        }
    }

    /// A job without a record that has continued, or is a continuation. Those who wait for the first job must be able to follow it.
    fn linked_job(&self, job: JobKey) -> io::Result<Option<FoundJob>> {
        let node = self.index.jobs.nodes.get(job)?.filter(|it| it.continuation.is_some() || it.continues.is_some());
        let Some((node, state)) = node.and_then(|node| node.ended.map(|state| (node, state))) else { return Ok(None) };
        let info = JobInfo { result: self.kept_result(job, &node)?, ..JobInfo::new(Id(job[1]), state) };
        Ok(Some(FoundJob { info, place: Place::Ended(EndedJob { sender: node.sender, ..EndedJob::default() }) }))
    }

    /// The result that a node keeps, or the one that names its continuation.
    fn kept_result(&self, job: JobKey, node: &Node) -> io::Result<Option<Bytes>> {
        if let Some([log, id]) = node.continuation.map(|it| it.job)
            && let Some(key) = self.catalog.owner_of(LogId(log))
        {
            let queue = self.catalog.destinations.get(key).name.clone();
            return Ok(Some(JobRef { queue, id: Id(id) }.to_continuation()));
        }
        Ok(node
            .result_bytes
            .map(|_| self.index.jobs.results.get(job))
            .transpose()?
            .flatten()
            .map(|kept| kept.0.clone()))
    }

    /// Returns the result of the last acked job among `job` and its continuations. A barrier has no result of its own,
    /// so a reference to the barrier is returned instead.
    fn final_result(&self, mut job: JobKey, mut node: Node) -> io::Result<Option<Bytes>> {
        for _ in 0..CONTINUATIONS_FOLLOWED_MAX {
            let Some(Continuation { job: next, .. }) = node.continuation else { break };
            let next_node = self.index.jobs.node(next)?;
            if next_node.ended != Some(JobState::Acked) || next_node.waiter.is_some_and(|it| it.progress.is_barrier) {
                break;
            }
            job = next;
            node = next_node;
        }
        self.kept_result(job, &node)
    }

    fn job_details(&self, grants: &Grants, job: &JobRef, cache: &mut ContentCache) -> Result<JobDetails, ScanStop> {
        let key = self.catalog.queue_key(grants.namespace(), &job.queue)?;
        let Some(found) = self.visible_job(grants, key, job.id).map_err(ScanStop::Failed)? else {
            return Ok(JobDetails::new(JobInfo::new(job.id, JobState::Forgotten)));
        };
        let may_read = grants.allows(Action::Consume, Kind::Queue, &job.queue) || self.is_own(grants, key, &found)?;
        let (mut details, _) = self.describe_job(key, found, cache)?;
        details.arguments =
            Bytes::copy_from_slice(start_of(&details.arguments, if may_read { SHOWN_PAYLOAD_BYTES_MAX } else { 0 }));
        if !may_read {
            details.group = None;
            details.key = None;
            details.unique_key = None;
        }
        let row = [self.catalog.destinations.get(key).log_id().0, job.id.0];
        details.affected = self.count_affected(grants, row, &details)?;
        let mut from = 0;
        for _ in 0..DEPENDENTS_SHOWN_MAX {
            let Some([log, id]) = self.index.jobs.first_dependent(row, from)? else { break };
            let queue = self.catalog.owner_of(LogId(log)).map(|key| self.catalog.destinations.get(key));
            details
                .dependents
                .extend(queue.filter(|it| may_use(grants, it)).map(|it| JobRef { queue: it.name.clone(), id: Id(id) }));
            from = id.saturating_add(1);
        }
        Ok(details)
    }

    /// Counts the jobs that a cancel of `job` would cancel too, or that its retry would bring back.
    fn count_affected(&self, grants: &Grants, job: JobKey, details: &JobDetails) -> io::Result<u32> {
        let is_retry = details.retry_until.is_some();
        if details.info.state.has_ended() && !is_retry {
            return Ok(0);
        }
        let mut pending = vec![job];
        let mut seen = BTreeSet::new();
        let mut examined = 0;
        let mut affected = 0;
        while let Some(next) = pending.pop() {
            let mut from = 0;
            while examined < DEPENDENTS_COUNTED_MAX
                && let Some(dependent @ [log, id]) = self.index.jobs.first_dependent(next, from)?
            {
                examined += 1;
                from = id.saturating_add(1);
                let node = self.index.jobs.node(dependent)?;
                let is_affected = match is_retry {
                    true => {
                        node.waiter.is_some_and(|it| it.phase != Phase::Released)
                            && self
                                .index
                                .jobs
                                .cancelled_job(LogId(log), Id(id))?
                                .is_some_and(|it| it.follows_dependency)
                    }
                    false => node.waiting().is_some_and(|it| it.progress.on_failure != OnFailure::Run),
                };
                // An acked job passes the verdict of its continuation on to its own dependents.
                let passes_on = node.continuation.is_some_and(|it| it.job == next);
                if (is_affected || passes_on) && seen.insert(dependent) {
                    let queue = self.catalog.owner_of(LogId(log)).map(|key| self.catalog.destinations.get(key));
                    affected += u32::from(is_affected && queue.is_some_and(|queue| may_use(grants, queue)));
                    pending.push(dependent);
                }
            }
        }
        Ok(affected)
    }

    /// Describes a job of the queue at `key`, without its dependents. Also returns whether it has the text that `cache` searches for.
    pub(super) fn describe_job(
        &self,
        key: u32,
        job: FoundJob,
        cache: &mut ContentCache,
    ) -> Result<(JobDetails, bool), ScanStop> {
        let queue = self.catalog.destinations.get(key);
        let cause = (!job.info.state.has_ended()).then(|| self.catalog.job_cause(self.index, queue, &job));
        let mut details = JobDetails { cause: cause.transpose()?, ..JobDetails::new(job.info) };
        if self.catalog.queue(key)?.jobs.relation_bytes > 0 {
            let node = self.index.jobs.nodes.get([queue.log_id().0, details.info.id.0])?;
            details.unique_key = node.as_ref().filter(|node| node.ended.is_none()).and_then(|node| node.unique);
            details.wait = node.and_then(|node| node.waiter).map(|waiter| waiter.progress);
        }
        let (annotation, labels, message) = match job.place {
            Place::Ended(ended) => {
                details.replaced_by = ended.replaced_by;
                if let Some(kept) = ended.details.map(|kept| *kept) {
                    details.sent_at = Some(kept.sent_at);
                    details.history = kept.history;
                    details.task = kept.summary.task;
                    details.arguments = kept.summary.arguments;
                    details.payload_bytes = kept.summary.payload_bytes;
                }
                let has_text = cache.has_text(&details.arguments);
                return Ok((details, has_text));
            }
            Place::Queued(message) => (queue.annotation(self.index, message.first)?, None, message),
            Place::DeadLetter(key, message) => {
                (self.catalog.destinations.get(key).annotation(self.index, message.first)?, None, message)
            }
            Place::Scheduled(message) => {
                let scheduled = self.index.scheduled_copy([queue.log_id().0, details.info.id.0])?;
                (None, scheduled.map(|it| it.labels), message)
            }
            Place::Cancelled(kept) => {
                let Queue { settings, cancelled, .. } = self.catalog.queue(key)?;
                let kept_ms =
                    if kept.number <= cancelled.purged_up_to { 0 } else { settings.effective_cancelled_ttl_ms() };
                let until = Deadline::elapsed(kept.at.0).plus_ms(kept_ms);
                details.retry_until = Some(until.to_utc(self.catalog.stamp()));
                (Some(Cow::Owned(kept.annotation)), Some(kept.labels), Located::new(0, kept.span))
            }
        };
        let labels = labels.or(annotation.as_ref().map(|annotation| annotation.labels())).unwrap_or_default();
        let has_text = cache.describe(self, &message, labels != Labels::default(), &mut details)?;
        details.history = annotation.map(|annotation| annotation.failures.clone()).unwrap_or_default();
        details.history.extend(details.info.consumer.and_then(|_| self.running_attempt(queue, message.first)));
        Ok((details, has_text))
    }

    fn running_attempt(&self, queue: &Destination, offset: u64) -> Option<Attempt> {
        let (id, tag) = self.catalog.holder_of(queue, offset)?;
        let consumer = self.catalog.consumers.get(id)?;
        let started_at = Deadline::elapsed(consumer.leases.get(&tag)?.granted_at?).to_utc(self.catalog.stamp());
        Some(Attempt { worker: consumer.label.short(), started_at, ended_at: None, error: None })
    }

    pub(super) fn tasks(&self, key: u32, now: Time) -> io::Result<Vec<TaskStats>> {
        let LogId(log) = self.catalog.destinations.get(key).log_id();
        let mut next = Some(0);
        let mut tasks = Vec::new();
        while let Some(from) = next
            && let Some(([_, hash], stats)) = self.index.jobs.tasks.first([log, from], [log, u64::MAX])?
        {
            tasks.push(stats.into_owned());
            next = hash.checked_add(1);
        }
        tasks.iter_mut().for_each(|stats| stats.advance(now));
        tasks.sort_unstable_by(|a, b| a.task.cmp(&b.task));
        Ok(tasks)
    }

    fn dependency(
        &self,
        position: u32,
        DependsOn(job @ [log, id]): DependsOn,
        with_result: bool,
    ) -> io::Result<Dependency> {
        let node = self.index.jobs.node(job)?;
        let key = self.catalog.owner_of(LogId(log));
        // The node has all that there is to say about most dependencies.
        let found = key
            .filter(|_| node.ended != Some(JobState::Acked))
            .map(|key| self.catalog.find_job(self.index, key, Id(id)));
        let ended = JobInfo::new(Id(id), key.and(node.ended).unwrap_or(JobState::Forgotten));
        let JobInfo { id, state, error, .. } = found.transpose()?.flatten().map_or(ended, |found| found.info);
        let result = match key {
            Some(_) if with_result => self.final_result(job, node.clone())?,
            Some(_) if node.continuation.is_some() => self.kept_result(job, &node)?,
            _ => None,
        };
        Ok(Dependency {
            position,
            queue: key.map(|key| self.catalog.destinations.get(key).name.clone()),
            id,
            task: node.task,
            state,
            error: error.map(|error| error[..error.floor_char_boundary(SHORT_ERROR_BYTES)].to_owned()),
            result,
            wait: node.waiter.map(|waiter| waiter.progress),
        })
    }
}

/// Answers `Query::JobDetails`.
pub(super) fn details<'a>(grants: &'a Grants, job: &'a JobRef) -> Scan<'a, Box<JobDetails>> {
    let mut cache = ContentCache::default();
    Scan::new(move |reader, step| {
        step.begin_item()?;
        let details = reader.job_details(grants, job, &mut cache)?;
        step.spend(
            LOOKUP_UNITS
                + cache.locked_units
                + WorkBudget::ROW * (details.dependents.len() as u64 + 2 * u64::from(details.affected)),
        );
        Ok(Box::new(details))
    })
}

/// Answers `Query::Dependencies`. The page has at least one item, whatever `bytes_left` is.
pub(super) fn dependencies<'a>(
    grants: &'a Grants,
    job: &'a JobRef,
    (mut position, limit, with_results): (u32, u32, bool),
    mut bytes_left: usize,
) -> Scan<'a, Page<Dependency>> {
    let mut items = Vec::new();
    Scan::new(move |reader, step| {
        let key = reader.catalog.queue_key(grants.namespace(), &job.queue)?;
        let id = job.id;
        let LogId(log) = reader.catalog.destinations.get(key).log_id();
        let Some(node) =
            reader.index.jobs.nodes.get([log, id.0])?.filter(|it| it.waiter.is_some_and(|it| it.removed == 0))
        else {
            step.begin_item()?;
            // An empty page must not pass for the dependencies that the job once had.
            return match reader.visible_job(grants, key, id).map_err(ScanStop::Failed)? {
                Some(job) if job.info.state != JobState::Forgotten => Ok(Page { items: Vec::new(), more: false }),
                _ => Err(ErrorCode::WrongJobState { id, state: JobState::Forgotten }.into()),
            };
        };
        if !node.belongs_to(Principal::of(grants.actor())) && !grants.allows(Action::Consume, Kind::Queue, &job.queue) {
            return Err(ErrorCode::NoSuchJob { id }.into());
        }
        let more = loop {
            step.begin_item()?;
            let Some(row) = reader.index.jobs.dependencies.get([log, id.0, position.into()])? else { break false };
            let item = reader.dependency(position, *row, with_results)?;
            let bytes = 1024 + item.result.as_ref().map_or(0, Bytes::len);
            step.spend(if item.state == JobState::Acked { 2 * WorkBudget::ROW } else { LOOKUP_UNITS });
            if items.len() == capped(limit) || (bytes > bytes_left && !items.is_empty()) {
                break true;
            }
            position = position.saturating_add(1);
            bytes_left = bytes_left.saturating_sub(bytes);
            items.push(item);
        };
        Ok(Page { items: std::mem::take(&mut items), more })
    })
}

/// Answers `Query::JobQueues`.
pub(super) fn queues_with(grants: &Grants, id: MessageId) -> Scan<'_, Page<Name>> {
    let mut page = PartialPage::new(&None, capped(u32::MAX));
    Scan::new(move |reader, step| {
        let after = page.after();
        let catalog = reader.catalog;
        let queues = catalog.destinations.queues_after(grants.namespace(), after.as_ref());
        page.fill(step, queues.map(|it| (it.name.clone(), it)), |queue, step| {
            step.spend(LOOKUP_UNITS + 2 * grants.check_units(&queue.name));
            let Some(key) = catalog.owner_of(queue.log_id()).filter(|_| may_use(grants, queue)) else {
                return Ok(None);
            };
            let Some(job) = catalog.find_job(reader.index, key, id)? else { return Ok(None) };
            if let Place::Queued(message) = &job.place
                && let Some(dead) = queue.history(reader.index, message.first)?.and_then(|history| history.dead_letter)
                && let Some(origin) =
                    catalog.destinations.resolve(queue.namespace, &dead.origin).map(|it| catalog.destinations.get(it))
                && origin.queue().is_some()
                && may_use(grants, origin)
                && catalog.dead_letter_queue(origin) == queue.name
            {
                return Ok(None);
            }
            Ok(reader.shows_job(grants, key, &job)?.then(|| queue.name.clone()))
        })
    })
}
