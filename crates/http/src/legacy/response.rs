//! Responses of the unversioned routes: a status, a JSON object and a few headers.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use restante_broker::RequestError;
use restante_proto::{ErrorCode, Offset, SendRejection};
use serde_json::{Map, Value, json};

use super::fields::FieldError;
use crate::auth::{self, AuthError, CredentialError};
use crate::error_text::{code_of, truncate_detail};
use crate::transport::body::ResponseBody;
use crate::transport::budget::{BodyError, BufferPermit};
use crate::transport::guard::HeaderError;

/// The frozen `message` for a malformed request.
const INVALID_DATA: &str = "Invalid data";
/// The frozen `message` for an invalid or unknown client name.
pub(super) const INVALID_CLIENT: &str = "Invalid client_id";

/// A response of an unversioned route.
#[derive(Debug)]
pub(super) struct LegacyResponse {
    status: StatusCode,
    body: Map<String, Value>,
    /// In seconds.
    retry_after: Option<u64>,
    closing: bool,
    offset: Option<Offset>,
    permit: BufferPermit,
}

impl LegacyResponse {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let body = Map::from_iter([("message".to_owned(), Value::String(message.into()))]);
        Self { status, body, retry_after: None, closing: false, offset: None, permit: None }
    }

    /// 200 with a `message`.
    pub fn ok(message: impl Into<String>) -> Self {
        Self::new(StatusCode::OK, message)
    }

    /// 200 with these fields and no `message`.
    pub fn with(fields: Value) -> Self {
        let mut response = Self::ok("");
        response.body.clear();
        response.with_fields(fields)
    }

    /// 400 `Invalid data`.
    pub fn invalid(detail: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, INVALID_DATA).detail(detail)
    }

    /// 400 `Invalid client_id`.
    pub fn invalid_client(detail: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, INVALID_CLIENT).detail(detail)
    }

    /// 503: nothing was done, and the client may retry.
    pub fn unavailable(detail: impl ToString) -> Self {
        let response = Self::new(StatusCode::SERVICE_UNAVAILABLE, "Service unavailable");
        response.detail(detail).outcome("nothing was done").retry_after()
    }

    /// 404 with this `message`.
    pub fn not_found(message: &str, detail: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, message).detail(detail)
    }

    pub fn method_not_allowed() -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed")
            .detail("the `Allow` header lists the methods of this path")
    }

    fn forbidden(detail: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, "Forbidden").detail(detail)
    }

    fn too_many(detail: impl ToString) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "Too many").detail(detail).retry_after()
    }

    fn conflict(detail: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, "Conflict").detail(detail)
    }

    /// Adds the fields of a JSON object to the body.
    pub fn with_fields(mut self, fields: Value) -> Self {
        if let Value::Object(fields) = fields {
            self.body.extend(fields);
        }
        self
    }

    fn detail(self, detail: impl ToString) -> Self {
        self.with_fields(json!({ "detail": truncate_detail(detail) }))
    }

    fn outcome(self, outcome: &str) -> Self {
        self.with_fields(json!({ "outcome": outcome }))
    }

    /// Reports the message's offset in a header, because the body of `/share` is frozen.
    pub fn with_offset(mut self, offset: Offset) -> Self {
        self.offset = Some(offset);
        self
    }

    /// Holds `permit` until the body has been written.
    pub fn with_permit(mut self, permit: BufferPermit) -> Self {
        self.permit = permit;
        self
    }

    /// Closes the connection after this response.
    pub fn closing(mut self) -> Self {
        self.closing = true;
        self
    }

    fn retry_after(mut self) -> Self {
        self.retry_after = Some(1);
        self
    }
}

impl IntoResponse for LegacyResponse {
    fn into_response(self) -> Response {
        let mut text = Value::Object(self.body).to_string();
        text.push('\n');
        let body = ResponseBody::complete(text.into()).with_permit(self.permit);
        let mut response = Response::new(Body::new(body));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(seconds) = self.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(auth::CHALLENGE));
        }
        if let Some(offset) = self.offset {
            headers.insert("restante-position", HeaderValue::from(offset.0));
        }
        if self.closing {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl From<HeaderError> for LegacyResponse {
    fn from(error: HeaderError) -> Self {
        match error {
            HeaderError::Origin(_) | HeaderError::Host(_) => Self::forbidden(error),
            HeaderError::ContentType(_) => {
                Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Unsupported media type").detail(error)
            }
        }
    }
}

impl From<AuthError> for LegacyResponse {
    fn from(error: AuthError) -> Self {
        let response = match error {
            AuthError::Broker(failure) => failure.into(),
            AuthError::Credentials(error @ CredentialError::Namespace) => Self::invalid(error),
            AuthError::Credentials(error @ CredentialError::CrossSite) => Self::forbidden(error),
            AuthError::Credentials(error) => Self::new(StatusCode::UNAUTHORIZED, "Unauthorized").detail(error),
        };
        response.closing()
    }
}

impl From<BodyError> for LegacyResponse {
    fn from(error: BodyError) -> Self {
        let (status, message) = match error {
            BodyError::NoCapacity => return Self::unavailable(error).closing(),
            BodyError::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "Payload too large"),
            BodyError::Slow | BodyError::Evicted => (StatusCode::REQUEST_TIMEOUT, "Request timeout"),
            BodyError::Broken(_) => (StatusCode::BAD_REQUEST, INVALID_DATA),
        };
        Self::new(status, message).detail(error).closing()
    }
}

impl From<FieldError> for LegacyResponse {
    fn from(error: FieldError) -> Self {
        Self::invalid(error)
    }
}

impl From<RequestError> for LegacyResponse {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Rejected(error_code) => from_error_code(error_code),
            RequestError::Send(rejection @ SendRejection::PermissionDenied) => Self::forbidden(rejection),
            RequestError::Send(rejection) => {
                let fields = json!({ "outcome": "refused", "reason": code_of(&rejection) });
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Refused").detail(rejection).with_fields(fields)
            }
            RequestError::Producer(failure) => Self::conflict(failure),
            RequestError::Unavailable(error_code @ (ErrorCode::QuotaExceeded(_) | ErrorCode::Unauthenticated(_))) => {
                from_error_code(error_code)
            }
            RequestError::Unavailable(error_code) => Self::unavailable(error_code),
            RequestError::Busy => Self::unavailable("the server has too many requests in flight; retry shortly"),
            RequestError::TargetDown(server) => {
                Self::unavailable(format!("server {server} is down; choose another server or retry"))
            }
            RequestError::AckBeyondEnd(last) => {
                Self::invalid(format!("offset is beyond the end of the inbox, whose last offset is {last}"))
            }
            RequestError::Unknown => {
                let detail = "timed out waiting for the cluster; the request may or may not take effect";
                Self::new(StatusCode::GATEWAY_TIMEOUT, "Outcome unknown").detail(detail).outcome("unknown")
            }
        }
    }
}

fn from_error_code(error_code: ErrorCode) -> LegacyResponse {
    match &error_code {
        ErrorCode::NotRegistered => LegacyResponse::not_found(INVALID_CLIENT, "no client of that name is registered"),
        ErrorCode::RegistrationEnded => {
            LegacyResponse::conflict(&error_code).with_fields(json!({ "reason": "registration_ended" }))
        }
        ErrorCode::EpochMismatch { current } => {
            LegacyResponse::conflict(&error_code).with_fields(json!({ "reason": "fenced", "epoch": current.0 }))
        }
        ErrorCode::AttachedBySession => {
            LegacyResponse::conflict(&error_code).with_fields(json!({ "reason": "attached_by_session" }))
        }
        ErrorCode::NoSuchServer => LegacyResponse::invalid("the cluster has no such server"),
        ErrorCode::ReservedName | ErrorCode::InvalidSetting(_) => LegacyResponse::invalid(&error_code),
        ErrorCode::PayloadTooLarge(_) => {
            LegacyResponse::new(StatusCode::PAYLOAD_TOO_LARGE, "Payload too large").detail(&error_code)
        }
        ErrorCode::Malformed(_) => LegacyResponse::conflict(&error_code),
        ErrorCode::TooManyClients { .. }
        | ErrorCode::TooManyProducers { .. }
        | ErrorCode::QuotaExceeded(_)
        | ErrorCode::ShareExceeded(_) => LegacyResponse::too_many(&error_code),
        ErrorCode::Unauthenticated(failure) => match auth::describe_failure(failure) {
            (StatusCode::TOO_MANY_REQUESTS, _, detail) => {
                LegacyResponse { retry_after: Some(auth::retry_after(&error_code)), ..LegacyResponse::too_many(detail) }
            }
            (StatusCode::FORBIDDEN, _, detail) => LegacyResponse::forbidden(detail),
            (status, _, detail) => LegacyResponse::new(status, "Unauthorized").detail(detail),
        },
        ErrorCode::PermissionDenied { permission, .. } => {
            LegacyResponse::forbidden(&error_code).with_fields(json!({ "permission": permission }))
        }
        ErrorCode::NotOwner => LegacyResponse::forbidden(&error_code),
        ErrorCode::NotFound { .. } => LegacyResponse::not_found("Not found", &error_code),
        _ => LegacyResponse::unavailable(&error_code),
    }
}
