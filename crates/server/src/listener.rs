//! Accepts connections and detects their protocol from the first bytes.

use std::io;
use std::time::Duration;

use restante_broker::metrics::limits::Limit;
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_broker::{Broker, ConnectionPermit};
use restante_proto as proto;
use restante_proto::client::{REPLY_KIND, Reply};
use restante_proto::{ErrorCode, limits};
use restante_runtime as runtime;
use restante_runtime::{Connection, Event, Listener, WatchReceiver};

use crate::eviction::evictable;
use crate::native::handshake::serve_client;

/// How long a connection may take to send its first four bytes.
const DETECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Accepts connections until the task is aborted. They are all closed when `closed` changes.
pub(crate) async fn accept(broker: Broker, mut port: Box<dyn Listener>, closed: WatchReceiver<bool>) {
    loop {
        let connection = match port.accept().await {
            Ok(connection) => connection,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                runtime::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let Some(mut permit) = broker.admit_connection(&connection.peer) else { continue };
        let (broker, mut closed) = (permit.broker().clone(), closed.clone());
        let connection = evictable(connection, broker.holder());
        runtime::spawn(async move {
            let peer = connection.peer.clone();
            tokio::select! {
                biased;
                _ = closed.changed() => {}
                ended = serve(&broker, connection, &mut permit) => if let Err(error) = ended {
                    tracing::debug!(%peer, %error, "connection closed with an error");
                }
            }
            drop(permit);
            runtime::observe(|| {
                let usage = broker.usage();
                Event::ConnectionClosed {
                    connections: usage.connections,
                    http: usage.http_connections,
                    push: usage.push_connections,
                    body_bytes: usage.http_body_bytes,
                }
            });
        });
    }
}

async fn serve(broker: &Broker, connection: Connection, permit: &mut ConnectionPermit) -> io::Result<()> {
    let over_limit = permit.is_over_limit();
    let mut reader = FrameReader::new(connection.reader, limits::CLIENT_FRAME_BYTES_MAX);
    let mut writer = FrameWriter(connection.writer);
    let timeout = if over_limit { DETECT_TIMEOUT / 10 } else { DETECT_TIMEOUT };
    let Ok(magic) = runtime::timeout(timeout, reader.magic::<4>()).await else { return Ok(()) };
    let magic = magic?;
    if over_limit && magic != proto::PEER_MAGIC {
        broker.metrics().hit(Limit::Connections);
    }
    match magic {
        proto::CLIENT_MAGIC if over_limit => {
            let error_code = ErrorCode::TooManyConnections { limit: broker.max_connections() as u64 };
            writer.put(REPLY_KIND, &Reply::Rejected { request_id: None, error_code }).await
        }
        proto::CLIENT_MAGIC => serve_client(broker, reader, writer, connection.peer, connection.tls).await,
        // Peers are admitted beyond the connection limit, so that client load cannot break the quorum.
        proto::PEER_MAGIC => {
            permit.mark_peer();
            broker.serve_peer(reader, writer).await
        }
        first if is_http(&first) => {
            // The bytes already read are the start of the HTTP request.
            let (reader, rest) = reader.into_parts();
            let prefix = [&first[..], &rest].concat();
            let connection = Connection { reader, writer: writer.0, peer: connection.peer, tls: connection.tls };
            permit.mark_http();
            // Boxed, so that native connections do not pay for the size of this future.
            Box::pin(restante_http::serve(broker.clone(), prefix.into(), connection, over_limit, broker.stopping()))
                .await
        }
        other => {
            tracing::debug!(peer = connection.peer, "unknown protocol: the connection started with {other:02x?}");
            Ok(())
        }
    }
}

/// Returns whether a connection that starts with these bytes may be HTTP: a method, or the empty lines allowed before
/// one.
fn is_http(first: &[u8]) -> bool {
    first.iter().all(|byte| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\r' | b'\n'))
}
