//! Accepts connections, starts TLS, and detects the protocol from the first bytes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_broker::metrics::limits::Limit;
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_broker::{Broker, ClientProtocol, ConnectionPermit, Port, Settings};
use restante_proto as proto;
use restante_proto::wire::client::{REPLY_KIND, Reply};
use restante_proto::{ErrorCode, limits};
use restante_runtime as runtime;
use restante_runtime::tls::{self, ServerTls};
use restante_runtime::{BoxFuture, Connection, Event, Listener, TlsInfo, WatchReceiver};

use crate::eviction::evictable;
use crate::native::handshake::serve_client;
use crate::rejection::{Rejection, RejectionLog};
use crate::{budget, proxy_protocol};

/// How long a connection may take to send its first four bytes.
const DETECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the rest of a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// What a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Client,
    Peer,
    Http,
    Mqtt,
    Amqp,
    Tls,
}

impl Protocol {
    fn detect(first: [u8; 4]) -> Option<Self> {
        // An HTTP request starts with a method, or with the empty lines allowed before one.
        let is_http = first.iter().all(|byte| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\r' | b'\n'));
        match first {
            proto::CLIENT_MAGIC => Some(Self::Client),
            proto::PEER_MAGIC => Some(Self::Peer),
            _ if restante_amqp::codec::PROTOCOL_HEADER.starts_with(&first) => Some(Self::Amqp),
            _ if tls::is_handshake(&first) => Some(Self::Tls),
            [byte, ..] if restante_mqtt::is_first_byte(byte) => Some(Self::Mqtt),
            _ => is_http.then_some(Self::Http),
        }
    }
}

/// Accepts connections until the task is aborted. They are all closed when `closed` changes.
pub(crate) async fn accept(broker: Broker, port: Port, mut listener: Box<dyn Listener>, closed: WatchReceiver<bool>) {
    let rejections = Arc::new(RejectionLog::new(listener.address()));
    loop {
        let connection = match listener.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                runtime::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let Some(permit) = broker.admit_connection(&connection.peer, port) else { continue };
        let is_unauthenticated = permit.broker().is_unauthenticated();
        let connection =
            Box::new(evictable(budget::limit_input(connection, permit.broker()), permit.broker().holder()));
        runtime::spawn(Accepted { permit, port, rejections: rejections.clone() }.run(connection, closed.clone()));
        if is_unauthenticated {
            // Let handshakes advance and evicted connections close, or a burst would displace its own beginning.
            tokio::task::yield_now().await;
        }
    }
}

/// One accepted connection.
struct Accepted {
    permit: ConnectionPermit,
    port: Port,
    rejections: Arc<RejectionLog>,
}

impl Accepted {
    /// `connection` is boxed, because a future keeps the space of its arguments after they are moved.
    async fn run(mut self, connection: Box<Connection>, mut closed: WatchReceiver<bool>) {
        let broker = self.permit.broker().clone();
        let peer = connection.peer.clone();
        tokio::select! {
            biased;
            _ = closed.changed() => {}
            ended = self.serve_proxied(&broker, connection) => if let Err(error) = ended {
                tracing::debug!(%peer, %error, "connection closed with an error");
            },
            () = budget::expired(&broker) => {
                broker.metrics().hit(Limit::Unauthenticated);
                tracing::debug!(%peer, "closed a connection that did not authenticate in time");
            }
        }
        self.permit.close();
        runtime::observe(|| {
            let usage = broker.usage();
            Event::ConnectionClosed {
                connections: usage.connections,
                http: usage.http_connections,
                push: usage.push_connections,
                amqp: broker.metrics().amqp.connections(),
                body_bytes: usage.http_body_bytes,
            }
        });
    }

    /// Serves a connection, which starts with a PROXY protocol header if a trusted proxy chose to send one.
    async fn serve_proxied(&mut self, broker: &Broker, mut connection: Box<Connection>) -> io::Result<()> {
        if broker.settings().trusted_proxies.contains_peer(&connection.peer) {
            let timeout = if self.permit.is_over_limit() { DETECT_TIMEOUT / 10 } else { DETECT_TIMEOUT };
            *connection = Box::pin(runtime::timeout(timeout, proxy_protocol::accept(*connection))).await??;
            broker.set_proxied_client(&connection.peer);
        }
        self.serve(broker, connection).await
    }

    async fn serve(&mut self, broker: &Broker, connection: Box<Connection>) -> io::Result<()> {
        // Boxed, so that an idle MQTT or AMQP connection does not keep the memory that it took to detect its protocol.
        let Some(adapter) = Box::pin(self.dispatch(broker, connection)).await? else { return Ok(()) };
        adapter.await;
        Ok(())
    }

    /// Detects the protocol and serves it. For MQTT and AMQP, it instead returns a future that serves the connection.
    async fn dispatch<'a>(
        &mut self,
        broker: &'a Broker,
        connection: Box<Connection>,
    ) -> io::Result<Option<BoxFuture<'a, ()>>> {
        let Connection { reader, writer, peer, tls } = *connection;
        let mut reader = FrameReader::new(reader, limits::CLIENT_FRAME_BYTES_MAX);
        let mut writer = FrameWriter::new(writer);
        let over_limit = self.permit.is_over_limit();
        let timeout = if over_limit && tls.is_none() { DETECT_TIMEOUT / 10 } else { DETECT_TIMEOUT };
        let Ok(first) = runtime::timeout(timeout, reader.magic::<4>()).await else { return Ok(None) };
        let first = first?;
        let Some(protocol) = Protocol::detect(first) else {
            tracing::debug!(peer, "unknown protocol: the connection started with {first:02x?}");
            return Ok(None);
        };
        if let Err(rejection) = check(broker.settings(), self.port, protocol, tls.as_ref()) {
            let (reader, rest) = reader.into_parts();
            if !rejection.is_expected(&rest) {
                self.rejections.record(&peer, rejection.text());
            }
            return Box::pin(rejection.send(protocol, reader, writer)).await.map(|()| None);
        }
        if over_limit && matches!(protocol, Protocol::Client | Protocol::Http | Protocol::Mqtt | Protocol::Amqp) {
            broker.metrics().hit(Limit::Connections);
        }
        // Each protocol's future is boxed, so that other connections do not pay for its size.
        match protocol {
            Protocol::Client if over_limit => {
                let error_code = ErrorCode::TooManyConnections { limit: broker.max_connections() as u64 };
                writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code }).await?;
            }
            Protocol::Client => Box::pin(serve_client(broker, reader, writer, peer, tls)).await?,
            // Peers are admitted beyond the connection limit, so that client load cannot break the quorum.
            Protocol::Peer if self.permit.admit_peer() => {
                let key = tls.and_then(|tls| tls.certificate).map(|certificate| certificate.key);
                Box::pin(broker.serve_peer(reader, writer, key)).await?
            }
            Protocol::Peer => {}
            // Every MQTT client reconnects after a plain close, but some give up on "server unavailable".
            Protocol::Mqtt if over_limit => {}
            // AMQP has no way to give a reason before the login.
            Protocol::Amqp if over_limit => {}
            Protocol::Http | Protocol::Mqtt | Protocol::Amqp | Protocol::Tls => {
                // The bytes already read are the start of the request or handshake.
                let (reader, rest) = reader.into_parts();
                let prefix = [&first[..], &rest].concat();
                drop(rest);
                if proxy_protocol::is_header(&prefix) {
                    self.rejections.record(&peer, "a PROXY protocol header, but not from one of --trusted-proxies");
                    return Ok(None);
                }
                let connection = Connection { reader, writer: writer.stream, peer, tls };
                if let (Protocol::Tls, Some(tls)) = (protocol, &broker.settings().tls) {
                    return self.serve_tls(broker, tls, prefix, connection).await.map(|()| None);
                }
                if protocol == Protocol::Amqp {
                    return Ok(Some(Box::pin(restante_amqp::serve(broker, prefix.into(), connection))));
                }
                let (prefix, connection) = if protocol == Protocol::Mqtt {
                    (prefix.into(), connection)
                } else {
                    self.permit.mark_http();
                    let http = restante_http::serve(
                        broker.clone(),
                        self.port.listener(),
                        prefix.into(),
                        connection,
                        over_limit,
                        broker.stopping(),
                    );
                    let Some(websocket) = Box::pin(http).await? else { return Ok(None) };
                    (bytes::Bytes::new(), websocket)
                };
                self.permit.mark_mqtt();
                return Ok(Some(Box::pin(restante_mqtt::serve(broker, self.port.listener(), prefix, connection))));
            }
        }
        Ok(None)
    }

    /// Performs the TLS handshake and serves the protocol inside.
    fn serve_tls<'a>(
        &'a mut self,
        broker: &'a Broker,
        tls: &'a ServerTls,
        prefix: Vec<u8>,
        connection: Connection,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let peer = connection.peer.clone();
            let handshake = Box::pin(tls.accept(self.port.listener(), &prefix, connection));
            let accepted = runtime::timeout(HANDSHAKE_TIMEOUT, handshake).await?;
            let (connection, trust) = accepted.inspect_err(|error| {
                // Any other kind of error is a broken connection, such as that of a port scan.
                if error.kind() == io::ErrorKind::InvalidData {
                    self.rejections.record(&peer, &error.to_string());
                }
            })?;
            // The protocol sees a withdrawn CA as an eviction, so that it cleans up as for any broken connection.
            let withdrawn = async {
                trust.withdrawn().await;
                tracing::info!(
                    from = peer,
                    "closing a connection whose certificate is revoked, or whose CA is no longer trusted"
                );
                broker.holder().evict();
                std::future::pending().await
            };
            tokio::select! {
                biased;
                ended = self.serve(broker, Box::new(connection)) => ended,
                never = withdrawn => never,
            }
        })
    }
}

/// Decides whether `port` serves `protocol`. `tls` is `None` if it arrived in plain text.
fn check(settings: &Settings, port: Port, protocol: Protocol, tls: Option<&TlsInfo>) -> Result<(), Rejection> {
    let is_server = tls.and_then(|tls| tls.certificate.as_ref()).is_some_and(|certificate| certificate.is_server);
    let serves_clients = port != Port::Peers;
    let serves_peers = port == Port::Peers || (port == Port::Clients && settings.peer_port.is_none());
    let client_tls = settings.requires_tls(port.listener());
    let peer_tls = settings.peer_tls().is_some();
    let serves = |protocol| settings.serves(port.listener(), protocol);
    match protocol {
        Protocol::Tls if tls.is_none() && ((serves_clients && client_tls) || (serves_peers && peer_tls)) => Ok(()),
        Protocol::Tls => Err(Rejection::TlsNotConfigured),
        Protocol::Client if !serves(ClientProtocol::Native) => Err(Rejection::NativeNotOnListener),
        Protocol::Mqtt if !serves(ClientProtocol::Mqtt) => Err(Rejection::MqttNotOnListener),
        Protocol::Amqp if !serves(ClientProtocol::Amqp) => Err(Rejection::AmqpNotOnListener),
        // Only the request tells these two apart.
        Protocol::Http if !serves(ClientProtocol::Http) && !serves(ClientProtocol::WebSocket) => {
            Err(Rejection::HttpNotOnListener)
        }
        Protocol::Peer if port.listener().is_some() => Err(Rejection::PeerOnListener),
        Protocol::Peer if !serves_peers => Err(Rejection::PeerOnClientPort),
        Protocol::Peer if peer_tls && !is_server => Err(Rejection::PeerCertificateRequired),
        Protocol::Peer if !peer_tls && !settings.accepts_plain_peers => Err(Rejection::PeersDisabled),
        Protocol::Peer => Ok(()),
        _ if !serves_clients || is_server => Err(Rejection::ClientOnPeerPort),
        _ if client_tls && tls.is_none() => Err(Rejection::TlsRequired),
        Protocol::Client | Protocol::Http | Protocol::Mqtt | Protocol::Amqp => Ok(()),
    }
}
