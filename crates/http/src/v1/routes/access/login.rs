//! The caller's own identity, permissions, tickets and session.

use std::time::Duration;

use axum::Extension;
use axum::http::StatusCode;
use axum::http::header::SET_COOKIE;
use axum::http::request::Parts;
use restante_broker::Caller;
use restante_proto::security::access::{AccessAnswer, AccessQuery};

use super::read;
use crate::auth::cookie::set_cookie;
use crate::auth::{AuthError, CredentialError};
use crate::transport::context::Context;
use crate::transport::guard::{self, Site};
use crate::v1::model::access::{PermissionCheck, Ticket, permission};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::query::QueryError;
use crate::v1::reply::Reply;

/// How long a ticket opens connections. It is short because proxies log URLs.
const TICKET_LIFETIME: Duration = Duration::from_secs(30);
/// How long a session lasts, whether or not it is used.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// Returns who the caller is, and what it may do.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/auth/identity", tag = "auth", operation_id = "getIdentity",
    responses(
        (status = 200, description = "The caller.", body = restante_proto::security::access::Identity),
    ),
))]
pub(super) async fn identity(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let AccessAnswer::Identity(identity) = read(&caller.connect()?, AccessQuery::Identity).await? else {
        return Err(Problem::unexpected_answer());
    };
    Ok(Reply::json(StatusCode::OK, &identity))
}

/// Checks a permission without using it.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/auth/check", tag = "auth", operation_id = "checkPermission",
    params(
        ("permission" = String, Query, description = "The permission, such as `send queue:jobs`.", example = "send queue:jobs"),
        ("user" = Option<String>, Query, description = "Check this user instead of the caller. Needs `admin`.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 200, description = "The result.", body = PermissionCheck),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn check(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let text = query.exact_text("permission")?.ok_or(QueryError::Missing("permission"))?;
    let query = AccessQuery::Check { user: query.name("user")?, permission: permission("permission", text)? };
    let AccessAnswer::Check(allowed) = read(&caller.connect()?, query).await? else {
        return Err(Problem::unexpected_answer());
    };
    Ok(Reply::json(StatusCode::OK, &PermissionCheck { allowed }))
}

/// Creates a ticket, for a browser's `EventSource` or `WebSocket`, which cannot set headers.
///
/// Add it to the URL as `?ticket=`, at any server, within 30 seconds. The connection then has the caller's permissions, and
/// ends when the caller's credential does.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/auth/tickets", tag = "auth", operation_id = "createTicket",
    responses(
        (status = 201, description = "The ticket.", body = Ticket),
        (status = 409, description = "`authentication_off`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn create_ticket(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    require_login(&caller)?;
    let (ticket, expires_at) = caller.connect()?.create_ticket(TICKET_LIFETIME).await?;
    let ticket = Ticket { ticket: ticket.expose().to_owned(), expires_at: expires_at.to_string() };
    Ok(Reply::json(StatusCode::CREATED, &ticket))
}

/// Exchanges a password, a token or a client certificate for a session cookie. The console logs in this way.
///
/// The session lasts 12 hours at most. The cookie is accepted only from this server's own pages.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/auth/session", tag = "auth", operation_id = "logIn",
    responses(
        (status = 204, description = "The response sets the cookie."),
        (status = 409, description = "`authentication_off`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn log_in(Extension(caller): Extension<Caller>, head: Parts) -> Result<Reply, Problem> {
    require_login(&caller)?;
    let context = Context::of(&head);
    let is_secure = context.is_secure();
    // A foreign page could otherwise log its visitor in as someone else.
    if guard::site_of(&head, is_secure) == Site::Foreign {
        return Err(AuthError::from(CredentialError::CrossSite).into());
    }
    let (session, _) = caller.connect()?.create_session(SESSION_LIFETIME).await?;
    Ok(Reply::no_content().with_header(SET_COOKIE, &set_cookie(Some(&session), is_secure, context.used_base_path())))
}

/// Ends the session of the request's cookie, with its streams and tickets, at all servers.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/auth/session", tag = "auth", operation_id = "logOut",
    responses(
        (status = 204, description = "The request has no session any more, and the response removes the cookie."),
    ),
))]
pub(super) async fn log_out(Extension(caller): Extension<Caller>, head: Parts) -> Result<Reply, Problem> {
    caller.connect()?.end_session().await?;
    let context = Context::of(&head);
    Ok(Reply::no_content().with_header(SET_COOKIE, &set_cookie(None, context.is_secure(), context.used_base_path())))
}

fn require_login(caller: &Caller) -> Result<(), Problem> {
    match caller.login() {
        Some(_) => Ok(()),
        None => Err(Problem::conflict("authentication_off", "authentication is off, so no credentials are needed")),
    }
}
