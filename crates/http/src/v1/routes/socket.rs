//! What the WebSockets of inboxes and queues have in common: the upgrade, the limits and the close codes.

use std::io::ErrorKind;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use futures::SinkExt as _;
use hyper::upgrade::Upgraded;
use hyper_tungstenite::tungstenite::Error;
use hyper_tungstenite::tungstenite::error::{CapacityError, ProtocolError};
use hyper_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use hyper_tungstenite::tungstenite::protocol::{CloseFrame, Message as Frame, Role, WebSocketConfig};
use hyper_tungstenite::{HyperWebsocket, WebSocketStream};
use hyper_util::rt::TokioIo;
use restante_broker::Caller;
use restante_proto::ErrorCode;
use restante_runtime as runtime;
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;

use super::frames::ServerFrame;
use crate::transport::budget::{BodyError, MeteredStream};
use crate::v1::problem::Problem;

/// Interval between pings on an idle connection.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(15);
/// The connection is closed after this many unanswered pings.
pub(super) const MISSED_PINGS_MAX: u32 = 3;
/// How long to wait for the client to disconnect after the server has sent a close frame.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of the read buffer, which lives as long as the connection.
const READ_BUFFER_BYTES: usize = 8 << 10;
/// Header and mask bytes of a ping or pong from a client.
pub(super) const CONTROL_FRAME_OVERHEAD_BYTES: usize = 6;

pub(super) type Stream = WebSocketStream<MeteredStream<TokioIo<Upgraded>>>;

/// Validates a handshake. Returns its response, and the connection that follows once that is written.
pub(super) fn upgrade(caller: &Caller, request: &mut Request) -> Result<(Response, HyperWebsocket), Problem> {
    if request.version() == Version::HTTP_10 || !hyper_tungstenite::is_upgrade_request(request) {
        let detail = "this path requires a WebSocket upgrade over HTTP/1.1, including from any proxy in between";
        return Err(Problem::new(StatusCode::UPGRADE_REQUIRED, "upgrade_required", detail));
    }
    let (response, upgraded) = hyper_tungstenite::upgrade(request, Some(config(caller))).map_err(Problem::invalid)?;
    Ok((response.into_response(), upgraded))
}

/// The size limits of a WebSocket.
fn config(caller: &Caller) -> WebSocketConfig {
    let limit = Some(caller.broker().settings().max_http_body());
    WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES).max_message_size(limit).max_frame_size(limit)
}

/// Completes the upgrade. Returns `None` if the client has left.
pub(super) async fn open(caller: &Caller, upgraded: HyperWebsocket) -> Option<Stream> {
    // The WebSocket has read nothing yet, so it can be rebuilt on a metered transport.
    let stream = MeteredStream::new(caller.broker().clone(), upgraded.await.ok()?.into_inner());
    Some(WebSocketStream::from_raw_socket(stream, Role::Server, Some(config(caller))).await)
}

/// Completes the upgrade only to send `problem`. It reads no frames, which may be acks for other messages.
pub(super) async fn reject(caller: Caller, upgraded: HyperWebsocket, problem: Problem) {
    let Some(mut socket) = open(&caller, upgraded).await else { return };
    Ending::from(problem).send(&mut socket).await;
    linger(socket).await;
}

pub(super) fn text_frame(frame: &impl Serialize) -> Frame {
    Frame::Text(serde_json::to_string(frame).unwrap_or_default().into())
}

pub(super) async fn send_frame(socket: &mut Stream, frame: &(impl Serialize + Sync)) -> Result<(), Error> {
    socket.send(text_frame(frame)).await
}

/// Why the server closes a connection.
pub(super) enum Ending {
    /// The client has asked for it.
    Normal,
    Failed(CloseCode, Box<Problem>),
}

impl From<Problem> for Ending {
    fn from(problem: Problem) -> Self {
        let code = match problem.status {
            _ if problem == ErrorCode::Stopping.into() => CloseCode::Restart,
            401 | 403 => CloseCode::Policy,
            413 => CloseCode::Size,
            408 | 429 | 503 | 504 => CloseCode::Again,
            // RFC 6455 leaves the codes from 4000 on to applications.
            status @ 400..500 => CloseCode::from(4000 + status),
            _ => CloseCode::Error,
        };
        Self::Failed(code, problem.into())
    }
}

impl Ending {
    pub fn binary_frame() -> Self {
        let detail = "binary frames are not supported; send JSON in text frames, and bytes as `payload_base64`";
        let problem = Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", detail);
        Self::Failed(CloseCode::Unsupported, problem.into())
    }

    pub fn ping_timeout() -> Self {
        let detail = format!("the client answered none of {MISSED_PINGS_MAX} pings; keep reading from the WebSocket");
        Self::Failed(CloseCode::Away, Problem::new(StatusCode::REQUEST_TIMEOUT, "ping_timeout", detail).into())
    }

    /// Explains a failure. Returns `None` if the connection itself has failed.
    pub fn of_error(error: &Error) -> Option<Self> {
        Some(match error {
            Error::Capacity(CapacityError::MessageTooLong { max_size, .. }) => {
                Problem::too_large(format!("a frame may have at most {max_size} bytes")).into()
            }
            Error::Utf8(_) => Self::Failed(CloseCode::Invalid, Problem::invalid("a text frame must be UTF-8").into()),
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => return None,
            Error::Protocol(_) => Self::Failed(CloseCode::Protocol, Problem::invalid(error).into()),
            Error::Io(error) if error.kind() == ErrorKind::QuotaExceeded => Problem::from(BodyError::NoCapacity).into(),
            // A frame did not arrive or was not read in time, or the connection was evicted.
            Error::Io(error) if error.kind() == ErrorKind::TimedOut => {
                Problem::new(StatusCode::REQUEST_TIMEOUT, "slow_body", error).into()
            }
            _ => return None,
        })
    }

    /// Sends the problem, whose detail may not fit a close frame, and then the close frame.
    pub async fn send(self, socket: &mut Stream) {
        let close = match self {
            Self::Normal => CloseFrame { code: CloseCode::Normal, reason: "".into() },
            Self::Failed(code, problem) => {
                let close = CloseFrame { code, reason: problem.code.as_ref().into() };
                // An error means that the client has left.
                if send_frame(socket, &ServerFrame::Problem { id: None, problem: *problem }).await.is_err() {
                    return;
                }
                close
            }
        };
        let _ = socket.send(Frame::Close(Some(close))).await;
    }
}

/// Discards what the client sends until it has seen the close frame and disconnects. Closing a socket with unread input
/// resets the connection, and the client would report that in place of the reason.
pub(super) async fn linger(socket: Stream) {
    let mut stream = socket.into_inner().into_inner();
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = runtime::timeout(LINGER_TIMEOUT, drain).await;
}
