//! Retrying, requeuing, cancelling, deleting or running many jobs.

use std::collections::VecDeque;

use super::job_search::JobCounts;
use super::manage::{PAGE_SIZE, mismatch};
use super::queue::Queue;
use crate::error::Error;
use restante_proto::job::JobState;
use restante_proto::job::search::{JobAction, JobChange, JobCursor, JobFilter};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::{ErrorCode, MessageId};

/// What an action has done with jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Changed {
    /// Number of jobs that were changed.
    pub changed: u64,
    /// Number of jobs that were unknown or in another state, that have failed for their dependencies, or whose queue was full.
    pub skipped: u64,
}

/// An action on the jobs that match a filter. It leaves out those that were sent or dead-lettered after their count began.
///
/// ```no_run
/// # use restante_client::{Error, JobAction, JobFilter, JobState, Name, Queue};
/// # async fn example(shop: Queue) -> Result<(), Error> {
/// let task = Some(Name::new("send_receipt")?);
/// let dead = JobFilter { states: vec![JobState::DeadLettered], task, ..JobFilter::default() };
/// let mut retry = shop.bulk(JobAction::Retry, &dead).await?;
/// while retry.step().await? {
///     println!("{} of {}", retry.progress().changed, retry.counts().total());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing is changed until the action is run"]
pub struct BulkAction {
    queue: Queue,
    action: JobAction,
    filter: JobFilter,
    counts: JobCounts,
    /// `None` for jobs that were named by their ids.
    as_of: Option<u64>,
    /// The jobs that were found and are still to be changed.
    found: VecDeque<MessageId>,
    next: Option<JobCursor>,
    progress: Changed,
}

impl Queue {
    /// Counts the jobs that match `filter` and that `action` [applies to](JobAction::applies_to). It changes nothing yet.
    /// Cancelled jobs match only if the filter names that state.
    ///
    /// # Errors
    /// Those of [`Queue::count`]. A filter with none of the action's states is rejected with `InvalidSetting`.
    pub async fn bulk(&self, action: JobAction, filter: &JobFilter) -> Result<BulkAction, Error> {
        filter.check()?;
        let states = match filter.states.is_empty() {
            true => action.states().to_vec(),
            false => JobState::ALL.into_iter().filter(|it| action.applies_to(*it) && filter.has_state(*it)).collect(),
        };
        if states.is_empty() {
            let possible = JobState::ALL.into_iter().filter(|state| action.applies_to(*state));
            let names = Vec::from_iter(possible.map(JobState::name)).join(", ");
            let reason = format!("the filter's `state` has none of the states that this action changes: {names}");
            return Err(ErrorCode::InvalidSetting(reason).into());
        }
        let filter = JobFilter { states, ..filter.clone() };
        let counts = self.count(&filter).await?;
        let next = (counts.total() > 0).then(|| JobCursor::start(counts.as_of));
        Ok(BulkAction { filter, as_of: Some(counts.as_of), counts, next, ..BulkAction::new(self, action) })
    }

    /// Applies `action` to any number of jobs, in their order.
    ///
    /// # Errors
    /// Those of [`BulkAction::run`].
    pub async fn change_jobs(&self, action: JobAction, jobs: &[MessageId]) -> Result<Changed, Error> {
        BulkAction { found: jobs.to_vec().into(), ..BulkAction::new(self, action) }.run().await
    }
}

impl BulkAction {
    fn new(queue: &Queue, action: JobAction) -> Self {
        let filter = Default::default();
        let counts = Default::default();
        let as_of = Default::default();
        let found = Default::default();
        let next = Default::default();
        let progress = Default::default();
        Self { queue: queue.clone(), action, filter, counts, as_of, found, next, progress }
    }

    /// The jobs that matched at the start. They can change their state before it is their turn.
    pub fn counts(&self) -> &JobCounts {
        &self.counts
    }

    /// The filter, with only the states that the action changes.
    pub fn filter(&self) -> &JobFilter {
        &self.filter
    }

    /// What the steps so far have done.
    pub fn progress(&self) -> Changed {
        self.progress
    }

    /// Changes up to 500 jobs, and returns whether more steps follow. It needs the permission `manage` on the queue, and on its
    /// dead-letter queue if dead letters can match.
    ///
    /// It is safe to call again after an error or a cancellation. The jobs that the lost step has changed then count as skipped.
    ///
    /// # Errors
    /// [`Error::Rejected`], or a timeout.
    pub async fn step(&mut self) -> Result<bool, Error> {
        if self.found.is_empty() && self.next.is_some() {
            let page = self.queue.search_once(&self.filter, self.next, PAGE_SIZE).await?;
            self.found = page.jobs.iter().map(|job| job.info.id).collect();
            self.next = page.next;
        }
        if !self.found.is_empty() {
            let change = JobChange {
                queue: self.queue.name()?,
                action: self.action,
                jobs: self.found.iter().copied().take(PAGE_SIZE as usize).collect(),
                states: self.filter.states.clone(),
                as_of: self.as_of,
            };
            let outcome = self.queue.client.operate(Operation::ChangeJobs(Box::new(change))).await?;
            let Outcome::Changed { changed, skipped } = outcome else { return Err(mismatch(&outcome)) };
            self.found.drain(..self.found.len().min(changed.saturating_add(skipped) as usize));
            self.progress.changed += u64::from(changed);
            self.progress.skipped += u64::from(skipped);
        }
        Ok(!self.found.is_empty() || self.next.is_some())
    }

    /// Takes all remaining [steps](Self::step).
    ///
    /// # Errors
    /// Those of a step. Once a job was changed, a rejection is reported as the cause of an [`Error::Unknown`].
    pub async fn run(&mut self) -> Result<Changed, Error> {
        while self.step().await.map_err(|error| error.for_step("changing jobs", self.progress.changed > 0))? {}
        Ok(self.progress)
    }
}
