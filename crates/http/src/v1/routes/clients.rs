//! Client registration and server status.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::NameKind;
use restante_proto::request::query::{self, Answer, Page};

use crate::v1::extract::{ClientPath, Json};
use crate::v1::model::cluster::Cluster;
use crate::v1::model::status::Status;
use crate::v1::model::{Client, Clients, RegisterRequest, name, name_of};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Returns the health, problems, servers and recent events of the whole cluster. Needs `monitor cluster`.
///
/// The responding server asks the others, so one address is enough. It also answers without a leader. A server that
/// hangs delays the response by about 1.5 seconds.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "getCluster",
    params(("digest" = Option<bool>, Query, description = "Compare the digests of the servers' states at one log index, for which each reads its whole state.")),
    responses(
        (status = 200, description = "The state of the cluster, whatever its health.", body = Cluster),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn cluster(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let view = caller.cluster(query.flag("digest")?).await?;
    Ok(Reply::json(StatusCode::OK, &Cluster::from(&view)))
}

/// Returns what this server itself knows about the cluster, and its counters. Needs `monitor cluster`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/status", tag = "cluster", operation_id = "status",
    responses((status = 200, description = "The server's status.", body = Status)),
))]
pub(super) async fn status(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let status = caller.status(true).await?;
    Ok(Reply::json(StatusCode::OK, &Status::new(status, caller.broker())))
}

/// Lists registered clients in name order.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients", tag = "clients", operation_id = "listClients",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 1000),
        ("local" = Option<bool>, Query, description = "Read this server's replica without contacting the leader. Faster, but may be stale."),
    ),
    responses(
        (status = 200, description = "A page of clients.", body = Clients),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let list = query::Query::Clients { after: query.name("after")?, limit: query.limit()? as u32 };
    let listed = if query.flag("local")? { session.query_local(&list) } else { session.query(&list, Duration::ZERO) };
    let Answer::Clients(Page { items: rows, more }) = listed.await?.answer else {
        return Err(Problem::unexpected_answer());
    };
    let now = caller.broker().stamp();
    let clients = rows.into_iter().map(|row| Client::new(row, now)).collect();
    Ok(Reply::json(StatusCode::OK, &Clients { clients, more }))
}

/// Registers a client. Idempotent: an existing client keeps its inbox, producers and consumer, and is only reassigned
/// if `server` is given.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/clients", tag = "clients", operation_id = "registerClient",
    request_body(content = RegisterRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The client already existed.", body = Client),
        (status = 201, description = "The client was registered.", body = Client),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_server`: `server` is not in the cluster.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`reserved_name`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_clients`: the cluster's client quota is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn register(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<RegisterRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let client = name("name", &body.name)?;
    let server = body.server.as_deref().map(|server| name_of(NameKind::Server, "server", server)).transpose()?;
    let (row, created) = session.ensure_registered(&client, server.as_ref()).await?;
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(Reply::json(status, &Client::new(row, caller.broker().stamp())))
}

/// Returns one client.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}", tag = "clients", operation_id = "getClient",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The client.", body = Client),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>, ClientPath(name): ClientPath) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    Ok(Reply::json(StatusCode::OK, &Client::new(session.client(&name).await?, caller.broker().stamp())))
}

/// Deregisters a client, closing its producers and discarding its backlog.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/clients/{name}", tag = "clients", operation_id = "deregisterClient",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("registration" = Option<u64>, Query, description = "Deregister only this registration, so that a retry cannot remove a newer one.", minimum = 0),
    ),
    responses(
        (status = 204, description = "The client was deregistered."),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`registration_ended`: the name has been registered again.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn deregister(
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let registration = query.integer("registration")?.map(restante_proto::Id);
    session.deregister(&name, registration).await?;
    Ok(Reply::no_content())
}
