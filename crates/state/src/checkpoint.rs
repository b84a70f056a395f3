//! Tracks the changes since the last checkpoint.
//!
//! Changed catalog records are listed here, and an object's id shows whether it can be in the checkpoint. The tables of
//! the message state track their own changes.
//!
//! A failed flush may still have taken effect. Anything that was taken *may* be stored and needs an explicit removal;
//! only what [`StateMachine::changes_durable`] confirmed *is* stored.

use std::collections::BTreeSet;
use std::io;

pub use restante_proto::records::Change;

use super::access::AccessKey;
use super::log::LogId;
use super::messages::MessagesRecord;
use super::producers::Producer;
use super::records::{self, Kind};
use super::registry::Destination;
use super::topics::{Filter, TopicId};
use super::{StateMachine, serialize};
use restante_proto::{Id, IdBase, Name, NamespaceId, ProducerId, RegistrationId};

/// Removed objects that may still be in the checkpoint.
#[derive(Debug, Default)]
struct Removed {
    registrations: Vec<RegistrationId>,
    producers: Vec<ProducerId>,
}

/// What the current flush covers, so that it can be repeated if it fails.
#[derive(Debug)]
struct PendingFlush {
    applied: u64,
    clients: Vec<RegistrationId>,
    producers: Vec<ProducerId>,
    dirty_keys: BTreeSet<DirtyKey>,
    removed: Removed,
    /// Whether the flush includes the server records.
    membership: bool,
}

/// A dirty record that has no flag of its own. The next flush writes it if it exists and removes it otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DirtyKey {
    Topic(TopicId),
    Subscriber(TopicId, RegistrationId),
    Subscription(RegistrationId, Filter),
    Settings(RegistrationId),
    Consumer(Id),
    Cursor(LogId, Name),
    Access(AccessKey),
    Session(LogId),
    LastValue(NamespaceId, Name),
}

/// Everything that changed since the last flush started.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Keys of dirty clients. A key may have been freed or reused since.
    clients: Vec<u32>,
    /// Keys of the destinations that the current entry has touched. See [`crate::usage`].
    pub unmeasured: Vec<u32>,
    producers: Vec<u32>,
    dirty_keys: BTreeSet<DirtyKey>,
    removed: Removed,
    pending_flush: Option<PendingFlush>,
    /// Objects created after this log index cannot be in the checkpoint.
    taken_up_to: u64,
    /// Live objects created up to this log index are in the checkpoint.
    pub durable_up_to: u64,
}

impl Changes {
    /// The empty change set of a freshly loaded state.
    pub fn stored(applied: u64) -> Self {
        Self { taken_up_to: applied, durable_up_to: applied, ..Self::default() }
    }

    pub fn touch(&mut self, dirty_key: DirtyKey) {
        self.dirty_keys.insert(dirty_key);
    }

    pub fn consumer_removed(&mut self, id: Id) {
        if id.index() <= self.taken_up_to {
            self.touch(DirtyKey::Consumer(id));
        } else {
            self.dirty_keys.remove(&DirtyKey::Consumer(id));
        }
    }

    pub fn producer_removed(&mut self, producer: ProducerId, base: IdBase) {
        self.removed.producers.extend(Some(producer).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }

    pub fn registration_removed(&mut self, registration: RegistrationId, base: IdBase) {
        self.removed.registrations.extend(Some(registration).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }
}

/// Marks a client dirty.
pub(super) fn touch_destination(changes: &mut Changes, key: u32, client: &mut Destination) {
    if !std::mem::replace(&mut client.is_unmeasured, true) {
        changes.unmeasured.push(key);
    }
    if !client.dirty {
        client.dirty = true;
        changes.clients.push(key);
    }
}

/// Marks a producer dirty.
pub(super) fn touch_producer(changes: &mut Changes, key: u32, producer: &mut Producer) {
    if !producer.dirty {
        producer.dirty = true;
        changes.producers.push(key);
    }
}

impl StateMachine {
    /// Returns the changes since the last durable flush, sorted by key and consistent as of [`Self::applied`]. Contents
    /// are shared, not copied.
    ///
    /// Report the flush's result with [`Self::changes_durable`] or [`Self::changes_lost`]. An unreported flush counts
    /// as lost.
    ///
    /// # Errors
    /// Fails if the state machine [has failed](Self::has_failed).
    pub fn take_changes(&mut self) -> io::Result<Vec<Change>> {
        self.check_usable()?;
        self.changes_lost();
        let mut out = Vec::new();
        // Bootstrap changes the servers and quotas without advancing `applied`.
        if self.applied == self.changes.durable_up_to && !self.servers.dirty {
            return Ok(out);
        }
        serialize::meta(self, &mut out);
        let membership = std::mem::take(&mut self.servers.dirty);
        let mut taken = PendingFlush {
            applied: self.applied,
            clients: Vec::with_capacity(self.changes.clients.len()),
            producers: Vec::with_capacity(self.changes.producers.len()),
            dirty_keys: std::mem::take(&mut self.changes.dirty_keys),
            removed: std::mem::take(&mut self.changes.removed),
            membership,
        };
        for (replica_id, progress) in &mut self.servers.progress {
            if std::mem::take(&mut progress.dirty) {
                serialize::progress(*replica_id, progress, &mut out);
            }
        }
        if membership {
            serialize::membership(&self.servers, &mut out);
        }
        let remove = |kind: Kind, id: u64| Change::Remove { key: records::key(kind, &[id]) };
        self.take_clients(&mut taken, &mut out);
        self.take_producers(&mut taken, &mut out);
        taken.dirty_keys.iter().for_each(|dirty_key| serialize::dirty_key(self, dirty_key, &mut out));
        for id in &taken.removed.registrations {
            out.push(remove(Kind::Registration, id.0));
            out.push(remove(Kind::Inbox, id.0));
        }
        out.extend(taken.removed.producers.iter().map(|id| remove(Kind::Producer, id.0)));
        let record = self.messages.take_changes(self.applied, &mut out);
        serialize::messages(&record, &mut out);
        self.changes.taken_up_to = self.applied;
        self.changes.pending_flush = Some(taken);
        out.sort_by(|a, b| a.key().cmp(b.key()));
        debug_assert!(out.is_sorted_by(|a, b| a.key() < b.key()), "no key is changed twice");
        Ok(out)
    }

    /// Records that the last changes taken are durable and can be read from the store, and drops them from memory.
    pub fn changes_durable(&mut self) {
        if let Some(taken) = self.changes.pending_flush.take() {
            self.changes.durable_up_to = taken.applied;
            self.messages.changes_durable();
        }
    }

    /// Records that the last flush failed, whether or not it took effect. The next [`Self::take_changes`] includes its
    /// changes again.
    pub fn changes_lost(&mut self) {
        let Some(taken) = self.changes.pending_flush.take() else { return };
        let PendingFlush { clients, producers, dirty_keys: touched, removed: gone, membership, .. } = taken;
        for id in clients {
            if let Some(key) = self.registry.any_key(id) {
                self.touch_destination(key);
            }
        }
        for id in producers {
            if let Some(key) = self.producers.key(id) {
                touch_producer(&mut self.changes, key, self.producers.get_mut(key));
            }
        }
        self.changes.dirty_keys.extend(touched);
        self.changes.removed.registrations.extend(gone.registrations);
        self.changes.removed.producers.extend(gone.producers);
        self.servers.progress.values_mut().for_each(|progress| progress.dirty = true);
        self.servers.dirty |= membership;
    }

    /// Approximate memory that the changes since the last durable checkpoint take, in bytes. Unlike the catalog, it is
    /// freed by the next checkpoint.
    pub fn unflushed_bytes(&self) -> u64 {
        self.messages.unflushed_bytes()
    }

    /// The description of the message state that a flush would write now.
    pub(super) fn messages_record(&self) -> MessagesRecord {
        let mut record = self.messages.record();
        // Only dirty clients have a tail. A reused key is listed twice.
        for key in BTreeSet::from_iter(&self.changes.clients) {
            self.registry
                .try_get(*key)
                .into_iter()
                .for_each(|client| client.inbox.log.summarize_tail(&mut record.spans));
        }
        record
    }

    fn take_clients(&mut self, taken: &mut PendingFlush, out: &mut Vec<Change>) {
        for key in std::mem::take(&mut self.changes.clients) {
            let Some(client) = self.registry.try_get_mut(key) else { continue };
            if std::mem::take(&mut client.dirty) {
                if self.id_base.strip(client.id).index() > self.changes.durable_up_to {
                    serialize::registration(client, out);
                }
                serialize::inbox(client, out);
                self.messages.store_tail(&mut client.inbox.log);
                taken.clients.push(client.id);
            }
        }
    }

    fn take_producers(&mut self, taken: &mut PendingFlush, out: &mut Vec<Change>) {
        for key in std::mem::take(&mut self.changes.producers) {
            let Some(producer) = self.producers.try_get_mut(key) else { continue };
            if std::mem::take(&mut producer.dirty) {
                serialize::producer(producer, out);
                taken.producers.push(producer.id);
            }
        }
    }
}
