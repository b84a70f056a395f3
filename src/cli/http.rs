//! Asking servers by HTTP, as whoever has no session: that moves no client and takes the place of no reader.

use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use restante_runtime as runtime;
use restante_runtime::{Network as _, RealNetwork};

use super::failure::{Exit, Failure};
use super::reach::Reach;

/// How long to wait before servers are asked again that could not answer.
const AGAIN: Duration = Duration::from_millis(200);

/// Asks the server at `address` for `path`. Its answer may have `most` bytes.
///
/// # Errors
/// Why there is no answer.
pub async fn get(address: &str, path: &str, most: usize) -> Result<(StatusCode, Bytes), String> {
    let text = |error: &dyn std::error::Error| error.to_string();
    let opened = RealNetwork.connect(address).await.map_err(|error| text(&error))?;
    let stream = tokio::io::join(opened.reader, opened.writer);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
    // A name that is not in the cluster's list is refused, for the sake of browsers; this one never is.
    let request = Request::get(path).header(HOST, "localhost").body(Empty::<Bytes>::new());
    let request = request.map_err(|error| text(&error))?;
    let answering = async {
        let response = sender.send_request(request).await.map_err(|error| text(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), most).collect().await.map_err(|error| error.to_string())?;
        Ok::<_, String>((status, body.to_bytes()))
    };
    // The connection does its work while the answer is waited for.
    let mut answering = std::pin::pin!(answering);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        biased;
        answer = answering.as_mut() => answer,
        ended = connection.as_mut() => match ended {
            // What it brought is there.
            Ok(()) => answering.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

/// Asks one server after the other for `path`, and all of them again, until one can answer. That may be a refusal.
///
/// # Errors
/// None can in time.
pub async fn get_from_any(reach: &Reach, path: &str, most: usize) -> Result<(StatusCode, Bytes), Failure> {
    let servers = &reach.servers.0;
    let begun = runtime::now();
    let left = || reach.timeout.saturating_sub(runtime::now().saturating_duration_since(begun));
    loop {
        // One that says nothing leaves the others their time.
        let patience = left() / servers.len().max(1) as u32;
        let mut reasons = Vec::new();
        for address in servers {
            let reason = match runtime::timeout(patience, get(address, path, most)).await {
                Ok(Ok((StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT, _))) => "not now".to_owned(),
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(reason)) => reason,
                Err(_) => "does not answer".to_owned(),
            };
            reasons.push(format!("{address}: {reason}"));
        }
        if left() <= AGAIN {
            let hint = format!("{}\nIs the cluster running? --servers names other servers.", reasons.join("\n"));
            return Err(Failure::new(Exit::Unavailable, "no server answers").hint(hint));
        }
        runtime::sleep(AGAIN).await;
    }
}
