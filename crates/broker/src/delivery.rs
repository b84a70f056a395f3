//! Delivers messages from the applied state to the consumers attached to this server.
//!
//! A consumer has at most `prefetch` unacked messages, counting only applied acks, so that the next consumer's
//! redelivery marks cover everything this one may have seen. Evicted payloads are read from the checkpoint in the
//! background. A message larger than a frame first reserves its size from the shared outbox budget.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;

use super::follow;
use super::hub::{RegistryState, SessionId};
use super::node::Node;
use super::peek::{self, Permit};
use restante_proto::client::Reply;
use restante_proto::{Epoch, Offset, RegistrationId};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{Content, PendingMessage, StateMachine};

/// Delay before retrying a failed checkpoint read.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum concurrent checkpoint reads.
const MAX_CONCURRENT_READS: usize = 8;

/// Something that must be obtained before a consumer can receive more.
pub(super) struct Fetch {
    registration: RegistrationId,
    session: SessionId,
    epoch: Epoch,
    need: Need,
}

enum Need {
    /// Payloads on disk. An oversized message already holds its permit.
    Contents(Vec<PendingMessage>, Permit),
    /// Outbox capacity for a message of this many bytes.
    Capacity(u32),
}

/// Fills the outboxes of all ready consumers. Returns the fetches needed to continue.
pub(super) fn deliver(state_machine: &StateMachine, registry: &mut RegistryState) -> Vec<Fetch> {
    let mut fetches = Vec::new();
    let mut ready = std::mem::take(&mut registry.ready);
    ready.sort_unstable();
    ready.dedup();
    for registration in ready.drain(..) {
        while let Some(fetch) = deliver_frame(state_machine, registry, registration, None) {
            if let Some(fetch) = fetch {
                fetches.push(fetch);
                break;
            }
        }
    }
    // Reuse the allocation. Nothing above marks a consumer ready.
    if registry.ready.is_empty() {
        registry.ready = ready;
    }
    fetches
}

/// Delivers one frame. Returns `None` if the consumer can receive nothing now. `permit` is capacity that it has waited
/// for.
fn deliver_frame(
    state_machine: &StateMachine,
    registry: &mut RegistryState,
    registration: RegistrationId,
    permit: Permit,
) -> Option<Option<Fetch>> {
    let consumer = registry.consumers.get(&registration)?;
    let (id, epoch, next) = (consumer.session, consumer.epoch, consumer.next);
    if consumer.fetching {
        return None;
    }
    let state = state_machine.consumer(registration).filter(|state| state.epoch == epoch)?;
    let next = next.max(Offset(state.acked.0 + 1));
    let unacked = state_machine.unacked(registration, Offset(1), Offset(next.0 - 1));
    let credit = u64::from(state.prefetch).saturating_sub(unacked) as usize;
    if let Some(consumer) = registry.consumers.get_mut(&registration) {
        consumer.full = credit == 0;
    }
    let sizes = registry.session_limits();
    let session = registry.session(id)?;
    if credit == 0 || session.ending {
        return None;
    }
    // Skip this check when holding a permit: other consumers on the session could refill the outbox every time and
    // starve this one.
    if permit.is_none() && session.out.len() > sizes.outbox_bytes {
        session.starve(registration);
        registry.delivered.record_stall();
        return None;
    }
    let mut messages = state_machine.backlog(registration, next, credit.min(sizes.frame_messages), sizes.frame_bytes);
    let last = messages.last()?.delivery.offset;
    // Only a frame with a single message can exceed the frame size.
    let bytes = messages.first()?.delivery.content_bytes;
    let mut reserved = None;
    if bytes as usize > sizes.frame_bytes {
        reserved = permit.or_else(|| registry.outbox_budget.clone().try_acquire_many_owned(bytes).ok());
        if reserved.is_none() {
            registry.consumers.get_mut(&registration)?.fetching = true;
            registry.delivered.record_stall();
            return Some(Some(Fetch { registration, session: id, epoch, need: Need::Capacity(bytes) }));
        }
    }
    if let Some(consumer) = registry.consumers.get_mut(&registration) {
        consumer.next = Offset(last.0 + 1);
        messages.iter().filter(|w| w.wants_receipt).for_each(|w| consumer.note_receipt_requested(w.delivery.offset));
        if messages.iter().any(|w| matches!(w.content, Content::Stored(_))) {
            consumer.fetching = true;
            return Some(Some(Fetch { registration, session: id, epoch, need: Need::Contents(messages, reserved) }));
        }
    }
    let contents = messages.iter_mut().filter_map(|w| match &mut w.content {
        Content::Memory(bytes) => Some(std::mem::take(bytes)),
        Content::Stored(_) => None,
    });
    let contents: Vec<Bytes> = contents.collect();
    put(registry, registration, epoch, messages, &contents, reserved);
    Some(None)
}

fn put(
    registry: &mut RegistryState,
    registration: RegistrationId,
    epoch: Epoch,
    messages: Vec<PendingMessage>,
    contents: &[Bytes],
    reserved: Permit,
) {
    let Some(id) = registry.consumers.get(&registration).map(|r| r.session) else { return };
    registry.delivered.record(messages.len(), messages.last().map(|w| w.visible_since));
    follow::delivered(registration, &messages);
    let deliveries = messages.into_iter().map(|w| w.delivery).collect();
    if let Some(session) = registry.session(id) {
        session.put_contents(&Reply::Deliver { registration, epoch, deliveries }, contents);
        session.permits.extend(reserved);
    }
    registry.mark_dirty(id);
}

/// Runs fetches concurrently. After a restart every consumer needs payloads from disk, and parallel reads are faster.
pub(super) async fn fetch_all(node: Arc<Node>, fetches: Option<UnboundedReceiver<Fetch>>) {
    let Some(mut fetches) = fetches else { return };
    let fetches = futures::stream::poll_fn(move |context| fetches.poll_recv(context));
    let read_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_READS));
    // No limit here, so that fetches waiting for capacity do not block disk reads.
    fetches.for_each_concurrent(None::<usize>, |need| fetch(node.clone(), need, read_slots.clone())).await;
}

/// Completes one fetch and resumes delivery.
async fn fetch(node: Arc<Node>, fetch: Fetch, read_slots: Arc<Semaphore>) {
    let Fetch { registration, session, epoch, need } = fetch;
    let (messages, reserved) = match need {
        Need::Contents(messages, reserved) => (messages, reserved),
        Need::Capacity(bytes) => {
            let outboxes = node.registry.lock().outbox_budget.clone();
            let permit = outboxes.acquire_many_owned(bytes).await.ok();
            return resume(&node, registration, session, epoch, permit);
        }
    };
    let _slot = read_slots.acquire().await;
    let first = messages.first().map_or(Offset(1), |first| first.delivery.offset);
    let checkpoint = node.store.checkpoint.clone();
    let read = runtime::blocking(move || {
        // `None` if a message was removed and a newer checkpoint no longer has it.
        let contents: Option<Vec<Bytes>> = peek::read_contents(&checkpoint, &messages)?.into_iter().collect();
        io::Result::Ok(contents.map(|contents| (messages, contents)))
    })
    .await;
    if let Err(error) = &read {
        tracing::error!(%error, "cannot read payloads from the checkpoint");
        node.store.failure.record(error);
        runtime::sleep(READ_RETRY_DELAY).await;
    }
    let state_machine = node.store.state_machine.lock();
    let mut registry = node.registry.lock();
    let Some(consumer) = registry.consumer_on(registration, session, epoch) else { return };
    consumer.fetching = false;
    runtime::probe(Probe::PayloadsLoaded);
    match read {
        // A message that expired or was evicted meanwhile must not be delivered after its withdrawal notice.
        Ok(Some((messages, contents)))
            if messages.iter().all(|w| state_machine.is_pending(registration, w.delivery.offset)) =>
        {
            put(&mut registry, registration, epoch, messages, &contents, reserved);
        }
        Ok(_) => {
            runtime::probe(Probe::LoadedPayloadObsolete);
            // Start again from the first message. Removed messages are no longer in the inbox.
            consumer.next = first;
        }
        // The checkpoint is damaged and the consumer is about to be redirected, so stop fetching.
        Err(_) if node.store.damage().is_some() => {
            consumer.fetching = true;
            return;
        }
        // Retry: the file may have been reopened, as happens after a flush hits a full disk.
        Err(_) => consumer.next = first,
    }
    registry.ready.push(registration);
    let fetches = deliver(&state_machine, &mut registry);
    node.record_deliveries(&mut registry);
    registry.wake();
    drop(registry);
    drop(state_machine);
    node.fetch(fetches);
}

/// Resumes delivery to a consumer that waited for outbox capacity.
fn resume(node: &Node, registration: RegistrationId, session: SessionId, epoch: Epoch, permit: Permit) {
    let state_machine = node.store.state_machine.lock();
    let mut registry = node.registry.lock();
    let Some(consumer) = registry.consumer_on(registration, session, epoch) else { return };
    consumer.fetching = false;
    let need = deliver_frame(&state_machine, &mut registry, registration, permit).flatten();
    registry.ready.push(registration);
    let mut fetches = deliver(&state_machine, &mut registry);
    fetches.extend(need);
    node.record_deliveries(&mut registry);
    registry.wake();
    drop(registry);
    drop(state_machine);
    node.fetch(fetches);
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::BatchLimits;
    use crate::hub::SessionRegistry;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::Command;
    use restante_proto::limits;
    use restante_proto::{ClusterId, Id, Name, Origin, Sequence, Time};

    #[test]
    fn oversized_message_holds_its_permit_until_sent() {
        let origin = Origin { replica_id: 1, boot: 1 };
        let sizes = BatchLimits { frame_bytes: 100, ..BatchLimits::default() };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 1 << 20, usize::MAX, sizes);
        let (session, _) = registry.open_session(ClusterId(1)).unwrap();
        registry.lock().route_request(3, session);
        let (inbox, producer) = (Id::at(1, 0), Id::at(1, 1));
        let mut frames = BytesMut::new();
        Command::Register { request_id: 1, name: "bob", server: "a" }.put(&mut frames, b"");
        Command::OpenProducer { request_id: 2, name: "bob" }.put(&mut frames, b"");
        let (expected, resumes) = (Epoch(0), None);
        Command::Attach { request_id: 3, name: "bob", server: "a", expected, resumes, prefetch: 8 }
            .put(&mut frames, b"");
        Command::Send { producer, sequence: Sequence(1), confirmed: Sequence(0), to: "bob" }
            .put(&mut frames, &[0; 101]);
        let header = BatchHeader { origin, sequence: 1, bytes: frames.len() as u32, commands: 4 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let mut state_machine = StateMachine::new();
        state_machine.apply_entry(1, &entry, &mut |effect| registry.effect(&effect)).unwrap();

        let outboxes = registry.lock().outbox_budget.clone();
        let all = outboxes.clone().try_acquire_many_owned(limits::OUTBOXES_BYTES_MAX as u32).unwrap();
        assert!(matches!(deliver(&state_machine, &mut registry.lock())[..], [Fetch { need: Need::Capacity(101), .. }]));
        registry.lock().consumers.get_mut(&inbox).unwrap().fetching = false;
        assert!(matches!(deliver_frame(&state_machine, &mut registry.lock(), inbox, Some(all)), Some(None)));
        let sent = registry.take_outgoing(session, BytesMut::new());
        assert!(sent.bytes.len() > 101);
        assert_eq!(outboxes.available_permits(), 0);
        drop(sent);
        assert_eq!(outboxes.available_permits(), limits::OUTBOXES_BYTES_MAX);
    }
}
