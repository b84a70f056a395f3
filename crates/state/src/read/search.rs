//! Searches the jobs of a queue. Only the dead letters of a task have an index; for all else, each job is examined.

use std::collections::BTreeMap;
use std::io;

use restante_proto::job::JobState;
use restante_proto::job::search::{JobCount, JobCursor, JobFilter, JobPage, JobSearch, error_kind};
use restante_proto::security::permission::Grants;
use restante_proto::{Id, Name};

use super::contents::ContentCache;
use super::pages::{Reader, capped};
use super::scan::Scan;
use crate::catalog::queuing::jobs::{FoundJob, Place};
use crate::entry::work::WorkBudget;
use crate::index::cancelled::cancelled_key;
use crate::index::jobs::dead_letter_list;
use crate::index::log::Located;
use crate::index::results::{EndedJobs, ended_key};

/// The units after which a page ends, however few jobs it has.
const PAGE_UNITS_MAX: u64 = 32 * WorkBudget::STEP;
/// An upper bound on the encoded size of a [`JobCount`].
const COUNT_BYTES: usize = 400;

/// The parts of a queue, which are the first number of a cursor's position. The second is an id, an offset, or the inverted number
/// of a row of ended jobs. The third counts the jobs from the end of that row.
const SCHEDULED: u64 = 0;
const QUEUED: u64 = 1;
const DEAD: u64 = 2;
const ENDED: u64 = 3;
const CANCELLED: u64 = 4;

/// The next place to examine within a part, and the job that was passed, if the search lists it.
type Advance = Option<([u64; 2], Option<FoundJob>)>;

/// Answers `Query::Jobs`. The page has at least one job if it meets any, whatever `bytes_left` is.
pub(super) fn search<'a>(grants: &'a Grants, request: &'a JobSearch, mut bytes_left: usize) -> Scan<'a, JobPage> {
    let JobSearch { queue, filter, limit, .. } = request;
    let mut cursor = request.from;
    let mut jobs = Vec::new();
    let mut units = 0;
    let mut cache = ContentCache::for_search(filter.text.clone());
    let mut counts = BTreeMap::<(Option<Name>, JobState, Option<String>), u64>::new();
    let other_conditions = JobFilter { text: None, ..filter.clone() };
    Scan::new(move |reader, step| {
        filter.check()?;
        let key = reader.catalog.queue_key(grants.namespace(), queue)?;
        let mut row = None;
        let cursor = cursor.get_or_insert(JobCursor::start(reader.catalog.applied));
        while cursor.position[0] <= CANCELLED && units + cache.unlocked_units < PAGE_UNITS_MAX {
            step.begin_item()?;
            let part = cursor.position[0];
            let Some(([major, minor], found)) = reader.next_job(key, filter, *cursor, &mut row)? else {
                cursor.position = [part + 1, 0, 0];
                continue;
            };
            // The cause of a ready job and the holder of a leased one are found among the queue's consumers.
            let reads_consumers =
                found.as_ref().is_some_and(|job| matches!(job.info.state, JobState::Ready | JobState::InFlight));
            let found = found.filter(|job| job.info.id.index() <= cursor.as_of && filter.has_state(job.info.state));
            let job = found.map(|job| reader.describe_job(key, job, &mut cache)).transpose()?;
            let cost = 3 * WorkBudget::ROW
                + std::mem::take(&mut cache.locked_units)
                + if reads_consumers { reader.description_units(reader.catalog.destinations.get(key)) } else { 0 };
            step.spend(cost);
            units += cost;
            if let Some((mut job, true)) = job.filter(|(job, _)| other_conditions.matches(job)) {
                job.shorten();
                let group = (job.task.clone(), job.info.state, job.info.error.as_deref().map(error_kind));
                let bytes = if *limit > 0 {
                    job.listed_bytes()
                } else {
                    COUNT_BYTES * usize::from(!counts.contains_key(&group))
                };
                if jobs.len() == capped(*limit) || (bytes > bytes_left && jobs.len() + counts.len() > 0) {
                    break;
                }
                bytes_left = bytes_left.saturating_sub(bytes);
                match limit {
                    0 => *counts.entry(group).or_default() += 1,
                    _ => jobs.push(job),
                }
            }
            cursor.position = [part, major, minor];
        }
        let counts = std::mem::take(&mut counts).into_iter().map(|((task, state, error), jobs)| JobCount {
            task,
            state,
            error,
            jobs,
        });
        let next = Some(*cursor).filter(|cursor| cursor.position[0] <= CANCELLED);
        Ok(JobPage { jobs: std::mem::take(&mut jobs), counts: counts.collect(), as_of: cursor.as_of, next })
    })
}

impl Reader<'_> {
    /// `row` caches the row of ended jobs that was read last, with its first id.
    fn next_job(
        &self,
        key: u32,
        filter: &JobFilter,
        cursor: JobCursor,
        row: &mut Option<(Id, EndedJobs)>,
    ) -> io::Result<Advance> {
        use JobState::{
            Acked, Blocked, Cancelled, DeadLettered, Delayed, Expired, Forwarded, InFlight, Ready, Retrying, Waiting,
        };
        let wants = |states: &[JobState]| states.iter().any(|state| filter.has_state(*state));
        let queue = self.catalog.destinations.get(key);
        let [part, from, skip] = cursor.position;
        match part {
            SCHEDULED if wants(&[Delayed, Waiting]) => {
                let log = queue.log_id().0;
                let next = self.index.due.first([log, from], [log, u64::MAX])?.map(|([_, id], _)| Id(id));
                let Some(id) = next.filter(|id| id.index() <= cursor.as_of) else { return Ok(None) };
                Ok(Some(([id.0.saturating_add(1), 0], self.catalog.scheduled_job(self.index, queue, id)?)))
            }
            QUEUED if wants(&[Ready, Blocked, Retrying, InFlight, Cancelled]) => {
                // Only a ready job can be neither annotated nor leased.
                let annotated = if wants(&[Blocked, Retrying]) { queue.details().annotated.last } else { 0 };
                let leased =
                    self.catalog.queue(key)?.leased.overlapping(from..u64::MAX).next().map(|it| it.start.max(from));
                let Some(from) = (if wants(&[Ready]) || from <= annotated { Some(from) } else { leased }) else {
                    return Ok(None);
                };
                let Some(found) = queue.inbox.log.first(&self.index.spans, from, u64::MAX)? else { return Ok(None) };
                if found.span.run.index() > cursor.as_of {
                    return Ok(Some(([found.last() + 1, 0], None)));
                }
                Ok(Some(([found.first + 1, 0], Some(self.catalog.queued_job(self.index, queue, found.head())?))))
            }
            DEAD if wants(&[DeadLettered]) => self.next_dead_letter(key, filter, from, cursor.as_of),
            ENDED if wants(&[Acked, Cancelled, Expired, Forwarded]) => self.next_ended(key, filter, [from, skip], row),
            CANCELLED if wants(&[Cancelled]) => {
                let log = queue.log_id();
                let next =
                    self.index.jobs.cancelled.first(cancelled_key(log, Id(from)), cancelled_key(log, Id(u64::MAX)))?;
                let Some(([.., id], _)) = next else { return Ok(None) };
                let kept = self.index.jobs.cancelled_job(log, Id(id))?;
                let kept = kept.filter(|job| job.annotation.failed_in <= cursor.as_of);
                Ok(Some(([id.saturating_add(1), 0], kept.map(FoundJob::cancelled))))
            }
            _ => Ok(None),
        }
    }

    fn next_dead_letter(&self, key: u32, filter: &JobFilter, mut from: u64, as_of: u64) -> io::Result<Advance> {
        let queue = self.catalog.destinations.get(key);
        let Some(holder) = self.catalog.dead_letter_key(queue) else { return Ok(None) };
        let dead_letters = self.catalog.destinations.get(holder);
        if let Some(task) = &filter.task
            && self.catalog.queue(holder)?.jobs.listed_from.is_some_and(|first| first <= from)
        {
            let log = dead_letters.log_id().0;
            let list = dead_letter_list(&queue.name, task);
            let Some(([.., offset], _)) = self.index.jobs.dead.first([log, list, from], [log, list, u64::MAX])? else {
                return Ok(None);
            };
            from = offset;
        }
        let Some(found) = dead_letters.inbox.log.first(&self.index.spans, from, u64::MAX)?.map(Located::head) else {
            return Ok(None);
        };
        let is_later = as_of < self.catalog.applied
            && dead_letters.annotation(self.index, found.first)?.is_some_and(|it| it.failed_in > as_of);
        Ok(Some(([found.first + 1, 0], self.catalog.dead_job(self.index, queue, holder, found)?.filter(|_| !is_later))))
    }

    fn next_ended(
        &self,
        key: u32,
        filter: &JobFilter,
        [from, skip]: [u64; 2],
        cached: &mut Option<(Id, EndedJobs)>,
    ) -> io::Result<Advance> {
        let log = self.catalog.destinations.get(key).log_id();
        let rows = &self.catalog.queue(key)?.results.rows;
        let order = (!from).min(rows.end.saturating_sub(1));
        if !rows.contains(&order) {
            return Ok(None);
        }
        if cached.as_ref().is_none_or(|(_, row)| row.order != order)
            && let Some(entry) = self.index.end_order.get([log.0, order])?
        {
            *cached = self
                .index
                .ended
                .get(ended_key(log, entry.is_late, entry.first))?
                .map(|row| (entry.first, row.into_owned()));
        }
        // A dead letter is listed from its dead-letter queue, for as long as it can be retried.
        let row = cached.as_ref().filter(|(_, row)| {
            row.order == order && row.state != JobState::DeadLettered && filter.has_state(row.state)
        });
        let job = row.and_then(|(first, row)| {
            FoundJob::ended(*first, row, (row.jobs.len() as u64).checked_sub(skip.saturating_add(1))?)
        });
        Ok(match job {
            Some(job) if job.info.state == JobState::Cancelled && !self.is_last_record(key, &job, order)? => {
                Some(([!order, skip + 1], None))
            }
            Some(job) => Some(([!order, skip + 1], Some(job))),
            None => order.checked_sub(1).map(|earlier| ([!earlier, 0], None)),
        })
    }

    /// Whether a record in the row number `order` is all that the queue at `key` has of its job. A cancelled job may instead be
    /// kept for a retry, or may have been retried.
    fn is_last_record(&self, key: u32, job: &FoundJob, order: u64) -> io::Result<bool> {
        let id = job.info.id;
        let late = self.index.ended.get(ended_key(self.catalog.destinations.get(key).log_id(), true, id))?;
        let current = self.catalog.find_job(self.index, key, id)?;
        Ok(late.is_none_or(|late| late.order == order) && current.is_some_and(|it| matches!(it.place, Place::Ended(_))))
    }
}
