//! Estimates how many other jobs a change of many jobs affects.

use std::collections::BTreeSet;

use futures::future::join_all;
use restante_client::{JobFilter, JobRef, Queue};

use crate::common::output::counted;

/// Maximum number of a queue's jobs whose dependents are counted, at one request each.
const EXAMINED_JOBS_MAX: u32 = 50;

/// What is known of the jobs that depend on some others.
#[derive(Debug, Default)]
pub struct Dependents {
    /// The examined jobs. They can depend on each other, which affects no further job.
    examined: BTreeSet<JobRef>,
    /// The examined jobs can share these, so they are counted once.
    direct: BTreeSet<JobRef>,
    /// The largest number of direct and indirect dependents that one job has.
    most_of_one_job: u64,
    /// Whether some jobs were not examined.
    is_partial: bool,
}

impl Dependents {
    /// Adds the dependents of the jobs in `queue` that match `filter`. A failure only makes the estimate vaguer, because a user may
    /// change jobs without the permission to read them.
    pub async fn add(&mut self, queue: &Queue, filter: &JobFilter) {
        let Ok(page) = queue.search(filter, None, EXAMINED_JOBS_MAX).await else {
            self.is_partial = true;
            return;
        };
        self.is_partial |= page.next.is_some();
        self.examined.extend(page.jobs.iter().filter_map(|job| queue.job(job.info.id).to_ref().ok()));
        // A listing has no dependents.
        let reads = page.jobs.iter().map(|job| async { queue.job(job.info.id).details().await });
        for details in join_all(reads).await {
            match details {
                Ok(details) if details.affected > 0 => {
                    self.most_of_one_job = self.most_of_one_job.max(details.affected.into());
                    self.direct.extend(details.dependents);
                }
                Ok(_) => {}
                Err(_) => self.is_partial = true,
            }
        }
    }

    /// A clause such as `, and fail at least 3 dependent jobs` for the `verb` "fail". It is empty if there is no dependent.
    pub fn clause(&self, verb: &str) -> String {
        let of_one_job = self.most_of_one_job.saturating_sub(self.examined.len().saturating_sub(1) as u64);
        match of_one_job.max(self.direct.difference(&self.examined).count() as u64) {
            0 if self.is_partial => format!(", and {verb} any dependent jobs"),
            0 => String::new(),
            jobs => format!(", and {verb} at least {}", counted(jobs, "dependent job")),
        }
    }
}
