//! Cluster administration and backups.

use std::io;
use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use futures::{StreamExt as _, stream};
use restante_broker::{BackupReader, Caller};
use restante_proto::NameKind;
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::request::query::{self, Answer};
use serde::Deserialize;

use crate::v1::extract::{Json, ServerPath};
use crate::v1::model::status::Totals;
use crate::v1::model::{QuotaChanges, name_of};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// A request to add a server.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct AddServerRequest {
    /// The new server's name.
    #[cfg_attr(test, schema(min_length = 1, max_length = 64, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "d"))]
    name: String,
    /// Its address, as `host:port`.
    #[cfg_attr(test, schema(min_length = 1, max_length = 255, example = "10.0.0.4:8080"))]
    address: String,
}

/// A request to transfer leadership.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct TransferRequest {
    /// The server that should lead.
    #[cfg_attr(test, schema(min_length = 1, max_length = 64, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "b"))]
    server: String,
}

/// A request to change the number of voters.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct VotersRequest {
    /// How many servers should vote: 3 or 5.
    #[cfg_attr(test, schema(schema_with = voter_counts))]
    max_voters: u64,
}

#[cfg(test)]
fn voter_counts() -> utoipa::openapi::ObjectBuilder {
    let integer = utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::Integer);
    integer.enum_values(Some([3, 5])).description(Some("How many servers should vote: 3 or 5."))
}

/// Adds a server to the cluster. It joins once it is started.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/servers", tag = "cluster", operation_id = "addServer",
    request_body(content = AddServerRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The server was added."),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`address_mismatch`, `address_taken`, `too_many_servers`; `malformed`: invalid address.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Check `/v1/status` before retrying.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn add_server(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<AddServerRequest>,
) -> Result<Reply, Problem> {
    let server = name_of(NameKind::Server, "name", &body.name)?;
    administer(&caller, Operation::Membership(MembershipChange::AddServer { server, address: body.address })).await
}

/// Removes a server from the cluster. The server exits and keeps its data.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/servers/{server}", tag = "cluster", operation_id = "removeServer",
    params(
        ("server" = String, Path, description = "The server's name.", pattern = "^[A-Za-z0-9._-]{1,64}$", min_length = 1, max_length = 64),
        ("force" = Option<bool>, Query, description = "Skip the check that a quorum remains reachable."),
    ),
    responses(
        (status = 204, description = "The server was removed."),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_server`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`last_server`, `would_lose_quorum`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Check `/v1/status` before retrying.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn remove_server(
    Extension(caller): Extension<Caller>,
    ServerPath(server): ServerPath,
    query: Query,
) -> Result<Reply, Problem> {
    administer(&caller, Operation::Membership(MembershipChange::RemoveServer { server, force: query.flag("force")? }))
        .await
}

/// Drains a server, so that it neither leads nor serves clients. Idempotent.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/servers/{server}/drain", tag = "cluster", operation_id = "drainServer",
    params(
        ("server" = String, Path, description = "The server's name.", pattern = "^[A-Za-z0-9._-]{1,64}$", min_length = 1, max_length = 64),
    ),
    responses(
        (status = 204, description = "The server is drained."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_server`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`no_other_server`: no other server could serve the clients.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Check `/v1/status` before retrying.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn drain(
    Extension(caller): Extension<Caller>,
    ServerPath(server): ServerPath,
) -> Result<Reply, Problem> {
    administer(&caller, Operation::Membership(MembershipChange::SetDrained { server, drained: true })).await
}

/// Ends a server's drain. Send the request to a server that is not drained. Idempotent.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/servers/{server}/drain", tag = "cluster", operation_id = "undrainServer",
    params(
        ("server" = String, Path, description = "The server's name.", pattern = "^[A-Za-z0-9._-]{1,64}$", min_length = 1, max_length = 64),
    ),
    responses(
        (status = 204, description = "The server is no longer drained."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_server`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Check `/v1/status` before retrying.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn undrain(
    Extension(caller): Extension<Caller>,
    ServerPath(server): ServerPath,
) -> Result<Reply, Problem> {
    administer(&caller, Operation::Membership(MembershipChange::SetDrained { server, drained: false })).await
}

/// Transfers leadership to a server.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/leader", tag = "cluster", operation_id = "transferLeadership",
    request_body(content = TransferRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The server is the leader."),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_server`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`cannot_lead`, `drained_cannot_lead`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Check `/v1/status` before retrying.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn transfer_leadership(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<TransferRequest>,
) -> Result<Reply, Problem> {
    let server = name_of(NameKind::Server, "server", &body.server)?;
    caller.connect()?.transfer_leadership(&server).await?;
    Ok(Reply::no_content())
}

/// Sets how many servers vote. Idempotent.
///
/// The leader then promotes or demotes servers. `/v1/cluster` shows its progress.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/voters", tag = "cluster", operation_id = "setVoters",
    request_body(content = VotersRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The number is set."),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn set_voters(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<VotersRequest>,
) -> Result<Reply, Problem> {
    let count =
        body.max_voters.to_string().parse::<VoterCount>().map_err(|rule| Problem::invalid(rule).at("max_voters"))?;
    administer(&caller, Operation::Membership(MembershipChange::SetVoters(count))).await
}

/// Starts the schedules, deliveries and expiry of a cluster that was restored with `--paused`. Idempotent.
///
/// What has become due since the backup happens at once.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/resume", tag = "cluster", operation_id = "resumeCluster",
    responses(
        (status = 204, description = "The cluster is not paused."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn resume(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    administer(&caller, Operation::Resume).await
}

/// Returns the cluster's quotas.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/quotas", tag = "cluster", operation_id = "getQuotas",
    responses(
        (status = 200, description = "The quotas.", body = restante_proto::Quotas),
    ),
))]
pub(super) async fn quotas(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    match caller.connect()?.query(&query::Query::Quotas, Duration::ZERO).await?.answer {
        Answer::Quotas(quotas) => Ok(Reply::json(StatusCode::OK, &quotas)),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Changes some of the cluster's quotas, and returns all of them. Idempotent.
///
/// What exceeds a lowered quota stays, and more is rejected. An inbox or a queue that drops its oldest messages
/// stops growing instead.
#[cfg_attr(test, utoipa::path(
    patch, path = "/v1/quotas", tag = "cluster", operation_id = "updateQuotas",
    request_body(content = QuotaChanges, content_type = "application/json"),
    responses(
        (status = 200, description = "The quotas that are now in force.", body = restante_proto::Quotas),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn update_quotas(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<QuotaChanges>,
) -> Result<Reply, Problem> {
    administer(&caller, Operation::UpdateQuotas(body.changes()?)).await?;
    // The change is applied, so an error from the read must not say that nothing was done.
    quotas(Extension(caller)).await.map_err(|_| restante_broker::RequestError::Unknown.into())
}

/// Returns the message counters of the whole cluster, and the state of its idempotency keys.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/totals", tag = "cluster", operation_id = "getTotals",
    responses(
        (status = 200, description = "The totals.", body = Totals),
    ),
))]
pub(super) async fn totals(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let answer = caller.connect()?.query(&query::Query::Totals, Duration::ZERO).await?.answer;
    let Answer::Totals { counters, idempotency_keys, idempotency_window_ms } = answer else {
        return Err(Problem::unexpected_answer());
    };
    Ok(Reply::json(StatusCode::OK, &Totals { counters, idempotency_keys, idempotency_window_ms }))
}

async fn administer(caller: &Caller, operation: Operation) -> Result<Reply, Problem> {
    caller.connect()?.operate(operation).await?;
    Ok(Reply::no_content())
}

/// Streams a backup that contains everything acked before the request, in the format of `restante backup`.
///
/// If the backup fails midway, the connection is closed before the final chunk. Check the file with
/// `restante backup --verify`.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/backups", tag = "cluster", operation_id = "createBackup",
    responses(
        (status = 200, description = "The backup file.", content_type = "application/octet-stream", body = crate::v1::model::Binary),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_backups`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn backup(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let mut reader = session.start_backup().await?;
    drop(session);
    // Wait for the first bytes before responding, so that a failed checkpoint gets a proper HTTP status.
    let (first, is_last) = loop {
        let (part, is_last) = reader.read(0).await?;
        if is_last || !part.is_empty() {
            break (part, is_last);
        }
    };
    let next = (!is_last).then_some((reader, first.len() as u64));
    let rest = stream::try_unfold(next, |next: Option<(BackupReader, u64)>| async move {
        let Some((mut reader, offset)) = next else { return Ok(None) };
        let (part, is_last) = reader.read(offset).await.map_err(io::Error::other)?;
        let next = (!is_last).then_some((reader, offset + part.len() as u64));
        Ok(Some((part, next)))
    });
    Ok(Reply::stream(StatusCode::OK, "application/octet-stream", stream::iter([Ok(first)]).chain(rest)))
}
