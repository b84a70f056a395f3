//! Closes the connections that the replicated state places on this server but that no session holds.
//!
//! They were opened before a restart, or for a client that left before the answer. Their leases and exclusive queues have no
//! other end. A connection cannot resume, so there is no grace period.

use std::time::Duration;

use restante_proto::routing::ConnectionId;
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// The pause after a page without a stale connection.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Connections examined at a time.
const SWEEP_PAGE_SIZE: usize = 1000;

/// The progress of the sweep.
#[derive(Default)]
pub(crate) struct StaleConnectionReaper {
    next_at: Option<Instant>,
    after: Option<ConnectionId>,
    /// The batch that holds the last close. The next page waits for it, so that none pile up without a quorum.
    last_batch: u64,
}

impl StaleConnectionReaper {
    /// Sweeps the next page if it is due.
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        let now = runtime::now();
        if self.next_at.is_some_and(|at| now < at) {
            return;
        }
        // Holding the state lock keeps the registry consistent with the state, because apply updates both under it.
        let state = replica.store.state_machine.lock();
        let mut locked = registry.lock();
        if locked.unavailable.is_some() || !locked.batcher.is_applied(self.last_batch) {
            return;
        }
        let mut page = state.connections_at(&replica.me.name, self.after, SWEEP_PAGE_SIZE);
        self.after = page.get(SWEEP_PAGE_SIZE - 1).map(|(_, connection)| *connection);
        page.retain(|(_, connection)| !locked.holds(*connection));
        self.next_at = page.is_empty().then_some(now + SWEEP_INTERVAL);
        for (namespace, connection) in page {
            self.last_batch = locked.close_connection(namespace, connection);
            registry.forward.notify_one();
        }
    }
}
