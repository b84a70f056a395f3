//! Restante's HTTP interface: the `/v1` API, the legacy routes, the console, metrics and health checks.

mod answer;
mod body;
pub mod fields;
mod guard;
mod inbox;
mod intake;
mod io;
mod legacy;
mod pages;
mod request_id;
pub mod route;
mod streams;
mod v1;

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use parking_lot::Mutex;
use tracing::Instrument as _;

use self::answer::LegacyResponse;
use self::body::Body;
use self::route::Route;
use self::v1::problem::Problem;
use self::v1::reply::Reply;
use restante_broker::Broker;
use restante_proto::ErrorCode;
use restante_proto::limits;
use restante_runtime::{BoxFuture, Connection, WatchReceiver};

/// Size limit of hyper's buffer for one connection.
const CONNECTION_BUFFER_BYTES: usize = 4 * limits::HTTP_HEAD_BYTES_MAX;
/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;

/// Holds the WebSocket session that continues after an upgrade. The connection's own task runs it, so that it keeps
/// counting towards the connection limit.
#[derive(Clone, Default)]
struct UpgradeSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl UpgradeSlot {
    fn set(&self, what: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock() = Some(Box::pin(what));
    }

    async fn run(self) {
        let what = self.0.lock().take();
        if let Some(what) = what {
            what.await;
        }
    }
}

/// Serves one connection. `prefix` holds the bytes already read from it. If `over_limit` is set, the server has too
/// many connections and rejects the request.
///
/// # Errors
/// If the connection fails.
pub async fn serve(
    desk: Broker,
    prefix: Bytes,
    connection: Connection,
    over_limit: bool,
    mut shutdown: WatchReceiver<bool>,
) -> std::io::Result<()> {
    let io = io::Io::new(prefix, connection.reader, connection.writer);
    let answering = desk.clone();
    let upgrade = UpgradeSlot::default();
    let leaves = upgrade.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (desk, upgrade) = (answering.clone(), leaves.clone());
        async move {
            let id = request_id::from_headers(request.headers()).unwrap_or_else(|| desk.next_request_id());
            let span = tracing::debug_span!("request", id, method = %request.method(), path = request.uri().path());
            let answering = async {
                let response = respond(&desk, request, over_limit, &upgrade).await;
                tracing::debug!(status = response.status().as_u16(), "answered");
                response
            };
            let mut response = answering.instrument(span).await;
            if let Ok(id) = HeaderValue::from_str(&id) {
                response.headers_mut().insert(request_id::HEADER, id);
            }
            desk.metrics().record_http_response(response.status().as_u16());
            Ok::<_, Infallible>(response)
        }
    });
    let head = if over_limit { limits::HTTP_HEAD_TIMEOUT / 10 } else { limits::HTTP_HEAD_TIMEOUT };
    let serving = http1::Builder::new()
        .timer(io::Timer)
        .header_read_timeout(head)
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
    ended.map_err(std::io::Error::other)
}

async fn respond(desk: &Broker, request: Request<Incoming>, over_limit: bool, upgrade: &UpgradeSlot) -> Response<Body> {
    let path = request.uri().path();
    let is_legacy = !path.starts_with("/v1/") && !pages::is_page(path);
    let rejected = over_limit && !pages::is_exempt_from_connection_limit(desk, path);
    let error_code = rejected.then(|| ErrorCode::TooManyConnections { limit: desk.max_connections() as u64 });
    let mut response = match error_code {
        Some(error_code) if is_legacy => LegacyResponse::unavailable(&error_code).into_response(),
        None if is_legacy => respond_legacy(desk, request).await.unwrap_or_else(|answer| answer).into_response(),
        error_code => respond_with_cors(desk, request, error_code, upgrade).await,
    };
    if over_limit {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Serves the routes that pages from the cluster's other servers may call. With `error_code` set, responds with that
/// error instead.
async fn respond_with_cors(
    desk: &Broker,
    request: Request<Incoming>,
    error_code: Option<ErrorCode>,
    upgrade: &UpgradeSlot,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let origin = guard::check_origin_of_cluster(
        &head,
        |host| desk.is_cluster_host(host),
        |server| desk.is_cluster_authority(server),
    );
    let origin = match origin {
        Ok(origin) => origin,
        Err(error) => return Reply::from(Problem::from(error)).into_response(),
    };
    let is_preflight = guard::is_preflight(&head);
    let request = Request::from_parts(head, body);
    let mut response = if is_preflight {
        let mut response = Reply::no_content().into_response();
        guard::allow_requests(&mut response);
        response
    } else if let Some(error_code) = error_code {
        v1::error_response(error_code.into(), v1::wants_events(request.headers())).into_response()
    } else if pages::is_page(request.uri().path()) {
        pages::respond(desk, request.method(), request.uri().path()).await.into_response()
    } else {
        v1::respond(desk, request, upgrade).await.into_response()
    };
    if let Some(origin) = origin {
        guard::allow(&mut response, origin);
    }
    response
}

/// Serves an unversioned route.
async fn respond_legacy(desk: &Broker, request: Request<Incoming>) -> Result<LegacyResponse, LegacyResponse> {
    let (head, body) = request.into_parts();
    guard::check_origin(&head, |host| desk.is_cluster_host(host))?;
    let route = Route::parse(head.method.as_str(), head.uri.path(), head.uri.query())?;
    let (fields, permit) = if route.has_body() {
        guard::check_content_type(&head)?;
        intake::read(desk, &head, body).await?
    } else {
        (fields::Fields::default(), None)
    };
    let visit = desk.connect()?;
    match route {
        Route::Register => legacy::register(&visit, &fields).await,
        // The response echoes the payload, so it keeps the request's buffer permit.
        Route::Share => legacy::share(&visit, &fields).await.map(|response| response.with_permit(permit)),
        Route::CheckAndMove => legacy::check_and_move(&visit, &fields).await,
        Route::Inbox { name, look } => inbox::peek(&visit, &name, &look).await,
        Route::Attach { name } => inbox::attach(&visit, &name, &fields).await,
        Route::Ack { name } => inbox::ack(&visit, &name, &fields).await,
        Route::Detach { name } => inbox::detach(&visit, &name, &fields).await,
        Route::OpenProducer => streams::open(&visit, &fields).await,
        Route::Send { producer, number: sequence } => streams::send(&visit, producer, sequence, &fields).await,
        Route::CloseProducer { producer } => streams::close(&visit, producer).await,
    }
}
