//! Registered clients, indexed by id, name and assigned server.
//!
//! A reply inbox is stored like a client, but is in none of the listings or counts of clients. See
//! [`restante_proto::internal`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use rustc_hash::FxHashMap;
use slab::Slab;

use super::inbox::Inbox;
use super::serialize::at_or_after;
use super::topics::ClientConfig;
use restante_proto::internal::{INTERNAL_REQUEST_ID_MIN, is_reply_name, requester_of};
use restante_proto::{Name, RegistrationId, RequestId, Time};

/// A registered client.
#[derive(Debug)]
pub(super) struct Client {
    pub id: RegistrationId,
    pub name: Name,
    /// The request that created the registration.
    pub request_id: RequestId,
    /// The server that the client last registered on, attached on or was reassigned to. Change it through
    /// [`Registry::assign_server`].
    pub assigned_server: Name,
    /// Time of the last attach, detach, send or ack.
    pub last_seen: Time,
    /// Keys of the client's open producers, by the request that opened each.
    pub producers: BTreeMap<RequestId, u32>,
    pub inbox: Inbox,
    /// Allocated by the client's first subscription or settings update.
    pub config: Option<Box<ClientConfig>>,
    /// Number of delayed messages from this client that are not due yet.
    pub scheduled: u32,
    pub dirty: bool,
}

impl Client {
    pub fn is_reply_inbox(&self) -> bool {
        is_reply_name(&self.name)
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

/// All registered clients.
#[derive(Debug, Default)]
pub(super) struct Registry {
    clients: Slab<Client>,
    by_id: FxHashMap<RegistrationId, u32>,
    by_name: FxHashMap<Name, u32>,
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
    pub fn reply_inboxes_after(&self, name: Option<&Name>) -> impl Iterator<Item = &Client> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.reply_inboxes.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    pub fn key(&self, id: RegistrationId) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    /// Looks up a client or a reply inbox.
    pub fn key_of(&self, name: &str) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// Looks up a client, for operations that do not apply to reply inboxes.
    pub fn client_key_of(&self, name: &str) -> Option<u32> {
        self.key_of(name).filter(|_| !is_reply_name(name))
    }

    pub fn get(&self, key: u32) -> &Client {
        &self.clients[key as usize]
    }

    pub fn get_mut(&mut self, key: u32) -> &mut Client {
        &mut self.clients[key as usize]
    }

    /// The client at `key`, for keys that may have been freed.
    pub fn try_get(&self, key: u32) -> Option<&Client> {
        self.clients.get(key as usize)
    }

    /// The mutable form of [`Self::try_get`].
    pub fn try_get_mut(&mut self, key: u32) -> Option<&mut Client> {
        self.clients.get_mut(key as usize)
    }

    pub fn find(&self, id: RegistrationId) -> Option<&Client> {
        self.key(id).map(|key| self.get(key))
    }

    /// Scans for a client from a slab index. See [`at_or_after`].
    pub fn at_or_after(&self, index: usize) -> Option<(usize, Option<&Client>)> {
        at_or_after(&self.clients, index)
    }

    /// The clients after `name`, in name order.
    pub fn after(&self, name: Option<&Name>) -> impl Iterator<Item = &Client> {
        let after = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.sorted.range::<Name, _>((after, Bound::Unbounded)).map(|(_, key)| self.get(*key))
    }

    /// Adds a client. Its name must be unused.
    pub fn insert(&mut self, client: Client) -> u32 {
        let (id, name) = (client.id, client.name.clone());
        self.by_server.entry(client.assigned_server.clone()).or_default().insert(id);
        let key = self.clients.insert(client) as u32;
        let existing = self.by_id.insert(id, key);
        assert!(existing.is_none(), "ids are never reused");
        self.by_name.insert(name.clone(), key);
        let existing = match requester_of(&name) {
            Some(requester) => {
                *self.requesters.entry(requester.into()).or_default() += 1;
                self.reply_inboxes.insert(name, key)
            }
            None => self.sorted.insert(name, key),
        };
        assert!(existing.is_none(), "a name has one registration");
        key
    }

    /// Removes a client and frees its name.
    pub fn remove(&mut self, key: u32) -> Client {
        let client = self.clients.remove(key as usize);
        self.by_id.remove(&client.id);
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
        let client = &mut self.clients[key as usize];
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
    pub fn is_in_server_index(&self, client: &Client) -> bool {
        self.by_server.get(&client.assigned_server).is_some_and(|clients| clients.contains(&client.id))
    }

    /// The servers that have assigned clients, in name order.
    pub fn assigned_servers(&self) -> impl Iterator<Item = &Name> {
        self.by_server.keys()
    }
}
