//! Retained topics: their limits, and the places from which they are read.
//!
//! A retained topic stores what is published to it in a log with offsets of its own. Reading changes nothing, so a slow
//! reader blocks no other. A named cursor stores a reader's progress in the cluster.

use serde::{Deserialize, Serialize};

use crate::queue::check_positive;
use crate::time::Timestamp;
use crate::types::{Epoch, ErrorCode, Id, Offset};

/// Which messages a retained topic keeps. The oldest are removed first. A change applies to the stored messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(examples(json!({"max_age_ms": 86400000}))))]
#[serde(deny_unknown_fields)]
pub struct Retention {
    /// A message is removed this many milliseconds after it was published. `None` means no limit.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub max_age_ms: Option<u64>,
    /// Maximum number of messages, or `None` for the cluster's quota for inboxes.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub max_messages: Option<u64>,
    /// Maximum size of the messages in bytes, or `None` for the cluster's quota for inboxes. Each message counts 256
    /// bytes more than its content.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub max_bytes: Option<u64>,
    /// Keep only the last message of each key. Messages without a key are all kept.
    #[serde(default)]
    pub last_per_key: bool,
}

impl Retention {
    /// Checks the limits.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] if one is 0.
    pub fn check(&self) -> Result<(), ErrorCode> {
        check_positive("max_age_ms", self.max_age_ms)?;
        check_positive("max_messages", self.max_messages)?;
        check_positive("max_bytes", self.max_bytes).map(drop)
    }
}

/// A reader's progress in a retained topic.
///
/// It is rejected, instead of being applied to other messages, once the topic's log was deleted or the cluster was
/// restored from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// The id of the topic's log.
    pub log: Id,
    /// The reader has passed all offsets up to and including this one.
    pub after: Offset,
}

/// Where to start reading a retained topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// At the oldest retained message.
    Earliest,
    /// At the next message that is published.
    Latest,
    /// At this offset, which may be at most one past the last.
    Offset(Offset),
    /// At the first message that was published at or after this instant.
    Time(Timestamp),
    /// Where an earlier read ended.
    Bookmark(Bookmark),
}

/// A named cursor that a consumer has opened. Opening the cursor again or moving it fences that consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenCursor {
    /// The topic's name.
    pub topic: crate::Name,
    /// The cursor's name.
    pub name: crate::Name,
    /// The epoch under which the cursor was opened.
    pub epoch: Epoch,
}

/// An object in the object store that holds the messages of one range of a retained topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TieredObject {
    /// The first offset of the range. The range may have gaps.
    pub first: Offset,
    /// Its last offset.
    pub last: Offset,
    /// A random number, so that no two uploads have the same name.
    pub nonce: u64,
}
