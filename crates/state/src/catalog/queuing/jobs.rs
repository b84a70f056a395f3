//! Finds jobs by id.
//!
//! Ids ascend with the offsets of a queue, so a binary search finds a job, and a send writes nothing for that. Only the
//! [late](Late) jobs, which break that order, have rows in an index.

use std::io;

use restante_proto::job::{JobInfo, JobState};
use restante_proto::{ErrorCode, Id, MessageId};

use super::leases::Stop;
use crate::catalog::destination::Destination;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::entry::context::RequestError;
use crate::index::Index;
use crate::index::annotations::Late;
use crate::index::cancelled::CancelledJob;
use crate::index::deadline::Deadline;
use crate::index::delays::topic_schedule;
use crate::index::log::Located;
use crate::index::results::{EndedJob, EndedJobs, ended_key};
use crate::index::store::inconsistent;

/// Maximum number of copies of one message that a lookup examines in a dead-letter queue.
const COPIES_EXAMINED_MAX: usize = 64;

/// A job that its queue knows.
pub(crate) struct FoundJob {
    pub info: JobInfo,
    pub place: Place,
}

/// Where a job is stored.
pub(crate) enum Place {
    /// In the log of its queue.
    Queued(Located),
    /// Among the delayed messages, without an offset.
    Scheduled(Located),
    /// In the log of the queue at this key.
    DeadLetter(u32, Located),
    /// Among the cancelled jobs that its queue keeps for a retry.
    Cancelled(Box<CancelledJob>),
    Ended(EndedJob),
}

impl FoundJob {
    /// The job after the first `skip` in a row that starts with the job `first`.
    pub fn ended(first: MessageId, row: &EndedJobs, skip: u64) -> Option<Self> {
        let job = row.jobs.get(usize::try_from(skip).ok()?)?;
        let info = JobInfo {
            attempts: job.attempts,
            error: job.error.clone().map(String::from),
            ended_at: Some(row.at),
            result: job.result.clone(),
            ..JobInfo::new(Id(first.0.saturating_add(skip)), row.state)
        };
        Some(Self { info, place: Place::Ended(job.clone()) })
    }

    /// A cancelled job that its queue keeps.
    pub fn cancelled(job: Box<CancelledJob>) -> Self {
        let history = job.annotation.history.as_deref();
        let info = JobInfo {
            attempts: history.map_or(0, |history| history.attempts),
            error: history.and_then(|history| history.last_error.clone()),
            ended_at: Some(job.at.1),
            ..JobInfo::new(job.span.first_message(), JobState::Cancelled)
        };
        Self { info, place: Place::Cancelled(job) }
    }

    /// Who sent it, if that is known.
    pub fn sender(&self, index: &Index) -> io::Result<Option<Principal>> {
        match &self.place {
            Place::Queued(it) | Place::Scheduled(it) | Place::DeadLetter(_, it) => {
                Ok(index.run_of(it)?.origin.map(|origin| origin.sender))
            }
            Place::Cancelled(job) => Ok(index.runs.get(job.span.run)?.origin.map(|origin| origin.sender)),
            Place::Ended(job) => Ok(job.sender),
        }
    }
}

impl Destination {
    /// The message at an offset that must be pending.
    pub(crate) fn message_at(&self, index: &Index, offset: u64) -> io::Result<Located> {
        self.inbox.log.first(&index.spans, offset, offset)?.ok_or_else(|| inconsistent("a message is missing"))
    }

    /// The offset of the job `id`, if it has arrived in order.
    fn search(&self, index: &Index, id: MessageId) -> io::Result<Option<u64>> {
        let log = &self.inbox.log;
        let mut low = log.floor() + 1;
        let mut high = log.end();
        while low <= high {
            let middle = low + (high - low) / 2;
            let Some(found) = log.first(&index.spans, middle, high)? else {
                high = middle - 1;
                continue;
            };
            let late = self.annotation(index, found.first)?.and_then(|annotation| annotation.late);
            match (late, id.0.checked_sub(found.span.first_message().0)) {
                (Some(Late { after, .. }), _) if after < id => low = found.first + 1,
                (None, Some(skip)) if skip < found.count() => return Ok(Some(found.first + skip)),
                (None, Some(_)) => low = found.last() + 1,
                _ => high = middle - 1,
            }
        }
        Ok(None)
    }

    /// The first offset after `after` at which a queue has the job `id`. It has several copies only if a publish has also
    /// reached a queue from which they were moved here.
    fn offset_of(&self, index: &Index, id: MessageId, after: u64) -> io::Result<Option<u64>> {
        if after == 0
            && let Some(offset) = self.search(index, id)?
        {
            return Ok(Some(offset));
        }
        let log = self.log_id().0;
        Ok(index.late.first([log, id.0, after + 1], [log, id.0, u64::MAX])?.map(|([.., offset], _)| offset))
    }
}

impl Catalog {
    /// The job `id` of the queue at `key`, if the queue knows it.
    pub(crate) fn find_job(&self, index: &Index, key: u32, id: MessageId) -> io::Result<Option<FoundJob>> {
        let queue = self.destinations.get(key);
        if !self.queue(key)?.job_ids.contains(&id.0) {
            // The dead letters of an earlier queue with this name are listed and retried with its own.
            return if self.rules().describes_jobs() { self.dead_letter(index, queue, id) } else { Ok(None) };
        }
        if let Some(offset) = queue.offset_of(index, id, 0)? {
            return self.queued_job(index, queue, queue.message_at(index, offset)?).map(Some);
        }
        if let Some(job) = self.scheduled_job(index, queue, id)? {
            return Ok(Some(job));
        }
        if let Some(job) = index.jobs.cancelled_job(queue.log_id(), id)? {
            return Ok(Some(FoundJob::cancelled(job)));
        }
        self.dead_letter(index, queue, id)?.map_or_else(|| recorded_job(index, queue, id), |job| Ok(Some(job)))
    }

    /// Like [`Self::find_job`], but `None` means that the job is forgotten. An id that the queue cannot have had is an error.
    pub(crate) fn job(&self, index: &Index, key: u32, id: MessageId) -> Result<Option<FoundJob>, RequestError> {
        let queue = self.destinations.get(key);
        if let Some(job) = self.find_job(index, key, id)? {
            return Ok(Some(job));
        }
        if !self.queue(key)?.job_ids.contains(&id.0) {
            return Err(ErrorCode::NoSuchJob { id }.into());
        }
        // A delayed publish has not reached any queue yet, so it must not pass for one that has ended.
        if let Some(run) = index.runs.find(id)?
            && let Some(topic) = run.topic()
            && index.due.get([topic_schedule(queue.namespace, Some(topic)), id.0])?.is_some()
        {
            return Err(ErrorCode::NoSuchJob { id }.into());
        }
        Ok(None)
    }

    /// Whether the queue at `key` has the job `id` in its log.
    pub(crate) fn has_job(&self, index: &Index, key: u32, id: MessageId) -> io::Result<bool> {
        Ok(self.destinations.get(key).offset_of(index, id, 0)?.is_some())
    }

    /// Returns the job `id` if it has not entered `queue` yet, because it is delayed, or waits for its dependencies or
    /// its unique key.
    pub(crate) fn scheduled_job(
        &self,
        index: &Index,
        queue: &Destination,
        id: MessageId,
    ) -> io::Result<Option<FoundJob>> {
        let row = [queue.log_id().0, id.0];
        let (Some(due), Some(delayed)) = (index.due.get(row)?, index.scheduled_copy(row)?) else { return Ok(None) };
        let info = match delayed.is_waiting {
            true => JobInfo::new(id, JobState::Waiting),
            false => JobInfo { due: Some(due.0.to_utc(self.stamp())), ..JobInfo::new(id, JobState::Delayed) },
        };
        Ok(Some(FoundJob { info, place: Place::Scheduled(Located::new(0, delayed.span)) }))
    }

    /// Describes one message in the log of `queue`.
    pub(crate) fn queued_job(&self, index: &Index, queue: &Destination, message: Located) -> io::Result<FoundJob> {
        let id = message.span.first_message();
        let offset = message.first;
        let annotation = queue.annotation(index, offset)?.unwrap_or_default().into_owned();
        let holder = self.holder_of(queue, offset);
        let state = match (holder, annotation.retry_at) {
            (Some((id, tag)), _)
                if self.consumers.get(id).is_some_and(|it| it.pending_stop(tag) == Some(Stop::Cancel)) =>
            {
                JobState::Cancelled
            }
            (Some(_), _) => JobState::InFlight,
            (_, Some(_)) => JobState::Retrying,
            _ if annotation.is_blocked() => JobState::Blocked,
            _ => JobState::Ready,
        };
        let history = *annotation.history.unwrap_or_default();
        let info = JobInfo {
            attempts: history.attempts,
            error: history.last_error,
            progress: annotation.progress.map(String::from),
            due: annotation.retry_at.map(|at| Deadline::elapsed(at).to_utc(self.stamp())),
            consumer: holder.map(|(consumer, _)| self.id_base.apply(consumer)),
            ..JobInfo::new(id, state)
        };
        Ok(FoundJob { info, place: Place::Queued(message) })
    }

    /// The consumer that holds the lease on `offset`, and its tag.
    pub(crate) fn holder_of(&self, queue: &Destination, offset: u64) -> Option<(Id, u64)> {
        queue.queue().filter(|queue| queue.leased.contains(&offset))?;
        self.consumers
            .of_queue(queue.log_id(), Id(0))
            .find_map(|id| Some((id, self.consumers.get(id)?.leases.tag_of(offset)?)))
    }

    /// The key of the dead-letter queue of `queue`, if that exists.
    pub(crate) fn dead_letter_key(&self, queue: &Destination) -> Option<u32> {
        self.destinations.queue_key(queue.namespace, &self.dead_letter_queue(queue))
    }

    /// The job `id` of `queue`, if its dead-letter queue has it.
    fn dead_letter(&self, index: &Index, queue: &Destination, id: MessageId) -> io::Result<Option<FoundJob>> {
        let Some(key) = self.dead_letter_key(queue) else { return Ok(None) };
        let dead_letters = self.destinations.get(key);
        let mut after = 0;
        for _ in 0..COPIES_EXAMINED_MAX {
            let Some(offset) = dead_letters.offset_of(index, id, after)? else { break };
            if let Some(job) = self.dead_job(index, queue, key, dead_letters.message_at(index, offset)?)? {
                return Ok(Some(job));
            }
            after = offset;
        }
        Ok(None)
    }

    /// Describes one message of the queue at `holder`, if it is a dead letter of `queue`.
    pub(crate) fn dead_job(
        &self,
        index: &Index,
        queue: &Destination,
        holder: u32,
        message: Located,
    ) -> io::Result<Option<FoundJob>> {
        let dead = self.destinations.get(holder).history(index, message.first)?.and_then(|history| history.dead_letter);
        Ok(dead.filter(|dead| dead.origin == queue.address()).map(|dead| {
            let id = message.span.first_message();
            let attempts = dead.attempts;
            let error = dead.error;
            let ended_at = Some(dead.at);
            let info = JobInfo { attempts, error, ended_at, ..JobInfo::new(id, JobState::DeadLettered) };
            FoundJob { info, place: Place::DeadLetter(holder, message) }
        }))
    }
}

/// The job `id`, if `queue` has a record of its end. That of a late arrival is the more recent one.
pub(crate) fn recorded_job(index: &Index, queue: &Destination, id: MessageId) -> io::Result<Option<FoundJob>> {
    for (is_late, lowest) in [(true, id), (false, Id(0))] {
        let from = ended_key(queue.log_id(), is_late, id);
        let to = ended_key(queue.log_id(), is_late, lowest);
        if let Some(([.., first], row)) = index.ended.first(from, to)?
            && let Some(job) = FoundJob::ended(Id(!first), &row, id.0 - !first)
        {
            return Ok(Some(job));
        }
    }
    Ok(None)
}
