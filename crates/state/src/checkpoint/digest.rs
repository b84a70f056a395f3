//! The state digest, by which replicas are compared.

use std::collections::BTreeSet;
use std::ops::Bound;

use restante_proto::{Name, NamespaceId};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::serialize::{
    Id, Records, access, cursor, inbox, last_value, membership, messages, meta, producer, progress, put_key,
    registration, settings, subscriber, subscription, topic,
};
use crate::catalog::Catalog;
use crate::catalog::accounting::accounts::AccountKey;
use crate::catalog::destination::Destination;
use crate::catalog::messaging::topics::TopicId;
use crate::catalog::queuing::leases::UNPAGED_RANGES_MAX;
use crate::catalog::security::access::AccessKey;
use crate::index::Index;
use crate::index::log::LogId;
use crate::index::records::{self, Kind};
use crate::index::tables::IndexRecord;

/// The running sum of [`crate::StateMachine::digest`].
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

/// Hashes a client's derived state. The redelivery marks are hashed again so that omitting them from the inbox
/// record is detected before the next attach.
fn counts(client: &Destination, is_listed: bool, to: &mut Digest) {
    let inbox = &client.inbox;
    let counts = (is_listed, inbox.redelivered_up_to(), inbox.possibly_seen_up_to(), client.ready(), client.accounted);
    to.put(Kind::Inbox, Id::Numbers(&[client.id.0, 0]), &counts);
}

/// The progress of an incremental digest. See [`crate::StateMachine::digest_step`].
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
    /// The first page of this consumer's leases with at least this number.
    LeasePage(restante_proto::Id, u64),
    /// The first cursor in this log or a later one that follows the name.
    Cursor(LogId, Option<Name>),
    Access(AccessKey),
    /// The session of this log or a later one.
    Session(LogId),
    /// The first last value in this namespace or a later one that follows the topic.
    LastValue(u64, Option<Name>),
    Account(Bound<AccountKey>),
    /// The first schedule with at least this id.
    Schedule(restante_proto::Id),
    Routing(Bound<restante_proto::Id>),
    /// Those of the first client from this bound on.
    EndedFilters(Bound<restante_proto::Id>),
    /// The first release with at least this id.
    Release(restante_proto::Id),
    Connection(Bound<restante_proto::Id>),
    Will(Bound<restante_proto::Id>),
    WillMark(Bound<crate::catalog::mqtt::wills::MarkKey>),
    Done,
}

impl DigestProgress {
    /// Whether the partial digest belongs to another log index than `applied`.
    pub fn is_stale(&self, applied: u64) -> bool {
        self.applied != applied
    }
}

/// The description of the message state that a flush would write now.
fn index_record(catalog: &Catalog, index: &Index) -> IndexRecord {
    let mut record = index.record();
    // Only dirty clients have a tail. A reused key is listed twice.
    for key in BTreeSet::from_iter(&catalog.changes.clients) {
        catalog
            .destinations
            .try_get(*key)
            .into_iter()
            .for_each(|client| client.inbox.log.summarize_tail(&mut record.spans));
    }
    record
}

/// See [`crate::StateMachine::digest_step`].
pub(crate) fn digest_step(
    catalog: &Catalog,
    index: &Index,
    progress_state: &mut DigestProgress,
    applied: u64,
    records: usize,
) -> Option<u64> {
    if progress_state.applied != applied {
        *progress_state = DigestProgress { applied, ..DigestProgress::default() };
    }
    let mut left = records;
    while left > 0 {
        let (slot, read) = digest_at(catalog, index, progress_state);
        progress_state.cursor = slot;
        left = left.saturating_sub(read.max(1));
        if let DigestCursor::Done = progress_state.cursor {
            return Some(progress_state.digest.sum);
        }
    }
    None
}

/// Hashes the object at the cursor. Returns the next cursor and the number of records hashed.
fn digest_at(catalog: &Catalog, index: &Index, progress_state: &mut DigestProgress) -> (DigestCursor, usize) {
    let to = &mut progress_state.digest;
    match progress_state.cursor {
        DigestCursor::Start => {
            meta(catalog, to);
            catalog.servers.progress.iter().for_each(|(replica_id, existing)| progress(*replica_id, existing, to));
            membership(&catalog.servers, to);
            messages(&index_record(catalog, index), to);
            (DigestCursor::Client(0), 1)
        }
        DigestCursor::Client(slot) => {
            let Some((slot, client)) = catalog.destinations.at_or_after(slot) else {
                return (DigestCursor::Producer(0), 0);
            };
            let Some(client) = client else { return (DigestCursor::Client(slot), 0) };
            registration(client, to);
            inbox(client, to);
            counts(client, catalog.destinations.is_in_server_index(client), to);
            let Some(config) = &client.config else { return (DigestCursor::Client(slot + 1), 1) };
            config.topics.iter().for_each(|(id, subscribed)| subscriber(*id, client.id, subscribed, to));
            config.filters.iter().for_each(|(filter, subscribed)| subscription(client.id, filter, subscribed, to));
            settings(client, to);
            (DigestCursor::Client(slot + 1), 1 + config.len())
        }
        DigestCursor::Producer(slot) => {
            let Some((slot, existing)) = catalog.producers.at_or_after(slot) else {
                return (DigestCursor::Topic(TopicId::default()), 0);
            };
            let Some(existing) = existing else { return (DigestCursor::Producer(slot), 0) };
            producer(existing, to);
            // A producer's record grows with its stored outcomes and receipts, so weight it accordingly.
            (DigestCursor::Producer(slot + 1), 1 + (existing.outcomes.len() + existing.receipts.len()) / 8)
        }
        DigestCursor::Topic(id) => {
            let Some((id, existing)) = catalog.topics.at_or_after(id) else {
                return (DigestCursor::Consumer(restante_proto::Id(0)), 0);
            };
            topic(id, existing, to);
            (DigestCursor::Topic(restante_proto::Id(id.0 + 1)), 1)
        }
        DigestCursor::Consumer(id) => {
            let Some((id, consumer)) = catalog.consumers.at_or_after(id) else {
                return (DigestCursor::Cursor(LogId(0), None), 0);
            };
            to.put(Kind::Consumer, Id::Numbers(&[id.0]), consumer);
            (DigestCursor::LeasePage(id, 0), 1 + if consumer.has_lease_pages { 0 } else { consumer.leases.len() / 8 })
        }
        DigestCursor::LeasePage(id, page) => {
            let Some(page) = catalog.consumers.get(id).and_then(|consumer| consumer.leases.next_page(page)) else {
                return (DigestCursor::Consumer(restante_proto::Id(id.0 + 1)), 0);
            };
            super::serialize::lease_page(catalog, id, page, to);
            (DigestCursor::LeasePage(id, page + 1), UNPAGED_RANGES_MAX as usize / 8)
        }
        DigestCursor::Cursor(log, ref after) => {
            let Some((log, cursors)) = catalog.cursors.by_log.range(log..).next() else {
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
            access(catalog, key, to);
            (catalog.access.next_key(key).map_or(DigestCursor::Session(LogId(0)), DigestCursor::Access), 1)
        }
        DigestCursor::Session(log) => {
            let Some((log, session)) = catalog.sessions.by_log.range(log..).next() else {
                return (DigestCursor::LastValue(0, None), 0);
            };
            to.put(Kind::Session, Id::Numbers(&[log.0]), session);
            (DigestCursor::Session(LogId(log.0 + 1)), 1 + session.subscriptions.len())
        }
        DigestCursor::LastValue(namespace, ref after) => {
            let first = |id| catalog.last_values.by_namespace.range(NamespaceId(id)..).next();
            let Some((namespace, topics)) = u32::try_from(namespace).ok().and_then(first) else {
                return (DigestCursor::Account(Bound::Unbounded), 0);
            };
            let after = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((topic, message)) = topics.range::<Name, _>((after, Bound::Unbounded)).next() else {
                return (DigestCursor::LastValue(u64::from(namespace.0) + 1, None), 0);
            };
            last_value(*namespace, topic, *message, to);
            (DigestCursor::LastValue(namespace.0.into(), Some(topic.clone())), 1)
        }
        DigestCursor::Account(ref from) => {
            let Some((_, account)) = catalog.accounts.range(from.clone()).next() else {
                return (DigestCursor::Schedule(restante_proto::Id(0)), 0);
            };
            to.put(Kind::Account, Id::Numbers(&[]), account);
            (DigestCursor::Account(Bound::Excluded(account.record.key())), 1)
        }
        DigestCursor::Schedule(id) => {
            let Some((id, stored)) = catalog.schedules.at_or_after(id) else {
                return (DigestCursor::Routing(Bound::Unbounded), 0);
            };
            to.put(Kind::Schedule, Id::Numbers(&[id.0]), stored);
            (DigestCursor::Schedule(restante_proto::Id(id.0 + 1)), 1)
        }
        DigestCursor::Routing(from) => {
            let Some((id, object)) = catalog.exchanges.objects().range((from, Bound::Unbounded)).next() else {
                return (DigestCursor::EndedFilters(Bound::Unbounded), 0);
            };
            to.put(Kind::Routing, Id::Numbers(&[id.0]), object);
            (DigestCursor::Routing(Bound::Excluded(*id)), 1)
        }
        DigestCursor::EndedFilters(from) => {
            let Some((id, ended)) = catalog.topics.ended.range((from, Bound::Unbounded)).next() else {
                return (DigestCursor::Release(restante_proto::Id(0)), 0);
            };
            to.put(Kind::EndedFilters, Id::Numbers(&[id.0]), ended);
            (DigestCursor::EndedFilters(Bound::Excluded(*id)), ended.filters.len())
        }
        DigestCursor::Release(id) => {
            let Some((id, stored)) = catalog.releases.at_or_after(id) else {
                return (DigestCursor::Connection(Bound::Unbounded), 0);
            };
            to.put(Kind::Release, Id::Numbers(&[id.0]), stored);
            (DigestCursor::Release(restante_proto::Id(id.0 + 1)), 1)
        }
        DigestCursor::Connection(from) => {
            let Some((id, connection)) = catalog.connections.first_from(from) else {
                return (DigestCursor::Will(Bound::Unbounded), 0);
            };
            to.put(Kind::Connection, Id::Numbers(&[id.0]), connection);
            (DigestCursor::Connection(Bound::Excluded(*id)), 1)
        }
        DigestCursor::Will(from) => {
            let Some((id, will)) = catalog.wills.by_id.range((from, Bound::Unbounded)).next() else {
                return (DigestCursor::WillMark(Bound::Unbounded), 0);
            };
            to.put(Kind::Will, Id::Numbers(&[id.0]), will);
            (DigestCursor::Will(Bound::Excluded(*id)), 1)
        }
        DigestCursor::WillMark(from) => {
            let Some((ids, mark)) = catalog.wills.marks.range((from, Bound::Unbounded)).next() else {
                return (DigestCursor::Done, 0);
            };
            to.put(Kind::WillMark, Id::Numbers(ids), mark);
            (DigestCursor::WillMark(Bound::Excluded(*ids)), 1)
        }
        DigestCursor::Done => (DigestCursor::Done, 0),
    }
}
