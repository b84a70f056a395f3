//! Destinations, indexed by id, by name and by assigned server.
//!
//! A **destination** is whatever has a log: a client with its inbox, a queue, or a retained topic. Storage, limits, TTLs,
//! delays and subscriptions work alike for all of them.
//!
//! Reply inboxes and the anonymous sender are stored like clients, but are in none of the listings or counts of clients.
//! See [`restante_proto::internal`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::LazyLock;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use slab::Slab;

use super::StateMachine;
use super::annotations::Annotated;
use super::inbox::Inbox;
use super::log::{Log, LogCounters, LogId};
use super::meter::Meter;
use super::queue::Queue;
use super::serialize::at_or_after;
use super::topic_logs::RetainedTopic;
use super::topics::ClientConfig;
use restante_proto::internal::{INTERNAL_REQUEST_ID_MIN, requester_of};
use restante_proto::queue::RetryPolicy;
use restante_proto::sharing::Address;
use restante_proto::{Id, Name, RegistrationId, RequestId, Time};

/// The kinds of destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    Client,
    ReplyInbox,
    /// It owns producers and idempotency keys, and its log stays empty.
    Anonymous,
    Queue,
    Topic,
}

impl Role {
    /// Whether its log has one exclusive consumer.
    pub fn is_inbox(self) -> bool {
        matches!(self, Self::Client | Self::ReplyInbox)
    }

    /// Whether its messages are part of the cluster's counters.
    pub fn is_counted(self) -> bool {
        matches!(self, Self::Client | Self::Queue)
    }
}

/// The parts of a destination that most inboxes never need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Details {
    pub annotated: Annotated,
    /// Number of delayed messages for it that are not due yet.
    pub delayed: u64,
    /// Number of its messages that wait for their next attempt.
    pub retrying: u64,
    /// Number of stored idempotency keys that it has sent with.
    pub idempotency_keys: u64,
    /// An inbox's retry policy. That of a queue is in its settings.
    pub retry: RetryPolicy,
    /// The first and last offset that a purge has yet to cover.
    pub purge: Option<(u64, u64)>,
    /// The deadline of its age timer.
    pub age_check: Option<Time>,
    pub queue: Option<Box<Queue>>,
    pub topic: Option<RetainedTopic>,
}

impl Details {
    /// Whether the schedule may list messages for the destination.
    pub fn has_scheduled(&self) -> bool {
        self.delayed > 0 || self.retrying > 0
    }
}

/// A client, a queue or a retained topic.
#[derive(Debug)]
pub(super) struct Destination {
    pub id: RegistrationId,
    pub role: Role,
    pub name: Name,
    /// The request that registered the client.
    pub request_id: RequestId,
    /// The server that the client last registered on, attached on or was reassigned to. Change it through
    /// [`Registry::assign_server`]. Only an inbox's has a meaning.
    pub assigned_server: Name,
    /// Time of the last attach, detach, send or ack.
    pub last_seen: Time,
    /// Keys of the client's open producers, by the request that opened each.
    pub producers: BTreeMap<RequestId, u32>,
    /// Its log. Only that of an inbox has a consumer here.
    pub inbox: Inbox,
    pub meter: Meter,
    /// Allocated when one of them is first changed.
    pub details: Option<Box<Details>>,
    /// Allocated by the client's first subscription or settings update.
    pub config: Option<Box<ClientConfig>>,
    /// Number of delayed publishes and broadcasts from this client that are not due yet.
    pub scheduled: u32,
    pub dirty: bool,
}

impl Destination {
    pub fn is_reply_inbox(&self) -> bool {
        self.role == Role::ReplyInbox
    }

    pub fn log_id(&self) -> LogId {
        self.inbox.log.id()
    }

    pub fn address(&self) -> Address {
        match self.role {
            Role::Queue => Address::Queue(self.name.clone()),
            Role::Topic => Address::Topic(self.name.clone()),
            Role::Client | Role::ReplyInbox | Role::Anonymous => Address::Inbox(self.name.clone()),
        }
    }

    #[inline]
    pub fn details(&self) -> &Details {
        static DEFAULT: LazyLock<Details> = LazyLock::new(Details::default);
        self.details.as_deref().unwrap_or_else(|| &DEFAULT)
    }

    pub fn details_mut(&mut self) -> &mut Details {
        self.details.get_or_insert_default()
    }

    /// Number of producers that the client opened itself.
    pub fn own_producers(&self) -> usize {
        self.producers.len() - self.internal_producers()
    }

    /// Number of producers that servers opened on the client's behalf.
    pub fn internal_producers(&self) -> usize {
        self.producers.range(INTERNAL_REQUEST_ID_MIN..).count()
    }
}

impl StateMachine {
    /// Creates a destination with an empty log. `id` is without the cluster's id base.
    pub(super) fn new_destination(&self, id: Id, role: Role, name: Name) -> Destination {
        Destination {
            id: self.id_base.apply(id),
            role,
            assigned_server: name.clone(),
            name,
            request_id: 0,
            last_seen: self.time,
            producers: BTreeMap::new(),
            inbox: Inbox::new(Log::new(LogCounters::new(LogId(id.0)))),
            meter: Meter::default(),
            details: None,
            config: None,
            scheduled: 0,
            dirty: false,
        }
    }

    /// Adds a [`Self::new_destination`] and returns its key.
    pub(super) fn add_destination(&mut self, id: Id, role: Role, name: Name) -> u32 {
        let key = self.registry.insert(self.new_destination(id, role, name));
        self.touch_destination(key);
        key
    }
}

/// All destinations.
#[derive(Debug, Default)]
pub(super) struct Registry {
    destinations: Slab<Destination>,
    by_id: FxHashMap<RegistrationId, u32>,
    /// The inboxes.
    by_name: FxHashMap<Name, u32>,
    queues: BTreeMap<Name, u32>,
    topics: BTreeMap<Name, u32>,
    anonymous: Option<u32>,
    /// The clients, for listings. Sends use `by_name`, which is much faster with many clients.
    sorted: BTreeMap<Name, u32>,
    reply_inboxes: BTreeMap<Name, u32>,
    /// Number of reply inboxes of each requester that has any.
    requesters: BTreeMap<Box<str>, u64>,
    /// The clients assigned to each server.
    by_server: BTreeMap<Name, BTreeSet<RegistrationId>>,
}

impl Registry {
    /// Number of clients, without reply inboxes.
    pub fn len(&self) -> u64 {
        self.sorted.len() as u64
    }

    pub fn reply_inbox_count(&self) -> u64 {
        self.reply_inboxes.len() as u64
    }

    pub fn reply_inbox_count_of(&self, requester: &str) -> u64 {
        self.requesters.get(requester).copied().unwrap_or(0)
    }

    /// The reply inboxes after `name`, in name order.
    pub fn reply_inboxes_after(&self, name: Option<&Name>) -> impl Iterator<Item = &Destination> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.reply_inboxes.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// Looks up a client or a reply inbox by id.
    pub fn key(&self, id: RegistrationId) -> Option<u32> {
        self.any_key(id).filter(|key| self.get(*key).role.is_inbox())
    }

    /// Looks up any destination by id.
    pub fn any_key(&self, id: Id) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    pub fn queue_key(&self, name: &str) -> Option<u32> {
        self.queues.get(name).copied()
    }

    /// Looks up the log of a retained topic.
    pub fn topic_key(&self, name: &str) -> Option<u32> {
        self.topics.get(name).copied()
    }

    pub fn anonymous_key(&self) -> Option<u32> {
        self.anonymous
    }

    /// Looks up a client, a queue or a retained topic.
    pub fn resolve(&self, address: &Address) -> Option<u32> {
        match address {
            Address::Inbox(name) => self.client_key_of(name),
            Address::Queue(name) => self.queue_key(name),
            Address::Topic(name) => self.topic_key(name),
            Address::Broadcast => None,
        }
    }

    /// Whether a destination with this role and name exists.
    pub fn has(&self, role: Role, name: &str) -> bool {
        match role {
            Role::Client | Role::ReplyInbox => self.by_name.contains_key(name),
            Role::Anonymous => self.anonymous.is_some(),
            Role::Queue => self.queues.contains_key(name),
            Role::Topic => self.topics.contains_key(name),
        }
    }

    /// Number of destinations of all roles.
    pub fn total(&self) -> u64 {
        self.destinations.len() as u64
    }

    pub fn queue_count(&self) -> u64 {
        self.queues.len() as u64
    }

    /// The queues after `name`, in name order.
    pub fn queues_after(&self, name: Option<&Name>) -> impl Iterator<Item = &Destination> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.queues.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// All destinations, in an order that differs between servers.
    pub fn iter(&self) -> impl Iterator<Item = &Destination> {
        self.destinations.iter().map(|(_, destination)| destination)
    }

    /// Looks up a client or a reply inbox.
    pub fn key_of(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// Looks up a client, for operations that do not apply to reply inboxes.
    pub fn client_key_of(&self, name: &str) -> Option<u32> {
        self.key_of(name).filter(|key| self.get(*key).role == Role::Client)
    }

    pub fn get(&self, key: u32) -> &Destination {
        &self.destinations[key as usize]
    }

    pub fn get_mut(&mut self, key: u32) -> &mut Destination {
        &mut self.destinations[key as usize]
    }

    /// The client at `key`, for keys that may have been freed.
    pub fn try_get(&self, key: u32) -> Option<&Destination> {
        self.destinations.get(key as usize)
    }

    /// The mutable form of [`Self::try_get`].
    pub fn try_get_mut(&mut self, key: u32) -> Option<&mut Destination> {
        self.destinations.get_mut(key as usize)
    }

    pub fn find(&self, id: RegistrationId) -> Option<&Destination> {
        self.key(id).map(|key| self.get(key))
    }

    /// Scans for a client from a slab index. See [`at_or_after`].
    pub fn at_or_after(&self, index: usize) -> Option<(usize, Option<&Destination>)> {
        at_or_after(&self.destinations, index)
    }

    /// The clients after `name`, in name order.
    pub fn after(&self, name: Option<&Name>) -> impl Iterator<Item = &Destination> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.sorted.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// Adds a destination. Its name must be unused among those of its role.
    pub fn insert(&mut self, destination: Destination) -> u32 {
        let (id, role, name) = (destination.id, destination.role, destination.name.clone());
        let key = self.destinations.vacant_key() as u32;
        if role.is_inbox() {
            self.by_server.entry(destination.assigned_server.clone()).or_default().insert(id);
            self.by_name.insert(name.clone(), key);
        }
        self.destinations.insert(destination);
        let existing = self.by_id.insert(id, key);
        assert!(existing.is_none(), "ids are never reused");
        let existing = match role {
            Role::Client => self.sorted.insert(name, key),
            Role::ReplyInbox => {
                *self.requesters.entry(requester_of(&name).unwrap_or_default().into()).or_default() += 1;
                self.reply_inboxes.insert(name, key)
            }
            Role::Anonymous => self.anonymous.replace(key),
            Role::Queue => self.queues.insert(name, key),
            Role::Topic => self.topics.insert(name, key),
        };
        assert!(existing.is_none(), "a name has one destination");
        key
    }

    /// Removes a destination and frees its name.
    pub fn remove(&mut self, key: u32) -> Destination {
        let client = self.destinations.remove(key as usize);
        self.by_id.remove(&client.id);
        if !client.role.is_inbox() {
            if client.role == Role::Queue { &mut self.queues } else { &mut self.topics }.remove(&client.name);
            return client;
        }
        self.by_name.remove(&client.name);
        self.sorted.remove(&client.name);
        self.reply_inboxes.remove(&client.name);
        if let Some(requester) = requester_of(&client.name)
            && let Some(count) = self.requesters.get_mut(requester)
        {
            *count -= 1;
            if *count == 0 {
                self.requesters.remove(requester);
            }
        }
        self.remove_from_server_index(&client.assigned_server, client.id);
        client
    }

    /// Assigns a client to a server and updates the index.
    pub fn assign_server(&mut self, key: u32, server: Name) {
        let client = &mut self.destinations[key as usize];
        if client.assigned_server != server {
            let id = client.id;
            let before = std::mem::replace(&mut client.assigned_server, server.clone());
            self.remove_from_server_index(&before, id);
            self.by_server.entry(server).or_default().insert(id);
        }
    }

    fn remove_from_server_index(&mut self, server: &Name, id: RegistrationId) {
        if let Some(clients) = self.by_server.get_mut(server) {
            clients.remove(&id);
            if clients.is_empty() {
                self.by_server.remove(server);
            }
        }
    }

    /// The first `limit` clients assigned to `server`, in registration order.
    pub fn assigned_to(&self, server: &str, limit: usize) -> Vec<RegistrationId> {
        self.by_server.get(server).into_iter().flatten().take(limit).copied().collect()
    }

    /// The clients assigned to `server` after the registration `after`, in registration order.
    pub fn assigned_to_after(&self, server: &str, after: RegistrationId) -> impl Iterator<Item = RegistrationId> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        self.by_server.get(server).into_iter().flat_map(move |clients| clients.range(later)).copied()
    }

    /// The `limit` oldest clients with their keys, in order. Reads at most `limit` clients per server, plus the reply
    /// inboxes among them.
    pub fn oldest(&self, limit: usize) -> Vec<(RegistrationId, u32)> {
        let client = |id: &RegistrationId| {
            let key = self.key(*id)?;
            (self.reply_inboxes.is_empty() || !self.get(key).is_reply_inbox()).then_some((*id, key))
        };
        let first = self.by_server.values().flat_map(|clients| clients.iter().filter_map(client).take(limit));
        let mut oldest: Vec<_> = first.collect();
        oldest.sort_unstable();
        oldest.truncate(limit);
        oldest
    }

    /// Whether the server index lists the client under its assigned server.
    pub fn is_in_server_index(&self, client: &Destination) -> bool {
        self.by_server.get(&client.assigned_server).is_some_and(|clients| clients.contains(&client.id))
    }

    /// The servers that have assigned clients, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.by_server.keys()
    }
}
