//! Bridges: they carry messages to or from another cluster or an MQTT broker, which is their **remote**.
//!
//! A bridge has an **end** in each Restante cluster that it touches. An end is a registered client whose name starts with
//! [`END_PREFIX`], so it is owned, charged and checkpointed like any other.
//!
//! * The inbox of the **source end** is the bridge's buffer. Its [`Feed`] fills it from topics or from a queue. A retained topic is
//!   its own buffer.
//! * The **destination end** is the sender of the forwarded messages. It stores the bridge's [`Position`], which advances in the same
//!   log entry that stores them.
//!
//! The end in the cluster that runs the bridge also has its [definition](Bridge).

mod definition;
mod position;
mod status;

use serde::{Deserialize, Serialize};

pub use self::definition::{Bridge, BridgeSource, BridgeTarget, BufferPolicy, Direction, Feed};
pub use self::position::{Advance, Position};
pub use self::status::{
    BridgeIncident, BridgeInfo, BridgePause, BridgeReport, BridgeState, BridgeWait, BridgeWaitReason,
    DestinationStatus, IncidentKind, RemoteInfo, RemoteKind, SourceStatus,
};
use crate::messaging::internal::is_reply_name;
use crate::messaging::retention::Bookmark;
use crate::request::operation::Admission;
use crate::security::permission::{Action, Authorizer, Kind, Need};
use crate::types::{ErrorCode, Name, NameKind};

/// Starts the name of the client that is a bridge's end.
pub const END_PREFIX: &str = "$bridge/";

/// Header with the sites that a message has left, separated by commas. A bridge takes no message to a site that it lists.
pub const PATH_HEADER: &str = "bridge-path";
/// Header with a hash of the payload, on a message that a bridge has sent to an MQTT broker. If a message with a path returns without a
/// matching hash, an application has only passed on the headers, and the message is a new one.
pub const DIGEST_HEADER: &str = "bridge-digest";
/// Header with the name of the client that first sent a message, unless that was anonymous.
pub const FROM_HEADER: &str = "bridge-from";
/// Header with the topic that a message was published to, if it no longer has that topic.
pub const TOPIC_HEADER: &str = "bridge-topic";
/// Header that marks a message which the destination may already have, because the source was restored or rolled back.
pub const REPEAT_HEADER: &str = "bridge-repeat";
/// Header with the reason for which a message of a retained topic or of an MQTT broker was dead-lettered.
pub const ERROR_HEADER: &str = "bridge-error";
/// Precedes the name of a header that has a meaning only in the cluster where it was set, such as `reply-to`.
pub const ORIGINAL_PREFIX: &str = "bridge-original-";

/// Whether `client` is reserved for the end of a bridge.
#[inline]
pub fn is_end_name(client: &str) -> bool {
    client.starts_with(END_PREFIX)
}

/// The name of the client that is the end `name`.
///
/// # Errors
/// [`ErrorCode::InvalidSetting`] unless `name` is that of a bridge, optionally followed by `@` and an id.
pub fn end_name(name: &str) -> Result<Name, ErrorCode> {
    let is_valid = name.splitn(2, '@').all(|part| NameKind::Server.check(part).is_ok()) && !is_reply_name(name);
    let client = Name::new(&format!("{END_PREFIX}{name}")).ok().filter(|_| is_valid);
    client.ok_or_else(|| {
        let given = &name[..name.floor_char_boundary(80)];
        ErrorCode::InvalidSetting(format!(
            "invalid name {given:?} for a bridge: use 1 to 64 of the characters A-Z a-z 0-9 . _ -"
        ))
    })
}

/// A change to one bridge, or to the end that another cluster's bridge has here.
///
/// Only the owner and administrators may make it. Its outcome is [`Outcome::Done`](crate::request::operation::Outcome::Done), unless the
/// variant names another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BridgeChange {
    /// Creates the bridge and returns `Created`, or changes it. A change keeps the backlog, and can affect the filters, the target, the
    /// buffer and the client id.
    Put(Bridge),
    /// Pauses or resumes the bridge. Its buffer keeps filling.
    SetPaused(bool),
    /// Deletes the bridge. Without `force`, it first stops taking messages, forwards its buffer and removes its end at the remote.
    Delete {
        /// Whether to delete this end at once, with the messages in its buffer.
        force: bool,
    },
    /// Creates or updates the end of a bridge that another cluster runs. A source end has a feed.
    OpenEnd(Option<Feed>),
    /// Stops the feed of a source end, so that its buffer can be emptied.
    StopFeed,
    /// Copies a bounded number of the last values that topics had before the feed subscribed to them. Returns `Changed` with their
    /// number, and as `skipped` the number of filters that are not complete.
    CopyLastValues,
    /// Records how far a retained topic has been forwarded.
    Commit {
        /// The destination has everything up to here.
        up_to: Bookmark,
        /// The total number of messages that retention has removed before they were read.
        missed: u64,
    },
    /// Records what the server that runs the bridge has observed.
    Report(BridgeReport),
}

impl BridgeChange {
    /// Checks the permissions that a change to the end `name` needs.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] for the first one that is missing.
    pub fn authorize(&self, name: &str, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        checker.require(Need::On(Action::Manage, Kind::Client, &end_name(name)?))?;
        match self {
            Self::Put(bridge) => bridge.authorize(checker),
            Self::OpenEnd(Some(feed)) => feed.authorize(checker),
            Self::OpenEnd(None)
            | Self::SetPaused(_)
            | Self::Delete { .. }
            | Self::StopFeed
            | Self::CopyLastValues
            | Self::Commit { .. }
            | Self::Report(_) => Ok(()),
        }
    }

    /// Checks the arguments of a change to the end `name`.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with what is wrong.
    pub fn validate(&self, name: &str) -> Result<(), ErrorCode> {
        end_name(name)?;
        let invalid = |reason: &str| Err(ErrorCode::InvalidSetting(reason.to_owned()));
        match self {
            Self::Put(_) if name.contains('@') => {
                invalid("a name with @ stands for the end of another cluster's bridge; choose another name")
            }
            Self::OpenEnd(_) if !name.contains('@') => invalid("the name of a remote end needs an @ and an id"),
            Self::Put(bridge) => bridge.check(),
            Self::OpenEnd(Some(feed)) => feed.check(),
            Self::Report(report) => report.check(),
            _ => Ok(()),
        }
    }

    /// How the change is admitted under backpressure. A bridge frees space, so nothing that it needs in order to run may wait.
    pub fn admission(&self) -> Admission {
        match self {
            Self::Put(_) | Self::CopyLastValues => Admission::Waits,
            Self::Report(_) | Self::Commit { .. } => Admission::Overtakes,
            Self::SetPaused(_) | Self::Delete { .. } | Self::OpenEnd(_) | Self::StopFeed => Admission::Reserved,
        }
    }

    /// Whether the result is stored for retries. A late copy of any other change does no harm, or is corrected by the next.
    pub fn is_remembered(&self) -> bool {
        !matches!(self, Self::CopyLastValues | Self::Commit { .. } | Self::Report(BridgeReport { incident: None, .. }))
    }
}
