//! Command failures: an error message, an optional hint and an exit code.

use std::process::ExitCode;
use std::{fmt, io};

use restante_client as client;
use restante_proto::{AccessKind, SendRejection};

/// Exit codes. They are listed in `restante help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The reader of stdout closed the pipe, as `head` does. Exits silently with success.
    BrokenPipe = 0,
    /// Any failure without a more specific code.
    Failed = 1,
    /// The arguments or configuration are invalid.
    Usage = 2,
    /// The cluster rejected the request.
    Rejected = 3,
    /// No server was reachable, or the request timed out.
    Unavailable = 4,
    /// The listen address is already in use.
    AddressInUse = 5,
    /// The data directory is locked, is not empty when it must be, or is not prepared.
    DirectoryInUse = 6,
    /// The data is damaged, belongs to another version or cluster, or is no longer at its path.
    BadData = 7,
    /// The demo or a benchmark found a violated guarantee.
    VerificationFailed = 8,
    /// The server's disk failed.
    DiskFailed = 9,
    /// The server was removed from its cluster, or its disk was replaced.
    Removed = 10,
    /// The credentials are missing, wrong, expired or revoked.
    Unauthenticated = 11,
    /// The user lacks a permission.
    PermissionDenied = 12,
    /// A secure connection could not be established.
    Tls = 13,
    /// The awaited job was dead-lettered, was cancelled, has expired or was forwarded by a bridge.
    JobFailed = 14,
    /// Ctrl-C.
    Interrupted = 130,
}

impl Exit {
    pub fn code(self) -> ExitCode {
        ExitCode::from(self as u8)
    }
}

/// The error type of all commands.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    pub exit: Exit,
    /// What failed.
    pub text: String,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// Whether something does not exist in the namespace that the command acted in.
    pub is_not_found: bool,
}

impl Failure {
    pub fn new(exit: Exit, text: impl Into<String>) -> Self {
        Self { exit, text: text.into(), hint: None, is_not_found: false }
    }

    /// Sets the hint that is printed below the message.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(mut self, what: impl fmt::Display) -> Self {
        self.text = format!("{what}: {}", self.text);
        self
    }

    /// The failure for SIGINT or SIGTERM.
    pub fn interrupted() -> Self {
        Self::new(Exit::Interrupted, "interrupted")
    }

    /// Prints the message and hint to stderr.
    pub fn print(&self) {
        if self.exit == Exit::BrokenPipe {
            return;
        }
        // Write errors are ignored, since there is nowhere else to report them.
        use io::Write as _;
        let mut stderr = io::stderr().lock();
        let label = console::style("restante:").for_stderr().red().bold();
        let _ = writeln!(stderr, "{label} {}", self.text);
        if let Some(hint) = &self.hint {
            for line in hint.lines() {
                let _ = writeln!(stderr, "  {line}");
            }
        }
    }
}

/// Provides [`Failure::context`] on results.
pub trait Context<T> {
    /// Converts the error to a [`Failure`] and prefixes it with the operation that failed.
    fn context(self, what: impl fmt::Display) -> Result<T, Failure>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T, Failure> {
        self.map_err(|error| error.into().context(what))
    }
}

/// Converts an error from writing to stdout. A broken pipe counts as success.
pub fn stdout_failure(error: &io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        Failure::new(Exit::BrokenPipe, "")
    } else {
        Failure::new(Exit::Failed, format!("cannot write to stdout: {error}"))
    }
}

/// Whether the error is about something that a namespace lacks.
fn is_not_found(error_code: &client::ErrorCode) -> bool {
    use client::ErrorCode::{NoSuchCursor, NoSuchDeadLetterQueue, NoSuchQueue, NoSuchTopic, NotFound, NotRegistered};
    match error_code {
        NotFound { kind, .. } => *kind != AccessKind::Namespace,
        client::ErrorCode::Routing(error) => matches!(**error, client::routing::RoutingError::NoSuchExchange(_)),
        client::ErrorCode::NoSuchBridge
        | client::ErrorCode::NoSuchRelease
        | client::ErrorCode::NoSuchSchedule { .. } => true,
        other => {
            matches!(other, NotRegistered | NoSuchQueue | NoSuchDeadLetterQueue { .. } | NoSuchTopic | NoSuchCursor)
        }
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        use client::{AuthFailure, Error, ErrorCode, TlsError};
        use restante_runtime::tls::CertificateProblem;
        let exit = match error {
            Error::Send(error) => return error.into(),
            Error::NoServers
            | Error::InvalidOptions(_)
            | Error::InvalidWorker(_)
            | Error::EmptyCredential(_)
            | Error::InvalidName(_)
            | Error::InvalidPermission(_)
            | Error::InvalidTls(_)
            | Error::TooLarge { .. }
            | Error::DelayAndDeliverAt
            | Error::InvalidPrefetch { .. }
            | Error::InvalidRecipients { .. }
            | Error::RetentionTooLarge { .. }
            | Error::InvalidFilter { .. }
            | Error::NoSuchServer { .. } => Exit::Usage,
            Error::Unauthenticated { .. } => Exit::Unauthenticated,
            Error::Rejected(ErrorCode::PermissionDenied { .. }) => Exit::PermissionDenied,
            Error::Tls { .. } | Error::TlsRequired { .. } | Error::PlaintextCredentials { .. } => Exit::Tls,
            Error::Rejected(_)
            | Error::NotRetried { .. }
            | Error::LeaseEnded(_)
            | Error::Fenced { .. }
            | Error::RegistrationEnded { .. } => Exit::Rejected,
            Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Unknown { .. } | Error::Forgotten => {
                Exit::Unavailable
            }
            Error::WrongCluster { .. } => Exit::BadData,
            _ => Exit::Failed,
        };
        let is_not_found = matches!(&error, Error::Rejected(error_code) if is_not_found(error_code));
        let failure = Failure { is_not_found, ..Failure::new(exit, with_causes(&error)) };
        match error {
            Error::Unreachable { .. } | Error::TimedOut { .. } => {
                failure.hint("Check the cluster with `restante status`, or choose other servers with --servers.")
            }
            Error::Unauthenticated { failure: AuthFailure::Missing, .. } => failure.hint(
                "Set RESTANTE_TOKEN, or pass --token-file or --context.\n\
                 The current context is not used if --servers names other servers.",
            ),
            Error::Unauthenticated { failure: AuthFailure::UnknownToken | AuthFailure::Expired(_), .. } => failure
                .hint("The token is taken from --token-file, RESTANTE_TOKEN or the context, in that order. `restante login` stores a new one."),
            Error::Tls { error: TlsError::Untrusted(CertificateProblem::Expired(_)), .. } => failure,
            Error::TlsRequired { .. } | Error::Tls { error: TlsError::Untrusted(_), .. } => {
                failure.hint("Pass the cluster's CA certificate with --ca, or choose a context with --context.")
            }
            Error::Rejected(ErrorCode::FeatureLevel { .. }) => {
                failure.hint("The column LEVEL of `restante status` shows which servers hold the level back.")
            }
            Error::PlaintextCredentials { .. } => {
                failure.hint("Pass --tls or --ca. If something else encrypts the traffic, pass --allow-plaintext.")
            }
            _ => failure,
        }
    }
}

impl From<client::SendError> for Failure {
    fn from(error: client::SendError) -> Self {
        use client::{AbortReason, SendError};
        let exit = match &error {
            SendError::Rejected(_) | SendError::Failed(_) => Exit::Rejected,
            SendError::PermissionDenied { .. } => Exit::PermissionDenied,
            SendError::NotSent(AbortReason::NotReopened(error_code)) => {
                return Failure::from(client::Error::Rejected(error_code.clone())).context("not sent");
            }
            SendError::Unknown(_) => Exit::Unavailable,
            SendError::NotSent(AbortReason::Ended(ended)) => {
                return Failure::from((**ended).clone()).context("not sent");
            }
            _ => Exit::Failed,
        };
        let is_not_found =
            matches!(error, SendError::Rejected(SendRejection::NoSuchClient | SendRejection::NoSuchQueue));
        Failure { is_not_found, ..Failure::new(exit, with_causes(&error)) }
    }
}

impl From<client::ReceiptError> for Failure {
    fn from(error: client::ReceiptError) -> Self {
        match error {
            client::ReceiptError::Send(error) => error.into(),
            error => Failure::new(Exit::Unavailable, with_causes(&error)),
        }
    }
}

/// Formats an error followed by its sources, skipping those that the message already includes.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot start")]
    struct Outer(#[source] io::Error);

    #[test]
    fn causes_are_not_repeated() {
        let error = Outer(io::Error::new(io::ErrorKind::AddrInUse, "port 8080 is taken"));
        assert_eq!(with_causes(&error), "cannot start: port 8080 is taken");
        #[derive(Debug, thiserror::Error)]
        #[error("cannot start: {0}")]
        struct Repeating(#[source] io::Error);
        let error = Repeating(io::Error::other("port 8080 is taken"));
        assert_eq!(with_causes(&error), "cannot start: port 8080 is taken");
    }

    #[test]
    fn broken_pipe_is_not_a_failure() {
        assert_eq!(stdout_failure(&io::ErrorKind::BrokenPipe.into()).exit, Exit::BrokenPipe);
        assert_eq!(stdout_failure(&io::ErrorKind::StorageFull.into()).exit, Exit::Failed);
    }
}
