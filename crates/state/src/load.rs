//! Loads the state from a checkpoint.

use std::collections::BTreeMap;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::StateMachine;
use super::checkpoint::Changes;
use super::deadline::Deadline;
use super::delayed::{Destination, Scheduled};
use super::inbox::{Consumer, Inbox};
use super::messages::{Extra, Message, NOT_HELD};
use super::producers::Producer;
use super::receipts::Tracked;
use super::records::{
    self, BadRecord, ConsumerRecord, InboxRecord, Kind, MessageRecord, MetaRecord, OwnedProducerRecord, ProgressRecord,
    RegistrationRecord, ScheduledRecord, ServerRecord, TopicRecord, TrackedRecord,
};
use super::registry::Client;
use super::retention::{RetainedMessage, RetainedRecord};
use super::servers::{Progress, ServerEntry, ServerHistory};
use super::topics::{ClientConfig, Clients, Topic};
use restante_proto::sharing::{InboxSettings, is_filter};
use restante_proto::{BadName, Id, IdBase, MessageId, Name, ReplicaId, RequestId};

/// A checkpoint that is corrupt or from another version. After quarantining it, the server can fetch a snapshot from a
/// peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A record cannot be read.
    #[error("cannot read {kind} record in the checkpoint: {source}")]
    Record {
        /// The kind of record.
        kind: &'static str,
        /// The decoding error.
        source: BadRecord,
    },
    /// A record contains an invalid name.
    #[error("a checkpoint record contains an {0}")]
    Name(#[from] BadName),
    /// Records contradict each other.
    #[error("inconsistent checkpoint: {0}")]
    Inconsistent(&'static str),
}

/// A partially loaded state.
#[derive(Default)]
struct Loader {
    state: StateMachine,
    last_key: Option<Vec<u8>>,
    meta: bool,
    /// Registrations whose inbox record has not been read yet.
    names: BTreeMap<Id, (Name, RequestId)>,
    /// The last offset of each inbox.
    ends: FxHashMap<Id, u64>,
    messages: FxHashMap<MessageId, u32>,
    /// Interned names.
    known_names: FxHashMap<Name, ()>,
}

impl StateMachine {
    /// Loads a state from a checkpoint's records, which must be in key order. Contents are not kept in memory. An empty
    /// checkpoint yields a new state.
    ///
    /// # Errors
    /// [`LoadError`] if a record is unreadable or the records are inconsistent.
    pub fn load(records: impl Iterator<Item = (Vec<u8>, Bytes)>) -> Result<Self, LoadError> {
        let mut loader = Loader::default();
        for (key, value) in records {
            loader.record(key, &value)?;
        }
        loader.finish()
    }
}

impl Loader {
    fn record(&mut self, key: Vec<u8>, value: &[u8]) -> Result<(), LoadError> {
        if self.last_key.as_ref().is_some_and(|last| *last >= key) {
            return Err(LoadError::Inconsistent("keys are not in ascending order"));
        }
        let (kind, ids) = records::split_key(&key).map_err(|source| LoadError::Record { kind: "unknown", source })?;
        if kind != Kind::Meta && !self.meta {
            return Err(LoadError::Inconsistent("the metadata record is missing"));
        }
        let bad = |kind: &'static str| move |source| LoadError::Record { kind, source };
        match kind {
            Kind::Meta => {
                let record = records::decode_all::<MetaRecord>(value).map_err(bad("state"))?;
                self.meta = true;
                self.state.applied = record.applied;
                self.state.set_stamp(record.time);
                self.state.quotas = record.quotas;
                self.state.malformed = record.malformed;
                self.state.id_base = record.id_base;
            }
            Kind::Progress => {
                let ProgressRecord { boot, last } = records::decode_all(value).map_err(bad("progress"))?;
                let progress = Progress { boot, last, dirty: false };
                self.state.servers.progress.insert(records::id_at(ids, 0), progress);
            }
            Kind::Server => {
                let record = records::decode_all::<ServerRecord<'_>>(value).map_err(bad("server"))?;
                let name = Name::new(&String::from_utf8_lossy(ids))?;
                let ServerRecord { address, replica_id, drained, .. } = record;
                let listed = address.map(|address| ServerEntry { address: address.to_owned(), replica_id, drained });
                let (added_by, removed_by) = (record.added_by, record.removed_by);
                let (drained_by, undrained_by) = (record.drained_by, record.undrained_by);
                let named = ServerHistory { entry: listed, added_by, removed_by, drained_by, undrained_by };
                self.state.servers.names.insert(name, named);
            }
            Kind::Retired => drop(self.state.servers.retired.insert(records::id_at(ids, 0))),
            Kind::Disk => {
                let replica_id = records::decode_all::<ReplicaId>(value).map_err(bad("disk"))?;
                let disk = RequestId::from(records::id_at(ids, 0)) << 64 | RequestId::from(records::id_at(ids, 1));
                self.state.servers.disks.insert(disk, replica_id);
            }
            Kind::Registration => {
                let record = records::decode_all::<RegistrationRecord<'_>>(value).map_err(bad("registration"))?;
                let name = self.name(record.name)?;
                if self.state.registry.key_of(&name).is_some() {
                    return Err(LoadError::Inconsistent("a name is registered twice"));
                }
                let id = self.checked_id(ids, self.state.id_base)?;
                self.names.insert(id, (name, record.request_id));
            }
            Kind::Inbox => {
                let record = records::decode_all(value).map_err(bad("inbox"))?;
                self.inbox(Id(records::id_at(ids, 0)), record)?;
            }
            Kind::Producer => {
                let record = records::decode_all(value).map_err(bad("producer"))?;
                let id = self.checked_id(ids, self.state.id_base)?;
                self.producer(id, record)?;
            }
            Kind::Message => {
                let (record, content) = records::decode::<MessageRecord<'_>>(value).map_err(bad("message"))?;
                let expected = record.content_bytes as usize;
                if content.len() != expected {
                    return Err(bad("message")(BadRecord::Length { have: content.len(), expected }));
                }
                let id = self.checked_id(ids, IdBase(0))?;
                self.message(id, record)?;
            }
            Kind::Slot => {
                let message = records::decode_all::<MessageId>(value).map_err(bad("slot"))?;
                self.slot(Id(records::id_at(ids, 0)), records::id_at(ids, 1), message)?;
            }
            Kind::Topic => {
                let record = records::decode_all::<TopicRecord<'_>>(value).map_err(bad("topic"))?;
                let id = self.checked_id(ids, IdBase(0))?;
                let name = self.name(record.name)?;
                if self.state.topics.id_of(&name).is_some() {
                    return Err(LoadError::Inconsistent("two topics have the same name"));
                }
                let topic = Topic { name, request_id: record.request_id, subscribers: Clients::new() };
                self.state.topics.insert(id, topic);
            }
            Kind::Subscriber => {
                records::decode_all::<()>(value).map_err(bad("subscriber"))?;
                self.subscriber(Id(records::id_at(ids, 0)), Id(records::id_at(ids, 1)))?;
            }
            Kind::Subscription => {
                records::decode_all::<()>(value).map_err(bad("subscription"))?;
                let filter = std::str::from_utf8(&ids[8..]).ok().filter(|filter| is_filter(filter));
                let filter = filter.ok_or(LoadError::Inconsistent("a subscription has an invalid filter"))?;
                self.subscription(Id(records::id_at(ids, 0)), filter)?;
            }
            Kind::Tracked => {
                let record = records::decode_all::<TrackedRecord>(value).map_err(bad("receipt"))?;
                self.tracked(Id(records::id_at(ids, 0)), record)?;
            }
            Kind::Scheduled => {
                let record = records::decode_all::<ScheduledRecord>(value).map_err(bad("scheduled message"))?;
                self.scheduled(Deadline(records::id_at(ids, 0)), Id(records::id_at(ids, 1)), record)?;
            }
            Kind::Settings => {
                let settings = records::decode_all::<InboxSettings>(value).map_err(bad("settings"))?;
                let key = self.state.registry.key(Id(records::id_at(ids, 0)));
                let key = key.ok_or(LoadError::Inconsistent("settings have no inbox"))?;
                config(&mut self.state, key)?.settings = settings;
            }
            Kind::Retained => {
                let record = records::decode_all::<RetainedRecord>(value).map_err(bad("retained message"))?;
                self.retained(Id(records::id_at(ids, 0)), records::id_at(ids, 1), record)?;
            }
        }
        self.last_key = Some(key);
        Ok(())
    }

    fn subscriber(&mut self, id: Id, registration: Id) -> Result<(), LoadError> {
        let state = &mut self.state;
        let client = state.registry.key(registration);
        let (Some(key), Some(topic)) = (client, state.topics.get_mut(id)) else {
            return Err(LoadError::Inconsistent("a subscriber record refers to a missing client or topic"));
        };
        topic.subscribers.insert(registration, key);
        config(state, key)?.topics.insert(id);
        Ok(())
    }

    fn subscription(&mut self, registration: Id, filter: &str) -> Result<(), LoadError> {
        let state = &mut self.state;
        let key = state.registry.key(registration);
        let key = key.ok_or(LoadError::Inconsistent("a subscription has no registration"))?;
        let filter: super::topics::Filter = filter.into();
        config(state, key)?.filters.insert(filter.clone());
        state.topics.subscribe(filter, registration, key);
        Ok(())
    }

    fn tracked(&mut self, message: MessageId, record: TrackedRecord) -> Result<(), LoadError> {
        let TrackedRecord { sender, producer, sequence, outcome } = record;
        let key = self.messages.get(&message).copied();
        if !key.is_some_and(|key| self.state.messages.get(key).wants_receipt()) {
            return Err(LoadError::Inconsistent("a receipt is tracked for a message that did not request one"));
        }
        if let Some(owner) = self.state.registry.key(sender) {
            self.state.registry.get_mut(owner).inbox.reserved += 1;
        }
        self.state.tracked.insert(message, Tracked { sender, producer, sequence, outcome });
        Ok(())
    }

    fn scheduled(&mut self, due: Deadline, message: MessageId, record: ScheduledRecord) -> Result<(), LoadError> {
        let ScheduledRecord { sender, to } = record;
        let Some(key) = self.messages.get(&message).copied() else {
            return Err(LoadError::Inconsistent("a delayed message is missing"));
        };
        let state = &mut self.state;
        let now = state.stamp();
        let existing = state.messages.get_mut(key);
        if existing.inboxes > 0 {
            return Err(LoadError::Inconsistent("a delayed message is already in an inbox"));
        }
        existing.inboxes = 1;
        existing.extra.get_or_insert_default().due = Some(due.to_utc(now));
        let bytes = existing.content_bytes;
        if let Some(sender) = state.registry.key(sender) {
            state.registry.get_mut(sender).scheduled += 1;
        }
        if let Destination::Clients(registrations) = &to {
            for registration in registrations {
                if let Some(key) = state.registry.key(*registration) {
                    state.registry.get_mut(key).inbox.reserve(bytes);
                }
            }
        }
        state.scheduled.insert((due, message), Scheduled { key, sender, to });
        Ok(())
    }

    fn retained(&mut self, registration: Id, offset: u64, record: RetainedRecord) -> Result<(), LoadError> {
        let RetainedRecord { message, until } = record;
        let state = &mut self.state;
        let (Some(client), Some(key)) = (state.registry.key(registration), self.messages.get(&message).copied()) else {
            return Err(LoadError::Inconsistent("a retained message or its inbox is missing"));
        };
        let existing = state.messages.get_mut(key);
        existing.extra.get_or_insert_default().retained += 1;
        let bytes = u64::from(existing.content_bytes);
        let retained = &mut config(state, client)?.retained;
        retained.messages.insert(offset, RetainedMessage { key, until });
        retained.bytes += bytes;
        if let Some(until) = until {
            state.retention_timers.insert((until, registration, offset));
        }
        Ok(())
    }

    /// Reads an id from a key. An id beyond the applied index is rejected, because the log would assign it again.
    fn checked_id(&self, ids: &[u8], base: IdBase) -> Result<Id, LoadError> {
        let id = Id(records::id_at(ids, 0));
        if base.strip(id).index() > self.state.applied {
            return Err(LoadError::Inconsistent("an id is beyond the last applied entry"));
        }
        Ok(id)
    }

    fn inbox(&mut self, id: Id, record: InboxRecord<'_>) -> Result<(), LoadError> {
        let (name, request_id) =
            self.names.remove(&id).ok_or(LoadError::Inconsistent("an inbox has no registration"))?;
        if self.state.registry.key_of(&name).is_some() {
            return Err(LoadError::Inconsistent("a name is registered twice"));
        }
        let consumer = match record.consumer {
            None => None,
            Some(ConsumerRecord { request_id, prefetch, connected: present, server, stream }) => {
                let server = server.map(|server| self.name(server)).transpose()?;
                let stream = stream.map(|server| self.name(server)).transpose()?;
                Some(Consumer { request_id, prefetch, connected: present, server, stream })
            }
        };
        let inbox = Inbox::restored(
            record.ack_floor,
            record.epoch,
            consumer,
            record.redelivered_up_to,
            record.possibly_seen_up_to,
        );
        let client = Client {
            id,
            name,
            request_id,
            assigned_server: self.name(record.server)?,
            last_seen: record.last_seen,
            producers: BTreeMap::new(),
            inbox,
            config: record.config.map(|revisions| Box::new(ClientConfig { revisions, ..ClientConfig::default() })),
            scheduled: 0,
            dirty: false,
        };
        self.state.registry.insert(client);
        self.ends.insert(id, record.end);
        Ok(())
    }

    fn producer(&mut self, id: Id, record: OwnedProducerRecord) -> Result<(), LoadError> {
        let OwnedProducerRecord { registration, request_id, confirmed, last_used: used, last_checked: checked, .. } =
            record;
        let OwnedProducerRecord { outcomes, unreached, collected, receipts, .. } = record;
        let registry = &mut self.state.registry;
        let owner = registry.key(registration).ok_or(LoadError::Inconsistent("a producer has no registration"))?;
        if collected > u64::MAX / 2 {
            return Err(LoadError::Inconsistent("the count of collected receipts is out of range"));
        }
        registry.get_mut(owner).inbox.reserved += receipts.len() as u64;
        let producer = Producer {
            id,
            owner,
            registration,
            request_id,
            confirmed,
            outcomes,
            unreached,
            collected,
            receipts,
            last_used: used,
            last_checked: checked,
            dirty: false,
        };
        let key = self.state.producers.insert(producer);
        match registry.get_mut(owner).producers.insert(request_id, key) {
            None => Ok(()),
            Some(_) => Err(LoadError::Inconsistent("two producers have the same request id")),
        }
    }

    fn message(&mut self, id: MessageId, record: MessageRecord<'_>) -> Result<(), LoadError> {
        let topic = record.topic.map(|topic| self.name(topic)).transpose()?;
        let message = Message {
            id,
            producer: record.producer,
            sequence: record.sequence,
            timestamp: record.timestamp,
            from: self.name(record.from)?,
            digest: record.digest,
            content_bytes: record.content_bytes,
            content_start: 0,
            entry: NOT_HELD,
            inboxes: 0,
            extra: (topic.is_some() || record.wants_receipt || record.receipt.is_some() || record.expires_at.is_some())
                .then(|| {
                    let MessageRecord { wants_receipt, receipt, expires_at, .. } = record;
                    Box::new(Extra { topic, wants_receipt, receipt, expires_at, ..Extra::default() })
                }),
        };
        let key = self.state.messages.add(message);
        self.messages.insert(id, key);
        Ok(())
    }

    fn slot(&mut self, registration: Id, offset: u64, message: MessageId) -> Result<(), LoadError> {
        let state = &mut self.state;
        let (Some(client), Some(end)) = (state.registry.key(registration), self.ends.get(&registration)) else {
            return Err(LoadError::Inconsistent("a slot has no inbox"));
        };
        let Some(key) = self.messages.get(&message) else {
            return Err(LoadError::Inconsistent("a slot has no message"));
        };
        let message = state.messages.get_mut(*key);
        message.inboxes += 1;
        let bytes = message.content_bytes;
        if let Some(expires_at) = message.expires_at() {
            let expiring = state.expiring.entry((expires_at, message.id)).or_default();
            expiring.key = *key;
            expiring.slots.push((registration, offset));
        }
        state.backlog += 1;
        state.backlog_bytes += u64::from(bytes);
        if state.registry.get_mut(client).inbox.restore_slot(offset, *end, *key, bytes) {
            Ok(())
        } else {
            Err(LoadError::Inconsistent("a slot lies outside its inbox"))
        }
    }

    fn finish(mut self) -> Result<StateMachine, LoadError> {
        if !self.names.is_empty() {
            return Err(LoadError::Inconsistent("a registration has no inbox"));
        }
        if self.state.messages.iter().any(|message| message.inboxes == 0 && message.retained() == 0) {
            return Err(LoadError::Inconsistent("a message is not referenced by any inbox"));
        }
        let receipts = self.state.messages.iter().filter(|message| message.wants_receipt() && message.inboxes > 0);
        if receipts.count() != self.state.tracked.len() {
            return Err(LoadError::Inconsistent("a message that requested a receipt is not tracked"));
        }
        for client in self.state.registry.iter_mut() {
            let end = self.ends.get(&client.id).copied().unwrap_or_default();
            if !client.inbox.restore_end(end) {
                return Err(LoadError::Inconsistent("an inbox's ack floor or end does not match its slots"));
            }
        }
        self.state.changes = Changes::stored(self.state.applied);
        Ok(self.state)
    }

    /// Validates and interns a name.
    fn name(&mut self, text: &str) -> Result<Name, BadName> {
        if let Some((name, ())) = self.known_names.get_key_value(text) {
            return Ok(name.clone());
        }
        let name = Name::new(text)?;
        self.known_names.insert(name.clone(), ());
        Ok(name)
    }
}

/// A client's configuration, which must exist if any record refers to it.
fn config(state: &mut StateMachine, key: u32) -> Result<&mut ClientConfig, LoadError> {
    let existing = state.registry.get_mut(key).config.as_deref_mut();
    existing.ok_or(LoadError::Inconsistent("a client has subscriptions or settings but no revision"))
}
