//! Sends heartbeats, detects a failed leader and starts elections.
//!
//! openraft's own timers are switched off, because they only measure silence and are fixed at startup. Here a follower
//! also reacts to a refused connection, which makes failover fast although the election timeout is long, and to a leader
//! that sends heartbeats but is of no use. Every election starts with a pre-vote (Ongaro's dissertation, §9.6), and a
//! server grants one only if it cannot use the leader either, so a leader is replaced only if a majority agrees.

mod campaign;
mod detector;
mod progress;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::ReplicaId;
use restante_proto::cluster::Severity;
use restante_runtime as runtime;
use restante_runtime::Probe;

use self::campaign::{Campaign, Timing};
use self::detector::FailureDetector;
use self::progress::{ProgressMonitor, ProgressSample};
use crate::raft::{Member, Suspicion, TypeConfig, Vote, end_lease};
use crate::replica::Replica;

/// The part of Raft's state that elections depend on.
struct RaftView {
    vote: Vote,
    leads: bool,
    voters: Vec<ReplicaId>,
    /// The sets of voters of which a quorum needs a majority each: two during a membership change, otherwise one.
    configs: Vec<BTreeSet<ReplicaId>>,
}

/// Runs heartbeats and elections until Raft stops.
pub(crate) async fn run_elections(replica: Arc<Replica>) {
    // An error means that Raft has stopped, which the node detects.
    let _ = Elections::new(&replica).run().await;
}

struct Elections<'a> {
    replica: &'a Replica,
    detector: FailureDetector,
    progress: ProgressMonitor,
    /// Set while this server has no leader that it trusts.
    campaign: Option<Campaign>,
    /// Whether a link that is too slow for elections has been logged.
    has_warned: bool,
}

impl<'a> Elections<'a> {
    fn new(replica: &'a Replica) -> Self {
        let settings = &replica.settings;
        Self {
            replica,
            detector: FailureDetector::new(settings.election_timeout.0, settings.progress_timeout()),
            progress: ProgressMonitor::new(settings.progress_timeout()),
            campaign: None,
            has_warned: false,
        }
    }

    async fn run(mut self) -> Result<(), Fatal<TypeConfig>> {
        let replica = self.replica;
        let interval = replica.settings.heartbeat;
        let mut view = self.view().await?;
        // A restarted leader campaigns at once, since its followers would only wait for it. In a new cluster every
        // initial member has voted for itself.
        if view.vote.leader_id.voted_for == replica.me.replica_id && replica.store.applied().0.is_some() {
            runtime::probe(Probe::FormerLeaderCampaigned);
            self.campaign = Some(Campaign::starting_after(view.vote, Duration::ZERO));
        }
        let mut last_tick = runtime::now();
        loop {
            // A tick counts for at most two intervals, so that a pause of this process is not blamed on other servers.
            let now = runtime::now();
            let elapsed = now.saturating_duration_since(std::mem::replace(&mut last_tick, now)).min(interval * 2);
            let wait = if view.leads {
                self.lead(&view, elapsed).await?;
                interval
            } else {
                self.follow(&view, elapsed).await?.unwrap_or(interval).min(interval)
            };
            tokio::select! {
                biased;
                () = replica.leader_contact.changed.notified() => {}
                () = runtime::sleep(wait) => {}
            }
            view = self.view().await?;
        }
    }

    /// Reads Raft's state directly. The metrics show an election only after its vote is synced, and campaigning again
    /// before that would abort it.
    async fn view(&self) -> Result<RaftView, Fatal<TypeConfig>> {
        let view = self.replica.raft.with_raft_state(|state| RaftView {
            vote: *state.vote_ref(),
            leads: state.server_state.is_leader(),
            voters: state.membership_state.effective().voter_ids().collect(),
            configs: state.membership_state.effective().membership().get_joint_config().clone(),
        });
        view.await
    }

    /// Checks that this leader makes progress, and sends a heartbeat.
    async fn lead(&mut self, view: &RaftView, elapsed: Duration) -> Result<(), Fatal<TypeConfig>> {
        let replica = self.replica;
        self.campaign = None;
        let sample = self.sample_progress(view);
        let is_stalled = self.progress.is_stalled(sample, elapsed);
        if replica.reachability.set_leader_stalled(is_stalled) != is_stalled {
            let (name, term) = (&replica.me.name, view.vote.leader_id.term);
            replica.leader_contact.record_suspicion(term, is_stalled.then_some(Suspicion::Stalled));
            if is_stalled {
                runtime::probe(Probe::LeaderStalled);
                let message = format!("{name} could not commit in term {term}, and asked to be replaced");
                replica.record(Severity::Warning, "leader_stalled", name, message);
            } else {
                replica.record(
                    Severity::Info,
                    "leader_recovered",
                    name,
                    format!("{name} recovered as the leader of term {term}"),
                );
            }
        }
        if is_stalled {
            replica.failed_leaders.lock().record(view.vote.leader_id.term, runtime::now());
        }
        if replica.disk.stalled() {
            return Ok(());
        }
        replica.raft.trigger().heartbeat().await
    }

    fn sample_progress(&mut self, view: &RaftView) -> ProgressSample {
        let replica = self.replica;
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.map(|id| id.index);
        let has_quorum = view.voters == [replica.me.replica_id]
            || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= replica.settings.election_timeout.1);
        let target = self.progress.target(view.vote.leader_id.term, applied, metrics.last_log_index);
        let matched = |voter| metrics.replication.as_ref()?.get(voter)?.map(|id| id.index).min(target);
        ProgressSample {
            term: view.vote.leader_id.term,
            applied,
            replicated: view.voters.iter().filter_map(matched).sum(),
            is_waiting: !has_quorum || applied < metrics.last_log_index,
            is_busy: replica.wal.progress().1 || view.voters.iter().any(|id| replica.reachability.is_sending_to(*id)),
        }
    }

    /// Judges the leader, and campaigns if it has failed. Returns the time until the next campaign, if one is planned.
    async fn follow(&mut self, view: &RaftView, elapsed: Duration) -> Result<Option<Duration>, Fatal<TypeConfig>> {
        let (replica, vote) = (self.replica, view.vote);
        let me = replica.me.replica_id;
        replica.reachability.set_leader_stalled(false);
        let is_only_voter = view.voters == [me];
        let has_leader = vote.committed && vote.leader_id.voted_for != me && !is_only_voter;
        let suspicion = if has_leader { self.judge_leader(vote, elapsed) } else { None };
        if has_leader && suspicion.is_none() {
            self.campaign = None;
            return Ok(None);
        }
        if has_leader && self.has_won_pre_vote(view) {
            let pre_vote = false;
            replica.raft.trigger().elect(pre_vote).await?;
            return Ok(None);
        }
        let timing = self.timing();
        let campaign = self.campaign.get_or_insert_with(|| match (has_leader, is_only_voter) {
            (true, _) => Campaign::starting_after(vote, timing.stagger(rank(view, me))),
            (false, true) if vote.leader_id.voted_for != me => Campaign::starting_after(vote, Duration::ZERO),
            (false, _) => Campaign::during_election(vote, me, &timing),
        });
        // An election waits for votes to be synced, so time spent on the local disk does not count against it.
        let is_syncing_vote = !vote.committed && replica.wal.progress().1;
        let is_due = campaign.is_due(vote, me, if is_syncing_vote { Duration::ZERO } else { elapsed }, &timing);
        let (wait, leaderless_for) = (campaign.wait(), campaign.age());
        if is_due && (is_only_voter || self.may_campaign(suspicion, leaderless_for)) {
            if has_leader {
                end_lease(&replica.raft, vote).await?;
            }
            let pre_vote = !is_only_voter;
            replica.raft.trigger().elect(pre_vote).await?;
            self.warn_of_slow_link(leaderless_for);
        }
        Ok(Some(wait))
    }

    /// Whether a quorum has just granted this server's pre-vote. openraft 0.10.0-alpha.37 discards its own tally whenever
    /// an append arrives, so it never finishes a pre-vote against a leader that keeps sending.
    fn has_won_pre_vote(&self, view: &RaftView) -> bool {
        let Replica { me, reachability, settings, .. } = self.replica;
        let term = view.vote.leader_id.term + 1;
        let has_granted = |id: &ReplicaId| reachability.has_granted_pre_vote(*id, term, settings.election_timeout.0);
        let is_majority = |voters: &BTreeSet<ReplicaId>| {
            voters.iter().filter(|id| **id == me.replica_id || has_granted(id)).count() > voters.len() / 2
        };
        view.voters.iter().any(has_granted) && view.configs.iter().all(is_majority)
    }

    fn judge_leader(&mut self, vote: Vote, elapsed: Duration) -> Option<Suspicion> {
        let contact = &self.replica.leader_contact;
        let evidence = contact.evidence(vote.leader_id.term);
        let suspicion = self.detector.judge(&evidence, runtime::now(), elapsed);
        contact.set_suspicion(evidence.term, suspicion);
        if suspicion.is_some_and(Suspicion::is_leader_alive) {
            self.replica.failed_leaders.lock().record(evidence.term, runtime::now());
        }
        if suspicion.is_some() != evidence.suspicion.is_some() {
            self.report_suspicion(vote, suspicion);
        }
        suspicion
    }

    fn report_suspicion(&self, vote: Vote, suspicion: Option<Suspicion>) {
        match suspicion {
            Some(Suspicion::Refused) => runtime::probe(Probe::LeaderRefusedConnection),
            Some(Suspicion::Unreachable) => runtime::probe(Probe::LeaderUnreachable),
            Some(Suspicion::Silent | Suspicion::Stalled) | None => {}
        }
        let Some(Member { name, .. }) = self.replica.member(vote.leader_id.voted_for) else { return };
        let term = vote.leader_id.term;
        let (severity, code, message) = match suspicion {
            Some(suspicion) => {
                let message = format!("{name}, the leader of term {term}, {}", suspicion.in_past_tense());
                (Severity::Warning, "leader_suspected", message)
            }
            None => (Severity::Info, "leader_recovered", format!("{name} recovered as the leader of term {term}")),
        };
        self.replica.record(severity, code, &name, message);
    }

    fn may_campaign(&self, suspicion: Option<Suspicion>, leaderless_for: Duration) -> bool {
        let replica = self.replica;
        // A server with a full disk would do no better than a leader that is alive, and every election uses disk space.
        let is_leader_alive = suspicion.is_some_and(Suspicion::is_leader_alive);
        if replica.disk.stalled() || (is_leader_alive && replica.wal.disk_full()) {
            return false;
        }
        // A drained server gives the others a head start, but campaigns eventually: they may all be down or behind.
        !replica.is_drained_or_damaged() || leaderless_for > replica.settings.contact_timeout()
    }

    fn timing(&self) -> Timing {
        let slowest = self.replica.reachability.addresses.slowest_link();
        Timing {
            round_trip: slowest.map_or(Duration::ZERO, |(_, round_trip)| round_trip),
            election_timeout: self.replica.settings.election_timeout,
        }
    }

    fn warn_of_slow_link(&mut self, leaderless_for: Duration) {
        if !self.has_warned
            && leaderless_for > self.replica.settings.contact_timeout()
            && let Some(problem) = self.replica.slow_link()
        {
            self.has_warned = true;
            tracing::warn!("no leader: {problem}");
        }
    }
}

/// This server's position among the voters that may replace the leader. The order changes with the term, so that no
/// server is always first.
fn rank(view: &RaftView, me: ReplicaId) -> u32 {
    let leader = view.vote.leader_id;
    let candidates: Vec<_> = view.voters.iter().filter(|id| **id != leader.voted_for).collect();
    let position = candidates.iter().position(|id| **id == me).unwrap_or(0) as u64;
    ((position + leader.term) % candidates.len().max(1) as u64) as u32
}
