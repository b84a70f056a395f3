//! Serializes the state into records, for checkpoints and for the state digest.

use std::borrow::Cow;
use std::ops::Bound;

use bytes::Bytes;
use serde::Serialize;
use slab::Slab;
use xxhash_rust::xxh3::xxh3_64;

use super::StateMachine;
use super::access::AccessKey;
use super::checkpoint::{Change, DirtyKey};
use super::log::LogId;
use super::messages::MessagesRecord;
use super::producers::Producer;
use super::records::{
    self, InboxRecord, Kind, MetaRecord, ProducerRecord, ProgressRecord, RegistrationRecord, ServerRecord, TopicRecord,
};
use super::registry::Destination;
use super::servers::{Progress, Servers};
use super::topic_logs::Cursor;
use super::topics::{Subscribed, Topic, TopicId};
use restante_proto::sharing::InboxSettings;
use restante_proto::{MessageId, Name, NamespaceId, RegistrationId, ReplicaId};

/// The part of a record's key after its kind.
pub(super) enum Id<'a> {
    Numbers(&'a [u64]),
    Bytes(&'a [u8]),
}

/// A sink for records.
pub(super) trait Records {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize);
}

impl Records for Vec<Change> {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize) {
        let mut key = Vec::new();
        put_key(&mut key, kind, id);
        self.push(Change::Put { key, head: records::encode(record), content: Bytes::new() });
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
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize) {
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
        feature_level: state.feature_level,
        applied: state.applied,
        time: state.stamp(),
        quotas: state.quotas,
        malformed: state.malformed,
        stale_before: state.stale_before,
        id_base: state.id_base,
    };
    to.put(Kind::Meta, Id::Numbers(&[]), &record);
}

pub(super) fn progress(replica_id: ReplicaId, progress: &Progress, to: &mut impl Records) {
    let record = ProgressRecord { boot: progress.boot, last: progress.last };
    to.put(Kind::Progress, Id::Numbers(&[replica_id]), &record);
}

pub(super) fn membership(servers: &Servers, to: &mut impl Records) {
    for (name, named) in &servers.names {
        let listed = named.entry.as_ref();
        let record = ServerRecord {
            address: listed.map(|listed| &*listed.address),
            replica_id: listed.and_then(|listed| listed.replica_id),
            drained: listed.is_some_and(|listed| listed.drained),
            declared_level: named.declared_level,
        };
        to.put(Kind::Server, Id::Bytes(name.as_bytes()), &record);
    }
    for replica_id in &servers.retired {
        to.put(Kind::Retired, Id::Numbers(&[*replica_id]), &());
    }
    for (disk, replica_id) in &servers.disks {
        to.put(Kind::Disk, Id::Bytes(&disk.to_be_bytes()), replica_id);
    }
}

pub(super) fn registration(client: &Destination, to: &mut impl Records) {
    let record =
        RegistrationRecord { namespace: client.namespace, owner: client.owner, role: client.role, name: &client.name };
    to.put(Kind::Registration, Id::Numbers(&[client.id.0]), &record);
}

/// Hashes a client's derived state. The redelivery marks are hashed again so that omitting them from the inbox
/// record is detected before the next attach.
fn counts(client: &Destination, is_listed: bool, to: &mut Digest) {
    let inbox = &client.inbox;
    let counts = (is_listed, inbox.redelivered_up_to(), inbox.possibly_seen_up_to(), client.ready(), client.accounted);
    to.put(Kind::Inbox, Id::Numbers(&[client.id.0, 0]), &counts);
}

pub(super) fn inbox(client: &Destination, to: &mut impl Records) {
    let inbox = &client.inbox;
    let record = InboxRecord {
        server: &client.assigned_server,
        last_seen: client.last_seen,
        log: *inbox.log,
        usage: inbox.usage,
        retained: inbox.retained,
        scheduled: client.scheduled,
        epoch: inbox.epoch(),
        attached_by: client.attached_by,
        consumer: inbox.consumer.clone(),
        redelivered_up_to: inbox.redelivered_up_to(),
        possibly_seen_up_to: inbox.possibly_seen_up_to(),
        has_config: client.config.is_some(),
        meter: Cow::Borrowed(&client.meter),
        details: client.details.as_deref().map(Cow::Borrowed),
    };
    to.put(Kind::Inbox, Id::Numbers(&[client.id.0]), &record);
}

pub(super) fn producer(producer: &Producer, to: &mut impl Records) {
    let record = ProducerRecord {
        registration: producer.registration,
        principal: producer.principal,
        request_id: producer.request_id,
        confirmed: producer.confirmed,
        last_used: producer.last_used,
        last_checked: producer.last_checked,
        outcomes: &producer.outcomes,
        collected: producer.collected,
        receipts: &producer.receipts,
    };
    to.put(Kind::Producer, Id::Numbers(&[producer.id.0]), &record);
}

pub(super) fn messages(record: &MessagesRecord, to: &mut impl Records) {
    to.put(Kind::Messages, Id::Numbers(&[]), record);
}

fn topic(id: TopicId, topic: &Topic, to: &mut impl Records) {
    let record = TopicRecord { namespace: topic.namespace, name: &topic.name };
    to.put(Kind::Topic, Id::Numbers(&[id.0]), &record);
}

fn subscriber(topic: TopicId, registration: RegistrationId, subscribed: &Subscribed, to: &mut impl Records) {
    to.put(Kind::Subscriber, Id::Numbers(&[topic.0, registration.0]), subscribed);
}

fn subscription(registration: RegistrationId, filter: &str, subscribed: &Subscribed, to: &mut impl Records) {
    to.put(Kind::Subscription, Id::Bytes(&named_id(registration.0, filter)), subscribed);
}

fn cursor(log: LogId, name: &str, cursor: &Cursor, to: &mut impl Records) {
    to.put(Kind::Cursor, Id::Bytes(&named_id(log.0, name)), cursor);
}

fn last_value(namespace: NamespaceId, topic: &str, message: MessageId, to: &mut impl Records) {
    to.put(Kind::LastValue, Id::Bytes(&named_id(namespace.0.into(), topic)), &message);
}

/// Passes on a record of access control, if it exists, and returns its key.
fn access(state: &StateMachine, key: &AccessKey, to: &mut impl Records) -> Vec<u8> {
    fn put(kind: Kind, id: &[u8], record: Option<&impl Serialize>, to: &mut impl Records) -> Vec<u8> {
        record.into_iter().for_each(|record| to.put(kind, Id::Bytes(id), record));
        let mut key = Vec::new();
        records::put_key_of_bytes(&mut key, kind, id);
        key
    }
    let namespace = |id| state.access.namespaces.get(id);
    match key {
        AccessKey::Summary => put(Kind::Access, &[], Some(&state.access.summary), to),
        AccessKey::Namespace(id) => {
            put(Kind::Namespace, &u64::from(id.0).to_be_bytes(), namespace(id).map(|namespace| &namespace.record), to)
        }
        AccessKey::Role(id, name) => {
            put(Kind::Role, &named_id(id.0.into(), name), namespace(id).and_then(|of| of.roles.get(name)), to)
        }
        AccessKey::User(id, name) => {
            put(Kind::User, &named_id(id.0.into(), name), namespace(id).and_then(|of| of.users.get(name)), to)
        }
        AccessKey::Token(id) => put(Kind::Token, &id.0.to_be_bytes(), state.access.tokens.get(id), to),
    }
}

fn named_id(id: u64, name: &str) -> Vec<u8> {
    [&id.to_be_bytes(), name.as_bytes()].concat()
}

fn named_key(kind: Kind, id: u64, name: &str) -> Vec<u8> {
    let mut key = Vec::new();
    records::put_key_of_bytes(&mut key, kind, &named_id(id, name));
    key
}

fn settings(client: &Destination, to: &mut impl Records) {
    let settings = client.config.as_ref().map(|config| config.settings).unwrap_or_default();
    if settings != InboxSettings::default() {
        to.put(Kind::Settings, Id::Numbers(&[client.id.0]), &settings);
    }
}

/// Appends a put for a dirty key, or a removal if its object no longer exists.
pub(super) fn dirty_key(state: &StateMachine, dirty: &DirtyKey, to: &mut Vec<Change>) {
    let before = to.len();
    let key = match dirty {
        DirtyKey::Access(key) => access(state, key, to),
        DirtyKey::Topic(id) => {
            state.topics.get(*id).into_iter().for_each(|existing| topic(*id, existing, to));
            records::key(Kind::Topic, &[id.0])
        }
        DirtyKey::Subscriber(id, registration) => {
            if let Some((_, subscribed)) = state.topics.get(*id).and_then(|topic| topic.subscribers().get(registration))
            {
                subscriber(*id, *registration, subscribed, to);
            }
            records::key(Kind::Subscriber, &[id.0, registration.0])
        }
        DirtyKey::Subscription(registration, filter) => {
            let config = state.registry.any_key(*registration).and_then(|key| state.registry.get(key).config.as_ref());
            if let Some(subscribed) = config.and_then(|config| config.filters.get(filter)) {
                subscription(*registration, filter, subscribed, to);
            }
            named_key(Kind::Subscription, registration.0, filter)
        }
        DirtyKey::Consumer(id) => {
            state
                .consumers
                .get(*id)
                .into_iter()
                .for_each(|consumer| to.put(Kind::Consumer, Id::Numbers(&[id.0]), consumer));
            records::key(Kind::Consumer, &[id.0])
        }
        DirtyKey::Cursor(log, name) => {
            state.cursors.get(*log, name).into_iter().for_each(|existing| cursor(*log, name, existing, to));
            named_key(Kind::Cursor, log.0, name)
        }
        DirtyKey::Session(log) => {
            if let Some(session) = state.sessions.by_log.get(log) {
                to.put(Kind::Session, Id::Numbers(&[log.0]), session);
            }
            records::key(Kind::Session, &[log.0])
        }
        DirtyKey::LastValue(namespace, topic) => {
            if let Some(message) = state.last_values.get(*namespace, topic) {
                last_value(*namespace, topic, message, to);
            }
            named_key(Kind::LastValue, namespace.0.into(), topic)
        }
        DirtyKey::Settings(registration) => {
            state.registry.find(*registration).into_iter().for_each(|client| settings(client, to));
            records::key(Kind::Settings, &[registration.0])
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
    /// The first client with at least this slab index.
    Client(usize),
    Producer(usize),
    /// The first topic with at least this id.
    Topic(TopicId),
    /// The first queue consumer with at least this id.
    Consumer(restante_proto::Id),
    /// The first cursor in this log or a later one that follows the name.
    Cursor(LogId, Option<Name>),
    Access(AccessKey),
    /// The session of this log or a later one.
    Session(LogId),
    /// The first last value in this namespace or a later one that follows the topic.
    LastValue(u64, Option<Name>),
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
    /// A sum is independent of order. The message state enters through the checksums of its tables, so nothing is read
    /// from disk. Takes time proportional to the size of the catalog and of the changes since the last checkpoint.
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
            let (index, read) = self.digest_at(progress_state);
            progress_state.cursor = index;
            left = left.saturating_sub(read.max(1));
            if let DigestCursor::Done = progress_state.cursor {
                return Some(progress_state.digest.sum);
            }
        }
        None
    }

    /// Hashes the object at the cursor. Returns the next cursor and the number of records hashed.
    fn digest_at(&self, progress_state: &mut DigestProgress) -> (DigestCursor, usize) {
        let to = &mut progress_state.digest;
        match progress_state.cursor {
            DigestCursor::Start => {
                meta(self, to);
                self.servers.progress.iter().for_each(|(replica_id, existing)| progress(*replica_id, existing, to));
                membership(&self.servers, to);
                messages(&self.messages_record(), to);
                (DigestCursor::Client(0), 1)
            }
            DigestCursor::Client(index) => {
                let Some((index, client)) = self.registry.at_or_after(index) else {
                    return (DigestCursor::Producer(0), 0);
                };
                let Some(client) = client else { return (DigestCursor::Client(index), 0) };
                registration(client, to);
                inbox(client, to);
                counts(client, self.registry.is_in_server_index(client), to);
                let Some(config) = &client.config else { return (DigestCursor::Client(index + 1), 1) };
                config.topics.iter().for_each(|(id, subscribed)| subscriber(*id, client.id, subscribed, to));
                config.filters.iter().for_each(|(filter, subscribed)| subscription(client.id, filter, subscribed, to));
                settings(client, to);
                (DigestCursor::Client(index + 1), 1 + config.len())
            }
            DigestCursor::Producer(index) => {
                let Some((index, existing)) = self.producers.at_or_after(index) else {
                    return (DigestCursor::Topic(TopicId::default()), 0);
                };
                let Some(existing) = existing else { return (DigestCursor::Producer(index), 0) };
                producer(existing, to);
                // A producer's record grows with its stored outcomes and receipts, so weight it accordingly.
                (DigestCursor::Producer(index + 1), 1 + (existing.outcomes.len() + existing.receipts.len()) / 8)
            }
            DigestCursor::Topic(id) => {
                let Some((id, existing)) = self.topics.at_or_after(id) else {
                    return (DigestCursor::Consumer(restante_proto::Id(0)), 0);
                };
                topic(id, existing, to);
                (DigestCursor::Topic(restante_proto::Id(id.0 + 1)), 1)
            }
            DigestCursor::Consumer(id) => {
                let Some((id, consumer)) = self.consumers.at_or_after(id) else {
                    return (DigestCursor::Cursor(LogId(0), None), 0);
                };
                to.put(Kind::Consumer, Id::Numbers(&[id.0]), consumer);
                (DigestCursor::Consumer(restante_proto::Id(id.0 + 1)), 1 + consumer.leases.len() / 8)
            }
            DigestCursor::Cursor(log, ref after) => {
                let Some((log, cursors)) = self.cursors.by_log.range(log..).next() else {
                    return (DigestCursor::Access(AccessKey::Summary), 0);
                };
                let after = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                let Some((name, existing)) = cursors.range::<Name, _>((after, Bound::Unbounded)).next() else {
                    return (DigestCursor::Cursor(LogId(log.0 + 1), None), 0);
                };
                cursor(*log, name, existing, to);
                (DigestCursor::Cursor(*log, Some(name.clone())), 1)
            }
            DigestCursor::Access(ref key) => {
                access(self, key, to);
                (self.access.next_key(key).map_or(DigestCursor::Session(LogId(0)), DigestCursor::Access), 1)
            }
            DigestCursor::Session(log) => {
                let Some((log, session)) = self.sessions.by_log.range(log..).next() else {
                    return (DigestCursor::LastValue(0, None), 0);
                };
                to.put(Kind::Session, Id::Numbers(&[log.0]), session);
                (DigestCursor::Session(LogId(log.0 + 1)), 1 + session.subscriptions.len())
            }
            DigestCursor::LastValue(namespace, ref after) => {
                let first = |id| self.last_values.by_namespace.range(NamespaceId(id)..).next();
                let Some((namespace, topics)) = u32::try_from(namespace).ok().and_then(first) else {
                    return (DigestCursor::Done, 0);
                };
                let after = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                let Some((topic, message)) = topics.range::<Name, _>((after, Bound::Unbounded)).next() else {
                    return (DigestCursor::LastValue(u64::from(namespace.0) + 1, None), 0);
                };
                last_value(*namespace, topic, *message, to);
                (DigestCursor::LastValue(namespace.0.into(), Some(topic.clone())), 1)
            }
            DigestCursor::Done => (DigestCursor::Done, 0),
        }
    }
}
