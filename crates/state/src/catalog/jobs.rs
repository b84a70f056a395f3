//! Finds jobs by id.
//!
//! Ids ascend with the offsets of a queue, so a binary search finds a job, and a send writes nothing for that. Only the
//! [late](Late) jobs, which break that order, have rows in an index.

use std::io;

use restante_proto::job::{JobInfo, JobState};
use restante_proto::{ErrorCode, Id, MessageId};

use super::destination::Destination;
use super::objects::Catalog;
use crate::entry::context::RequestError;
use crate::index::Index;
use crate::index::annotations::Late;
use crate::index::deadline::Deadline;
use crate::index::delays::topic_schedule;
use crate::index::results::ended_key;

/// Maximum number of copies of one message that a lookup examines in a dead-letter queue.
const COPIES_EXAMINED_MAX: usize = 64;

impl Destination {
    /// The offset of the job `id`, if it has arrived in order.
    fn search(&self, index: &Index, id: MessageId) -> io::Result<Option<u64>> {
        let log = &self.inbox.log;
        let (mut low, mut high) = (log.floor() + 1, log.end());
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
    /// Describes the job `id` of the queue at `key`, and returns its offset if it is in the queue's log.
    pub(crate) fn job(&self, index: &Index, key: u32, id: MessageId) -> Result<(JobInfo, Option<u64>), RequestError> {
        let queue = self.destinations.get(key);
        if !self.queue(key)?.job_ids.contains(&id.0) {
            return Err(ErrorCode::NoSuchJob { id }.into());
        }
        if let Some(offset) = queue.offset_of(index, id, 0)? {
            return Ok((self.pending_job(index, queue, id, offset)?, Some(offset)));
        }
        if let Some(due) = index.due.get([queue.log_id().0, id.0])? {
            let due = Some(due.0.to_utc(self.stamp()));
            return Ok((JobInfo { due, ..JobInfo::new(id, JobState::Delayed) }, None));
        }
        if let Some(job) = self.dead_letter(index, queue, id)? {
            return Ok((job, None));
        }
        if let Some(job) = recorded_job(index, queue, id)? {
            return Ok((job, None));
        }
        // A delayed publish has not reached any queue yet, so it must not pass for one that has ended.
        if let Some(run) = index.runs.find(id)?
            && let Some(topic) = run.topic()
            && index.due.get([topic_schedule(queue.namespace, Some(topic)), id.0])?.is_some()
        {
            return Err(ErrorCode::NoSuchJob { id }.into());
        }
        Ok((JobInfo::new(id, JobState::Forgotten), None))
    }

    /// Whether the queue at `key` has the job `id` in its log.
    pub(crate) fn has_job(&self, index: &Index, key: u32, id: MessageId) -> io::Result<bool> {
        Ok(self.destinations.get(key).offset_of(index, id, 0)?.is_some())
    }

    fn pending_job(&self, index: &Index, queue: &Destination, id: MessageId, offset: u64) -> io::Result<JobInfo> {
        let annotation = queue.annotation(index, offset)?.unwrap_or_default().into_owned();
        let holder = self.holder_of(queue, offset);
        let state = match (holder, annotation.retry_at) {
            (Some((id, tag)), _) if self.consumers.get(id).is_some_and(|it| it.is_cancelled(tag)) => {
                JobState::Cancelled
            }
            (Some(_), _) => JobState::InFlight,
            (_, Some(_)) => JobState::Retrying,
            _ if annotation.is_blocked() => JobState::Blocked,
            _ => JobState::Ready,
        };
        let history = *annotation.history.unwrap_or_default();
        Ok(JobInfo {
            attempts: history.attempts,
            error: history.last_error,
            progress: annotation.progress.map(String::from),
            due: annotation.retry_at.map(|at| Deadline::elapsed(at).to_utc(self.stamp())),
            consumer: holder.map(|(consumer, _)| self.id_base.apply(consumer)),
            ..JobInfo::new(id, state)
        })
    }

    /// The consumer that holds the lease on `offset`, and its tag.
    pub(crate) fn holder_of(&self, queue: &Destination, offset: u64) -> Option<(Id, u64)> {
        queue.queue().filter(|queue| queue.leased.contains(&offset))?;
        self.consumers.of_queue(queue.log_id(), Id(0)).find_map(|id| {
            let mut leases = self.consumers.get(id)?.leases.iter();
            let (_, lease) = leases.find(|(tags, lease)| lease.offsets(tags).contains(&offset))?;
            Some((id, offset.wrapping_sub(lease.shift)))
        })
    }

    /// The job `id` of `queue`, if its dead-letter queue has it.
    fn dead_letter(&self, index: &Index, queue: &Destination, id: MessageId) -> io::Result<Option<JobInfo>> {
        let Some(key) = self.destinations.queue_key(queue.namespace, &self.dead_letter_queue(queue)) else {
            return Ok(None);
        };
        let (dead_letters, mut after) = (self.destinations.get(key), 0);
        for _ in 0..COPIES_EXAMINED_MAX {
            let Some(offset) = dead_letters.offset_of(index, id, after)? else { break };
            let dead = dead_letters.history(index, offset)?.and_then(|history| history.dead_letter);
            if let Some(dead) = dead.filter(|dead| dead.origin == queue.address()) {
                let (attempts, error, ended_at) = (dead.attempts, dead.error, Some(dead.at));
                return Ok(Some(JobInfo { attempts, error, ended_at, ..JobInfo::new(id, JobState::DeadLettered) }));
            }
            after = offset;
        }
        Ok(None)
    }
}

/// The job `id`, if `queue` has a record of its end. That of a late arrival is the more recent one.
fn recorded_job(index: &Index, queue: &Destination, id: MessageId) -> io::Result<Option<JobInfo>> {
    for (is_late, lowest) in [(true, id), (false, Id(0))] {
        let (from, to) = (ended_key(queue.log_id(), is_late, id), ended_key(queue.log_id(), is_late, lowest));
        if let Some(([.., first], row)) = index.ended.first(from, to)?
            && let Some(job) = usize::try_from(id.0 - !first).ok().and_then(|skip| row.jobs.get(skip))
        {
            return Ok(Some(JobInfo {
                attempts: job.attempts,
                error: job.error.clone().map(String::from),
                ended_at: Some(row.at),
                result: job.result.clone(),
                ..JobInfo::new(id, row.state)
            }));
        }
    }
    Ok(None)
}
