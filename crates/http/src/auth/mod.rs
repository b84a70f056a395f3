//! Turns the head of a request into a [`Caller`], before any of its body is read.
//!
//! A browser attaches cookies, client certificates and remembered passwords by itself, also to requests that a foreign
//! page makes. Those credentials therefore count only in requests from the server's own pages. A bearer token or a
//! ticket proves that the page knows it, so it is accepted from any origin.
//!
//! The parsers are public so that they can be fuzzed.

pub(crate) mod cookie;
mod header;
mod query;

use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, COOKIE, HeaderMap, HeaderValue};
use axum::http::request::Parts;
use axum::http::uri::{self, Uri};
use restante_broker::{Caller, Presented, RequestError};
use restante_proto::security::auth::{AuthFailure, Credentials, Secret};
use restante_proto::{ErrorCode, Name};
use restante_state::TokenUse;

pub use self::cookie::parse_session_cookie;
pub use self::header::parse_authorization;
pub use self::query::{AuthQuery, parse_auth_query};
use crate::transport::context::Context;
use crate::transport::guard::{self, Site};

/// The request header that selects a namespace.
const NAMESPACE_HEADER: &str = "restante-namespace";
/// The `WWW-Authenticate` header of a 401. It does not offer `Basic`, for which a browser would open its own dialog.
pub(crate) const CHALLENGE: &str = "Bearer realm=\"restante\"";

/// Credentials or a namespace that cannot be used as they were sent. No text quotes the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    /// The `Authorization` header has an unknown scheme, or no value.
    #[error("the Authorization header must be `Bearer TOKEN` or `Basic BASE64`")]
    Scheme,
    /// The value of `Basic` is malformed.
    #[error("Basic credentials must be USER:PASSWORD in UTF-8, encoded as base64")]
    Basic,
    /// The request has several `Authorization` headers or tickets.
    #[error("the request has more than one Authorization header or ticket; send one")]
    Ambiguous,
    /// A ticket was sent to a route that is not a stream.
    #[error("a ticket only opens event streams and WebSockets; send an Authorization header")]
    TicketOutsideStream,
    /// A credential that browsers attach by themselves may have been sent for a foreign page.
    #[error(
        "cookies, passwords and client certificates are accepted from a browser only for this server's own pages; \
         use a bearer token or a ticket"
    )]
    CrossSite,
    /// The namespace is not a valid name, or is given twice.
    #[error(
        "give one namespace, in the Restante-Namespace header or in the query parameter `namespace`; its name has 1 to \
         64 characters from A-Za-z0-9._-"
    )]
    Namespace,
}

/// Why a request has no caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AuthError {
    /// The request was rejected without asking the broker.
    Credentials(CredentialError),
    Broker(RequestError),
}

impl From<CredentialError> for AuthError {
    fn from(error: CredentialError) -> Self {
        Self::Credentials(error)
    }
}

/// Authenticates a request, and adds its [`Caller`] to its extensions. `is_stream` allows a ticket.
///
/// The parameters `ticket` and `namespace` are removed from the URI, so that no handler or error text sees them. While
/// authentication is off, credentials are ignored.
pub(crate) async fn authenticate(head: &mut Parts, is_stream: bool) -> Result<Caller, AuthError> {
    let presented = present(head, is_stream)?;
    let context = Context::of(head);
    let caller = context.broker.authenticate(presented).await.map_err(AuthError::Broker)?;
    context.link.admit(&caller).map_err(AuthError::Broker)?;
    head.extensions.insert(caller.clone());
    Ok(caller)
}

/// Reads the credentials and the namespace of a request, and removes their parameters from its URI.
pub(crate) fn present(head: &mut Parts, is_stream: bool) -> Result<Presented, CredentialError> {
    let AuthQuery { ticket, namespace, rest } = parse_auth_query(head.uri.query().unwrap_or_default())?;
    if let Some(rest) = rest {
        head.uri = with_query(&head.uri, &rest);
    }
    let namespace = select_namespace(&head.headers, namespace)?;
    let context = Context::of(head);
    let certificate = context.link.tls.as_ref().and_then(|tls| tls.certificate.clone());
    let is_secure = context.is_secure();
    let base_path = context.used_base_path();
    let offer = Offer { ticket, is_stream, is_secure, base_path, has_certificate: certificate.is_some() };
    let (credentials, token_use) = if context.authenticates() { offer.select(head)? } else { (None, TokenUse::Api) };
    Ok(Presented { credentials, token_use, certificate, namespace, ..Presented::nothing(context.remote()) })
}

/// The token in a request's only `Authorization` header, if it has one.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<Secret> {
    let header = single(headers, AUTHORIZATION.as_str(), CredentialError::Ambiguous).ok()??;
    match parse_authorization(header.as_bytes()).ok()? {
        Credentials::Token(token) => Some(token),
        Credentials::Password { .. } => None,
    }
}

/// The HTTP status, the error code and the text of a failed authentication.
pub(crate) fn describe_failure(failure: &AuthFailure) -> (StatusCode, &'static str, String) {
    let detail = ErrorCode::Unauthenticated(failure.clone()).to_string();
    match failure {
        AuthFailure::Throttled { .. } => (StatusCode::TOO_MANY_REQUESTS, "throttled", detail),
        AuthFailure::OtherNamespace => (StatusCode::FORBIDDEN, "other_namespace", failure.to_string()),
        // The protocol's text names a command of the CLI.
        AuthFailure::Missing => {
            let detail = "this server requires credentials; send the header `Authorization: Bearer TOKEN`";
            (StatusCode::UNAUTHORIZED, "unauthenticated", detail.to_owned())
        }
        _ => (StatusCode::UNAUTHORIZED, "unauthenticated", detail),
    }
}

/// The `Retry-After` of a transient error, in seconds.
pub(crate) fn retry_after(error_code: &ErrorCode) -> u64 {
    match error_code {
        ErrorCode::Unauthenticated(AuthFailure::Throttled { retry_after_ms }) => retry_after_ms.div_ceil(1000).max(1),
        _ => 1,
    }
}

/// What decides, besides its headers, which credentials a request presents.
struct Offer<'a> {
    ticket: Option<Secret>,
    is_stream: bool,
    is_secure: bool,
    base_path: &'a str,
    has_certificate: bool,
}

impl Offer<'_> {
    /// Selects the header or the ticket, else the cookie, else nothing, which leaves the client certificate.
    fn select(self, head: &Parts) -> Result<(Option<Credentials>, TokenUse), CredentialError> {
        let header = single(&head.headers, AUTHORIZATION.as_str(), CredentialError::Ambiguous)?;
        let header = header.map(|value| parse_authorization(value.as_bytes())).transpose()?;
        let mut cookies = head.headers.get_all(COOKIE).iter();
        let cookie = cookies.find_map(|value| parse_session_cookie(value.as_bytes(), self.is_secure, self.base_path));
        let site = guard::site_of(head, self.is_secure);
        match (header, self.ticket, cookie) {
            (Some(_), Some(_), _) => Err(CredentialError::Ambiguous),
            (_, Some(_), _) if !self.is_stream => Err(CredentialError::TicketOutsideStream),
            (_, Some(ticket), _) => Ok((Some(Credentials::Token(ticket)), TokenUse::Ticket)),
            (Some(token @ Credentials::Token(_)), ..) => Ok((Some(token), TokenUse::Api)),
            (None, _, None) if !self.has_certificate => Ok((None, TokenUse::Api)),
            _ if site == Site::Foreign => Err(CredentialError::CrossSite),
            // Browsers state the origin of every request that changes something.
            (None, _, Some(_)) if site == Site::Unstated && !head.method.is_safe() => Err(CredentialError::CrossSite),
            (None, _, Some(session)) => Ok((Some(Credentials::Token(session)), TokenUse::Session)),
            (password, ..) => Ok((password, TokenUse::Api)),
        }
    }
}

fn select_namespace(headers: &HeaderMap, in_query: Option<Name>) -> Result<Option<Name>, CredentialError> {
    let in_header = single(headers, NAMESPACE_HEADER, CredentialError::Namespace)?;
    let in_header = in_header.map(|value| query::parse_namespace(value.as_bytes())).transpose()?;
    match (in_header, in_query) {
        (Some(one), Some(other)) if one != other => Err(CredentialError::Namespace),
        (one, other) => Ok(one.or(other)),
    }
}

/// Returns a header that may appear at most once, because a proxy might act on another copy than the server.
fn single<'a>(
    headers: &'a HeaderMap,
    name: &str,
    repeated: CredentialError,
) -> Result<Option<&'a HeaderValue>, CredentialError> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() { Err(repeated) } else { Ok(first) }
}

fn with_query(uri: &Uri, query: &str) -> Uri {
    let mut parts = uri::Parts::from(uri.clone());
    let separator = if query.is_empty() { "" } else { "?" };
    parts.path_and_query = format!("{}{separator}{query}", uri.path()).parse().ok();
    // The parts come from a valid URI.
    Uri::from_parts(parts).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    const BEARER: (&str, &str) = ("authorization", "Bearer token");
    const BASIC: (&str, &str) = ("authorization", "Basic YTpi");
    const SESSION: (&str, &str) = ("cookie", "__Host-restante-session=session");
    const OWN: (&str, &str) = ("origin", "https://broker.example");
    const FOREIGN: (&str, &str) = ("origin", "https://broker.example:8443");

    fn offer() -> Offer<'static> {
        Offer { ticket: None, is_stream: false, is_secure: true, base_path: "", has_certificate: false }
    }

    fn head(method: &str, headers: &[(&str, &str)]) -> Parts {
        let request = Request::builder().method(method).header("host", "broker.example");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        request.body(()).unwrap().into_parts().0
    }

    fn usage(offer: Offer<'_>, method: &str, headers: &[(&str, &str)]) -> Result<Option<TokenUse>, CredentialError> {
        offer.select(&head(method, headers)).map(|(credentials, usage)| credentials.map(|_| usage))
    }

    #[test]
    fn foreign_page_can_use_only_tokens_and_tickets() {
        let with_ticket = Offer { ticket: Some(Secret::new("ticket")), is_stream: true, ..offer() };
        assert_eq!(usage(with_ticket, "GET", &[FOREIGN, SESSION]), Ok(Some(TokenUse::Ticket)));
        assert_eq!(usage(offer(), "POST", &[FOREIGN, BEARER, SESSION]), Ok(Some(TokenUse::Api)));
        assert_eq!(usage(offer(), "GET", &[FOREIGN]), Ok(None));
        for page in [FOREIGN, ("origin", "null"), ("origin", "http://broker.example"), ("sec-fetch-site", "same-site")]
        {
            assert_eq!(usage(offer(), "GET", &[page, SESSION]), Err(CredentialError::CrossSite), "{page:?}");
            assert_eq!(usage(offer(), "GET", &[page, BASIC]), Err(CredentialError::CrossSite), "{page:?}");
            let with_certificate = Offer { has_certificate: true, ..offer() };
            assert_eq!(usage(with_certificate, "GET", &[page]), Err(CredentialError::CrossSite), "{page:?}");
        }
    }

    #[test]
    fn cookie_changes_something_only_for_a_page_that_is_known_to_be_ours() {
        assert_eq!(usage(offer(), "GET", &[SESSION]), Ok(Some(TokenUse::Session)));
        assert_eq!(usage(offer(), "POST", &[SESSION]), Err(CredentialError::CrossSite));
        assert_eq!(usage(offer(), "POST", &[SESSION, OWN]), Ok(Some(TokenUse::Session)));
        // A proxy may rewrite `Host`, so that it no longer matches `Origin`.
        let proxied = [SESSION, FOREIGN, ("sec-fetch-site", "same-origin")];
        assert_eq!(usage(offer(), "POST", &proxied), Ok(Some(TokenUse::Session)));
        assert_eq!(usage(offer(), "POST", &[BASIC]), Ok(Some(TokenUse::Api)));
        assert_eq!(usage(Offer { has_certificate: true, ..offer() }, "POST", &[]), Ok(None));
    }

    #[test]
    fn ambiguous_and_misplaced_credentials_are_rejected() {
        let with_ticket = |is_stream| Offer { ticket: Some(Secret::new("ticket")), is_stream, ..offer() };
        assert_eq!(usage(with_ticket(false), "GET", &[]), Err(CredentialError::TicketOutsideStream));
        assert_eq!(usage(with_ticket(true), "GET", &[BEARER]), Err(CredentialError::Ambiguous));
        assert_eq!(usage(offer(), "GET", &[BEARER, BASIC]), Err(CredentialError::Ambiguous));
    }

    #[test]
    fn header_and_query_must_agree_on_the_namespace() {
        let headers = head("GET", &[(NAMESPACE_HEADER, "shop")]).headers;
        let name = |text| Name::new(text).ok();
        assert_eq!(select_namespace(&headers, None), Ok(name("shop")));
        assert_eq!(select_namespace(&headers, name("shop")), Ok(name("shop")));
        assert_eq!(select_namespace(&headers, name("bank")), Err(CredentialError::Namespace));
    }
}
