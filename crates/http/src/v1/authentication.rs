//! The middleware that authenticates requests, and ends long polls and event streams when their caller is revoked.

use axum::body::{Body, BodyDataStream};
use axum::extract::{MatchedPath, Request};
use axum::http::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::StreamExt as _;
use restante_broker::Caller;
use restante_broker::metrics::page;
use restante_runtime as runtime;
use restante_runtime::Probe;

use super::problem::{Outcome, Problem};
use super::query::Query;
use super::reply::{KEEPALIVE, RETRY_FIELD, Reply};
use super::routes::events::write_event;
use crate::auth;
use crate::transport::context::Context;

/// Whether the route with this path template needs no credentials. Such a route reveals nothing about the cluster.
fn is_public(route: &str) -> bool {
    matches!(route, "/" | "/v1/openapi.json")
        || ["/console/", "/health/", "/v1/docs"].iter().any(|prefix| route.starts_with(prefix))
}

/// Whether the route with this path template is an event stream or a WebSocket, for which browsers cannot set headers.
pub(super) fn is_stream(route: &str) -> bool {
    route.ends_with("/events") || route.ends_with("/socket")
}

/// Whether a request is abandoned when its caller is revoked.
///
/// Any other request is a change that is answered within seconds. Its outcome is worth waiting for, and it may be what
/// caused the revocation.
fn is_interruptible(head: &Parts, route: &str) -> bool {
    head.method.is_safe() || route == "/v1/requests" || Query::from_uri(&head.uri).text("wait") != Ok(None)
}

pub(super) async fn authenticate(request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let route = head.extensions.get::<MatchedPath>().cloned();
    let route = route.as_ref().map_or("", MatchedPath::as_str);
    if is_public(route) {
        return next.run(Request::from_parts(head, body)).await;
    }
    if route == "/metrics"
        && head.method == Method::GET
        && let Some(token) = auth::bearer_token(&head.headers)
        && let Some(text) = Box::pin(Context::of(&head).broker.render_metrics_for(&token)).await
    {
        return Reply::bytes(StatusCode::OK, page::CONTENT_TYPE, text).into_response();
    }
    let is_stream = head.method == Method::GET && is_stream(route);
    let caller = match auth::authenticate(&mut head, is_stream).await {
        Ok(caller) => caller,
        Err(error) => {
            // The body stays unread, and the client holds no connection for which it is not counted.
            return ([(CONNECTION, HeaderValue::from_static("close"))], Problem::from(error)).into_response();
        }
    };
    let link = Context::of(&head).link.clone();
    let is_interruptible = is_interruptible(&head, route);
    // A WebSocket handshake is a GET, but it can attach a consumer.
    let attaches = is_stream && Query::from_uri(&head.uri).flag("attach").unwrap_or(false);
    let outcome = if head.method.is_safe() && !attaches { Outcome::NothingDone } else { Outcome::Unknown };
    let response = tokio::select! {
        biased;
        response = next.run(Request::from_parts(head, body)) => response,
        reason = caller.revoked(), if is_interruptible => {
            if attaches {
                runtime::probe(Probe::AttachingHandshakeRevoked);
            }
            revoked(reason.into(), outcome).into_response()
        }
    };
    link.set_recipient(Some(caller.clone()));
    let has_events = is_stream && response.headers().get(CONTENT_TYPE).is_some_and(is_event_stream);
    if has_events { response.map(|body| until_revoked(body, caller)) } else { response }
}

fn is_event_stream(content_type: &HeaderValue) -> bool {
    content_type.as_bytes().starts_with(b"text/event-stream")
}

/// The error of an abandoned request. A transient error promises that nothing was done, so it cannot always be used.
fn revoked(reason: Problem, outcome: Outcome) -> Problem {
    if outcome == Outcome::Unknown && reason.is_transient() {
        return Problem { outcome, ..Problem::new(StatusCode::GATEWAY_TIMEOUT, &reason.code, reason.detail) };
    }
    Problem { outcome, ..reason }
}

/// Ends a stream of server-sent events with an `end` event once `caller` is revoked.
fn until_revoked(events: Body, caller: Caller) -> Body {
    type State = Option<(BodyDataStream, Caller, bool)>;
    let start: State = Some((events.into_data_stream(), caller, true));
    Body::from_stream(futures::stream::unfold(start, |state: State| async move {
        let (mut events, caller, is_between_events) = state?;
        let chunk = tokio::select! {
            biased;
            // A large event takes several chunks, and must be completed first.
            reason = caller.revoked(), if is_between_events => {
                let mut text = String::new();
                write_event(&mut text, "end", None, &Problem::from(reason));
                return Some((Ok(Bytes::from(text)), None));
            }
            chunk = events.next() => chunk?,
        };
        let is_between_events = chunk.as_ref().is_ok_and(|chunk| completes_event(chunk));
        Some((chunk, Some((events, caller, is_between_events))))
    }))
}

/// Whether a chunk ends with a blank line, is the last byte of one, or is a line that needs none.
fn completes_event(chunk: &[u8]) -> bool {
    chunk.ends_with(b"\n\n") || matches!(chunk, b"\n" | KEEPALIVE | RETRY_FIELD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_documented_operation_is_public() {
        let document: serde_json::Value = serde_json::from_str(crate::OPENAPI_DOCUMENT).unwrap();
        for route in document["paths"].as_object().unwrap().keys().map(String::as_str).chain(["/metrics", ""]) {
            assert!(!is_public(route), "{route}");
        }
    }
}
