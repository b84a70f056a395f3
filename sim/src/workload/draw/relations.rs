//! Jobs that are unique, wait for others or are awaited.

use std::sync::Arc;

use restante_model::Role;
use restante_proto::job::dependencies::{JobRef, JobTarget, OnFailure, Unique, UniqueMode, Wait};
use restante_proto::job::{JobState, headers};
use restante_proto::limits;
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::messaging::sharing::SendOptions;

use super::Draw;
use crate::history::UNIQUE_KEYS;

impl Draw<'_> {
    /// A job with relations to any others, often to one that waits.
    pub(super) fn job_target(&mut self) -> Arc<JobTarget> {
        let unique = self.maybe(0.5, Self::unique);
        let is_related = unique.is_none() || self.is_odd();
        let awaited_by = self.maybe(0.4, Self::dependent).filter(|_| is_related);
        let mut wait = (is_related && (awaited_by.is_none() || self.chance(0.5))).then(|| self.wait(0..=1));
        if let Some(wait) = &mut wait {
            let named = |it: &mut Self| if it.chance(0.4) { it.dependent() } else { it.job_ref() };
            wait.depends_on = self.several(0..=3, named);
            // Random dependencies hardly ever close a cycle.
            if awaited_by.is_some() && self.chance(0.4) {
                wait.depends_on = Vec::from_iter(awaited_by.clone());
            }
            if !self.is_odd() {
                wait.depends_on.sort();
                wait.depends_on.dedup();
            }
        }
        Arc::new(JobTarget { queue: self.queue(), unique, wait, awaited_by })
    }

    /// The next job of a flow: its last one, or one that is `awaited_by` another.
    pub(in crate::workload) fn flow_step(&mut self, awaited_by: Option<JobRef>) -> Arc<JobTarget> {
        let wait = (awaited_by.is_none() || self.chance(0.2)).then(|| self.wait(1..=3));
        Arc::new(JobTarget { queue: self.consumed_queue(), unique: None, wait, awaited_by })
    }

    fn wait(&mut self, expects: std::ops::RangeInclusive<u64>) -> Wait {
        let expects = self.between(expects) as u32;
        Wait {
            depends_on: Vec::new(),
            expects: self.usually(&[expects], &[limits::EXPECTED_JOBS_MAX, limits::EXPECTED_JOBS_MAX + 1]),
            timeout_ms: self.maybe(0.7, Self::millis).unwrap_or(limits::EXPECT_TIMEOUT_MS_DEFAULT),
            on_failure: variant!(self, OnFailure { 2 => Wait, 1 => Fail, 1 => Run, }),
            is_barrier: self.chance(0.25),
        }
    }

    pub(super) fn unique(&mut self) -> Unique {
        let mode = variant!(self, UniqueMode {
            1 => UntilStarted,
            1 => UntilEnded,
            2 => Debounce { max_wait_ms: self.millis() },
        });
        Unique { key: key_hash(self.pick(&UNIQUE_KEYS).as_bytes()), mode }
    }

    /// Mostly makes the options of a send valid for `target`.
    pub(super) fn adapt_options(&mut self, target: &JobTarget, options: &mut SendOptions) {
        if self.is_odd() {
            return;
        }
        options.receipt = false;
        if let Some(Unique { mode: UniqueMode::Debounce { max_wait_ms }, .. }) = target.unique {
            options.delay_ms = self.millis().min(max_wait_ms);
            options.deliver_at = None;
        } else if target.wait.as_ref().is_some_and(|wait| wait.is_barrier) {
            options.delay_ms = 0;
            options.deliver_at = None;
        }
    }

    /// Sometimes a header that names a running job or a former key.
    pub(super) fn control_header(&mut self, target: &JobTarget) -> Option<(String, String)> {
        let JobRef { queue, id } = self.running_job().filter(|_| self.chance(0.4))?;
        let name = self.pick(&[headers::CONTINUES_JOB, headers::PARENT_JOB, headers::FORMER_UNIQUE_KEY]);
        let value = match name {
            headers::FORMER_UNIQUE_KEY if target.unique.is_some() => format!("{:032x}", self.unique().key),
            _ => format!("{queue}:{}", id.0),
        };
        Some((name.to_owned(), value))
    }

    fn running_job(&mut self) -> Option<JobRef> {
        let leased = self.all(Role::Queue).flat_map(|queue| {
            let jobs = queue.messages.values().filter(|it| it.is_leased());
            jobs.map(|it| JobRef { queue: queue.name.clone(), id: it.message.id })
        });
        self.any(Vec::from_iter(leased))
    }

    pub(super) fn job_ref(&mut self) -> JobRef {
        let (queue, id) = self.job();
        JobRef { queue, id }
    }

    /// Mostly a job that has dependencies, and often one that still waits for them.
    pub(super) fn dependent(&mut self) -> JobRef {
        let queue = self.queue();
        let states = Vec::from_iter(self.maybe(0.6, |_| JobState::Waiting));
        let dependents = self.jobs_in(&queue, states).into_iter().filter(|job| job.wait.is_some());
        self.any(dependents).map_or_else(|| self.job_ref(), |job| JobRef { queue, id: job.info.id })
    }
}
