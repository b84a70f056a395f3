//! This server's identity in peer handshakes.

use restante_proto::wire::peer::{Hello, Purpose};
use restante_proto::{self as proto, ClusterId, Name, ReplicaId};

/// The identity that this server presents to its peers.
#[derive(Debug, Clone)]
pub struct LocalServer {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The server's name.
    pub name: Name,
    /// The server's replica id.
    pub replica_id: ReplicaId,
}

impl LocalServer {
    /// Builds the handshake for a connection to replica `to`.
    pub fn hello(&self, to: ReplicaId, purpose: Purpose) -> Hello {
        Hello {
            versions: proto::PEER_VERSIONS,
            shard: proto::Scope::DEFAULT.shard,
            purpose,
            cluster: Some(self.cluster),
            name: self.name.clone(),
            from: Some(self.replica_id),
            to: Some(to),
        }
    }
}
