//! Error types.

use std::time::Duration;

use restante_proto::job::dependencies::JobRef;
use restante_proto::job::{JobInfo, JobState};
use restante_proto::queue::LeaseStatus;
use restante_proto::security::auth::AuthFailure;
use restante_proto::security::permission::BadPermission;
use restante_proto::wire::client::SendFailure;
use restante_proto::{
    AccessKind, BadName, ClusterId, Epoch, ErrorCode, ExceededQuota, MessageId, Name, Offset, SendRejection, limits,
};
use restante_runtime::tls::TlsError;

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings contain no server address.
    #[error("no servers configured: provide the host:port of at least one server")]
    NoServers,
    /// The credentials have an empty `"token"` or `"password"`. No connection was made.
    #[error("the {0} is empty; provide one, or set no credentials")]
    EmptyCredential(&'static str),
    /// A string is not a valid name.
    #[error(transparent)]
    InvalidName(#[from] BadName),
    /// A string is not a valid permission.
    #[error(transparent)]
    InvalidPermission(#[from] BadPermission),
    /// A message has both a delay and a delivery instant. Nothing was sent.
    #[error("the message has both a delay and a delivery instant; set only one")]
    DelayAndDeliverAt,
    /// A message's options are out of range or exclude each other. Nothing was sent.
    #[error("invalid message options: {0}")]
    InvalidOptions(&'static str),
    /// An ack-and-send has too many results. Nothing was sent.
    #[error("an ack-and-send may have at most {max} results, not {count}", max = limits::RESULTS_MAX)]
    TooManyResults {
        /// The number of results given.
        count: usize,
    },
    /// A message got no publish ack. The [`SendError`] says whether it may have been stored.
    #[error(transparent)]
    Send(#[from] SendError),
    /// An ack, nack, extension or ack-and-send changed nothing, because its delivery had already ended. The status is
    /// usually [`LeaseStatus::Expired`], and the message may then be with another consumer.
    #[error(transparent)]
    LeaseEnded(LeaseStatus),
    /// A delivery has ended, and the cluster no longer knows whether by this ack, nack or ack-and-send. If not, the
    /// message is delivered again.
    #[error("the outcome is unknown: the delivery has ended, and the cluster no longer knows how")]
    Forgotten,
    /// A job has ended without a result: it was dead-lettered, cancelled or has expired, or its queue has no record of it.
    #[error("{}", describe_failure(.0))]
    JobFailed(Box<JobInfo>),
    /// [`JobHandle::retry_checked`](crate::JobHandle::retry_checked) has changed nothing.
    #[error("job {id} was not retried: {obstacle}")]
    NotRetried {
        /// The job's id.
        id: MessageId,
        /// What has prevented the retry.
        obstacle: RetryObstacle,
    },
    /// The options of a worker are out of range.
    #[error("invalid worker: {0}")]
    InvalidWorker(String),
    /// An earlier nack or ack-and-send of this message, or of another message of its cursor, has no outcome yet. Nothing
    /// was sent.
    #[error("the nack or ack-and-send of the message at offset {offset} has not completed; await it first")]
    Unsettled {
        /// The offset of that message.
        offset: Offset,
    },
    /// This kind of message cannot be settled in this way. Nothing was sent.
    #[error("{0}")]
    Unsupported(&'static str),
    /// No server accepted the connection within the timeout.
    #[error(
        "cannot reach any of {servers} within {timeout:?}: is a majority of the cluster running? (last error: {cause})"
    )]
    Unreachable {
        /// The addresses that were tried.
        servers: String,
        /// How long the client tried.
        timeout: Duration,
        /// Why the last attempt failed.
        cause: String,
    },
    /// The connected server did not respond in time. The outcome is unknown, and retrying is safe.
    #[error(
        "{operation} timed out after {timeout:?} on {server}{last_error}; the outcome is unknown, and \
             retrying is safe"
    )]
    TimedOut {
        /// The operation that timed out.
        operation: &'static str,
        /// The request timeout.
        timeout: Duration,
        /// Name and address of the connected server.
        server: String,
        /// The server's most recent error with a leading separator, or an empty string.
        last_error: String,
    },
    /// The connection was lost during a request that cannot be retried automatically, or whose retry was not allowed.
    /// Or a call of several steps, such as a redrive, failed after its first steps had taken effect.
    #[error(
        "interrupted while {operation}, so the outcome is unknown; check the current state before retrying{}",
        cause.as_ref().map_or(String::new(), |cause| format!(" (cannot continue: {cause})"))
    )]
    Unknown {
        /// The interrupted operation.
        operation: &'static str,
        /// What prevented the retry or the next step, such as a revoked token or permission.
        cause: Option<Box<Error>>,
    },
    /// The servers do not accept the credentials, or no longer do, and the client has shut down. The request had no effect.
    ///
    /// The client first tries every server that it knows. Once it has been connected, a majority of them must agree. The
    /// same holds for [`Error::Tls`], [`Error::TlsRequired`] and [`Error::PlaintextCredentials`].
    #[error("authentication failed at {address}: {failure}")]
    Unauthenticated {
        /// The address of the first server that said so.
        address: String,
        /// Why.
        failure: AuthFailure,
    },
    /// The TLS settings of the client and the servers do not match, or a certificate is not valid, and the client has shut
    /// down. The request had no effect.
    #[error("cannot connect securely to {address}: {error}")]
    Tls {
        /// The address of the first server with which this happened.
        address: String,
        /// What is wrong.
        error: TlsError,
    },
    /// The servers accept only TLS, which the settings do not enable, and the client has shut down.
    #[error("the server at {address} requires TLS; connect with its CA certificate")]
    TlsRequired {
        /// The address of the first server that said so.
        address: String,
    },
    /// A certificate or key in the TLS settings cannot be used.
    #[error(transparent)]
    InvalidTls(TlsError),
    /// The credentials were not sent because the connection is neither encrypted nor local, and the client has shut down.
    /// See [`ClientSettings::allow_plaintext_credentials`](crate::ClientSettings::allow_plaintext_credentials).
    #[error("refusing to send credentials to {address} in plain text; use TLS, or allow plain text explicitly")]
    PlaintextCredentials {
        /// The server's address.
        address: String,
    },
    /// The cluster rejected the request, and nothing was changed. [`ErrorCode::PermissionDenied`] names a missing
    /// permission.
    #[error(transparent)]
    Rejected(#[from] ErrorCode),
    /// Servers of a different cluster have taken the place of the expected one, and the client has shut down. If the
    /// cluster was bootstrapped again on purpose, create a new client.
    #[error(
        "the server at {address} belongs to cluster {actual}, not to {expected}: the server list \
             mixes clusters, or the cluster was recreated after this client started"
    )]
    WrongCluster {
        /// The server's address.
        address: String,
        /// The cluster the server belongs to.
        actual: ClusterId,
        /// The cluster that was expected.
        expected: ClusterId,
    },
    /// The preferred server is not a member of the cluster, and the client has shut down.
    #[error("no server is named {name}; the cluster's servers are {servers}")]
    NoSuchServer {
        /// The name of the preferred server.
        name: Name,
        /// The names of the cluster's servers, separated by commas.
        servers: String,
    },
    /// Another consumer attached to the inbox. This one receives no more messages, and its acks are ignored.
    #[error("fenced: another consumer took over the inbox of {name}; consume again to take it back")]
    Fenced {
        /// The owner of the inbox.
        name: Name,
        /// This consumer's epoch.
        epoch: Epoch,
        /// The current epoch, if known.
        by: Option<Epoch>,
    },
    /// The name was deregistered while a producer or consumer was using it.
    #[error("the registration of {name} has ended; start again with a new handle, and register the name if it is gone")]
    RegistrationEnded {
        /// The client's name.
        name: Name,
    },
    /// The cluster closed the producer while some sends had unknown outcomes. Open a new producer, and decide whether
    /// to repeat the sends that failed with [`SendError::Unknown`].
    #[error("the producer of {name} was closed with sends in flight; open a new producer")]
    ProducerLost {
        /// The sender.
        name: Name,
    },
    /// A message exceeds a size limit. Nothing was sent.
    #[error("message {part} too large: {bytes} bytes, and the limit is {max}")]
    TooLarge {
        /// `payload`, `headers`, the `result` of a job, or the `results` of an ack-and-send.
        part: &'static str,
        /// The size in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The prefetch is out of range.
    #[error("prefetch must be between 1 and {max}, not {requested}", max = limits::PREFETCH_MAX)]
    InvalidPrefetch {
        /// The requested prefetch.
        requested: u32,
    },
    /// A send has no recipients, or too many.
    #[error(
        "a send needs 1 to {max} recipients, not {count}; use a topic to reach more",
        max = limits::RECIPIENTS_MAX
    )]
    InvalidRecipients {
        /// The number of recipients given.
        count: usize,
    },
    /// The requested retention exceeds the limit.
    #[error("an inbox retains at most {max} acked messages, not {requested}", max = limits::RETAINED_MESSAGES_MAX)]
    RetentionTooLarge {
        /// The requested number of messages.
        requested: u32,
    },
    /// A string is not a valid topic filter.
    #[error(
        "{filter:?} is not a valid topic filter: separate levels with dots, and use * for one level \
             or a trailing > for the rest"
    )]
    InvalidFilter {
        /// The invalid filter, truncated to 80 characters.
        filter: String,
    },
    /// The client, producer or consumer was closed, or the async runtime that ran the client has shut down.
    #[error("the client was closed, or its async runtime has shut down")]
    Closed,
}

fn describe_failure(JobInfo { id, state, error, .. }: &JobInfo) -> String {
    let error = error.as_ref().map_or(String::new(), |error| format!("; its last error: {error}"));
    match state {
        JobState::DeadLettered => format!("job {id} was dead-lettered{error}"),
        JobState::Cancelled => format!("job {id} was cancelled{error}"),
        JobState::Forwarded => format!("job {id} was forwarded by a bridge, and its result does not return"),
        JobState::Expired => format!("job {id} has expired{error}"),
        _ => format!("job {id} has ended, but its queue has no record of how; set or raise the queue's result TTL"),
    }
}

impl Error {
    /// Whether a message was rejected only for lack of space: in a queue, an inbox, a topic's subscriber, a storage quota
    /// or a share of one. The same send can succeed once messages have been consumed.
    pub fn is_full(&self) -> bool {
        matches!(
            self,
            Self::Send(SendError::Rejected(
                SendRejection::QueueFull
                    | SendRejection::InboxFull
                    | SendRejection::SubscriberFull
                    | SendRejection::StorageQuota { .. }
                    | SendRejection::ShareExceeded(_)
            ))
        )
    }

    /// Whether a request was rejected because the server's version or the cluster's feature level lacks what it uses.
    pub fn needs_upgrade(&self) -> bool {
        matches!(self, Self::Rejected(error_code) if needs_upgrade(error_code))
    }

    /// Whether the request was turned away before the cluster looked for an earlier copy of it.
    fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::Unauthenticated { .. }
                | Self::Tls { .. }
                | Self::TlsRequired { .. }
                | Self::PlaintextCredentials { .. }
                | Self::Send(SendError::PermissionDenied { .. })
                | Self::Rejected(
                    ErrorCode::PermissionDenied { .. }
                        | ErrorCode::NotFound { kind: AccessKind::Namespace, .. }
                        | ErrorCode::DiskFull
                        | ErrorCode::QuotaExceeded(ExceededQuota::MessagesPerSecond(_))
                )
        )
    }

    /// Whether a request failed because its cursor was moved, taken or deleted.
    pub(crate) fn is_cursor_lost(&self) -> bool {
        match self {
            Self::Rejected(
                ErrorCode::CursorMoved | ErrorCode::CursorTaken | ErrorCode::NoSuchCursor | ErrorCode::NotRetained,
            ) => true,
            Self::Unknown { cause: Some(cause), .. } => cause.is_cursor_lost(),
            _ => false,
        }
    }

    /// The error to report for a step of `operation`. If earlier steps had an effect, it must not say that nothing did.
    pub(crate) fn for_step(self, operation: &'static str, has_effect: bool) -> Self {
        match self {
            Self::TimedOut { .. } | Self::Unreachable { .. } | Self::Unknown { .. } | Self::Closed => self,
            _ if has_effect => Self::Unknown { operation, cause: Some(Box::new(self)) },
            _ => self,
        }
    }

    /// The error to report for `operation`. A denial says nothing about an earlier copy that may have been applied.
    pub(crate) fn for_attempt(self, operation: &'static str, maybe_applied: bool) -> Self {
        match maybe_applied && self.is_denial() {
            true => Self::Unknown { operation, cause: Some(Box::new(self)) },
            false => self,
        }
    }
}

/// Why a job was not retried. The client infers it from the state that the job had just after the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RetryObstacle {
    /// The job is running. [`JobHandle::requeue`](crate::JobHandle::requeue) ends its attempt.
    #[error("it is running; requeue it to end this attempt and start another")]
    Running,
    /// The job has ended, and its queue does not have its message any more.
    #[error("its queue no longer keeps it; send it again")]
    NotKept,
    /// The job is cancelled and kept, but its queue has no room for it.
    #[error("its queue is full; retry it when there is room")]
    QueueFull,
    /// A dependency of the cancelled job is still failed or cancelled. It is `None` if the caller may not read it.
    #[error("{}; retry that job first", .0.as_ref().map_or(
        "one of its dependencies has failed or was cancelled".to_owned(),
        |job| format!("its dependency, job {} of queue {}, has failed or was cancelled", job.id, job.queue)
    ))]
    Dependency(Option<JobRef>),
    /// The job is debounced, and this newer job has taken its place.
    #[error("it is debounced, and job {0} has replaced it")]
    Replaced(MessageId),
    /// The job was dead-lettered without an attempt, because of its dependencies.
    #[error("it has never run, because of its dependencies; send it again")]
    NeverRan,
    /// The job is a dead letter that cannot be moved.
    #[error("its queue is full, a consumer of the dead-letter queue holds it, or that queue no longer has it")]
    DeadLetterUnavailable,
    /// The job is in a state to which a retry does not apply.
    #[error("its state is {0}, and only dead-lettered, retrying and cancelled jobs can be retried")]
    State(JobState),
}

/// See [`Error::needs_upgrade`].
pub(crate) fn needs_upgrade(error_code: &ErrorCode) -> bool {
    matches!(error_code, ErrorCode::Version { .. } | ErrorCode::FeatureLevel { .. })
}

/// Why a send got no publish ack. The variant says whether the message may have been stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The cluster rejected the message permanently. It was not stored.
    #[error("rejected: {0}")]
    Rejected(#[from] SendRejection),
    /// The user lacks a permission. The message was not stored, and the producer remains usable. The client reports
    /// [`SendRejection::PermissionDenied`] in this form only.
    #[error(
        "rejected: the user lacks {}; {}",
        permission.as_ref().map_or("a permission".to_owned(), |permission| format!("the permission `{permission}`")),
        restante_proto::security::permission::denial_advice(
            permission.as_deref().unwrap_or_default(),
            "`restante auth whoami`",
            "`restante role grant`"
        )
    )]
    PermissionDenied {
        /// The missing permission. `None` if the server that named it failed first.
        permission: Option<String>,
    },
    /// The message may or may not have been stored. Sending it again creates a new message, so both may be delivered.
    #[error("the outcome is unknown: {0}")]
    Unknown(AbortReason),
    /// The cluster could not process the send. The message was not stored.
    #[error("not sent: {0}")]
    Failed(SendFailure),
    /// The message never left this process.
    #[error("not sent: {0}")]
    NotSent(AbortReason),
}

impl SendError {
    /// The error of a message that could not be queued because of `error`.
    pub(crate) fn not_sent(error: Error) -> Self {
        Self::NotSent(match error {
            Error::Closed => AbortReason::Closed,
            Error::ProducerLost { .. }
            | Error::RegistrationEnded { .. }
            | Error::Rejected(ErrorCode::NotRegistered | ErrorCode::RegistrationEnded) => AbortReason::ProducerClosed,
            Error::Rejected(error_code) => AbortReason::NotReopened(error_code),
            error => AbortReason::Ended(Box::new(error)),
        })
    }
}

/// Why the client stopped waiting for a publish ack.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AbortReason {
    /// The client was closed, or its last handle was dropped.
    #[error("the client was closed before the publish ack arrived")]
    Closed,
    /// The send timeout or a request's deadline expired. The client keeps retrying the send, because the producer's
    /// later messages depend on it.
    #[error("no publish ack within {timeout:?}{last_error}")]
    TimedOut {
        /// The timeout that expired.
        timeout: Duration,
        /// The server's most recent error with a leading separator, or an empty string.
        last_error: String,
    },
    /// The producer was closed or expired, and an earlier attempt may already have been stored.
    #[error("the producer was closed while the send was in flight")]
    ProducerClosed,
    /// The cluster had closed the producer, usually because it was idle, and rejected opening it again. The next send
    /// tries again.
    #[error("cannot reopen the producer: {0}")]
    NotReopened(ErrorCode),
    /// The cluster processed the send earlier and no longer stores its outcome.
    #[error("the cluster already processed this send and no longer stores its outcome")]
    Forgotten,
    /// The client shut down with an error.
    #[error("the client shut down: {0}")]
    Ended(Box<Error>),
}

/// Why a [`ReceiptFuture`](crate::ReceiptFuture) yields no delivery receipt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptError {
    /// The message got no publish ack. With [`SendError::Unknown`], it may still be delivered.
    #[error("{0}")]
    Send(SendError),
    /// The producer was closed or expired. The receipt goes to the sender's inbox instead.
    #[error("the producer was closed; the delivery receipt goes to the sender's inbox")]
    ProducerClosed,
    /// The client shut down. The receipt goes to the sender's inbox once the producer expires.
    #[error("the client shut down ({0}); the delivery receipt goes to the sender's inbox")]
    Ended(Error),
}
