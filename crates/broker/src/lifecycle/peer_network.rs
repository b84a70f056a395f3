//! The network on which a server reaches the others.

use std::io;
use std::sync::Arc;

use restante_runtime::tls::ServerTls;
use restante_runtime::{BoxFuture, Connection, Listener, Network};

use crate::config::security::PeerPort;
use crate::config::settings::Settings;

/// Connects to the peer port of the server with a given address, with mutual TLS if that is configured.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    network: Arc<dyn Network>,
    port: Option<PeerPort>,
    tls: Option<ServerTls>,
}

impl PeerNetwork {
    pub fn new(network: Arc<dyn Network>, settings: &Settings) -> Self {
        Self { network, port: settings.peer_port.clone(), tls: settings.peer_tls().cloned() }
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
            let connection = self.network.connect(shifted.as_deref().unwrap_or(address)).await?;
            match &self.tls {
                Some(tls) => Box::pin(tls.connect_peer(address, connection)).await,
                None => Ok(connection),
            }
        })
    }
}
