//! What can be wrong with a server.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The impairments of one server. A healthy server has none.
pub type Impairments = BTreeSet<Impairment>;

/// Something that makes a server less suited to lead or to serve clients. Each variant is worse than all those before
/// it together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Impairment {
    /// An operator has drained it.
    Drained,
    /// It was removed or replaced, and still has its vote.
    Removed,
    /// Its checkpoint is damaged, so it may be unable to send snapshots or to deliver messages.
    Damaged,
    /// Its free space is below the reserve, so it rejects sends.
    DiskFull,
    /// It recently lost the leadership without handing it over.
    Deposed,
    /// New connections or full-size frames do not get through between it and the leader.
    PoorLinkToLeader,
    /// New connections or full-size frames do not get through between it and a majority.
    PoorLinks,
    /// Its WAL has no space for more entries.
    OutOfSpace,
    /// A write to its WAL is overdue.
    DiskSlow,
    /// It is not connected with a majority in both directions.
    NoQuorum,
    /// It lacks entries that were committed a while ago.
    Behind,
    /// It has no leader that commits its entries. That leader may be the server itself.
    NoLeader,
    /// A write to its WAL has been pending for the disk stall timeout.
    DiskStalled,
    /// Its data is so damaged that it applies no entries, or its state has diverged from that of a majority.
    Halted,
    /// It is shutting down.
    Stopping,
    /// It has no vote, so it cannot lead. That is no fault, and a status shows it as `voter` instead.
    Learner,
    /// The reporting server gets no answers from it.
    Unreachable,
}

/// A clause about the server, such as `its disk is full`.
impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Drained => "it is drained",
            Self::Removed => "it was removed",
            Self::Damaged => "its data is damaged",
            Self::Halted => "its data is damaged or has diverged",
            Self::DiskFull => "its disk is full",
            Self::Deposed => "it recently failed as the leader",
            Self::PoorLinkToLeader => "large packets or new connections are lost between it and the leader",
            Self::PoorLinks => "large packets or new connections are lost between it and a majority of the servers",
            Self::OutOfSpace => "its disk is full, and has no space even for acks",
            Self::DiskSlow => "its disk is slow",
            Self::NoQuorum => "it has no contact with a quorum",
            Self::Behind => "it is catching up with the leader",
            Self::NoLeader => "it has no contact with a leader",
            Self::DiskStalled => "its disk is stalled",
            Self::Stopping => "it is shutting down",
            Self::Learner => "it is not a voter",
            Self::Unreachable => "it is unreachable",
        })
    }
}
