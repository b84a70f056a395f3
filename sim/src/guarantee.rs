//! The guarantees that a run is checked against.

use std::time::Duration;

use restante_proto::{Id, Name, NamespaceId};

/// A guarantee that the oracle checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Guarantee {
    /// P1: every accepted message is delivered.
    Durable,
    /// P2: a message is stored at most once, and a redelivery is flagged.
    Deduplicated,
    /// P3: a producer's messages keep their order, and all consumers of an inbox see the same order.
    Ordered,
    /// P4: attaching a consumer fences the previous one.
    Exclusive,
    /// P5: responses are accurate, and only messages that were sent are delivered.
    Honest,
    /// P6: operations finish in time while a quorum is reachable.
    Available,
    /// P7: no resource exceeds its limit.
    Bounded,
    /// P9: timers and timestamps follow true time.
    OnTime,
    /// P10: nothing is delivered, shown or changed without a permission, and namespaces are isolated.
    Authorized,
    /// P11: every waiting message has its true reason, and every message that ends without an ack is counted by its reason.
    Explained,
    /// P12: every target of an acked message gets it, unless a stated rule ends its copy or its reader is told of the gap.
    Kept,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{guarantee}: {text}")]
pub struct Violation {
    /// The guarantee that was violated.
    pub guarantee: Guarantee,
    /// A one-sentence description of the violation.
    pub text: String,
    /// The simulated time at which it went wrong, or `None` for the end of the run.
    pub at: Option<Duration>,
    /// What it concerns, most specific first. An explanation opens with their histories.
    pub subjects: Vec<Subject>,
    /// The model's answer and the actual one.
    pub answers: Option<Box<(String, String)>>,
}

/// Something whose history can explain a violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The message with this label, with its copies and leases.
    Message(u64),
    /// The call with this id, and the connection, producer or consumer that it opened.
    Call(u64),
    /// The inbox with its session, or the queue, retained topic or queue consumer that has this id in the cluster.
    Object(Id),
    /// A user, with its roles and credentials.
    User(NamespaceId, Name),
    /// The log entry with this index.
    Entry(u64),
}

impl Violation {
    /// A violation without further details.
    pub fn new(guarantee: Guarantee, text: impl Into<String>) -> Self {
        Self { guarantee, text: text.into(), at: None, subjects: Vec::new(), answers: None }
    }

    /// Sets the time at which it went wrong.
    #[must_use]
    pub fn at(self, at: Duration) -> Self {
        Self { at: Some(at), ..self }
    }

    /// Adds something that it concerns.
    #[must_use]
    pub fn about(mut self, subject: Subject) -> Self {
        self.subjects.push(subject);
        self
    }

    /// Sets the model's answer and the actual one.
    #[must_use]
    pub fn answers(self, model: impl Into<String>, actual: impl Into<String>) -> Self {
        Self { answers: Some(Box::new((model.into(), actual.into()))), ..self }
    }
}
