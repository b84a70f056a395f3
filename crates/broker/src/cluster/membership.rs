//! Reconciles Raft membership with the replicated server list.
//!
//! The leader adds each new replica as a learner, removes the learners that are retired, and changes the voters as
//! [`Group`] decides. A non-voter stays a learner. The leader makes one change at a time. Each step
//! is derived from the current state alone, so a new leader continues where the old one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::monitoring::cluster::Severity;
use restante_proto::monitoring::health::Impairment;
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Event;
use restante_runtime::event::MembershipStep;
use restante_state::ServerEntry;

use crate::cluster::voters::{Candidate, Change, Group};
use crate::controller::{Standing, Verdict};
use crate::raft::Member;
use crate::replica::Replica;

const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the reconciliation loop until the task is aborted.
pub(crate) async fn reconcile(replica: Arc<Replica>) {
    let mut failed = None;
    loop {
        runtime::sleep(RECONCILE_INTERVAL).await;
        let Some(view) = current_view(&replica) else { continue };
        let Some(step) = view.next_step() else { continue };
        runtime::observe(|| Event::MembershipChange(step.kind()));
        let raft = &replica.raft;
        let done = match &step {
            Step::AddLearner { replica_id, member } => {
                tracing::debug!(server = %member.name, replica_id, "adding a new replica as a learner");
                raft.add_learner(*replica_id, member.clone(), false).await.map(drop)
            }
            Step::ChangeVoters(change) => {
                tracing::debug!(?change, "changing the voters");
                let stay_as_learners = view.leaving(change).any(|it| !it.is_retired);
                let voters = ChangeMembers::ReplaceAllVoters(change.voters.clone());
                raft.change_membership(voters, stay_as_learners).await.map(|_| report(&replica, &view, change))
            }
            Step::FinishJoint => {
                tracing::info!("completing an interrupted membership change");
                raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await.map(drop)
            }
            Step::RemoveLearners { learners } => {
                raft.change_membership(ChangeMembers::RemoveNodes(learners.clone()), false).await.map(drop)
            }
        };
        if let Err(error) = &done
            && failed.as_ref() != Some(&step)
        {
            tracing::warn!(?step, %error, "membership change failed; will retry");
        }
        failed = done.is_err().then_some(step);
    }
}

/// Records why a vote has moved. Every server records the promotions and demotions, but only the leader knows the
/// cause.
fn report(replica: &Replica, view: &MembershipView, change: &Change) {
    let successor = view.group.members.iter().find(|it| !it.votes && change.voters.contains(&it.id));
    let Some((old, new)) = view.leaving(change).next().zip(successor) else { return };
    let (severity, cause) = match change.kind {
        MembershipStep::ReplaceLost => {
            (Severity::Warning, format!("it was unreachable or behind for {:?}", replica.settings.voter_timeout))
        }
        MembershipStep::Spread => (Severity::Info, "that spreads the voters over the zones".to_owned()),
        _ => return,
    };
    let message = format!("{} was replaced as a voter by {}: {cause}", old.server, new.server);
    replica.record(severity, "voter_replaced", &old.server, message);
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Add a new replica as a learner.
    AddLearner {
        replica_id: ReplicaId,
        member: Member,
    },
    ChangeVoters(Change),
    /// Complete a joint configuration left by a previous leader.
    FinishJoint,
    /// Remove learners whose disks were replaced or whose servers were removed.
    RemoveLearners {
        learners: BTreeSet<ReplicaId>,
    },
}

impl Step {
    fn kind(&self) -> MembershipStep {
        match self {
            Self::AddLearner { .. } => MembershipStep::AddLearner,
            Self::ChangeVoters(change) => change.kind,
            Self::FinishJoint => MembershipStep::FinishJoint,
            Self::RemoveLearners { .. } => MembershipStep::RemoveLearners,
        }
    }
}

/// The Raft membership and the server list, as the leader sees them.
#[derive(Debug, Clone)]
struct MembershipView {
    /// Whether the configuration is joint.
    joint: bool,
    group: Group,
    listed: BTreeMap<Name, ServerEntry>,
}

/// Builds the view. Returns `None` unless this server is an established leader.
fn current_view(replica: &Replica) -> Option<MembershipView> {
    let verdict = replica.verdict();
    let leader = replica.me.replica_id;
    if !replica.raft.is_leader() || verdict.leader != Some(leader) {
        return None;
    }
    let (listed, max_voters): (BTreeMap<_, _>, _) = {
        let state = replica.store.state_machine.lock();
        (state.servers().map(|(name, known)| (name.clone(), known.clone())).collect(), state.max_voters().get())
    };
    let applied = replica.store.applied().0;
    let metrics = replica.raft.metrics();
    let metrics = metrics.borrow_watched();
    // A new leader's state is complete only after it has applied an entry of its own term.
    if applied.is_none_or(|id| *id.leader_id != metrics.current_term) {
        return None;
    }
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<ReplicaId> = membership.voter_ids().collect();
    let describe = |(id, member): (&ReplicaId, &Member)| {
        candidate(&verdict, *id, &member.name, listed.get(&member.name), voters.contains(id))
    };
    let group = Group { leader, max_voters, members: membership.nodes().map(describe).collect() };
    Some(MembershipView { joint: membership.get_joint_config().len() > 1, group, listed })
}

/// Describes the replica `id` by the leader's `verdict`.
fn candidate(verdict: &Verdict, id: ReplicaId, server: &Name, entry: Option<&ServerEntry>, votes: bool) -> Candidate {
    let peer = verdict.peers.get(&id).cloned().unwrap_or_default();
    let is_harmless = |it: &Impairment| matches!(it, Impairment::Learner | Impairment::Deposed);
    Candidate {
        id,
        server: server.clone(),
        zone: entry.and_then(|entry| entry.zone.clone()),
        votes,
        is_retired: entry.is_none_or(|entry| entry.replica_id != Some(id)),
        is_caught_up: verdict.leader == Some(id) || peer.is_caught_up(),
        is_lost: peer.standing == Standing::Lost,
        is_fit: peer.standing == Standing::Steady && peer.impairments.iter().all(is_harmless),
    }
}

impl MembershipView {
    fn next_step(&self) -> Option<Step> {
        if self.joint {
            return Some(Step::FinishJoint);
        }
        let retired = self.group.members.iter().filter(|it| it.is_retired && !it.votes);
        let learners: BTreeSet<ReplicaId> = retired.map(|it| it.id).collect();
        if !learners.is_empty() {
            return Some(Step::RemoveLearners { learners });
        }
        self.step_for_new_replica().or_else(|| self.group.next_change().map(Step::ChangeVoters))
    }

    fn step_for_new_replica(&self) -> Option<Step> {
        self.listed.iter().find_map(|(name, server)| {
            let replica_id = server.replica_id.filter(|id| self.group.members.iter().all(|it| it.id != *id))?;
            let member = Member { name: name.clone(), address: server.address.clone(), settings: None };
            Some(Step::AddLearner { replica_id, member })
        })
    }

    /// The voters that lose their vote by `change`.
    fn leaving(&self, change: &Change) -> impl Iterator<Item = &Candidate> {
        self.group.members.iter().filter(|it| it.votes && !change.voters.contains(&it.id))
    }
}
