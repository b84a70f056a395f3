//! Decides when a server without a trusted leader asks for votes.

use std::time::Duration;

use rand::RngExt;
use restante_proto::ReplicaId;
use restante_runtime as runtime;

use crate::raft::Vote;

/// Round trips allowed for one vote request: connect, handshake, request, and one to spare.
const REQUEST_ROUND_TRIPS: u32 = 4;
/// Minimum time between the first attempts of two servers.
const STAGGER_MIN: Duration = Duration::from_millis(30);
/// Minimum time between two attempts of one server.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// The delays of a campaign, derived from the measured round trip.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// The round trip to the most distant peer.
    pub round_trip: Duration,
    pub election_timeout: (Duration, Duration),
}

impl Timing {
    /// The delay before the first attempt of the server at position `rank`. Followers notice a dead leader at the same
    /// moment, and would split the vote if they all campaigned then.
    pub fn stagger(&self, rank: u32) -> Duration {
        (STAGGER_MIN + self.request_time()) * rank
    }

    /// A random delay before the next attempt. It doubles with each of this server's failed elections, in case the
    /// voters' disks need longer.
    fn retry(&self, failed_elections: u32) -> Duration {
        let delay = (RETRY_MIN + self.request_time()).saturating_mul(1 << failed_elections.min(16));
        let delay = delay.min(self.election_timeout.1);
        runtime::rng().random_range(delay..=delay * 2)
    }

    /// A request never takes longer than the minimum election timeout, because openraft then cancels it.
    fn request_time(&self) -> Duration {
        (self.round_trip * REQUEST_ROUND_TRIPS).min(self.election_timeout.0)
    }
}

/// The schedule of a server's attempts to become leader. It lasts until the server leads or trusts a leader.
#[derive(Debug)]
pub(super) struct Campaign {
    /// This server's vote at the previous tick.
    vote: Vote,
    /// Time left until the next attempt.
    wait: Duration,
    /// Time since the first tick; `None` before it.
    age: Option<Duration>,
    /// The elections that this server has started.
    elections: u32,
}

impl Campaign {
    /// Plans the first attempt after `wait`.
    pub fn starting_after(vote: Vote, wait: Duration) -> Self {
        Self { vote, wait, age: None, elections: 0 }
    }

    /// Plans the first attempt for when the election that `vote` belongs to has failed.
    pub fn during_election(vote: Vote, me: ReplicaId, timing: &Timing) -> Self {
        let mut campaign = Self::starting_after(vote, Duration::ZERO);
        campaign.await_election(vote, me, timing);
        campaign
    }

    /// Returns whether to make an attempt now. `elapsed` is the time since the previous tick.
    pub fn is_due(&mut self, vote: Vote, me: ReplicaId, elapsed: Duration, timing: &Timing) -> bool {
        // The time before the first tick is not part of the campaign.
        let elapsed = self.age.map_or(Duration::ZERO, |_| elapsed);
        self.age = Some(self.age() + elapsed);
        if vote != self.vote {
            self.await_election(vote, me, timing);
            return false;
        }
        self.wait = self.wait.saturating_sub(elapsed);
        let is_due = self.wait.is_zero();
        if is_due {
            // A pre-vote disturbs no other server, so it is repeated without backoff.
            self.wait = timing.retry(0);
        }
        is_due
    }

    /// The time left until the next attempt.
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// How long this server has been without a trusted leader.
    pub fn age(&self) -> Duration {
        self.age.unwrap_or_default()
    }

    /// Gives the election that `vote` belongs to time to finish.
    fn await_election(&mut self, vote: Vote, me: ReplicaId, timing: &Timing) {
        self.vote = vote;
        self.wait = if vote.leader_id.voted_for == me {
            self.elections += 1;
            timing.retry(self.elections - 1)
        } else {
            runtime::rng().random_range(timing.election_timeout.0..=timing.election_timeout.1)
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);
    const ME: ReplicaId = 2;

    fn timing(round_trip_ms: u64) -> Timing {
        let election_timeout = (Duration::from_millis(1000), Duration::from_millis(1500));
        Timing { round_trip: Duration::from_millis(round_trip_ms), election_timeout }
    }

    /// Returns the milliseconds until the next attempt.
    fn next_attempt(campaign: &mut Campaign, vote: Vote, timing: &Timing) -> u128 {
        let ticks = (0..).find(|_| campaign.is_due(vote, ME, TICK, timing)).unwrap();
        (TICK * ticks).as_millis()
    }

    #[test]
    fn followers_campaign_one_vote_request_apart() {
        let vote = Vote::new_committed(1, 1);
        for (round_trip_ms, rank, expected) in [(0, 0, 0), (0, 1, 30), (200, 0, 0), (200, 1, 830)] {
            let timing = timing(round_trip_ms);
            let mut campaign = Campaign::starting_after(vote, timing.stagger(rank));
            assert_eq!(next_attempt(&mut campaign, vote, &timing), expected);
        }
    }

    #[test]
    fn failed_elections_back_off_but_pre_votes_do_not() {
        let timing = timing(0);
        let mut campaign = Campaign::starting_after(Vote::new_committed(1, 1), Duration::ZERO);
        for (term, min) in (2..).zip([100, 200, 400, 800, 1500, 1500]) {
            let vote = Vote::new(term, ME);
            assert!((min..=2 * min).contains(&next_attempt(&mut campaign, vote, &timing)));
            assert!(next_attempt(&mut campaign, vote, &timing) <= 200);
        }
    }

    #[test]
    fn voter_gives_its_candidate_a_whole_election_timeout() {
        let mut campaign = Campaign::starting_after(Vote::new_committed(1, 1), Duration::ZERO);
        assert!(next_attempt(&mut campaign, Vote::new(2, 3), &timing(0)) >= 1000);
    }
}
