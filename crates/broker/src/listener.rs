//! Accepts connections, detects their protocol from the first bytes, and handles peer handshakes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::desk::Broker;
use super::{Server, bootstrap, operator, session};
use crate::metrics::limits::Limit;
use crate::raft::link::{FrameReader, FrameWriter, Link};
use crate::raft::{AdmissionChecks, serve_raft, serve_snapshot};
use restante_proto::client::{REPLY_KIND, Reply};
use restante_proto::limits;
use restante_proto::peer::{self, Bootstrap, BootstrapReply, Hello, HelloReply, LeaderRequest, PeerRejection, Purpose};
use restante_proto::{self as proto, ErrorCode, batch, frame};
use restante_runtime as runtime;
use restante_runtime::{Connection, Event, Listener};

/// Time allowed for each step of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections allowed beyond the limit, for peers and for clients that only get an error. Any more are closed
/// immediately.
const EXTRA_CONNECTIONS: usize = 2 * limits::SERVERS_MAX;
/// An idle peer connection is closed after this long, since it may be half-open. The peer reconnects on demand.
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum frame size before a peer is identified. The largest such frame is a server list.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;
/// Minimum time between log lines about rejected peers. A misconfigured peer retries many times per second.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Accepts connections until the task is aborted.
pub(super) async fn accept(server: Arc<Server>, mut port: Box<dyn Listener>) {
    loop {
        match port.accept().await {
            Ok(_) if is_overrun(&server) => server.metrics.hit(Limit::Connections),
            Ok(connection) => {
                let count = server.connections.fetch_add(1, Ordering::Relaxed);
                runtime::observe(|| Event::ConnectionAccepted { counted: count + 1 });
                let server = server.clone();
                runtime::spawn(async move {
                    let peer = connection.peer.clone();
                    let mut closed = server.closed.clone();
                    let over_limit = count >= server.settings.connections;
                    tokio::select! {
                        biased;
                        // The server has stopped.
                        _ = closed.changed() => {}
                        ended = serve(&server, connection, over_limit) => if let Err(error) = ended {
                            tracing::debug!(%peer, %error, "connection closed with an error");
                        }
                    }
                    server.connections.fetch_sub(1, Ordering::Relaxed);
                    runtime::observe(|| http_usage(&server));
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                runtime::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Whether to drop a connection without even an error reply, to keep file descriptors free for the WAL.
fn is_overrun(server: &Server) -> bool {
    let max = server.settings.connections.saturating_add(EXTRA_CONNECTIONS);
    server.connections.load(Ordering::Relaxed) >= max
}

/// Formats HTTP resource usage for the simulator.
fn http_usage(server: &Arc<Server>) -> Event {
    let usage = Broker(server.clone()).usage();
    Event::ConnectionClosed {
        connections: usage.connections,
        http: usage.http_connections,
        push: usage.push_connections,
        body_bytes: usage.http_body_bytes,
    }
}

async fn serve(server: &Arc<Server>, connection: Connection, over_limit: bool) -> io::Result<()> {
    let mut reader = FrameReader::new(connection.reader, limits::CLIENT_FRAME_BYTES_MAX);
    let mut writer = FrameWriter(connection.writer);
    let timeout = if over_limit { HANDSHAKE_TIMEOUT / 10 } else { HANDSHAKE_TIMEOUT };
    let Ok(magic) = runtime::timeout(timeout, reader.magic::<4>()).await else { return Ok(()) };
    let magic = magic?;
    if over_limit && magic != proto::PEER_MAGIC {
        server.metrics.hit(Limit::Connections);
    }
    match magic {
        proto::CLIENT_MAGIC if over_limit => {
            let rejection = ErrorCode::TooManyConnections { limit: server.settings.connections as u64 };
            writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code: rejection }).await
        }
        proto::CLIENT_MAGIC => match server.node() {
            Some(node) => session::serve(node, reader, writer).await,
            None => session::serve_without_cluster(server, reader, writer).await,
        },
        // Peers are admitted beyond the connection limit, so that client load cannot break the quorum.
        proto::PEER_MAGIC => {
            reader.set_max(HANDSHAKE_BYTES_MAX);
            serve_peer(server, Link { reader, writer, connect_time: Duration::ZERO }).await
        }
        // The bytes already read are the start of the HTTP request.
        first if is_http(&first) => {
            let (reader, rest) = reader.into_parts();
            let prefix = [&first[..], &rest].concat();
            let connection = Connection { reader, writer: writer.0, peer: connection.peer };
            let _guard = HttpConnectionGuard::new(server.clone());
            (server.serve_http)(HttpConnection {
                broker: Broker(server.clone()),
                prefix: prefix.into(),
                connection,
                over_limit: over_limit,
                stopping: server.stopping.clone(),
            })
            .await
        }
        other => {
            let text = format!("unknown protocol: the connection started with {other:02x?}");
            tracing::debug!(peer = connection.peer, "{text}");
            Ok(())
        }
    }
}

/// Counts an open HTTP connection.
struct HttpConnectionGuard(Arc<Server>);

impl HttpConnectionGuard {
    fn new(server: Arc<Server>) -> Self {
        server.http_connections.fetch_add(1, Ordering::Relaxed);
        Self(server)
    }
}

impl Drop for HttpConnectionGuard {
    fn drop(&mut self) {
        self.0.http_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits until all HTTP connections have closed. During shutdown each closes after its current response.
pub(super) async fn wait_for_http_connections(server: &Server) {
    while server.http_connections.load(Ordering::Relaxed) > 0 {
        runtime::sleep(Duration::from_millis(10)).await;
    }
}

async fn serve_peer(server: &Arc<Server>, mut link: Link) -> io::Result<()> {
    let Ok(hello) = runtime::timeout(HANDSHAKE_TIMEOUT, link.read_response::<Hello>(peer::HELLO)).await else {
        return Ok(());
    };
    let hello = hello?;
    if hello.version != proto::PEER_VERSION {
        let rejection = PeerRejection::Version { supported: proto::PEER_VERSION };
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Rejected(rejection)).await;
    }
    if hello.purpose == Purpose::Bootstrap {
        link.writer.put(peer::HELLO_REPLY, &HelloReply::Welcome).await?;
        let Ok(question) = runtime::timeout(HANDSHAKE_TIMEOUT, link.read_response::<Bootstrap>(peer::BOOTSTRAP)).await
        else {
            return Ok(());
        };
        let question = question?;
        let response: BootstrapReply = bootstrap::answer(server, &hello.name, question).await;
        return link.writer.put(peer::BOOTSTRAP_REPLY, &response).await;
    }
    let Some(node) = server.node() else {
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Rejected(PeerRejection::NotReady)).await;
    };
    if let Some(rejection) = node.check_hello(&hello) {
        if should_log_rejection(server) {
            tracing::warn!(from = %hello.name, replica_id = hello.from, %rejection, "rejected a peer connection");
        }
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Rejected(rejection)).await;
    }
    link.reader.set_max(limits::PEER_FRAME_BYTES_MAX);
    link.writer.put(peer::HELLO_REPLY, &HelloReply::Welcome).await?;
    match hello.purpose {
        Purpose::Raft => {
            let gates = AdmissionChecks {
                has_space: {
                    let node = node.clone();
                    move |bytes: usize, committed: bool| node.accept_entries(bytes as u64, committed)
                },
                is_member: {
                    let node = node.clone();
                    move || node.check_hello(&hello).is_none()
                },
            };
            serve_raft(node.raft.clone(), link, node.leader_contact.clone(), gates).await
        }
        Purpose::Snapshot => {
            serve_snapshot(node.raft.clone(), node.store.clone(), link, node.leader_contact.clone()).await
        }
        Purpose::Forward => serve_forward(&node, link).await,
        Purpose::LeaderRequest => {
            let Ok(question) =
                runtime::timeout(HANDSHAKE_TIMEOUT, link.read_response::<LeaderRequest>(peer::LEADER_REQUEST)).await
            else {
                return Ok(());
            };
            let response: peer::LeaderReply = operator::answer_as_leader(&node, &question?).await;
            link.writer.put(peer::LEADER_REPLY, &response).await
        }
        Purpose::Bootstrap => Ok(()),
    }
}

/// Rate-limits logging of rejected peers.
fn should_log_rejection(server: &Server) -> bool {
    let (mut logged_at, now) = (server.rejection_logged_at.lock(), runtime::now());
    let is_due = logged_at.is_none_or(|at| now.saturating_duration_since(at) >= REJECTION_LOG_INTERVAL);
    if is_due {
        *logged_at = Some(now);
    }
    is_due
}

/// Passes a peer's forwarded batches to the proposer while this server leads.
async fn serve_forward(node: &Arc<super::node::Node>, mut link: Link) -> io::Result<()> {
    // An entry larger than a peer frame could never be replicated, and would block the log.
    link.reader.set_max(limits::ENTRY_BYTES_MAX);
    let mut lost = node.proposer.lost();
    loop {
        let rejection = tokio::select! {
            biased;
            _ = lost.changed() => Some("leadership was lost with entries in flight"),
            () = runtime::sleep(PEER_IDLE_TIMEOUT) => return Ok(()),
            frame = link.reader.next() => {
                let Some(frame) = frame? else { return Ok(()) };
                if frame.kind != peer::FORWARD {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected frame kind {}", frame.kind)));
                }
                let mut bytes: Bytes = frame.payload;
                let batch = batch::take_batch(&mut bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
                if !node.can_append(batch.frames.len() as u64) {
                    Some("the leader's disk is full or stalled")
                } else if node.raft.is_leader() {
                    node.proposer.propose(batch).await;
                    None
                } else {
                    Some("this server is not the leader")
                }
            }
        };
        if let Some(reason) = rejection {
            let mut buffer = BytesMut::new();
            frame::put(&mut buffer, peer::FORWARD_REJECTED, &reason, &[]);
            return link.writer.send(&mut buffer).await;
        }
    }
}

/// Returns whether a connection that starts with these bytes may be HTTP: a method, or the empty lines allowed before
/// one.
fn is_http(first: &[u8]) -> bool {
    first.iter().all(|byte| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\r' | b'\n'))
}

/// Serves one HTTP connection until it closes.
pub type HttpHandler = fn(HttpConnection) -> runtime::BoxFuture<'static, io::Result<()>>;

/// An accepted connection whose first bytes look like HTTP.
pub struct HttpConnection {
    /// Executes the connection's requests.
    pub broker: Broker,
    /// The bytes already read from the connection to detect its protocol.
    pub prefix: Bytes,
    /// The socket.
    pub connection: Connection,
    /// Whether the server was at its connection limit when it accepted this one.
    pub over_limit: bool,
    /// Becomes `true` when the server starts to shut down.
    pub stopping: runtime::WatchReceiver<bool>,
}
