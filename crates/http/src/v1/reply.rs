//! Builds the responses of `/v1` and of the pages.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use serde::Serialize;

use super::problem::Problem;
use crate::Body;
use crate::intake::BufferPermit;

pub(crate) struct Reply(Response<Body>);

impl Reply {
    pub fn bytes(status: StatusCode, content_type: &str, bytes: impl Into<Bytes>) -> Self {
        let mut response = Response::new(Body::whole(bytes.into()));
        *response.status_mut() = status;
        let mut reply = Self(response).with(CACHE_CONTROL, "no-store");
        let header = HeaderValue::from_str(content_type);
        // The content type may come from a message, and need not be a valid header value.
        let header = header.unwrap_or_else(|_| HeaderValue::from_static("application/octet-stream"));
        reply.0.headers_mut().insert(CONTENT_TYPE, header);
        reply
    }

    pub fn json(status: StatusCode, value: &impl Serialize) -> Self {
        match serde_json::to_vec(value) {
            Ok(mut text) => {
                text.push(b'\n');
                Self::bytes(status, "application/json", text)
            }
            Err(error) => Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error).into(),
        }
    }

    pub fn no_content() -> Self {
        let mut response = Response::new(Body::whole(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        Self(response)
    }

    /// A stream of server-sent events.
    pub fn events(events: impl futures::Stream<Item = Bytes> + Send + 'static) -> Self {
        let reply = Self(Response::new(Body::feed(events))).with(CONTENT_TYPE, "text/event-stream");
        // `x-accel-buffering` stops nginx from buffering the stream.
        reply.with(CACHE_CONTROL, "no-store").with(HeaderName::from_static("x-accel-buffering"), "no")
    }

    pub fn made(response: Response<Full<Bytes>>) -> Self {
        Self(response.map(|body| Body::whole(body.into_inner().unwrap_or_default())))
    }

    pub fn ready(response: Response<Body>) -> Self {
        Self(response)
    }

    pub fn with(mut self, name: HeaderName, value: &'static str) -> Self {
        self.0.headers_mut().insert(name, HeaderValue::from_static(value));
        self
    }

    /// Holds `permit` until the body has been written.
    pub fn with_permit(mut self, permit: BufferPermit) -> Self {
        self.0.body_mut().hold(permit);
        self
    }

    pub fn method_not_allowed(allow: &'static str) -> Self {
        let detail = format!("method not allowed; this path accepts {allow}");
        Self::from(Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail)).with(ALLOW, allow)
    }

    pub fn into_response(self) -> Response<Body> {
        self.0
    }
}

impl From<Problem> for Reply {
    fn from(problem: Problem) -> Self {
        let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut text = serde_json::to_vec(&problem).unwrap_or_default();
        text.push(b'\n');
        let reply = Self::bytes(status, "application/problem+json", text);
        if problem.is_transient() { reply.with(RETRY_AFTER, "1") } else { reply }
    }
}
