//! The ways in which a copy of a message ends, and how each is counted.

use restante_proto::job::JobState;
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::request::query::Counters;

/// How a copy of a message ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReleaseReason {
    Acked,
    /// Its inbox, queue or topic was deleted.
    Deregistered,
    Expired,
    Dropped,
    DeadLettered,
    Redriven,
    Purged,
    Skipped,
    Cancelled,
    Replaced,
    /// It was a unique job, and another job had its key.
    Merged,
    /// A bridge has moved it from its queue into its buffer.
    Forwarded,
}

impl ReleaseReason {
    /// The state of a job that has ended for this reason. What makes room in a queue leaves no record.
    pub fn job_state(self) -> JobState {
        match self {
            Self::Acked => JobState::Acked,
            Self::DeadLettered => JobState::DeadLettered,
            Self::Cancelled => JobState::Cancelled,
            Self::Expired => JobState::Expired,
            Self::Forwarded => JobState::Forwarded,
            _ => JobState::Forgotten,
        }
    }

    /// Whether a message can leave its log for this reason before a consumer has received it.
    pub fn may_be_unread(self) -> bool {
        matches!(self, Self::Expired | Self::Dropped | Self::Purged | Self::Cancelled | Self::Replaced)
    }

    /// Adds one copy to the matching count of `outcome`.
    pub fn count_in(self, outcome: &mut DeliveryOutcome) {
        let count = match self {
            Self::Acked => &mut outcome.acked,
            Self::Deregistered => &mut outcome.ended,
            Self::Expired => &mut outcome.expired,
            Self::DeadLettered => &mut outcome.dead_lettered,
            Self::Dropped
            | Self::Redriven
            | Self::Purged
            | Self::Skipped
            | Self::Cancelled
            | Self::Replaced
            | Self::Merged
            | Self::Forwarded => &mut outcome.dropped,
        };
        *count = count.saturating_add(1);
    }

    /// Adds `messages` to the matching counter.
    pub fn add_to(self, counters: &mut Counters, messages: u64) {
        let count = match self {
            Self::Acked => &mut counters.acked,
            Self::Deregistered | Self::Purged => &mut counters.purged,
            Self::Expired => &mut counters.expired,
            Self::Dropped => &mut counters.dropped,
            Self::DeadLettered => &mut counters.dead_lettered,
            Self::Redriven => &mut counters.redriven,
            Self::Skipped => &mut counters.skipped,
            Self::Cancelled => &mut counters.cancelled,
            Self::Replaced => &mut counters.replaced,
            Self::Merged => &mut counters.merged,
            Self::Forwarded => &mut counters.forwarded,
        };
        *count = count.wrapping_add(messages);
    }
}
