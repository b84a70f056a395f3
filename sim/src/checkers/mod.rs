//! The oracle: checkers for Restante's guarantees.
//!
//! History checkers are pure functions over the clients' [`History`], one per guarantee, and are tested with
//! hand-written histories. In an incomplete history, anything that may still happen is not counted as missing. An
//! uncertain fact, such as a send without a response, never causes a violation. Further history checkers cover
//! presence, fan-out, timing, request/reply, the job pipeline, retained topics and MQTT.
//!
//! Server checkers consume the servers' events and verify what clients cannot see: Raft's invariants, membership,
//! linearizable reads, elapsed time, the effects of each entry, backups, cursors, resource limits, and the
//! preconditions of promotion and quarantine.

mod authorized;
mod available;
mod backups;
mod bounded;
mod calls;
mod clock;
pub(crate) mod cursors;
mod deduplicated;
mod durable;
mod exclusive;
mod fanout;
#[cfg(test)]
mod fixtures;
mod honest;
mod idle;
pub(crate) mod isolated;
mod jobs;
mod linearizable;
pub(crate) mod listings;
mod membership;
pub(crate) mod mqtt;
mod names;
mod oracle;
mod ordered;
mod presence;
mod promotion;
mod protocol;
mod quarantine;
mod quotas;
mod raft;
mod request_reply;
mod stable_leader;
mod state_model;
pub(crate) mod storage;
mod timing;
mod tolerance;
mod topics;

pub use self::oracle::oracle;
pub use crate::guarantee::{Guarantee, Violation};
use crate::history::History;
use crate::plan::Plan;

impl Guarantee {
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
            // The timing checker below covers it.
            Self::OnTime => Vec::new(),
            Self::Authorized => authorized::check(history),
        };
        texts.extend(fanout::check(history, self, plan.mix.producers_expire()));
        texts.extend(timing::check(history, self, tolerance::Tolerance::of(plan)));
        texts.extend(request_reply::check(history, plan, self));
        texts.into_iter().map(|text| Violation { guarantee: self, text }).collect()
    }
}

/// Returns the violations of all safety guarantees, that is, all but [`Guarantee::Available`], and those that the
/// checkers of the job pipeline, the retained topic and MQTT find.
pub fn check(history: &History, plan: &Plan) -> Vec<Violation> {
    let safety = Guarantee::ALL.into_iter().filter(|guarantee| *guarantee != Guarantee::Available);
    let mut violations: Vec<Violation> = safety.flat_map(|guarantee| guarantee.check(history, plan)).collect();
    let others = jobs::check(history, plan).into_iter().chain(topics::check(history, plan)).chain(mqtt::check(history));
    violations.extend(others.map(|(guarantee, text)| Violation { guarantee, text }));
    violations
}
