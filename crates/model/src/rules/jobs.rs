//! Jobs: the messages of a queue, followed by id. A queue that keeps results records how each of them ends.

use std::ops::Range;

use bytes::Bytes;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::operation::Outcome;
use restante_proto::sharing::Address;
use restante_proto::{ErrorCode, Id, MessageId, Offset, limits};

use crate::rules::retries::shortened;
use crate::state::{Rest, ensure, later};
use crate::{Deadline, Delayed, Destination, JobRecord, Model, Queue, Removal, Status, Stored, Work};

impl Queue {
    pub(super) fn add_job(&mut self, id: MessageId) {
        self.job_ids = Some(self.job_ids.take().map_or(id..=id, |ids| id.min(*ids.start())..=id.max(*ids.end())));
    }
}

impl Destination {
    /// The oldest copy of a message, with its offset.
    pub fn copy_of(&self, id: MessageId) -> Option<(Offset, &Stored)> {
        self.messages.iter().find(|(_, stored)| stored.message.id == id).map(|(offset, stored)| (*offset, stored))
    }
}

impl Model {
    /// Describes a job of a queue.
    ///
    /// # Errors
    /// [`ErrorCode::NoSuchJob`] if the id is outside those that the queue has had, or is that of a delayed publish.
    pub fn job(&self, of: &Destination, id: MessageId) -> Result<JobInfo, ErrorCode> {
        ensure(of.queue.job_ids.as_ref().is_some_and(|ids| ids.contains(&id)), ErrorCode::NoSuchJob { id })?;
        let delayed = || {
            let due = Some(self.scheduled_for(of.id).find(|it| it.stored.message.id == id)?.due.utc(self.now));
            Some(JobInfo { due, ..JobInfo::new(id, JobState::Delayed) })
        };
        let recorded =
            || Some(of.queue.results().filter(|it| it.job.id == id).max_by_key(|it| it.is_late)?.job.clone());
        if let Some(job) = self.pending_job(of, id).or_else(delayed).or_else(|| self.dead_job(of, id)).or_else(recorded)
        {
            return Ok(job);
        }
        let is_its_publish = |it: &Delayed| {
            it.namespace == of.namespace && matches!(it.to, Address::Topic(_)) && it.stored.message.id == id
        };
        ensure(!self.scheduled.values().any(is_its_publish), ErrorCode::NoSuchJob { id })?;
        Ok(JobInfo::new(id, JobState::Forgotten))
    }

    fn pending_job(&self, of: &Destination, id: MessageId) -> Option<JobInfo> {
        let (offset, Stored { status, history, progress, .. }) = of.copy_of(id)?;
        let job = match *status {
            Status::Leased(consumer, tag) => {
                let is_cancelled = self.consumers[&consumer].leases[&tag].is_cancelled;
                let state = if is_cancelled { JobState::Cancelled } else { JobState::InFlight };
                JobInfo { consumer: Some(consumer), ..JobInfo::new(id, state) }
            }
            Status::Retrying(at) => {
                JobInfo { due: Some(Deadline::Elapsed(at).utc(self.now)), ..JobInfo::new(id, JobState::Retrying) }
            }
            Status::Waiting if of.ready().contains(&offset) => JobInfo::new(id, JobState::Ready),
            Status::Waiting => JobInfo::new(id, JobState::Blocked),
        };
        let (error, progress) = (history.last_error.clone(), progress.as_deref().map(String::from));
        Some(JobInfo { attempts: history.attempts, error, progress, ..job })
    }

    /// A job that is in the queue's dead-letter queue, and came from this queue.
    fn dead_job(&self, of: &Destination, id: MessageId) -> Option<JobInfo> {
        let stored = self.queue(of.namespace, &self.dead_letter_queue(of)).ok()?.messages.values();
        let mut letters = stored.filter(|it| it.message.id == id).filter_map(|it| it.history.dead_letter.clone());
        let dead = letters.find(|dead| dead.origin == of.place().address)?;
        let job = JobInfo::new(id, JobState::DeadLettered);
        Some(JobInfo { attempts: dead.attempts, error: dead.error, ended_at: Some(dead.at), ..job })
    }

    /// Records the end of a job, if its queue keeps results. What makes room in a queue leaves no record.
    pub(super) fn record_end(&mut self, id: Id, stored: &Stored, cause: Removal) {
        let state = match cause {
            _ if self.destinations[&id].queue.settings.result_ttl_ms.is_none() => return,
            Removal::Acked => JobState::Acked,
            Removal::DeadLettered => JobState::DeadLettered,
            Removal::Cancelled => JobState::Cancelled,
            // Otherwise the jobs that expire in a queue which is stopped at its limit would keep it stopped.
            Removal::Expired if !self.has_full_results(&self.destinations[&id].queue) => JobState::Expired,
            _ => return,
        };
        let job = JobInfo {
            attempts: stored.history.attempts,
            error: stored.history.last_error.as_deref().map(|it| shortened(it, limits::SHORT_ERROR_BYTES).to_owned()),
            ended_at: Some(self.now.utc),
            ..JobInfo::new(stored.message.id, state)
        };
        let (records, is_late) = (&mut self.destinations[&id].queue.records, stored.is_late);
        for earlier in records.keys_where(|it| is_late && it.is_late && it.job.id == job.id) {
            records[&earlier].is_replaced = true;
        }
        let next = records.last().map_or(0, |(last, _)| last + 1);
        records.put(next, JobRecord { job, is_late, is_replaced: false, since: self.now.elapsed });
        self.entry.to_review.insert(id);
    }

    pub(super) fn has_full_results(&self, queue: &Queue) -> bool {
        queue.result_bytes() >= queue.settings.max_result_bytes.unwrap_or(self.quotas.inbox_bytes)
    }

    /// Whether a queue may replace the message at `offset` with a result. One that frees space always may.
    pub(super) fn admits_result(&self, id: Id, offset: Offset, result: &Bytes) -> bool {
        let (of, cost) = (&self.destinations[&id], limits::JOB_RECORD_COST_BYTES + result.len() as u64);
        let growth = cost.saturating_sub(of.messages[&offset].message.cost());
        of.queue.settings.result_ttl_ms.is_none() || self.admits_more(id, growth)
    }

    /// Adds a result to the record of the job that was just acked, if the queue keeps results.
    pub(super) fn store_result(&mut self, id: Id, result: &Bytes) {
        let queue = &mut self.destinations[&id].queue;
        if let Some((&last, _)) = queue.records.last().filter(|_| queue.settings.result_ttl_ms.is_some()) {
            queue.records[&last].job.result = Some(result.clone());
        }
    }

    pub(super) fn expire_results(&mut self, id: Id) {
        loop {
            let queue = &self.destinations[&id].queue;
            let Some((&oldest, &JobRecord { since, .. })) = queue.records.first() else { return };
            if later(since, queue.settings.result_ttl_ms.unwrap_or(0)) > self.expiry_stamp().elapsed {
                return;
            }
            let position = (since.0.into(), u64::MAX - queue.results().count() as u64, 0);
            if !self.reaches(Work::Results, self.log_of(id), position) {
                return;
            }
            self.destinations[&id].queue.records.take(&oldest);
        }
    }

    pub(super) fn cancel_job(&mut self, queue: Id, id: MessageId) -> Result<(), ErrorCode> {
        let of = &self.destinations[&queue];
        match (self.job(of, id)?.state, of.copy_of(id).map(|(offset, stored)| (offset, stored.status))) {
            (JobState::Cancelled, Some(_)) => {}
            (_, Some((_, Status::Leased(consumer, tag)))) => self.cancel_lease(consumer, tag),
            (_, Some((offset, _))) => self.withdraw(queue, offset, Removal::Cancelled),
            (JobState::Delayed, _) => {
                self.unschedule(Removal::Cancelled, |it| it.destination == Some(queue) && it.stored.message.id == id);
            }
            (state, None) => ensure(state == JobState::Cancelled, ErrorCode::WrongJobState { id, state })?,
        }
        Ok(())
    }

    /// A retrying job is ready at once. A delayed one is due now, so the next entry delivers it.
    pub(super) fn run_now(&mut self, queue: Id, only: Option<MessageId>) -> Result<Outcome, ErrorCode> {
        let of = &self.destinations[&queue];
        let mut retrying = of.messages.keys_where(|it| matches!(it.status, Status::Retrying(_)));
        let Some(id) = only else {
            // Jobs that fail while the work is unfinished are included, up to an offset that the state machine chooses.
            let end = Offset(self.stop_of(Work::RetryNow, self.log_of(queue)).map_or(u64::MAX, |(.., end)| end));
            self.require(retrying.iter().all(|offset| *offset < end), "running a queue now covers all retrying jobs");
            self.retry_now(queue, Offset(0)..end);
            return Ok(Outcome::Readied { jobs: retrying.len() as u64 });
        };
        let state = self.job(of, id)?.state;
        ensure(!state.has_ended(), ErrorCode::WrongJobState { id, state })?;
        retrying.retain(|offset| of.copy_of(id).is_some_and(|(first, _)| first == *offset));
        let delayed = self.scheduled.keys_where(|it| it.destination == Some(queue) && it.stored.message.id == id);
        retrying.iter().for_each(|offset| self.end_backoff(queue, *offset));
        for key in &delayed {
            (self.scheduled[key].due, self.scheduled[key].was_due) = (Deadline::Elapsed(self.now.elapsed), None);
        }
        Ok(Outcome::Readied { jobs: (retrying.len() + delayed.len()) as u64 })
    }

    pub(super) fn retry_now(&mut self, queue: Id, offsets: Range<Offset>) {
        let log = self.log_of(queue);
        for offset in self.destinations[&queue].messages.keys_where(|it| matches!(it.status, Status::Retrying(_))) {
            if offsets.contains(&offset) && self.reaches(Work::RetryNow, log, (0, offset.0, u64::MAX)) {
                self.end_backoff(queue, offset);
            }
        }
        let rest = self.stop_of(Work::RetryNow, log).map(|(_, from, _)| Rest::Offsets(Offset(from)..offsets.end));
        self.leave(Work::RetryNow, log, rest);
    }
}
