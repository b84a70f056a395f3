//! The rows by which dead letters are routed through exchanges.

use bytes::Bytes;
use restante_proto::routing::DeathReason;
use serde::{Deserialize, Serialize};

use super::annotations::{Annotation, Labels};
use super::log::Span;

/// A dead letter that has left its queue's log, and is yet to be routed. Its row key is that log and a running number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingLetter {
    pub span: Span,
    pub labels: Labels,
    pub reason: DeathReason,
    /// What its copies inherit. The route in its history is still the one by which it had arrived.
    pub annotation: Annotation,
}

impl WaitingLetter {
    /// What a copy of it consists of.
    pub fn parts(&self) -> (Span, Labels, &Annotation) {
        (self.span, self.labels, &self.annotation)
    }
}

/// The copy of a routed dead letter that waits for one target. Its row key is the log of the queue that it has left, the log of the
/// target, and the dead letter's running number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParkedLetter {
    /// The route in its history is the one to the target.
    pub letter: WaitingLetter,
    pub needs: Needs,
}

/// What a dead letter needs in order to enter one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Needs {
    /// The size of its content.
    pub bytes: u64,
    pub payload_bytes: u64,
    /// Whether it has been in the target before.
    pub returns: bool,
    /// Whether it has named the target on the default exchange, so that its route needs `send` there.
    pub is_named: bool,
    /// The index of the log entry that has routed it.
    pub routed_in: u64,
}

/// The encoded headers of a job that is too large for `apply` to read. Its row key is the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head(pub Bytes);
