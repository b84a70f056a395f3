//! Resource accounting for leak checks: every count must return to zero once all clients have left.

use restante_proto::Id;
use restante_proto::client::ClientInfo;
use restante_proto::permission::Grants;
use restante_runtime::event::Resources;
use restante_state::StateMachine;

use crate::registry::consumers::Attachment;
use crate::registry::{RegistryState, SessionRegistry};

impl SessionRegistry {
    /// Counts what the registry holds, for the simulator's leak checks.
    pub fn resources(&self, state: &StateMachine) -> Resources {
        let registry = self.lock();
        let is_idle = registry.sessions.is_empty() && self.requests() == 0;
        let counts = [
            ("routes", registry.producers.len()),
            ("waiters", registry.routes.len()),
            ("consumers", registry.consumers.len() + registry.streams.len()),
            ("watched", registry.watchers.watched()),
            ("stale_consumers", if is_idle { registry.stale_consumers(state) } else { 0 }),
        ];
        Resources {
            clients: registry.sessions.len() + self.requests(),
            backups: 0,
            removed_servers_with_clients: state.assigned_servers().filter(|name| state.server(name).is_none()).count(),
            lost_leader_contact: registry.unavailable == Some(restante_proto::ErrorCode::NoLeader),
            messages: state.totals().messages,
            content_bytes: state.totals().content_bytes,
            others: counts.map(|(name, count)| (name, count as u64)).to_vec(),
        }
    }

    /// Reports as lost those of `attached` that have no connection here, and returns whether there were any. `last` works
    /// as in [`Self::propose_unless_pending`].
    pub fn detach_stale_consumers(&self, last: &mut u64, attached: &[(Id, Attachment)]) -> bool {
        let mut registry = self.lock();
        if !registry.batcher.is_applied(*last) {
            return false;
        }
        let mut found = false;
        for &(key, attachment) in attached {
            let is_connected = match attachment {
                Attachment::Inbox(_) => registry.is_connected(key),
                Attachment::Queue(_) => registry.session_of(key, attachment).is_some(),
            };
            if !is_connected {
                *last = registry.report_lost(key, attachment, false);
                found = true;
            }
        }
        drop(registry);
        if found {
            self.forward.notify_one();
        }
        found
    }
}

impl RegistryState {
    /// Counts clients that are online in the state, at this server or an unknown one, but have no connection here.
    /// Queue consumers at this server count as well.
    fn stale_consumers(&self, state: &StateMachine) -> usize {
        let clients_in = |namespace| state.list_clients(&Grants::unrestricted(namespace), None, usize::MAX).0;
        let mut clients: Vec<_> = state.namespaces().flat_map(clients_in).collect();
        clients.extend(state.list_reply_inboxes(None, usize::MAX).0.into_iter().map(|(_, inbox)| inbox));
        let is_stale = |client: &&ClientInfo| {
            let is_elsewhere = client.server != self.server_name && state.server(&client.server).is_some();
            client.online && !is_elsewhere && !self.is_connected(client.registration)
        };
        let queue_consumers = state.queue_consumers_at(&self.server_name, None);
        clients.iter().filter(is_stale).count()
            + queue_consumers.filter(|(id, _)| !self.consumers.contains_key(id)).count()
    }
}
