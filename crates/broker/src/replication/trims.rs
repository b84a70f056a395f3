//! Completes the acks, purges, deletions and trims that remove more messages than one entry may.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::request::command::Command;
use restante_runtime as runtime;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Lets the answers to an entry go out, and new requests join the next one, so that a request waits for at most two steps.
const TICK_PAUSE: Duration = Duration::from_millis(1);

/// Makes the leader propose one tick after another while work is unfinished. Every entry continues it, but the ticks
/// for timers are too far apart. Runs until the task is aborted.
pub(crate) async fn run_trims(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let mut last_batch = 0;
    loop {
        registry.trim_unfinished.notified().await;
        runtime::sleep(TICK_PAUSE).await;
        if replica.raft.is_leader() {
            registry.propose_unless_pending(&mut last_batch, &Command::Tick);
        }
    }
}
