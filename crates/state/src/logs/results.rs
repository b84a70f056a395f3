//! Records how jobs end, stores their results, and removes both when their time is over.

use std::io;

use bytes::Bytes;
use restante_proto::job::JobState;
use restante_proto::job::search::Attempt;
use restante_proto::limits::{RESULT_KEPT_MS_MIN, SHORT_ERROR_BYTES};
use restante_proto::{Id, MessageId, Time, Timestamp};

use super::work::{Logs, OpenRow};
use crate::catalog::destination::Queue;
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::log::{Located, LogId, Span};
use crate::index::reason::ReleaseReason;
use crate::index::results::{EndOrder, EndedDetails, EndedJob, EndedJobs, ended_key};
use crate::index::store::inconsistent;
use crate::index::summaries::{JobOrigin, JobSummary};

/// A row takes no further job once it counts this many bytes, because a lookup reads all of it.
const ROW_BYTES: u64 = 16 << 10;

/// A record with a job's sender and details, if it has an origin.
fn described(
    (origin, sent_at): (Option<JobOrigin>, Timestamp),
    summary: Option<JobSummary>,
    history: Vec<Attempt>,
) -> EndedJob {
    let summary = match summary.unwrap_or_default() {
        summary if origin.is_some_and(|origin| origin.keeps_arguments) => summary,
        // The queue kept no results at the send. Drop the arguments, so that the record does not depend on batching.
        JobSummary { task, .. } => JobSummary { task, ..JobSummary::default() },
    };
    let details = origin.map(|_| Box::new(EndedDetails { summary, sent_at, history }));
    EndedJob { sender: origin.map(|origin| origin.sender), details, ..EndedJob::default() }
}

impl Logs<'_> {
    /// Notes the end of jobs that have left the log of the queue at `key`, and still have their annotations.
    pub(super) fn end_jobs(&mut self, key: u32, removed: &Located, reason: ReleaseReason) -> io::Result<()> {
        let first = removed.span.first_message();
        self.note_ended(first.0..first.0 + removed.count());
        self.end_nodes(key, first.0..first.0 + removed.count(), reason.job_state())?;
        let state = self.recorded_state(key, reason);
        let is_acked = reason == ReleaseReason::Acked;
        let summaries = if is_acked || state.is_some() { self.index.summaries_of(removed)? } else { Vec::new() };
        if is_acked {
            self.count_attempts(key, removed, &summaries, true)?;
        }
        let Some(state) = state else { return Ok(()) };
        let sent = self.index.run_of(removed).map(|run| (run.origin, run.timestamp))?;
        let mut summaries = summaries.into_iter();
        for (offset, id) in removed.offsets().zip(first.0..) {
            // Jobs expire while the queue is stopped at its limit. Their records would exceed it and keep the queue stopped.
            if state == JobState::Expired && self.catalog.is_stopped_by_results(self.catalog.queue(key)?) {
                break;
            }
            let annotation = self.catalog.destinations.get(key).annotation(self.index, offset)?;
            let history = annotation.as_ref().and_then(|annotation| annotation.history.as_deref());
            let error = history.and_then(|history| history.last_error.as_deref());
            let failures = annotation.iter().flat_map(|annotation| annotation.failures.iter().cloned());
            let job = EndedJob {
                attempts: history.map_or(0, |history| history.attempts),
                error: error.map(|error| error[..error.floor_char_boundary(SHORT_ERROR_BYTES)].into()),
                ..described(
                    sent,
                    summaries.next(),
                    failures.chain(is_acked.then(|| self.ending_attempt(None))).collect(),
                )
            };
            self.record(key, (annotation.is_some_and(|it| it.late.is_some()), Id(id)), state, job)?;
        }
        Ok(())
    }

    /// Notes the end of a delayed job that never entered the log of the queue at `key`.
    pub(super) fn end_delayed_job(&mut self, key: u32, span: Span, reason: ReleaseReason) -> io::Result<()> {
        let id = span.first_message();
        let job = Located::new(0, span);
        self.note_ended(id.0..id.0 + 1);
        self.end_nodes(key, id.0..id.0 + 1, reason.job_state())?;
        let Some(state) = self.recorded_state(key, reason) else { return Ok(()) };
        // Barriers and waiting jobs end without a lease, so stopping the queue does not bound their records.
        if state != JobState::Cancelled && self.catalog.is_stopped_by_results(self.catalog.queue(key)?) {
            return Ok(());
        }
        let sent = self.index.run_of(&job).map(|run| (run.origin, run.timestamp))?;
        let job = described(sent, self.index.summaries_of(&job)?.pop(), Vec::new());
        self.record(key, (true, id), state, job)
    }

    /// The state that the queue at `key` records for this reason, if any.
    fn recorded_state(&self, key: u32, reason: ReleaseReason) -> Option<JobState> {
        self.catalog.destinations.get(key).queue()?.settings.result_ttl_ms?;
        Some(reason.job_state()).filter(|state| *state != JobState::Forgotten)
    }

    /// Counts the details of a job, or removes them if they exceed their allowance. Returns their size.
    fn admit_details(&mut self, key: u32, job: &mut EndedJob) -> io::Result<u64> {
        let queue = self.catalog.queue(key)?;
        let bytes = job.detail_bytes();
        let total = queue.jobs.detail_bytes.saturating_add(bytes);
        if total > self.catalog.result_limit(queue) {
            job.details = None;
            return Ok(0);
        }
        self.catalog.queue_mut(key)?.jobs.detail_bytes = total;
        self.index.changed_text_bytes += bytes;
        Ok(bytes)
    }

    fn record(
        &mut self,
        key: u32,
        (is_late, id): (bool, MessageId),
        state: JobState,
        mut job: EndedJob,
    ) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let bytes = job.counted_bytes();
        let now = self.catalog.time;
        self.count_results(key, 1, bytes)?;
        let bytes = bytes + self.admit_details(key, &mut job)?;
        if let Some(open) = &mut self.open_row
            && !is_late
            && open.next == Some((log, state, id))
            && open.bytes < ROW_BYTES
            && let Some(row) = self.index.ended.get_mut(open.key)?
        {
            row.jobs.push(job);
            open.next = Some((log, state, Id(id.0 + 1)));
            open.bytes += bytes;
            return Ok(());
        }
        let row = ended_key(log, is_late, id);
        if is_late && let Some(earlier) = self.index.ended.remove(row)? {
            self.uncount_results(key, &earlier)?;
        }
        let results = &mut self.catalog.queue_mut(key)?.results;
        let order = results.rows.end;
        results.rows.end = order.saturating_add(1);
        results.oldest = results.oldest.or(Some(now));
        self.index.ended.insert(row, EndedJobs { order, state, at: self.catalog.utc, jobs: vec![job] });
        self.index.end_order.insert([log.0, order], EndOrder { is_late, first: id, ended_at: now });
        self.open_row = Some(OpenRow { key: row, next: (!is_late).then_some((log, state, Id(id.0 + 1))), bytes });
        self.review_later(key);
        Ok(())
    }

    /// Whether the queue at `key` or a dependent would keep the result of the job at `offset`.
    pub(crate) fn keeps_result(&self, key: u32, offset: u64) -> io::Result<bool> {
        let queue = self.catalog.queue(key)?;
        if queue.settings.result_ttl_ms.is_some() || queue.jobs.relation_bytes == 0 {
            return Ok(queue.settings.result_ttl_ms.is_some());
        }
        let Id(id) = self.message_at(key, offset)?.span.first_message();
        Ok(self.nodes_among(key, id..id.saturating_add(1))?.pop().is_some_and(|(_, node)| node.dependents > 0))
    }

    /// Gives its result to the job that was acked last.
    pub(super) fn store_result(&mut self, key: u32, Id(id): MessageId, result: &Bytes) -> io::Result<()> {
        if let Some((job, _)) =
            self.nodes_among(key, id..id.saturating_add(1))?.pop().filter(|(_, node)| node.dependents > 0)
        {
            self.keep_result(job, Some(result.clone()))?;
        }
        self.amend_record(key, result.len() as u64, |job| job.result = Some(result.clone()))
    }

    /// Records that the job that was cancelled last has made way for the job `by`.
    pub(crate) fn record_replacement(&mut self, key: u32, by: MessageId) -> io::Result<()> {
        self.amend_record(key, 0, |job| job.replaced_by = Some(by))
    }

    /// Adds `bytes` to the record that was written last, if the queue at `key` keeps results.
    fn amend_record(&mut self, key: u32, bytes: u64, amend: impl FnOnce(&mut EndedJob)) -> io::Result<()> {
        if self.catalog.queue(key)?.settings.result_ttl_ms.is_none() {
            return Ok(());
        }
        let missing = || inconsistent("an ended job has no record");
        let open = self.open_row.as_mut().ok_or_else(missing)?;
        amend(self.index.ended.get_mut(open.key)?.and_then(|row| row.jobs.last_mut()).ok_or_else(missing)?);
        open.bytes += bytes;
        self.count_results(key, 0, bytes)
    }

    fn count_results(&mut self, key: u32, jobs: u64, bytes: u64) -> io::Result<()> {
        let results = &mut self.catalog.queue_mut(key)?.results;
        results.jobs = results.jobs.saturating_add(jobs);
        results.bytes = results.bytes.saturating_add(bytes);
        self.index.changed_text_bytes += bytes;
        Ok(())
    }

    fn uncount_results(&mut self, key: u32, row: &EndedJobs) -> io::Result<()> {
        let Queue { results, jobs, .. } = self.catalog.queue_mut(key)?;
        jobs.detail_bytes = jobs.detail_bytes.saturating_sub(row.jobs.iter().map(EndedJob::detail_bytes).sum());
        results.jobs = results.jobs.saturating_sub(row.jobs.len() as u64);
        results.bytes = results.bytes.saturating_sub(row.counted_bytes());
        Ok(())
    }

    /// When the oldest record of the queue at `key` expires.
    pub(super) fn results_expiry(&self, key: u32) -> io::Result<Option<Time>> {
        let queue = self.catalog.queue(key)?;
        let mut kept_ms = queue.settings.result_ttl_ms.unwrap_or(0);
        if queue.settings.drop_oldest_results && self.catalog.has_full_results(queue) {
            kept_ms = kept_ms.min(RESULT_KEPT_MS_MIN);
        }
        Ok(queue.results.oldest.map(|at| Time(at.0.saturating_add(kept_ms))))
    }

    /// Removes the records of ended jobs that the queue at `key` no longer keeps. Its timer continues with the rest.
    pub(super) fn expire_results(&mut self, key: u32) -> io::Result<()> {
        // The records of one millisecond are removed together, so that what is kept does not depend on how they are grouped in rows.
        let mut removed = None;
        while let Some(oldest) = self.catalog.queue(key)?.results.oldest
            && (removed.replace(oldest) == Some(oldest)
                || self.results_expiry(key)?.is_some_and(|at| self.catalog.has_expired(at)))
        {
            if !self.may_remove(self.turn(Task::Remove, key)) {
                let log = self.catalog.destinations.get(key).log_id();
                let position = (oldest.0.into(), u64::MAX - self.catalog.queue(key)?.results.jobs, 0);
                self.report_stop(Work::Results, log.0, position);
                break;
            }
            self.spend_removal(self.turn(Task::Remove, key), 1);
            self.remove_oldest_results(key)?;
        }
        Ok(())
    }

    /// Removes the oldest row of the queue at `key`.
    fn remove_oldest_results(&mut self, key: u32) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let order = self.catalog.queue(key)?.results.rows.start;
        if let Some((Id(first), row)) = self.remove_results(log, order)? {
            self.uncount_results(key, &row)?;
            // These jobs may no longer need their dependencies or their continuations.
            let nodes = self.nodes_among(key, first..first.saturating_add(row.jobs.len() as u64))?;
            nodes
                .iter()
                .filter(|(_, node)| node.waiter.is_some() || node.continuation.is_some())
                .try_for_each(|(job, _)| self.index.jobs.mark(*job))?;
        }
        let results = &mut self.catalog.queue_mut(key)?.results;
        let next = order.saturating_add(1);
        results.rows.start = next;
        results.oldest = match results.rows.is_empty() {
            true => None,
            false => self.index.end_order.get([log.0, next])?.map(|row| row.ended_at),
        };
        Ok(())
    }

    /// Removes a row by its number and returns it with its first id, unless a later one has replaced it.
    pub(super) fn remove_results(&mut self, log: LogId, order: u64) -> io::Result<Option<(MessageId, EndedJobs)>> {
        let entry = self.index.end_order.remove([log.0, order])?.ok_or_else(|| inconsistent("a result is missing"))?;
        let row = ended_key(log, entry.is_late, entry.first);
        if entry.is_late && self.index.ended.get(row)?.is_none_or(|row| row.order != order) {
            return Ok(None);
        }
        Ok(self.index.ended.remove(row)?.map(|row| (entry.first, row)))
    }
}
