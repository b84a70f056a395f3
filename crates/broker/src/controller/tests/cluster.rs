//! Connects several controllers through a minimal Raft, whose clients always have a large message to send.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use restante_proto::monitoring::health::{Impairment, LogPosition, Reach};
use restante_proto::{Name, ReplicaId};
use restante_runtime::Instant;

use crate::config::settings::Settings;
use crate::controller::{Controller, RaftAction, RaftView, Verdict, View};
use crate::raft::{LeaderSignals, Vote};

/// The time between two steps of a server. Every message arrives within it.
pub(super) const ROUND: Duration = Duration::from_millis(100);

/// What is wrong with a server itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Has(Impairment),
    StuckDisk,
    Down,
    /// Its entries do not arrive when it leads, which no probe shows.
    CannotReplicate,
}

/// The faults of a cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults {
    pub servers: BTreeMap<ReplicaId, Fault>,
    /// What gets through on the connections that one server opens to another, unless that is everything.
    pub links: BTreeMap<(ReplicaId, ReplicaId), Reach>,
}

impl Faults {
    pub fn has(&self, id: ReplicaId, fault: Fault) -> bool {
        self.servers.get(&id) == Some(&fault)
    }

    pub fn can_store(&self, id: ReplicaId) -> bool {
        !self.has(id, Fault::Down) && !self.has(id, Fault::StuckDisk)
    }

    pub fn reach(&self, from: ReplicaId, to: ReplicaId) -> Reach {
        let is_down = self.has(from, Fault::Down) || self.has(to, Fault::Down);
        if is_down { Reach::None } else { self.links.get(&(from, to)).copied().unwrap_or(Reach::Full) }
    }
}

pub(super) struct Server {
    pub controller: Controller,
    pub view: View,
    pub verdict: Verdict,
    /// Number of probes that it has sent.
    pub probes: usize,
}

pub(super) struct Cluster {
    pub now: Instant,
    pub faults: Faults,
    /// By replica id, from 0.
    pub servers: Vec<Server>,
}

impl Cluster {
    /// Starts a healthy cluster in which the replica 0 leads and all serve.
    pub fn new(size: u64) -> Self {
        Self::with_voters(size, size)
    }

    /// Like [`Self::new`], but only the first `voters` replicas vote.
    pub fn with_voters(size: u64, voters: u64) -> Self {
        let settings = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        let server = |me| {
            let last_log = Default::default();
            let committed = Default::default();
            let applied = Default::default();
            let purged = Default::default();
            let acked = Default::default();
            let quorum_acked = Default::default();
            let vote = Vote::new_committed(1, 0);
            let leads = me == 0;
            let voters = vec![(0..voters).collect()];
            let raft = RaftView { vote, leads, voters, last_log, committed, applied, purged, acked, quorum_acked };
            let is_raft_blocked = Default::default();
            let impairments = Default::default();
            let writes = Default::default();
            let is_writing = Default::default();
            let leader = Default::default();
            let peers = Default::default();
            let requested_leader = Default::default();
            let view =
                View { me, raft, is_raft_blocked, impairments, writes, is_writing, leader, peers, requested_leader };
            Server {
                controller: Controller::new(&settings, StdRng::seed_from_u64(me)),
                view,
                verdict: Verdict::default(),
                probes: 0,
            }
        };
        let mut cluster =
            Self { now: restante_runtime::now(), faults: Faults::default(), servers: (0..size).map(server).collect() };
        cluster.run(ROUND * 4);
        assert_eq!(cluster.serving().len() as u64, size);
        cluster
    }

    pub fn running(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| !self.faults.has(server.view.me, Fault::Down))
    }

    /// The servers that do not redirect their clients.
    pub fn serving(&self) -> Vec<ReplicaId> {
        self.running().filter(|server| server.verdict.redirect.is_none()).map(|server| server.view.me).collect()
    }

    /// The latest term and its leader.
    pub fn leadership(&self) -> (u64, ReplicaId) {
        self.servers.iter().map(|server| (server.view.term(), server.view.raft.vote.leader_id.voted_for)).max().unwrap()
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += ROUND;
            let running: Vec<_> = self.running().map(|server| server.view.me).collect();
            running.into_iter().for_each(|id| self.step(id));
        }
    }

    pub fn view(&mut self, id: ReplicaId) -> &mut View {
        &mut self.servers[id as usize].view
    }

    /// The other servers to which at least `reach` gets through.
    fn reached_by(&self, id: ReplicaId, reach: Reach) -> Vec<ReplicaId> {
        (0..self.servers.len() as u64).filter(|other| *other != id && self.faults.reach(id, *other) >= reach).collect()
    }

    fn step(&mut self, id: ReplicaId) {
        let now = self.now;
        let faults = &self.faults;
        let Server { controller, view, verdict, probes } = &mut self.servers[id as usize];
        view.impairments.clear();
        if let Some(Fault::Has(impairment)) = faults.servers.get(&id) {
            view.impairments.insert(*impairment);
        }
        view.is_writing = faults.has(id, Fault::StuckDisk);
        view.writes += u64::from(!view.is_writing);
        match view.followed().is_some_and(|leader| faults.reach(id, leader) == Reach::Full) {
            true => {
                view.leader.answered_at = Some(now);
                view.leader.answer_due = None;
            }
            false => _ = view.leader.answer_due.get_or_insert(now),
        }
        let actions = controller.step(now, view);
        *probes += actions.probes.len();
        for probed in actions.probes.into_iter().filter(|probed| faults.reach(id, *probed) == Reach::Full) {
            view.peers.entry(probed).or_default().probes_answered += 1;
        }
        *verdict = actions.verdict;
        view.requested_leader = None;
        self.send_status(id);
        match actions.raft {
            Some(RaftAction::Heartbeat) => self.replicate(id),
            Some(RaftAction::PreVote | RaftAction::Elect) => self.elect(id, false),
            Some(RaftAction::Transfer(to)) => {
                let last_log = self.view(id).raft.last_log;
                if self.faults.reach(id, to) > Reach::None
                    && self.view(to).raft.last_log == last_log
                    && self.view(to).followed() == Some(id)
                {
                    self.elect(to, true);
                }
            }
            None => {}
        }
    }

    fn send_status(&mut self, id: ReplicaId) {
        let now = self.now;
        let status = Arc::new(self.servers[id as usize].verdict.status.clone());
        for other in self.reached_by(id, Reach::None) {
            let is_asked = self.faults.reach(other, id) > Reach::None;
            let asks = self.faults.reach(id, other) > Reach::None;
            let peer = self.view(other).peers.entry(id).or_default();
            peer.answered_at = if is_asked { Some(now) } else { peer.answered_at };
            if is_asked || asks {
                peer.status = Some(status.clone());
                peer.heard_at = Some(now);
            }
        }
    }

    fn is_quorum(&self, id: ReplicaId, others: &[ReplicaId]) -> bool {
        self.servers[id as usize].view.is_quorum(|voter| voter == id || others.contains(&voter))
    }

    fn adopt(&mut self, id: ReplicaId, vote: Vote) {
        let view = self.view(id);
        if view.raft.vote != vote {
            view.raft.vote = vote;
            view.raft.leads = false;
            view.leader = LeaderSignals::default();
        }
    }

    fn replicate(&mut self, id: ReplicaId) {
        let now = self.now;
        let term = self.view(id).term();
        let mut raft = self.view(id).raft.clone();
        if raft.last_log == raft.committed || raft.last_log.term < term {
            raft.last_log = LogPosition { term, index: raft.last_log.index + 1 };
        }
        let mut followers = self.reached_by(id, Reach::Small);
        for &follower in &followers {
            let vote = self.view(follower).raft.vote;
            if vote.leader_id.term > term {
                return self.adopt(id, Vote { committed: false, ..vote });
            }
            self.adopt(follower, raft.vote);
            self.view(follower).leader.heard_at = Some(now);
        }
        followers.retain(|follower| self.faults.can_store(*follower));
        if self.is_quorum(id, &followers) {
            raft.quorum_acked = Some(now);
        }
        followers
            .retain(|it| self.faults.reach(id, *it) == Reach::Full && !self.faults.has(id, Fault::CannotReplicate));
        if self.is_quorum(id, &followers) && self.faults.can_store(id) {
            raft.committed = raft.last_log;
            raft.applied = raft.last_log.index;
        }
        for follower in followers {
            raft.acked.insert(follower, raft.last_log);
            let copy = &mut self.view(follower).raft;
            copy.last_log = raft.last_log;
            copy.committed = raft.committed;
            copy.applied = raft.applied;
        }
        self.view(id).raft = raft;
    }

    fn elect(&mut self, id: ReplicaId, is_transfer: bool) {
        let last_log = self.view(id).raft.last_log;
        let mut voters = self.reached_by(id, Reach::Small);
        voters.retain(|voter| {
            let Server { view, verdict, .. } = &self.servers[*voter as usize];
            let is_loyal = match view.raft.leads {
                true => view.raft.quorum_acked.is_some_and(|at| self.now < at + ROUND * 15),
                false => {
                    view.leader.heard_at.is_some() && (verdict.suspicion().is_none() || verdict.term() < view.term())
                }
            };
            (is_transfer || !is_loyal) && self.faults.can_store(*voter) && view.raft.last_log <= last_log
        });
        if self.view(id).is_voter(id) && self.is_quorum(id, &voters) && self.faults.can_store(id) {
            let vote = Vote::new_committed(self.leadership().0 + 1, id);
            voters.into_iter().chain([id]).for_each(|voter| self.adopt(voter, vote));
            self.view(id).raft.leads = true;
            self.view(id).raft.acked.clear();
            self.replicate(id);
        }
    }
}
