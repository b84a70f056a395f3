//! The concrete types used with openraft.

use std::fmt;

use bytes::Bytes;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::async_runtime::{RaftRuntime, RaftWatchReceiver};
use restante_proto::storage::batch::decode_entry;
use restante_proto::wire::frame::{self, Frame};
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{Name, ReplicaId};

/// openraft's type configuration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

/// A log entry's payload: encoded command batches, opaque to Raft.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryBody(pub Bytes);

impl fmt::Debug for EntryBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for EntryBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A server in the Raft membership, keyed by its replica id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The server's name.
    pub name: Name,
    /// The address that peers connect to, as `host:port`.
    pub address: String,
    /// The cluster's initial settings. Set only in the bootstrap membership, identically on every member, so that they
    /// apply before any command.
    pub settings: Option<Box<InitialSettings>>,
}

/// Standard Raft leader id: one leader per term, so a log id is a term and an index.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, ReplicaId>;
/// A committed leader's id: its term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// A Raft vote.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// Term and index of an entry.
pub type LogId = openraft::LogId<CommittedLeaderId>;
/// Returns the log id of a restored state. No entry exists at `index`, so it uses term 0.
pub fn restored_at(index: u64) -> LogId {
    LogId::new(LeaderId::new(0, 0).to_committed(), index)
}

/// The voters and learners.
pub type Membership = openraft::Membership<ReplicaId, Member>;
/// A membership and the id of the entry that set it.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
/// The payload of a Raft entry.
pub type Payload = EntryPayload<EntryBody, Membership>;
/// A log entry.
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// Returns the frames of the commands in `entry`, in order. Skips what cannot be decoded, which applying the entry reports.
pub(super) fn command_frames(entry: &Entry) -> impl Iterator<Item = Frame> + use<> {
    let batches = match &entry.payload {
        EntryPayload::Normal(EntryBody(body)) => decode_entry(body).map(|(_, batches)| batches).unwrap_or_default(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
    };
    batches.into_iter().flat_map(|mut batch| std::iter::from_fn(move || frame::split_bytes(&mut batch.frames).ok()?))
}

/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::storage::SnapshotMeta<CommittedLeaderId, Membership>;
/// A Raft snapshot.
pub type Snapshot = openraft::storage::Snapshot<CommittedLeaderId, Membership, super::SnapshotData>;
/// The Raft handle.
pub type Raft = openraft::Raft<TypeConfig, super::StateMachineHandle>;
/// Follows Raft's metrics, without keeping Raft alive.
pub type MetricsReceiver = RaftWatchReceiver<openraft::RaftMetrics<TypeConfig>>;

impl RaftTypeConfig for TypeConfig {
    type D = EntryBody;
    type R = ();
    type NodeId = ReplicaId;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<ReplicaId, Member>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = RaftRuntime;
    type Responder<T>
        = openraft::impls::OneshotResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}
