//! How a route treats a target that cannot take a copy.

use restante_proto::messaging::sharing::WhenFull;

use crate::entry::previous::Rules;

/// What a route does at a full target, from the most protective to the least. A path of several routes has the greatest of theirs, and
/// a target with several paths the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Handling {
    /// The publisher waits, or its publish is rejected.
    Wait,
    /// No one has chosen to skip, so a queue keeps its copies beyond its own limits, up to the cluster's.
    Keep,
    /// The target misses the copy.
    Skip,
    /// The route's owners are [dormant](crate::catalog::Catalog::is_dormant), so the copy is held even if the target has room.
    Hold,
}

impl Handling {
    /// That of a route which has stated `when_full`.
    pub fn stated(when_full: WhenFull) -> Self {
        match when_full {
            WhenFull::Reject => Self::Wait,
            WhenFull::Skip => Self::Skip,
        }
    }

    /// That of a route which has not chosen to skip, and does not make publishers wait.
    pub fn without_waiting(rules: Rules) -> Self {
        if rules.keeps_routed_copies() { Self::Keep } else { Self::Skip }
    }
}

/// How a target takes a message. The least of those of its routes applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Policy {
    /// Whether the quotas of offline sessions apply.
    pub is_offline: bool,
    pub handling: Handling,
}

impl From<Handling> for Policy {
    /// The policy of a route that no session has made.
    fn from(handling: Handling) -> Self {
        Self { is_offline: handling == Handling::Hold, handling }
    }
}
