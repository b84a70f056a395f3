//! Detaches consumers that the replicated state places on this server but that have no connection here.
//!
//! They were attached before a restart, or by a delayed copy of an attach. Nothing else would ever mark them offline,
//! and a queue would go on leasing messages to them.

use std::time::Duration;

use restante_proto::{ConsumerId, Id, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::registry::SessionRegistry;
use crate::registry::consumers::Attachment;
use crate::replica::Replica;

/// Time between sweeps, which is also how long consumers have to reconnect after a restart.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Clients, and queue consumers, examined per sweep.
const SWEEP_PAGE_SIZE: usize = 1000;

/// The progress of the sweep.
pub(crate) struct StaleConsumerReaper {
    last_sweep: Instant,
    after: RegistrationId,
    after_consumer: Option<ConsumerId>,
    /// The batch that holds the last proposed detach.
    last_batch: u64,
}

impl StaleConsumerReaper {
    pub fn new() -> Self {
        Self { last_sweep: runtime::now(), after: Id(0), after_consumer: None, last_batch: 0 }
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
        let (attached, next) = state.consumers_at(&replica.me.name, self.after, SWEEP_PAGE_SIZE);
        self.after = next.unwrap_or(Id(0));
        let consumers: Vec<_> =
            state.queue_consumers_at(&replica.me.name, self.after_consumer).take(SWEEP_PAGE_SIZE).collect();
        self.after_consumer = consumers.get(SWEEP_PAGE_SIZE - 1).map(|(id, _)| *id);
        let inboxes = attached.into_iter().map(|(id, epoch)| (id, Attachment::Inbox(epoch)));
        let queues = consumers.into_iter().map(|(id, connection)| (id, Attachment::Queue(connection)));
        let attached: Vec<_> = inboxes.chain(queues).collect();
        if registry.detach_stale_consumers(&mut self.last_batch, &attached) {
            runtime::probe(Probe::StaleConsumerDetached);
        }
    }
}
