//! The position that makes a bridge exactly once.
//!
//! A producer of a destination end can store messages only while it **holds** the end's position:
//!
//! 1. It takes the position by sending an [`Advance`], which is rejected unless the position is the expected one.
//! 2. Each message that it then stores adds 1 to the position's offset.
//! 3. It loses the position when one of its sends is rejected, or another producer takes it. Its later messages are rejected with
//!    [`SendRejection::PositionMismatch`](crate::SendRejection::PositionMismatch), until its next [`Advance`] succeeds.
//!
//! So sends can be pipelined, nothing passes a rejected message, and two runners cannot store one offset twice.

use serde::{Deserialize, Serialize};

use crate::messaging::retention::Bookmark;
use crate::time::Timestamp;

/// How much of its source a bridge's destination has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The source's log, and the last offset that is stored here or will never be sent.
    pub bookmark: Bookmark,
    /// No message up to that offset has a later timestamp. One that has shows that the source was rolled back, and has reused offsets.
    pub newest: Timestamp,
    /// The destination may already have messages with a timestamp up to this one, from before the source's last restore or rollback.
    pub repeats_until: Timestamp,
}

/// Compares and sets the [`Position`] of the sender. It is a send without a payload, so it is ordered with the producer's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// The expected bookmark, or `None` if the end should have no position yet.
    pub from: Option<Bookmark>,
    /// The new position.
    pub to: Position,
}
