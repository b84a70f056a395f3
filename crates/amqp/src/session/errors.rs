//! The reply codes and texts for the broker's errors. Clients match parts of RabbitMQ's texts, so those parts are the same.

use restante_proto::routing::RoutingError;
use restante_proto::{AccessKind, ErrorCode, Name};

use super::Shared;
use crate::failure::{Code, Failure};

/// The queue or the exchange that a method concerns.
#[derive(Debug)]
pub(super) struct Subject {
    kind: &'static str,
    name: String,
}

impl Subject {
    pub fn queue(name: &str) -> Self {
        Self { kind: "queue", name: name.to_owned() }
    }

    pub fn exchange(name: &str) -> Self {
        Self { kind: "exchange", name: name.to_owned() }
    }

    pub fn describe(&self, shared: &Shared) -> String {
        format!("{} '{}' in vhost '{}'", self.kind, self.name, shared.terms.negotiated.virtual_host)
    }

    pub fn not_found(&self, shared: &Shared) -> Failure {
        Failure::new(Code::NotFound, format_args!("no {}", self.describe(shared)))
    }

    /// The subject's name. RabbitMQ ignores line breaks in names.
    pub fn name(&self) -> Result<Name, Failure> {
        Name::new(&self.name.replace(['\r', '\n'], "")).map_err(|bad| Failure::new(Code::PreconditionFailed, bad))
    }

    pub fn invalid_argument(&self, shared: &Shared, argument: &str, reason: &str) -> Failure {
        let subject = self.describe(shared);
        Failure::new(Code::PreconditionFailed, format_args!("invalid arg '{argument}' for {subject}: {reason}"))
    }

    pub fn failure(&self, shared: &Shared, error: &ErrorCode) -> Failure {
        let subject = self.describe(shared);
        match error {
            ErrorCode::Routing(error) => self.routing_failure(shared, error),
            ErrorCode::NoSuchQueue => self.not_found(shared),
            ErrorCode::PermissionDenied { .. } | ErrorCode::NotOwner | ErrorCode::ReservedName => {
                Failure::new(Code::AccessRefused, format_args!("access to {subject} refused: {error}"))
            }
            ErrorCode::Unauthenticated(_)
            | ErrorCode::PermissionsChanged
            | ErrorCode::NotFound { kind: AccessKind::Namespace, .. }
            | ErrorCode::Stopping
            | ErrorCode::NoLeader
            | ErrorCode::Drained
            | ErrorCode::Busy => Failure::new(Code::ConnectionForced, error),
            _ => Failure::new(Code::PreconditionFailed, format_args!("{subject}: {error}")),
        }
    }

    pub fn routing_failure(&self, shared: &Shared, error: &RoutingError) -> Failure {
        let Self { kind, name } = self;
        let subject = self.describe(shared);
        let (code, reason) = match error {
            RoutingError::NoSuchExchange(name) => return Self::exchange(name).not_found(shared),
            RoutingError::InvalidArgument { argument, reason } => {
                return self.invalid_argument(shared, argument, reason);
            }
            RoutingError::Inequivalent { argument, received, current } => (
                Code::PreconditionFailed,
                format!("inequivalent arg '{argument}' for {subject}: received {received} but current is {current}"),
            ),
            RoutingError::ReservedName => {
                (Code::AccessRefused, format!("{kind} name '{name}' contains reserved prefix 'amq.*'"))
            }
            RoutingError::Locked { .. } => {
                (Code::ResourceLocked, format!("cannot obtain exclusive access to locked {subject}: {error}"))
            }
            RoutingError::ExclusiveUse => (Code::AccessRefused, format!("{subject} in exclusive use")),
            RoutingError::InUse => (Code::PreconditionFailed, format!("{subject} in use")),
            RoutingError::NotEmpty => (Code::PreconditionFailed, format!("{subject} not empty")),
            RoutingError::ConnectionEnded => (Code::ConnectionForced, error.to_string()),
            RoutingError::TooMany { .. } => (Code::PreconditionFailed, format!("{subject}: {error}")),
        };
        Failure::new(code, reason)
    }
}

pub(super) fn not_for_clients() -> Failure {
    Failure::new(Code::CommandInvalid, "a client cannot send this method on an open channel")
}
