//! The rows of the copies that are held for suspended routes.

use restante_proto::Name;
use serde::{Deserialize, Serialize};

use super::annotations::{Annotation, Labels};
use super::log::Span;
use crate::entry::actor::Principal;

/// The copy of one message that has not entered its inbox or queue yet. Its row key is that log and a running number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldCopy {
    pub span: Span,
    pub labels: Labels,
    pub route: HeldRoute,
}

/// How a held copy was routed. It is routed in the same way again, to decide whether it may be released.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HeldRoute {
    /// It was published to the topic of its run.
    #[default]
    Topic,
    /// It was published to an exchange, and has crossed to the topic of its run if that has one.
    Exchange { name: Name, sender: Principal },
    /// It is a dead letter, whose history has its route.
    DeadLetter(Box<Annotation>),
    /// It may be delivered, and waits only for the copies before it.
    Released,
}

impl HeldRoute {
    /// What it counts against storage quotas besides its message, in bytes.
    pub fn bytes(&self) -> u64 {
        if let Self::DeadLetter(annotation) = self { annotation.error_bytes() } else { 0 }
    }
}
