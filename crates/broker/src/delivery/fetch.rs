//! Obtains, in the background, what a consumer is waiting for: contents on disk or outbox memory.

use std::sync::Arc;

use futures::StreamExt;
use restante_proto::Tag;
use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::queue::LeaseStatus;
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::PendingRun;
use tokio::sync::{Semaphore, mpsc};

use crate::delivery::contents::{ContentLoader, count_messages};
use crate::delivery::expiry::{set_ttls, withhold_expired};
use crate::delivery::failure::{MessageList, READ_RETRY_DELAY, ReadFailure};
use crate::delivery::pull::{Fetch, Need, position, queue_frame};
use crate::metrics::DeliveryStats;
use crate::registry::outbox::Permit;
use crate::registry::{SessionId, SessionRegistry};
use crate::replica::Replica;

/// Maximum concurrent checkpoint reads.
const MAX_CONCURRENT_READS: usize = 8;

/// Runs fetches concurrently. After a restart every consumer needs contents from disk, and parallel reads are faster.
pub(crate) async fn run_fetches(
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    loader: Arc<ContentLoader>,
    mut queue: mpsc::UnboundedReceiver<Fetch>,
) {
    let fetcher = Fetcher { replica, registry, loader, read_slots: Semaphore::new(MAX_CONCURRENT_READS) };
    let fetches = futures::stream::poll_fn(move |context| queue.poll_recv(context));
    tokio::select! {
        biased;
        // No limit here, so that fetches waiting for capacity do not block disk reads.
        () = fetches.for_each_concurrent(None::<usize>, |fetch| fetcher.complete(fetch)) => {}
        () = fetcher.loader.evict_unused() => {}
    }
}

struct Fetcher {
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    loader: Arc<ContentLoader>,
    read_slots: Semaphore,
}

impl Fetcher {
    /// Completes one fetch and marks its consumer as ready.
    async fn complete(&self, Fetch { session, link, need }: Fetch) {
        let obtained = match need {
            Need::Contents(runs, reserved) => self.deliver(link, session, runs, reserved).await.map(|()| None),
            Need::Index(failure) => Err(failure),
            Need::Capacity(holder, bytes) => {
                let outboxes = self.registry.lock().outbox_pool.clone();
                Ok(Some(outboxes.acquire(&holder, bytes).await))
            }
        };
        if matches!(obtained, Err(ReadFailure::Transient)) {
            runtime::sleep(READ_RETRY_DELAY).await;
        }
        let mut registry = self.registry.lock();
        // After a permanent failure the consumer stays paused until it is redirected.
        if !matches!(obtained, Err(ReadFailure::Permanent))
            && let Some(consumer) = registry.consumer_on(link, session)
        {
            consumer.fetching = false;
            consumer.reserved = obtained.ok().flatten();
            registry.mark_ready(link.consumer);
        }
        if let Some(outbox) = registry.session(session) {
            outbox.fetches -= 1;
            registry.mark_dirty(session);
            registry.wake();
        }
    }

    /// Loads `runs` and queues them for the consumer. If that is not possible, rewinds the consumer to the first.
    async fn deliver(
        &self,
        link: ConsumerLink,
        session: SessionId,
        runs: Vec<PendingRun>,
        reserved: Permit,
    ) -> Result<(), ReadFailure> {
        let (Some(first), Some(last)) = (runs.first(), runs.last()) else { return Ok(()) };
        let key = link.consumer;
        let start = position(link, first);
        let first = first.deliveries.first.offset;
        let last = last.deliveries.last_offset();
        let count = count_messages(&runs);
        let Replica { store, clock, metrics, .. } = &*self.replica;
        let slot = self.read_slots.acquire().await;
        let loaded = self.loader.load(runs).await.map_err(|error| ReadFailure::record(store, &error));
        drop(slot);
        runtime::probe(Probe::PayloadsLoaded);

        let state = store.state_machine.lock();
        let list = if link.is_queue() { MessageList::Leases(key) } else { MessageList::Backlog(key) };
        let deliverable = loaded.and_then(|loaded| {
            let mut runs = match loaded {
                Ok(runs) => runs,
                Err(missing) => {
                    ReadFailure::check_removed(store, &state, list, missing)?;
                    runtime::probe(Probe::LoadedPayloadObsolete);
                    return Ok(None);
                }
            };
            if link.is_queue() {
                set_ttls(&mut runs, clock.recent_time());
                return Ok(Some(runs));
            }
            let pending = state.unacked(key, first, last);
            let pending = pending.map_err(|error| ReadFailure::record_query(store, &state, &error))?;
            // A message that expired or was dropped meanwhile must not be delivered after its withdrawal notice.
            if pending != count as u64 || withhold_expired(&mut runs, clock.recent_time()) {
                runtime::probe(Probe::LoadedPayloadObsolete);
                return Ok(None);
            }
            Ok(Some(runs))
        });
        let mut registry = self.registry.lock();
        let principal = registry.session(session).filter(|_| link.is_queue()).map(|it| it.author.principal());
        let is_returned = principal.is_some_and(|it| state.lease_status(it, key, Tag(start)) == LeaseStatus::Released);
        let Some(consumer) = registry.consumer_on(link, session) else { return Ok(()) };
        // Nor must a lease be delivered after the notice of its expiry, or after its consumer has returned it unseen.
        let deliverable = deliverable.map(|runs| runs.filter(|_| !consumer.has_lost_lease && !is_returned));
        let Ok(Some(runs)) = deliverable else {
            consumer.next = start;
            return deliverable.map(drop);
        };
        let mut stats = DeliveryStats::default();
        queue_frame(&state, &mut registry, key, runs, reserved, &mut stats);
        metrics.record_deliveries(&mut stats, clock.recent_utc());
        Ok(())
    }
}
