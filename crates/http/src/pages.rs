//! The embedded console, the API browser, metrics and health checks.

use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, REFERRER_POLICY};
use axum::routing::{any, get};
use axum::{Extension, Router};
use restante_broker::Caller;
use restante_broker::metrics::page;

use crate::transport::context::Context;
use crate::v1::problem::Problem;
use crate::v1::reply::Reply;

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The console's content security policy. It may connect to any address because it watches all servers, and a public
/// page must not list them. The console never renders user data as HTML; the policy is defence in depth.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src http: https:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The files of the console and the API browser: path, content type and contents.
const FILES: [(&str, &str, &str); 17] = [
    ("/", "text/html; charset=utf-8", include_str!("console/index.html")),
    // A service worker's scope is limited to its own directory, so it is served from the root.
    ("/worker.js", "text/javascript; charset=utf-8", include_str!("console/worker.js")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/main.js", "text/javascript; charset=utf-8", include_str!("console/main.js")),
    ("/console/login.js", "text/javascript; charset=utf-8", include_str!("console/login.js")),
    ("/console/store.js", "text/javascript; charset=utf-8", include_str!("console/store.js")),
    ("/console/cluster.js", "text/javascript; charset=utf-8", include_str!("console/cluster.js")),
    ("/console/picture.js", "text/javascript; charset=utf-8", include_str!("console/picture.js")),
    ("/console/queues.js", "text/javascript; charset=utf-8", include_str!("console/queues.js")),
    ("/console/topics.js", "text/javascript; charset=utf-8", include_str!("console/topics.js")),
    ("/console/clients.js", "text/javascript; charset=utf-8", include_str!("console/clients.js")),
    ("/console/client.js", "text/javascript; charset=utf-8", include_str!("console/client.js")),
    ("/console/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
    ("/v1/docs", "text/html; charset=utf-8", include_str!("docs/index.html")),
    ("/v1/docs/main.js", "text/javascript; charset=utf-8", include_str!("docs/main.js")),
    ("/v1/docs/style.css", "text/css; charset=utf-8", include_str!("docs/style.css")),
    ("/v1/docs/swagger-ui-licenses.txt", PLAIN_TEXT, include_str!("../vendor/swagger-ui/LICENSES.txt")),
];

/// Swagger UI. It is stored and served compressed, which every browser accepts, at a quarter of its size.
const GZIPPED_FILES: [(&str, &str, &[u8]); 2] = [
    (
        "/v1/docs/swagger-ui.js",
        "text/javascript; charset=utf-8",
        include_bytes!("../vendor/swagger-ui/swagger-ui-bundle.js.gz"),
    ),
    ("/v1/docs/swagger-ui.css", "text/css; charset=utf-8", include_bytes!("../vendor/swagger-ui/swagger-ui.css.gz")),
];

pub(crate) fn routes() -> Router {
    let files = FILES.into_iter().fold(Router::new(), |router, (path, content_type, contents)| {
        router.route(path, get(move || async move { file(content_type, contents.as_bytes()) }))
    });
    let files = GZIPPED_FILES.into_iter().fold(files, |router, (path, content_type, contents)| {
        router
            .route(path, get(move || async move { file(content_type, contents).with_header(CONTENT_ENCODING, "gzip") }))
    });
    files
        .route("/metrics", get(metrics))
        // Responding at all proves liveness.
        .route("/health/live", get(async || Reply::bytes(StatusCode::OK, PLAIN_TEXT, "alive\n")))
        .route("/health/ready", get(readiness))
        .route("/health/{*unknown}", any(async || Problem::no_such_path()))
}

async fn metrics(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    Ok(Reply::bytes(StatusCode::OK, page::CONTENT_TYPE, caller.render_metrics().await?))
}

async fn readiness(Extension(context): Extension<Context>) -> Reply {
    match context.broker.readiness() {
        Ok(()) => Reply::bytes(StatusCode::OK, PLAIN_TEXT, "ready\n"),
        // The route is public, and the reason describes the cluster.
        Err(_) if context.authenticates() => Reply::bytes(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, "not ready\n"),
        Err(reason) => Reply::bytes(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, format!("not ready: {reason}\n")),
    }
}

fn file(content_type: &str, contents: &'static [u8]) -> Reply {
    Reply::bytes(StatusCode::OK, content_type, contents)
        .with_header(CONTENT_SECURITY_POLICY, POLICY)
        .with_header(REFERRER_POLICY, "no-referrer")
        .with_header(CACHE_CONTROL, "no-cache")
}
