//! The cluster's servers as this replica sees them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::health::{Impairment, Impairments, Reach};
use restante_proto::wire::client::ServerInfo;
use restante_proto::{ErrorCode, FeatureLevel, Name, ReplicaId, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Event;
use restante_state::ServerEntry;

use crate::raft::{Member, StoredMembership, TypeConfig};
use crate::replica::Replica;

impl Replica {
    /// The cluster's servers as this one knows them, sorted by name. A server has two replicas while a new disk catches up,
    /// and is described by the newer.
    pub fn servers(&self) -> Vec<ServerInfo> {
        self.servers_by(|row| row.replica_id)
    }

    /// Like [`Self::servers`], but describes a server by its older replica if only that is running. It still votes.
    pub fn running_servers(&self) -> Vec<ServerInfo> {
        self.servers_by(|row| (row.reachable, row.replica_id))
    }

    /// Describes each server by its replica with the highest `rank`.
    fn servers_by<R: Ord>(&self, rank: impl Fn(&ServerInfo) -> R) -> Vec<ServerInfo> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership().clone();
        let voters = voters_of(&metrics);
        let listed: Vec<(Name, ServerEntry)> = {
            let state = self.store.state_machine.lock();
            state.servers().map(|(name, server)| (name.clone(), server.clone())).collect()
        };
        let entry_of = |name: &Name| listed.iter().find(|(known, _)| known == name).map(|(_, server)| server);
        // Prefer the listed address: the server may have moved since it became a member.
        let address_of = |id, member: &Member| {
            let is = |server: &&(Name, ServerEntry)| server.0 == member.name && server.1.replica_id == Some(id);
            listed.iter().find(is).map_or(&member.address, |(_, server)| &server.address).clone()
        };
        let skews = self.clock_skews();
        let verdict = self.verdict();
        let mut rows: Vec<ServerInfo> = Vec::new();
        for (&id, member) in membership.nodes() {
            let me = id == self.me.replica_id;
            let reachable = me || verdict.reaches(id);
            let peer = verdict.peers.get(&id).cloned().unwrap_or_default();
            let matched = metrics.replication.as_ref().and_then(|r| r.get(&id)).cloned().flatten();
            let lag = metrics
                .replication
                .as_ref()
                // A new leader does not know how much of the log a server has until that server responds.
                .filter(|_| !me && (reachable || matched.is_some()))
                .map(|_| metrics.last_log_index.unwrap_or(0).saturating_sub(matched.map_or(0, |id| id.index)));
            let mut impairments = if me { verdict.impairments().clone() } else { peer.impairments };
            impairments.remove(&Impairment::Learner);
            let row = ServerInfo {
                server: ServerAddress { name: member.name.clone(), address: address_of(id, member) },
                replica_id: Some(id),
                voter: voters.contains(&id),
                reachable,
                lag: if me && metrics.state == ServerState::Leader { Some(0) } else { lag },
                problem: match peer.reach {
                    Reach::None => self.signals.peers.lock().get(&id).and_then(|peer| peer.problem.clone()),
                    Reach::Small => Some("large packets or new connections are lost".to_owned()),
                    Reach::Full => None,
                },
                impairments,
                drained: entry_of(&member.name).is_some_and(|server| server.drained),
                zone: entry_of(&member.name).and_then(|server| server.zone.clone()),
                clock_skew_ms: skews.get(&id).copied().filter(|_| reachable),
            };
            match rows.iter_mut().find(|r| r.server.name == row.server.name) {
                Some(known) if rank(known) < rank(&row) => *known = row,
                Some(_) => {}
                None => rows.push(row),
            }
        }
        // Servers that were added but never started.
        for (name, server) in &listed {
            if rows.iter().all(|row| row.server.name != *name) {
                let address = ServerAddress { name: name.clone(), address: server.address.clone() };
                rows.push(unstarted_server(address, server.drained));
            }
        }
        if rows.is_empty() {
            rows = self.settings.servers().into_iter().map(|server| unstarted_server(server, false)).collect();
        }
        rows.sort_by(|a, b| a.server.cmp(&b.server));
        rows
    }

    /// Checks that the cluster has reached the feature level `required`. The level never decreases, so the result still
    /// holds when a command is applied.
    pub fn check_feature_level(&self, required: FeatureLevel) -> Result<(), ErrorCode> {
        if required == FeatureLevel::INITIAL || required.0 <= self.reached_level.load(Ordering::Relaxed) {
            return Ok(());
        }
        let current = self.store.state_machine.lock().feature_level();
        self.reached_level.fetch_max(current.0, Ordering::Relaxed);
        if required <= current { Ok(()) } else { Err(ErrorCode::FeatureLevel { required, current }) }
    }

    /// Whether this replica has applied an entry of a leader, which proves that a majority shares its cluster id.
    pub fn is_confirmed(&self) -> bool {
        self.store.applied_id().is_some_and(|id| *id.leader_id > 0)
    }

    /// The newest membership in this replica's log.
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// A member's name and address.
    pub fn member(&self, replica_id: ReplicaId) -> Option<Member> {
        self.raft.server_metrics().borrow_watched().membership_config.membership().get_node(&replica_id).cloned()
    }

    /// Whether the replica `id` votes in the newest membership, or in either half of a joint one.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.membership().membership().voter_ids().any(|voter| voter == id)
    }

    /// Whether this replica is a voter in the committed membership that it knows.
    pub fn has_vote(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.committed_membership_config.membership().voter_ids().any(|id| id == self.me.replica_id)
    }

    /// Returns, as the leader, the voters other than `server` that are caught up.
    pub fn caught_up_voters_except(&self, server: &Name) -> Vec<ServerInfo> {
        let mut rows = self.servers();
        rows.retain(|row| row.server.name != *server && row.voter && row.reachable);
        rows.retain(|row| !row.impairments.contains(&Impairment::Behind));
        rows
    }

    /// Reports changes of this replica's voter status.
    pub fn report_member_status(&self, before: &mut Option<bool>) {
        let votes = self.has_vote();
        if *before != Some(votes) {
            *before = Some(votes);
            let replica_id = self.me.replica_id;
            runtime::observe(|| Event::MemberStatus { replica_id, is_voter: votes });
        }
    }
}

/// A listed server about which nothing else is known.
pub(crate) fn unstarted_server(server: ServerAddress, drained: bool) -> ServerInfo {
    ServerInfo {
        server,
        replica_id: None,
        voter: false,
        zone: None,
        reachable: false,
        lag: None,
        problem: None,
        clock_skew_ms: None,
        impairments: Impairments::new(),
        drained,
    }
}

/// The replicas that vote however a pending membership change ends. A replacement counts only once the change is
/// complete.
fn voters_of(metrics: &openraft::RaftMetrics<TypeConfig>) -> BTreeSet<ReplicaId> {
    let effective = metrics.membership_config.membership();
    let committed = metrics.committed_membership_config.membership();
    intersection(committed.get_joint_config().iter().chain(effective.get_joint_config()))
}

/// Intersects the non-empty configurations. A server that just started has an empty committed membership.
fn intersection<'a>(configs: impl Iterator<Item = &'a BTreeSet<ReplicaId>>) -> BTreeSet<ReplicaId> {
    let mut configs = configs.filter(|config| !config.is_empty());
    let first = configs.next().cloned().unwrap_or_default();
    configs.fold(first, |both, config| &both & config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_replica_votes_only_after_the_change_completes() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<ReplicaId>>();
        let before = set(&[1, 2, 3]);
        let after = set(&[1, 3, 9]);
        let none = set(&[]);
        let votes = |configs: &[&BTreeSet<ReplicaId>]| intersection(configs.iter().copied());
        assert_eq!(votes(&[&before, &before, &after]), set(&[1, 3]), "an uncommitted joint configuration");
        assert_eq!(votes(&[&none, &before, &after]), set(&[1, 3]), "no committed configuration is known");
        assert_eq!(votes(&[&before, &after]), set(&[1, 3]));
        assert_eq!(votes(&[&after, &after]), after);
        assert_eq!(votes(&[&none]), none);
    }
}
