//! Decides who leads and who serves clients.
//!
//! [`Controller::step`] is pure: it turns the time and a [`View`] into [`Actions`], and owns every timer for elections,
//! handovers, redirects and readiness. Each server runs one, and the servers exchange the statuses that result.
//!
//! - One rank orders the servers by their impairments.
//! - Leadership and clients leave a working server only for one that is caught up and has been strictly better for a
//!   while, so equals never trade places.
//! - Only acknowledged progress resets a timer.
//! - Raft alone decides safety. The controller only chooses when to ask it for a heartbeat, an election or a transfer.

mod absence;
mod campaign;
mod disk;
mod links;
mod office;
mod progress;
mod rank;
mod service;
#[cfg(test)]
mod tests;
mod time;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use restante_proto::ReplicaId;
use restante_proto::monitoring::health::Impairment::{self, *};
use restante_proto::monitoring::health::{Condition, Impairments, PeerStatus, Reach, Suspicion};
use restante_runtime::Instant;

use self::campaign::Campaign;
use self::disk::Disk;
pub(crate) use self::disk::SLOW_SYNC_TIME;
use self::links::{LinkTimers, Peer};
use self::office::{Office, Penalty};
pub(crate) use self::progress::ACK_LAG_ENTRIES;
use self::progress::{Commits, FollowerProgress, Judgement, LeaderProgress};
use self::rank::Duty;
use self::service::Service;
pub(crate) use self::time::STATUS_INTERVAL;
use self::time::Timing;
pub(crate) use self::view::{Actions, PeerVerdict, RaftAction, RaftView, Standing, Verdict, View};
use crate::config::settings::Settings;
use crate::raft::SYNCS_PER_COMMIT;

/// The timers of one server.
#[derive(Debug)]
pub(crate) struct Controller {
    timing: Timing,
    rng: StdRng,
    last_step: Option<Instant>,
    links: BTreeMap<ReplicaId, LinkTimers>,
    disk: Disk,
    term: Term,
    /// Set while this server has no leader that it trusts.
    campaign: Option<Campaign>,
    penalty: Penalty,
    service: Service,
    /// Whether this server served at the previous step.
    served: bool,
}

/// The timers of one Raft term. They are reset when the leader changes.
#[derive(Debug, Default)]
struct Term {
    number: u64,
    /// Set if this server leads.
    office: Option<Office>,
    as_leader: LeaderProgress,
    as_follower: FollowerProgress,
    commits: Commits,
}

/// What all parts of the controller know in one step.
struct Step<'a> {
    now: Instant,
    /// The time for which this process has run since the previous step.
    elapsed: Duration,
    view: &'a View,
    timing: Timing,
    peers: BTreeMap<ReplicaId, Peer<'a>>,
    /// How long the pending write to the WAL has taken so far.
    write_time: Duration,
    is_disk_slow: bool,
    is_disk_stalled: bool,
}

impl Step<'_> {
    fn peer(&self, id: ReplicaId) -> Peer<'_> {
        self.peers.get(&id).copied().unwrap_or_default()
    }

    fn leader_status(&self) -> Option<&PeerStatus> {
        self.peer(self.view.followed()?).status.filter(|status| status.condition.term == self.view.term())
    }

    fn reaches_quorum(&self) -> bool {
        self.view.is_quorum(|id| id == self.view.me || self.peer(id).mutual_reach > Reach::None)
    }

    /// Whether some link is faulty, and the sound ones do not lead to a quorum that can store entries.
    fn has_poor_links(&self) -> bool {
        let is_sound = |id| id == self.view.me || self.peer(id).mutual_reach == Reach::Full;
        !self.view.raft.voters.iter().flatten().all(|id| is_sound(*id))
            && !self.view.is_quorum(|id| is_sound(id) && !self.peer(id).has(DiskStalled))
    }

    fn is_quorum_full(&self) -> bool {
        self.affects_every_quorum(DiskFull, self.view.impairments.contains(&DiskFull))
    }

    fn is_quorum_slow(&self) -> bool {
        self.affects_every_quorum(DiskSlow, self.is_disk_slow)
    }

    /// Whether there are quorums within reach, and each has a server with `impairment`.
    fn affects_every_quorum(&self, impairment: Impairment, is_own: bool) -> bool {
        let is_impaired = |id| if id == self.view.me { is_own } else { self.peer(id).has(impairment) };
        self.view.is_quorum(|id| self.is_up(id)) && !self.view.is_quorum(|id| self.is_up(id) && !is_impaired(id))
    }

    fn is_up(&self, id: ReplicaId) -> bool {
        // The leader may reach a server that this one does not hear.
        let is_reached = || self.leader_status().is_some_and(|it| it.condition.reaches.contains_key(&id));
        id == self.view.me || self.peer(id).status.is_some() || is_reached()
    }

    /// Computes [`Timing::sync`], given the time of this server's writes.
    fn quorum_sync_time(&self, own: Duration) -> Duration {
        let time_of = |id| match id == self.view.me {
            true => (!self.is_disk_stalled).then_some(own),
            false => self.view.peers.get(&id).filter(|_| self.is_up(id))?.sync_time(),
        };
        let suffices = |time: &Duration| self.view.is_quorum(|id| time_of(id).is_some_and(|it| it <= *time));
        self.view.raft.voters.iter().flatten().filter_map(|id| time_of(*id)).filter(suffices).min().unwrap_or_default()
    }

    /// Those of a server's impairments that count for its rank. If every commit waits for a slow disk, moving a duty to
    /// a faster one gains nothing.
    fn ranked(&self, impairments: &Impairments) -> Impairments {
        impairments.iter().copied().filter(|it| *it != DiskSlow || self.timing.sync < self.timing.answer).collect()
    }

    /// Those of this server's impairments for which it gives up a duty. One slow write is common on a busy disk, so it
    /// only keeps further duties away, unless it takes half the stall timeout.
    fn reasons_to_move(&self, own: &Impairments) -> Impairments {
        self.ranked(own)
            .into_iter()
            .filter(|it| *it != DiskSlow || self.write_time >= self.timing.disk_stall / 2)
            .collect()
    }
}

impl Controller {
    pub fn new(settings: &Settings, rng: StdRng) -> Self {
        let last_step = Default::default();
        let links = Default::default();
        let disk = Default::default();
        let term = Default::default();
        let campaign = Default::default();
        let penalty = Default::default();
        let service = Default::default();
        Self {
            timing: Timing::new(settings),
            rng,
            last_step,
            links,
            disk,
            term,
            campaign,
            penalty,
            service,
            served: false,
        }
    }

    /// Advances all timers to `now`. Call it again after [`Actions::wait`], or sooner if the view changes.
    pub fn step(&mut self, now: Instant, view: &View) -> Actions {
        let is_first_step = self.last_step.is_none();
        let step = self.observe(now, view);
        self.follow_term(&step);
        let mut verdict = self.judge(&step);
        self.served = verdict.status.condition.serves;
        let raft = if view.is_raft_blocked { None } else { self.drive_raft(&step, &verdict, is_first_step) };
        verdict.handover = self.term.office.as_ref().and_then(|office| office.handover);
        // A server that has just found a leader looks again soon, so that it serves without delay.
        let is_resuming = verdict.leader.is_some() && verdict.suspicion().is_none() && verdict.redirect >= Some(Behind);
        let tick = step.timing.tick() / if is_resuming { 4 } else { 1 };
        let due = self.term.office.as_ref().map(|it| it.wait).or(self.campaign.as_ref().map(|it| it.wait));
        // A probe must neither delay an election nor use up the space that is kept for votes.
        let may_write = view.raft.vote.committed && !verdict.has(DiskFull) && !verdict.has(OutOfSpace);
        let probes_disk = may_write && self.disk.is_probe_due();
        Actions {
            probes: self.choose_probes(&step, &verdict),
            probes_disk,
            verdict,
            raft,
            wait: due.unwrap_or(tick).min(tick),
        }
    }

    fn observe<'a>(&mut self, now: Instant, view: &'a View) -> Step<'a> {
        // A step counts for at most two ticks, so that a pause of this process is not blamed on its disk or its peers.
        let elapsed =
            now.saturating_duration_since(self.last_step.replace(now).unwrap_or(now)).min(self.timing.tick() * 2);
        self.links.retain(|id, _| view.peers.contains_key(id));
        let mut judge =
            |id, peer| self.links.entry(id).or_default().judge(view.me, peer, self.served, &self.timing, elapsed);
        let peers: BTreeMap<_, _> = view.peers.iter().map(|(id, peer)| (*id, judge(*id, peer))).collect();
        let reached = view.peers.iter().filter(|(id, _)| peers[id].reach > Reach::None && !view.is_non_voter(**id));
        self.timing.round_trip = reached.map(|(_, peer)| peer.round_trip()).max().unwrap_or_default();
        let write_time = self.disk.write_time(view, &self.timing, elapsed);
        let timing = self.timing;
        let is_disk_slow = self.disk.is_slow();
        let mut step = Step { now, elapsed, view, timing, peers, write_time, is_disk_slow, is_disk_stalled: false };
        // Giving up a disk that no quorum can do without stops the cluster, so it gets longer to prove that it is only slow.
        let stall_timeout = timing.disk_stall * if step.is_quorum_slow() { 2 } else { 1 };
        step.is_disk_stalled = write_time > stall_timeout.max(self.disk.usual_time() * SYNCS_PER_COMMIT);
        step.timing.sync = step.quorum_sync_time(self.disk.sync_time());
        step
    }

    fn follow_term(&mut self, step: &Step<'_>) {
        let number = step.view.term();
        let leads = step.view.raft.leads;
        self.penalty.left = self.penalty.left.saturating_sub(step.elapsed);
        if (number, leads) != (self.term.number, self.term.office.is_some()) {
            let next = Term { number, office: leads.then(Office::default), ..Term::default() };
            if let Some(office) = std::mem::replace(&mut self.term, next).office {
                self.penalty.on_leaving(&office, step);
            }
        }
    }

    fn judge(&mut self, step: &Step<'_>) -> Verdict {
        let view = step.view;
        let raft = &step.view.raft;
        let (leader, Judgement { suspicion, waited }) = match view.followed() {
            _ if raft.leads => (Some(view.me), self.term.as_leader.judge(step)),
            // After a restart, Raft still names the leader of the stored vote, which may be long gone.
            Some(leader) => (view.leader.heard_at.map(|_| leader), self.term.as_follower.judge(step)),
            None => (None, Judgement::default()),
        };
        let has_leader = leader.is_some() && suspicion.is_none();
        // A leader knows the commit index only once it has committed an entry of its own term.
        let is_commit_known = (has_leader || raft.leads) && raft.committed.term == view.term();
        let reported = view.leader.committed.max(step.leader_status().map_or(0, |status| status.committed));
        self.term.commits.record(is_commit_known.then_some(raft.committed.index.max(reported)), step);

        let impairments = self.impairments(step, has_leader);
        let is_quorum_full = step.is_quorum_full();
        let redirect = self.service.step(step, &impairments, is_quorum_full);
        let is_leader_stalled = step.leader_status().is_some_and(|status| status.condition.suspicion.is_some());
        let works = Duty::Serve.is_possible(&impairments) && !is_leader_stalled;
        let condition = Condition {
            term: view.term(),
            serves: works && redirect.is_none() && !impairments.contains(&Stopping),
            impairments,
            suspicion,
            is_waiting: waited >= step.timing.doubt()
                || view.leader.request_dial_failed_at.is_some_and(|at| step.now < at + step.timing.hold()),
            reaches: step
                .peers
                .iter()
                .map(|(id, peer)| (*id, peer.reach))
                .filter(|(_, it)| *it > Reach::None)
                .collect(),
        };
        let status = PeerStatus {
            condition,
            last_log: raft.last_log,
            committed: raft.committed.index,
            applied: raft.applied,
            progress: self.term.as_follower.advances,
            sync_ms: Some(self.disk.sync_time().as_millis() as u32),
        };
        let mut peers: BTreeMap<_, _> = step.peers.keys().map(|id| (*id, self.judge_peer(step, *id))).collect();
        let elapsed = if has_leader { step.elapsed } else { Duration::ZERO };
        for (id, peer) in &mut peers {
            let absence = &mut self.links.entry(*id).or_default().absence;
            peer.standing = absence.judge(peer.is_caught_up(), step.timing.voter_timeout, elapsed);
        }
        Verdict {
            status,
            leader,
            redirect,
            is_outranked: self.service.must_yield,
            is_quorum_full,
            commit_allowance: step.timing.commit_allowance(),
            waits_for_disks: step.timing.sync >= SLOW_SYNC_TIME || step.is_quorum_slow(),
            handover: None,
            peers,
        }
    }

    fn impairments(&self, step: &Step<'_>, has_leader: bool) -> Impairments {
        let view = step.view;
        let raft = &step.view.raft;
        let is_behind = has_leader && !self.term.commits.is_caught_up(raft.applied, None, step);
        let has_quorum = step.reaches_quorum();
        let has_poor_links = has_quorum && step.has_poor_links();
        // A leader whose own links are at fault is about to be replaced, and clients are best off where they are.
        let is_cut_off_from = |leader| {
            let leader = step.peer(leader);
            leader.reach == Reach::Small && (has_poor_links || !leader.has(PoorLinks))
        };
        let timed = [
            (Deposed, !raft.leads && !self.penalty.left.is_zero()),
            (PoorLinkToLeader, view.followed().is_some_and(is_cut_off_from)),
            (PoorLinks, has_poor_links),
            (DiskSlow, step.is_disk_slow),
            (NoQuorum, !has_quorum),
            (Behind, is_behind),
            // A follower must also have seen that its commands get to the leader.
            (NoLeader, !has_leader || !(raft.leads || is_behind || view.leader.answered_at.is_some())),
            (DiskStalled, step.is_disk_stalled),
            // A demoted server may have to lead until its demotion is committed.
            (Learner, if raft.leads { view.is_non_voter(view.me) } else { !view.is_voter(view.me) }),
        ];
        let timed = timed.into_iter().filter_map(|(impairment, applies)| applies.then_some(impairment));
        view.impairments.iter().copied().chain(timed).collect()
    }

    fn judge_peer(&self, step: &Step<'_>, id: ReplicaId) -> PeerVerdict {
        let peer = step.peer(id);
        let raft = &step.view.raft;
        let mut verdict = peer.verdict();
        verdict.impairments.extend((!step.view.is_voter(id)).then_some(Learner));
        if let Some((office, status)) = self.term.office.as_ref().zip(peer.status) {
            // In an idle cluster, the indexes do not show that appends are lost. A handover ends the heartbeats.
            let gets_appends = status.condition.suspicion != Some(Suspicion::Silent) || office.handover.is_some();
            let acked = raft.acked.get(&id).map_or(0, |position| position.index);
            let is_caught_up = gets_appends && self.term.commits.is_caught_up(status.applied, Some(acked), step);
            verdict.impairments.extend((!is_caught_up).then_some(Behind));
        }
        verdict
    }

    fn drive_raft(&mut self, step: &Step<'_>, verdict: &Verdict, is_first_step: bool) -> Option<RaftAction> {
        let is_trusting = step.view.followed().is_some() && verdict.suspicion().is_none();
        if is_trusting || step.view.raft.leads {
            self.campaign = None;
            return self.term.office.as_mut()?.step(step, verdict);
        }
        let campaign = self.campaign.get_or_insert_with(|| Campaign::new(step, verdict, is_first_step, &mut self.rng));
        campaign.step(step, verdict, &mut self.rng).filter(|_| !verdict.has(DiskStalled))
    }

    /// While a voter waits, any link between voters may be the cause. While a non-voter waits, only its own links to
    /// the voters are probed, so that the cost of a slow server does not grow with the square of the cluster. They
    /// are also probed while the leader's links are poor, because its successor may be behind such a link.
    fn choose_probes(&mut self, step: &Step<'_>, verdict: &Verdict) -> Vec<ReplicaId> {
        let view = step.view;
        let waits = |id| {
            let status = if id == view.me { Some(&verdict.status) } else { step.peer(id).status };
            status.is_some_and(|status| status.condition.is_waiting)
        };
        let is_voter_waiting = step.peers.keys().chain([&view.me]).any(|id| !view.is_non_voter(*id) && waits(*id));
        let has_poor_leader = view.followed().is_some_and(|leader| step.peer(leader).has(PoorLinks));
        let is_suspect = |id| match (view.is_non_voter(view.me), view.is_non_voter(id)) {
            (false, false) => is_voter_waiting,
            (false, true) => waits(id),
            (true, false) => waits(view.me) || has_poor_leader,
            (true, true) => false,
        };
        let links = self.links.iter_mut().filter(|(id, _)| verdict.reaches(**id));
        links
            .filter_map(|(id, link)| link.is_probe_due(&view.peers[id], is_suspect(*id), &step.timing).then_some(*id))
            .collect()
    }
}
