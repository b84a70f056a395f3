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
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";

/// The pages' content security policy. They never render user data as HTML; the policy is defence in depth.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file of `src/console`, or with `vendor` of `vendor/console`: its path, content type and contents.
macro_rules! console {
    (vendor $name:literal, $content_type:expr) => {
        (concat!("/console/vendor/", $name), $content_type, include_bytes!(concat!("../vendor/console/", $name)))
    };
    ($name:literal, $content_type:expr) => {
        (concat!("/console/", $name), $content_type, include_bytes!(concat!("console/", $name)))
    };
}

const CONSOLE_FILES: &[(&str, &str, &[u8])] = &[
    ("/", "text/html; charset=utf-8", include_bytes!("console/index.html")),
    console!("icon.svg", "image/svg+xml"),
    console!("jobs.css", CSS),
    console!("style.css", CSS),
    console!("lib/api.js", JAVASCRIPT),
    console!("lib/command.js", JAVASCRIPT),
    console!("lib/format.js", JAVASCRIPT),
    console!("lib/jobs.js", JAVASCRIPT),
    console!("lib/payload.js", JAVASCRIPT),
    console!("lib/preact.js", JAVASCRIPT),
    console!("lib/resource.js", JAVASCRIPT),
    console!("lib/router.js", JAVASCRIPT),
    console!("lib/session.js", JAVASCRIPT),
    console!("main.js", JAVASCRIPT),
    console!("pages/access.js", JAVASCRIPT),
    console!("pages/account.js", JAVASCRIPT),
    console!("pages/amqp.js", JAVASCRIPT),
    console!("pages/bridges.js", JAVASCRIPT),
    console!("pages/clients.js", JAVASCRIPT),
    console!("pages/jobs.js", JAVASCRIPT),
    console!("pages/mqtt.js", JAVASCRIPT),
    console!("pages/overview.js", JAVASCRIPT),
    console!("pages/queues.js", JAVASCRIPT),
    console!("pages/quotas.js", JAVASCRIPT),
    console!("pages/schedules.js", JAVASCRIPT),
    console!("pages/servers.js", JAVASCRIPT),
    console!("pages/topics.js", JAVASCRIPT),
    console!("pages/usage.js", JAVASCRIPT),
    console!("pages/workers.js", JAVASCRIPT),
    console!("parts/backlog.js", JAVASCRIPT),
    console!("parts/bulk.js", JAVASCRIPT),
    console!("parts/cluster.js", JAVASCRIPT),
    console!("parts/consumers.js", JAVASCRIPT),
    console!("parts/controls.js", JAVASCRIPT),
    console!("parts/detail.js", JAVASCRIPT),
    console!("parts/dry-run.js", JAVASCRIPT),
    console!("parts/graph.js", JAVASCRIPT),
    console!("parts/history.js", JAVASCRIPT),
    console!("parts/jobs.js", JAVASCRIPT),
    console!("parts/listing.js", JAVASCRIPT),
    console!("parts/messages.js", JAVASCRIPT),
    console!("parts/routing.js", JAVASCRIPT),
    console!("parts/owners.js", JAVASCRIPT),
    console!("parts/problems.js", JAVASCRIPT),
    console!("parts/search.js", JAVASCRIPT),
    console!("parts/send.js", JAVASCRIPT),
    console!("parts/subscriptions.js", JAVASCRIPT),
    console!("parts/tasks.js", JAVASCRIPT),
    console!("parts/why.js", JAVASCRIPT),
    console!("ui/basics.js", JAVASCRIPT),
    console!("ui/chart.js", JAVASCRIPT),
    console!("ui/dialog.js", JAVASCRIPT),
    console!("ui/form.js", JAVASCRIPT),
    console!("ui/table.js", JAVASCRIPT),
    console!(vendor "LICENSES.txt", PLAIN_TEXT),
    console!(vendor "hooks.js", JAVASCRIPT),
    console!(vendor "htm.js", JAVASCRIPT),
    console!(vendor "icons.js", JAVASCRIPT),
    console!(vendor "inter.woff2", "font/woff2"),
    console!(vendor "preact.js", JAVASCRIPT),
    console!(vendor "uplot.css", CSS),
    console!(vendor "uplot.js", JAVASCRIPT),
];

/// The files of the API browser: path, content type and contents.
const FILES: [(&str, &str, &str); 4] = [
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
    let files = CONSOLE_FILES.iter().fold(Router::new(), |router, &(path, content_type, contents)| {
        router.route(path, get(move || async move { file(content_type, contents) }))
    });
    let files = FILES.into_iter().fold(files, |router, (path, content_type, contents)| {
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
        .route("/health/serving", get(serving))
        .route("/health/ready", get(readiness))
        .route("/health/{*unknown}", any(async || Problem::no_such_path()))
}

async fn metrics(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    Ok(Reply::bytes(StatusCode::OK, page::CONTENT_TYPE, caller.render_metrics().await?))
}

async fn serving(Extension(context): Extension<Context>) -> Reply {
    probe(&context, "serving", context.broker.serving())
}

async fn readiness(Extension(context): Extension<Context>) -> Reply {
    probe(&context, "ready", context.broker.readiness())
}

fn probe(context: &Context, condition: &str, result: Result<(), String>) -> Reply {
    let (status, text) = match result {
        Ok(()) => (StatusCode::OK, format!("{condition}\n")),
        // The route is public, and the reason describes the cluster.
        Err(_) if context.authenticates() => (StatusCode::SERVICE_UNAVAILABLE, format!("not {condition}\n")),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not {condition}: {reason}\n")),
    };
    Reply::bytes(status, PLAIN_TEXT, text)
}

fn file(content_type: &str, contents: &'static [u8]) -> Reply {
    Reply::bytes(StatusCode::OK, content_type, contents)
        .with_header(CONTENT_SECURITY_POLICY, POLICY)
        .with_header(REFERRER_POLICY, "no-referrer")
        .with_header(CACHE_CONTROL, "no-cache")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a relative `reference` in the file at `path`, as a browser does.
    fn resolve(path: &str, reference: &str) -> String {
        let mut segments: Vec<&str> = path.split('/').collect();
        segments.pop();
        for segment in reference.split('/') {
            match segment {
                "." => {}
                ".." => segments.truncate(segments.len() - 1),
                _ => segments.push(segment),
            }
        }
        segments.join("/")
    }

    #[test]
    fn every_import_of_the_console_is_embedded() {
        let mut imports = 0;
        for (path, _, contents) in CONSOLE_FILES.iter().filter(|(_, content_type, _)| *content_type == JAVASCRIPT) {
            for line in std::str::from_utf8(contents).unwrap().lines() {
                let Some((_, reference)) = line.strip_suffix("\";").and_then(|line| line.split_once(" from \"")) else {
                    continue;
                };
                let imported = resolve(path, reference);
                assert!(CONSOLE_FILES.iter().any(|(path, ..)| *path == imported), "{path} imports {imported}");
                imports += 1;
            }
        }
        assert!(imports > 0);
    }
}
