//! What the controller reads, and what it decides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use restante_proto::ReplicaId;
use restante_proto::monitoring::health::{Impairment, Impairments, LogPosition, PeerStatus, Reach, Suspicion};
use restante_runtime::Instant;

use crate::raft::{LeaderSignals, PeerSignals, Vote};

/// All that one server knows at one moment. It holds facts, and no conclusions that depend on a timeout.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub me: ReplicaId,
    pub raft: RaftView,
    /// Whether Raft is waiting for its disk, so that `raft` is old and Raft takes no commands.
    pub is_raft_blocked: bool,
    /// The impairments that need no timer, such as a drain or a full disk.
    pub impairments: Impairments,
    /// Number of writes that the WAL has completed, and whether another is pending.
    pub writes: u64,
    pub is_writing: bool,
    /// What has arrived from the leader of the current term.
    pub leader: LeaderSignals,
    /// The other members, and any other replica that has sent its status.
    pub peers: BTreeMap<ReplicaId, PeerSignals>,
    /// The replica that an operator has asked for as the leader since the previous step.
    pub requested_leader: Option<ReplicaId>,
}

/// The state of Raft.
#[derive(Debug, Clone)]
pub(crate) struct RaftView {
    pub vote: Vote,
    pub leads: bool,
    /// The sets of voters of which a quorum needs a majority each: two during a membership change, otherwise one.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    pub last_log: LogPosition,
    pub committed: LogPosition,
    pub applied: u64,
    /// The index of the last entry that has left the log.
    pub purged: u64,
    /// On the leader, the last entry that each replica has acked.
    pub acked: BTreeMap<ReplicaId, LogPosition>,
    /// On the leader, when it sent the last append that a quorum has acked.
    pub quorum_acked: Option<Instant>,
}

impl View {
    pub fn term(&self) -> u64 {
        self.raft.vote.leader_id.term
    }

    /// The other server that Raft regards as the leader.
    pub fn followed(&self) -> Option<ReplicaId> {
        let Vote { leader_id, committed } = self.raft.vote;
        (committed && leader_id.voted_for != self.me && !self.is_only_voter()).then_some(leader_id.voted_for)
    }

    /// Whether `id` votes however a pending membership change ends.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        !self.raft.voters.is_empty() && self.raft.voters.iter().all(|voters| voters.contains(&id))
    }

    /// Whether `id` is a member that no quorum includes. A new replica knows no members, and so no non-voters.
    pub fn is_non_voter(&self, id: ReplicaId) -> bool {
        !self.raft.voters.is_empty() && !self.raft.voters.iter().any(|voters| voters.contains(&id))
    }

    pub fn is_only_voter(&self) -> bool {
        self.is_voter(self.me) && self.is_quorum(|id| id == self.me)
    }

    /// Whether the voters that satisfy `includes` are a quorum.
    pub fn is_quorum(&self, includes: impl Fn(ReplicaId) -> bool) -> bool {
        self.raft.voters.iter().all(|voters| voters.iter().filter(|id| includes(**id)).count() > voters.len() / 2)
    }
}

/// The result of one step.
#[derive(Debug)]
pub(crate) struct Actions {
    /// What the server acts on and reports until the next step.
    pub verdict: Verdict,
    pub raft: Option<RaftAction>,
    /// The replicas to which a full-size frame is to be sent.
    pub probes: Vec<ReplicaId>,
    /// Whether to write to the WAL, so that its speed is measured.
    pub probes_disk: bool,
    /// The longest time until the next step.
    pub wait: Duration,
}

/// A command for Raft. None can violate safety, whenever it is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaftAction {
    Heartbeat,
    /// Asks the voters whether they would elect this server, and starts an election if a quorum would.
    PreVote,
    Elect,
    /// Stops proposing for the rest of the term, and asks this replica to start an election.
    Transfer(ReplicaId),
}

/// The controller's conclusions.
#[derive(Debug, Clone)]
pub(crate) struct Verdict {
    /// What this server tells the others.
    pub status: PeerStatus,
    /// The leader of the current term, once this server has heard from it. It may be suspected.
    pub leader: Option<ReplicaId>,
    /// Why this server redirects its clients, if it does.
    pub redirect: Option<Impairment>,
    /// Whether clients are better off at another server, and so should not wait for this one.
    pub is_outranked: bool,
    /// Whether every quorum within reach has a full disk, so that sends would use up the space that is reserved for acks.
    pub is_quorum_full: bool,
    /// The extra time that a commit needs because disks or links are slow. Zero in a healthy cluster.
    pub commit_allowance: Duration,
    /// Whether every quorum within reach has a disk that is reported as slow.
    pub waits_for_disks: bool,
    /// The handover that this leader has begun.
    pub handover: Option<Handover>,
    pub peers: BTreeMap<ReplicaId, PeerVerdict>,
}

/// A transfer of the leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handover {
    pub to: ReplicaId,
    /// What is wrong with the leader, or `None` if an operator has asked for it.
    pub reason: Option<Impairment>,
}

/// The controller's conclusions about another replica.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerVerdict {
    pub reach: Reach,
    /// Those that it reports, and those that this server observes.
    pub impairments: Impairments,
    /// Whether it has been unreachable for so long that its clients and its place may be given to others.
    pub is_down: bool,
    /// Whether it has served no clients for so long that they should be assigned to others.
    pub is_out_of_service: bool,
    /// Whether its last status says that it serves clients.
    pub serves: bool,
    pub standing: Standing,
}

/// How reliable a replica has been, measured by [`Settings::voter_timeout`](crate::Settings::voter_timeout).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    #[default]
    Steady,
    /// It was lost, and has not been caught up for the timeout since.
    Returned,
    /// It has been unreachable or behind for the timeout.
    Lost,
}

impl PeerVerdict {
    pub fn is_caught_up(&self) -> bool {
        self.reach > Reach::None && !self.impairments.contains(&Impairment::Behind)
    }
}

/// A server that has just started serves no clients, because its state may be arbitrarily stale.
impl Default for Verdict {
    fn default() -> Self {
        let mut status = PeerStatus::default();
        let redirect = Some(Impairment::NoLeader);
        status.condition.impairments.extend(redirect);
        Self {
            status,
            leader: None,
            redirect,
            is_outranked: false,
            is_quorum_full: false,
            commit_allowance: Duration::ZERO,
            waits_for_disks: false,
            handover: None,
            peers: BTreeMap::new(),
        }
    }
}

impl Verdict {
    pub fn term(&self) -> u64 {
        self.status.condition.term
    }

    pub fn impairments(&self) -> &Impairments {
        &self.status.condition.impairments
    }

    pub fn has(&self, impairment: Impairment) -> bool {
        self.impairments().contains(&impairment)
    }

    pub fn suspicion(&self) -> Option<Suspicion> {
        self.status.condition.suspicion
    }

    /// How long a write to this server's WAL takes, or zero on a healthy disk.
    pub fn sync_time(&self) -> Duration {
        Duration::from_millis(self.status.sync_ms.unwrap_or(0).into())
    }

    /// The extra time for a request, which may take several commits or wait for an election.
    pub fn request_allowance(&self) -> Duration {
        self.commit_allowance * 4
    }

    pub fn reaches(&self, id: ReplicaId) -> bool {
        self.status.condition.reaches.contains_key(&id)
    }
}
