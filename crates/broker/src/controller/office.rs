//! What a leader does: it sends heartbeats until a better server exists, and then hands over.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::ReplicaId;
use restante_proto::monitoring::health::Impairment::{self, *};
use restante_proto::monitoring::health::Impairments;

use super::Step;
use super::rank::Duty;
use super::time::Stopwatch;
use super::view::{Handover, RaftAction, Verdict};

/// The longest time for which a server counts as [`Deposed`].
const PENALTY_MAX: Duration = Duration::from_secs(300);

/// The timers of one term as the leader.
#[derive(Debug, Default)]
pub(super) struct Office {
    tenure: Duration,
    /// For how long each peer has been a better leader.
    better: BTreeMap<ReplicaId, Stopwatch>,
    pub handover: Option<Handover>,
    /// Time left until the next heartbeat, or until the handover is repeated.
    pub wait: Duration,
}

impl Office {
    pub fn step(&mut self, step: &Step<'_>, verdict: &Verdict) -> Option<RaftAction> {
        self.tenure += step.elapsed;
        let chosen = self.choose_handover(step, verdict);
        let is_new = std::mem::replace(&mut self.handover, chosen) != chosen;
        self.wait = if is_new { Duration::ZERO } else { self.wait.saturating_sub(step.elapsed) };
        if !self.wait.is_zero() {
            return None;
        }
        self.wait = step.timing.heartbeat + chosen.map_or(Duration::ZERO, |_| step.timing.request());
        match chosen {
            Some(handover) => Some(RaftAction::Transfer(handover.to)),
            None => (!verdict.has(DiskStalled)).then_some(RaftAction::Heartbeat),
        }
    }

    fn choose_handover(&mut self, step: &Step<'_>, verdict: &Verdict) -> Option<Handover> {
        let rank = |impairments: &Impairments| Duty::Lead.rank(impairments, verdict.is_quorum_full);
        let order = |id: &ReplicaId| (rank(&verdict.peers[id].impairments), Reverse(step.view.raft.acked.get(id)));
        let is_able =
            |id: &ReplicaId| verdict.peers.get(id).is_some_and(|it| it.is_caught_up()) && step.view.is_voter(*id);
        if let Some(begun) = self.handover {
            // Raft cannot take a handover back, so any server will do if the successor fails.
            let to = Some(begun.to)
                .filter(is_able)
                .or_else(|| verdict.peers.keys().copied().filter(is_able).min_by_key(order));
            return Some(Handover { to: to.unwrap_or(begun.to), ..begun });
        }
        if let Some(to) = step.view.requested_leader {
            return Some(Handover { to, reason: None });
        }
        let own = &step.reasons_to_move(verdict.impairments());
        let is_fit = Duty::Lead.is_possible(own);
        let can_elect = !step.is_quorum_slow() || step.timing.sync >= step.timing.answer;
        let hold = match is_fit {
            // These do not pass by themselves, so waiting gains nothing.
            _ if [Drained, Removed, Halted, Stopping].iter().any(|it| own.contains(it)) => Duration::ZERO,
            true => step.timing.hold() * 2,
            false => step.timing.hold(),
        };
        self.better.retain(|id, _| verdict.peers.contains_key(id));
        let successors = verdict.peers.iter().filter(|(id, peer)| {
            // A follower that cannot use a fit leader has a fault that its rank does not show.
            let is_suspect = is_fit && peer.impairments.contains(&NoLeader);
            // The successor may reach a quorum with space, and must not rank this server higher in that case.
            let outranks =
                |is_full| Duty::Lead.rank(&step.ranked(&peer.impairments), is_full) < Duty::Lead.rank(own, is_full);
            let reaches_quorum = ![NoQuorum, PoorLinks].iter().any(|it| peer.impairments.contains(it));
            let can_win = can_elect && is_able(id) && reaches_quorum;
            let is_better = can_win && !is_suspect && outranks(verdict.is_quorum_full) && outranks(false);
            self.better.entry(**id).or_default().has_held(is_better, hold, step.elapsed)
        });
        let to = successors.map(|(id, _)| *id).min_by_key(order)?;
        Some(Handover { to, reason: Duty::Lead.worst(&(own - &verdict.peers[&to].impairments)) })
    }
}

impl Verdict {
    /// Returns, on the leader, why an operator cannot make the replica `id` the leader.
    pub fn obstacle_to_leading(&self, id: ReplicaId) -> Option<Impairment> {
        let Some(peer) = self.peers.get(&id) else { return Some(Learner) };
        // Whatever makes it worse than this leader would move the leadership straight back.
        let is_obstacle = |impairment: &Impairment| match impairment {
            Deposed => false,
            Damaged | DiskFull => !self.has(*impairment),
            _ => true,
        };
        peer.impairments.iter().copied().rfind(is_obstacle)
    }
}

/// Lowers the rank of a server that has failed as the leader. Some faults show only while it leads, and it would
/// otherwise get the leadership back at once. The penalty doubles with each failure in a row.
#[derive(Debug, Default)]
pub(super) struct Penalty {
    last: Duration,
    pub left: Duration,
}

impl Penalty {
    pub fn on_leaving(&mut self, office: &Office, step: &Step<'_>) {
        let first = (step.timing.progress() - step.timing.disk_allowance()) * 2;
        self.last = match office.handover {
            Some(Handover { reason, .. }) if reason < Some(Deposed) => Duration::ZERO,
            _ if office.tenure > first * 2 => first,
            _ => (self.last * 2).max(first).min(PENALTY_MAX),
        };
        self.left = self.last;
    }
}
