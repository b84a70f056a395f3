//! Serializes the state into records, for checkpoints and for the state digest.

use std::borrow::Cow;

use bytes::Bytes;
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::storage::records::Change;
use restante_proto::{NamespaceId, RegistrationId, ReplicaId};
use serde::Serialize;

use super::values::{
    GlobalsRecord, InboxRecord, MetaRecord, ProducerRecord, ProgressRecord, RegistrationRecord, ServerRecord,
    TopicRecord,
};
use crate::catalog::Catalog;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::Destination;
use crate::catalog::messaging::cursors::Cursor;
use crate::catalog::messaging::producers::Producer;
use crate::catalog::messaging::topics::{Subscribed, Topic, TopicId};
use crate::catalog::mqtt::last_values::StoredValue;
use crate::catalog::security::access::AccessKey;
use crate::catalog::servers::{Progress, Servers};
use crate::index::log::LogId;
use crate::index::records::{self, Kind};
use crate::index::tables::IndexRecord;

/// The part of a record's key after its kind.
pub(crate) enum Id<'a> {
    Numbers(&'a [u64]),
    Bytes(&'a [u8]),
}

/// A sink for records.
pub(crate) trait Records {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize);
}

impl Records for Vec<Change> {
    fn put(&mut self, kind: Kind, id: Id<'_>, record: &impl Serialize) {
        let mut key = Vec::new();
        put_key(&mut key, kind, id);
        self.push(Change::Put { key, head: records::encode(record), content: Bytes::new() });
    }
}

pub(super) fn put_key(buffer: &mut Vec<u8>, kind: Kind, id: Id<'_>) {
    match id {
        Id::Numbers(ids) => records::put_key(buffer, kind, ids),
        Id::Bytes(bytes) => records::put_key_of_bytes(buffer, kind, bytes),
    }
}

pub(crate) fn meta(catalog: &Catalog, to: &mut impl Records) {
    let record = MetaRecord {
        feature_level: catalog.feature_level,
        applied: catalog.applied,
        time: catalog.stamp(),
        quotas: catalog.quotas,
        malformed: catalog.malformed,
        stale_before: catalog.stale_before,
        idle_from: catalog.producers.idle_from,
        id_base: catalog.id_base,
        sweep: catalog.sweep,
        max_voters: catalog.servers.max_voters,
    };
    to.put(Kind::Meta, Id::Numbers(&[]), &record);
    if catalog.rules().hashes_effects() {
        let globals = GlobalsRecord {
            effect_hash: catalog.effect_hash,
            paused_at: catalog.paused_at,
            turns: catalog.turns,
            unused_from: catalog.lifetimes.unused_from,
            last_restore: catalog.last_restore,
        };
        to.put(Kind::Globals, Id::Numbers(&[]), &globals);
    }
}

pub(crate) fn progress(replica_id: ReplicaId, progress: &Progress, to: &mut impl Records) {
    let record = ProgressRecord { boot: progress.boot, last: progress.last };
    to.put(Kind::Progress, Id::Numbers(&[replica_id]), &record);
}

pub(crate) fn membership(servers: &Servers, to: &mut impl Records) {
    for (name, named) in &servers.names {
        let listed = named.entry.as_ref();
        let record = ServerRecord {
            address: listed.map(|listed| &*listed.address),
            replica_id: listed.and_then(|listed| listed.replica_id),
            drained: listed.is_some_and(|listed| listed.drained),
            declared_level: named.declared_level,
            zone: listed.and_then(|listed| listed.zone.as_deref()),
            keys: named.keys.clone(),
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

pub(crate) fn registration(client: &Destination, to: &mut impl Records) {
    let record = RegistrationRecord {
        namespace: client.namespace,
        account: client.account,
        owner: client.owner,
        role: client.role,
        name: &client.name,
    };
    to.put(Kind::Registration, Id::Numbers(&[client.id.0]), &record);
}

pub(crate) fn inbox(client: &Destination, to: &mut impl Records) {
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

pub(crate) fn producer(producer: &Producer, to: &mut impl Records) {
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
        held_behind: producer.held_behind,
    };
    to.put(Kind::Producer, Id::Numbers(&[producer.id.0]), &record);
}

pub(crate) fn messages(record: &IndexRecord, to: &mut impl Records) {
    to.put(Kind::Messages, Id::Numbers(&[]), record);
}

pub(super) fn topic(id: TopicId, topic: &Topic, to: &mut impl Records) {
    let record = TopicRecord { namespace: topic.namespace, account: topic.account, name: &topic.name };
    to.put(Kind::Topic, Id::Numbers(&[id.0]), &record);
}

pub(super) fn subscriber(topic: TopicId, registration: RegistrationId, subscribed: &Subscribed, to: &mut impl Records) {
    to.put(Kind::Subscriber, Id::Numbers(&[topic.0, registration.0]), subscribed);
}

pub(super) fn subscription(registration: RegistrationId, filter: &str, subscribed: &Subscribed, to: &mut impl Records) {
    to.put(Kind::Subscription, Id::Bytes(&named_id(registration.0, filter)), subscribed);
}

pub(super) fn cursor(log: LogId, name: &str, cursor: &Cursor, to: &mut impl Records) {
    to.put(Kind::Cursor, Id::Bytes(&named_id(log.0, name)), cursor);
}

/// Passes on a page of a consumer's leases, if it has any.
pub(super) fn lease_page(catalog: &Catalog, consumer: restante_proto::Id, page: u64, to: &mut impl Records) {
    if let Some(leases) = catalog.consumers.get(consumer).and_then(|it| it.leases.page(page)) {
        to.put(Kind::LeasePage, Id::Numbers(&[consumer.0, page]), &leases);
    }
}

pub(super) fn last_value(namespace: NamespaceId, topic: &str, value: StoredValue, to: &mut impl Records) {
    to.put(Kind::LastValue, Id::Bytes(&named_id(namespace.0.into(), topic)), &value);
}

/// Passes on a record of access control, if it exists, and returns its key.
pub(super) fn access(catalog: &Catalog, key: &AccessKey, to: &mut impl Records) -> Vec<u8> {
    fn put(kind: Kind, id: &[u8], record: Option<&impl Serialize>, to: &mut impl Records) -> Vec<u8> {
        record.into_iter().for_each(|record| to.put(kind, Id::Bytes(id), record));
        let mut key = Vec::new();
        records::put_key_of_bytes(&mut key, kind, id);
        key
    }
    let namespace = |id| catalog.access.namespaces.get(id);
    match key {
        AccessKey::Summary => put(Kind::Access, &[], Some(&catalog.access.summary), to),
        AccessKey::Namespace(id) => {
            put(Kind::Namespace, &u64::from(id.0).to_be_bytes(), namespace(id).map(|namespace| &namespace.record), to)
        }
        AccessKey::Role(id, name) => {
            put(Kind::Role, &named_id(id.0.into(), name), namespace(id).and_then(|of| of.roles.get(name)), to)
        }
        AccessKey::User(id, name) => {
            put(Kind::User, &named_id(id.0.into(), name), namespace(id).and_then(|of| of.users.get(name)), to)
        }
        AccessKey::Token(id) => put(Kind::Token, &id.0.to_be_bytes(), catalog.access.tokens.get(id), to),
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

pub(super) fn settings(client: &Destination, to: &mut impl Records) {
    let settings = client.config.as_ref().map(|config| config.settings).unwrap_or_default();
    if settings != InboxSettings::default() {
        to.put(Kind::Settings, Id::Numbers(&[client.id.0]), &settings);
    }
}

/// Appends a put for a dirty key, or a removal if its object no longer exists.
pub(crate) fn dirty_key(catalog: &Catalog, dirty: &DirtyKey, to: &mut Vec<Change>) {
    let before = to.len();
    let key = match dirty {
        DirtyKey::Access(key) => access(catalog, key, to),
        DirtyKey::Topic(id) => {
            catalog.topics.get(*id).into_iter().for_each(|existing| topic(*id, existing, to));
            records::key(Kind::Topic, &[id.0])
        }
        DirtyKey::Subscriber(id, registration) => {
            if let Some((_, subscribed)) =
                catalog.topics.get(*id).and_then(|topic| topic.subscribers().get(registration))
            {
                subscriber(*id, *registration, subscribed, to);
            }
            records::key(Kind::Subscriber, &[id.0, registration.0])
        }
        DirtyKey::Subscription(registration, filter) => {
            let config = catalog
                .destinations
                .any_key(*registration)
                .and_then(|key| catalog.destinations.get(key).config.as_ref());
            if let Some(subscribed) = config.and_then(|config| config.filters.get(filter)) {
                subscription(*registration, filter, subscribed, to);
            }
            named_key(Kind::Subscription, registration.0, filter)
        }
        DirtyKey::EndedFilters(id) => {
            catalog
                .topics
                .ended
                .get(id)
                .into_iter()
                .for_each(|it| to.put(Kind::EndedFilters, Id::Numbers(&[id.0]), it));
            records::key(Kind::EndedFilters, &[id.0])
        }
        DirtyKey::Consumer(id) => {
            catalog
                .consumers
                .get(*id)
                .into_iter()
                .for_each(|consumer| to.put(Kind::Consumer, Id::Numbers(&[id.0]), consumer));
            records::key(Kind::Consumer, &[id.0])
        }
        DirtyKey::LeasePage(id, page) => {
            lease_page(catalog, *id, *page, to);
            records::key(Kind::LeasePage, &[id.0, *page])
        }
        DirtyKey::Routing(id) => {
            catalog
                .exchanges
                .objects()
                .get(id)
                .into_iter()
                .for_each(|it| to.put(Kind::Routing, Id::Numbers(&[id.0]), it));
            records::key(Kind::Routing, &[id.0])
        }
        DirtyKey::Connection(id) => {
            catalog.connections.get(*id).into_iter().for_each(|it| to.put(Kind::Connection, Id::Numbers(&[id.0]), it));
            records::key(Kind::Connection, &[id.0])
        }
        DirtyKey::Release(id) => {
            catalog.releases.get(*id).into_iter().for_each(|it| to.put(Kind::Release, Id::Numbers(&[id.0]), it));
            records::key(Kind::Release, &[id.0])
        }
        DirtyKey::Will(id) => {
            catalog.wills.by_id.get(id).into_iter().for_each(|it| to.put(Kind::Will, Id::Numbers(&[id.0]), it));
            records::key(Kind::Will, &[id.0])
        }
        DirtyKey::WillMark(ids) => {
            catalog.wills.marks.get(ids).into_iter().for_each(|it| to.put(Kind::WillMark, Id::Numbers(ids), it));
            records::key(Kind::WillMark, ids)
        }
        DirtyKey::Schedule(id) => {
            catalog.schedules.get(*id).into_iter().for_each(|it| to.put(Kind::Schedule, Id::Numbers(&[id.0]), it));
            records::key(Kind::Schedule, &[id.0])
        }
        DirtyKey::Cursor(log, name) => {
            catalog.cursors.get(*log, name).into_iter().for_each(|existing| cursor(*log, name, existing, to));
            named_key(Kind::Cursor, log.0, name)
        }
        DirtyKey::Session(log) => {
            if let Some(session) = catalog.sessions.by_log.get(log) {
                to.put(Kind::Session, Id::Numbers(&[log.0]), session);
            }
            records::key(Kind::Session, &[log.0])
        }
        DirtyKey::LastValue(namespace, topic) => {
            if let Some(value) = catalog.last_values.get(*namespace, topic) {
                last_value(*namespace, topic, value, to);
            }
            named_key(Kind::LastValue, namespace.0.into(), topic)
        }
        DirtyKey::Account(owner) => {
            let ids = [(owner.0 >> 64) as u64, owner.0 as u64];
            if let Some(account) = catalog.accounts.get(*owner) {
                to.put(Kind::Account, Id::Numbers(&ids), &account.record);
            }
            records::key(Kind::Account, &ids)
        }
        DirtyKey::Settings(registration) => {
            catalog.destinations.find(*registration).into_iter().for_each(|client| settings(client, to));
            records::key(Kind::Settings, &[registration.0])
        }
    };
    if to.len() == before {
        to.push(Change::Remove { key });
    }
}
