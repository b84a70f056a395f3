//! How encodings grow from one release to the next.
//!
//! postcard is positional, so a build can decode only the variants and fields that it knows. Everything that was added after
//! 0.2 therefore names its [`Release`], and with that its feature level and protocol versions:
//!
//! * A new **variant** is appended to its enum, and listed in [`Release::of_variant`].
//! * A new **field** has the attribute of its release, such as `#[serde(default, with = "v0_5")]`. See [`v0_5`].
//!
//! Nothing can be added to a published release. "Starting a release's formats" in `CONTRIBUTING.md` says how to add the next.
//!
//! The schema tests fail for any other change to a released type. From these two declarations, [`Release::of`] finds the
//! release that a value needs, however deep the new part lies. The client, the gate, the leader and `apply` all ask it.
//!
//! A value is encoded in the **layout** of the oldest release that has all of its fields with other than default values. So
//! what uses nothing new has the same bytes as in 0.2. A frame in a later layout starts with a marker, and a checkpoint record
//! has a higher version.

mod finder;
mod layout;

use std::fmt;

use serde::Serialize;

pub(crate) use self::layout::{invalid, is_newer, put_for, split_marker};
pub use self::layout::{v0_3, v0_4, v0_5, with_layout};
use crate::types::ErrorCode;
use crate::wire::version::{CLIENT_VERSIONS, FeatureLevel, VersionRange};

/// A release that has added to the formats. The newest may change freely until it is published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    /// The first release whose formats are frozen.
    #[default]
    V0_2,
    /// Adds the effect hash, and digests at one index.
    V0_3,
    /// Adds bridges, policies and continuations.
    V0_4,
    /// The release in development.
    V0_5,
}

impl Release {
    /// The release of this build.
    pub const NEWEST: Self = Self::V0_5;
    /// The oldest release whose clients and servers work with this build. Of earlier ones, only the stored data does.
    pub const OLDEST_SERVED: Self = Self::V0_4;
    /// All releases, oldest first.
    pub const ALL: [Self; 4] = [Self::V0_2, Self::V0_3, Self::V0_4, Self::V0_5];

    /// The release that added a variant, by the names that serde has for the enum and the variant.
    #[inline]
    pub fn of_variant(enum_name: &str, variant: &str) -> Self {
        match (enum_name, variant) {
            ("Nack", "RetryUpTo" | "Decline") | ("QueueSetting", "DeclineTimeoutMs") => Self::V0_3,
            ("Operation", "AnnounceRelease" | "ChangeRelease") | ("Outcome", "Announced" | "Superseded") => Self::V0_3,
            ("Query" | "Answer", "Releases") | ("ErrorCode", "NoSuchRelease") => Self::V0_3,
            ("Settlement", "Renew") | ("Purpose", "Relay") => Self::V0_3,
            ("Operation", "TakeDigest" | "Resume") | ("Outcome", "DigestTaken") => Self::V0_3,
            ("CopyKind", "Replayed") => Self::V0_3,
            ("Sweep", "EndedFilters" | "DeletedLetters") | ("Timer", "Listed") => Self::V0_3,
            ("Target", "Job") | ("SendRejection", "Relation") | ("JobState", "waiting") => Self::V0_3,
            ("SendOutcome", "Merged" | "Replaced" | "Waiting") => Self::V0_3,
            ("QueueSetting", "GroupConcurrencyLimit" | "PrivateJobs") => Self::V0_3,
            ("Operation", "ChangeJobs" | "PauseQueue") | ("Outcome", "Changed") => Self::V0_3,
            ("Query" | "Answer", "Jobs" | "JobDetails" | "JobQueues" | "Dependencies" | "Tasks") => Self::V0_3,
            ("AccessChange", "ImportUser" | "ImportPassword") | ("AccessQuery", "HasPasswordHash") => Self::V0_3,
            ("Operation" | "Outcome" | "Query" | "Answer" | "ErrorCode", "Routing") => Self::V0_3,
            ("Target", "Exchange") | ("ConsumerSource", "Bound") | ("SendFailure", "Blocked") => Self::V0_3,
            ("SendRejection", "NoSuchExchange" | "InternalExchange" | "LengthLimit" | "LargerThanQueue") => Self::V0_3,
            ("AccessChange", "SetTopicCrossing" | "HandOver") | ("AccessQuery" | "AccessAnswer", "Objects") => {
                Self::V0_4
            }
            ("Command", "DeclareKey") | ("PeerRejection", "RemovedCertificate") => Self::V0_4,
            ("QueueSetting", "DefaultTask" | "UniquePerUser" | "DropOldestResults") => Self::V0_4,
            ("Sweep", "DeletedParkedLetters" | "DeletedCancelledJobs") | ("Slot", "Paused") => Self::V0_4,
            ("Timer", "Compaction") => Self::V0_4,
            ("QueueSetting", "JobTimeoutMs" | "CancelledTtlMs") | ("JobAction", "requeue") => Self::V0_4,
            ("Operation", "PauseJobs" | "MuteProblem" | "DisconnectConsumer") => Self::V0_4,
            ("Query" | "Answer", "Why" | "Workers") => Self::V0_4,
            ("RoutingQuery" | "RoutingAnswer", "DryRun") => Self::V0_4,
            ("RoutingQuery" | "RoutingAnswer", "Policies" | "PolicyEffects") | ("DelayedTo", "Exchange") => Self::V0_4,
            ("RoutingChange", "SetPolicy" | "DeletePolicy" | "SetDefaultQueueType") => Self::V0_4,
            ("Operation" | "Query" | "Answer", "Bridge") | ("Query" | "Answer", "Bridges" | "Remotes") => Self::V0_4,
            ("Target", "Position") | ("SendRejection", "PositionMismatch") => Self::V0_4,
            ("ErrorCode", "NoSuchBridge") | ("JobState", "forwarded") => Self::V0_4,
            ("Operation", "SetSubscription") | ("RoutingChange", "AnnounceAcks") => Self::V0_5,
            ("Sweep", "HeldCopies" | "DeletedHeldCopies") => Self::V0_5,
            _ => Self::V0_2,
        }
    }

    /// The name of a newtype struct that needs this release. It is for a value that is encoded as text, and so has no variants.
    #[inline]
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::V0_2 => "V0_2",
            Self::V0_3 => "V0_3",
            Self::V0_4 => "V0_4",
            Self::V0_5 => "V0_5",
        }
    }

    /// The oldest release that can decode `value` without losing a field.
    #[inline]
    pub fn of<T: Serialize + ?Sized>(value: &T) -> Self {
        let mut release = Self::V0_2;
        // A new field may hold something newer still, which only its own layout shows.
        loop {
            let found = finder::newest_in(value, release);
            match found.variants.max(found.omitted) {
                newer if newer > release => release = newer,
                _ => return release,
            }
        }
    }

    /// The oldest release that knows the variants in `value`, apart from those in fields that `reader` does not have.
    pub fn of_variants<T: Serialize + ?Sized>(value: &T, reader: Self) -> Self {
        finder::newest_in(value, reader).variants
    }

    /// The feature level from which a cluster logs and stores what this release has added.
    pub const fn feature_level(self) -> FeatureLevel {
        match self {
            Self::V0_2 => FeatureLevel::INITIAL,
            Self::V0_3 => FeatureLevel::V0_3,
            Self::V0_4 => FeatureLevel::V0_4,
            Self::V0_5 => FeatureLevel::V0_5,
        }
    }

    /// The version of the client protocol that has what this release has added.
    pub const fn client_version(self) -> u16 {
        13 + self as u16
    }

    /// The version of the peer protocol that has what this release has added.
    pub const fn peer_version(self) -> u16 {
        14 + self as u16
    }

    /// The newest release whose additions a cluster at `level` may log and store.
    pub fn at_level(level: FeatureLevel) -> Self {
        Self::newest_where(|release| release.feature_level() <= level)
    }

    /// The newest release that both ends of a client connection know, if the other supports `versions`.
    pub fn of_client_protocol(versions: VersionRange) -> Self {
        Self::newest_where(|release| release.client_version() <= versions.max)
    }

    /// The newest release that both ends of a peer connection know, if the other supports `versions`.
    pub fn of_peer_protocol(versions: VersionRange) -> Self {
        Self::newest_where(|release| release.peer_version() <= versions.max)
    }

    /// The client protocol versions of this build that have what this release has added.
    pub(crate) fn client_versions(self) -> VersionRange {
        VersionRange { min: self.client_version(), ..CLIENT_VERSIONS }
    }

    /// Checks that a server which supports the client protocol versions `server` knows this release.
    ///
    /// # Errors
    /// [`ErrorCode::Version`] with the versions that are needed.
    pub fn check_server(self, server: VersionRange) -> Result<(), ErrorCode> {
        match self <= Self::of_client_protocol(server) {
            true => Ok(()),
            false => Err(ErrorCode::Version { supported: server, requested: self.client_versions() }),
        }
    }

    fn newest_where(is_known: impl Fn(Self) -> bool) -> Self {
        Self::ALL.into_iter().rfind(|release| is_known(*release)).unwrap_or_default()
    }
}

/// The version without its patch number, such as `0.4`.
impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0.{}", 2 + *self as u8)
    }
}

#[cfg(test)]
mod tests;
