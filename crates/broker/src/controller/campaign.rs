//! Decides when a server without a usable leader asks for votes.
//!
//! Every election starts with a pre-vote (Ongaro's dissertation, §9.6). A server grants one only if it cannot use the
//! leader either, so a leader is replaced only if a majority agrees.
//!
//! openraft ignores these commands on a non-voter, unless its demotion is still uncommitted. Its log may then be the
//! longest, so it must be able to win.

use std::cmp::Reverse;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use restante_proto::ReplicaId;
use restante_proto::monitoring::health::Impairment::{Learner, NoLeader};
use restante_proto::monitoring::health::{Impairments, PeerStatus, Suspicion};

use super::Step;
use super::rank::Duty;
use super::view::{RaftAction, Verdict};
use crate::raft::Vote;

/// Minimum time between the first attempts of two servers.
const STAGGER_MIN: Duration = Duration::from_millis(30);
/// Minimum time between two attempts of one server.
const RETRY_MIN: Duration = Duration::from_millis(100);

/// The schedule of a server's attempts to become leader. It lasts until the server leads or trusts a leader.
#[derive(Debug)]
pub(super) struct Campaign {
    /// This server's vote at the previous step.
    vote: Vote,
    /// Time left until the next attempt.
    pub wait: Duration,
    /// Number of elections that this server has started.
    elections: u32,
    /// Whether this server has skipped the backoff after a split vote, or after an election in which it refused its vote.
    /// It does so only once, because elections on slow disks need the backoff.
    has_retried_early: bool,
    /// For how long the election in which this server has voted has waited for other servers.
    awaited: Option<Duration>,
}

impl Campaign {
    pub fn new(step: &Step<'_>, verdict: &Verdict, is_first_step: bool, rng: &mut StdRng) -> Self {
        let view = step.view;
        let vote = step.view.raft.vote;
        let mut campaign = Self { vote, wait: Duration::ZERO, elections: 0, has_retried_early: false, awaited: None };
        // The followers of a restarted leader would only wait for it. In a new cluster, every server has its own vote.
        let is_unopposed = match vote.leader_id.voted_for == view.me {
            true => is_first_step && view.raft.applied > 0,
            false => view.is_only_voter(),
        };
        if view.followed().is_some() {
            campaign.wait = head_start_of_others(step, verdict);
        } else if !is_unopposed {
            campaign.await_election(step, rng);
        }
        // The time before this step is not part of the campaign.
        campaign.wait += step.elapsed;
        campaign
    }

    pub fn step(&mut self, step: &Step<'_>, verdict: &Verdict, rng: &mut StdRng) -> Option<RaftAction> {
        let view = step.view;
        if view.raft.vote != self.vote {
            self.await_election(step, rng);
            return None;
        }
        // An election waits for votes to be synced, so time spent on the local disk does not count against it.
        let is_syncing_vote = !self.vote.committed && view.is_writing;
        // An unfit server would do no better than a leader that is alive, and an election on slow disks takes long.
        // A server whose demotion is uncommitted is fit enough, because no other may have the entries to win.
        let is_fit = Duty::Lead.is_possible(&(verdict.impairments() - &[Learner].into())) && !step.is_quorum_slow();
        if is_syncing_vote || (!is_fit && is_leader_heard(step, verdict)) {
            self.wait = self.wait.max(RETRY_MIN);
            return None;
        }
        if view.followed().is_some() && has_won_pre_vote(step) {
            return Some(RaftAction::Elect);
        }
        // The voters and then the winner must sync, and another election would make them start again.
        self.awaited = self.awaited.map(|time| time + step.elapsed);
        if self.awaited.is_some_and(|time| time < step.timing.disk_allowance()) && !are_all_rivals(step) {
            self.wait = self.wait.max(RETRY_MIN);
            return None;
        }
        self.wait = self.wait.saturating_sub(step.elapsed);
        if !self.has_retried_early
            && let Some(delay) = early_retry(step, verdict)
        {
            // If a rival has won after all, its first append arrives within this time.
            self.wait = self.wait.min(RETRY_MIN + step.timing.round_trip / 2 + delay);
            self.has_retried_early = true;
        }
        self.wait.is_zero().then(|| {
            // A pre-vote disturbs no other server, so it is repeated without backoff.
            self.wait = retry_delay(step, 0, rng);
            if view.is_only_voter() { RaftAction::Elect } else { RaftAction::PreVote }
        })
    }

    /// Gives the election in which this server has voted time to finish.
    fn await_election(&mut self, step: &Step<'_>, rng: &mut StdRng) {
        self.vote = step.view.raft.vote;
        self.awaited = (!self.vote.committed).then_some(Duration::ZERO);
        self.wait = if self.vote.leader_id.voted_for == step.view.me {
            self.elections += 1;
            retry_delay(step, self.elections - 1, rng)
        } else {
            rng.random_range(step.timing.election.0..=step.timing.election.1)
        };
    }
}

/// Whether this server, or a voter other than its leader, hears a leader. Two unfit servers without a link to each
/// other would otherwise depose each other in turn.
fn is_leader_heard(step: &Step<'_>, verdict: &Verdict) -> bool {
    let others =
        step.peers.iter().filter(|(id, _)| Some(**id) != step.view.followed() && !step.view.is_non_voter(**id));
    let mut conditions = others.filter_map(|(_, peer)| peer.status).chain([&verdict.status]).map(|it| &it.condition);
    conditions.any(|it| {
        it.term >= step.view.term()
            && it.suspicion.map_or(!it.impairments.contains(&NoLeader), Suspicion::is_leader_alive)
    })
}

/// The delay before the first attempt. Followers notice a failure at the same moment, and would split the vote if they
/// all campaigned then. A low rank only delays a server, because the better ones may lack entries.
fn head_start_of_others(step: &Step<'_>, verdict: &Verdict) -> Duration {
    let view = step.view;
    let timing = step.timing;
    let rank = |impairments: &Impairments| Duty::Lead.rank(impairments, verdict.is_quorum_full);
    // After a silence the statuses show the logs as they are, and a server that lacks entries may not be elected.
    let log = |status: Option<&PeerStatus>| {
        Reverse(status.filter(|_| verdict.suspicion() == Some(Suspicion::Silent)).map(|it| it.last_log))
    };
    let own = (rank(verdict.impairments()), log(Some(&verdict.status)), view.me);
    let rivals = verdict.peers.iter().filter(|(id, _)| Some(**id) != view.followed());
    let places = rivals.map(|(id, peer)| (rank(&peer.impairments), log(step.peer(*id).status), *id));
    let ahead: Vec<_> = places.filter(|place| *place < own).collect();
    let is_outranked = ahead.iter().any(|(rank, ..)| *rank < own.0);
    let stagger = (STAGGER_MIN + timing.request()) * ahead.len() as u32;
    if is_outranked { stagger.max(timing.hold()) } else { stagger }
}

/// Whether every voter within reach has voted for itself, so that the election has failed.
fn are_all_rivals(step: &Step<'_>) -> bool {
    let mut voters = step.view.peers.iter().filter(|(id, _)| step.is_up(**id) && !step.view.is_non_voter(**id));
    voters.all(|(_, peer)| peer.rival_term == Some(step.view.term()))
}

/// If the current election has probably failed, returns for how long this server lets others start the next one first.
fn early_retry(step: &Step<'_>, verdict: &Verdict) -> Option<Duration> {
    if leads_split_vote(step) {
        return Some(Duration::ZERO);
    }
    is_ahead_of_candidate(step).then(|| head_start_of_others(step, verdict))
}

/// Whether the candidate of the current term lacks entries that this server has, and so cannot have got its vote. That happens
/// if the leader appends between the pre-vote and the vote.
fn is_ahead_of_candidate(step: &Step<'_>) -> bool {
    let view = step.view;
    let candidate = step.peer(view.raft.vote.leader_id.voted_for).status;
    !view.raft.vote.committed
        && candidate.is_some_and(|it| it.condition.term == view.term() && it.last_log < view.raft.last_log)
}

/// Whether the vote is split and this candidate should retry first. The longest log decides, and then the lowest
/// replica id.
fn leads_split_vote(step: &Step<'_>) -> bool {
    let view = step.view;
    let mut rivals = view.peers.iter().filter(|(_, peer)| peer.rival_term == Some(view.term())).peekable();
    let own = (Some(view.raft.last_log), Reverse(view.me));
    let is_candidate = view.raft.vote.leader_id.voted_for == view.me && !view.raft.vote.committed;
    is_candidate
        && rivals.peek().is_some()
        && rivals.all(|(id, _)| (step.peer(*id).status.map(|it| it.last_log), Reverse(*id)) < own)
}

/// A random delay that doubles with each failed election, in case the voters' disks need longer.
fn retry_delay(step: &Step<'_>, failed_elections: u32, rng: &mut StdRng) -> Duration {
    let delay = (RETRY_MIN + step.timing.request()).saturating_mul(1 << failed_elections.min(16));
    let delay = delay.min(step.timing.election.1);
    rng.random_range(delay..=delay * 2)
}

/// Whether a quorum has granted this server's pre-vote, and openraft has had the time to act on that but has not.
/// Version 0.10.2 discards its tally whenever an append arrives, so it never wins against a leader that sends.
fn has_won_pre_vote(&Step { now, view, timing, .. }: &Step<'_>) -> bool {
    let has_granted = |id: ReplicaId| {
        let grant = view.peers.get(&id).and_then(|peer| peer.pre_vote);
        grant.is_some_and(|(term, at)| {
            term == view.term() + 1 && (at + STAGGER_MIN..=at + timing.election.0).contains(&now)
        })
    };
    view.peers.keys().any(|id| has_granted(*id)) && view.is_quorum(|id| id == view.me || has_granted(id))
}
