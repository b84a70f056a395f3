//! What a broker's reason codes and a lost connection mean for a bridge. Pure.

use std::fmt::Display;
use std::io;

use restante_mqtt::client::Reason;
use restante_proto::bridge::{BridgeWait, BridgeWaitReason};
use restante_runtime::tls::TlsError;

use super::wire::SILENCE_MAX;
use crate::side::Rejection;

/// Why a connection has ended, or was not opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Loss {
    /// The broker or the network has closed it without a reason.
    Closed,
    Silent,
    /// The network's error.
    Failed(String),
    Tls(TlsError),
    /// The broker has broken the protocol in this way.
    Violation(String),
    Disconnected(Reason),
    /// The CONNACK has this failure.
    LoginRefused(Reason),
    /// The SUBACK has this failure for this filter.
    FilterRefused(String, Reason),
}

impl From<io::Error> for Loss {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match (TlsError::of(&error), error.kind()) {
            (Some(error), _) => Self::Tls(error.clone()),
            (_, BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof) => Self::Closed,
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl Loss {
    /// The wait that it causes. `place` names the remote.
    pub fn wait(&self, place: &str) -> BridgeWait {
        use BridgeWaitReason::{Configuration, Login, Permission, Unreachable};
        let wait = |reason, text: &dyn Display| BridgeWait::new(reason, format_args!("{place} {text}"));
        match self {
            Self::Closed => wait(Unreachable, &"has closed the connection"),
            Self::Silent => wait(Unreachable, &format_args!("has not answered for {} s", SILENCE_MAX.as_secs())),
            Self::Failed(error) => wait(Unreachable, &format_args!("is unreachable: {error}")),
            // This error has the paths of the operator's files.
            Self::Tls(TlsError::Config(error)) => {
                tracing::warn!(%error, "cannot use the TLS files of {place}");
                let text = format_args!("the leader cannot use the TLS files of {place}; its log has the details");
                BridgeWait::new(Configuration, text)
            }
            Self::Tls(error) => BridgeWait::new(Login, format_args!("{place}: {error}")),
            Self::Violation(what) => wait(Configuration, &format_args!("does not follow MQTT: {what}")),
            Self::Disconnected(reason) => {
                wait(meaning(reason).1, &format_args!("has closed the connection: {}", describe(reason)))
            }
            Self::LoginRefused(reason) => {
                let kind = Some(meaning(reason).1).filter(|kind| *kind != Permission).unwrap_or(Login);
                wait(kind, &format_args!("has refused the connection: {}", describe(reason)))
            }
            Self::FilterRefused(filter, reason) => {
                wait(meaning(reason).1, &format_args!("has refused the filter {filter}: {}", describe(reason)))
            }
        }
    }
}

/// The name of a reason code, and the wait that it causes.
fn meaning(reason: &Reason) -> (&'static str, BridgeWaitReason) {
    use BridgeWaitReason::{Configuration, Conflict, Login, Permission, Quota, Unreachable};
    match reason.code {
        0x00 => ("normal disconnection", Unreachable),
        0x81 => ("malformed packet", Configuration),
        0x82 => ("protocol error", Configuration),
        0x83 => ("implementation specific error", Unreachable),
        0x84 => ("unsupported protocol version", Configuration),
        0x85 => ("client id not valid; give the bridge another", Login),
        0x86 => ("bad user name or password", Login),
        0x87 => ("not authorized", Permission),
        0x88 => ("server unavailable", Unreachable),
        0x89 => ("server busy", Unreachable),
        0x8a => ("banned", Login),
        0x8b => ("server shutting down", Unreachable),
        0x8c => ("bad authentication method", Login),
        0x8d => ("keep alive timeout", Unreachable),
        0x8e => ("session taken over by another client with the same id", Conflict),
        0x8f => ("topic filter invalid", Configuration),
        0x90 => ("topic name invalid", Configuration),
        0x93 => ("receive maximum exceeded", Quota),
        0x95 => ("packet too large", Configuration),
        0x96 => ("message rate too high", Quota),
        0x97 => ("quota exceeded", Quota),
        0x98 => ("administrative action", Unreachable),
        0x99 => ("payload format invalid", Configuration),
        0x9a => ("retain not supported", Configuration),
        0x9b => ("QoS not supported", Configuration),
        0x9c | 0x9d => ("use another server; a bridge dials only the addresses of its remote", Unreachable),
        0x9e => ("shared subscriptions not supported", Configuration),
        0x9f => ("connection rate exceeded", Quota),
        0xa0 => ("maximum connect time", Unreachable),
        0xa2 => ("wildcard subscriptions not supported", Configuration),
        _ => ("unspecified error", Unreachable),
    }
}

/// Such as `not authorized (0x87)`, followed by the broker's own words.
fn describe(reason: &Reason) -> String {
    let text = reason.text.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
    format!("{} ({:#04x}){text}", meaning(reason).0, reason.code)
}

/// Whether a reason says that a message is at fault, so that sending it again cannot help.
pub(super) fn blames_message(reason: &Reason) -> bool {
    matches!(reason.code, 0x90 | 0x95 | 0x99 | 0x9a)
}

/// What the failure of a message for `topic` means.
pub(super) fn rejection(place: &str, topic: &str, reason: &Reason) -> Rejection {
    let text = format_args!("{place} has refused a message for the topic {topic}: {}", describe(reason));
    let wait = BridgeWait::new(meaning(reason).1, text);
    // In a PUBACK, 0x83 means that the message is valid, but that the broker is not willing to accept it.
    if blames_message(reason) || reason.code == 0x83 { Rejection::Never(wait.text) } else { Rejection::Later(wait) }
}
