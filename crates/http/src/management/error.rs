//! Errors in the format of RabbitMQ's management API.

use std::fmt::Display;

use axum::http::header::{CONNECTION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use restante_broker::RequestError;
use restante_proto::routing::RoutingError;
use restante_proto::{BadName, ErrorCode};
use serde_json::json;

use crate::v1::problem::Problem;
use crate::v1::reply::Reply;

/// Some tools send their password only after this challenge.
const CHALLENGE: &str = "Basic realm=\"RabbitMQ Management\"";

#[derive(Debug)]
pub(super) struct ApiError {
    pub status: StatusCode,
    error: &'static str,
    reason: String,
}

impl ApiError {
    pub fn bad_request(reason: impl Display) -> Self {
        Self { status: StatusCode::BAD_REQUEST, error: "bad_request", reason: reason.to_string() }
    }

    pub fn not_found() -> Self {
        Self { status: StatusCode::NOT_FOUND, error: "Object Not Found", reason: "Not Found".to_owned() }
    }

    /// The error for any other request. It is no 404, which tools take for a missing object, or show without its reason.
    pub fn unsupported(method: &Method, path: &[&str]) -> Self {
        let advice = match path {
            ["definitions", ..] => "import definitions with `restante amqp import FILE`",
            ["users" | "permissions" | "topic-permissions", ..] => "use `restante user` and `restante role`",
            ["vhosts", ..] => "use `restante namespace`",
            ["connections" | "channels" | "consumers", ..] => "use `restante amqp connections` or /v1/amqp/connections",
            ["exchanges", .., "publish"] => "publish with POST /v1/exchanges/NAME/messages",
            ["queues", .., "get"] => "read messages with `restante queue peek` or GET /v1/queues/NAME/messages",
            ["health" | "healthchecks" | "aliveness-test", ..] => "use /health/ready",
            _ => "use /v1, /metrics or the CLI",
        };
        let reason = format!(
            "this is Restante, whose part of RabbitMQ's management API does not have {method} /api/{}; {advice}",
            Vec::from_iter(path.iter().map(|segment| segment.replace('/', "%2F"))).join("/")
        );
        Self { status: StatusCode::BAD_REQUEST, error: "not_supported", reason }
    }
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        let (status, mut reason) = problem.into_status_and_detail();
        if status == StatusCode::UNAUTHORIZED {
            reason += ". With basic authentication, a user of another namespace is called NAMESPACE/USER";
        }
        let (status, error) = match status {
            StatusCode::NOT_FOUND => (status, "Object Not Found"),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => (status, "not_authorised"),
            StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY => (StatusCode::BAD_REQUEST, "bad_request"),
            _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => (status, "unavailable"),
            _ => (status, "bad_request"),
        };
        Self { status, error, reason }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        Problem::from(error).into()
    }
}

impl From<RoutingError> for ApiError {
    fn from(error: RoutingError) -> Self {
        Problem::from(ErrorCode::from(error)).into()
    }
}

impl From<BadName> for ApiError {
    fn from(error: BadName) -> Self {
        Self::bad_request(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let reply = Reply::json(self.status, &json!({ "error": self.error, "reason": self.reason }));
        match self.status {
            // The body stays unread, and the client holds no connection for which it is not counted.
            StatusCode::UNAUTHORIZED => reply.with_header(WWW_AUTHENTICATE, CHALLENGE).with_header(CONNECTION, "close"),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => reply.with_header(RETRY_AFTER, "1"),
            _ => reply,
        }
        .into_response()
    }
}
