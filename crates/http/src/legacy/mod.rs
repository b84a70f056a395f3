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
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};

pub use self::fields::{FieldError, Fields};
pub use self::query::{QueryError, parse_peek_query};
use self::response::LegacyResponse;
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

/// Enforces the connection limit, and rejects every cross-origin request.
async fn admit(request: Request, next: Next) -> Result<Response, LegacyResponse> {
    let (head, body) = request.into_parts();
    let context = Context::of(&head);
    context.check_connection_limit(head.uri.path()).map_err(LegacyResponse::unavailable)?;
    guard::check_origin(&head, |host| context.broker.is_cluster_host(host))?;
    Ok(next.run(Request::from_parts(head, body)).await)
}
