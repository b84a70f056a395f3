//! The guarantees that a run is checked against.

use std::fmt;

/// A guarantee that the oracle checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// P1: every accepted message is delivered.
    Durable,
    /// P2: a message is stored at most once, and a redelivery is flagged.
    Deduplicated,
    /// P3: a producer's messages keep their order, and all consumers of an inbox see the same order.
    Ordered,
    /// P4: attaching a consumer fences the previous one.
    Exclusive,
    /// P5: responses are accurate, and only messages that were sent are delivered.
    Honest,
    /// P6: operations finish in time while a quorum is reachable.
    Available,
    /// P7: no resource exceeds its limit.
    Bounded,
    /// P9: timers and timestamps follow true time.
    OnTime,
    /// P10: nothing is delivered, shown or changed without a permission, and namespaces are isolated.
    Authorized,
}

impl Guarantee {
    /// All guarantees, in order.
    pub const ALL: [Self; 9] = [
        Self::Durable,
        Self::Deduplicated,
        Self::Ordered,
        Self::Exclusive,
        Self::Honest,
        Self::Available,
        Self::Bounded,
        Self::OnTime,
        Self::Authorized,
    ];
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Durable => "durable",
            Self::Deduplicated => "deduplicated",
            Self::Ordered => "ordered",
            Self::Exclusive => "exclusive",
            Self::Honest => "honest",
            Self::Available => "available",
            Self::Bounded => "bounded",
            Self::OnTime => "on-time",
            Self::Authorized => "authorized",
        })
    }
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee that was violated.
    pub guarantee: Guarantee,
    /// A one-sentence description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.guarantee, self.text)
    }
}
