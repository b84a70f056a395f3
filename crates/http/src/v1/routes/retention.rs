//! Inbox settings, statistics and retained messages.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::request::operation::Operation;
use restante_proto::request::query;
use restante_proto::{ErrorCode, Offset};

use super::answers::ask;
use crate::v1::extract::{ClientPath, Json};
use crate::v1::model::{InboxSettingsRequest, InboxSettingsResponse, Message, RetainedMessages, RetryPolicyRequest};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Returns an inbox's overflow and retention settings.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/settings", tag = "inbox", operation_id = "getInboxSettings",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The current settings.", body = InboxSettingsResponse),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn settings(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let inbox = ask!(session, Inbox, query::Query::Inbox(name))?;
    Ok(Reply::json(StatusCode::OK, &InboxSettingsResponse::new(inbox.settings, inbox.retained)))
}

/// Replaces an inbox's overflow and retention settings. Idempotent.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/clients/{name}/inbox/settings", tag = "inbox", operation_id = "setInbox",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = InboxSettingsRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The new settings.", body = InboxSettingsResponse),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn set(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    Json(setting, _permit): Json<InboxSettingsRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::SetInbox { client: name.clone(), settings: setting.settings()? }).await?;
    let inbox = ask!(session, Inbox, query::Query::Inbox(name)).map_err(Problem::after_partial_success)?;
    Ok(Reply::json(StatusCode::OK, &InboxSettingsResponse::new(inbox.settings, inbox.retained)))
}

/// Returns an inbox's statistics, settings and retry policy.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/stats", tag = "inbox", operation_id = "getInboxStats",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The statistics and the policy.", body = query::InboxInfo),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn stats(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    Ok(Reply::json(StatusCode::OK, &ask!(session, Inbox, query::Query::Inbox(name))?))
}

/// Changes an inbox's retry policy. By default an inbox retries without limit. Idempotent.
#[cfg_attr(test, utoipa::path(
    patch, path = "/v1/clients/{name}/inbox/retry", tag = "inbox", operation_id = "setInboxRetry",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = RetryPolicyRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The new policy.", body = query::InboxInfo),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`no_such_dead_letter_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body, or a name in it, is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn set_retry(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    Json(body, _permit): Json<RetryPolicyRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::UpdateInboxRetry { client: name.clone(), settings: body.changes()? }).await?;
    let info = ask!(session, Inbox, query::Query::Inbox(name)).map_err(Problem::after_partial_success)?;
    Ok(Reply::json(StatusCode::OK, &info))
}

/// Returns acked messages that the inbox retains, in offset order. Does not affect the consumer.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/inbox/retained", tag = "inbox", operation_id = "getRetained",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("from" = Option<u64>, Query, description = "The first offset to return. Requires `registration`.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `from` belongs to.", minimum = 0),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100. Large messages shorten the page.", minimum = 1, maximum = 1000),
    ),
    responses(
        (status = 200, description = "A page of retained messages.", body = RetainedMessages),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`registration_ended`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn retained(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let from = query.offset("from", Offset(1))?;
    let expected = query.registration()?;
    let after = Offset(from.0.saturating_sub(1));
    let limit = query.limit()? as u32;
    let mut result = session.query(&query::Query::Retained { client: name, after, limit }, Duration::ZERO).await?;
    let query::Answer::Retained { registration, more } = result.answer else {
        return Err(Problem::unexpected_answer());
    };
    let retained = result.take_messages();
    let permit = result.permit;
    if expected.is_some_and(|expected| expected != registration) {
        return Err(ErrorCode::RegistrationEnded.into());
    }
    let next = retained.last().filter(|_| more).map(|(delivery, _)| delivery.offset.0 + 1);
    let messages = retained.iter().map(|(delivery, content)| Message::new(delivery, content)).collect();
    Ok(Reply::json(StatusCode::OK, &RetainedMessages { registration: registration.0, messages, next })
        .with_permit(permit))
}
