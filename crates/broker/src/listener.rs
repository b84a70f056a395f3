//! The port: accepts connections, tells the protocols apart by their first bytes, and checks other servers' hellos.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::desk::Desk;
use super::{Server, bootstrap, operator, session};
use crate::metrics::limits::Limit;
use crate::raft::link::{FrameReader, FrameWriter, Link};
use crate::raft::{Gates, serve_raft, serve_snapshot};
use restante_proto::client::{REPLY_KIND, Reply};
use restante_proto::limits;
use restante_proto::peer::{self, Bootstrap, BootstrapReply, Hello, HelloReply, PeerRefusal, Purpose, Question};
use restante_proto::{self as proto, Refusal, batch, frame};
use restante_runtime as runtime;
use restante_runtime::{Connection, Event, Listener};

/// How long a connection may take to say what it is.
const HELLO: Duration = Duration::from_secs(5);
/// So many connections may be open beyond their limit: those of other servers, and others until they are told that
/// there are too many. All that come then are closed at once.
const BEYOND: usize = 2 * limits::SERVERS_MAX;
/// A connection from another server that brought nothing for so long is dropped: it may hang half-open. It is opened
/// again when it is needed.
const IDLE: Duration = Duration::from_secs(60);
/// Bytes of what another server says before anybody knows it: the longest is a list of servers.
const UNKNOWN_BYTES_MAX: usize = 64 << 10;
/// How often it is logged that another server is refused. One of another cluster that looks here for one of its own
/// tries again many times a second, for ever.
const TELL: Duration = Duration::from_secs(10);
/// How long to wait after the system refused a connection (no file descriptors left, say).
const PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections for ever.
pub(super) async fn accept(server: Arc<Server>, mut port: Box<dyn Listener>) {
    loop {
        match port.accept().await {
            Ok(_) if is_overrun(&server) => server.metrics.hit(Limit::Connections),
            Ok(connection) => {
                let count = server.connections.fetch_add(1, Ordering::Relaxed);
                runtime::observe(|| Event { kind: "connections", who: None, detail: format!("counted={}", count + 1) });
                let server = server.clone();
                runtime::spawn(async move {
                    let peer = connection.peer.clone();
                    let mut closed = server.closed.clone();
                    let over = count >= server.settings.connections;
                    tokio::select! {
                        biased;
                        // A change, or the end of the server: either ends the connection.
                        _ = openraft_rt::watch::WatchReceiver::changed(&mut closed) => {}
                        ended = serve(&server, connection, over) => if let Err(error) = ended {
                            tracing::debug!(%peer, %error, "connection ended");
                        }
                    }
                    server.connections.fetch_sub(1, Ordering::Relaxed);
                    runtime::observe(|| Event { kind: "visits", who: None, detail: visits(&server) });
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                runtime::sleep(PAUSE).await;
            }
        }
    }
}

/// Whether there is no room even for one that is only to be refused: the process may open so many files and no more,
/// and needs some for its log.
fn is_overrun(server: &Server) -> bool {
    let most = server.settings.connections.saturating_add(BEYOND);
    server.connections.load(Ordering::Relaxed) >= most
}

/// What is counted of connections that speak HTTP, and of what is held for them.
fn visits(server: &Arc<Server>) -> String {
    let counts = Desk(server.clone()).counts();
    let (http, feeds, bodies) = (counts.http_connections, counts.feeds, counts.http_body_bytes);
    format!("connections={} http={http} feeds={feeds} bodies={bodies}", counts.connections)
}

async fn serve(server: &Arc<Server>, connection: Connection, over: bool) -> io::Result<()> {
    let mut reader = FrameReader::new(connection.reader, limits::CLIENT_FRAME_BYTES_MAX);
    let mut writer = FrameWriter(connection.writer);
    let patience = if over { HELLO / 10 } else { HELLO };
    let Ok(magic) = runtime::timeout(patience, reader.magic::<4>()).await else { return Ok(()) };
    let magic = magic?;
    if over && magic != proto::PEER_MAGIC {
        server.metrics.hit(Limit::Connections);
    }
    match magic {
        proto::CLIENT_MAGIC if over => {
            let refusal = Refusal::TooManyConnections { limit: server.settings.connections as u64 };
            writer.put(REPLY_KIND, &Reply::Refused { nonce: None, refusal }).await
        }
        proto::CLIENT_MAGIC => match server.node() {
            Some(node) => session::serve(node, reader, writer).await,
            None => session::serve_without_cluster(server, reader, writer).await,
        },
        // Other servers are few and are let in beyond the limit: it must not cost the cluster its quorum.
        proto::PEER_MAGIC => {
            reader.set_max(UNKNOWN_BYTES_MAX);
            serve_peer(server, Link { reader, writer, opened_in: Duration::ZERO }).await
        }
        // A client without a session. What it sent is HTTP from its first byte on.
        first if is_http(&first) => {
            let (reader, rest) = reader.into_parts();
            let front = [&first[..], &rest].concat();
            let connection = Connection { reader, writer: writer.0, peer: connection.peer };
            let _visitor = Visitor::new(server.clone());
            (server.serve_http)(HttpConnection {
                broker: Desk(server.clone()),
                prefix: front.into(),
                connection,
                over_limit: over,
                stopping: server.leaving.clone(),
            })
            .await
        }
        other => {
            let text =
                format!("neither a client, a server of Restante, nor HTTP: the connection began with {other:02x?}");
            tracing::debug!(peer = connection.peer, "{text}");
            Ok(())
        }
    }
}

/// A connection that speaks HTTP.
struct Visitor(Arc<Server>);

impl Visitor {
    fn new(server: Arc<Server>) -> Self {
        server.visitors.fetch_add(1, Ordering::Relaxed);
        Self(server)
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.0.visitors.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Of a server that stops, connections that speak HTTP end when they have their last answer.
pub(super) async fn until_no_visitors(server: &Server) {
    while server.visitors.load(Ordering::Relaxed) > 0 {
        runtime::sleep(Duration::from_millis(10)).await;
    }
}

async fn serve_peer(server: &Arc<Server>, mut link: Link) -> io::Result<()> {
    let Ok(hello) = runtime::timeout(HELLO, link.answer::<Hello>(peer::HELLO)).await else { return Ok(()) };
    let hello = hello?;
    if hello.version != proto::PEER_VERSION {
        let refusal = PeerRefusal::Version { speaks: proto::PEER_VERSION };
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Refused(refusal)).await;
    }
    if hello.purpose == Purpose::Bootstrap {
        link.writer.put(peer::HELLO_REPLY, &HelloReply::Welcome).await?;
        let Ok(question) = runtime::timeout(HELLO, link.answer::<Bootstrap>(peer::BOOTSTRAP)).await else {
            return Ok(());
        };
        let question = question?;
        let answer: BootstrapReply = bootstrap::answer(server, &hello.name, question).await;
        return link.writer.put(peer::BOOTSTRAP_REPLY, &answer).await;
    }
    let Some(node) = server.node() else {
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Refused(PeerRefusal::NotReady)).await;
    };
    if let Some(refusal) = node.refusal_of(&hello) {
        if is_news(server) {
            tracing::warn!(from = %hello.name, incarnation = hello.from, %refusal, "refused another server");
        }
        return link.writer.put(peer::HELLO_REPLY, &HelloReply::Refused(refusal)).await;
    }
    link.reader.set_max(limits::PEER_FRAME_BYTES_MAX);
    link.writer.put(peer::HELLO_REPLY, &HelloReply::Welcome).await?;
    match hello.purpose {
        Purpose::Raft => {
            let gates = Gates {
                has_room: {
                    let node = node.clone();
                    move |bytes: usize, committed: bool| node.takes_entries(bytes as u64, committed)
                },
                is_member: {
                    let node = node.clone();
                    move || node.refusal_of(&hello).is_none()
                },
            };
            serve_raft(node.raft.clone(), link, node.heard.clone(), gates).await
        }
        Purpose::Snapshot => serve_snapshot(node.raft.clone(), node.office.clone(), link, node.heard.clone()).await,
        Purpose::Forward => serve_forward(&node, link).await,
        Purpose::Question => {
            let Ok(question) = runtime::timeout(HELLO, link.answer::<Question>(peer::QUESTION)).await else {
                return Ok(());
            };
            let answer: peer::QuestionAnswer = operator::answer_as_leader(&node, &question?).await;
            link.writer.put(peer::ANSWER, &answer).await
        }
        Purpose::Bootstrap => Ok(()),
    }
}

/// Whether it is time to log that another server is refused.
fn is_news(server: &Server) -> bool {
    let (mut told, now) = (server.refused.lock(), runtime::now());
    let is_news = told.is_none_or(|at| now.saturating_duration_since(at) >= TELL);
    if is_news {
        *told = Some(now);
    }
    is_news
}

/// Takes another home server's batches to the proposer, as long as this server leads.
async fn serve_forward(node: &Arc<super::node::Node>, mut link: Link) -> io::Result<()> {
    // An entry that is larger than the frames between servers could be committed by nobody, and nothing behind it.
    link.reader.set_max(limits::ENTRY_BYTES_MAX);
    let mut lost = node.proposer.lost();
    loop {
        let refuse = tokio::select! {
            biased;
            _ = openraft_rt::watch::WatchReceiver::changed(&mut lost) => Some("entries were lost with the leadership"),
            () = runtime::sleep(IDLE) => return Ok(()),
            frame = link.reader.next() => {
                let Some(frame) = frame? else { return Ok(()) };
                if frame.kind != peer::FORWARD {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of kind {}", frame.kind)));
                }
                let mut bytes: Bytes = frame.payload;
                let batch = batch::take_batch(&mut bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
                if !node.takes(batch.frames.len() as u64) {
                    Some("its disk takes nothing now")
                } else if node.raft.is_leader() {
                    node.proposer.propose(batch).await;
                    None
                } else {
                    Some("it does not lead")
                }
            }
        };
        if let Some(why) = refuse {
            let mut buffer = BytesMut::new();
            frame::put(&mut buffer, peer::FORWARD_REFUSED, &why, &[]);
            return link.writer.send(&mut buffer).await;
        }
    }
}

/// Whether a connection that begins like this may be HTTP: a method, or the empty lines that some put before one.
fn is_http(first: &[u8]) -> bool {
    first.iter().all(|byte| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\r' | b'\n'))
}

/// Serves one HTTP connection until it closes.
pub type HttpHandler = fn(HttpConnection) -> runtime::BoxFuture<'static, io::Result<()>>;

/// An accepted connection whose first bytes look like HTTP.
pub struct HttpConnection {
    /// Executes the connection's requests.
    pub broker: Desk,
    /// The bytes already read from the connection to detect its protocol.
    pub prefix: Bytes,
    /// The socket.
    pub connection: Connection,
    /// Whether the server was at its connection limit when it accepted this one.
    pub over_limit: bool,
    /// Becomes `true` when the server starts to shut down.
    pub stopping: runtime::WatchReceiver<bool>,
}
