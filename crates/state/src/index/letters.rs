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

/// The encoded headers of a job that is too large for `apply` to read. Its row key is the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head(pub Bytes);
