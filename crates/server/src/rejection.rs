//! Tells both sides why a connection is refused.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::BytesMut;
use restante_amqp::codec::{Encoder, FRAME_BYTES_MAX};
use restante_amqp::{Code, Failure};
use restante_broker::raft::link::FrameWriter;
use restante_proto::ErrorCode;
use restante_proto::wire::client::{REPLY_KIND, Reply};
use restante_proto::wire::{frame, peer};
use restante_runtime as runtime;
use restante_runtime::Instant;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::listener::Protocol;

/// The `User-Agent` of a health check that tries plain text first, and then TLS. Its rejection is not logged.
pub const HEALTH_CHECK_AGENT: &str = "restante-health";

/// Limits on sending a rejection and waiting for the other side to close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_BYTES: u64 = 1 << 20;
/// At most [`LOG_LINES_MAX`] distinct rejections are logged per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const LOG_LINES_MAX: usize = 20;

/// Why a port does not serve a connection. The texts suit the logs of both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    TlsRequired,
    TlsNotConfigured,
    PeerCertificateRequired,
    PeersDisabled,
    PeerOnClientPort,
    ClientOnPeerPort,
    NativeNotOnListener,
    MqttNotOnListener,
    AmqpNotOnListener,
    HttpNotOnListener,
    PeerOnListener,
}

impl Rejection {
    pub fn text(self) -> &'static str {
        match self {
            Self::TlsRequired => {
                "plain text on a TLS port; connect with TLS, use https://, or add a --listener with plaintext=true"
            }
            Self::TlsNotConfigured => "TLS on a plain-text port; connect without TLS, or give the server a certificate",
            Self::PeerCertificateRequired => {
                "the peer protocol requires mutual TLS with a server certificate; set --peer-ca on every server"
            }
            Self::PeersDisabled => "the peer protocol is closed, because the accepting server has no --peer-ca",
            Self::PeerOnClientPort => {
                "the peer protocol is served only on the peer port; give every server the same --peer-port-offset"
            }
            Self::NativeNotOnListener => {
                "this listener does not serve the native protocol; add native to its `protocols`, or use the main port"
            }
            Self::MqttNotOnListener => {
                "this listener does not serve MQTT without WebSocket; add mqtt to its `protocols`, or use another port"
            }
            Self::AmqpNotOnListener => {
                "this listener does not serve AMQP; add amqp to its `protocols`, or use another port"
            }
            Self::HttpNotOnListener => {
                "this listener does not serve http or websocket; add one to its `protocols`, or use another port"
            }
            Self::PeerOnListener => "this listener does not serve the peer protocol; use the server's main port",
            Self::ClientOnPeerPort => "this connection is for other servers only; clients must use the client port",
        }
    }

    /// Whether the connection that has sent `input` was only finding out if the port has TLS.
    pub fn is_expected(self, input: &[u8]) -> bool {
        let agent = HEALTH_CHECK_AGENT.as_bytes();
        self == Self::TlsRequired && input.windows(agent.len()).any(|bytes| bytes == agent)
    }

    /// Encodes the rejection for a connection that speaks `protocol`.
    fn encode(self, protocol: Protocol) -> BytesMut {
        let mut buffer = BytesMut::new();
        match protocol {
            Protocol::Client => {
                let error_code = match self {
                    Self::TlsRequired => ErrorCode::TlsRequired,
                    other => ErrorCode::Malformed(other.text().to_owned()),
                };
                frame::put(&mut buffer, REPLY_KIND, &Reply::Rejected { request_id: None, error_code }, &[]);
            }
            // The form of a CONNACK depends on the version in the CONNECT, which was not read.
            Protocol::Mqtt => {}
            // A client expects `connection.start` here, but many report the text of a close.
            Protocol::Amqp => {
                let mut output = Encoder::new(FRAME_BYTES_MAX);
                output.close(0, &Failure::new(Code::NotAllowed, self.text().replace("https://", "amqps://")));
                buffer = output.bytes;
            }
            Protocol::Peer => frame::put(&mut buffer, peer::UNAVAILABLE, &self.text(), &[]),
            // A TLS client recognizes any plain-text answer as a server without TLS.
            Protocol::Http | Protocol::Tls => {
                let text = self.text();
                let length = self.text().len() + 1;
                let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\nconnection: close";
                buffer.extend_from_slice(format!("{head}\r\ncontent-length: {length}\r\n\r\n{text}\n").as_bytes());
            }
        }
        buffer
    }

    /// Sends the rejection and discards the input, because closing with unread input would reset the connection.
    pub async fn send(
        self,
        protocol: Protocol,
        reader: impl AsyncRead + Unpin,
        mut writer: FrameWriter,
    ) -> io::Result<()> {
        let sent = async {
            writer.send(&mut self.encode(protocol)).await?;
            writer.stream.shutdown().await?;
            tokio::io::copy(&mut reader.take(LINGER_BYTES), &mut tokio::io::sink()).await
        };
        runtime::timeout(LINGER_TIMEOUT, sent).await?.map(drop)
    }
}

/// Logs rejected connections at a bounded rate, because anyone can cause them.
pub(crate) struct RejectionLog {
    /// The address of the port.
    address: String,
    interval: Mutex<Interval>,
}

#[derive(Default)]
struct Interval {
    started: Option<Instant>,
    /// The hosts and reasons that have been logged.
    logged: BTreeSet<(String, String)>,
}

impl RejectionLog {
    pub fn new(address: String) -> Self {
        Self { address, interval: Mutex::default() }
    }

    /// Logs that the connection from `peer` (`host:port`) was refused.
    pub fn record(&self, peer: &str, reason: &str) {
        let mut interval = self.interval.lock().unwrap_or_else(PoisonError::into_inner);
        let now = runtime::now();
        if interval.started.is_none_or(|started| now >= started + LOG_INTERVAL) {
            *interval = Interval { started: Some(now), logged: BTreeSet::new() };
        }
        let host = peer.rsplit_once(':').map_or(peer, |(host, _)| host);
        if interval.logged.len() < LOG_LINES_MAX && interval.logged.insert((host.to_owned(), reason.to_owned())) {
            tracing::warn!(from = peer, to = self.address, reason, "refused a connection");
        } else {
            tracing::debug!(from = peer, to = self.address, reason, "refused a connection");
        }
    }
}
