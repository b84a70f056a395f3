//! Checks the preconditions of a change of voters: a learner is promoted only once it has caught up, and a majority of
//! the new voters is caught up. Otherwise commits would wait for a replica that may need minutes to get a snapshot.
//!
//! The leader compares a replica's progress with its own log at its previous membership check, which the checker cannot
//! observe. The checker uses a lower bound instead: the index that the leader had applied [`REFERENCE_AGE_MS`] before
//! the membership change.

use std::collections::{BTreeMap, VecDeque};

use restante_runtime::event::Event;
use restante_runtime::event::MembershipStep::{Demote, Promote, RemoveVoter, ReplaceLost, Spread};

use super::raft::RaftChecker;

/// Three times the interval at which the leader samples its log.
const REFERENCE_AGE_MS: u64 = 600;
/// A longer time between two events of a server counts as this long, because its process may have been paused.
const GAP_MAX_MS: u64 = 100;

/// Tracks what each server applied recently.
#[derive(Debug, Default)]
pub(crate) struct PromotionChecker {
    servers: BTreeMap<String, Server>,
}

#[derive(Debug, Default)]
struct Server {
    /// The host's clock at its last event.
    last_event_ms: u64,
    /// How long the process has certainly been running.
    running_ms: u64,
    /// The running time and index of each entry that is too recent to be the reference.
    recent: VecDeque<(u64, u64)>,
    /// The last index applied at least [`REFERENCE_AGE_MS`] ago.
    reference: u64,
    /// The reference at the start of a change of voters whose entry is not appended yet.
    change: Option<u64>,
}

impl PromotionChecker {
    /// Checks one event from a host, after `raft` has read it. `local_ms` is the host's clock.
    ///
    /// # Errors
    /// Fails if a leader changes the voters too early.
    pub(crate) fn read(&mut self, raft: &RaftChecker, host: &str, event: &Event, local_ms: u64) -> Result<(), String> {
        if matches!(event, Event::ReplicaStarted { .. }) {
            self.servers.insert(host.to_owned(), Server::default());
        }
        let Some(server) = self.servers.get_mut(host) else { return Ok(()) };
        server.advance(local_ms);
        match event {
            Event::Applied { index, .. } => server.recent.push_back((server.running_ms, *index)),
            Event::MembershipChange(Promote | RemoveVoter | ReplaceLost | Spread | Demote) => {
                server.change = Some(server.reference);
            }
            Event::MembershipAppended { voters, .. } => {
                // A server that lost its leadership meanwhile appends the change of another leader.
                if let [old, new] = &voters[..]
                    && let Some(reference) = server.change.take()
                    && raft.replica_of(host).is_some_and(|id| raft.leads(id))
                {
                    return check_change(raft, host, old, new, reference);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Server {
    fn advance(&mut self, local_ms: u64) {
        self.running_ms += local_ms.saturating_sub(self.last_event_ms).min(GAP_MAX_MS);
        self.last_event_ms = local_ms;
        let now = self.running_ms;
        while let Some((_, index)) = self.recent.pop_front_if(|(at, _)| *at + REFERENCE_AGE_MS <= now) {
            self.reference = index;
        }
    }
}

fn check_change(raft: &RaftChecker, host: &str, old: &[u64], new: &[u64], reference: u64) -> Result<(), String> {
    let (caught_up, behind): (Vec<u64>, Vec<u64>) = new.iter().partition(|id| raft.is_caught_up(**id, reference));
    if let Some(learner) = behind.iter().find(|id| !old.contains(id)) {
        return Err(format!("{host} promotes replica {learner}, which has not caught up with entry {reference}"));
    }
    if caught_up.len() <= new.len() / 2 {
        return Err(format!(
            "{host} changes the voters to {new:?}, but only {caught_up:?} have caught up with entry {reference}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use restante_runtime::event::MembershipStep;

    use super::*;
    use crate::checkers::fixtures::Op::*;
    use crate::checkers::fixtures::{Step, three_voters};

    /// Checks `steps` after [`three_voters`]. `pause_ms` passes before each step.
    fn read(steps: &[Step], pause_ms: u64) -> Result<(), String> {
        let mut raft = RaftChecker::default();
        let mut checker = PromotionChecker::default();
        let mut now = 0;
        let start = three_voters().into_iter().map(|step| (step, 0));
        start.chain(steps.iter().map(|step| (*step, pause_ms))).try_for_each(|((host, op), pause_ms)| {
            now += pause_ms;
            raft.read(host, &op.event())?;
            checker.read(&raft, host, &op.event(), now)
        })
    }

    /// Lets `a` run for six steps and then change the voters.
    fn change(before: &[Step], step: MembershipStep, voters: &'static [&'static [u64]]) -> Vec<Step> {
        [before, &[("a", Accepted); 6], &[("a", Changes(step)), ("a", Voters(101, 1, voters))]].concat()
    }

    #[test]
    fn learner_is_promoted_only_after_catching_up() {
        let promote = |learner: &[Step]| change(learner, MembershipStep::Promote, &[&[1, 2, 3], &[1, 2, 9]]);
        let synced = |last| promote(&[("d", Started(9, 1)), ("d", Appended(0, 100, 1)), ("d", Synced(last))]);
        assert_eq!(read(&synced(36), 100), Ok(()));
        assert!(read(&synced(35), 100).is_err_and(|why| why.contains("promotes replica 9")));
        assert!(read(&promote(&[]), 100).is_err(), "the learner has not even started");
        assert_eq!(read(&promote(&[("d", Started(9, 1)), ("d", Installed(90))]), 100), Ok(()));
        assert_eq!(read(&synced(35), 10), Ok(()), "the leader applied the entries only a moment ago");
    }

    #[test]
    fn voters_change_only_if_a_majority_of_the_result_is_caught_up() {
        let remove = |voters| read(&change(&[], MembershipStep::RemoveVoter, voters), 100);
        assert_eq!(remove(&[&[1, 2, 3], &[1, 2]]), Ok(()));
        assert!(remove(&[&[1, 2, 3], &[1, 3]]).is_err_and(|why| why.contains("only [1] have caught up")));
    }
}
