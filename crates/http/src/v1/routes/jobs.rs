//! Following a job by its id, cancelling it and running it now.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::operation::{Operation, Outcome};
use restante_proto::query::{self, Answer};
use restante_proto::{MessageId, Name};

use crate::transport::budget::BufferPermit;
use crate::v1::extract::{JobPath, QueuePath};
#[cfg(test)]
use crate::v1::model::Binary;
use crate::v1::model::{Job, Readied};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Returns a job's state, progress, last error and result. With `wait` this is a long poll, which returns when the job has
/// ended.
///
/// It needs `send` or `consume` on the queue. A queue without `result_ttl_ms` reports an ended job as `forgotten`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/queues/{queue}/jobs/{job}", tag = "jobs", operation_id = "getJob",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("job" = u64, Path, description = "The job's id: the `message_id` of its publish ack.", minimum = 0),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for the end of the job. The wait ends after 30 at the latest.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "The job, which may not have ended yet.", body = Job),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_job`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    JobPath(id): JobPath,
    query: Query,
) -> Result<Reply, Problem> {
    let (job, permit) = read(&caller, queue, id, &query).await?;
    Ok(Reply::json(StatusCode::OK, &Job::from(job)).with_permit(permit))
}

/// Returns the bytes of a job's result. With `wait` this is a long poll, which returns when the job has ended.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/queues/{queue}/jobs/{job}/result", tag = "jobs", operation_id = "getJobResult",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("job" = u64, Path, description = "The job's id: the `message_id` of its publish ack.", minimum = 0),
        ("wait" = Option<f64>, Query, description = "Seconds to wait for the end of the job. The wait ends after 30 at the latest.", minimum = 0, maximum = 60),
    ),
    responses(
        (status = 200, description = "The result.", body = Binary, content_type = "application/octet-stream"),
        (status = 204, description = "The job was acked without a result."),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_job`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`no_result`: the job has not ended, has failed or is forgotten; see `job_state`.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn result(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    JobPath(id): JobPath,
    query: Query,
) -> Result<Reply, Problem> {
    let (JobInfo { state, result, error, .. }, permit) = read(&caller, queue, id, &query).await?;
    let cause = match (result, state, error) {
        (Some(result), ..) => {
            return Ok(Reply::bytes(StatusCode::OK, "application/octet-stream", result).with_permit(permit));
        }
        (None, JobState::Acked, _) => return Ok(Reply::no_content()),
        (None, JobState::Forgotten, _) => "; a queue keeps results only for its `result_ttl_ms`".to_owned(),
        (None, state, _) if !state.has_ended() => "; ask again with `wait`".to_owned(),
        (None, _, error) => error.map(|error| format!(": {error}")).unwrap_or_default(),
    };
    let detail = format!("job {id} has no result, because its state is {state}{cause}");
    Err(Problem { job_state: Some(state), ..Problem::conflict("no_result", detail) })
}

async fn read(caller: &Caller, queue: Name, id: MessageId, query: &Query) -> Result<(JobInfo, BufferPermit), Problem> {
    let result = caller.connect()?.query(&query::Query::Job { queue, id }, query.wait()?).await?;
    let Answer::Job(job) = result.answer else { return Err(Problem::unexpected_answer()) };
    Ok((*job, result.permit))
}

/// Cancels a job that has not ended. If it is in flight, its lease ends, and its worker learns that from its next request.
///
/// A retry succeeds if the queue keeps results, and otherwise finds the job `forgotten`.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/queues/{queue}/jobs/{job}/cancel", tag = "jobs", operation_id = "cancelJob",
    params(("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255), ("job" = u64, Path, description = "The job's id: the `message_id` of its publish ack.", minimum = 0)),
    responses(
        (status = 204, description = "The job is cancelled."),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_job`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`wrong_job_state`: the job has ended; see `job_state`.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn cancel(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    JobPath(job): JobPath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::CancelJob { queue, job }).await?;
    Ok(Reply::no_content())
}

/// Ends the wait of a job that is delayed or retrying. A job that is ready, blocked or in flight stays as it is.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/queues/{queue}/jobs/{job}/run", tag = "jobs", operation_id = "runJob",
    params(("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255), ("job" = u64, Path, description = "The job's id: the `message_id` of its publish ack.", minimum = 0)),
    responses(
        (status = 200, description = "The job does not wait for its time.", body = Readied),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_job`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`wrong_job_state`: the job has ended; see `job_state`.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn run(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    JobPath(job): JobPath,
) -> Result<Reply, Problem> {
    run_now(&caller, queue, Some(job)).await
}

/// Ends the wait of all jobs that are retrying or postponed. Delayed jobs keep their time.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/queues/{queue}/retries/run", tag = "jobs", operation_id = "runRetries",
    params(("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The jobs no longer wait.", body = Readied),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn run_retries(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
) -> Result<Reply, Problem> {
    run_now(&caller, queue, None).await
}

async fn run_now(caller: &Caller, queue: Name, job: Option<MessageId>) -> Result<Reply, Problem> {
    match caller.connect()?.operate(Operation::RunNow { queue, job }).await? {
        Outcome::Readied { jobs } => Ok(Reply::json(StatusCode::OK, &Readied { readied: jobs })),
        _ => Err(Problem::unexpected_answer()),
    }
}
