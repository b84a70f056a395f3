//! Reconciles Raft membership with the replicated server list.
//!
//! The leader adds each new replica as a learner, promotes it in place of the server's old replica once it has caught
//! up, and removes the voters of removed servers. It makes one change at a time, by joint consensus. Each step is
//! derived from the current state alone, so a new leader continues where the old one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft_rt::watch::WatchReceiver as _;
use restante_proto::{Name, ReplicaId};
use restante_runtime as runtime;
use restante_runtime::Event;
use restante_runtime::event::MembershipStep;
use restante_state::ServerEntry;

use crate::raft::Member;
use crate::replica::Replica;

const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the reconciliation loop until the task is aborted.
pub(crate) async fn reconcile(replica: Arc<Replica>) {
    let mut failed = None;
    loop {
        runtime::sleep(RECONCILE_INTERVAL).await;
        let Some(step) = current_view(&replica).and_then(|view| view.next_step()) else { continue };
        runtime::observe(|| Event::MembershipChange(step.kind()));
        let raft = &replica.raft;
        let done = match &step {
            Step::AddLearner { replica_id, member } => {
                tracing::debug!(server = %member.name, replica_id, "adding a new replica as a learner");
                raft.add_learner(*replica_id, member.clone(), false).await.map(drop)
            }
            Step::Promote { voters, server, replica_id } => {
                tracing::debug!(%server, replica_id, "learner caught up; promoting it to voter");
                raft.change_membership(ChangeMembers::ReplaceAllVoters(voters.clone()), false).await.map(drop)
            }
            Step::Remove { voters, server, replica_id } => {
                tracing::debug!(%server, replica_id, "removing the voter of a removed server");
                raft.change_membership(ChangeMembers::ReplaceAllVoters(voters.clone()), false).await.map(drop)
            }
            Step::FinishJoint => {
                tracing::info!("completing an interrupted membership change");
                raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), false).await.map(drop)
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

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Add a new replica as a learner.
    AddLearner { replica_id: ReplicaId, member: Member },
    /// Make a caught-up learner a voter, replacing its server's old replica.
    Promote { voters: BTreeSet<ReplicaId>, server: Name, replica_id: ReplicaId },
    /// Remove the voter of a removed server.
    Remove { voters: BTreeSet<ReplicaId>, server: Name, replica_id: ReplicaId },
    /// Complete a joint configuration left by a previous leader.
    FinishJoint,
    /// Remove learners that were replaced or removed before their promotion.
    RemoveLearners { learners: BTreeSet<ReplicaId> },
}

impl Step {
    fn kind(&self) -> MembershipStep {
        match self {
            Self::AddLearner { .. } => MembershipStep::AddLearner,
            Self::Promote { .. } => MembershipStep::Promote,
            Self::Remove { .. } => MembershipStep::RemoveVoter,
            Self::FinishJoint => MembershipStep::FinishJoint,
            Self::RemoveLearners { .. } => MembershipStep::RemoveLearners,
        }
    }
}

/// The Raft membership and the server list, as the leader sees them.
#[derive(Debug, Clone, Default)]
struct MembershipView {
    me: ReplicaId,
    /// Whether the configuration is joint.
    joint: bool,
    voters: BTreeSet<ReplicaId>,
    /// Voters and learners.
    members: BTreeMap<ReplicaId, Name>,
    /// Reachable replicas that are caught up, including the leader.
    caught_up: BTreeSet<ReplicaId>,
    listed: BTreeMap<Name, ServerEntry>,
}

/// Builds the view. Returns `None` unless this server is an established leader.
fn current_view(replica: &Replica) -> Option<MembershipView> {
    let verdict = replica.verdict();
    if !replica.raft.is_leader() || verdict.leader != Some(replica.me.replica_id) {
        return None;
    }
    let listed =
        replica.store.state_machine.lock().servers().map(|(name, known)| (name.clone(), known.clone())).collect();
    let applied = replica.store.applied().0;
    let metrics = replica.raft.metrics();
    let metrics = metrics.borrow_watched();
    // A new leader's state is complete only after it has applied an entry of its own term.
    if applied.is_none_or(|id| *id.leader_id != metrics.current_term) {
        return None;
    }
    let membership = metrics.membership_config.membership();
    let caught_up = verdict.peers.iter().filter(|(_, peer)| peer.is_caught_up());
    Some(MembershipView {
        me: replica.me.replica_id,
        joint: membership.get_joint_config().len() > 1,
        voters: membership.voter_ids().collect(),
        members: membership.nodes().map(|(id, member)| (*id, member.name.clone())).collect(),
        caught_up: caught_up.map(|(id, _)| *id).chain([replica.me.replica_id]).collect(),
        listed,
    })
}

impl MembershipView {
    fn is_wanted(&self, replica_id: ReplicaId) -> bool {
        self.listed.values().any(|server| server.replica_id == Some(replica_id))
    }

    fn next_step(&self) -> Option<Step> {
        if self.joint {
            return Some(Step::FinishJoint);
        }
        let learners = self.members.keys().filter(|id| !self.voters.contains(id) && !self.is_wanted(**id));
        let learners: BTreeSet<ReplicaId> = learners.copied().collect();
        if !learners.is_empty() {
            return Some(Step::RemoveLearners { learners });
        }
        self.step_for_new_replica().or_else(|| self.step_for_removed_server())
    }

    /// Whether a majority of `voters` is caught up. A change that cannot commit would block all later entries.
    fn has_quorum(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        voters.intersection(&self.caught_up).count() > voters.len() / 2
    }

    fn step_for_new_replica(&self) -> Option<Step> {
        for (name, server) in &self.listed {
            let Some(replica_id) = server.replica_id.filter(|id| !self.voters.contains(id)) else { continue };
            if !self.members.contains_key(&replica_id) {
                let member = Member { name: name.clone(), address: server.address.clone(), settings: None };
                return Some(Step::AddLearner { replica_id, member });
            }
            let others = self.voters.iter().filter(|id| self.members.get(id) != Some(name)).copied();
            let voters = others.chain([replica_id]).collect();
            if self.caught_up.contains(&replica_id) && self.has_quorum(&voters) {
                return Some(Step::Promote { voters, server: name.clone(), replica_id });
            }
        }
        None
    }

    fn step_for_removed_server(&self) -> Option<Step> {
        // A removed leader hands over, and its successor removes its vote.
        let mut unwanted = self.voters.iter().filter(|id| !self.is_wanted(**id) && **id != self.me);
        // A voter with a pending replacement stays until that is promoted, because it may hold entries that others
        // lost.
        let has_successor = |id: &ReplicaId| {
            let server = self.members.get(id).and_then(|name| self.listed.get(name));
            server.and_then(|server| server.replica_id).is_some_and(|newer| !self.voters.contains(&newer))
        };
        let replica_id = *unwanted.find(|id| !has_successor(id))?;
        let voters: BTreeSet<ReplicaId> = self.voters.iter().copied().filter(|id| *id != replica_id).collect();
        if !self.has_quorum(&voters) {
            return None;
        }
        let server = self.members.get(&replica_id)?.clone();
        Some(Step::Remove { voters, server, replica_id })
    }
}

#[cfg(test)]
mod tests;
