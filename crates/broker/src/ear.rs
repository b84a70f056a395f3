//! What applying an entry brings, on its way to the books of the home server and to what is counted.

use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use super::clock::Clock;
use super::delivery;
use super::hub::Hub;
use crate::metrics::Metrics;
use crate::metrics::tally::Tally;
use crate::raft::{Listener, LogId};
use restante_proto::Origin;
use restante_runtime as runtime;
use restante_state::{BatchVerdict, Effect, PostOffice};

/// See the module.
pub(super) struct Ear {
    origin: Origin,
    hub: Arc<Hub>,
    clock: Arc<Clock>,
    fetches: UnboundedSender<delivery::Fetch>,
    metrics: Arc<Metrics>,
    tally: Tally,
}

impl Ear {
    /// The ear of the server whose batches have that origin.
    pub fn new(
        origin: Origin,
        hub: Arc<Hub>,
        clock: Arc<Clock>,
        fetches: UnboundedSender<delivery::Fetch>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { origin, hub, clock, fetches, metrics, tally: Tally::new(origin) }
    }
}

impl Listener for Ear {
    fn effect(&self, effect: Effect<'_>) {
        if let Effect::Batch { origin, sequence, verdict: BatchVerdict::Applied } = effect
            && origin == self.origin
        {
            self.metrics.batch_applied(sequence, runtime::now());
        }
        self.tally.effect(&self.metrics, &effect);
        self.hub.effect(&effect);
    }

    fn applied(&self, office: &PostOffice, id: LogId) {
        self.clock.applied(office.time(), id.leader_id.term);
        self.tally.applied(&self.metrics);
        let mut books = self.hub.lock();
        for fetch in delivery::deliver(office, &mut books) {
            // The receiver goes with the node.
            let _ = self.fetches.send(fetch);
        }
        self.metrics.note_handed(&mut books.handed, self.clock.now());
        books.wake();
        let presence = books.journal.applied(id.index);
        // Whoever forwards also watches the oldest batch that is on its way. Most entries bring it nothing.
        let forward = books.batches.can_leave() || books.batches.oldest_forwarded().is_some();
        drop(books);
        if presence {
            self.hub.presence.notify_waiters();
        }
        if forward {
            self.hub.forward.notify_one();
        }
        self.hub.applied.notify_waiters();
        self.hub.makes_room();
    }

    fn installed(&self, office: &PostOffice, last: Option<LogId>) {
        self.clock.applied(office.time(), last.map_or(0, |id| id.leader_id.term));
        self.tally.installed();
        let mut books = self.hub.lock();
        let applied = office.last_sequence(books.batches.origin);
        books.installed(applied, office);
        books.journal.installed(office.applied());
        drop(books);
        self.hub.presence.notify_waiters();
        self.hub.forward.notify_one();
        self.hub.applied.notify_waiters();
        self.hub.makes_room();
    }
}
