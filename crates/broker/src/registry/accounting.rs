//! Resource accounting for leak checks: every count must return to zero once all clients have left.

use restante_runtime::event::Resources;
use restante_state::{StateMachine, Sweep};

use crate::registry::{RegistryState, SessionRegistry};

impl SessionRegistry {
    /// Counts what the registry holds, for the simulator's leak checks.
    pub fn resources(&self, state: &StateMachine) -> Resources {
        let registry = self.lock();
        let is_idle = registry.sessions.is_empty() && self.requests() == 0;
        let counts = [
            ("routes", registry.producers.len() + registry.connections.len()),
            ("waiters", registry.routes.len()),
            ("consumers", registry.consumers.len() + registry.streams.len()),
            ("watched", registry.watchers.watched()),
            ("stale_consumers", if is_idle { registry.stale_consumers(state) } else { 0 }),
            ("stale_connections", if is_idle { state.connections_at(&registry.server_name, None, 1).len() } else { 0 }),
        ];
        Resources {
            clients: registry.sessions.len() + self.requests(),
            backups: 0,
            removed_servers_with_clients: state.assigned_servers().filter(|name| state.server(name).is_none()).count(),
            lost_leader_contact: registry.unavailable == Some(restante_proto::ErrorCode::NoLeader),
            messages: state.totals().messages,
            content_bytes: state.totals().content_bytes,
            stored_bytes: state.stored_bytes(),
            others: counts.map(|(name, count)| (name, count as u64)).to_vec(),
        }
    }
}

impl RegistryState {
    /// Counts the consumers that the state places on this server or an unknown one, but that have no connection here.
    fn stale_consumers(&self, state: &StateMachine) -> usize {
        let servers = state.assigned_servers().filter(|name| state.server(name).is_none()).chain([&self.server_name]);
        let links = servers.flat_map(|server| state.consumers_at(server, &mut Sweep::default(), usize::MAX));
        links.filter(|link| !self.is_connected(*link)).count()
    }
}
