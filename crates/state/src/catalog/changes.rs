//! Tracks which catalog records have changed since the last flush started.
//!
//! An object's id shows whether it can be in the checkpoint. The tables of the index track their own changes.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::limits::usage::{ObjectKey, Resource};
use restante_proto::{Id, IdBase, Name, NamespaceId, ProducerId, RegistrationId};

use super::destination::Destination;
use super::messaging::producers::Producer;
use super::messaging::topics::{Filter, TopicId};
use super::mqtt::wills::MarkKey;
use super::security::access::AccessKey;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// Removed objects that may still be in the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    pub registrations: Vec<RegistrationId>,
    pub producers: Vec<ProducerId>,
}

/// A dirty record that has no flag of its own. The next flush writes it if it exists and removes it otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DirtyKey {
    Topic(TopicId),
    Subscriber(TopicId, RegistrationId),
    Subscription(RegistrationId, Filter),
    Settings(RegistrationId),
    Consumer(Id),
    /// A consumer, and the number of a page of its leases.
    LeasePage(Id, u64),
    Connection(Id),
    Cursor(LogId, Name),
    Access(AccessKey),
    Session(LogId),
    LastValue(NamespaceId, Name),
    Account(Principal),
    Schedule(Id),
    /// An exchange or a binding.
    Routing(Id),
    EndedFilters(RegistrationId),
    Release(Id),
    Will(Id),
    WillMark(MarkKey),
}

/// An object other than a destination that may be charged to an account.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Charged {
    Record(DirtyKey),
    Producer(ProducerId),
    DeadLetterRoute(LogId),
}

/// What a [`Charged`] object cost when it was last measured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Charge {
    pub owner: Principal,
    pub resource: Resource,
    pub key: ObjectKey,
    pub bytes: u64,
}

/// The [`Charge`] of each object. Every MQTT client has a session and a producer, so only the fields that vary are kept of those.
#[derive(Debug, Default)]
pub(crate) struct Charges {
    /// The owner and the bytes.
    sessions: BTreeMap<LogId, (Principal, u64)>,
    /// The owner and the id in the key.
    producers: BTreeMap<ProducerId, (Principal, u64)>,
    others: BTreeMap<Charged, Charge>,
}

impl Charges {
    /// Sets or removes the charge of `object`, and returns its previous one.
    pub fn replace(&mut self, object: Charged, charge: Option<&Charge>) -> Option<Charge> {
        fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            }
        }
        match object {
            Charged::Record(DirtyKey::Session(log)) => {
                let (owner, bytes) = set(&mut self.sessions, log, charge.map(|it| (it.owner, it.bytes)))?;
                Some(Charge { owner, resource: Resource::Sessions, key: ObjectKey(log.0, None), bytes })
            }
            Charged::Producer(id) => {
                let (owner, id) = set(&mut self.producers, id, charge.map(|it| (it.owner, it.key.0)))?;
                Some(Charge { owner, resource: Resource::Producers, key: ObjectKey(id, None), bytes: 0 })
            }
            other => set(&mut self.others, other, charge.cloned()),
        }
    }
}

/// Everything that changed since the last flush started.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The destinations whose registration has got another account, each with a log index by which it had. Any other registration
    /// is written only while it is new.
    pub recharged: std::collections::BTreeMap<restante_proto::RegistrationId, u64>,
    /// Keys of dirty clients. A key may have been freed or reused since.
    pub clients: Vec<u32>,
    /// Keys of the destinations, and the other objects, that have changed since they were measured.
    pub unmeasured: Vec<u32>,
    pub uncharged: Vec<Charged>,
    pub producers: Vec<u32>,
    pub dirty_keys: BTreeSet<DirtyKey>,
    pub removed: Removed,
    /// See [`crate::StateMachine::has_many_changes`].
    pub bulk: u64,
    /// Objects created after this log index cannot be in the checkpoint.
    pub taken_up_to: u64,
}

impl Changes {
    /// The empty change set of a freshly loaded state.
    pub fn stored(applied: u64) -> Self {
        Self { taken_up_to: applied, ..Self::default() }
    }

    pub fn touch(&mut self, dirty_key: DirtyKey) {
        self.uncharged.push(Charged::Record(dirty_key.clone()));
        self.dirty_keys.insert(dirty_key);
    }

    /// Notes the removal of the object with this id and record.
    pub fn record_removed(&mut self, id: Id, record: DirtyKey) {
        if id.index() <= self.taken_up_to {
            self.touch(record);
        } else {
            self.dirty_keys.remove(&record);
        }
    }

    pub fn producer_removed(&mut self, producer: ProducerId, base: IdBase) {
        self.uncharged.push(Charged::Producer(producer));
        self.removed.producers.extend(Some(producer).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }

    pub fn registration_removed(&mut self, registration: RegistrationId, base: IdBase) {
        self.removed.registrations.extend(Some(registration).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }

    /// Has a destination measured again, although its record has not changed.
    pub fn remeasure(&mut self, key: u32, destination: &mut Destination) {
        if !std::mem::replace(&mut destination.is_unmeasured, true) {
            self.unmeasured.push(key);
        }
    }

    /// Marks a client dirty.
    pub fn touch_destination(&mut self, key: u32, client: &mut Destination) {
        self.remeasure(key, client);
        if !client.dirty {
            client.dirty = true;
            self.clients.push(key);
        }
    }

    /// Marks a producer dirty.
    pub fn touch_producer(&mut self, key: u32, producer: &mut Producer) {
        if !producer.dirty {
            producer.dirty = true;
            self.producers.push(key);
        }
    }
}
