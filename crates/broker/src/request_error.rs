//! The error type of session operations.

use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, Name, Offset, SendRejection};

/// Why a request failed, and whether it had any effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestError {
    /// The request was rejected and had no effect.
    Rejected(ErrorCode),
    /// The send was rejected permanently, and its sequence number is used up.
    Send(SendRejection),
    /// The send was not stored, and its sequence number can be reused.
    Producer(SendFailure),
    /// The request had no effect. Retry here or on another server.
    Unavailable(ErrorCode),
    /// The server that the client should move to is also down. The request had no effect.
    TargetDown(Name),
    /// The ack names an offset beyond the end of the inbox, which is given here.
    AckBeyondEnd(Offset),
    /// The request timed out under backpressure and had no effect.
    Busy,
    /// The request may or may not have taken effect, and still might.
    Unknown,
}

impl RequestError {
    /// Adjusts an error from a later step of a request whose first step succeeded: "no effect" is no longer true.
    pub fn after_partial_success(self) -> Self {
        match self {
            Self::Unavailable(_) | Self::Busy => Self::Unknown,
            failure => failure,
        }
    }
}
