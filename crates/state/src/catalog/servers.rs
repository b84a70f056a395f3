//! Cluster members, the replica ids of their disks, and per-server batch deduplication.

use restante_proto::security::auth::KeyFingerprint;
use std::collections::{BTreeMap, BTreeSet};

use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::{ErrorCode, FeatureLevel, Name, Origin, ReplicaId, RequestId, limits};

use crate::entry::effect::BatchOutcome;

/// The last applied batch of a replica's latest boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    pub boot: u64,
    pub last: u64,
    pub dirty: bool,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerEntry {
    /// The address at which peers reach the server.
    pub address: String,
    /// The replica id of the server's disk; `None` until a disk has joined.
    pub replica_id: Option<ReplicaId>,
    /// Whether the server is drained, and so serves no clients and does not lead. Survives restarts and disk
    /// replacement.
    pub drained: bool,
    /// The zone that the server has declared. Survives disk replacement.
    pub zone: Option<Name>,
}

/// A current or former member.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServerHistory {
    /// `None` if the server was removed.
    pub entry: Option<ServerEntry>,
    /// The highest feature level that the process on the member's current disk supports, as far as it has said.
    pub declared_level: FeatureLevel,
    /// The last [`limits::SERVER_KEYS_MAX`] keys that the server has declared, oldest first. They outlast its removal.
    pub keys: Vec<KeyFingerprint>,
}

impl ServerHistory {
    /// Whether `replica_id` is the current disk of this member.
    pub fn has_replica(&self, replica_id: ReplicaId) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.replica_id == Some(replica_id))
    }
}

/// All current and former members. Records are never deleted, since there are few.
#[derive(Debug, Default)]
pub(crate) struct Servers {
    pub progress: BTreeMap<ReplicaId, Progress>,
    /// Members by name. The leader adjusts the Raft membership to match.
    pub names: BTreeMap<Name, ServerHistory>,
    /// How many members should vote.
    pub max_voters: VoterCount,
    /// Every disk that ever joined, so that a delayed request cannot make an old disk join again.
    pub disks: BTreeMap<RequestId, ReplicaId>,
    /// Replica ids of replaced or removed disks.
    pub retired: BTreeSet<ReplicaId>,
    /// Whether anything other than `progress` changed since the last checkpoint.
    pub dirty: bool,
    /// Number of membership changes since this instance was loaded. Not replicated.
    pub changes: u64,
    /// See [`crate::StateMachine::acked_through`]. A metric; not replicated.
    pub acked_through: BTreeMap<Origin, u64>,
}

impl Servers {
    /// Deduplicates a batch, and records its sequence if it is the next one.
    pub fn admit_batch(&mut self, origin: Origin, sequence: u64) -> BatchOutcome {
        let existing = self.progress.get_mut(&origin.replica_id);
        let last = match &existing {
            Some(progress) if progress.boot > origin.boot => return BatchOutcome::Duplicate,
            Some(progress) if progress.boot == origin.boot => progress.last,
            _ => 0,
        };
        if sequence <= last {
            return BatchOutcome::Duplicate;
        }
        if sequence > last + 1 {
            return BatchOutcome::Gap { expected: last + 1 };
        }
        let now = Progress { boot: origin.boot, last: sequence, dirty: true };
        match existing {
            Some(progress) => *progress = now,
            None => drop(self.progress.insert(origin.replica_id, now)),
        }
        BatchOutcome::Applied
    }

    /// The last applied batch sequence of this boot, or 0.
    pub fn last_sequence(&self, origin: Origin) -> u64 {
        self.progress.get(&origin.replica_id).filter(|p| p.boot == origin.boot).map_or(0, |p| p.last)
    }

    /// Whether the state holds a batch from this replica that the running process has not sent, given that its next
    /// sequence is `next`. That means its disk was rolled back or cloned.
    pub fn is_ahead_of(&self, origin: Origin, next: u64) -> bool {
        let existing = self.progress.get(&origin.replica_id);
        existing.is_some_and(|existing| (existing.boot, existing.last) >= (origin.boot, next))
    }

    /// The current members, in name order.
    pub fn members(&self) -> impl Iterator<Item = (&Name, &ServerEntry)> {
        self.names.iter().filter_map(|(name, history)| Some((name, history.entry.as_ref()?)))
    }

    /// Records the initial members unless any server is already known. Returns whether it did.
    pub fn bootstrap(
        &mut self,
        members: impl Iterator<Item = (ReplicaId, Name, String)>,
        declared_level: FeatureLevel,
    ) -> bool {
        if !self.names.is_empty() {
            return false;
        }
        // If a name appears twice, the later replica wins.
        for (replica_id, name, address) in members {
            self.dirty = true;
            self.changes += 1;
            let entry = Some(ServerEntry { address, replica_id: Some(replica_id), drained: false, zone: None });
            self.names.insert(name, ServerHistory { entry, declared_level, keys: Vec::new() });
        }
        true
    }

    /// Adds a member. Idempotent.
    pub fn add(&mut self, name: Name, address: &str) -> Result<(), ErrorCode> {
        let existing = self.names.get(&name);
        if let Some(entry) = existing.and_then(|existing| existing.entry.as_ref()) {
            let elsewhere = || ErrorCode::AddressMismatch { address: entry.address.clone() };
            return if entry.address == address { Ok(()) } else { Err(elsewhere()) };
        }
        if let Some((server, _)) = self.members().find(|(_, other)| other.address == address) {
            return Err(ErrorCode::AddressTaken { server: server.clone() });
        }
        if self.members().count() >= limits::SERVERS_MAX {
            return Err(ErrorCode::TooManyServers { limit: limits::SERVERS_MAX as u64 });
        }
        self.dirty = true;
        self.changes += 1;
        let history = self.names.entry(name).or_default();
        history.entry = Some(ServerEntry { address: address.to_owned(), replica_id: None, drained: false, zone: None });
        history.declared_level = FeatureLevel::INITIAL;
        Ok(())
    }

    /// Removes a member and retires its disk. Idempotent.
    pub fn remove(&mut self, name: &str) -> Result<(), ErrorCode> {
        let (others, drained_others) = self.count_others(name);
        let history = self.names.get(name).ok_or(ErrorCode::NoSuchServer)?;
        if history.entry.is_none() {
            return Ok(());
        }
        // Keep at least one member that has joined. Join requests relayed by a removed server are rejected, so without
        // such a member no server could ever join.
        let joined = self.members().filter(|(_, entry)| entry.replica_id.is_some());
        if others == 0 || joined.map(|(member, _)| member.as_str()).eq([name]) {
            return Err(ErrorCode::LastServer);
        }
        if others == drained_others {
            return Err(ErrorCode::NoOtherServer { others, drained: drained_others, ready: 0 });
        }
        let Some(history) = self.names.get_mut(name) else { return Ok(()) };
        self.dirty = true;
        self.changes += 1;
        self.retired.extend(history.entry.take().and_then(|entry| entry.replica_id));
        Ok(())
    }

    /// The number of other members, and how many of them are drained.
    fn count_others(&self, name: &str) -> (u64, u64) {
        let others = self.members().filter(|(other, _)| other.as_str() != name);
        others.fold((0, 0), |(all, drained), (_, other)| (all + 1, drained + u64::from(other.drained)))
    }

    /// Drains or undrains a member. Idempotent. At least one member must stay undrained.
    pub fn set_drained(&mut self, name: &str, drained: bool) -> Result<(), ErrorCode> {
        let (others, drained_others) = self.count_others(name);
        let history = self.names.get_mut(name).ok_or(ErrorCode::NoSuchServer)?;
        let entry = history.entry.as_mut().ok_or(ErrorCode::NoSuchServer)?;
        if entry.drained == drained {
            return Ok(());
        }
        if drained && drained_others == others {
            return Err(ErrorCode::NoOtherServer { others, drained: drained_others, ready: 0 });
        }
        self.dirty = true;
        self.changes += 1;
        entry.drained = drained;
        Ok(())
    }

    /// Whether `replica_id` is the current disk of the member `name`.
    pub fn is_current_replica(&self, name: &str, replica_id: ReplicaId) -> bool {
        self.names.get(name).is_some_and(|history| history.has_replica(replica_id))
    }

    /// Returns the replica id of a member's disk, assigning `new` to an unknown disk and retiring its predecessor.
    pub fn join(&mut self, name: &str, address: &str, disk: RequestId, new: ReplicaId) -> Result<ReplicaId, ErrorCode> {
        let history = self.names.get_mut(name).ok_or(ErrorCode::NoSuchServer)?;
        let server = history.entry.as_mut().ok_or(ErrorCode::NoSuchServer)?;
        let replica_id = match self.disks.get(&disk) {
            None => new,
            Some(existing) if server.replica_id == Some(*existing) => *existing,
            Some(_) => return Err(ErrorCode::DiskRetired),
        };
        self.dirty = true;
        self.changes += 1;
        address.clone_into(&mut server.address);
        if server.replica_id != Some(replica_id) {
            self.retired.extend(server.replica_id.replace(replica_id));
            self.disks.insert(disk, replica_id);
            history.declared_level = FeatureLevel::INITIAL;
        }
        Ok(replica_id)
    }

    /// See [`crate::StateMachine::common_level`].
    pub(crate) fn common_level(&self) -> FeatureLevel {
        let members = self.names.values().filter(|server| server.entry.is_some());
        members.map(|server| server.declared_level).min().unwrap_or_default()
    }

    pub(crate) fn declare_level(&mut self, replica_id: ReplicaId, supported: FeatureLevel) {
        if let Some(server) = self.names.values_mut().find(|server| server.has_replica(replica_id)) {
            server.declared_level = supported;
            self.dirty = true;
        }
    }

    pub(crate) fn declare_zone(&mut self, replica_id: ReplicaId, zone: Option<&str>) {
        let Ok(zone) = zone.map(Name::server).transpose() else { return };
        let mut members = self.names.values_mut().filter_map(|server| server.entry.as_mut());
        if let Some(member) = members.find(|member| member.replica_id == Some(replica_id)) {
            member.zone = zone;
            self.dirty = true;
            self.changes += 1;
        }
    }

    pub(crate) fn declare_key(&mut self, replica_id: ReplicaId, key: KeyFingerprint) {
        if let Some(server) = self.names.values_mut().find(|server| server.has_replica(replica_id)) {
            server.keys.retain(|earlier| *earlier != key);
            server.keys.push(key);
            server.keys.drain(..server.keys.len().saturating_sub(limits::SERVER_KEYS_MAX));
            self.dirty = true;
        }
    }

    /// See [`crate::StateMachine::removed_server_with_key`].
    pub(crate) fn removed_with_key(&self, key: KeyFingerprint) -> Option<&Name> {
        let mut users = self.names.iter().filter(|(_, server)| server.keys.contains(&key));
        let (name, _) = users.clone().next()?;
        users.all(|(_, server)| server.entry.is_none()).then_some(name)
    }

    pub(crate) fn set_max_voters(&mut self, count: VoterCount) {
        self.max_voters = count;
        self.changes += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(replica_id: u64, boot: u64) -> Origin {
        Origin { replica_id, boot }
    }

    #[test]
    fn batches_are_applied_in_order_and_once() {
        let mut servers = Servers::default();
        let a = origin(1, 10);
        assert_eq!(servers.admit_batch(a, 2), BatchOutcome::Gap { expected: 1 });
        assert_eq!(servers.admit_batch(a, 1), BatchOutcome::Applied);
        assert_eq!(servers.admit_batch(a, 1), BatchOutcome::Duplicate);
        assert_eq!(servers.admit_batch(a, 3), BatchOutcome::Gap { expected: 2 });
        assert_eq!(servers.admit_batch(origin(2, 10), 1), BatchOutcome::Applied, "each origin has its own sequence");
        assert_eq!(servers.admit_batch(a, 2), BatchOutcome::Applied);
        assert_eq!(servers.last_sequence(a), 2);
    }

    #[test]
    fn newer_boot_restarts_the_sequence_and_fences_older_ones() {
        let mut servers = Servers::default();
        servers.admit_batch(origin(1, 10), 1);
        servers.admit_batch(origin(1, 10), 2);
        assert_eq!(servers.admit_batch(origin(1, 11), 3), BatchOutcome::Gap { expected: 1 });
        assert_eq!(servers.admit_batch(origin(1, 10), 3), BatchOutcome::Applied, "a gap does not start a new boot");
        assert_eq!(servers.admit_batch(origin(1, 11), 1), BatchOutcome::Applied);
        assert_eq!(servers.admit_batch(origin(1, 10), 4), BatchOutcome::Duplicate);
        assert_eq!(servers.last_sequence(origin(1, 10)), 0);
        assert_eq!(servers.last_sequence(origin(1, 11)), 1);
    }

    #[test]
    fn rolled_back_disk_is_detected_by_batch_progress() {
        let mut servers = Servers::default();
        assert!(!servers.is_ahead_of(origin(1, 10), 1), "nothing was sent yet");
        servers.admit_batch(origin(1, 10), 1);
        servers.admit_batch(origin(1, 10), 2);
        assert!(!servers.is_ahead_of(origin(1, 10), 3), "this process sent both batches");
        assert!(servers.is_ahead_of(origin(1, 10), 2), "another process sent the second batch");
        assert!(servers.is_ahead_of(origin(1, 9), 99), "the disk had a later boot");
        assert!(!servers.is_ahead_of(origin(1, 11), 1) && !servers.is_ahead_of(origin(2, 1), 1));
    }

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn bootstrapped(names: &[&str]) -> Servers {
        let mut servers = Servers::default();
        servers.bootstrap(
            (1..).zip(names).map(|(replica_id, n)| (replica_id, name(n), format!("{n}:1"))),
            FeatureLevel::INITIAL,
        );
        servers
    }

    fn entry(servers: &Servers, name: &str) -> ServerEntry {
        servers.names[name].entry.clone().expect("it is listed")
    }

    #[test]
    fn disk_keeps_its_replica_id_until_replaced() {
        let mut servers = bootstrapped(&["a", "b"]);
        assert_eq!(servers.join("a", "x:1", 7, 100), Ok(100));
        assert_eq!(servers.join("a", "x:2", 7, 101), Ok(100));
        assert_eq!(entry(&servers, "a").address, "x:2", "a server may move with its disk");
        assert_eq!(servers.join("a", "x:3", 8, 102), Ok(102));
        assert_eq!(servers.join("a", "x:1", 7, 103), Err(ErrorCode::DiskRetired), "a delayed join from the old disk");
        assert_eq!(
            entry(&servers, "a"),
            ServerEntry { replica_id: Some(102), address: "x:3".into(), drained: false, zone: None }
        );
        assert_eq!(servers.retired, BTreeSet::from([1, 100]));
        assert_eq!(servers.join("c", "c:1", 9, 104), Err(ErrorCode::NoSuchServer), "the server was never added");
    }

    #[test]
    fn add_and_remove_are_idempotent() {
        let mut servers = bootstrapped(&["a"]);
        servers.bootstrap([(9, name("z"), "z:1".into())].into_iter(), FeatureLevel::INITIAL);
        assert_eq!(servers.names.len(), 1, "a cluster is bootstrapped once");
        assert_eq!(servers.remove("a"), Err(ErrorCode::LastServer));
        assert_eq!(servers.remove("b"), Err(ErrorCode::NoSuchServer));
        assert_eq!(servers.add(name("b"), "b:1"), Ok(()));
        assert_eq!(servers.add(name("b"), "b:1"), Ok(()));
        assert_eq!(servers.add(name("b"), "b:2"), Err(ErrorCode::AddressMismatch { address: "b:1".into() }));
        assert_eq!(servers.add(name("c"), "b:1"), Err(ErrorCode::AddressTaken { server: name("b") }));
        assert_eq!(servers.remove("a"), Err(ErrorCode::LastServer), "b has not joined");
        assert_eq!(servers.join("b", "b:1", 7, 100), Ok(100));
        assert_eq!(servers.remove("b"), Ok(()));
        assert_eq!(servers.remove("b"), Ok(()));
        assert_eq!(servers.add(name("b"), "b:2"), Ok(()));
        assert_eq!(servers.join("b", "b:2", 7, 101), Err(ErrorCode::DiskRetired), "it was removed");
        assert_eq!(servers.join("b", "b:2", 8, 102), Ok(102));
        assert_eq!(servers.retired, BTreeSet::from([100]));
    }

    #[test]
    fn drain_is_idempotent_and_leaves_one_active_server() {
        let mut servers = bootstrapped(&["a", "b", "c"]);
        let drained = |servers: &Servers, name| entry(servers, name).drained;
        assert_eq!(servers.set_drained("x", true), Err(ErrorCode::NoSuchServer));
        assert_eq!(servers.set_drained("a", true), Ok(()));
        assert_eq!(servers.set_drained("a", true), Ok(()));
        assert_eq!(servers.set_drained("b", true), Ok(()));
        let no_other_server = Err(ErrorCode::NoOtherServer { others: 2, drained: 2, ready: 0 });
        assert_eq!(servers.set_drained("c", true), no_other_server);
        assert!(drained(&servers, "a") && drained(&servers, "b") && !drained(&servers, "c"));
        assert_eq!(servers.set_drained("a", false), Ok(()));
        assert_eq!(servers.set_drained("a", true), Ok(()));
        assert_eq!(servers.join("a", "a:1", 7, 100), Ok(100));
        assert!(drained(&servers, "a"), "replacing the disk does not undrain the server");
        let no_other_server = Err(ErrorCode::NoOtherServer { others: 2, drained: 2, ready: 0 });
        assert_eq!(servers.remove("c"), no_other_server, "all remaining servers are drained");
        assert_eq!(servers.remove("a"), Ok(()));
        assert_eq!(servers.set_drained("a", false), Err(ErrorCode::NoSuchServer));
        assert_eq!(servers.add(name("a"), "a:1"), Ok(()));
        assert!(!drained(&servers, "a"), "a re-added server is not drained");
    }

    #[test]
    fn server_count_is_limited() {
        let mut servers = bootstrapped(&["a"]);
        for n in 1..limits::SERVERS_MAX {
            assert_eq!(servers.add(name(&format!("s{n}")), &format!("s{n}:1")), Ok(()));
        }
        let limit = limits::SERVERS_MAX as u64;
        assert_eq!(servers.add(name("more"), "more:1"), Err(ErrorCode::TooManyServers { limit }));
    }
}
