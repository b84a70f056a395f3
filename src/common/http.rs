//! A minimal HTTP client for read-only queries.

use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use restante_runtime::{Network as _, RealNetwork};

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
