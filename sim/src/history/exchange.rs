//! Journal entries for request/reply.

use std::time::Duration;

use super::{RejectReason, SendKey};

/// What the requester or the responder saw. A rejected request, or one with an unknown outcome, is recorded like any
/// other send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exchange {
    /// A request was handed to the library or sent over HTTP, and may take effect from now on.
    Requested {
        /// Identifies the request.
        send: SendKey,
        /// The responder.
        to: String,
        /// Hash of the payload.
        digest: u64,
        /// Whether it went over HTTP, where the server removes the reply inbox before it responds.
        http: bool,
        /// How long the requester waits for the reply.
        timeout: Duration,
    },
    /// The requester received a reply.
    Replied {
        /// Identifies the request.
        send: SendKey,
        /// The reply's sender, according to the cluster.
        from: String,
        /// The key decoded from the reply's payload.
        reply: Option<SendKey>,
        /// Hash of the reply's payload.
        digest: u64,
    },
    /// The request was accepted, but no reply arrived before the deadline.
    TimedOut {
        /// Identifies the request.
        send: SendKey,
    },
    /// The responder handed a reply to the library, which may take effect from now on.
    Replying {
        /// Identifies the request.
        send: SendKey,
        /// Identifies the reply.
        reply: SendKey,
        /// Hash of the reply's payload.
        digest: u64,
    },
    /// The reply received its publish ack.
    ReplyAccepted {
        /// Identifies the reply.
        reply: SendKey,
    },
    /// The reply was definitively rejected.
    ReplyRejected {
        /// Identifies the reply.
        reply: SendKey,
        /// The reason for the rejection.
        reason: RejectReason,
    },
    /// The reply's outcome is unknown, and the responder will not retry.
    ReplyUnknown {
        /// Identifies the reply.
        reply: SendKey,
    },
}

impl Exchange {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Requested { .. } => "client.asked",
            Self::Replied { .. } => "client.replied",
            Self::TimedOut { .. } => "client.not_replied",
            Self::Replying { .. } => "client.replying",
            Self::ReplyAccepted { .. } => "client.reply_accepted",
            Self::ReplyRejected { .. } => "client.reply_refused",
            Self::ReplyUnknown { .. } => "client.reply_unknown",
        }
    }
}
