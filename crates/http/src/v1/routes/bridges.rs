//! Bridges: they carry messages to or from another cluster or an MQTT broker.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::{Caller, RequestSession};
use restante_proto::Name;
use restante_proto::bridge::BridgeChange;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query;

use super::answers::ask;
use crate::v1::extract::{BridgePath, Json};
use crate::v1::model::{Bridge, BridgeDefinition, Bridges, Remotes};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists bridges in name order with their health, and the ends that other clusters' bridges have here.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/bridges", tag = "bridges", operation_id = "listBridges",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of bridges.", body = Bridges),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.name("after")?;
    let limit = query.listing_limit()?;
    let query::Page { items, more } = ask!(session, Bridges, query::Query::Bridges { after, limit })?;
    Ok(Reply::json(StatusCode::OK, &Bridges { bridges: items.iter().map(Bridge::from).collect(), more }))
}

/// Creates a bridge, or replaces its definition and keeps its backlog.
///
/// The bridge acts with its owner's current permissions. It starts with the wait `starting`, which ends once a server has
/// reached both sides. The remote, the direction and a source other than topic filters cannot change.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/bridges/{bridge}", tag = "bridges", operation_id = "putBridge",
    params(("bridge" = String, Path, description = "The bridge's name.", pattern = "^[A-Za-z0-9._-]+$", min_length = 1, max_length = 64)),
    request_body(content = BridgeDefinition, content_type = "application/json"),
    responses(
        (status = 200, description = "The bridge already existed.", body = Bridge),
        (status = 201, description = "The bridge was created.", body = Bridge),
        (status = 400, description = "Invalid request body; `invalid_setting`: the remote is unknown or not granted, or the definition does not suit it or the existing bridge.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`invalid`: the bridge's name is invalid; `no_such_bridge`: it was deleted at once.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "A quota has been reached, or an ordinary client has the name of the bridge's end.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body, or a name in it, is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn put(
    Extension(caller): Extension<Caller>,
    BridgePath(name): BridgePath,
    Json(body, _permit): Json<BridgeDefinition>,
) -> Result<Reply, Problem> {
    change(&caller, name, BridgeChange::Put(body.bridge()?)).await
}

/// Returns a bridge with its health.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/bridges/{bridge}", tag = "bridges", operation_id = "getBridge",
    params(("bridge" = String, Path, description = "The bridge's name, or that of an end.", pattern = "^[A-Za-z0-9._@-]+$", min_length = 1, max_length = 129)),
    responses(
        (status = 200, description = "The bridge.", body = Bridge),
        (status = 404, description = "`no_such_bridge`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>, BridgePath(name): BridgePath) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &describe(&caller.connect()?, name).await?))
}

async fn describe(session: &RequestSession, name: Name) -> Result<Bridge, Problem> {
    ask!(session, Bridge, query::Query::Bridge(name)).map(|info| Bridge::from(&*info))
}

/// Applies a change to a bridge, and answers with the bridge.
async fn change(caller: &Caller, name: Name, change: BridgeChange) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let outcome = session.operate(Operation::Bridge { name: name.clone(), change: Box::new(change) }).await?;
    let status = if outcome == Outcome::Created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(Reply::json(status, &describe(&session, name).await.map_err(Problem::after_partial_success)?))
}

/// Pauses a bridge. Its buffer keeps filling. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/bridges/{bridge}/pause", tag = "bridges", operation_id = "pauseBridge",
    params(("bridge" = String, Path, description = "The bridge's name.", pattern = "^[A-Za-z0-9._-]+$", min_length = 1, max_length = 64)),
    responses(
        (status = 200, description = "The paused bridge.", body = Bridge),
        (status = 400, description = "Unknown query parameter; `invalid_setting`: another cluster runs the bridge.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_bridge`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn pause(
    Extension(caller): Extension<Caller>,
    BridgePath(name): BridgePath,
) -> Result<Reply, Problem> {
    change(&caller, name, BridgeChange::SetPaused(true)).await
}

/// Resumes a bridge after a pause, or after the cluster was restored. Idempotent.
///
/// Resume the bridges of a restored cluster only if it replaces the original. A copy would send to the original's remotes, or
/// take messages from them.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/bridges/{bridge}/resume", tag = "bridges", operation_id = "resumeBridge",
    params(("bridge" = String, Path, description = "The bridge's name.", pattern = "^[A-Za-z0-9._-]+$", min_length = 1, max_length = 64)),
    responses(
        (status = 200, description = "The resumed bridge.", body = Bridge),
        (status = 400, description = "Unknown query parameter; `invalid_setting`: another cluster runs the bridge.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_bridge`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn resume(
    Extension(caller): Extension<Caller>,
    BridgePath(name): BridgePath,
) -> Result<Reply, Problem> {
    change(&caller, name, BridgeChange::SetPaused(false)).await
}

/// Deletes a bridge.
///
/// The bridge takes no further messages, forwards its buffer, removes its end at the remote and then disappears. A paused bridge
/// does that once it is resumed.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/bridges/{bridge}", tag = "bridges", operation_id = "deleteBridge",
    params(
        ("bridge" = String, Path, description = "The bridge's name, or that of an end.", pattern = "^[A-Za-z0-9._@-]+$", min_length = 1, max_length = 129),
        ("force" = Option<bool>, Query, description = "Delete this end at once, and drop the messages in its buffer. The other end stays."),
    ),
    responses(
        (status = 202, description = "The deletion has started. It is complete once `GET` answers 404."),
        (status = 204, description = "With `force`: the end was deleted."),
        (status = 400, description = "Invalid query; `invalid_setting`: another cluster runs the bridge, so its end needs `force`.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_bridge`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    BridgePath(name): BridgePath,
    query: Query,
) -> Result<Reply, Problem> {
    let force = query.flag("force")?;
    caller.connect()?.operate(Operation::Bridge { name, change: Box::new(BridgeChange::Delete { force }) }).await?;
    Ok(if force { Reply::no_content() } else { Reply::empty(StatusCode::ACCEPTED) })
}

/// Lists the remotes that this server grants to the caller. Only the operator names remotes, with `restante serve --remote`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/remotes", tag = "bridges", operation_id = "listRemotes",
    responses((status = 200, description = "The remotes.", body = Remotes)),
))]
pub(super) async fn remotes(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    Ok(Reply::json(StatusCode::OK, &Remotes { remotes: ask!(session, Remotes, query::Query::Remotes)? }))
}
