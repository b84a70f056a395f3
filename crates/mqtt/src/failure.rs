//! Why the server closes a connection.

use std::fmt;

use mqtt_proto::v5::DisconnectReasonCode as Code;
use restante_proto::{AccessKind, ErrorCode};

/// Maximum length of a reason string, in bytes. An error may quote the client's input.
const REASON_BYTES_MAX: usize = 512;

/// Why the server closes a connection. An MQTT 5 client gets it in a DISCONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The reason code.
    pub code: Code,
    /// What failed and what to do.
    pub reason: String,
}

impl Failure {
    pub(crate) fn new(code: Code, reason: impl fmt::Display) -> Self {
        Self { code, reason: reason_string(reason) }
    }

    /// The client has sent a well-formed packet that the protocol forbids.
    pub(crate) fn violation(reason: impl fmt::Display) -> Self {
        Self::new(Code::ProtocolError, reason)
    }
}

/// Makes `reason` fit for a Reason String property. Clients may disconnect on a control character.
pub(crate) fn reason_string(reason: impl fmt::Display) -> String {
    let mut text = reason.to_string().replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (reason code {:#04x})", self.reason, self.code as u8)
    }
}

impl std::error::Error for Failure {}

impl From<ErrorCode> for Failure {
    fn from(error: ErrorCode) -> Self {
        let code = match &error {
            ErrorCode::Unauthenticated(_) | ErrorCode::PermissionDenied { .. } | ErrorCode::NotOwner => {
                Code::NotAuthorized
            }
            // A command can find the namespace deleted before the connection learns that its login has ended.
            ErrorCode::NotFound { kind: AccessKind::Namespace, .. } => Code::NotAuthorized,
            ErrorCode::PermissionsChanged => Code::AdministrativeAction,
            ErrorCode::Stopping => Code::ServerShuttingDown,
            // "Use another server" is not used, because no client follows it and some stop reconnecting.
            ErrorCode::NoLeader | ErrorCode::Drained | ErrorCode::Busy | ErrorCode::AttachedElsewhere => {
                Code::ServerBusy
            }
            ErrorCode::QuotaExceeded(_)
            | ErrorCode::ShareExceeded(_)
            | ErrorCode::DiskFull
            | ErrorCode::TooManyClients { .. }
            | ErrorCode::TooManyConsumers { .. }
            | ErrorCode::TooManyQueues { .. }
            | ErrorCode::TooManySubscriptions { .. } => Code::QuotaExceeded,
            _ => Code::ImplementationSpecificError,
        };
        Self::new(code, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_namespace_is_a_lost_login() {
        let error = ErrorCode::NotFound { kind: AccessKind::Namespace, name: "1".to_owned() };
        assert_eq!(Failure::from(error).code, Code::NotAuthorized);
    }
}
