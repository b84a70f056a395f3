//! The types that openraft is told to use.

use std::fmt;

use bytes::Bytes;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::async_runtime::RaftRuntime;
use restante_proto::{Incarnation, Name, Quotas};

/// openraft's type configuration over the world `W`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

/// A log entry's payload: an encoded entry of batches ([`restante_proto::batch`]), opaque to Raft.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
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

/// A member, as the membership lists it under its incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The server's name.
    pub name: Name,
    /// Where others reach it, `host:port`.
    pub address: String,
    /// The quotas that the cluster begins with. Only founders bring them, in the first membership and each the same ones:
    /// so they are in force before anything else is.
    pub quotas: Option<Quotas>,
}

/// Standard Raft: one leader a term, so a log id is term and index.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, Incarnation>;
/// A committed leader's id: its term.
pub type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
/// A vote.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// Term and index of an entry.
pub type LogId = openraft::LogId<CommittedLeaderId>;
/// The entry that a restored state stands for: none was ever written there, so it has a term before the first.
pub fn restored_at(index: u64) -> LogId {
    LogId::new(LeaderId::new(0, 0).to_committed(), index)
}

/// Who votes and who learns.
pub type Membership = openraft::Membership<Incarnation, Member>;
/// A membership and the entry it came with.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Incarnation, Member>;
/// What an entry holds.
pub type Payload = EntryPayload<EntryBody, Incarnation, Member>;
/// A log entry.
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// What a snapshot is of.
pub type SnapshotMeta = openraft::storage::SnapshotMeta<CommittedLeaderId, Incarnation, Member>;
/// A snapshot.
pub type Snapshot = openraft::storage::Snapshot<CommittedLeaderId, Incarnation, Member, super::SnapshotData>;
/// The Raft handle.
pub type Raft = openraft::Raft<TypeConfig, super::StateMachine>;

impl RaftTypeConfig for TypeConfig {
    type D = EntryBody;
    type R = ();
    type NodeId = Incarnation;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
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
