//! What a server needs to know about connections.

use restante_proto::NamespaceId;
use restante_proto::routing::ConnectionId;

use super::state::StateMachine;

impl StateMachine {
    /// Whether a connection is open.
    pub fn has_connection(&self, id: ConnectionId) -> bool {
        self.catalog.connection(id).is_some()
    }

    /// Up to `limit` of the open connections on `server` that follow `after`, oldest first.
    pub fn connections_at(
        &self,
        server: &str,
        after: Option<ConnectionId>,
        limit: usize,
    ) -> Vec<(NamespaceId, ConnectionId)> {
        let base = self.catalog.id_base;
        let later = self.catalog.connections.at_server(server, after.map(|id| base.strip(id)));
        later.take(limit).map(|(id, it)| (it.namespace, base.apply(id))).collect()
    }
}
