//! Detaches consumers that the replicated state places on this server but that have no connection here.
//!
//! They were attached before a restart, or by a delayed copy of an attach. Nothing else would ever mark them offline,
//! and a queue would go on leasing messages to them.

use std::time::Duration;

use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::Sweep;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Time between sweeps, which is also how long consumers have to reconnect after a restart.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Clients, and queue consumers, examined per sweep.
const SWEEP_PAGE_SIZE: usize = 1000;

/// The progress of the sweep.
pub(crate) struct StaleConsumerReaper {
    last_sweep: Instant,
    sweep: Sweep,
    /// The batch that holds the last report. The next one waits for it, so that none pile up without a quorum.
    last_batch: u64,
}

impl StaleConsumerReaper {
    pub fn new() -> Self {
        Self { last_sweep: runtime::now(), sweep: Sweep::default(), last_batch: 0 }
    }

    /// Sweeps the next page of clients and queue consumers if the interval has passed.
    pub fn tick(&mut self, replica: &Replica, registry: &SessionRegistry) {
        // While the server is unavailable its state may be stale and list consumers that have moved.
        if registry.lock().unavailable.is_some() {
            self.last_sweep = runtime::now();
        }
        if runtime::now().saturating_duration_since(self.last_sweep) < SWEEP_INTERVAL {
            return;
        }
        self.last_sweep = runtime::now();
        // Holding the state lock keeps the registry consistent with the state, because apply updates both under it.
        let state = replica.store.state_machine.lock();
        let links = state.consumers_at(&replica.me.name, &mut self.sweep, SWEEP_PAGE_SIZE);
        let mut locked = registry.lock();
        if locked.batcher.is_applied(self.last_batch)
            && let Some(batch) = locked.report_lost(links, false)
        {
            self.last_batch = batch;
            registry.forward.notify_one();
            runtime::probe(Probe::StaleConsumerDetached);
        }
    }
}
