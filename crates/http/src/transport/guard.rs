//! Header checks against cross-site requests and DNS rebinding.
//!
//! By default the server listens on loopback without authentication, so a web page open on the same machine must not
//! be able to use it. Browsers send `Origin` with cross-origin requests, which exposes a foreign page. They
//! send the name they resolved in `Host`, which exposes a foreign name that points at this machine.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, HeaderValue, ORIGIN};
use axum::http::request::Parts;

/// A request rejected because of its headers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderError {
    /// `Origin` names a foreign page.
    #[error("cross-origin request from {0:?} is not allowed")]
    Origin(String),
    /// `Host` is neither a name of this cluster nor listed.
    #[error("host {0:?} is not allowed; add it to --allow-host on every server, or connect by IP address")]
    Host(String),
    /// `Content-Type` is not JSON.
    #[error("unsupported content type {0:?}; send application/json")]
    ContentType(String),
}

/// Rejects an unknown `Host` and every cross-origin request.
pub(crate) fn check_origin(head: &Parts, is_ours: impl Fn(&str) -> bool) -> Result<(), HeaderError> {
    match foreign_origin(head, is_ours)? {
        Some(origin) => Err(HeaderError::Origin(origin)),
        None => Ok(()),
    }
}

/// Checks `Host`, and returns `Origin` if the request is cross-origin.
pub(crate) fn foreign_origin(head: &Parts, is_ours: impl Fn(&str) -> bool) -> Result<Option<String>, HeaderError> {
    let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    // The host can also appear in the request line, and a proxy may have used a different copy than we would. Check
    // them all.
    let hosts: Vec<String> = head.headers.get_all(HOST).iter().map(text).collect();
    let authority = head.uri.authority().map(|authority| authority.as_str());
    for named in hosts.iter().map(String::as_str).chain(authority) {
        let host = without_port(named);
        if !is_known(host, &is_ours) {
            return Err(HeaderError::Host(host.to_owned()));
        }
    }
    // Unlike the comparison below, this also holds behind a proxy that rewrites `Host`.
    if head.headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin") {
        return Ok(None);
    }
    let named = hosts.first().map(String::as_str).or(authority);
    if let Some(origin) = head.headers.get(ORIGIN).map(text) {
        let own = origin.split_once("://").map(|(_, host)| host);
        if own.is_none() || !own.zip(named).is_some_and(|(own, named)| own.eq_ignore_ascii_case(named)) {
            return Ok(Some(origin));
        }
    }
    Ok(None)
}

/// The page for which a browser sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Site {
    /// One of this server's own pages, or the address bar.
    Own,
    /// A page of another origin, even if that is another server of the cluster.
    Foreign,
    /// The request does not say. It is from another kind of client, or a `GET` over plain HTTP.
    Unstated,
}

/// Returns who caused a request, by headers that a page cannot set. `is_secure` says whether our pages use `https`.
pub(crate) fn site_of(head: &Parts, is_secure: bool) -> Site {
    let is_own = match (head.headers.get("sec-fetch-site"), head.headers.get(ORIGIN)) {
        // Unlike the comparison below, this also holds behind a proxy that rewrites `Host`.
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => {
            let own = origin.as_bytes().strip_prefix(if is_secure { &b"https://"[..] } else { b"http://" });
            own.zip(head.headers.get(HOST)).is_some_and(|(own, host)| own.eq_ignore_ascii_case(host.as_bytes()))
        }
        (None, None) => return Site::Unstated,
    };
    if is_own { Site::Own } else { Site::Foreign }
}

/// Returns whether a browser sent this request for a foreign page without an `Origin` header, as it does for the `GET`
/// of an image. The page cannot read the response, so this matters only for a `GET` with side effects.
pub(crate) fn is_cross_site(head: &Parts) -> bool {
    let site = head.headers.get("sec-fetch-site");
    !head.headers.contains_key(ORIGIN) && site.is_some_and(|site| site == "cross-site" || site == "same-site")
}

fn is_known(host: &str, is_ours: &impl Fn(&str) -> bool) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    bare.parse::<IpAddr>().is_ok() || host.eq_ignore_ascii_case("localhost") || is_ours(host)
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') => name,
        _ => host,
    }
}

/// Accepts a JSON content type, or none at all because legacy clients omit it.
pub(crate) fn check_content_type(head: &Parts) -> Result<(), HeaderError> {
    let Some(value) = head.headers.get(CONTENT_TYPE) else { return Ok(()) };
    let text = String::from_utf8_lossy(value.as_bytes());
    let kind = text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let json = kind.is_empty() || kind.ends_with("/json") || kind.ends_with("+json");
    if json { Ok(()) } else { Err(HeaderError::ContentType(text.chars().take(80).collect())) }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn head(headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().uri("/share");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a request").into_parts().0
    }

    fn origin(host: &str, origin: Option<&str>) -> Result<(), HeaderError> {
        let mut headers = vec![("host", host)];
        headers.extend(origin.map(|origin| ("origin", origin)));
        check_origin(&head(&headers), |name| name == "mail.example")
    }

    #[test]
    fn foreign_origin_and_host_are_rejected() {
        for valid in
            ["127.0.0.1:8080", "127.0.0.1", "[::1]:8080", "[::1]", "localhost:8080", "LOCALHOST", "mail.example:1"]
        {
            assert_eq!(origin(valid, None), Ok(()), "{valid}");
            assert_eq!(origin(valid, Some(&format!("http://{valid}"))), Ok(()), "{valid}");
            assert!(matches!(origin(valid, Some("http://evil.example")), Err(HeaderError::Origin(_))));
            assert!(matches!(origin(valid, Some("null")), Err(HeaderError::Origin(_))));
        }
        // DNS rebinding: the foreign name resolves to this machine.
        assert!(matches!(origin("evil.example:8080", Some("http://evil.example:8080")), Err(HeaderError::Host(_))));
        assert!(matches!(origin("localhost.evil.example", None), Err(HeaderError::Host(_))));
        assert_eq!(check_origin(&head(&[]), |_| false), Ok(()), "browsers always send Host");
        let twice = head(&[("host", "localhost"), ("host", "evil.example")]);
        assert!(matches!(check_origin(&twice, |_| false), Err(HeaderError::Host(_))));
        let request = Request::builder().uri("http://evil.example/share").header("host", "localhost");
        let (line, ()) = request.body(()).expect("a request").into_parts();
        assert!(matches!(check_origin(&line, |_| false), Err(HeaderError::Host(_))));
    }

    #[test]
    fn own_page_is_recognized_behind_a_proxy_that_rewrites_the_host() {
        let from = |site, host| {
            let head = head(&[("host", host), ("origin", "https://mq.example"), ("sec-fetch-site", site)]);
            check_origin(&head, |_| false)
        };
        assert_eq!(from("same-origin", "10.0.0.1:8080"), Ok(()));
        assert!(matches!(from("same-site", "10.0.0.1:8080"), Err(HeaderError::Origin(_))));
        assert_eq!(from("same-origin", "mq.example:8080"), Err(HeaderError::Host("mq.example".to_owned())));
    }

    #[test]
    fn content_type_is_json_or_absent() {
        for valid in ["application/json", "application/json; charset=utf-8", "TEXT/JSON", "application/x.y+json", ""] {
            assert_eq!(check_content_type(&head(&[("content-type", valid)])), Ok(()), "{valid}");
        }
        assert_eq!(check_content_type(&head(&[])), Ok(()));
        for error in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data; boundary=json"] {
            assert!(
                matches!(check_content_type(&head(&[("content-type", error)])), Err(HeaderError::ContentType(_))),
                "{error}"
            );
        }
    }
}
