//! Serializes the state into records, for checkpoints and for the state digest.

use bytes::Bytes;
use serde::Serialize;
use slab::Slab;
use xxhash_rust::xxh3::xxh3_64;

use super::StateMachine;
use super::checkpoint::{Change, DirtyKey};
use super::deadline::Deadline;
use super::delayed::Scheduled;
use super::messages::Message;
use super::producers::Producer;
use super::receipts::Tracked;
use super::records::{
    self, ConsumerRecord, InboxRecord, Kind, MessageRecord, MetaRecord, ProducerRecord, ProgressRecord,
    RegistrationRecord, ScheduledRecord, ServerRecord, TopicRecord, TrackedRecord,
};
use super::registry::Client;
use super::retention::{RetainedMessage, RetainedRecord};
use super::servers::{Progress, Servers};
use super::topics::{Topic, TopicId};
use restante_proto::sharing::InboxSettings;
use restante_proto::{MessageId, Offset, RegistrationId, ReplicaId};

/// The part of a record's key after its kind.
pub(super) enum Id<'a> {
    Numbers(&'a [u64]),
    Bytes(&'a [u8]),
}

/// Maximum size of a key with numeric ids, in bytes.
const KEY_BYTES: usize = 3 + 2 * 8;
/// Typical size of a message record without its content, in bytes.
const HEAD_BYTES: usize = 64;
/// Maximum size of a slot record, in bytes: a version and an id.
const SLOT_BYTES: usize = 1 + 10;

/// A sink for records.
pub(super) trait Records {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize, content: Bytes);
}

impl Records for Vec<Change> {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize, content: Bytes) {
        // Preallocate: a flush has thousands of records and blocks the apply task while they are built.
        let head_bytes = if kind == Kind::Slot { SLOT_BYTES } else { HEAD_BYTES };
        let (mut key, mut head) = (Vec::with_capacity(KEY_BYTES), Vec::with_capacity(head_bytes));
        put_key(&mut key, kind, id);
        records::put(&mut head, record);
        self.push(Change::Put { key, head, content });
    }
}

/// The running sum of [`StateMachine::digest`].
#[derive(Debug, Default)]
struct Digest {
    sum: u64,
    /// Scratch buffer for the current record.
    buffer: Vec<u8>,
}

impl Records for Digest {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize, _: Bytes) {
        self.buffer.clear();
        put_key(&mut self.buffer, kind, id);
        self.buffer.push(0);
        records::put(&mut self.buffer, record);
        self.sum = self.sum.wrapping_add(xxh3_64(&self.buffer));
    }
}

fn put_key(buffer: &mut Vec<u8>, kind: Kind, id: Id<'_>) {
    match id {
        Id::Numbers(ids) => records::put_key(buffer, kind, ids),
        Id::Bytes(bytes) => records::put_key_of_bytes(buffer, kind, bytes),
    }
}

pub(super) fn meta(state: &StateMachine, to: &mut impl Records) {
    let record = MetaRecord {
        applied: state.applied,
        time: state.stamp(),
        quotas: state.quotas,
        malformed: state.malformed,
        id_base: state.id_base,
    };
    to.put(Kind::Meta, Id::Numbers(&[]), &record, Bytes::new());
}

pub(super) fn progress(replica_id: ReplicaId, progress: &Progress, to: &mut impl Records) {
    let record = ProgressRecord { boot: progress.boot, last: progress.last };
    to.put(Kind::Progress, Id::Numbers(&[replica_id]), &record, Bytes::new());
}

pub(super) fn membership(servers: &Servers, to: &mut impl Records) {
    for (name, named) in &servers.names {
        let listed = named.entry.as_ref();
        let record = ServerRecord {
            address: listed.map(|listed| &*listed.address),
            replica_id: listed.and_then(|listed| listed.replica_id),
            added_by: named.added_by,
            removed_by: named.removed_by,
            drained: listed.is_some_and(|listed| listed.drained),
            drained_by: named.drained_by,
            undrained_by: named.undrained_by,
        };
        to.put(Kind::Server, Id::Bytes(name.as_bytes()), &record, Bytes::new());
    }
    for replica_id in &servers.retired {
        to.put(Kind::Retired, Id::Numbers(&[*replica_id]), &(), Bytes::new());
    }
    for (disk, replica_id) in &servers.disks {
        to.put(Kind::Disk, Id::Bytes(&disk.to_be_bytes()), replica_id, Bytes::new());
    }
}

pub(super) fn registration(client: &Client, to: &mut impl Records) {
    let record = RegistrationRecord { name: &client.name, request_id: client.request_id };
    to.put(Kind::Registration, Id::Numbers(&[client.id.0]), &record, Bytes::new());
}

/// Hashes a client's derived counters. The redelivery marks are hashed again so that omitting them from the inbox
/// record is detected before the next attach.
fn counts(client: &Client, is_listed: bool, to: &mut Digest) {
    let inbox = &client.inbox;
    let counts = (
        client.scheduled,
        inbox.used_slots(),
        inbox.used_bytes(),
        is_listed,
        inbox.redelivered_up_to(),
        inbox.possibly_seen_up_to(),
    );
    to.put(Kind::Inbox, Id::Numbers(&[client.id.0, 0]), &counts, Bytes::new());
}

pub(super) fn inbox(client: &Client, to: &mut impl Records) {
    let inbox = &client.inbox;
    let record = InboxRecord {
        server: &client.assigned_server,
        last_seen: client.last_seen,
        ack_floor: inbox.ack_floor().0,
        end: inbox.end(),
        epoch: inbox.epoch(),
        consumer: inbox.consumer().map(|consumer| ConsumerRecord {
            request_id: consumer.request_id,
            prefetch: consumer.prefetch,
            connected: consumer.connected,
            server: consumer.server.as_deref(),
            stream: consumer.stream.as_deref(),
        }),
        redelivered_up_to: inbox.redelivered_up_to(),
        possibly_seen_up_to: inbox.possibly_seen_up_to(),
        config: client.config.as_ref().map(|config| config.revisions.clone()),
    };
    to.put(Kind::Inbox, Id::Numbers(&[client.id.0]), &record, Bytes::new());
}

pub(super) fn slot(registration: RegistrationId, offset: Offset, message: MessageId, to: &mut impl Records) {
    to.put(Kind::Slot, Id::Numbers(&[registration.0, offset.0]), &message, Bytes::new());
}

pub(super) fn producer(producer: &Producer, to: &mut impl Records) {
    let record = ProducerRecord {
        registration: producer.registration,
        request_id: producer.request_id,
        confirmed: producer.confirmed,
        last_used: producer.last_used,
        last_checked: producer.last_checked,
        outcomes: &producer.outcomes,
        unreached: &producer.unreached,
        collected: producer.collected,
        receipts: &producer.receipts,
    };
    to.put(Kind::Producer, Id::Numbers(&[producer.id.0]), &record, Bytes::new());
}

pub(super) fn message(message: &Message, content: Bytes, to: &mut impl Records) {
    let record = MessageRecord {
        producer: message.producer,
        sequence: message.sequence,
        timestamp: message.timestamp,
        from: &message.from,
        digest: message.digest,
        content_bytes: message.content_bytes,
        topic: message.topic().map(|topic| &**topic),
        wants_receipt: message.wants_receipt(),
        receipt: message.receipt(),
        expires_at: message.expires_at(),
    };
    to.put(Kind::Message, Id::Numbers(&[message.id.0]), &record, content);
}

/// Hashes a message's entry in the derived expiry index. Returns the number of inboxes in it.
fn expiry_slots(state: &StateMachine, message: &Message, to: &mut Digest) -> usize {
    let Some(expires_at) = message.expires_at() else { return 0 };
    let slots = state.expiry_slot_count(expires_at, message.id);
    to.put(Kind::Message, Id::Numbers(&[message.id.0, 0]), &slots, Bytes::new());
    slots
}

fn topic(id: TopicId, topic: &Topic, to: &mut impl Records) {
    let record = TopicRecord { name: &topic.name, request_id: topic.request_id };
    to.put(Kind::Topic, Id::Numbers(&[id.0]), &record, Bytes::new());
}

fn subscriber(topic: TopicId, registration: RegistrationId, to: &mut impl Records) {
    to.put(Kind::Subscriber, Id::Numbers(&[topic.0, registration.0]), &(), Bytes::new());
}

fn subscription(registration: RegistrationId, filter: &str, to: &mut impl Records) {
    to.put(Kind::Subscription, Id::Bytes(&subscription_id(registration, filter)), &(), Bytes::new());
}

fn subscription_id(registration: RegistrationId, filter: &str) -> Vec<u8> {
    [&registration.0.to_be_bytes(), filter.as_bytes()].concat()
}

fn tracked(message: MessageId, tracked: &Tracked, to: &mut impl Records) {
    let Tracked { sender, producer, sequence, outcome } = *tracked;
    let record = TrackedRecord { sender, producer, sequence, outcome };
    to.put(Kind::Tracked, Id::Numbers(&[message.0]), &record, Bytes::new());
}

fn scheduled(due: Deadline, message: MessageId, scheduled: &Scheduled, to: &mut impl Records) {
    let record = ScheduledRecord { sender: scheduled.sender, to: scheduled.to.clone() };
    to.put(Kind::Scheduled, Id::Numbers(&[due.0, message.0]), &record, Bytes::new());
}

fn settings(client: &Client, to: &mut impl Records) {
    let settings = client.config.as_ref().map(|config| config.settings).unwrap_or_default();
    if settings != InboxSettings::default() {
        to.put(Kind::Settings, Id::Numbers(&[client.id.0]), &settings, Bytes::new());
    }
}

fn retained(
    state: &StateMachine,
    registration: RegistrationId,
    offset: u64,
    retained: &RetainedMessage,
    to: &mut impl Records,
) {
    let record = RetainedRecord { message: state.messages.get(retained.key).id, until: retained.until };
    to.put(Kind::Retained, Id::Numbers(&[registration.0, offset]), &record, Bytes::new());
}

/// Appends a put for a dirty key, or a removal if its object no longer exists.
pub(super) fn dirty_key(state: &StateMachine, dirty: &DirtyKey, to: &mut Vec<Change>) {
    let before = to.len();
    let key = match dirty {
        DirtyKey::Topic(id) => {
            state.topics.get(*id).into_iter().for_each(|existing| topic(*id, existing, to));
            records::key(Kind::Topic, &[id.0])
        }
        DirtyKey::Subscriber(id, registration) => {
            if state.topics.get(*id).is_some_and(|existing| existing.subscribers.contains_key(registration)) {
                subscriber(*id, *registration, to);
            }
            records::key(Kind::Subscriber, &[id.0, registration.0])
        }
        DirtyKey::Subscription(registration, filter) => {
            let config = state.registry.find(*registration).and_then(|client| client.config.as_ref());
            if config.is_some_and(|config| config.filters.contains(filter)) {
                subscription(*registration, filter, to);
            }
            let mut key = Vec::new();
            records::put_key_of_bytes(&mut key, Kind::Subscription, &subscription_id(*registration, filter));
            key
        }
        DirtyKey::Tracked(message) => {
            state.tracked.get(message).into_iter().for_each(|existing| tracked(*message, existing, to));
            records::key(Kind::Tracked, &[message.0])
        }
        DirtyKey::Scheduled(due, message) => {
            let existing = state.scheduled.get(&(*due, *message));
            existing.into_iter().for_each(|existing| scheduled(*due, *message, existing, to));
            records::key(Kind::Scheduled, &[due.0, message.0])
        }
        DirtyKey::Settings(registration) => {
            state.registry.find(*registration).into_iter().for_each(|client| settings(client, to));
            records::key(Kind::Settings, &[registration.0])
        }
        DirtyKey::Retained(registration, offset) => {
            let existing = state.registry.find(*registration).and_then(|client| client.retained(*offset));
            existing.into_iter().for_each(|existing| retained(state, *registration, *offset, existing, to));
            records::key(Kind::Retained, &[registration.0, *offset])
        }
    };
    if to.len() == before {
        to.push(Change::Remove { key });
    }
}

/// Number of vacant slab slots that count as one record of digest work. A slab that has shrunk can have millions.
const SCAN_SLOTS_MAX: usize = 16;

/// Scans up to [`SCAN_SLOTS_MAX`] slab slots from `index`. Returns the first occupied slot and its value, or else the
/// index to continue from. Returns `None` past the end.
pub(super) fn at_or_after<T>(slab: &Slab<T>, index: usize) -> Option<(usize, Option<&T>)> {
    let end = slab.capacity().min(index + SCAN_SLOTS_MAX);
    let found = (index..end).find_map(|key| Some((key, Some(slab.get(key)?))));
    found.or((index < end).then_some((end, None)))
}

/// The progress of an incremental digest. See [`StateMachine::digest_step`].
#[derive(Debug, Default)]
pub struct DigestProgress {
    applied: u64,
    digest: Digest,
    cursor: DigestCursor,
}

/// The next object to hash.
#[derive(Debug, Default)]
enum DigestCursor {
    #[default]
    Start,
    /// A client's slab index and the next offset in its inbox.
    Client(usize, u64),
    Producer(usize),
    Message(usize),
    /// The first topic with at least this id.
    Topic(TopicId),
    Tracked(MessageId),
    /// The first delayed message with at least this due time and id.
    Scheduled(Deadline, MessageId),
    Done,
}

impl DigestProgress {
    /// Whether the partial digest belongs to another log index than `applied`.
    pub fn is_stale(&self, applied: u64) -> bool {
        self.applied != applied
    }
}

impl StateMachine {
    /// A digest of the whole logical state: the wrapping sum of the XXH3 hashes of all checkpoint records and derived
    /// counters.
    ///
    /// A sum is independent of order. Contents enter through their own digests, so it does not matter whether they are
    /// in memory. Takes time proportional to the size of the state.
    pub fn digest(&self) -> u64 {
        let mut progress_state = DigestProgress::default();
        loop {
            if let Some(digest) = self.digest_step(&mut progress_state, self.applied, usize::MAX) {
                return digest;
            }
        }
    }

    /// Advances [`Self::digest`] by about `records` records, and returns the digest once it is complete.
    ///
    /// `applied` is the last applied log index, including Raft's own entries. If it changed since the previous call,
    /// the computation restarts, so it only completes while the state is idle.
    pub fn digest_step(&self, progress_state: &mut DigestProgress, applied: u64, records: usize) -> Option<u64> {
        if progress_state.applied != applied {
            *progress_state = DigestProgress { applied, ..DigestProgress::default() };
        }
        let mut left = records;
        while left > 0 {
            let (index, read) = self.digest_at(progress_state, left);
            progress_state.cursor = index;
            left = left.saturating_sub(read.max(1));
            if let DigestCursor::Done = progress_state.cursor {
                return Some(progress_state.digest.sum);
            }
        }
        None
    }

    /// Hashes the object at the cursor. Returns the next cursor and the number of records hashed.
    fn digest_at(&self, progress_state: &mut DigestProgress, max_records: usize) -> (DigestCursor, usize) {
        let to = &mut progress_state.digest;
        match progress_state.cursor {
            DigestCursor::Start => {
                meta(self, to);
                self.servers.progress.iter().for_each(|(replica_id, existing)| progress(*replica_id, existing, to));
                membership(&self.servers, to);
                (DigestCursor::Client(0, 0), 1)
            }
            DigestCursor::Client(index, from) => {
                let Some((index, client)) = self.registry.at_or_after(index) else {
                    return (DigestCursor::Producer(0), 0);
                };
                let Some(client) = client else { return (DigestCursor::Client(index, 0), 0) };
                let mut read = 0;
                if from == 0 {
                    registration(client, to);
                    inbox(client, to);
                    counts(client, self.registry.is_in_server_index(client), to);
                    if let Some(config) = &client.config {
                        config.topics.iter().for_each(|id| subscriber(*id, client.id, to));
                        config.filters.iter().for_each(|filter| subscription(client.id, filter, to));
                        settings(client, to);
                        let messages = config.retained.messages.iter();
                        messages.for_each(|(offset, existing)| retained(self, client.id, *offset, existing, to));
                        read = config.len() + config.retained.messages.len();
                    }
                }
                for (offset, key) in client.inbox.messages_from(from) {
                    if read >= max_records {
                        return (DigestCursor::Client(index, offset.0), read);
                    }
                    read += 1;
                    slot(client.id, offset, self.messages.get(key).id, to);
                }
                (DigestCursor::Client(index + 1, 0), read)
            }
            DigestCursor::Producer(index) => {
                let Some((index, existing)) = self.producers.at_or_after(index) else {
                    return (DigestCursor::Message(0), 0);
                };
                let Some(existing) = existing else { return (DigestCursor::Producer(index), 0) };
                producer(existing, to);
                // A producer's record grows with its stored outcomes and receipts, so weight it accordingly.
                (DigestCursor::Producer(index + 1), 1 + (existing.outcomes.len() + existing.receipts.len()) / 8)
            }
            DigestCursor::Message(index) => {
                let Some((index, existing)) = self.messages.at_or_after(index) else {
                    return (DigestCursor::Topic(TopicId::default()), 0);
                };
                let Some(existing) = existing else { return (DigestCursor::Message(index), 0) };
                message(existing, Bytes::new(), to);
                let slots = expiry_slots(self, existing, to);
                (DigestCursor::Message(index + 1), 1 + slots)
            }
            DigestCursor::Topic(id) => {
                let Some((id, existing)) = self.topics.at_or_after(id) else {
                    return (DigestCursor::Tracked(MessageId::default()), 0);
                };
                topic(id, existing, to);
                (DigestCursor::Topic(restante_proto::Id(id.0 + 1)), 1)
            }
            DigestCursor::Tracked(message) => {
                let Some((message, existing)) = self.tracked.range(message..).next() else {
                    return (DigestCursor::Scheduled(Deadline(0), MessageId::default()), 0);
                };
                tracked(*message, existing, to);
                (DigestCursor::Tracked(restante_proto::Id(message.0 + 1)), 1)
            }
            DigestCursor::Scheduled(due, message) => {
                let Some(((due, message), existing)) = self.scheduled.range((due, message)..).next() else {
                    return (DigestCursor::Done, 0);
                };
                scheduled(*due, *message, existing, to);
                (DigestCursor::Scheduled(*due, restante_proto::Id(message.0 + 1)), 1)
            }
            DigestCursor::Done => (DigestCursor::Done, 0),
        }
    }
}
