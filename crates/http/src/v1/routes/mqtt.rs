//! The sessions and the retained messages of MQTT clients.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::NameKind;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{self, LastValueInfo, SessionInfo};
use serde::Serialize;

use super::answers::{ask, remove_all};
use crate::v1::extract::{ClientPath, TopicPath};
#[cfg(test)]
use crate::v1::model::Removed;
use crate::v1::model::{Message, name_of};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// A page of MQTT sessions.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct MqttSessions {
    /// The sessions, in the order of their client ids.
    sessions: Vec<SessionInfo>,
    /// Whether more follow.
    more: bool,
}

/// A page of the tree of retained MQTT messages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct RetainedEntries {
    /// The topics and branches, in name order.
    entries: Vec<LastValueInfo>,
    /// Whether more follow.
    more: bool,
}

/// Lists the MQTT sessions of the clients that the caller may monitor.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/mqtt/sessions", tag = "mqtt", operation_id = "listMqttSessions",
    params(
        ("after" = Option<String>, Query, description = "Return only client ids after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of sessions.", body = MqttSessions),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn sessions(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.name("after")?;
    let limit = query.listing_limit()?;
    let page = ask!(session, Sessions, query::Query::Sessions { after, limit })?;
    Ok(Reply::json(StatusCode::OK, &MqttSessions { sessions: page.items, more: page.more }))
}

/// Ends an MQTT session as if it had expired. If it is connected, the connection is closed and its will published.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/mqtt/sessions/{name}", tag = "mqtt", operation_id = "endMqttSession",
    params(("name" = String, Path, description = "The client id.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 204, description = "The session has ended."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_session`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn end_session(
    Extension(caller): Extension<Caller>,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::EndSession { client }).await?;
    Ok(Reply::no_content())
}

/// Lists the topics that have a retained MQTT message and that the caller may monitor.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/mqtt/retained", tag = "mqtt", operation_id = "listRetainedMessages",
    params(
        ("branch" = Option<String>, Query, description = "The branch to list, such as `home.>`. Defaults to `>`.", pattern = "^([^.*>\\x00-\\x1f\\x7f-\\x9f]*[.])*>$", min_length = 1, max_length = 4096),
        ("recursive" = Option<bool>, Query, description = "Whether to list all topics of the branch. By default only its next level is listed, with one entry for each further branch."),
        ("after" = Option<String>, Query, description = "Return only the entries after the one with this name.", pattern = "^([^.*>\\x00-\\x1f\\x7f-\\x9f]*[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|>)$", min_length = 1, max_length = 4096),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of topics and branches.", body = RetainedEntries),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list_retained(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let list = query::Query::LastValues {
        branch: name_of(NameKind::Filter, "branch", query.exact_text("branch")?.unwrap_or(">"))?,
        recursive: query.choice("recursive", &["true", "false"])? == Some("true"),
        after: query.name_of(NameKind::Filter, "after")?,
        limit: query.listing_limit()?,
    };
    let session = caller.connect()?;
    let page = ask!(session, LastValues, list)?;
    Ok(Reply::json(StatusCode::OK, &RetainedEntries { entries: page.items, more: page.more }))
}

/// Returns the retained MQTT message of a topic. Its offset is 0.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/mqtt/retained/{topic}", tag = "mqtt", operation_id = "getRetainedMessage",
    params(("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$", min_length = 1, max_length = 4096)),
    responses(
        (status = 200, description = "The message.", body = Message),
        (status = 404, description = "`no_last_value`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get_retained(
    Extension(caller): Extension<Caller>,
    TopicPath(topic): TopicPath,
) -> Result<Reply, Problem> {
    let mut result = caller.connect()?.query(&query::Query::LastValue(topic), Duration::ZERO).await?;
    let (delivery, content) = result.take_messages().pop().ok_or_else(Problem::unexpected_answer)?;
    Ok(Reply::json(StatusCode::OK, &Message::new(&delivery, &content)).with_permit(result.permit))
}

/// Deletes the retained MQTT message of a topic, or those of a branch. Subscribers get no message.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/mqtt/retained", tag = "mqtt", operation_id = "deleteRetainedMessages",
    params(("filter" = String, Query, description = "A topic, or a branch such as `home.>`.", pattern = "^([^.*>\\x00-\\x1f\\x7f-\\x9f]*[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|>)$", min_length = 1, max_length = 4096)),
    responses(
        (status = 200, description = "The messages were deleted.", body = Removed),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Some of the messages may have been deleted.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete_retained(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let filter =
        query.name_of(NameKind::Filter, "filter")?.ok_or_else(|| Problem::invalid_field("filter", "is required"))?;
    Ok(Reply::json(StatusCode::OK, &remove_all(&caller, Operation::DeleteLastValues { filter }).await?))
}
