//! Why messages wait.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::job::dependencies::JobRef;
#[cfg(test)]
use restante_proto::monitoring::explanation::Explanation;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::request::query;

use super::answers::ask;
use crate::v1::extract::{BridgePath, ClientPath, JobPath, QueuePath};
use crate::v1::problem::Problem;
use crate::v1::reply::Reply;

async fn explain(caller: &Caller, subject: WhySubject) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &ask!(caller.connect()?, Why, query::Query::Why(subject))?))
}

/// Explains why a queue's messages wait. It counts them by cause, follows each cause to its root, and says what helps.
///
/// It needs `monitor` on the queue, and names a job only if the caller may read that job.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/queues/{queue}/why", tag = "queues", operation_id = "explainQueue",
    params(("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The waits.", body = Explanation),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn queue(Extension(caller): Extension<Caller>, QueuePath(queue): QueuePath) -> Result<Reply, Problem> {
    explain(&caller, WhySubject::Queue(queue)).await
}

/// Explains why a job waits. It follows the cause to its root, and says what helps.
///
/// It needs the same permissions as reading the job.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/queues/{queue}/jobs/{job}/why", tag = "jobs", operation_id = "explainJob",
    params(("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255), ("job" = u64, Path, description = "The job's id: the `message_id` of its publish ack.", minimum = 0)),
    responses(
        (status = 200, description = "The job's one wait.", body = Explanation),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_job`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn job(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    JobPath(id): JobPath,
) -> Result<Reply, Problem> {
    explain(&caller, WhySubject::Job(JobRef { queue, id })).await
}

/// Explains why the messages of an inbox wait. It needs `monitor` on the client.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/why", tag = "inbox", operation_id = "explainInbox",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The waits.", body = Explanation),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn inbox(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
) -> Result<Reply, Problem> {
    explain(&caller, WhySubject::Inbox(name)).await
}

/// Explains why the messages of a bridge wait. It needs `monitor` on the client `$bridge/NAME`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/bridges/{bridge}/why", tag = "bridges", operation_id = "explainBridge",
    params(("bridge" = String, Path, description = "The bridge's name, or that of an end.", pattern = "^[A-Za-z0-9._@-]+$", min_length = 1, max_length = 129)),
    responses(
        (status = 200, description = "One wait, or none if the bridge runs and has forwarded everything.", body = Explanation),
        (status = 404, description = "`no_such_bridge`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn bridge(
    Extension(caller): Extension<Caller>,
    BridgePath(name): BridgePath,
) -> Result<Reply, Problem> {
    explain(&caller, WhySubject::Bridge(name)).await
}
