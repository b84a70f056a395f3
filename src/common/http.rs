//! A minimal HTTP client for read-only queries.

use std::sync::Arc;

use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use restante_runtime::tls::TlsNetwork;
use restante_runtime::{Network, RealNetwork};

use crate::common::connection::Security;
use crate::common::values;

/// Sends `GET path` to `address`. Fails if the response body exceeds `max_bytes`.
pub async fn get(
    security: &Security,
    address: &str,
    path: &str,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), String> {
    let text = |error: &dyn std::error::Error| error.to_string();
    let mut network: Arc<dyn Network> = Arc::new(RealNetwork);
    match security.tls.clone() {
        Some(tls) => network = Arc::new(TlsNetwork::new(network, tls).map_err(|error| text(&error))?),
        None if security.token.is_none() || security.allow_plaintext || values::is_loopback(address) => {}
        None => return Err("refusing to send credentials in plain text".to_owned()),
    }
    let opened = network.connect(address).await.map_err(|error| text(&error))?;
    let stream = tokio::io::join(opened.reader, opened.writer);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
    // Servers reject unknown `Host` names to protect against DNS rebinding, but always accept `localhost`.
    let mut request = Request::get(path).header(HOST, "localhost");
    if let Some(token) = &security.token {
        let token = token.read().map_err(|failure| failure.text)?;
        request = request.header(AUTHORIZATION, format!("Bearer {}", token.expose()));
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| text(&error))?;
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
