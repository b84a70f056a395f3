//! Searches, bulk actions, and reading the dependencies of many jobs.

use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pyo3::prelude::*;
use restante_client::{BulkAction, Client, Dependency, Error, Id, JobAction, JobFilter, Name};
use restante_proto::ErrorCode;
use restante_proto::job::JobState;
use restante_proto::job::search::JobDetails;
use restante_proto::monitoring::explanation::{Cause, WaitReason};
use restante_proto::request::query::Page;
use serde::Serialize;

use crate::engine::Engine;
use crate::failure::Failure;
use crate::receive::Stream;
use crate::values::{Arg, argument, fold_keywords, one_of};

/// How many requests of [`dependencies_of`] are in flight at once.
const CONCURRENT_READS: usize = 16;

argument!(JobFilter, |object| fold_keywords(&object, JobFilter::default(), |mut filter, name, value| {
    match name {
        "state" => filter.states = value.extract::<Vec<Arg<JobState>>>()?.into_iter().map(|it| it.0).collect(),
        "task" => filter.task = Some(Name::new(value.extract()?).map_err(Failure::from)?),
        "since" => filter.since = Some(value.extract::<SystemTime>()?.into()),
        "until" => filter.until = Some(value.extract::<SystemTime>()?.into()),
        "error" => filter.error = Some(value.extract()?),
        "text" => filter.text = Some(value.extract()?),
        "group" => filter.group = Some(value.extract()?),
        "key" => filter.key = Some(value.extract()?),
        "unique_key" => filter.unique_key = Some(unique_key(value.extract()?)?),
        "priority" => filter.priority = Some(value.extract()?),
        "reason" => filter.reason = Some(value.extract::<&str>()?.parse().map_err(Failure::invalid)?),
        _ => return Ok(None),
    }
    Ok(Some(filter))
})?);

fn unique_key(hash: &str) -> PyResult<u128> {
    let parsed = u128::from_str_radix(hash, 16).ok().filter(|_| hash.len() == 32);
    parsed.ok_or_else(|| one_of(hash, "the unique_key of a job's details, which has 32 hexadecimal digits"))
}

argument!(JobState, |object| {
    let name: String = object.extract()?;
    let state = JobState::ALL.into_iter().find(|state| state.name() == name);
    state.ok_or_else(|| one_of(&name, &format!("one of {}", JobState::ALL.map(JobState::name).join(", "))))?
});

argument!(JobAction, |object| match object.extract::<String>()?.as_str() {
    "retry" => JobAction::Retry,
    "cancel" => JobAction::Cancel,
    "delete" => JobAction::Delete,
    "run_now" => JobAction::RunNow,
    "requeue" => JobAction::Requeue,
    other => return Err(one_of(other, "\"retry\", \"requeue\", \"cancel\", \"delete\" or \"run_now\"")),
});

/// A job's details, with the reason that their cause belongs to.
#[derive(Serialize)]
pub struct Details {
    job: JobDetails,
    reason: Option<WaitReason>,
}

impl From<JobDetails> for Details {
    fn from(job: JobDetails) -> Self {
        Self { reason: job.cause.and_then(Cause::reason), job }
    }
}

/// Takes a step for each item, which has whether more follow, and the numbers of changed and skipped jobs so far.
pub fn steps(engine: &'static Engine, action: BulkAction) -> Stream {
    let steps = stream::unfold(action, async |mut action| {
        let stepped = action.step().await;
        let progress = action.progress();
        Some((stepped.map(|more| (more, progress.changed, progress.skipped)).map_err(Failure::from), action))
    });
    Stream::new(engine, steps)
}

/// Reads one page for each queue, id and position. The page of a job that is forgotten is empty.
pub async fn dependencies_of(
    client: Client,
    starts: Vec<(String, u64, u32)>,
    limit: u32,
    with_results: bool,
) -> Result<Vec<Page<Dependency>>, Error> {
    let read = move |(queue, id, from): (String, u64, u32)| {
        let job = client.queue(&queue).job(Id(id));
        async move {
            match job.dependencies(from, limit, with_results).await {
                Err(Error::Rejected(ErrorCode::WrongJobState { .. })) => Ok(Page { items: Vec::new(), more: false }),
                page => page,
            }
        }
    };
    stream::iter(starts).map(read).buffered(CONCURRENT_READS).try_collect().await
}
