//! Destinations, indexed by id, by namespace and name, and by assigned server.
//!
//! Reply inboxes and the anonymous sender are stored like clients, but are in none of the listings or counts of clients.
//! See [`restante_proto::messaging::internal`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::LazyLock;

use restante_proto::messaging::internal::requester_of;
use restante_proto::messaging::sharing::Address;
use restante_proto::messaging::topic::{is_topic, matches_filter};
use restante_proto::{Id, Name, NamespaceId, RegistrationId};
use rustc_hash::FxHashMap;
use slab::Slab;

use super::destination::{Destination, Details, Role};
use super::slabs::at_or_after;
use crate::entry::actor::Principal;

/// The keys of the destinations of one namespace.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The clients and reply inboxes.
    inboxes: FxHashMap<Name, u32>,
    queues: BTreeMap<Name, u32>,
    topics: BTreeMap<Name, u32>,
    /// Those of `topics` whose name is a filter.
    families: BTreeMap<Name, u32>,

    /// The clients, for listings. Sends use `inboxes`, which is much faster with many clients.
    clients: BTreeMap<Name, u32>,
    /// The clients in registration order, for broadcasts.
    clients_by_id: BTreeMap<RegistrationId, u32>,
    reply_inboxes: BTreeMap<Name, u32>,
    /// Number of reply inboxes of each account and requester that has any.
    requesters: BTreeMap<(Principal, Box<str>), u64>,
    /// Number of queues and inboxes that have chosen each dead-letter queue.
    dead_letter_queues: BTreeMap<Name, u64>,
    /// The source ends of bridges, by the name of the queue that feeds them.
    queue_bridges: BTreeMap<Name, BTreeSet<RegistrationId>>,
}

impl Names {
    pub fn client_count(&self) -> u64 {
        self.clients.len() as u64
    }

    pub fn queue_count(&self) -> u64 {
        self.queues.len() as u64
    }

    pub fn family_count(&self) -> usize {
        self.families.len()
    }

    pub fn reply_inbox_count_of(&self, account: Principal, requester: &str) -> u64 {
        self.requesters.get(&(account, requester.into())).copied().unwrap_or(0)
    }

    /// The clients in registration order.
    pub fn oldest_clients(&self) -> impl Iterator<Item = u32> {
        self.clients_by_id.values().copied()
    }

    fn is_empty(&self) -> bool {
        self.inboxes.is_empty() && self.queues.is_empty() && self.topics.is_empty()
    }
}

/// All destinations.
#[derive(Debug, Default)]
pub(crate) struct Destinations {
    destinations: Slab<Destination>,
    by_id: FxHashMap<RegistrationId, u32>,
    names: BTreeMap<NamespaceId, Names>,
    /// The anonymous sender of each account.
    anonymous: FxHashMap<Principal, u32>,
    /// Number of destinations of each [`Role`].
    counts: [u64; 5],
    /// The clients assigned to each server.
    by_server: BTreeMap<Name, BTreeSet<RegistrationId>>,
    /// The ends of the bridges that this cluster runs.
    bridges: BTreeSet<RegistrationId>,
    /// Changes whenever one of those is added, removed or passed to [`Self::change_bridge`]. Not replicated.
    pub bridge_revision: u64,
}

impl Destinations {
    #[inline]
    pub fn names(&self, namespace: NamespaceId) -> &Names {
        static EMPTY: LazyLock<Names> = LazyLock::new(Names::default);
        self.names.get(&namespace).unwrap_or_else(|| &EMPTY)
    }

    /// Number of destinations with this role in all namespaces.
    pub fn count(&self, role: Role) -> u64 {
        self.counts[role as usize]
    }

    /// The reply inboxes of all namespaces after this one, by namespace and name.
    pub fn reply_inboxes_after<'a>(
        &'a self,
        after: Option<(NamespaceId, &'a Name)>,
    ) -> impl Iterator<Item = &'a Destination> {
        let namespaces = self.names.range(after.map_or(NamespaceId::DEFAULT, |(namespace, _)| namespace)..);
        namespaces.flat_map(move |(namespace, names)| {
            self.after(&names.reply_inboxes, after.filter(|after| after.0 == *namespace).map(|(_, name)| name))
        })
    }

    fn after<'a>(
        &'a self,
        index: &'a BTreeMap<Name, u32>,
        name: Option<&Name>,
    ) -> impl Iterator<Item = &'a Destination> + use<'a> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        index.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// Looks up a client or a reply inbox by id.
    pub fn key(&self, id: RegistrationId) -> Option<u32> {
        self.any_key(id).filter(|key| self.get(*key).role.is_inbox())
    }

    /// Looks up any destination by id.
    pub fn any_key(&self, id: Id) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    pub fn queue_key(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.names(namespace).queues.get(name).copied()
    }

    /// Looks up the log of a retained topic.
    pub fn topic_key(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.names(namespace).topics.get(name).copied()
    }

    /// The logs that retain a publish: those of its families from the newest to the oldest, and then the topic's own.
    pub fn logs_of_topic(&self, namespace: NamespaceId, topic: &str) -> Vec<u32> {
        let names = self.names(namespace);
        let families = names.families.iter().filter(|(filter, _)| matches_filter(topic, filter));
        let mut logs: Vec<u32> = families.map(|(_, key)| *key).collect();
        logs.sort_unstable_by_key(|key| Reverse(self.get(*key).log_id()));
        logs.extend(names.topics.get(topic));
        logs
    }

    pub fn anonymous_key(&self, account: Principal) -> Option<u32> {
        self.anonymous.get(&account).copied()
    }

    /// Looks up a client, a queue or a retained topic.
    pub fn resolve(&self, namespace: NamespaceId, address: &Address) -> Option<u32> {
        match address {
            Address::Inbox(name) => self.client_key_of(namespace, name),
            Address::Queue(name) => self.queue_key(namespace, name),
            Address::Topic(name) => self.topic_key(namespace, name),
            Address::Broadcast => None,
        }
    }

    /// Whether a destination with this role and name exists.
    pub fn has(&self, role: Role, (namespace, account): (NamespaceId, Principal), name: &str) -> bool {
        let key = match role {
            Role::Client | Role::ReplyInbox => self.key_of(namespace, name),
            Role::Anonymous => self.anonymous_key(account),
            Role::Queue => self.queue_key(namespace, name),
            Role::Topic => self.topic_key(namespace, name),
        };
        key.is_some()
    }

    /// The first client, queue or retained topic after this one, by namespace and name.
    pub fn next_with_role(&self, role: Role, after: Option<&(NamespaceId, Name)>) -> Option<u32> {
        self.names.range(after.map_or(NamespaceId::DEFAULT, |after| after.0)..).find_map(|(namespace, names)| {
            let index = match role {
                Role::Queue => &names.queues,
                Role::Topic => &names.topics,
                _ => &names.clients,
            };
            let name = after.filter(|after| after.0 == *namespace).map(|(_, name)| name);
            self.any_key(self.after(index, name).next()?.id)
        })
    }

    /// The retained topics of all namespaces.
    pub fn retained_topics(&self) -> impl Iterator<Item = &Destination> {
        self.names.values().flat_map(|names| self.after(&names.topics, None))
    }

    /// Number of destinations of all roles.
    pub fn total(&self) -> u64 {
        self.destinations.len() as u64
    }

    /// The queues after `name`, in name order.
    pub fn queues_after(&self, namespace: NamespaceId, name: Option<&Name>) -> impl Iterator<Item = &Destination> {
        self.after(&self.names(namespace).queues, name)
    }

    /// The retained topics and families after `name`, in name order.
    pub fn retained_after<'a>(
        &'a self,
        namespace: NamespaceId,
        name: Option<&Name>,
    ) -> impl Iterator<Item = &'a Destination> + use<'a> {
        self.after(&self.names(namespace).topics, name)
    }

    /// The queues, the retained topics, or for any other role the clients, in name order from `from`.
    pub fn range(&self, namespace: NamespaceId, role: Role, from: Bound<&Name>) -> impl Iterator<Item = &Destination> {
        let names = self.names(namespace);
        let index = match role {
            Role::Queue => &names.queues,
            Role::Topic => &names.topics,
            _ => &names.clients,
        };
        index.range::<Name, _>((from, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// Whether a destination is a queue that has the name of a default dead-letter queue, or was chosen as one.
    pub fn is_dead_letter_queue(&self, destination: &Destination) -> bool {
        let Destination { role, namespace, name, .. } = destination;
        *role == Role::Queue && (name.ends_with(".dlq") || self.names(*namespace).dead_letter_queues.contains_key(name))
    }

    /// Calls `change`, which may change the retry policy of a destination, and updates the index of dead-letter queues.
    pub fn change_policy(&mut self, key: u32, change: impl FnOnce(&mut Details)) {
        self.index_dead_letter_queue(key, -1);
        change(self.get_mut(key).details_mut());
        self.index_dead_letter_queue(key, 1);
    }

    fn index_dead_letter_queue(&mut self, key: u32, change: i64) {
        let destination = &self.destinations[key as usize];
        let Some(name) = &destination.retry_policy().dead_letter_queue else { return };
        let index = &mut self.names.entry(destination.namespace).or_default().dead_letter_queues;
        match index.remove(name).unwrap_or(0).saturating_add_signed(change) {
            0 => {}
            count => drop(index.insert(name.clone(), count)),
        }
    }

    /// Calls `change`, which may add a bridge's end to a client or change what it runs, and updates the indexes of bridges.
    pub fn change_bridge(&mut self, key: u32, change: impl FnOnce(&mut Destination)) {
        self.index_bridge(key, false);
        change(self.get_mut(key));
        self.index_bridge(key, true);
    }

    fn index_bridge(&mut self, key: u32, is_present: bool) {
        let client = &self.destinations[key as usize];
        let Some(end) = client.bridge() else { return };
        let update = |ids: &mut BTreeSet<_>| if is_present { ids.insert(client.id) } else { ids.remove(&client.id) };
        if end.run.is_some() {
            self.bridge_revision += 1;
            update(&mut self.bridges);
        }
        if let Some(queue) = end.queue() {
            let index = &mut self.names.entry(client.namespace).or_default().queue_bridges;
            let ends = index.entry(queue.clone()).or_default();
            update(ends);
            if ends.is_empty() {
                index.remove(queue);
            }
        }
    }

    /// The ends of the bridges that this cluster runs, oldest first.
    pub fn bridges(&self) -> impl Iterator<Item = &Destination> {
        self.bridges.iter().filter_map(|id| self.find(*id))
    }

    /// The keys of the source ends that `queue` feeds, oldest first.
    pub fn bridges_of(&self, queue: &Destination) -> impl Iterator<Item = u32> {
        let ends = self.names(queue.namespace).queue_bridges.get(&queue.name).filter(|_| queue.can_feed_bridges());
        ends.into_iter().flatten().filter_map(|id| self.key(*id))
    }

    /// The keys of all source ends whose feed names a queue.
    pub fn ends_of_queues(&self) -> impl Iterator<Item = u32> {
        self.names.values().flat_map(|names| names.queue_bridges.values().flatten()).filter_map(|id| self.key(*id))
    }

    /// The key of the queue that feeds `end`, if that is the source end of a bridge.
    #[inline]
    pub fn feeding_queue(&self, end: &Destination) -> Option<u32> {
        self.queue_key(end.namespace, end.bridge()?.queue()?).filter(|key| self.get(*key).can_feed_bridges())
    }

    /// All destinations, in an order that differs between servers.
    pub fn iter(&self) -> impl Iterator<Item = &Destination> {
        self.destinations.iter().map(|(_, destination)| destination)
    }

    /// Looks up a client or a reply inbox.
    #[inline]
    pub fn key_of(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.names(namespace).inboxes.get(name).copied()
    }

    /// Looks up a client or a reply inbox that can be sent to. A bridge would forward a message with its own permissions, so it takes
    /// none.
    #[inline]
    pub fn recipient_key(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.key_of(namespace, name).filter(|key| self.get(*key).bridge().is_none())
    }

    /// Looks up a client, for operations that do not apply to reply inboxes.
    pub fn client_key_of(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        self.key_of(namespace, name).filter(|key| self.get(*key).role == Role::Client)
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

    /// The clients whose names start with `prefix` and follow `after`, in name order.
    pub fn clients_with_prefix(
        &self,
        namespace: NamespaceId,
        prefix: &str,
        after: Option<&Name>,
    ) -> impl Iterator<Item = &Destination> {
        let from =
            after.map(Name::as_str).filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let clients = self.names(namespace).clients.range::<str, _>((from, Bound::Unbounded));
        clients.take_while(move |(name, _)| name.starts_with(prefix)).map(|(_, key)| self.get(*key))
    }

    /// Adds a destination. Its name must be unused among those of its role in its namespace.
    pub fn insert(&mut self, destination: Destination) -> u32 {
        let id = destination.id;
        let role = destination.role;
        let name = destination.name.clone();
        let key = self.destinations.vacant_key() as u32;
        let account = destination.account;
        let names = self.names.entry(destination.namespace).or_default();
        if role.is_inbox() {
            self.by_server.entry(destination.assigned_server.clone()).or_default().insert(id);
            names.inboxes.insert(name.clone(), key);
        }
        self.destinations.insert(destination);
        self.counts[role as usize] += 1;
        let existing = self.by_id.insert(id, key);
        assert!(existing.is_none(), "ids are never reused");
        let existing = match role {
            Role::Client => names.clients_by_id.insert(id, key).or(names.clients.insert(name, key)),
            Role::ReplyInbox => {
                *names.requesters.entry((account, requester_of(&name).unwrap_or_default().into())).or_default() += 1;
                names.reply_inboxes.insert(name, key)
            }
            Role::Anonymous => self.anonymous.insert(account, key),
            Role::Queue => names.queues.insert(name, key),
            Role::Topic => {
                names.families.extend((!is_topic(&name)).then(|| (name.clone(), key)));
                names.topics.insert(name, key)
            }
        };
        assert!(existing.is_none(), "a name has one destination");

        self.index_dead_letter_queue(key, 1);
        self.index_bridge(key, true);
        key
    }

    /// Removes a destination and frees its name.
    pub fn remove(&mut self, key: u32) -> Destination {
        self.index_bridge(key, false);
        self.index_dead_letter_queue(key, -1);
        let removed = self.destinations.remove(key as usize);
        self.by_id.remove(&removed.id);
        self.counts[removed.role as usize] -= 1;
        let names = self.names.entry(removed.namespace).or_default();

        match removed.role {
            Role::Client => names.clients_by_id.remove(&removed.id).and(names.clients.remove(&removed.name)),
            Role::ReplyInbox => {
                let requester = &(removed.account, requester_of(&removed.name).unwrap_or_default().into());
                match names.requesters.get_mut(requester) {
                    Some(count @ 2..) => *count -= 1,
                    _ => drop(names.requesters.remove(requester)),
                }
                names.reply_inboxes.remove(&removed.name)
            }
            Role::Anonymous => self.anonymous.remove(&removed.account),
            Role::Queue => names.queues.remove(&removed.name),
            Role::Topic => names.topics.remove(&removed.name).and(names.families.remove(&removed.name)),
        };
        if removed.role.is_inbox() {
            names.inboxes.remove(&removed.name);
            self.remove_from_server_index(&removed.assigned_server, removed.id);
        }
        if self.names(removed.namespace).is_empty() {
            self.names.remove(&removed.namespace);
        }
        removed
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

    /// Whether the server index lists the client under its assigned server.
    pub fn is_in_server_index(&self, client: &Destination) -> bool {
        self.by_server.get(&client.assigned_server).is_some_and(|clients| clients.contains(&client.id))
    }

    /// The servers that have assigned clients, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.by_server.keys()
    }
}
