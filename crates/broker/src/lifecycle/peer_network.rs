//! The network on which a server reaches the others.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::tls::ServerTls;
use restante_runtime::{BoxFuture, Connection, Listener, Network};

use crate::config::security::PeerPort;
use crate::config::settings::Settings;
use crate::raft::link::{HANDSHAKE_TIMEOUT, handshake_timed_out};

/// Connects to the peer port of the server with a given address, with mutual TLS if that is configured.
///
/// The kernel answers a TCP handshake however busy the peer is, so that has a short timeout. TLS has a long one.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    network: Arc<dyn Network>,
    port: Option<PeerPort>,
    tls: Option<ServerTls>,
    connect_timeout: Duration,
}

impl PeerNetwork {
    pub fn new(network: Arc<dyn Network>, settings: &Settings) -> Self {
        let connect_timeout = settings.connect_timeout();
        Self { network, port: settings.peer_port.clone(), tls: settings.peer_tls().cloned(), connect_timeout }
    }

    async fn connect_tcp(&self, address: &str) -> io::Result<Connection> {
        let timeout = self.connect_timeout;
        runtime::timeout(timeout, self.network.connect(address)).await.map_err(|_| {
            let text = format!(
                "timed out connecting to {address} after {timeout:?}; if it is running and reachable, \
                 raise --election-timeout to five round trips"
            );
            io::Error::new(io::ErrorKind::TimedOut, text)
        })?
    }
}

impl Network for PeerNetwork {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let shifted = self.port.as_ref().map(|port| PeerPort::address(address, port.offset));
            let shifted = shifted.transpose().map_err(io::Error::other)?;
            let connection = self.connect_tcp(shifted.as_deref().unwrap_or(address)).await?;
            let Some(tls) = &self.tls else { return Ok(connection) };
            let secured = runtime::timeout(HANDSHAKE_TIMEOUT, Box::pin(tls.connect_peer(address, connection))).await;
            secured.map_err(|_| handshake_timed_out(address))?
        })
    }
}
