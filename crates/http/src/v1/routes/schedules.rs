//! Schedules: messages that the cluster sends by a cron expression or at an interval.

use axum::Extension;
use axum::http::StatusCode;
use axum::http::request::Parts;
use restante_broker::{Caller, RequestSession};
use restante_proto::Name;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query;
use xxhash_rust::xxh3::xxh3_128;

use super::answers::ask;
#[cfg(test)]
use super::messages::IdempotencyParams;
use crate::v1::extract::{Json, SchedulePath};
use crate::v1::headers::idempotency_key;
use crate::v1::model::{Schedule, ScheduleRequest, ScheduleRun, Schedules};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists schedules in name order, each with its next occurrence. The caller sees its own, and those whose destination it
/// may monitor.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/schedules", tag = "schedules", operation_id = "listSchedules",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of schedules.", body = Schedules),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.name("after")?;
    let limit = query.listing_limit()?;
    let query::Page { items, more } = ask!(session, Schedules, query::Query::Schedules { after, limit })?;
    Ok(Reply::json(StatusCode::OK, &Schedules { schedules: items.into_iter().map(Schedule::from).collect(), more }))
}

/// Creates or replaces a schedule. An application can do this at every start.
///
/// Each occurrence is sent exactly once, with the caller's permissions at that time. A schedule that exists stays paused if
/// it is, and keeps its place unless its timing changes.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/schedules/{schedule}", tag = "schedules", operation_id = "putSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = ScheduleRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The schedule already existed.", body = Schedule),
        (status = 201, description = "The schedule was created.", body = Schedule),
        (status = 400, description = "Invalid request body; `invalid_setting`: a bad expression, zone or combination.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`; `invalid`: the schedule's name is invalid; `no_such_schedule`: it was deleted at once.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body, or a name in it, is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn put(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
    Json(body, _permit): Json<ScheduleRequest>,
) -> Result<Reply, Problem> {
    change(&caller, name.clone(), Operation::PutSchedule { name, schedule: Box::new(body.schedule()?) }).await
}

/// Returns a schedule with its next five occurrences.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/schedules/{schedule}", tag = "schedules", operation_id = "getSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The schedule.", body = Schedule),
        (status = 404, description = "`no_such_schedule`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &describe(&caller.connect()?, name).await?))
}

async fn describe(session: &RequestSession, name: Name) -> Result<Schedule, Problem> {
    ask!(session, Schedule, query::Query::Schedule(name)).map(|info| Schedule::from(*info))
}

/// Applies an operation to a schedule, and answers with the schedule.
async fn change(caller: &Caller, name: Name, operation: Operation) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let status =
        if session.operate(operation).await? == Outcome::Created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(Reply::json(status, &describe(&session, name).await.map_err(Problem::after_partial_success)?))
}

/// Pauses a schedule. It has no occurrences until it is resumed, so it misses none. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/schedules/{schedule}/pause", tag = "schedules", operation_id = "pauseSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The paused schedule.", body = Schedule),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_schedule`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn pause(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
) -> Result<Reply, Problem> {
    change(&caller, name.clone(), Operation::PauseSchedule { name, paused: true }).await
}

/// Resumes a schedule with its first occurrence from now on. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/schedules/{schedule}/resume", tag = "schedules", operation_id = "resumeSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The running schedule.", body = Schedule),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_schedule`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn resume(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
) -> Result<Reply, Problem> {
    change(&caller, name.clone(), Operation::PauseSchedule { name, paused: false }).await
}

/// Sends a schedule's message now, even if it is paused or its previous job has not ended.
///
/// With an `Idempotency-Key`, a retry within an hour returns the first outcome and sends nothing.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/schedules/{schedule}/run", tag = "schedules", operation_id = "runSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255), IdempotencyParams),
    responses(
        (status = 201, description = "The message is durable.", body = ScheduleRun),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_schedule`, `no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`queue_full`, `subscriber_full`, `too_many_inboxes`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe with an `Idempotency-Key`.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn run(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
    head: Parts,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let key = idempotency_key(&head.headers)?;
    // Neither a name nor a key has a line break.
    let request_id = key.map(|key| xxh3_128(format!("run schedule\n{name}\n{key}").as_bytes()));
    let outcome = match request_id {
        Some(request_id) => session.operate_with_id(request_id, Operation::RunSchedule { name }).await?,
        None => session.operate(Operation::RunSchedule { name }).await?,
    };
    let Outcome::Sent(id) = outcome else { return Err(Problem::unexpected_answer()) };
    Ok(Reply::json(StatusCode::CREATED, &ScheduleRun { message_id: id.0 }))
}

/// Deletes a schedule. The messages that it has sent stay.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/schedules/{schedule}", tag = "schedules", operation_id = "deleteSchedule",
    params(("schedule" = String, Path, description = "The schedule's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 204, description = "The schedule was deleted."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_schedule`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    SchedulePath(name): SchedulePath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::DeleteSchedule { name }).await?;
    Ok(Reply::no_content())
}
