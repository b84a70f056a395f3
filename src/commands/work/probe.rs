//! The HTTP endpoint from which an orchestrator learns whether a worker is alive and ready.

use std::convert::Infallible;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use restante_runtime as runtime;
use restante_runtime::{Listener, Network as _, RealNetwork};

use crate::common::failure::{Exit, Failure};
use crate::common::output::print_stderr;

const CONNECTIONS_MAX: usize = 64;
/// A connection is closed after this long, so that idle ones do not keep probes out.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Parses `[HOST:]PORT`. A port alone is on all IPv4 interfaces, where a kubelet can reach it.
pub fn address(text: &str) -> Result<String, &'static str> {
    let (host, port) = text.rsplit_once(':').unwrap_or(("0.0.0.0", text));
    let port = port.parse::<u16>().ok().filter(|_| !host.is_empty());
    port.map(|port| format!("{host}:{port}")).ok_or("expected [HOST:]PORT, e.g. 9000 or 127.0.0.1:9000")
}

/// Answers probes at `address`, if there is one. `readiness` tells why the worker is not ready. It returns only if it cannot listen.
pub async fn serve(address: Option<&str>, readiness: impl Fn() -> Result<(), &'static str>) -> Failure {
    if let Some(address) = address {
        match RealNetwork.listen(address).await {
            Ok(listener) => answer_all(listener, &readiness).await,
            Err(error) => return Failure::new(Exit::Failed, format!("cannot listen for --health: {error}")),
        }
    }
    std::future::pending().await
}

async fn answer_all(listener: Box<dyn Listener>, readiness: &impl Fn() -> Result<(), &'static str>) {
    print_stderr(&format!("answering health probes at {}", listener.address()));
    let connections = stream::unfold(listener, |mut listener| async move {
        loop {
            match listener.accept().await {
                Ok(connection) => return Some((connection, listener)),
                Err(_) => runtime::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    });
    let answering = connections.for_each_concurrent(CONNECTIONS_MAX, |connection| async move {
        let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
        let service =
            service_fn(|request| std::future::ready(Ok::<_, Infallible>(answer(request.uri().path(), readiness()))));
        let serving = http1::Builder::new().keep_alive(false).serve_connection(stream, service);
        drop(runtime::timeout(CONNECTION_TIMEOUT, serving).await);
    });
    answering.await
}

fn answer(path: &str, readiness: Result<(), &str>) -> Response<String> {
    let (status, text) = match (path, readiness) {
        ("/health/live", _) => (StatusCode::OK, "live"),
        ("/health/ready", Ok(())) => (StatusCode::OK, "ready"),
        ("/health/ready", Err(reason)) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        _ => (StatusCode::NOT_FOUND, "use /health/live or /health/ready"),
    };
    let mut response = Response::new(format!("{text}\n"));
    *response.status_mut() = status;
    response
}
