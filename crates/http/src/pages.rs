//! The embedded console, the API reference page, metrics and health checks.

use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY};
use hyper::{Method, StatusCode};

use super::v1::problem::Problem;
use super::v1::reply::Reply;
use restante_broker::Broker;
use restante_broker::metrics::page;

/// The console's content security policy. It may connect to any address because it fails over between servers. The
/// console never renders user data as HTML; the policy is defence in depth.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src http: https: ws: wss:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The console's files: path, content type and contents.
const FILES: [(&str, &str, &str); 12] = [
    ("/", "text/html; charset=utf-8", include_str!("console/index.html")),
    // A service worker's scope is limited to its own directory, so it is served from the root.
    ("/worker.js", "text/javascript; charset=utf-8", include_str!("console/worker.js")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/main.js", "text/javascript; charset=utf-8", include_str!("console/main.js")),
    ("/console/store.js", "text/javascript; charset=utf-8", include_str!("console/store.js")),
    ("/console/cluster.js", "text/javascript; charset=utf-8", include_str!("console/cluster.js")),
    ("/console/picture.js", "text/javascript; charset=utf-8", include_str!("console/picture.js")),
    ("/console/topics.js", "text/javascript; charset=utf-8", include_str!("console/topics.js")),
    ("/console/clients.js", "text/javascript; charset=utf-8", include_str!("console/clients.js")),
    ("/console/client.js", "text/javascript; charset=utf-8", include_str!("console/client.js")),
    ("/console/docs.js", "text/javascript; charset=utf-8", include_str!("console/docs.js")),
    ("/console/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
];

/// Returns whether this module serves `path`.
pub(super) fn is_page(path: &str) -> bool {
    path.starts_with("/health/") || path == "/metrics" || FILES.iter().any(|(known, ..)| *known == path)
}

/// Returns whether `path` is served even when the server has too many connections.
///
/// A supervisor must not restart a server that is merely busy, and overload is when metrics matter most. Metrics cost
/// more than a rejection, so only a few such requests are allowed.
pub(super) fn is_exempt_from_connection_limit(desk: &Broker, path: &str) -> bool {
    path.starts_with("/health/") || (path == "/metrics" && desk.accepts_monitoring())
}

/// Serves a path for which [`is_page`] is true.
pub(super) async fn respond(desk: &Broker, method: &Method, path: &str) -> Reply {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return Reply::method_not_allowed("GET, HEAD");
    }
    if let Some((_, kind, text)) = FILES.iter().find(|(known, ..)| *known == path) {
        return file(kind, text);
    }
    match path {
        "/metrics" => Reply::bytes(StatusCode::OK, page::CONTENT_TYPE, desk.render_metrics().await),
        // Responding at all proves liveness.
        "/health/live" => Reply::bytes(StatusCode::OK, "text/plain; charset=utf-8", "alive\n"),
        "/health/ready" => match desk.readiness() {
            Ok(()) => Reply::bytes(StatusCode::OK, "text/plain; charset=utf-8", "ready\n"),
            Err(reason) => {
                let text = format!("not ready: {reason}\n");
                Reply::bytes(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", text)
            }
        },
        _ => Problem::no_such_path().into(),
    }
}

/// The API reference page.
pub(super) fn docs() -> Reply {
    file("text/html; charset=utf-8", include_str!("console/docs.html"))
}

fn file(kind: &str, text: &'static str) -> Reply {
    let reply = Reply::bytes(StatusCode::OK, kind, text).with(CONTENT_SECURITY_POLICY, POLICY);
    let reply = reply.with(REFERRER_POLICY, "no-referrer").with(CACHE_CONTROL, "no-cache");
    reply.with(HeaderName::from_static("x-content-type-options"), "nosniff")
}
