//! The names of a cluster's objects. Numbers are decimal with 20 digits, so that names sort like them.

use restante_proto::messaging::retention::TieredObject;
use restante_proto::{ClusterId, Id, Offset, ReplicaId, Timestamp};

use crate::formats::{Format, LogEntries, Manifest, ServerMarker, SnapshotPart, TopicMessages};

/// The name of one kind of object, without the cluster's id.
pub trait ObjectName: Copy + Ord + Send + Sync + 'static {
    /// What the object holds.
    type Contents: Format;
    /// The first level of the name.
    const DIRECTORY: &str;

    /// The rest of the name.
    fn path(&self) -> String;

    /// The inverse of [`Self::path`], given its numbers.
    fn from_numbers(numbers: &[u64]) -> Option<Self>;

    /// Parses the rest of a name. Returns `None` for anything that Restante has not written.
    fn parse(path: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = path.split(['/', '-']).map(|number| number.parse().ok()).collect();
        Self::from_numbers(&numbers?).filter(|name| name.path() == path)
    }
}

/// Messages of a retained topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicName {
    /// The topic's log, without the cluster's id base.
    pub log: Id,
    /// The range of offsets.
    pub object: TieredObject,
}

impl ObjectName for TopicName {
    type Contents = TopicMessages;
    const DIRECTORY: &str = "topics";

    fn path(&self) -> String {
        let TieredObject { first, last, nonce } = self.object;
        format!("{:020}/{:020}-{:020}-{nonce:020}", self.log.0, first.0, last.0)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [log, first, last, nonce] = *numbers else { return None };
        Some(Self { log: Id(log), object: TieredObject { first: Offset(first), last: Offset(last), nonce } })
    }
}

/// Committed entries of the Raft log. The name starts with the last, so that a listing can skip what a snapshot covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogName {
    /// The index of the last entry.
    pub last: u64,
    /// The index of the first entry.
    pub first: u64,
    /// The UTC of the last entry that has a stamp, or 0 if none has.
    pub until: Timestamp,
}

impl ObjectName for LogName {
    type Contents = LogEntries;
    const DIRECTORY: &str = "log";

    fn path(&self) -> String {
        format!("{:020}-{:020}-{:020}", self.last, self.first, self.until.0)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [last, first, until] = *numbers else { return None };
        (first <= last && last < u64::MAX).then_some(Self { last, first, until: Timestamp(until) })
    }
}

/// One attempt to upload a snapshot. Its object says how the attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestName {
    /// The index of the last entry in the snapshot.
    pub index: u64,
    /// The term of the leader that uploads it.
    pub term: u64,
    /// A random number.
    pub nonce: u64,
}

impl ObjectName for ManifestName {
    type Contents = Manifest;
    const DIRECTORY: &str = "manifests";

    fn path(&self) -> String {
        format!("{:020}-{:020}-{:020}", self.index, self.term, self.nonce)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [index, term, nonce] = *numbers else { return None };
        (index < u64::MAX).then_some(Self { index, term, nonce })
    }
}

/// A part of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartName {
    /// The snapshot.
    pub snapshot: ManifestName,
    /// The part's number, counting from 0.
    pub part: u64,
}

impl ObjectName for PartName {
    type Contents = SnapshotPart;
    const DIRECTORY: &str = "snapshots";

    fn path(&self) -> String {
        format!("{}/{:020}", self.snapshot.path(), self.part)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let (part, snapshot) = numbers.split_last()?;
        Some(Self { snapshot: ManifestName::from_numbers(snapshot)?, part: *part })
    }
}

/// What a cluster was restored from. It is all in the name, so that it can be listed whatever the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OriginName {
    /// When the restore was run.
    pub restored_at: Timestamp,
    /// The [`ClusterId`] of the cluster that was backed up.
    pub cluster: u128,
    /// The log index in that cluster of the restored state.
    pub index: u64,
}

impl OriginName {
    /// The cluster that was backed up.
    pub fn cluster_id(self) -> ClusterId {
        ClusterId(self.cluster)
    }
}

impl ObjectName for OriginName {
    type Contents = ();
    const DIRECTORY: &str = "origins";

    fn path(&self) -> String {
        format!("{:020}-{:020}-{:020}-{:020}", self.restored_at.0, self.cluster >> 64, self.cluster as u64, self.index)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [restored_at, high, low, index] = *numbers else { return None };
        Some(Self { restored_at: Timestamp(restored_at), cluster: u128::from(high) << 64 | u128::from(low), index })
    }
}

/// The proof that one start of a server can write to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerName {
    /// The server's replica id.
    pub replica_id: ReplicaId,
    /// Counts the starts of that replica.
    pub boot: u64,
}

impl ServerName {
    /// The marker with which an operator accepts a store that lacks the cluster's objects. No replica has its id.
    pub const ACCEPTED: Self = Self { replica_id: ReplicaId::MAX, boot: 0 };
}

impl ObjectName for ServerName {
    type Contents = ServerMarker;
    const DIRECTORY: &str = "servers";

    fn path(&self) -> String {
        format!("{:020}-{:020}", self.replica_id, self.boot)
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [replica_id, boot] = *numbers else { return None };
        Some(Self { replica_id, boot })
    }
}
