//! The per-session buffer of outgoing frames.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::hub::{SessionId, SessionRegistry};
use super::peek::Permit;
use restante_proto::client::{REPLY_KIND, Reply};
use restante_proto::limits;
use restante_proto::{ProducerId, RegistrationId, SendOutcome, Sequence, frame};

/// Reads from a session pause when its outbox holds this many bytes. The limit is lower when there are many sessions.
pub(super) const OUTBOX_PAUSE_BYTES: usize = 4 << 20;
/// An empty buffer larger than this is freed, so that idle sessions do not keep the memory of a past burst.
const RETAINED_BUFFER_BYTES: usize = 64 << 10;
/// Maximum publish acks per frame.
const ACKS_PER_FRAME: usize = 1024;

/// The outgoing side of one session.
pub(super) struct Outbox {
    /// Encoded frames waiting to be written.
    pub out: BytesMut,
    publish_acks: Option<PendingAcks>,
    pub wake: Arc<Notify>,
    /// Producers whose publish acks are routed here. One connection may send for many clients.
    pub producers: BTreeSet<ProducerId>,
    /// Inboxes consumed through this session.
    pub registrations: BTreeSet<RegistrationId>,
    /// Consumers waiting for `out` to drain.
    pub starved: BTreeSet<RegistrationId>,
    /// Whether reads are paused until `out` drains.
    pub reads_paused: bool,
    /// Permits for the large items in `out`.
    pub permits: Vec<OwnedSemaphorePermit>,
    /// Whether to close the connection once `out` is written.
    pub ending: bool,
}

struct PendingAcks {
    producer: ProducerId,
    first: Sequence,
    outcomes: Vec<SendOutcome>,
}

/// Output handed to a session's writer.
pub(super) struct OutboxChunk {
    pub bytes: BytesMut,
    pub ending: bool,
    /// Consumers were waiting for this output to drain.
    pub starved: bool,
    /// Reads were paused until this output drains.
    pub reads_paused: bool,
    /// Hold these until the bytes are written.
    pub permits: Vec<OwnedSemaphorePermit>,
}

impl Outbox {
    pub fn new(wake: Arc<Notify>) -> Self {
        Self {
            out: BytesMut::new(),
            publish_acks: None,
            wake,
            producers: BTreeSet::new(),
            registrations: BTreeSet::new(),
            starved: BTreeSet::new(),
            reads_paused: false,
            permits: Vec::new(),
            ending: false,
        }
    }

    /// Appends a publish ack. Acks for consecutive sequences share a frame.
    pub fn publish_ack(&mut self, producer: ProducerId, sequence: Sequence, outcome: SendOutcome) {
        let follows = self.publish_acks.as_ref().is_some_and(|r| {
            r.producer == producer
                && r.first.0 + r.outcomes.len() as u64 == sequence.0
                && r.outcomes.len() < ACKS_PER_FRAME
        });
        if !follows {
            self.flush_publish_acks();
        }
        let acks =
            self.publish_acks.get_or_insert_with(|| PendingAcks { producer, first: sequence, outcomes: Vec::new() });
        acks.outcomes.push(outcome);
    }

    /// Appends a reply followed by `body`.
    pub fn put(&mut self, reply: &Reply, body: &[u8]) {
        self.flush_publish_acks();
        frame::put(&mut self.out, REPLY_KIND, reply, body);
    }

    /// Appends a reply followed by message contents.
    pub fn put_contents(&mut self, reply: &Reply, contents: &[Bytes]) {
        self.flush_publish_acks();
        let bytes = contents.iter().map(Bytes::len).sum();
        frame::put_head(&mut self.out, REPLY_KIND, reply, bytes);
        self.out.reserve(bytes);
        contents.iter().for_each(|content| self.out.extend_from_slice(content));
    }

    pub fn flush_publish_acks(&mut self) {
        if let Some(PendingAcks { producer, first, outcomes }) = self.publish_acks.take() {
            frame::put(&mut self.out, REPLY_KIND, &Reply::PublishAcks { producer, first, outcomes }, &[]);
        }
    }

    /// Bytes in `out` that are covered by permits, capped at the size of one message.
    pub fn reserved_bytes(&self) -> usize {
        let bytes: usize = self.permits.iter().map(OwnedSemaphorePermit::num_permits).sum();
        bytes.min(limits::CONTENT_BYTES_MAX)
    }

    /// Pauses deliveries to a consumer until the outbox drains.
    pub fn starve(&mut self, registration: RegistrationId) {
        self.starved.insert(registration);
    }
}

impl SessionRegistry {
    /// Takes a session's pending output, leaving `buffer` in its place.
    pub fn take_outgoing(&self, id: SessionId, buffer: BytesMut) -> OutboxChunk {
        let mut registry = self.lock();
        let Some(session) = registry.session(id) else {
            return OutboxChunk {
                bytes: buffer,
                ending: true,
                starved: false,
                reads_paused: false,
                permits: Vec::new(),
            };
        };
        session.flush_publish_acks();
        let mut bytes = std::mem::replace(&mut session.out, buffer);
        if bytes.is_empty() {
            for empty in [&mut bytes, &mut session.out] {
                if empty.capacity() > RETAINED_BUFFER_BYTES {
                    *empty = BytesMut::new();
                }
            }
        }
        let ending = session.ending;
        let (reads_paused, permits) = (std::mem::take(&mut session.reads_paused), std::mem::take(&mut session.permits));
        let consumers = std::mem::take(&mut session.starved);
        let starved = !consumers.is_empty();
        registry.ready.extend(consumers);
        OutboxChunk { bytes, ending, starved, reads_paused, permits }
    }

    /// Appends a reply followed by `contents`, and wakes the writer.
    pub fn reply(&self, session: SessionId, reply: &Reply, contents: &[u8]) {
        let mut registry = self.lock();
        registry.reply_with(session, reply, contents);
        registry.wake();
    }

    /// Reserves memory for a large reply. Without it, many clients could request one and never read it.
    pub async fn reserve_reply(&self) -> Permit {
        let outboxes = self.lock().outbox_budget.clone();
        outboxes.acquire_many_owned(limits::CONTENT_BYTES_MAX as u32).await.ok()
    }

    /// Like [`Self::reply`], but keeps the used part of the reservation until the reply is written.
    pub fn reply_reserved(&self, permits: Permit, id: SessionId, reply: &Reply, contents: &[u8]) {
        let mut registry = self.lock();
        let before = registry.session(id).map_or(0, |session| session.out.len());
        registry.reply_with(id, reply, contents);
        if let (Some(session), Some(mut permits)) = (registry.session(id), permits) {
            let bytes = session.out.len() - before;
            session.permits.extend(permits.split(bytes.min(permits.num_permits())));
        }
        registry.wake();
    }
}
