//! Serves one HTTP connection.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::http::header::{CONNECTION, HeaderValue, LOCATION};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use restante_broker::metrics::limits::Limit;
use restante_broker::{Broker, ClientProtocol};
use restante_proto::limits;
use restante_proto::security::auth::TOKEN_PREFIX;
use restante_runtime::{Connection, WatchReceiver};
use tower_service::Service as _;
use tracing::Instrument as _;

use crate::transport::base_path::{self, Target};
use crate::transport::context::{Context, UpgradeSlot};
use crate::transport::forwarded::Forwarded;
use crate::transport::io::{Io, Timer};
use crate::transport::link::ConnectionState;
use crate::transport::request_id;
use crate::{legacy, mqtt, pages, v1};

/// Size limit of hyper's buffer for one connection.
const CONNECTION_BUFFER_BYTES: usize = 4 * limits::HTTP_HEAD_BYTES_MAX;
/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;

/// All routes. The router has no state, because every request carries its [`Context`], so it is built only once even
/// when one process simulates many servers.
static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    v1::with_middleware(v1::routes().merge(pages::routes()))
        .merge(crate::management::router())
        .merge(legacy::router())
        .with_state(())
});

/// Serves one connection until it closes, or until `shutdown` changes and the request in flight is answered.
///
/// `prefix` holds the bytes already read from the connection. If `over_limit` is set, the server has too many
/// connections: it answers one request, with 503 unless that is a health check or a metrics scrape.
///
/// `listener` is the index of the listener that accepted the connection, or `None` for the main port.
///
/// If a request opens a WebSocket for MQTT, it returns the byte stream inside that.
///
/// # Errors
/// If the connection fails.
pub async fn serve(
    broker: Broker,
    listener: Option<usize>,
    prefix: Bytes,
    connection: Connection,
    over_limit: bool,
    shutdown: WatchReceiver<bool>,
) -> std::io::Result<Option<Connection>> {
    let io = Io::new(prefix, connection.reader, connection.writer);
    let link = Arc::new(ConnectionState::new(connection.peer, connection.tls));
    let base = broker.settings().base_path.clone();
    let upgrade = UpgradeSlot::default();
    let forwarded = Forwarded::default();
    let context =
        Context { broker, listener, over_limit, upgrade, link: link.clone(), forwarded, is_under_base_path: false };
    tokio::select! {
        biased;
        ended = base_path::scope(base, serve_requests(io, context, shutdown)) => ended,
        () = link.revoked() => Ok(None),
    }
}

async fn serve_requests(
    io: Io,
    context: Context,
    mut shutdown: WatchReceiver<bool>,
) -> std::io::Result<Option<Connection>> {
    let upgrade = context.upgrade.clone();
    let over_limit = context.over_limit;
    let handover = mqtt::Handover::default();
    let shared = handover.clone();
    let service = service_fn(move |request| handle(context.clone(), shared.clone(), request));
    let head_timeout = if over_limit { limits::HTTP_HEAD_TIMEOUT / 10 } else { limits::HTTP_HEAD_TIMEOUT };
    let serving = http1::Builder::new()
        .timer(Timer)
        .header_read_timeout(head_timeout)
        .max_header_size(limits::HTTP_HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .max_buf_size(CONNECTION_BUFFER_BYTES)
        // hyper would read the system clock for the `Date` header, which breaks determinism.
        .auto_date_header(false)
        .serve_connection(io, service)
        .with_upgrades();
    let mut serving = Box::pin(serving);
    let ended = tokio::select! {
        biased;
        ended = serving.as_mut() => ended,
        _ = shutdown.changed() => {
            // Finish the request in flight and accept no further ones.
            serving.as_mut().graceful_shutdown();
            serving.as_mut().await
        }
    };
    // Dropping the connection fails a pending upgrade, which lets its WebSocket session clean up.
    drop(serving);
    upgrade.run().await;
    ended.map_err(std::io::Error::other)?;
    handover.take().await
}

/// Routes one request, and records it in the log and the metrics.
async fn handle(
    context: Context,
    handover: mqtt::Handover,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let broker = context.broker.clone();
    let over_limit = context.over_limit;
    let id = request_id::from_headers(request.headers()).unwrap_or_else(|| generate_request_id(&context));
    // The query is never logged, because it may hold a ticket. A path holds a token if that is mistaken for its id.
    let path = request.uri().path().split_inclusive(TOKEN_PREFIX).next();
    let span = tracing::debug_span!("request", id, method = %request.method(), path);
    context.link.set_recipient(None);

    let mut response = route(context, handover, request).instrument(span.clone()).await?;

    let status = response.status();
    span.in_scope(|| tracing::debug!(status = status.as_u16(), "answered"));
    broker.metrics().record_http_response(status.as_u16());
    if status == StatusCode::PAYLOAD_TOO_LARGE {
        broker.metrics().hit(Limit::HttpBody);
    }
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(request_id::HEADER, id);
    }
    // A load balancer chooses another server only for a new connection.
    let must_move = status.is_server_error() && broker.serving().is_err();
    // An unauthenticated connection is closed soon, which would interrupt a later request.
    if (over_limit || must_move || broker.is_unauthenticated()) && status != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Resolves the base path and the headers of proxies, and calls the request's handler.
async fn route(
    mut context: Context,
    handover: mqtt::Handover,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    let settings = context.broker.settings();
    context.forwarded = Forwarded::read(request.headers(), &context.link.remote, &settings.trusted_proxies);
    if let Some(client) = context.forwarded.client {
        context.broker.set_proxied_client(&std::net::SocketAddr::new(client, 0).to_string());
    }
    let subprotocol = mqtt::subprotocol(&request);
    let protocol = if subprotocol.is_some() { ClientProtocol::WebSocket } else { ClientProtocol::Http };
    if !settings.serves(context.listener, protocol) {
        let text = format!(
            "this listener does not serve {}; add it to its `protocols`, or use another port\n",
            protocol.name()
        );
        return Ok((StatusCode::BAD_REQUEST, text).into_response());
    }
    if let Some(subprotocol) = subprotocol {
        return Ok(handover.accept(&context, request, subprotocol).into_response());
    }
    match base_path::resolve(request.uri(), &settings.base_path) {
        Target::Outside => {}
        Target::Inside(uri) => {
            *request.uri_mut() = uri;
            context.is_under_base_path = true;
        }
        Target::Redirect(to) => return Ok((StatusCode::TEMPORARY_REDIRECT, [(LOCATION, to)]).into_response()),
    }
    request.extensions_mut().insert(context);
    let routing = ROUTER.clone().call(request);
    routing.await
}

/// The broker's ids give away the server's name, start time and load, which a stranger must not learn.
fn generate_request_id(context: &Context) -> String {
    if context.authenticates() {
        format!("{:016x}", rand::Rng::next_u64(&mut restante_runtime::rng()))
    } else {
        context.broker.next_request_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// axum panics on conflicting routes only when the router is built.
    #[test]
    fn routes_do_not_conflict() {
        assert!(ROUTER.has_routes());
    }
}
