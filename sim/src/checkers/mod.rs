//! The oracle: checkers for Restante's guarantees.
//!
//! History checkers are pure functions over the clients' [`History`], one per guarantee, and are tested with
//! hand-written histories. In an incomplete history, anything that may still happen is not counted as missing. An
//! uncertain fact, such as a send without a response, never causes a violation. Further history checkers cover
//! presence, fan-out, timing and request/reply.
//!
//! Server checkers consume the servers' events and verify what clients cannot see: Raft's invariants, membership,
//! linearizable reads, cluster time, the effects of each entry, backups and resource limits.

pub(crate) mod available;
pub(crate) mod backups;
pub(crate) mod bounded;
pub(crate) mod clock;
mod deduplicated;
mod durable;
mod exclusive;
mod fanout;
#[cfg(test)]
mod fixtures;
mod honest;
pub(crate) mod linearizable;
pub(crate) mod membership;
mod names;
mod ordered;
mod presence;
pub(crate) mod raft;
mod request_reply;
pub(crate) mod state_model;
mod timing;

use std::fmt;

use crate::history::History;
use crate::plan::Plan;

/// A guarantee that the oracle checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
}

impl Guarantee {
    /// All guarantees, in order.
    pub const ALL: [Self; 7] = [
        Self::Durable,
        Self::Deduplicated,
        Self::Ordered,
        Self::Exclusive,
        Self::Honest,
        Self::Available,
        Self::Bounded,
    ];

    /// Returns the violations of this guarantee in the history of a run of `plan`.
    pub fn check(self, history: &History, plan: &Plan) -> Vec<Violation> {
        let mut texts = match self {
            Self::Durable => durable::check(history),
            Self::Deduplicated => deduplicated::check(history),
            Self::Ordered => ordered::check(history),
            Self::Exclusive => exclusive::check(history),
            Self::Honest => [honest::check(history, &plan.mix), presence::check(history)].concat(),
            Self::Available => available::check(history, plan),
            Self::Bounded => bounded::check(history, plan.mix.inbox_messages),
        };
        texts.extend(fanout::check(history, self, plan.mix.producers_expire()));
        texts.extend(timing::check(history, self));
        texts.extend(request_reply::check(history, plan, self));
        texts.into_iter().map(|text| Violation { guarantee: self, text }).collect()
    }
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Durable => "durable",
            Self::Deduplicated => "deduplicated",
            Self::Ordered => "ordered",
            Self::Exclusive => "exclusive",
            Self::Honest => "honest",
            Self::Available => "available",
            Self::Bounded => "bounded",
        })
    }
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee that was violated.
    pub guarantee: Guarantee,
    /// A one-sentence description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.guarantee, self.text)
    }
}

/// Handles the events of workloads that keep no journal and report violations themselves.
///
/// # Errors
/// Returns the reported violation.
pub(crate) fn read(kind: &str, detail: &str) -> Result<(), Violation> {
    let parse = |guarantee: Guarantee| {
        let text = detail.strip_prefix(&guarantee.to_string())?.strip_prefix(": ")?.to_owned();
        Some(Violation { guarantee, text })
    };
    Guarantee::ALL.into_iter().filter(|_| kind == "broken").find_map(parse).map_or(Ok(()), Err)
}

/// Returns the violations of all safety guarantees, that is, all but [`Guarantee::Available`].
pub fn check(history: &History, plan: &Plan) -> Vec<Violation> {
    let safety = Guarantee::ALL.into_iter().filter(|guarantee| *guarantee != Guarantee::Available);
    safety.flat_map(|guarantee| guarantee.check(history, plan)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_violation_is_parsed() {
        for guarantee in Guarantee::ALL {
            let broken = Violation { guarantee, text: "text: with a colon".to_owned() };
            assert_eq!(read("broken", &broken.to_string()), Err(broken.clone()));
            assert_eq!(read("let_go", &broken.to_string()), Ok(()));
        }
    }
}
