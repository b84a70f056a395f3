//! A minimal HTTP client for read-only queries. It opens no session, so it never moves a client or fences a consumer.

use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use restante_runtime as runtime;
use restante_runtime::{Network as _, RealNetwork};

use crate::common::connection::ConnectArgs;
use crate::common::failure::{Exit, Failure};

/// Delay before retrying after every server has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Sends `GET path` to `address`. Fails if the response body exceeds `max_bytes`.
pub async fn get(address: &str, path: &str, max_bytes: usize) -> Result<(StatusCode, Bytes), String> {
    let text = |error: &dyn std::error::Error| error.to_string();
    let opened = RealNetwork.connect(address).await.map_err(|error| text(&error))?;
    let stream = tokio::io::join(opened.reader, opened.writer);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
    // Servers reject unknown `Host` names to protect against DNS rebinding, but always accept `localhost`.
    let request = Request::get(path).header(HOST, "localhost").body(Empty::<Bytes>::new());
    let request = request.map_err(|error| text(&error))?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(|error| text(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), max_bytes).collect().await.map_err(|error| error.to_string())?;
        Ok::<_, String>((status, body.to_bytes()))
    };
    // hyper's connection future must be polled for the request to make progress.
    let mut exchange = std::pin::pin!(exchange);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        biased;
        answer = exchange.as_mut() => answer,
        ended = connection.as_mut() => match ended {
            // The connection closed cleanly, so the response is already buffered.
            Ok(()) => exchange.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

/// Tries each server in turn until one responds or `--timeout` expires. Any status other than 503 and 504 is returned
/// to the caller.
pub async fn get_from_any(
    connection: &ConnectArgs,
    path: &str,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), Failure> {
    let servers = &connection.servers.0;
    let started_at = runtime::now();
    let remaining = || connection.timeout.saturating_sub(runtime::now().saturating_duration_since(started_at));
    loop {
        // Split the remaining time, so an unresponsive server cannot use all of it.
        let timeout = remaining() / servers.len().max(1) as u32;
        let mut reasons = Vec::new();
        for address in servers {
            let reason = match runtime::timeout(timeout, get(address, path, max_bytes)).await {
                Ok(Ok((StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT, _))) => {
                    "temporarily unavailable".to_owned()
                }
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(reason)) => reason,
                Err(_) => "timed out".to_owned(),
            };
            reasons.push(format!("{address}: {reason}"));
        }
        if remaining() <= RETRY_INTERVAL {
            let hint = format!(
                "{}\nCheck that the cluster is running, or choose other servers with --servers.",
                reasons.join("\n")
            );
            return Err(Failure::new(Exit::Unavailable, "no server is reachable").hint(hint));
        }
        runtime::sleep(RETRY_INTERVAL).await;
    }
}
