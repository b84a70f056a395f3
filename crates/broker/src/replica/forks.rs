//! Decides which side of a [fork](crate::raft::HistoryGuard) stops.
//!
//! The two sides take no part in each other's elections, so only the one with a majority can serve, whichever has the later
//! term. The other stops. While neither serves, both wait for the missing voters to decide.
//!
//! A side that serves has a majority only of the voters in its own log, which may date from a smaller cluster. So a server
//! stops only if it is also outnumbered.

use restante_proto::monitoring::health::{Impairment, Reach};
use restante_proto::{Name, ReplicaId};

use crate::raft::Fork;
use crate::replica::Replica;

impl Replica {
    /// Returns the fork for which this server must stop: most servers have another history, and one of them serves.
    ///
    /// It counts its own voters, and the servers with another history that its log does not know.
    pub fn lost_fork(&self) -> Option<Fork> {
        let verdict = self.verdict();
        let mut others = self.history.conflicts();
        others.retain(|id| verdict.peers.get(id).is_some_and(|peer| peer.reach > Reach::None));
        let other = others.iter().filter(|id| verdict.peers[id].serves).find_map(|id| self.peer_name(*id))?;
        let unknown = others.iter().filter(|id| self.member(**id).is_none()).count();
        let against = unknown + others.iter().filter(|id| self.is_voter(**id)).count();
        if 2 * against <= unknown + self.membership().membership().voter_ids().count() {
            return None;
        }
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
