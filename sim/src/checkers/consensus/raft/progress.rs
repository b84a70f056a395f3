//! What the Raft events reveal about each replica's progress, for the checkers of rules that depend on a quorum.

use std::collections::BTreeSet;

use super::RaftChecker;

/// A replica at most this many entries behind counts as caught up.
const CAUGHT_UP_LAG: u64 = 64;

impl RaftChecker {
    /// The replica id with which `host` last started.
    pub(crate) fn replica_of(&self, host: &str) -> Option<u64> {
        self.running.get(host).copied()
    }

    /// Whether the replica's last vote made it the leader.
    pub(crate) fn leads(&self, replica_id: u64) -> bool {
        self.disks.get(&replica_id).is_some_and(|disk| disk.vote.1 == replica_id && disk.vote.2)
    }

    /// The last index that the replica's current process has applied, or 0.
    pub(crate) fn applied_by(&self, replica_id: u64) -> u64 {
        self.disks.get(&replica_id).and_then(|disk| disk.applied).unwrap_or(0)
    }

    /// Whether a leader whose log reaches `index` can regard the replica as caught up. A follower reports only synced
    /// entries, whereas a leader counts itself as soon as it has appended them.
    pub(crate) fn is_caught_up(&self, replica_id: u64, index: u64) -> bool {
        let Some(disk) = self.disks.get(&replica_id) else { return false };
        let appended = disk.log.last_key_value().filter(|_| self.leads(replica_id)).map_or(0, |(last, _)| *last);
        disk.durable.max(disk.compacted).max(appended) + CAUGHT_UP_LAG >= index
    }

    /// The voters of each membership that a server can use once it has applied entry `index`.
    pub(crate) fn voters_since(&self, index: u64) -> Vec<BTreeSet<u64>> {
        let committed =
            self.memberships.iter().filter(|one| one.index <= index && self.is_committed(one.index, one.term));
        let first = committed.map(|one| one.index).max().unwrap_or(0);
        let possible = self.memberships.iter().filter(|one| one.index >= first);
        possible.map(|one| one.voters.iter().flatten().copied().collect()).collect()
    }
}
