//! One server's view of the cluster: the reply to [`crate::wire::client::Request::Status`].

use serde::{Deserialize, Serialize};

use super::cluster::VoterCount;
use super::impairment::Impairments;
use crate::types::{ClusterId, InboxQuota, Name, ServerAddress, Time};
use crate::wire::version::FeatureLevel;

/// Selects the expensive parts of a [`Status`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusDetail {
    /// Include [`Status::disk`].
    pub disk: bool,
    /// Include [`Status::digest`], which reads the whole state.
    pub digest: bool,
}

/// One server's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The responding server.
    pub server: Name,
    /// The cluster's id; `None` before bootstrap.
    pub cluster: Option<ClusterId>,
    /// The server's replica id, once it has one.
    pub replica_id: Option<u64>,
    /// `leader`, `follower`, `candidate`, `non_voter`, `joining` or `bootstrapping`.
    pub role: String,
    /// The leader's name, if the server is in contact with one.
    pub leader: Option<Name>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Digest of the applied state, equal on all servers at the same applied index. `None` if it was not requested or
    /// the state changed too fast to compute it.
    pub digest: Option<u64>,
    /// The current elapsed time. A follower estimates it from its own clocks.
    pub time: Time,
    /// Number of registered clients.
    pub clients: u64,
    /// Number of pending messages in all inboxes and queues.
    pub backlog: u64,
    /// Index covered by the last durable checkpoint.
    pub checkpoint_index: u64,
    /// Size of the WAL on disk, in bytes.
    pub log_bytes: u64,
    /// All servers, in name order.
    pub servers: Vec<ServerInfo>,
    /// How many servers should vote; `None` before the server has loaded its state.
    pub max_voters: Option<VoterCount>,
    /// Current problems, one sentence each, such as a missing leader, quarantined data or a full disk.
    pub problems: Vec<String>,
    /// Number of client sessions on this server, excluding the requester's.
    pub sessions: u64,
    /// Whether the server serves clients and accepts sends. False while it is drained or catching up after its start, has
    /// no leader contact, or has a full or stalled disk.
    pub ready: bool,
    /// The server's disk; `None` if it was not requested or could not be inspected.
    pub disk: Option<DiskStatus>,
    /// The cluster's feature level; `None` before the server has loaded its state.
    pub feature_level: Option<FeatureLevel>,
    /// The highest feature level that this server supports, or its `--max-feature-level`.
    pub supported_feature_level: FeatureLevel,
    /// The cluster's limits for inboxes; `None` before the server has loaded its state.
    pub inbox_quota: Option<InboxQuota>,
    /// The server's memory; `None` before it has loaded its state.
    pub memory: Option<MemoryStatus>,
}

/// What a server keeps in memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Memory))]
pub struct MemoryStatus {
    /// The budget for caches and buffers.
    pub limit_bytes: u64,
    /// The changes since the last checkpoint, which are part of the budget.
    pub unflushed_bytes: u64,
    /// An estimate for the clients, producers and topics, which are not part of the budget.
    pub catalog_bytes: u64,
}

/// The responding server's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// Path of the data directory.
    pub path: String,
    /// Free space in bytes, if known.
    pub free_bytes: Option<u64>,
    /// Size of the checkpoint, including its message segments, in bytes.
    pub checkpoint_bytes: u64,
    /// Size of the message segments, in bytes.
    pub segment_bytes: u64,
    /// How much of the message segments is in use, in bytes. Compaction frees the rest.
    pub segment_live_bytes: u64,
    /// The disk's health.
    pub condition: DiskCondition,
    /// Quarantined data, oldest first.
    pub quarantine: Vec<QuarantineInfo>,
}

/// The health of a server's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCondition {
    /// The disk works normally.
    Healthy,
    /// There is not enough free space for new messages.
    Full,
    /// Pending writes are making no progress.
    Stalled,
    /// Stored data is corrupt. It is quarantined once the cluster can do without this server.
    Damaged(String),
}

impl DiskCondition {
    /// The condition as one word.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Full => "full",
            Self::Stalled => "stalled",
            Self::Damaged(_) => "damaged",
        }
    }
}

/// Damaged data that was moved to quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = QuarantinedData))]
pub struct QuarantineInfo {
    /// Name of the directory under `quarantine/`.
    pub directory: String,
    /// Time of the quarantine by the server's clock, in Unix milliseconds; `None` if the directory name has no
    /// timestamp.
    pub unix_ms: Option<u64>,
    /// The first line of `reason.txt`; empty if the file is unreadable.
    pub reason: String,
}

/// A server in [`Status`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    /// The server's name and address.
    pub server: ServerAddress,
    /// The server's replica id, if it has joined.
    pub replica_id: Option<u64>,
    /// Whether the server is a Raft voter.
    pub voter: bool,
    /// Its `--zone`, if it has declared one.
    pub zone: Option<Name>,
    /// Whether the responding server reached it recently.
    pub reachable: bool,
    /// Number of entries it is behind. Only the leader reports this, and only if it knows.
    pub lag: Option<u64>,
    /// Why it is unreachable, or what the link to it loses.
    pub problem: Option<String>,
    /// Whether it is drained, and so serves no clients and does not lead.
    pub drained: bool,
    /// How far its wall clock is ahead of the cluster's UTC, in milliseconds; negative if it is behind. Only the leader
    /// reports this, and only for voters.
    pub clock_skew_ms: Option<i64>,
    /// What lowers its rank, as far as the responding server knows.
    pub impairments: Impairments,
}
