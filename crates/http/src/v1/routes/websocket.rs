//! An inbox over a WebSocket: the server pushes messages, and the client acks and sends.

use std::io::ErrorKind;
use std::time::Duration;

use axum::Extension;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::Version;
use axum::response::{IntoResponse as _, Response};
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_tungstenite::tungstenite::Error;
use hyper_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use hyper_tungstenite::tungstenite::protocol::{CloseFrame, Message as Frame, Role, WebSocketConfig};
use hyper_tungstenite::{HyperWebsocket, WebSocketStream};
use hyper_util::rt::TokioIo;
use restante_broker::{Caller, InboxPage, OnlineGuard, PeekOptions, PushPermit, Session};
use restante_proto::limits;
use restante_proto::{Epoch, ErrorCode, Name, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::WatchReceiver;
use restante_state::ConsumerKind;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::deliveries::submit_nack;
use super::events::{peek_again, push_permit};
use super::messages::{checked_key, send_one};
use crate::transport::budget::MeteredStream;
use crate::transport::context::Context;
use crate::v1::extract::{ClientPath, has_few_values};
use crate::v1::model::{
    AckRequest, Inbox, LeaseStatus, Message, NackRequest, PartSchema, PublishAck, Range, SendRequest,
};
use crate::v1::problem::Problem;
use crate::v1::query::Query;

/// Interval between pings on an idle connection.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// The connection is closed after this many unanswered pings.
const MISSED_PINGS_MAX: u32 = 3;
/// Size of the read buffer, which lives as long as the connection.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// Header and mask bytes of a ping or pong from a client.
const CONTROL_FRAME_OVERHEAD_BYTES: usize = 6;

type Stream = WebSocketStream<MeteredStream<TokioIo<Upgraded>>>;

/// A WebSocket frame from the client.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ClientFrame {
    /// Acks messages.
    Ack {
        up_to: u64,
        #[serde(default)]
        ranges: Vec<Range>,
    },
    /// Nacks one message.
    Nack {
        offset: u64,
        #[serde(flatten)]
        nack: NackRequest,
    },
    /// Sends a message as this client. The response echoes `id`, any JSON value up to 1 KiB. `receipt` requests a
    /// delivery receipt.
    Send {
        #[serde(default)]
        id: serde_json::Value,
        idempotency_key: Option<String>,
        #[serde(default)]
        receipt: bool,
        #[serde(flatten)]
        #[schema(value_type = PartSchema)]
        message: Box<SendRequest>,
    },
}

/// A frame from the server.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ServerFrame {
    Inbox(Inbox),
    Message(Box<Message>),
    Acked {
        acked: u64,
    },
    Nacked {
        offset: u64,
        status: LeaseStatus,
    },
    Sent {
        id: serde_json::Value,
        #[serde(flatten)]
        receipt: PublishAck,
    },
    Problem {
        id: serde_json::Value,
        problem: Problem,
    },
}

/// A WebSocket frame.
#[derive(Debug, ToSchema)]
#[allow(dead_code, reason = "only describes the schema")]
pub struct SocketFrames {
    /// From the server: `inbox`, `message`, `acked`, `nacked`, `sent` or `problem`. From the client: `ack`, `nack` or
    /// `send`.
    r#type: String,
}

/// Opens a WebSocket to an inbox. Every frame is a JSON object with a `type`.
///
/// The server sends `inbox` when the inbox's state changes, `message` for each message, and `acked`, `nacked`, `sent` or
/// `problem` in response to the client. The client sends `{"type": "ack", "up_to": 7}`, `{"type": "nack", "offset": 8}`
/// or `{"type": "send", "id": 1, "to": "bob", "payload": "hello"}`. The response to a send echoes `id`, any JSON value
/// up to 1 KiB. Add an `idempotency_key` to make a send safe to retry, or `"receipt": true` to get a delivery receipt
/// in the inbox.
///
/// With `attach=true` the connection becomes the inbox's consumer and fences the previous one. The client is
/// online while it is open, and it is closed when another consumer attaches.
#[utoipa::path(
    get, path = "/v1/clients/{name}/inbox/socket", tag = "inbox", operation_id = "openSocket",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<u64>, Query, description = "Return only messages after this offset. Requires `registration`.", minimum = 0),
        ("registration" = Option<u64>, Query, description = "The registration that `after` and acks of earlier messages belong to. If it has \
             ended, the socket sends the problem `registration_ended` and closes.", minimum = 0),
        ("attach" = Option<bool>, Query, description = "Attach as the inbox's consumer."),
        ("prefetch" = Option<u32>, Query, description = "With `attach`, the maximum number of unacked messages to deliver. Defaults to 1024.", minimum = 1, maximum = 65536),
    ),
    responses(
        (status = 101, description = "A WebSocket.", body = SocketFrames),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`attached_by_session`, `epoch_mismatch`", body = Problem, content_type = "application/problem+json"),
        (status = 426, description = "`upgrade_required`: the request is not a WebSocket handshake.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "It is unknown whether the consumer was attached.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn upgrade(
    Extension(context): Extension<Context>,
    Extension(caller): Extension<Caller>,
    ClientPath(name): ClientPath,
    query: Query,
    mut request: Request,
) -> Result<Response, Problem> {
    // HTTP/1.0, which some proxies use, has no upgrades whatever the headers say.
    if request.version() == Version::HTTP_10 || !hyper_tungstenite::is_upgrade_request(&request) {
        return Err(upgrade_required());
    }
    // Validate the handshake before attaching, so that a rejected request changes nothing.
    let (response, upgraded) = hyper_tungstenite::upgrade(&mut request, Some(config())).map_err(Problem::invalid)?;
    match prepare(&caller, &name, &query).await {
        Ok(socket) => context.upgrade.set(socket.serve(upgraded)),
        // Browsers hide why a handshake failed, and would retry with the same cursor forever.
        Err(problem) if problem == ErrorCode::RegistrationEnded.into() => {
            context.upgrade.set(reject(caller, upgraded, problem));
        }
        Err(problem) => return Err(problem),
    }
    Ok(response.into_response())
}

/// Completes the upgrade only to send `problem`. It reads no frames, which may be acks for other messages.
async fn reject(caller: Caller, upgraded: HyperWebsocket, problem: Problem) {
    let Ok(socket) = upgraded.await else { return };
    let stream = MeteredStream::new(caller.broker().clone(), socket.into_inner());
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config())).await;
    // An error means that the client has left.
    let _ = close_with_problem(&mut socket, problem).await;
}

/// Attaches if the query asks for it, and reads the first page of the inbox.
async fn prepare(caller: &Caller, name: &Name, query: &Query) -> Result<Socket, Problem> {
    let permit = push_permit(caller)?;
    let prefetch = query.count("prefetch", limits::PREFETCH_MAX as usize)?;
    let mut options =
        PeekOptions { after: query.after()?, registration: query.registration()?, ..PeekOptions::default() };
    let session = caller.connect()?;
    let mut guard = DetachGuard { session: &session, consumer: None };
    let mut online = None;
    if query.flag("attach")? {
        let prefetch = prefetch.map_or(limits::PREFETCH_DEFAULT, |prefetch| prefetch as u32);
        let (attached, stream) = session.attach_stream(name, options.registration, prefetch).await?;
        online = Some(stream);
        options.consumer = Some((attached.registration, attached.epoch));
        guard.consumer = Some((attached.registration, attached.epoch, attached.acked));
    }
    let page = session.peek(name, options).await;
    // A successful attach has already fenced the previous consumer, so the error must not claim that nothing was done.
    let page =
        page.map_err(|failure| if options.consumer.is_some() { failure.after_partial_success() } else { failure })?;
    let consumer = options.consumer.or_else(|| unattached_identity(&page)).unwrap_or((page.registration, Epoch(0)));
    let shutdown = caller.broker().stopping();
    runtime::probe(restante_runtime::Probe::InboxWebSocketOpened);
    let (caller, name, first) = (caller.clone(), name.clone(), Some(page));
    guard.consumer = None;
    Ok(Socket { caller, name, options, consumer, first, last_state: None, shutdown, online, _permit: permit })
}

/// Detaches a consumer whose WebSocket was never established, because the client left or the first peek failed. The
/// inbox would otherwise keep a consumer that does not exist.
struct DetachGuard<'a> {
    session: &'a Session,
    consumer: Option<(RegistrationId, Epoch, Offset)>,
}

impl Drop for DetachGuard<'_> {
    fn drop(&mut self) {
        if let Some((registration, epoch, acked)) = self.consumer {
            self.session.detach_in_background(registration, epoch, acked);
        }
    }
}

/// The size limits of a WebSocket.
fn config() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(limits::HTTP_BODY_BYTES_MAX))
        .max_frame_size(Some(limits::HTTP_BODY_BYTES_MAX))
}

/// The error for a plain HTTP request to the WebSocket route.
fn upgrade_required() -> Problem {
    let detail = "this path requires a WebSocket upgrade over HTTP/1.1, including from any proxy in between";
    Problem::new(StatusCode::UPGRADE_REQUIRED, "upgrade_required", detail)
}

/// One WebSocket connection.
struct Socket {
    caller: Caller,
    name: Name,
    options: PeekOptions,
    /// The registration and epoch used for acks.
    consumer: (RegistrationId, Epoch),
    first: Option<InboxPage>,
    /// The state last reported in an `inbox` frame.
    last_state: Option<(Offset, Epoch, ConsumerKind)>,
    shutdown: WatchReceiver<bool>,
    /// Set if this connection is the inbox's consumer.
    online: Option<OnlineGuard>,
    _permit: PushPermit,
}

impl Socket {
    /// Completes the upgrade and serves the connection until it closes.
    pub async fn serve(mut self, upgraded: HyperWebsocket) {
        let Ok(socket) = upgraded.await else { return self.detach().await };
        // The WebSocket has read nothing yet, so it can be rebuilt on a metered transport.
        let stream = MeteredStream::new(self.caller.broker().clone(), socket.into_inner());
        let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config())).await;
        if let Err(error) = self.run(&mut socket).await {
            tracing::debug!(client = %self.name, %error, "WebSocket failed");
            // An incoming message got no buffer budget, or did not arrive in time.
            if let Error::Io(error) = error
                && matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::TimedOut)
            {
                let _ = close(&mut socket, CloseCode::Again, "message timed out or the server is out of buffer space")
                    .await;
            }
        }
        // `socket` stays open while detaching, so that the connection still counts towards the limit.
        self.detach().await;
    }

    /// Detaches the consumer, if this connection attached one. Unacked messages will be redelivered.
    async fn detach(self) {
        let Some((registration, epoch)) = self.options.consumer else { return };
        drop(self.online);
        // A failure is harmless: the next consumer fences this one.
        if let Ok(session) = self.caller.connect() {
            let _ = session.detach(&self.name, registration, epoch, None).await;
        }
    }

    async fn run(&mut self, socket: &mut Stream) -> Result<(), Error> {
        if let Some(page) = self.first.take() {
            self.send_updates(socket, &page).await?;
        }
        let (caller, name) = (self.caller.clone(), self.name.clone());
        let mut missed_pings = 0;
        loop {
            let peeking = peek_again(&caller, &name, PeekOptions { wait: PING_INTERVAL, ..self.options });
            let mut peeking = std::pin::pin!(peeking);
            // Handle the client's frames while the peek waits for messages.
            let page = loop {
                tokio::select! {
                    biased;
                    _ = self.shutdown.changed() => return close(socket, CloseCode::Away, "the server is stopping").await,
                    reason = caller.revoked() => return close_with_problem(socket, reason.into()).await,
                    // Deliveries come first, so that a busy client cannot starve them. Its frames are handled while the
                    // next peek waits for the cluster.
                    page = peeking.as_mut() => break page,
                    frame = socket.next() => {
                        missed_pings = 0;
                        match frame.transpose()? {
                            None => return Ok(()),
                            // tungstenite has queued the close reply; flush it.
                            Some(Frame::Close(_)) => return socket.flush().await,
                            Some(Frame::Text(text)) => {
                                socket.get_mut().mark_received();
                                let response = handle_frame(&caller, &name, self.consumer, text.as_str()).await;
                                drop(text);
                                socket.get_mut().release(usize::MAX);
                                send_frame(socket, &response).await?;
                            }
                            Some(Frame::Binary(_)) => return close(socket, CloseCode::Unsupported, "only text frames are supported").await,
                            // tungstenite replies to pings itself.
                            Some(control) => socket.get_mut().release(CONTROL_FRAME_OVERHEAD_BYTES + control.len()),
                        }
                    }
                }
            };
            match page {
                Ok(page) if page.messages.is_empty() => {
                    missed_pings += 1;
                    if missed_pings > MISSED_PINGS_MAX {
                        return close(socket, CloseCode::Away, "ping timeout").await;
                    }
                    // Another consumer may have come and gone, changing the epoch.
                    self.send_updates(socket, &page).await?;
                    socket.send(Frame::Ping(bytes::Bytes::new())).await?;
                }
                Ok(page) => self.send_updates(socket, &page).await?,
                Err(problem) => return close_with_problem(socket, problem).await,
            }
        }
    }

    async fn send_updates(&mut self, socket: &mut Stream, page: &InboxPage) -> Result<(), Error> {
        self.options.registration = Some(page.registration);
        if self.options.consumer.is_none() {
            self.consumer = unattached_identity(page).unwrap_or(self.consumer);
        }
        let state = Some((page.acked, page.epoch, page.reading));
        if self.last_state != state {
            self.last_state = state;
            send_frame(socket, &ServerFrame::Inbox(Inbox::summary(&self.name, page))).await?;
        }
        for (delivery, content) in &page.messages {
            self.options.after = self.options.after.max(delivery.offset);
            send_frame(socket, &ServerFrame::Message(Box::new(Message::new(delivery, content)))).await?;
        }
        Ok(())
    }
}

/// Returns the registration and epoch with which an unattached connection acks.
///
/// Returns `None` while an HTTP consumer is attached, because acks in its epoch would remove its messages. Acks in a
/// native session's epoch are rejected anyway.
fn unattached_identity(page: &InboxPage) -> Option<(RegistrationId, Epoch)> {
    (page.reading != ConsumerKind::Sessionless).then_some((page.registration, page.epoch))
}

/// Parses a client frame. `id` is limited because it stays in memory until the client reads the response.
fn parse_frame(text: &str) -> Result<ClientFrame, Problem> {
    let invalid = |what: &str, max: usize| Problem::invalid(format!("{what}; the limit is {max}"));
    if !has_few_values(text.as_bytes(), limits::WEBSOCKET_VALUES_MAX) {
        return Err(invalid("the frame has too many JSON values", limits::WEBSOCKET_VALUES_MAX));
    }
    let frame: ClientFrame = serde_json::from_str(text).map_err(Problem::invalid)?;
    if let ClientFrame::Send { id, .. } = &frame
        && id.to_string().len() > limits::WEBSOCKET_ID_BYTES_MAX
    {
        return Err(invalid("`id` has too many bytes", limits::WEBSOCKET_ID_BYTES_MAX));
    }
    Ok(frame)
}

async fn handle_frame(caller: &Caller, name: &Name, consumer: (RegistrationId, Epoch), text: &str) -> ServerFrame {
    let problem = |id, problem| ServerFrame::Problem { id, problem };
    let frame = match parse_frame(text) {
        Ok(frame) => frame,
        Err(error) => return problem(serde_json::Value::Null, error),
    };
    match frame {
        ClientFrame::Ack { up_to, ranges } => {
            let (registration, epoch) = (consumer.0.0, consumer.1.0);
            let body = AckRequest { registration, epoch, up_to, ranges };
            match ack(caller, name, &body).await {
                Ok(acked) => ServerFrame::Acked { acked },
                Err(error) => problem(serde_json::Value::Null, error),
            }
        }
        ClientFrame::Nack { offset, nack } => match submit_nack(caller, name, consumer, Offset(offset), &nack).await {
            Ok(status) => ServerFrame::Nacked { offset, status: status.into() },
            Err(error) => problem(serde_json::Value::Null, error),
        },
        ClientFrame::Send { id, idempotency_key, receipt, message } => {
            match send(caller, name, idempotency_key.as_deref(), receipt, &message).await {
                Ok(receipt) => ServerFrame::Sent { id, receipt },
                Err(error) => problem(id, error),
            }
        }
    }
}

async fn ack(caller: &Caller, name: &Name, body: &AckRequest) -> Result<u64, Problem> {
    Ok(super::inbox::submit_ack(&caller.connect()?, name, body).await?.0)
}

async fn send(
    caller: &Caller,
    name: &Name,
    key: Option<&str>,
    receipt: bool,
    message: &SendRequest,
) -> Result<PublishAck, Problem> {
    message.without_sender()?;
    let key = key.map(|key| checked_key(key.as_bytes())).transpose()?;
    let mut outgoing = message.outgoing()?;
    outgoing.options.receipt = receipt;
    send_one(&caller.connect()?, name, key, outgoing).await
}

async fn send_frame(socket: &mut Stream, frame: &ServerFrame) -> Result<(), Error> {
    let text = serde_json::to_string(frame).unwrap_or_default();
    socket.send(Frame::Text(text.into())).await
}

async fn close_with_problem(socket: &mut Stream, problem: Problem) -> Result<(), Error> {
    let code = problem.code.clone();
    let close_code = if matches!(problem.status, 401 | 403) { CloseCode::Policy } else { CloseCode::Again };
    send_frame(socket, &ServerFrame::Problem { id: serde_json::Value::Null, problem }).await?;
    close(socket, close_code, &code).await
}

async fn close(socket: &mut Stream, code: CloseCode, reason: &str) -> Result<(), Error> {
    socket.send(Frame::Close(Some(CloseFrame { code, reason: reason.into() }))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn send_id_is_any_small_json_value() {
        let send = |id: &str| parse_frame(&format!(r#"{{"type": "send", "id": {id}, "to": "bob", "payload": "x"}}"#));
        assert!(matches!(send(r#"{"n": [1, null]}"#), Ok(ClientFrame::Send { .. })));
        let text = |length| format!("\"{}\"", "x".repeat(length));
        assert!(send(&text(limits::WEBSOCKET_ID_BYTES_MAX - 2)).is_ok());
        assert!(send(&text(limits::WEBSOCKET_ID_BYTES_MAX - 1)).is_err());
        assert!(send(&format!("[{}0]", "{},".repeat(limits::WEBSOCKET_VALUES_MAX))).is_err());
    }
}
