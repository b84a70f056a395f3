//! A follower's failure detector.

use std::time::Duration;

use restante_runtime::Instant;

use crate::raft::{LeaderEvidence, Suspicion};

/// Decides whether the leader has failed. It adds up the time between ticks instead of comparing timestamps, so that
/// the caller can leave out time during which this process did not run.
#[derive(Debug)]
pub(super) struct FailureDetector {
    silence_timeout: Duration,
    answer_timeout: Duration,
    /// The evidence at the previous tick.
    seen: LeaderEvidence,
    silent_for: Duration,
    unanswered_for: Duration,
}

impl FailureDetector {
    pub fn new(silence_timeout: Duration, answer_timeout: Duration) -> Self {
        Self {
            silence_timeout,
            answer_timeout,
            seen: LeaderEvidence::default(),
            silent_for: Duration::ZERO,
            unanswered_for: Duration::ZERO,
        }
    }

    /// Returns what is wrong with the leader, if anything. `elapsed` is the time since the previous call.
    pub fn judge(&mut self, evidence: &LeaderEvidence, now: Instant, elapsed: Duration) -> Option<Suspicion> {
        let seen = std::mem::replace(&mut self.seen, *evidence);
        let is_same_term = seen.term == evidence.term;
        let is_silent = is_same_term && seen.heard_at == evidence.heard_at;
        self.silent_for = if is_silent { self.silent_for + elapsed } else { Duration::ZERO };
        let is_overdue =
            is_same_term && seen.answer_due == evidence.answer_due && evidence.answer_due.is_some_and(|due| due <= now);
        self.unanswered_for = if is_overdue { self.unanswered_for + elapsed } else { Duration::ZERO };

        if evidence.refuses {
            Some(Suspicion::Refused)
        } else if self.silent_for >= self.silence_timeout {
            Some(Suspicion::Silent)
        } else if evidence.is_stalled {
            Some(Suspicion::Stalled)
        } else if self.unanswered_for >= self.answer_timeout {
            Some(Suspicion::Unreachable)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Runs ticks until the leader is suspected, and returns their number and the suspicion.
    fn first_suspicion(evidence: impl Fn(Instant, u32) -> LeaderEvidence) -> Option<(u32, Suspicion)> {
        let (mut detector, begin) = (FailureDetector::new(TICK * 10, TICK * 30), restante_runtime::now());
        (0..100).find_map(|tick| Some((tick, detector.judge(&evidence(begin, tick), begin + TICK * tick, TICK)?)))
    }

    fn healthy(begin: Instant, tick: u32) -> LeaderEvidence {
        LeaderEvidence { term: 1, heard_at: Some(begin + TICK * tick), ..LeaderEvidence::default() }
    }

    #[test]
    fn healthy_leader_is_not_suspected() {
        assert_eq!(first_suspicion(healthy), None);
        let answers_late = |begin, tick: u32| LeaderEvidence {
            answer_due: Some(begin + TICK * (tick / 25 * 25)),
            ..healthy(begin, tick / 9 * 9)
        };
        assert_eq!(first_suspicion(answers_late), None);
    }

    #[test]
    fn refused_connection_is_suspected_at_once() {
        let exits = |begin, tick| LeaderEvidence { refuses: tick >= 5, ..healthy(begin, tick) };
        assert_eq!(first_suspicion(exits), Some((5, Suspicion::Refused)));
    }

    #[test]
    fn silent_leader_is_suspected_after_the_election_timeout() {
        assert_eq!(first_suspicion(|begin, tick| healthy(begin, tick.min(5))), Some((15, Suspicion::Silent)));
    }

    #[test]
    fn heartbeats_do_not_protect_an_unusable_leader() {
        let deaf = |begin, tick| LeaderEvidence { answer_due: Some(begin + TICK * 6), ..healthy(begin, tick) };
        assert_eq!(first_suspicion(deaf), Some((35, Suspicion::Unreachable)));
        let stalled = |begin, tick| LeaderEvidence { is_stalled: tick >= 7, ..healthy(begin, tick) };
        assert_eq!(first_suspicion(stalled), Some((7, Suspicion::Stalled)));
    }

    #[test]
    fn local_pause_is_not_blamed_on_the_leader() {
        let (mut detector, begin) = (FailureDetector::new(TICK * 10, TICK * 30), restante_runtime::now());
        let evidence = LeaderEvidence { answer_due: Some(begin), ..healthy(begin, 0) };
        assert_eq!(detector.judge(&evidence, begin, TICK), None);
        assert_eq!(detector.judge(&evidence, begin + TICK * 600, TICK * 2), None);
    }

    #[test]
    fn new_leader_starts_unsuspected() {
        let changes = |_, tick: u32| LeaderEvidence { term: u64::from(1 + tick / 10), ..LeaderEvidence::default() };
        assert_eq!(first_suspicion(changes), None);
    }
}
