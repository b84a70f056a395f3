//! Obtains, in the background, what a consumer is waiting for: payloads on disk or outbox memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use restante_proto::Offset;
use restante_runtime as runtime;
use restante_runtime::Probe;
use tokio::sync::{Semaphore, mpsc};

use crate::delivery::contents::{read_contents, report_read_error};
use crate::delivery::expiry::withhold_expired;
use crate::delivery::pull::{Fetch, Need, queue_frame};
use crate::metrics::DeliveryStats;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Delay before retrying a failed checkpoint read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum concurrent checkpoint reads.
const MAX_CONCURRENT_READS: usize = 8;

/// Runs fetches concurrently. After a restart every consumer needs payloads from disk, and parallel reads are faster.
pub(crate) async fn run_fetches(
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    mut queue: mpsc::UnboundedReceiver<Fetch>,
) {
    let fetches = futures::stream::poll_fn(move |context| queue.poll_recv(context));
    let read_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_READS));
    // No limit here, so that fetches waiting for capacity do not block disk reads.
    let run = |fetch: Fetch| {
        let (session, registry) = (fetch.session, registry.clone());
        let completed = complete(replica.clone(), registry.clone(), fetch, read_slots.clone());
        async move {
            completed.await;
            let mut registry = registry.lock();
            if let Some(outbox) = registry.session(session) {
                outbox.fetches -= 1;
                registry.mark_dirty(session);
                registry.wake();
            }
        }
    };
    fetches.for_each_concurrent(None::<usize>, run).await;
}

/// Completes one fetch and marks its consumer as ready.
async fn complete(replica: Arc<Replica>, registry: Arc<SessionRegistry>, fetch: Fetch, read_slots: Arc<Semaphore>) {
    let Fetch { registration, session, epoch, need } = fetch;
    let (messages, reserved) = match need {
        Need::Contents(messages, reserved) => (messages, reserved),
        Need::Capacity(holder, bytes) => {
            let outboxes = registry.lock().outbox_pool.clone();
            let permit = Some(outboxes.acquire(&holder, bytes).await);
            let mut registry = registry.lock();
            let Some(consumer) = registry.consumer_on(registration, session, epoch) else { return };
            (consumer.fetching, consumer.reserved) = (false, permit);
            return registry.mark_ready(registration);
        }
    };
    let _slot = read_slots.acquire().await;
    let first = messages.first().map_or(Offset(1), |first| first.delivery.offset);
    let checkpoint = replica.store.checkpoint.clone();
    let mut read = runtime::blocking(move || {
        // `None` if a message was removed and a newer checkpoint no longer has it.
        let contents: Option<Vec<Bytes>> = read_contents(&checkpoint, &messages)?.into_iter().collect();
        io::Result::Ok(contents.map(|contents| (messages, contents)))
    })
    .await;
    if let Err(error) = &read {
        report_read_error(&replica.store, error);
        runtime::sleep(READ_RETRY_DELAY).await;
    }
    let state_machine = replica.store.state_machine.lock();
    let mut registry = registry.lock();
    let Some(consumer) = registry.consumer_on(registration, session, epoch) else { return };
    consumer.fetching = false;
    runtime::probe(Probe::PayloadsLoaded);
    let now = replica.clock.recent_time();
    if let Ok(loaded) = &mut read {
        loaded.take_if(|(messages, _)| withhold_expired(messages, now));
    }
    match read {
        // A message that expired or was evicted meanwhile must not be delivered after its withdrawal notice.
        Ok(Some((messages, contents)))
            if messages.iter().all(|message| state_machine.is_pending(registration, message.delivery.offset)) =>
        {
            let mut stats = DeliveryStats::default();
            queue_frame(&mut registry, registration, messages, contents, reserved, &mut stats);
            replica.metrics.record_deliveries(&mut stats, replica.clock.recent_utc());
        }
        Ok(_) => {
            runtime::probe(Probe::LoadedPayloadObsolete);
            // Start again from the first message. Removed messages are no longer in the inbox.
            consumer.next = first;
        }
        // The checkpoint is damaged and the consumer is about to be redirected, so stop fetching.
        Err(_) if replica.store.damage().is_some() => {
            consumer.fetching = true;
            return;
        }
        // Retry: the file may have been reopened, as happens after a flush hits a full disk.
        Err(_) => consumer.next = first,
    }
    registry.mark_ready(registration);
}
