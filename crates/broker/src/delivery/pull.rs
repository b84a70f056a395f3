//! Selects the messages that a session's consumers receive next. Performs no I/O.

use bytes::Bytes;
use restante_proto::client::Reply;
use restante_proto::{Epoch, Offset, RegistrationId, Time};
use restante_state::{Content, PendingMessage, StateMachine};

use crate::delivery::expiry::withhold_expired;
use crate::metrics::DeliveryStats;
use crate::pool::Holder;
use crate::registry::consumers::LocalConsumer;
use crate::registry::outbox::Permit;
use crate::registry::{RegistryState, SessionId};
use crate::trace;

/// Maximum fetches in progress per session. A session with many consumers would otherwise fill the queues for the disk
/// and the outbox pool, and its outbox with their results.
const FETCHES_PER_SESSION: usize = 4;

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
    Capacity(Holder, usize),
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
    /// The session's outbox is full, or it has too many fetches in progress.
    OutboxFull,
    /// The consumer must wait for this fetch.
    Fetch(Fetch),
}

/// Fills a session's outbox from its ready consumers. Consumers that do not get their turn stay ready. `now` is a
/// lower bound on elapsed time.
pub(crate) fn pull(state: &StateMachine, registry: &mut RegistryState, id: SessionId, now: Time) -> Pulled {
    let mut pulled = Pulled::default();
    while let Some(registration) = registry.next_ready(id) {
        while let Some(step) = next_frame(state, registry, registration, now, &mut pulled.stats) {
            match step {
                Step::Queued => {}
                Step::Fetch(fetch) => {
                    if let Some(outbox) = registry.session(id) {
                        outbox.fetches += 1;
                    }
                    pulled.fetches.push(fetch);
                }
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
    now: Time,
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
    if permit.is_none() && (outbox.bytes() > sizes.outbox_bytes || outbox.fetches >= FETCHES_PER_SESSION) {
        return Some(Step::OutboxFull);
    }

    let mut messages = state.backlog(registration, next, credit.min(sizes.frame_messages), sizes.frame_bytes);
    withhold_expired(&mut messages, now.max(state.time()));
    let last = messages.last()?.delivery.offset;
    // Only a frame with a single message can exceed the frame size.
    let bytes = messages.first()?.delivery.content_bytes as usize;
    let holder = (bytes > sizes.frame_bytes).then(|| outbox.holder.clone());
    let reserved =
        holder.as_ref().and_then(|holder| permit.or_else(|| registry.outbox_pool.try_acquire(holder, bytes)));
    let consumer = registry.consumers.get_mut(&registration)?;
    let fetch = |need| Some(Step::Fetch(Fetch { registration, session, epoch, need }));
    if let (Some(holder), None) = (holder, &reserved) {
        consumer.fetching = true;
        stats.record_stall();
        return fetch(Need::Capacity(holder, bytes));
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
    use restante_proto::{ClusterId, Id, Name, Origin, Sequence, limits};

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

        let outboxes = registry.lock().outbox_pool.clone();
        let half = || outboxes.try_acquire(&Holder::default(), limits::OUTBOXES_BYTES_MAX / 2);
        let (granted, _rest) = (half(), half());
        let pulled = pull(&state_machine, &mut registry.lock(), session, Time(0));
        assert!(matches!(pulled.fetches[..], [Fetch { need: Need::Capacity(_, 101), .. }]));
        {
            let mut registry = registry.lock();
            let consumer = registry.consumers.get_mut(&inbox).unwrap();
            (consumer.fetching, consumer.reserved) = (false, granted);
            registry.mark_ready(inbox);
            assert!(pull(&state_machine, &mut registry, session, Time(0)).fetches.is_empty());
        }
        let sent = registry.lock().drain(session);
        assert_eq!(sent.events.last().unwrap().contents, [vec![0; 101]]);
        assert_eq!(outboxes.used(), limits::OUTBOXES_BYTES_MAX);
        drop(sent);
        assert_eq!(outboxes.used(), limits::OUTBOXES_BYTES_MAX / 2);
    }
}
