//! The entry point through which sessions collect their events.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::delivery::contents::ContentLoader;
use crate::delivery::failure::ReadFailure;
use crate::delivery::pull::{Fetch, Source, pull};
use crate::registry::outbox::Drained;
use crate::registry::{SessionId, SessionRegistry};
use crate::replica::Replica;

/// Hands each session its queued events and its next deliveries.
pub(crate) struct Dispatcher {
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    fetches: mpsc::UnboundedSender<Fetch>,
    pub loader: Arc<ContentLoader>,
}

impl Dispatcher {
    /// Creates a dispatcher, and the queue that [`run_fetches`](super::fetch::run_fetches) must serve for it.
    pub fn new(replica: Arc<Replica>, registry: Arc<SessionRegistry>) -> (Self, mpsc::UnboundedReceiver<Fetch>) {
        let (fetches, queue) = mpsc::unbounded_channel();
        let loader = ContentLoader::new(replica.store.checkpoint.clone(), replica.settings.run_cache_bytes);
        (Self { replica, registry, fetches, loader: Arc::new(loader) }, queue)
    }

    /// Pulls deliveries for a session's ready consumers and empties its outbox.
    pub fn collect(&self, id: SessionId) -> Drained {
        {
            // Sessions without a ready consumer never touch the state lock.
            let mut registry = self.registry.lock();
            registry.release_relayed(id);
            let Some(outbox) = registry.session(id) else { return registry.drain(id) };
            outbox.pace.on_written();
            if outbox.ready.is_empty() {
                return registry.drain(id);
            }
        }
        let (mut pulled, drained) = {
            let state = self.replica.store.state_machine.lock();
            let source = Source {
                state: &state,
                now: self.replica.clock.recent_time(),
                try_load: &|run| self.loader.try_load(run),
                record_error: &|error| ReadFailure::record_query(&self.replica.store, &state, error),
            };
            let mut registry = self.registry.lock();
            (pull(&source, &mut registry, id), registry.drain(id))
        };
        self.replica.metrics.record_deliveries(&mut pulled.stats, self.replica.clock.recent_utc());
        for fetch in pulled.fetches {
            // The receiver is dropped only when the node stops.
            let _ = self.fetches.send(fetch);
        }
        drained
    }
}
