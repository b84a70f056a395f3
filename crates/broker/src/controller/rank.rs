//! The order of the servers.

use restante_proto::monitoring::health::Impairment::{self, *};
use restante_proto::monitoring::health::Impairments;

/// What a server is ranked for. The order of impairments is the same for both, but some matter for only one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    Lead,
    Serve,
}

impl Duty {
    fn is_hindered_by(self, impairment: Impairment) -> bool {
        match impairment {
            Drained | Damaged | DiskFull | DiskSlow | DiskStalled | Halted | Unreachable => true,
            Removed | Deposed | PoorLinks | OutOfSpace | NoQuorum | Stopping | Learner => self == Self::Lead,
            PoorLinkToLeader | Behind | NoLeader => self == Self::Serve,
        }
    }

    /// The worst of the impairments that matter for this duty.
    pub fn worst(self, impairments: &Impairments) -> Option<Impairment> {
        impairments.iter().copied().rfind(|impairment| self.is_hindered_by(*impairment))
    }

    /// Whether a server can do this duty at all, even if another would do it better.
    pub fn is_possible(self, impairments: &Impairments) -> bool {
        self.worst(impairments) < Some(if self == Self::Lead { PoorLinks } else { Behind })
    }

    /// The rank of a server for this duty. Lower is better, and 0 is healthy. Free space is no advantage while the
    /// quorum is full, because every server then rejects sends.
    pub fn rank(self, impairments: &Impairments, is_quorum_full: bool) -> u32 {
        let counts = |impairment: &&Impairment| {
            self.is_hindered_by(**impairment) && !(is_quorum_full && **impairment == DiskFull)
        };
        impairments.iter().filter(counts).map(|impairment| 1 << *impairment as u32).sum()
    }
}
