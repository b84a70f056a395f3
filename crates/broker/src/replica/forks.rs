//! Decides which side of a [fork](crate::raft::HistoryGuard) stops.
//!
//! The two sides take no part in each other's elections, so only the one with a majority can serve, whichever has the later
//! term. The other stops. While neither serves, both wait for the missing voters to decide.

use restante_proto::monitoring::health::{Impairment, Reach};
use restante_proto::{Name, ReplicaId};

use crate::raft::Fork;
use crate::replica::Replica;

impl Replica {
    /// Returns the fork for which this server must stop: a server with another history serves, and this one has no leader of its own.
    pub fn lost_fork(&self) -> Option<Fork> {
        let verdict = self.verdict();
        let has_won = |id: &ReplicaId| {
            verdict.peers.get(id).is_some_and(|peer| peer.serves)
                && (verdict.has(Impairment::NoLeader) || verdict.leader == Some(*id))
        };
        let other = self.history.conflicts().into_iter().filter(has_won).find_map(|id| self.peer_name(id))?;
        Some(Fork { other: other.to_string(), index: self.store.applied_id().map_or(0, |id| id.index) })
    }

    /// The running servers with another history, except those that are about to stop for it.
    pub fn undecided_forks(&self) -> Vec<Name> {
        let verdict = self.verdict();
        let is_undecided = |id: &ReplicaId| {
            let peer = verdict.peers.get(id).filter(|peer| peer.reach > Reach::None);
            peer.is_some_and(|peer| peer.serves || verdict.has(Impairment::NoLeader))
        };
        self.history.conflicts().into_iter().filter(is_undecided).filter_map(|id| self.peer_name(id)).collect()
    }

    fn peer_name(&self, id: ReplicaId) -> Option<Name> {
        Some(self.signals.peers.lock().get(&id)?.server.as_ref()?.name.clone())
    }
}
