//! Completes the acks, purges, deletions and trims that remove more messages than one entry may.

use std::sync::Arc;

use restante_proto::command::Command;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Makes the leader propose one tick after another while work is unfinished. Every entry continues it, but the ticks
/// for timers are too far apart. Runs until the task is aborted.
pub(crate) async fn run_trims(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let mut last_batch = 0;
    loop {
        registry.trim_unfinished.notified().await;
        if replica.raft.is_leader() {
            registry.propose_unless_pending(&mut last_batch, &Command::Tick);
        }
    }
}
