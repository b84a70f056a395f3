//! A leader that was started again asks at once whether it may lead again.
//!
//! After a power cut nobody leads, and everybody would wait an election timeout to find that out. It is a pre-vote
//! (Ongaro's dissertation, §9.6), which whoever has a leader refuses: it disturbs no cluster that has gone on. The
//! others do not ask, so that the votes are not split.

use std::sync::Arc;

use crate::node::Node;
use restante_runtime as runtime;

/// Asks until a new term has begun, or the usual timeouts are about to do it: the others may take a little longer to
/// start, or to give up on this server's last life.
pub(super) async fn come_back(node: Arc<Node>) {
    // Founders have voted for themselves, too, all of them.
    let is_new = node.office.applied().0.is_none();
    if is_new || node.office.post_office.lock().is_drained(&node.me.name) {
        return;
    }
    let until = runtime::now() + node.settings.election_timeout.1 + node.settings.heartbeat;
    let mut found = None;
    // Not out of the metrics: they tell of an election only when its vote is synced, and asking again would spoil it.
    while let Ok(vote) = node.raft.with_raft_state(|state| state.vote_ref().leader_id).await
        && vote.voted_for == node.me.incarnation
        && *found.get_or_insert(vote.term) == vote.term
        && runtime::now() < until
    {
        runtime::probe("a leader that is back asked for votes");
        let pre_vote = true;
        // An error says that Raft has stopped, which the node notices by itself.
        let _ = node.raft.trigger().elect(pre_vote).await;
        runtime::sleep(node.settings.heartbeat / 2).await;
    }
}
