//! The WebSocket handshake of MQTT clients. The result is a byte stream, which the server hands to the MQTT adapter.
//!
//! Clients disagree on the default path, so the subprotocol alone decides.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};

use axum::http::header::{HeaderValue, SEC_WEBSOCKET_PROTOCOL};
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::{Buf as _, Bytes};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use hyper::body::Incoming;
use hyper_tungstenite::tungstenite::protocol::{Message, WebSocketConfig};
use hyper_tungstenite::{HyperWebsocket, HyperWebsocketStream};
use parking_lot::Mutex;
use restante_proto::limits;
use restante_runtime::{Connection, TlsInfo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::context::Context;
use crate::transport::guard;
use crate::v1::problem::Problem;

/// The subprotocols of MQTT 3.1.1 and 5, and of MQTT 3.1.
const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];
/// Size of the read buffer, which lives as long as the connection.
const READ_BUFFER_BYTES: usize = 1 << 10;

/// Holds an accepted handshake until hyper has released the connection.
#[derive(Clone, Default)]
pub(crate) struct Handover(Arc<Mutex<Option<Accepted>>>);

struct Accepted {
    socket: HyperWebsocket,
    peer: String,
    tls: Option<TlsInfo>,
}

/// The subprotocol of MQTT that a request offers, if it is a WebSocket handshake.
pub(crate) fn subprotocol(request: &Request<Incoming>) -> Option<&'static str> {
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let found = offered
        .flat_map(|list| list.split(','))
        .find_map(|name| SUBPROTOCOLS.into_iter().find(|it| *it == name.trim()));
    found.filter(|_| hyper_tungstenite::is_upgrade_request(request))
}

impl Handover {
    /// Answers the handshake. The client authenticates later, in its CONNECT.
    pub fn accept(
        &self,
        context: &Context,
        request: Request<Incoming>,
        subprotocol: &'static str,
    ) -> Result<Response, Problem> {
        let (head, body) = request.into_parts();
        context.check_connection_limit("")?;
        let foreign = guard::foreign_origin(&head, |host| context.allows_host(host))?;
        if let Some(origin) = foreign.as_ref().filter(|origin| !context.allows_origin(origin)) {
            let detail = format!("pages from {origin:?} may not use this server; list that origin in --allow-origin");
            return Err(Problem::new(StatusCode::FORBIDDEN, "foreign_origin", detail).at("Origin"));
        }
        let limit = Some(context.broker.settings().max_http_body());
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_message_size(limit)
            .max_frame_size(limit);
        let (mut response, socket) =
            hyper_tungstenite::upgrade(Request::from_parts(head, body), Some(config)).map_err(Problem::invalid)?;
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(subprotocol));
        // A browser presents its certificate for any page, so that of a foreign one must not log in with it.
        let tls = context.link.tls.clone().filter(|_| foreign.is_none());
        *self.0.lock() = Some(Accepted { socket, peer: context.remote(), tls });
        Ok(response.into_response())
    }

    /// The byte stream inside the WebSocket, if a handshake was accepted.
    pub async fn take(self) -> io::Result<Option<Connection>> {
        let Some(Accepted { socket, peer, tls }) = self.0.lock().take() else { return Ok(None) };
        let (sink, messages) = socket.await.map_err(io::Error::other)?.split();
        let reader = Box::new(Reader { messages, rest: Bytes::new() });
        Ok(Some(Connection { reader, writer: Box::new(Writer(sink)), peer, tls }))
    }
}

/// Concatenates binary messages. A packet may span several, and a message may hold several packets.
struct Reader {
    messages: SplitStream<HyperWebsocketStream>,
    rest: Bytes,
}

impl AsyncRead for Reader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(self.messages.poll_next_unpin(cx)).transpose().map_err(io::Error::other)? {
                Some(Message::Binary(bytes)) => self.rest = bytes,
                Some(Message::Text(_)) => return Poll::Ready(Err(io::Error::other("MQTT needs binary messages"))),
                Some(_) => {}
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..count]);
        self.rest.advance(count);
        Poll::Ready(Ok(()))
    }
}

/// Sends each write as a binary message.
struct Writer(SplitSink<HyperWebsocketStream, Message>);

impl AsyncWrite for Writer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // Only one message is buffered at a time, so a slow client holds the writer back.
        ready!(self.0.poll_flush_unpin(cx)).map_err(io::Error::other)?;
        let bytes = &bytes[..bytes.len().min(limits::HTTP_CHUNK_BYTES)];
        let sent = self.0.start_send_unpin(Message::Binary(Bytes::copy_from_slice(bytes)));
        Poll::Ready(sent.map(|()| bytes.len()).map_err(io::Error::other))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        self.0.poll_flush_unpin(cx).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        self.0.poll_close_unpin(cx).map_err(io::Error::other)
    }
}
