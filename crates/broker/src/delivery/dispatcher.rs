//! The entry point through which sessions collect their events.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::delivery::pull::{Fetch, pull};
use crate::registry::outbox::Drained;
use crate::registry::{SessionId, SessionRegistry};
use crate::replica::Replica;

/// Hands each session its queued events and its next deliveries.
pub(crate) struct Dispatcher {
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    fetches: mpsc::UnboundedSender<Fetch>,
}

impl Dispatcher {
    /// Creates a dispatcher, and the queue that [`run_fetches`](super::fetch::run_fetches) must serve for it.
    pub fn new(replica: Arc<Replica>, registry: Arc<SessionRegistry>) -> (Self, mpsc::UnboundedReceiver<Fetch>) {
        let (fetches, queue) = mpsc::unbounded_channel();
        (Self { replica, registry, fetches }, queue)
    }

    /// Pulls deliveries for a session's ready consumers and empties its outbox.
    pub fn collect(&self, id: SessionId) -> Drained {
        {
            // Sessions without a ready consumer never touch the state lock.
            let mut registry = self.registry.lock();
            if registry.session(id).is_none_or(|outbox| outbox.ready.is_empty()) {
                return registry.drain(id);
            }
        }
        let (mut pulled, drained) = {
            let state = self.replica.store.state_machine.lock();
            let mut registry = self.registry.lock();
            (pull(&state, &mut registry, id, self.replica.clock.recent_time()), registry.drain(id))
        };
        self.replica.metrics.record_deliveries(&mut pulled.stats, self.replica.clock.recent_utc());
        for fetch in pulled.fetches {
            // The receiver is dropped only when the node stops.
            let _ = self.fetches.send(fetch);
        }
        drained
    }
}
