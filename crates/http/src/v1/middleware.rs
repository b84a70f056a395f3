//! Middleware of `/v1` and the pages: the origin check, CORS, the cluster check, the connection limit, authentication and the query check.

use std::time::Duration;

use axum::Router;
use axum::extract::{MatchedPath, Request};
use axum::http::header::{ACCEPT, ACCESS_CONTROL_REQUEST_HEADERS, HeaderMap, HeaderName, ORIGIN, RETRY_AFTER};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use super::authentication::authenticate;
use super::cluster_check::{self, check_cluster};
use super::problem::Problem;
use super::query::Query;
use super::routes::{events, query_parameters};
use crate::transport::context::Context;
use crate::transport::guard;

/// How long a browser may cache a preflight response.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// Adds the middleware to `routes`. A request passes the layers in the reverse of the order below.
pub(crate) fn with_middleware(routes: Router) -> Router {
    // `check_origin` runs first, so an origin that reaches this layer is the server's own, is listed, or needs a token.
    // Credentials are not allowed, so browsers do not use cookies across origins.
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::mirror_request())
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(
            [&[RETRY_AFTER, HeaderName::from_static("restante-from")][..], &cluster_check::HEADERS].concat(),
        )
        .max_age(PREFLIGHT_MAX_AGE)
        .vary([ORIGIN, ACCESS_CONTROL_REQUEST_HEADERS]);
    routes
        .method_not_allowed_fallback(method_not_allowed)
        .layer(from_fn(check_query))
        .layer(from_fn(authenticate))
        .layer(from_fn(check_connection_limit))
        .layer(from_fn(keep_event_sources_reconnecting))
        .layer(from_fn(check_cluster))
        .layer(cors)
        .layer(from_fn(check_origin))
}

async fn method_not_allowed() -> Problem {
    Problem::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        "the `Allow` header lists the methods of this path",
    )
}

/// Rejects host names and foreign pages that are not allowed. `crate::auth` decides which credentials a page may use.
async fn check_origin(request: Request, next: Next) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let context = Context::of(&head);
    // Load balancers and Prometheus choose their own `Host`.
    let is_monitoring = head.uri.path().starts_with("/health/") || head.uri.path() == "/metrics";
    let foreign = guard::foreign_origin(&head, |host| is_monitoring || context.allows_host(host))?;
    if let Some(origin) = foreign.filter(|origin| !context.allows_origin(origin)) {
        let detail = format!("pages from {origin:?} may not use this server; list that origin in --allow-origin");
        return Err(Problem::new(StatusCode::FORBIDDEN, "foreign_origin", detail).at("Origin"));
    }
    Ok(next.run(Request::from_parts(head, body)).await)
}

async fn check_connection_limit(request: Request, next: Next) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    Context::of(&head).check_connection_limit(head.uri.path())?;
    Ok(next.run(Request::from_parts(head, body)).await)
}

/// Rejects undeclared query parameters on requests that change something. Ignoring one could do more than the caller
/// meant, such as purging a queue instead of removing one message.
async fn check_query(request: Request, next: Next) -> Result<Response, Problem> {
    let is_checked = !request.method().is_safe() && request.uri().query().is_some();
    let route = request.extensions().get::<MatchedPath>().filter(|_| is_checked);
    if let Some(accepted) = route.and_then(|route| query_parameters(request.method(), route.as_str())) {
        Query::from_uri(request.uri()).accept_only(accepted)?;
    }
    Ok(next.run(request).await)
}

/// An `EventSource` never reconnects after a status other than 200, so it gets transient errors as an `end` event.
async fn keep_event_sources_reconnecting(request: Request, next: Next) -> Response {
    let is_event_source = is_event_source(request.headers());
    let response = next.run(request).await;
    if is_event_source { transient_error_as_event(response) } else { response }
}

fn is_event_source(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).and_then(|types| types.to_str().ok()).is_some_and(|types| types.contains("text/event-stream"))
}

fn transient_error_as_event(response: Response) -> Response {
    match response.extensions().get::<Problem>() {
        Some(problem) if problem.is_transient() => events::end(problem).into_response(),
        _ => response,
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::ErrorCode;

    use super::*;

    #[test]
    fn event_source_gets_transient_errors_as_events() {
        let response = |code: ErrorCode| Problem::from(code).into_response();
        assert_eq!(response(ErrorCode::NoLeader).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(transient_error_as_event(response(ErrorCode::NoLeader)).status(), StatusCode::OK);
        let permanent = transient_error_as_event(response(ErrorCode::NotRegistered));
        assert_eq!(permanent.status(), StatusCode::NOT_FOUND, "a permanent error must stop reconnects");

        let mut headers = HeaderMap::new();
        assert!(!is_event_source(&headers));
        headers.insert(ACCEPT, "text/event-stream".parse().unwrap());
        assert!(is_event_source(&headers));
    }
}
