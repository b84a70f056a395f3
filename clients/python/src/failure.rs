//! The client's errors, sorted by what they say about the outcome.

use std::fmt::{Debug, Display};

use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use restante_client::{
    AbortReason, BackupError, BadRelation, BatchError, Error, PublishAck, ReceiptError, Recipients, RequestError,
    SendError, SendRejection,
};
use restante_proto::BadName;
use restante_proto::wire::client::SendFailure;

use crate::values::Ack;

/// An error without Python objects. `restante._errors.build` makes an exception of it.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Selects the exception's class.
    kind: &'static str,
    /// The name of the Rust variant that says most about the cause.
    code: String,
    message: String,
    /// The outcome of each message, if this is the failure of a batch.
    batch: Vec<Result<PublishAck, Failure>>,
}

impl Failure {
    pub fn new(kind: &'static str, code: &str, message: impl Display) -> Self {
        Self { kind, code: code.to_owned(), message: message.to_string(), batch: Vec::new() }
    }

    fn of(kind: &'static str, variant: &dyn Debug, message: impl Display) -> Self {
        let variant = format!("{variant:?}");
        Self::new(kind, variant.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default(), message)
    }

    /// The failure of a send. The cluster's rejections do not name the destination, so this adds it.
    pub fn of_send(to: &Recipients, error: impl Into<Self>) -> Self {
        let mut failure: Self = error.into();
        let destination = match to {
            Recipients::Client(name) => Some(("inbox", name)),
            Recipients::Queue(name) => Some(("queue", name)),
            Recipients::Topic(name) => Some(("topic", name)),
            _ => None,
        };
        if let (Some((kind, name)), "rejected") = (destination, failure.kind) {
            failure.message = format!("cannot send to {kind} {name}: {}", failure.message);
        }
        failure.batch = failure.batch.into_iter().map(|it| it.map_err(|error| Self::of_send(to, error))).collect();
        failure
    }

    pub fn invalid(message: impl Display) -> Self {
        Self::new("invalid", "InvalidArgument", message)
    }

    pub fn closed(what: &str) -> Self {
        Self::new("closed", "Closed", format_args!("the {what} is closed"))
    }

    pub fn forked() -> Self {
        let message = "this object belongs to the parent process; open consumers and workers after the fork";
        Self::new("forked", "Forked", message)
    }
}

impl<'py> IntoPyObject<'py> for Failure {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let convert = |outcome: Result<_, Self>| match outcome {
            Ok(ack) => Ack(ack).into_bound_py_any(py),
            Err(error) => error.into_pyobject(py),
        };
        let batch = self.batch.into_iter().map(convert).collect::<PyResult<Vec<_>>>()?;
        py.import("restante._errors")?.call_method1("build", (self.kind, self.code, self.message, batch))
    }
}

impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.into_pyobject(py).map_or_else(|error| error, PyErr::from_value))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Send(error) => return error.clone().into(),
            Error::Rejected(restante_proto::ErrorCode::Routing(code)) => return Self::of("rejected", code, &error),
            Error::Rejected(code) => return Self::of("rejected", code, &error),
            Error::LeaseEnded(status) => return Self::of("lease_ended", status, &error),
            Error::Fenced { .. } | Error::RegistrationEnded { .. } | Error::Unauthenticated { .. } => "rejected",
            Error::Tls { .. }
            | Error::TlsRequired { .. }
            | Error::InvalidTls(_)
            | Error::PlaintextCredentials { .. } => "tls",
            Error::TimedOut { .. } => "timed_out",
            Error::Unreachable { .. } => "unreachable",
            Error::Unsettled { .. } => "not_sent",
            Error::Closed | Error::ProducerLost { .. } | Error::WrongCluster { .. } => "closed",
            Error::NoServers
            | Error::NoSuchServer { .. }
            | Error::EmptyCredential(_)
            | Error::InvalidName(_)
            | Error::InvalidPermission(_)
            | Error::DelayAndDeliverAt
            | Error::InvalidOptions(_)
            | Error::InvalidWorker(_)
            | Error::TooManyResults { .. }
            | Error::Unsupported(_)
            | Error::TooLarge { .. }
            | Error::InvalidPrefetch { .. }
            | Error::InvalidRecipients { .. }
            | Error::RetentionTooLarge { .. }
            | Error::InvalidFilter { .. } => "invalid",
            // Also for a variant that is newer than this list, since "unknown" promises nothing.
            _ => "unknown",
        };
        Self::of(kind, &error, &error)
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        match &error {
            SendError::Rejected(reason @ SendRejection::Relation { problem, .. }) => match problem {
                BadRelation::Missing => Self::new("rejected", "NoSuchJob", reason),
                problem => Self::of("rejected", problem, reason),
            },
            SendError::Rejected(reason) => Self::of("rejected", reason, reason),
            SendError::PermissionDenied { .. } => Self::of("rejected", &error, &error),
            SendError::Failed(SendFailure::Unavailable(reason)) => Self::of("not_sent", reason, &error),
            SendError::Failed(reason) => Self::of("not_sent", reason, &error),
            SendError::NotSent(reason) => Self::of("not_sent", reason, &error),
            SendError::Unknown(reason @ AbortReason::TimedOut { .. }) => Self::of("timed_out", reason, &error),
            SendError::Unknown(reason) => Self::of("unknown", reason, &error),
            _ => Self::of("unknown", &error, &error),
        }
    }
}

impl From<BatchError> for Failure {
    fn from(error: BatchError) -> Self {
        let failure = Self::new("batch", "Batch", &error);
        Self { batch: error.outcomes.into_iter().map(|outcome| outcome.map_err(Self::from)).collect(), ..failure }
    }
}

impl From<ReceiptError> for Failure {
    fn from(error: ReceiptError) -> Self {
        match error {
            ReceiptError::Send(error) => error.into(),
            error => Self::of("closed", &error, &error),
        }
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Send(error) => error.into(),
            RequestError::Client(error) => error.into(),
            error => Self::of("no_reply", &error, &error),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Client(error) => error.into(),
            error => Self::of("backup", &error, &error),
        }
    }
}

impl From<BadName> for Failure {
    fn from(error: BadName) -> Self {
        Error::from(error).into()
    }
}
