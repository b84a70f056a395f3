//! The unversioned routes: `POST /register`, `/share` and `/check_and_move`, and reading and acking an inbox.
//!
//! The parsers are public so that they can be fuzzed.

mod extract;
mod fields;
mod frozen;
mod inbox;
mod query;
mod response;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use restante_broker::RequestError;

pub use self::fields::{FieldError, Fields};
pub use self::query::{QueryError, parse_peek_query};
use self::response::LegacyResponse;
use crate::auth;
use crate::transport::context::Context;
use crate::transport::guard;

/// The unversioned routes, and the 404 for every path that no other router claims.
pub(crate) fn router() -> Router {
    Router::new()
        .route("/register", post(frozen::register))
        .route("/share", post(frozen::share))
        .route("/check_and_move", post(frozen::check_and_move))
        .route("/inbox/{name}", get(inbox::peek))
        .route("/inbox/{name}/ack", post(inbox::ack))
        .method_not_allowed_fallback(async || LegacyResponse::method_not_allowed())
        .fallback(async || LegacyResponse::not_found("Not found", "no such path"))
        .layer(middleware::from_fn(admit))
}

/// Enforces the connection limit, rejects every cross-origin request, and authenticates the others.
async fn admit(request: Request, next: Next) -> Result<Response, LegacyResponse> {
    let (mut head, body) = request.into_parts();
    let context = Context::of(&head);
    context.check_connection_limit(head.uri.path()).map_err(LegacyResponse::unavailable)?;
    guard::check_origin(&head, |host| context.allows_host(host))?;
    if head.extensions.get::<MatchedPath>().is_none() {
        return Ok(next.run(Request::from_parts(head, body)).await);
    }
    let link = context.link.clone();
    let caller = auth::authenticate(&mut head, false).await?;
    let is_read = head.method.is_safe();
    let response = tokio::select! {
        biased;
        response = next.run(Request::from_parts(head, body)) => Ok(response),
        reason = caller.revoked(), if is_read => Err(RequestError::Rejected(reason).into()),
    };
    link.set_recipient(Some(caller));
    response
}
