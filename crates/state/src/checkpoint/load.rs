//! Loads the catalog from a checkpoint.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

use restante_proto::messaging::sharing::{InboxSettings, is_filter};
use restante_proto::security::auth::{Actor, TokenId};
use restante_proto::{BadName, FeatureLevel, Id, IdBase, Name, NamespaceId, ReplicaId, RequestId, Scope, ShardId};
use rustc_hash::FxHashMap;

use super::values::{
    GlobalsRecord, InboxRecord, MetaRecord, OwnedProducerRecord, ProgressRecord, RegistrationRecord, ServerRecord,
    TopicRecord,
};
use crate::catalog::Catalog;
use crate::catalog::accounting::accounts::AccountRecord;
use crate::catalog::accounting::activity::Activity;
use crate::catalog::accounting::meter::Observed;
use crate::catalog::changes::{Changes, Charged, DirtyKey};
use crate::catalog::destination::{Accounted, Destination, Role};
use crate::catalog::messaging::inbox::Inbox;
use crate::catalog::messaging::producers::Producer;
use crate::catalog::messaging::topics::{ClientConfig, EndedFilters, Filter, Subscribed, Topic};
use crate::catalog::queuing::consumers::{Life, QueueConsumer, Taken};
use crate::catalog::queuing::schedules::StoredSchedule;
use crate::catalog::security::access::{AccessKey, Namespace, Token};
use crate::catalog::servers::{Progress, ServerEntry, ServerHistory};
use crate::entry::actor::Principal;
use crate::entry::unsupported::Unsupported;
use crate::index::Index;
use crate::index::log::{Log, LogId};
use crate::index::records::{self, BadRecord, Kind};
use crate::index::store::SharedStore;
use crate::index::tables::IndexRecord;

/// Counters in a checkpoint must be below this, so that adding to them cannot overflow.
const COUNTER_MAX: u64 = u64::MAX / 8;

/// A checkpoint that cannot be loaded. After quarantining a corrupt one, the server can fetch a snapshot from a peer.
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
    /// The checkpoint is intact, but needs another build. It must not be quarantined.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
}

impl From<LoadError> for io::Error {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Unsupported(reason) => reason.into(),
            error => Self::new(io::ErrorKind::InvalidData, error),
        }
    }
}

/// The role, account, name and owner in a registration record.
type Registration = (Role, (NamespaceId, Principal), Name, Option<Principal>);

/// A partially loaded catalog.
#[derive(Default)]
pub(crate) struct Loader {
    /// The consumers whose pages of leases are yet to be read.
    paged_consumers: BTreeMap<Id, QueueConsumer>,
    pub catalog: Catalog,
    pub messages: Option<IndexRecord>,
    last_key: Vec<u8>,
    meta: bool,
    connection_producers: u64,
    /// Registrations whose inbox record has not been read yet.
    names: BTreeMap<Id, Registration>,
    /// The filter subscriptions. A later record says which of them have ended.
    subscriptions: Vec<(Id, Filter, Subscribed)>,
    /// Interned server names.
    known_names: FxHashMap<Name, ()>,
}

/// Reads the catalog from a checkpoint, and opens its index.
pub(crate) fn load(store: &SharedStore) -> io::Result<(Catalog, Index)> {
    let mut loader = Loader::default();
    let mut loaded = Ok(());
    store.scan(&[], &records::last_catalog_key(), &mut |key, value| {
        loaded = loader.record(key, value).map(drop);
        if loaded.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    loaded?;
    let (mut catalog, record) = loader.finish()?;
    catalog.activity = Activity::loaded(catalog.time, catalog.destinations.iter());
    let mut index = Index::open(store, &record, catalog.applied)?;
    index.timers.is_paused = catalog.paused_at.is_some();
    Ok((catalog, index))
}

impl Loader {
    /// Reads the next record and returns its kind. Records of the message state are only checked for their order.
    pub fn record(&mut self, key: &[u8], value: &[u8]) -> Result<Kind, LoadError> {
        if self.meta && &self.last_key[..] >= key {
            return Err(LoadError::Inconsistent("keys are not in ascending order"));
        }
        if let Some(shard) = key.first_chunk() {
            Unsupported::check_scope(Scope { shard: ShardId::from_be_bytes(*shard), ..Scope::DEFAULT })?;
        }
        let (kind, ids) = records::split_key(key).map_err(|source| LoadError::Record { kind: "unknown", source })?;
        if kind != Kind::Meta && !self.meta {
            return Err(LoadError::Inconsistent("the metadata record is missing"));
        }
        let bad = |kind: &'static str| move |source| LoadError::Record { kind, source };
        match kind {
            Kind::Meta => {
                let record = records::decode_all::<MetaRecord>(value).map_err(|error| match error {
                    BadRecord::Version { found, known } => Unsupported::Records { found, known }.into(),
                    error => bad("state")(error),
                })?;
                if record.feature_level < FeatureLevel::INITIAL {
                    return Err(LoadError::Inconsistent("the feature level is 0"));
                }
                Unsupported::check_level(record.feature_level)?;
                self.catalog.feature_level = record.feature_level;
                self.meta = true;
                self.catalog.applied = record.applied;
                self.catalog.set_stamp(record.time);
                self.catalog.quotas = record.quotas;
                self.catalog.malformed = record.malformed;
                self.catalog.stale_before = record.stale_before;
                self.catalog.producers.idle_from = record.idle_from;
                self.catalog.id_base = record.id_base;
                self.catalog.sweep = record.sweep;
                self.catalog.servers.max_voters = record.max_voters;
            }
            Kind::Progress => {
                let ProgressRecord { boot, last } = records::decode_all(value).map_err(bad("progress"))?;
                let progress = Progress { boot, last, dirty: false };
                self.catalog.servers.progress.insert(records::id_at(ids, 0), progress);
            }
            Kind::Connection => {
                let connection = records::decode_all(value).map_err(bad("connection"))?;
                self.catalog.connections.insert(self.checked_id(ids, IdBase(0))?, connection);
            }
            Kind::Server => {
                let record = records::decode_all::<ServerRecord<'_>>(value).map_err(bad("server"))?;
                let name = Name::new(&String::from_utf8_lossy(ids))?;
                let ServerRecord { address, replica_id, drained, declared_level, zone, keys } = record;
                let zone = zone.map(Name::server).transpose()?;
                let listed =
                    address.map(|address| ServerEntry { address: address.to_owned(), replica_id, drained, zone });
                let named = ServerHistory { entry: listed, declared_level, keys };
                self.catalog.servers.names.insert(name, named);
            }
            Kind::Retired => drop(self.catalog.servers.retired.insert(records::id_at(ids, 0))),
            Kind::Disk => {
                let replica_id = records::decode_all::<ReplicaId>(value).map_err(bad("disk"))?;
                let disk = RequestId::from(records::id_at(ids, 0)) << 64 | RequestId::from(records::id_at(ids, 1));
                self.catalog.servers.disks.insert(disk, replica_id);
            }
            Kind::Registration => {
                let record = records::decode_all::<RegistrationRecord<'_>>(value).map_err(bad("registration"))?;
                let name = Name::of_any_kind(record.name)?;
                let id = self.checked_id(ids, self.catalog.id_base)?;
                self.names.insert(id, (record.role, (record.namespace, record.account), name, record.owner));
            }
            Kind::Inbox => {
                let record = records::decode_all(value).map_err(bad("inbox"))?;
                self.inbox(Id(records::id_at(ids, 0)), record)?;
            }
            Kind::Producer => {
                let record = records::decode_all(value).map_err(bad("producer"))?;
                let id = self.checked_id(ids, self.catalog.id_base)?;
                self.producer(id, record)?;
                if self.catalog.connection(id).is_some() {
                    self.catalog.producers.disable_timeout(id);
                    self.connection_producers += 1;
                }
            }
            Kind::Topic => {
                let record = records::decode_all::<TopicRecord<'_>>(value).map_err(bad("topic"))?;
                let id = self.checked_id(ids, IdBase(0))?;
                let name = self.name(record.name)?;
                if self.catalog.topics.id_of(record.namespace, &name).is_some() {
                    return Err(LoadError::Inconsistent("two topics have the same name"));
                }
                self.catalog.topics.insert(id, Topic::new((record.namespace, record.account), name));
            }
            Kind::Subscriber => {
                let subscribed = records::decode_all(value).map_err(bad("subscriber"))?;
                self.subscriber(Id(records::id_at(ids, 0)), Id(records::id_at(ids, 1)), subscribed)?;
            }
            Kind::Subscription => {
                let subscribed = records::decode_all(value).map_err(bad("subscription"))?;
                let filter = std::str::from_utf8(&ids[8..]).ok().filter(|filter| is_filter(filter));
                let filter = filter.ok_or(LoadError::Inconsistent("a subscription has an invalid filter"))?;
                self.subscriptions.push((Id(records::id_at(ids, 0)), filter.into(), subscribed));
            }
            Kind::Settings => {
                let settings = records::decode_all::<InboxSettings>(value).map_err(bad("settings"))?;
                let key = self.catalog.destinations.key(Id(records::id_at(ids, 0)));
                let key = key.ok_or(LoadError::Inconsistent("settings have no inbox"))?;
                config(&mut self.catalog, key)?.settings = settings;
            }
            Kind::Consumer => {
                let mut consumer = records::decode_all::<QueueConsumer>(value).map_err(bad("consumer"))?;
                let id = self.checked_id(ids, IdBase(0))?;
                if consumer.has_lease_pages && consumer.leases.is_empty() {
                    consumer.leases.move_to_pages();
                    self.paged_consumers.insert(id, consumer);
                } else {
                    self.consumer(id, consumer)?;
                }
            }
            Kind::LeasePage => {
                let leases = records::decode_all(value).map_err(bad("lease page"))?;
                let consumer = self.paged_consumers.get_mut(&Id(records::id_at(ids, 0)));
                if !consumer.is_some_and(|it| it.leases.load_page(records::id_at(ids, 1), leases)) {
                    return Err(LoadError::Inconsistent("a page of leases is invalid or has no consumer"));
                }
            }
            Kind::Cursor => {
                let log = LogId(records::id_at(ids, 0));
                let name = Name::new(&String::from_utf8_lossy(&ids[8..]))?;
                let topic = self.catalog.owner_of(log).and_then(|key| self.catalog.destinations.get(key).topic());
                topic.ok_or(LoadError::Inconsistent("a cursor has no retained topic"))?;
                *self.catalog.cursors.entry(log, &name) = records::decode_all(value).map_err(bad("cursor"))?;
            }
            Kind::Access => self.catalog.access.summary = records::decode_all(value).map_err(bad("access"))?,
            Kind::Namespace => {
                let id = u32::try_from(records::id_at(ids, 0))
                    .ok()
                    .filter(|id| *id <= self.catalog.access.summary.last_namespace);
                let record = records::decode_all(value).map_err(bad("namespace"))?;
                if !id.is_some_and(|id| self.catalog.access.insert_namespace(NamespaceId(id), record)) {
                    return Err(LoadError::Inconsistent("a namespace has an invalid id or the name of another one"));
                }
            }
            Kind::Role => {
                let (namespace, name) = self.member_of_namespace(ids)?;
                namespace.roles.insert(name, records::decode_all(value).map_err(bad("role"))?);
            }
            Kind::User => {
                let (namespace, name) = self.member_of_namespace(ids)?;
                namespace.users.insert(name, records::decode_all(value).map_err(bad("user"))?);
            }
            Kind::Token => {
                let token: Token = records::decode_all(value).map_err(bad("token"))?;
                if token.hash.id().0 != records::id_at(ids, 0)
                    || self.catalog.access.check_namespace(token.namespace).is_err()
                {
                    return Err(LoadError::Inconsistent("a token has another id than its key, or no namespace"));
                }
                self.catalog.access.insert_token(token);
            }
            Kind::Session => {
                let log = LogId(records::id_at(ids, 0));
                let client = self.catalog.owner_of(log).map(|key| self.catalog.destinations.get(key));
                let client = client.filter(|client| client.role == Role::Client);
                let namespace = client.ok_or(LoadError::Inconsistent("a session has no client"))?.namespace;
                self.catalog.sessions.load(namespace, log, records::decode_all(value).map_err(bad("session"))?);
            }
            Kind::LastValue => {
                let namespace = u32::try_from(records::id_at(ids, 0)).ok().map(NamespaceId);
                let namespace = namespace.filter(|namespace| {
                    self.catalog
                        .destinations
                        .anonymous_key(Principal::of(&Actor { namespace: *namespace, subject: None }))
                        .is_some()
                });
                let namespace = namespace.ok_or(LoadError::Inconsistent("a last value has no namespace"))?;
                let topic = Name::topic(&String::from_utf8_lossy(&ids[8..]))?;
                self.catalog.last_values.insert(
                    namespace,
                    topic,
                    records::decode_all(value).map_err(bad("last value"))?,
                );
            }
            Kind::Account => {
                let record: AccountRecord = records::decode_all(value).map_err(bad("account"))?;
                let owner = Principal::of(&record.actor);
                if owner.0.to_be_bytes() != ids {
                    return Err(LoadError::Inconsistent("an account has another user than its key"));
                }
                self.catalog.accounts.insert(owner, record);
            }
            Kind::Schedule => {
                let stored: StoredSchedule = records::decode_all(value).map_err(bad("schedule"))?;
                if stored.schedule.check().is_err()
                    || self.catalog.schedules.find(stored.namespace, &stored.name).is_some()
                {
                    return Err(LoadError::Inconsistent("a schedule is invalid, or has the name of another one"));
                }
                self.catalog.schedules.insert(self.checked_id(ids, IdBase(0))?, stored);
            }
            Kind::Routing => {
                let id = self.checked_id(ids, IdBase(0))?;
                let object = records::decode_all(value).map_err(bad("routing"))?;
                if !self.catalog.load_routing_object(id, object) {
                    return Err(LoadError::Inconsistent("an exchange or a binding is stored twice, or has a wrong id"));
                }
            }
            Kind::Release => {
                let stored = records::decode_all(value).map_err(bad("release"))?;
                self.catalog.releases.insert(self.checked_id(ids, IdBase(0))?, stored);
            }
            Kind::Will => {
                let will = records::decode_all(value).map_err(bad("will"))?;
                self.catalog.wills.insert(self.checked_id(ids, IdBase(0))?, will);
            }
            Kind::WillMark => {
                let mark = records::decode_all(value).map_err(bad("will mark"))?;
                self.catalog.wills.load_mark(std::array::from_fn(|index| records::id_at(ids, index)), mark);
            }
            Kind::Globals => {
                let GlobalsRecord { effect_hash, paused_at, turns, unused_from, last_restore } =
                    records::decode_all(value).map_err(bad("globals"))?;
                self.catalog.effect_hash = effect_hash;
                self.catalog.paused_at = paused_at;
                self.catalog.turns = turns;
                self.catalog.lifetimes.unused_from = unused_from;
                self.catalog.last_restore = last_restore;
            }
            Kind::EndedFilters => {
                let ended = records::decode_all(value).map_err(bad("ended filters"))?;
                self.ended_filters(self.checked_id(ids, self.catalog.id_base)?, ended)?;
            }
            Kind::Messages => self.messages = Some(records::decode_all(value).map_err(bad("messages"))?),
            Kind::Run | Kind::Span | Kind::Retained | Kind::Timer | Kind::Contents => {}
            Kind::Annotation
            | Kind::Chain
            | Kind::Ready
            | Kind::Rank
            | Kind::Due
            | Kind::Late
            | Kind::Ended
            | Kind::EndOrder
            | Kind::Tiered
            | Kind::Summaries
            | Kind::Node
            | Kind::DependsOn
            | Kind::Dependent
            | Kind::Mark
            | Kind::UniqueJob
            | Kind::DeadJob
            | Kind::TaskStats
            | Kind::KeptResult
            | Kind::WaitingLetter
            | Kind::ParkedLetter
            | Kind::CancelledRow
            | Kind::HeldCopy
            | Kind::InLine
            | Kind::Head
            | Kind::HeldSlots
            | Kind::SlotWaiter
            | Kind::IdempotencyKey
            | Kind::Request => {}
        }
        self.catalog.changes.uncharged.extend(charged(kind, ids));
        key.clone_into(&mut self.last_key);
        Ok(kind)
    }

    /// The namespace and the name in the key of a role or a user.
    fn member_of_namespace(&mut self, ids: &[u8]) -> Result<(&mut Namespace, Name), LoadError> {
        let id = u32::try_from(records::id_at(ids, 0)).ok();
        let namespace = id.and_then(|id| self.catalog.access.namespaces.get_mut(&NamespaceId(id)));
        let namespace = namespace.ok_or(LoadError::Inconsistent("a role or a user has no namespace"))?;
        Ok((namespace, Name::new(&String::from_utf8_lossy(&ids[8..]))?))
    }

    /// Adds a queue consumer, and its leases to its queue.
    fn consumer(&mut self, id: Id, consumer: QueueConsumer) -> Result<(), LoadError> {
        let invalid = LoadError::Inconsistent("a queue consumer's leases are invalid");
        let mut held = 0;
        if !consumer.has_ended() {
            let key = self.catalog.owner_of(consumer.queue);
            let destination =
                self.catalog.destinations.get_mut(key.ok_or(LoadError::Inconsistent("a consumer has no queue"))?);
            let end = destination.inbox.end();
            let queue =
                destination.details_mut().queue.as_mut().ok_or(LoadError::Inconsistent("a consumer has no queue"))?;
            for (tags, lease) in consumer.leases.iter() {
                let offsets = lease.offsets(tags);
                if offsets.is_empty() || offsets.end > end + 1 || queue.leased.overlaps(&offsets) {
                    return Err(invalid);
                }
                held += offsets.end - offsets.start;
                queue.leased.insert(offsets);
            }
            queue.in_flight += held;
        }
        let tags_fit =
            consumer.leases.last_range_value().is_none_or(|(tags, _)| held > 0 && tags.end - 1 <= consumer.last_tag);
        if held != consumer.held || !tags_fit || consumer.last_tag > COUNTER_MAX {
            return Err(invalid);
        }
        self.require_connection(consumer.bound.filter(|_| consumer.life == Life::Running).map(|it| it.connection))?;
        self.catalog.consumers.put(Taken::new(id, consumer));
        Ok(())
    }

    fn require_connection(&self, id: Option<Id>) -> Result<(), LoadError> {
        let exists = id.is_none_or(|id| self.catalog.connections.get(id).is_some());
        exists.then_some(()).ok_or(LoadError::Inconsistent("a consumer or an exclusive queue has no connection"))
    }

    fn subscriber(&mut self, id: Id, registration: Id, subscribed: Subscribed) -> Result<(), LoadError> {
        let catalog = &mut self.catalog;
        let client = catalog.destinations.any_key(registration);
        let (Some(key), Some(topic)) = (client, catalog.topics.get(id)) else {
            return Err(LoadError::Inconsistent("a subscriber record refers to a missing client or topic"));
        };
        if topic.namespace != catalog.destinations.get(key).namespace {
            return Err(LoadError::Inconsistent("a subscriber is in another namespace than its topic"));
        }
        if let Some(subscribers) = catalog.topics.subscribers_mut(id) {
            subscribers.insert(registration, (key, subscribed.clone()));
        }
        config(catalog, key)?.topics.insert(id, subscribed);
        Ok(())
    }

    fn subscription(&mut self, registration: Id, filter: Filter, subscribed: Subscribed) -> Result<(), LoadError> {
        if self.catalog.topics.ended.get(&registration).is_some_and(|it| it.filters.contains_key(&filter)) {
            return Ok(());
        }
        let catalog = &mut self.catalog;
        let key = catalog.destinations.any_key(registration);
        let key = key.ok_or(LoadError::Inconsistent("a subscription has no registration"))?;
        config(catalog, key)?.filters.insert(filter.clone(), subscribed.clone());
        catalog.topics.subscribe(catalog.destinations.get(key).namespace, filter, registration, key, subscribed);
        Ok(())
    }

    /// Adds ended filters to the index, because a search must cost the same on every server.
    fn ended_filters(&mut self, client: Id, ended: EndedFilters) -> Result<(), LoadError> {
        for (filter, subscribed) in &ended.filters {
            if !is_filter(filter) {
                return Err(LoadError::Inconsistent("an ended subscription is invalid"));
            }
            self.catalog.topics.subscribe(ended.namespace, filter.clone(), client, u32::MAX, subscribed.clone());
        }
        self.catalog.topics.end_filters(client, ended);
        Ok(())
    }

    /// Reads an id from a key. An id beyond the applied index is rejected, because the log would assign it again.
    fn checked_id(&self, ids: &[u8], base: IdBase) -> Result<Id, LoadError> {
        let id = Id(records::id_at(ids, 0));
        if base.strip(id).index() > self.catalog.applied {
            return Err(LoadError::Inconsistent("an id is beyond the last applied entry"));
        }
        Ok(id)
    }

    fn inbox(&mut self, id: Id, record: InboxRecord<'_>) -> Result<(), LoadError> {
        let (role, (namespace, account), name, owner) =
            self.names.remove(&id).ok_or(LoadError::Inconsistent("an inbox has no registration"))?;
        if self.catalog.destinations.has(role, (namespace, account), &name) {
            return Err(LoadError::Inconsistent("a name is registered twice"));
        }
        let details = record.details.as_deref();
        let parts = details.map_or((false, false), |details| (details.queue.is_some(), details.topic.is_some()));
        if parts != (role == Role::Queue, role == Role::Topic) {
            return Err(LoadError::Inconsistent("a destination has the settings of another role"));
        }
        let InboxRecord { log, usage, retained, .. } = record;
        let counters = [usage.backlog_bytes, usage.reserved, usage.reserved_bytes, retained.messages, retained.bytes];
        if !log.is_valid()
            || log.id().0 != self.catalog.id_base.strip(id).0
            || usage.replayed.max(usage.replayed_bytes) > COUNTER_MAX
            || counters.iter().any(|n| *n > COUNTER_MAX)
        {
            return Err(LoadError::Inconsistent("an inbox's counters are invalid"));
        }
        let mut inbox =
            Inbox::restored(record.epoch, record.consumer, record.redelivered_up_to, record.possibly_seen_up_to);
        inbox.log = Log::new(log);
        inbox.usage = usage;
        inbox.retained = retained;
        let client = Destination {
            id,
            role,
            namespace,
            owner,
            attached_by: record.attached_by,
            account,
            accounted: Accounted::default(),
            is_unmeasured: false,
            meter: record.meter.into_owned(),
            observed: Observed::default(),
            details: record.details.map(|details| Box::new(details.into_owned())),
            name,
            assigned_server: self.name(record.server)?,
            last_seen: record.last_seen,
            producers: Default::default(),
            inbox,
            config: record.has_config.then(Box::default),
            scheduled: record.scheduled,
            dirty: false,
        };
        self.catalog.changes.uncharged.extend(client.details().routed_by.map(|_| Charged::DeadLetterRoute(log.id())));
        if let Some(declared) = client.declared() {
            self.require_connection(declared.exclusive_to)?;
            self.catalog.lifetimes.insert(log.id(), declared);
            self.catalog.waiting_letters.insert(log.id(), declared);
        }
        if client.details().held.is_some() {
            self.catalog.holders.insert(&client);
        }
        self.catalog.changes.unmeasured.push(self.catalog.destinations.insert(client));
        Ok(())
    }

    fn producer(&mut self, id: Id, record: OwnedProducerRecord) -> Result<(), LoadError> {
        let OwnedProducerRecord { registration, request_id, confirmed, last_used: used, last_checked: checked, .. } =
            record;
        let OwnedProducerRecord { principal, outcomes, held_behind, collected, receipts, .. } = record;
        let destinations = &mut self.catalog.destinations;
        let owner =
            destinations.any_key(registration).ok_or(LoadError::Inconsistent("a producer has no registration"))?;
        if confirmed.max(collected) > u64::MAX / 2 {
            return Err(LoadError::Inconsistent("a producer's sequence or receipt index is out of range"));
        }
        let producer = Producer {
            id,
            owner,
            principal,
            registration,
            request_id,
            confirmed,
            outcomes,
            held_behind,
            collected,
            receipts,
            last_used: used,
            last_checked: checked,
            dirty: false,
        };
        let key = self.catalog.producers.insert(producer);
        match destinations.get_mut(owner).producers.insert(request_id, key) {
            None => Ok(()),
            Some(_) => Err(LoadError::Inconsistent("two producers have the same request id")),
        }
    }

    /// Returns the catalog and the description of the message state.
    pub fn finish(mut self) -> Result<(Catalog, IndexRecord), LoadError> {
        for (id, consumer) in std::mem::take(&mut self.paged_consumers) {
            self.consumer(id, consumer)?;
        }
        for (registration, filter, subscribed) in std::mem::take(&mut self.subscriptions) {
            self.subscription(registration, filter, subscribed)?;
        }
        if self.connection_producers != self.catalog.connections.len() {
            return Err(LoadError::Inconsistent("a connection has no producer"));
        }
        if !self.names.is_empty() {
            return Err(LoadError::Inconsistent("a registration has no inbox"));
        }
        if self.meta && self.messages.is_none() {
            return Err(LoadError::Inconsistent("the description of the message state is missing"));
        }
        let record = self.messages.unwrap_or_default();
        let counts = record.counts;
        let totals = [counts.backlog, counts.backlog_bytes, counts.messages, counts.content_bytes, counts.tracked];
        if totals
            .into_iter()
            .chain(record.summaries().map(|table| table.rows))
            .chain([record.keys.count, record.jobs.rows()])
            .any(|n| n > COUNTER_MAX)
        {
            return Err(LoadError::Inconsistent("a total is out of range"));
        }
        self.catalog.find_ending();
        if !self.catalog.accounts.is_complete() {
            return Err(LoadError::Inconsistent("an object has no account"));
        }
        self.catalog.loaded_at = self.catalog.time;
        self.catalog.accounts.changed.clear();
        self.catalog.changes = Changes::stored(self.catalog.applied);
        Ok((self.catalog, record))
    }

    /// Validates and interns a name.
    fn name(&mut self, text: &str) -> Result<Name, BadName> {
        if let Some((name, ())) = self.known_names.get_key_value(text) {
            return Ok(name.clone());
        }
        let name = Name::of_any_kind(text)?;
        self.known_names.insert(name.clone(), ());
        Ok(name)
    }
}

/// The object in a valid record, unless it is a destination or is not charged to an account.
fn charged(kind: Kind, ids: &[u8]) -> Option<Charged> {
    let id = records::id_at(ids, 0);
    let name = || Name::of_any_kind(std::str::from_utf8(ids.get(8..)?).ok()?).ok();
    let namespace = NamespaceId(id as u32);
    Some(Charged::Record(match kind {
        Kind::Producer => return Some(Charged::Producer(Id(id))),
        Kind::Topic => DirtyKey::Topic(Id(id)),
        Kind::Subscriber => DirtyKey::Subscriber(Id(id), Id(records::id_at(ids, 1))),
        Kind::Subscription => DirtyKey::Subscription(Id(id), name()?.as_str().into()),
        Kind::Consumer => DirtyKey::Consumer(Id(id)),
        Kind::Routing => DirtyKey::Routing(Id(id)),
        Kind::Release => DirtyKey::Release(Id(id)),
        Kind::Schedule => DirtyKey::Schedule(Id(id)),
        Kind::Cursor => DirtyKey::Cursor(LogId(id), name()?),
        Kind::Session => DirtyKey::Session(LogId(id)),
        Kind::LastValue => DirtyKey::LastValue(namespace, name()?),
        Kind::Role => DirtyKey::Access(AccessKey::Role(namespace, name()?)),
        Kind::User => DirtyKey::Access(AccessKey::User(namespace, name()?)),
        Kind::Token => DirtyKey::Access(AccessKey::Token(TokenId(id))),
        _ => return None,
    }))
}

/// A client's configuration, which must exist if any record refers to it.
fn config(catalog: &mut Catalog, key: u32) -> Result<&mut ClientConfig, LoadError> {
    let existing = catalog.destinations.get_mut(key).config.as_deref_mut();
    existing.ok_or(LoadError::Inconsistent("a client has subscriptions or settings but no revision"))
}
