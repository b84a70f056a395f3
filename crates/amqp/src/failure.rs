//! Why the server closes a channel or a connection.

use std::fmt;

/// A reply code of AMQP 0-9-1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Code {
    /// The message is too large.
    ContentTooLarge = 311,
    /// A mandatory message has matched no queue.
    NoRoute = 312,
    /// The server has ended the connection. The client may connect again.
    ConnectionForced = 320,
    /// The login has failed, or a permission is missing.
    AccessRefused = 403,
    /// The queue or the exchange does not exist.
    NotFound = 404,
    /// The queue is exclusive to another connection.
    ResourceLocked = 405,
    /// An argument is invalid, or conflicts with what exists.
    PreconditionFailed = 406,
    /// A frame is malformed or too large.
    FrameError = 501,
    /// A field has an illegal value.
    SyntaxError = 502,
    /// The method is not valid at this point.
    CommandInvalid = 503,
    /// The channel is not open, or is open already.
    ChannelError = 504,
    /// The frames of a message are out of order.
    UnexpectedFrame = 505,
    /// A limit of the server is reached.
    ResourceError = 506,
    /// The server forbids the request.
    NotAllowed = 530,
    /// The feature is not supported.
    NotImplemented = 540,
    /// The server has failed.
    InternalError = 541,
}

impl Code {
    /// The name that starts a reply text. Some clients match it.
    pub fn name(self) -> &'static str {
        match self {
            Self::ContentTooLarge => "CONTENT_TOO_LARGE",
            Self::NoRoute => "NO_ROUTE",
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }

    /// Whether it ends the connection, and not only a channel.
    pub fn closes_connection(self) -> bool {
        self == Self::ConnectionForced || self as u16 >= 500
    }
}

/// The contents of a `channel.close` or a `connection.close`. It is displayed as the reply text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The reply code.
    pub code: Code,
    /// What failed and what to do.
    pub reason: String,
    /// The class and the method that failed, or zeros.
    pub method: (u16, u16),
}

impl Failure {
    /// A failure that no method has caused.
    pub fn new(code: Code, reason: impl fmt::Display) -> Self {
        // The reason may quote the client's input, and is logged.
        Self { code, reason: reason.to_string().replace(char::is_control, " "), method: (0, 0) }
    }

    /// Names the method that failed.
    pub fn during(self, method: (u16, u16)) -> Self {
        Self { method, ..self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.code.name(), self.reason)
    }
}

impl std::error::Error for Failure {}
