//! Selects the messages that a session's consumers receive next. Performs no I/O.

use bytes::Bytes;
use restante_proto::client::Reply;
use restante_proto::{Epoch, Offset, RegistrationId};
use restante_state::{Content, PendingMessage, StateMachine};

use crate::metrics::DeliveryStats;
use crate::registry::consumers::LocalConsumer;
use crate::registry::outbox::Permit;
use crate::registry::{RegistryState, SessionId};
use crate::trace;

/// Something that must be obtained before a consumer can receive more.
pub(crate) struct Fetch {
    pub registration: RegistrationId,
    pub session: SessionId,
    pub epoch: Epoch,
    pub need: Need,
}

pub(crate) enum Need {
    /// Payloads on disk. An oversized message already holds its permit.
    Contents(Vec<PendingMessage>, Permit),
    /// Outbox capacity for a message of this many bytes.
    Capacity(u32),
}

/// The side effects of a pull, to be handled once the locks are released.
#[derive(Default)]
pub(crate) struct Pulled {
    pub fetches: Vec<Fetch>,
    pub stats: DeliveryStats,
}

enum Step {
    /// A frame was queued, and more may follow.
    Queued,
    /// The session's outbox is full.
    OutboxFull,
    /// The consumer must wait for this fetch.
    Fetch(Fetch),
}

/// Fills a session's outbox from its ready consumers. Consumers that do not get their turn stay ready.
pub(crate) fn pull(state: &StateMachine, registry: &mut RegistryState, id: SessionId) -> Pulled {
    let mut pulled = Pulled::default();
    while let Some(registration) = registry.next_ready(id) {
        while let Some(step) = next_frame(state, registry, registration, &mut pulled.stats) {
            match step {
                Step::Queued => {}
                Step::Fetch(fetch) => pulled.fetches.push(fetch),
                Step::OutboxFull => {
                    pulled.stats.record_stall();
                    registry.requeue(registration);
                    return pulled;
                }
            }
        }
    }
    pulled
}

/// Tries to queue one frame of deliveries. Returns `None` if the consumer can receive nothing now.
fn next_frame(
    state: &StateMachine,
    registry: &mut RegistryState,
    registration: RegistrationId,
    stats: &mut DeliveryStats,
) -> Option<Step> {
    let sizes = registry.session_limits();
    let consumer = registry.consumers.get_mut(&registration).filter(|consumer| !consumer.fetching)?;
    let (session, epoch, permit) = (consumer.session, consumer.epoch, consumer.reserved.take());
    let cursor = state.consumer(registration).filter(|cursor| cursor.epoch == epoch)?;
    let next = consumer.next.max(Offset(cursor.acked.0 + 1));
    let unacked = state.unacked(registration, Offset(1), Offset(next.0 - 1));
    let credit = u64::from(cursor.prefetch).saturating_sub(unacked) as usize;
    consumer.full = credit == 0;
    let outbox = registry.session(session)?;
    if credit == 0 || outbox.ending {
        return None;
    }
    // Skip this check when holding a permit, or the consumer would have to wait for a new one.
    if permit.is_none() && outbox.bytes() > sizes.outbox_bytes {
        return Some(Step::OutboxFull);
    }

    let mut messages = state.backlog(registration, next, credit.min(sizes.frame_messages), sizes.frame_bytes);
    let last = messages.last()?.delivery.offset;
    // Only a frame with a single message can exceed the frame size.
    let bytes = messages.first()?.delivery.content_bytes;
    let is_oversized = bytes as usize > sizes.frame_bytes;
    let reserved = if is_oversized {
        permit.or_else(|| registry.outbox_budget.clone().try_acquire_many_owned(bytes).ok())
    } else {
        None
    };
    let consumer = registry.consumers.get_mut(&registration)?;
    let fetch = |need| Some(Step::Fetch(Fetch { registration, session, epoch, need }));
    if is_oversized && reserved.is_none() {
        consumer.fetching = true;
        stats.record_stall();
        return fetch(Need::Capacity(bytes));
    }

    consumer.next = Offset(last.0 + 1);
    for message in messages.iter().filter(|message| message.wants_receipt) {
        consumer.note_receipt_requested(message.delivery.offset);
    }
    if messages.iter().any(|message| matches!(message.content, Content::Stored(_))) {
        consumer.fetching = true;
        return fetch(Need::Contents(messages, reserved));
    }
    // These slices pin their log entries, but only until the session that is pulling has encoded them.
    let mut contents = Vec::with_capacity(messages.len());
    contents.extend(messages.iter_mut().filter_map(|message| match &mut message.content {
        Content::Memory(bytes) => Some(std::mem::take(bytes)),
        Content::Stored(_) => None,
    }));
    queue_frame(registry, registration, messages, contents, reserved, stats);
    Some(Step::Queued)
}

/// Queues `messages` for the consumer of an inbox as one event.
pub(crate) fn queue_frame(
    registry: &mut RegistryState,
    registration: RegistrationId,
    messages: Vec<PendingMessage>,
    contents: Vec<Bytes>,
    reserved: Permit,
    stats: &mut DeliveryStats,
) {
    let Some(&LocalConsumer { session, epoch, .. }) = registry.consumers.get(&registration) else { return };
    stats.record(messages.len(), messages.last().map(|message| message.visible_since));
    trace::delivered(registration, &messages);
    let deliveries = messages.into_iter().map(|message| message.delivery).collect();
    if let Some(outbox) = registry.session(session) {
        outbox.push(Reply::Deliver { registration, epoch, deliveries }, contents);
        outbox.permits.extend(reserved);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::Command;
    use restante_proto::{ClusterId, Id, Name, Origin, Sequence, Time, limits};

    use super::*;
    use crate::config::batch_limits::BatchLimits;
    use crate::registry::SessionRegistry;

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
        let pulled = pull(&state_machine, &mut registry.lock(), session);
        assert!(matches!(pulled.fetches[..], [Fetch { need: Need::Capacity(101), .. }]));
        {
            let mut registry = registry.lock();
            let consumer = registry.consumers.get_mut(&inbox).unwrap();
            (consumer.fetching, consumer.reserved) = (false, Some(all));
            registry.mark_ready(inbox);
            assert!(pull(&state_machine, &mut registry, session).fetches.is_empty());
        }
        let sent = registry.lock().drain(session);
        assert_eq!(sent.events.last().unwrap().contents, [vec![0; 101]]);
        assert_eq!(outboxes.available_permits(), 0);
        drop(sent);
        assert_eq!(outboxes.available_permits(), limits::OUTBOXES_BYTES_MAX);
    }
}
