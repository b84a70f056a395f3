//! Connects the client of a bridge to its own server, through memory.
//!
//! A bridge thus passes the same gate as any other client, but needs neither a port nor a credential.

use std::sync::Arc;
use std::{fmt, io};

use restante_broker::Caller;
use restante_broker::raft::link::{FrameReader, FrameWriter};
use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Connection, Listener, Network};

use crate::native::handshake::serve_local_client;

/// The capacity of each direction of a connection, in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// A network in which every address leads to the server of `caller`, and every connection acts as that caller.
pub(crate) fn local_network(caller: Caller) -> Arc<dyn Network> {
    Arc::new(LocalNetwork(caller))
}

struct LocalNetwork(Caller);

impl fmt::Debug for LocalNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LocalNetwork")
    }
}

impl Network for LocalNetwork {
    fn listen<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        let (client_reader, server_writer) = tokio::io::duplex(BUFFER_BYTES);
        let (server_reader, client_writer) = tokio::io::duplex(BUFFER_BYTES);
        let caller = self.0.clone();
        drop(runtime::spawn(async move {
            let mut reader = FrameReader::new(Box::new(server_reader), limits::CLIENT_FRAME_BYTES_MAX);
            reader.magic::<4>().await?;
            serve_local_client(&caller, reader, FrameWriter::new(Box::new(server_writer))).await
        }));
        let reader = Box::new(client_reader);
        let writer = Box::new(client_writer);
        Box::pin(async { Ok(Connection { reader, writer, peer: address.to_owned(), tls: None }) })
    }
}
