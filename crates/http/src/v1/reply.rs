//! Builds the responses of `/v1` and of the pages.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use restante_broker::Caller;
use restante_proto::ConsumerId;
use restante_runtime as runtime;
use serde::Serialize;

use super::problem::Problem;
use crate::transport::body::ResponseBody;
use crate::transport::budget::BufferPermit;

/// Tells an `EventSource` to reconnect after one second. No empty line follows it or [`KEEPALIVE`], because some
/// libraries take every block for an event, even one without data.
pub(super) const RETRY_FIELD: &[u8] = b"retry: 1000\n";
/// A comment, by which both ends of an idle event stream see that the connection works.
pub(super) const KEEPALIVE: &[u8] = b":\n";
/// Shorter than the default read timeout of httpx, which is 5 seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// A response whose body is written in small chunks and can hold a share of the buffer budget.
pub(crate) struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    body: ResponseBody,
}

impl Reply {
    fn new(status: StatusCode, content_type: &str, body: ResponseBody) -> Self {
        let reply = Self { status, headers: HeaderMap::new(), body };
        // `content_type` may come from a message. The default stays if it is not a valid header value.
        reply
            .with_header(CACHE_CONTROL, "no-store")
            .with_header(X_CONTENT_TYPE_OPTIONS, "nosniff")
            .with_header(CONTENT_TYPE, "application/octet-stream")
            .with_header(CONTENT_TYPE, content_type)
    }

    pub fn bytes(status: StatusCode, content_type: &str, bytes: impl Into<Bytes>) -> Self {
        Self::new(status, content_type, ResponseBody::complete(bytes.into()))
    }

    pub fn json(status: StatusCode, value: &impl Serialize) -> Self {
        match serde_json::to_vec(value) {
            Ok(mut text) => {
                text.push(b'\n');
                Self::bytes(status, "application/json", text)
            }
            Err(error) => Self::problem(&Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error)),
        }
    }

    pub fn no_content() -> Self {
        Self::empty(StatusCode::NO_CONTENT)
    }

    pub fn empty(status: StatusCode) -> Self {
        Self { status, headers: HeaderMap::new(), body: ResponseBody::complete(Bytes::new()) }
    }

    /// A streamed body. An error from `chunks` aborts the connection, so that the client notices the truncation.
    pub fn stream(
        status: StatusCode,
        content_type: &str,
        chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Self {
        Self::new(status, content_type, ResponseBody::stream(chunks))
    }

    /// A stream of server-sent events. Each item is any number of whole events.
    pub fn events(events: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        let events = events.filter(|chunk| std::future::ready(!chunk.is_empty())).boxed();
        let kept_alive = futures::stream::unfold(events, |mut events| async move {
            let next = runtime::timeout(KEEPALIVE_INTERVAL, events.next()).await;
            Some((next.unwrap_or(Some(Bytes::from_static(KEEPALIVE)))?, events))
        });
        let chunks = futures::stream::iter([Bytes::from_static(RETRY_FIELD)]).chain(kept_alive);
        // `x-accel-buffering` stops nginx from buffering the stream.
        Self::stream(StatusCode::OK, "text/event-stream", chunks.map(Ok))
            .with_header(HeaderName::from_static("x-accel-buffering"), "no")
    }

    fn problem(problem: &Problem) -> Self {
        let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut text = serde_json::to_vec(problem).unwrap_or_default();
        text.push(b'\n');
        let reply = Self::bytes(status, "application/problem+json", text);
        match status {
            StatusCode::UNAUTHORIZED => reply.with_header(WWW_AUTHENTICATE, crate::auth::CHALLENGE),
            _ if problem.is_transient() => reply.with_header(RETRY_AFTER, &problem.retry_after.to_string()),
            _ => reply,
        }
    }

    /// Sets a header, unless `value` is not a valid header value.
    pub fn with_header(mut self, name: HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.insert(name, value);
        }
        self
    }

    /// Holds `permit` until the body has been written.
    pub fn with_permit(self, permit: BufferPermit) -> Self {
        Self { body: self.body.with_permit(permit), ..self }
    }

    /// See [`ResponseBody::with_leases`].
    pub fn with_leases(self, caller: &Caller, consumer: ConsumerId, expiries: u32) -> Self {
        Self { body: self.body.with_leases(caller, consumer, expiries), ..self }
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        (self.status, self.headers, Body::new(self.body)).into_response()
    }
}

impl IntoResponse for Problem {
    /// Also stores the problem as a response extension, for middleware that reports it differently.
    fn into_response(self) -> Response {
        let mut response = Reply::problem(&self).into_response();
        response.extensions_mut().insert(self);
        response
    }
}
