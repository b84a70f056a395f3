//! A restarted leader campaigns immediately.
//!
//! After a power cut this saves an election timeout. It uses a pre-vote (Ongaro's dissertation, §9.6), so it cannot
//! disturb a cluster that already has a leader. Only the former leader does it, which avoids split votes.

use std::sync::Arc;

use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::replica::Replica;

/// Campaigns until a new term starts or the normal election timeout takes over. It retries because peers may start
/// later or still honour the old lease.
pub(crate) async fn campaign_after_restart(replica: Arc<Replica>) {
    // In a new cluster every initial member has voted for itself.
    let is_new = replica.store.applied().0.is_none();
    if is_new || replica.store.state_machine.lock().is_drained(&replica.me.name) {
        return;
    }
    let deadline = runtime::now() + replica.settings.election_timeout.1 + replica.settings.heartbeat;
    let mut first_term = None;
    // Read the vote from Raft's state. The metrics show an election only after its vote is synced, and campaigning
    // again would abort it.
    while let Ok(vote) = replica.raft.with_raft_state(|state| state.vote_ref().leader_id).await
        && vote.voted_for == replica.me.replica_id
        && *first_term.get_or_insert(vote.term) == vote.term
        && runtime::now() < deadline
    {
        runtime::probe(Probe::FormerLeaderCampaigned);
        let pre_vote = true;
        // An error means that Raft has stopped, which the node detects.
        let _ = replica.raft.trigger().elect(pre_vote).await;
        runtime::sleep(replica.settings.heartbeat / 2).await;
    }
}
