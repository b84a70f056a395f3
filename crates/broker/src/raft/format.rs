//! How openraft's types are encoded on the wire and on disk.
//!
//! openraft is built without its `serde` feature, so that an upgrade cannot change these bytes. They are those of releases
//! 0.2 and 0.3, and the golden tests of `messages` pin them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteResponse};
use openraft::vote::RaftLeaderId as _;
use restante_proto::ReplicaId;
use restante_proto::wire::frame;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::link::decode_payload;
use super::types::{LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// A type of openraft that servers send or store.
///
/// A field of such a type has the attribute `#[serde(with = "format")]`, and a value by itself is wrapped in [`Encoded`].
pub trait Encodable: Sized {
    /// The type that is serialized in its place.
    type Format: Serialize + DeserializeOwned;

    /// Converts a value for encoding.
    fn to_format(&self) -> Self::Format;

    /// Converts a decoded value.
    ///
    /// # Errors
    /// Returns a description if the value is invalid.
    fn from_format(format: Self::Format) -> Result<Self, &'static str>;
}

/// Serializes and deserializes a value in its [`Encodable::Format`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Encoded<T: Encodable>(#[serde(with = "self")] pub T);

pub(super) fn serialize<T: Encodable, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_format().serialize(serializer)
}

pub(super) fn deserialize<'de, T: Encodable, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_format(T::Format::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Encodes `value` with postcard.
pub fn encode(value: &impl Encodable) -> Bytes {
    frame::encode(&value.to_format())
}

/// Decodes what [`encode`] has written.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if `bytes` is malformed.
pub fn decode<T: Encodable>(bytes: &[u8]) -> io::Result<T> {
    decode_payload(bytes).map(|Encoded(value)| value)
}

impl<T: Encodable> Encodable for Option<T> {
    type Format = Option<T::Format>;

    fn to_format(&self) -> Self::Format {
        self.as_ref().map(T::to_format)
    }

    fn from_format(format: Self::Format) -> Result<Self, &'static str> {
        format.map(T::from_format).transpose()
    }
}

#[derive(Serialize, Deserialize)]
pub struct LogIdFormat {
    term: u64,
    index: u64,
}

impl Encodable for LogId {
    type Format = LogIdFormat;

    fn to_format(&self) -> LogIdFormat {
        LogIdFormat { term: self.leader_id.term, index: self.index }
    }

    fn from_format(LogIdFormat { term, index }: LogIdFormat) -> Result<Self, &'static str> {
        Ok(Self::new(LeaderId::new(term, 0).to_committed(), index))
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteFormat {
    term: u64,
    /// Always set.
    voted_for: Option<ReplicaId>,
    committed: bool,
}

impl Encodable for Vote {
    type Format = VoteFormat;

    fn to_format(&self) -> VoteFormat {
        VoteFormat { term: self.leader_id.term, voted_for: Some(self.leader_id.voted_for), committed: self.committed }
    }

    fn from_format(VoteFormat { term, voted_for, committed }: VoteFormat) -> Result<Self, &'static str> {
        let voted_for = voted_for.ok_or("a vote names no candidate")?;
        Ok(Self { leader_id: LeaderId::new(term, voted_for), committed })
    }
}

#[derive(Serialize, Deserialize)]
pub struct MembershipFormat {
    /// One set of voters, or two while the voters change.
    voters: Vec<BTreeSet<ReplicaId>>,
    members: BTreeMap<ReplicaId, Member>,
}

impl Encodable for Membership {
    type Format = MembershipFormat;

    fn to_format(&self) -> MembershipFormat {
        let members = self.nodes().map(|(id, member)| (*id, member.clone())).collect();
        MembershipFormat { voters: self.get_joint_config().clone(), members }
    }

    fn from_format(MembershipFormat { voters, members }: MembershipFormat) -> Result<Self, &'static str> {
        Self::new(voters, members).map_err(|_| "a voter is not a member")
    }
}

#[derive(Serialize, Deserialize)]
pub struct StoredMembershipFormat {
    /// The entry that set the membership.
    entry: Encoded<Option<LogId>>,
    membership: Encoded<Membership>,
}

impl Encodable for StoredMembership {
    type Format = StoredMembershipFormat;

    fn to_format(&self) -> StoredMembershipFormat {
        StoredMembershipFormat { entry: Encoded(*self.log_id()), membership: Encoded(self.membership().clone()) }
    }

    fn from_format(format: StoredMembershipFormat) -> Result<Self, &'static str> {
        Ok(Self::new(format.entry.0, format.membership.0))
    }
}

#[derive(Serialize, Deserialize)]
pub struct SnapshotMetaFormat {
    last: Encoded<Option<LogId>>,
    membership: Encoded<StoredMembership>,
    /// Always empty.
    id: String,
}

impl Encodable for SnapshotMeta {
    type Format = SnapshotMetaFormat;

    fn to_format(&self) -> SnapshotMetaFormat {
        let membership = Encoded(self.last_membership.clone());
        SnapshotMetaFormat { last: Encoded(self.last_log_id), membership, id: String::new() }
    }

    fn from_format(format: SnapshotMetaFormat) -> Result<Self, &'static str> {
        Ok(Self { last_log_id: format.last.0, last_membership: format.membership.0 })
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteReplyFormat {
    vote: Encoded<Vote>,
    is_granted: bool,
    last: Encoded<Option<LogId>>,
}

impl Encodable for VoteResponse<TypeConfig> {
    type Format = VoteReplyFormat;

    fn to_format(&self) -> VoteReplyFormat {
        VoteReplyFormat { vote: Encoded(self.vote), is_granted: self.vote_granted, last: Encoded(self.last_log_id) }
    }

    fn from_format(format: VoteReplyFormat) -> Result<Self, &'static str> {
        Ok(Self::new(format.vote.0, format.last.0, format.is_granted))
    }
}

#[derive(Serialize, Deserialize)]
pub struct TransferFormat {
    from: Encoded<Vote>,
    to: ReplicaId,
    last: Encoded<Option<LogId>>,
}

impl Encodable for TransferLeaderRequest<TypeConfig> {
    type Format = TransferFormat;

    fn to_format(&self) -> TransferFormat {
        let last = Encoded(self.last_log_id().copied());
        TransferFormat { from: Encoded(*self.from_leader()), to: *self.to_node_id(), last }
    }

    fn from_format(format: TransferFormat) -> Result<Self, &'static str> {
        Ok(Self::new(format.from.0, format.to, format.last.0))
    }
}

#[derive(Serialize, Deserialize)]
pub enum TransferErrorFormat {
    VoteChanged { expected: Encoded<Vote>, actual: Encoded<Vote> },
    LogNotFlushed { expected: Encoded<Option<LogId>>, actual: Encoded<Option<LogId>> },
}

impl Encodable for TransferLeaderResponse<TypeConfig> {
    type Format = Result<(), TransferErrorFormat>;

    fn to_format(&self) -> Self::Format {
        self.clone().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferErrorFormat::VoteChanged { expected: Encoded(expected), actual: Encoded(actual) }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferErrorFormat::LogNotFlushed { expected: Encoded(expected), actual: Encoded(actual) }
            }
        })
    }

    fn from_format(format: Self::Format) -> Result<Self, &'static str> {
        Ok(format.map_err(|error| match error {
            TransferErrorFormat::VoteChanged { expected, actual } => {
                TransferLeaderError::VoteChanged { expected: expected.0, actual: actual.0 }
            }
            TransferErrorFormat::LogNotFlushed { expected, actual } => {
                TransferLeaderError::LogNotFlushed { expected: expected.0, actual: actual.0 }
            }
        }))
    }
}
