//! AMQP connections, and the indexes by which declared queues end. Ids here are without the cluster's id base.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use restante_proto::routing::ConnectionLabel;
use restante_proto::{Id, Name, NamespaceId, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::declared::Declared;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// An open connection. It has a producer with the same id, by which it is charged to its owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub namespace: NamespaceId,
    pub owner: Principal,
    pub server: Name,
    pub label: ConnectionLabel,
    pub opened_at: Timestamp,
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub overdraft: Option<Box<Overdraft>>,
}

/// The acks that wait for the blocked publishes of a connection. See [`super::overdraft`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Overdraft {
    /// The sequence of the last publish that it covers.
    pub up_to: u64,
    /// The messages and the counted bytes that the acks will free in each queue, less what publishes have used of them.
    pub credit: BTreeMap<LogId, (u64, u64)>,
    /// The counted bytes that they will free in all queues, less what publishes have stored.
    pub bytes: u64,
}

fn unlist<K: Ord, V: Ord>(index: &mut BTreeMap<K, BTreeSet<V>>, key: &K, value: &V) {
    if index.get_mut(key).is_some_and(|values| values.remove(value) && values.is_empty()) {
        index.remove(key);
    }
}

/// All open connections.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    by_id: BTreeMap<Id, Connection>,
    by_server: BTreeMap<Name, BTreeSet<Id>>,
    by_namespace: BTreeMap<NamespaceId, BTreeSet<Id>>,
    by_owner: BTreeMap<Principal, BTreeSet<Id>>,
}

impl Connections {
    pub fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub fn count_of(&self, owner: Principal) -> usize {
        self.by_owner.get(&owner).map_or(0, BTreeSet::len)
    }

    pub fn get(&self, id: Id) -> Option<&Connection> {
        self.by_id.get(&id)
    }

    pub fn set_overdraft(&mut self, id: Id, overdraft: Overdraft) {
        if let Some(connection) = self.by_id.get_mut(&id) {
            connection.overdraft = Some(Box::new(overdraft));
        }
    }

    pub fn first_from(&self, from: Bound<Id>) -> Option<(&Id, &Connection)> {
        self.by_id.range((from, Bound::Unbounded)).next()
    }

    /// The servers that hold connections.
    pub fn servers(&self) -> impl Iterator<Item = &Name> {
        self.by_server.keys()
    }

    pub fn at_server(&self, server: &str, after: Option<Id>) -> impl Iterator<Item = (Id, &Connection)> {
        self.listed(self.by_server.get(server), after)
    }

    pub fn in_namespace(&self, namespace: NamespaceId, after: Option<Id>) -> impl Iterator<Item = (Id, &Connection)> {
        self.listed(self.by_namespace.get(&namespace), after)
    }

    fn listed<'a>(
        &'a self,
        ids: Option<&'a BTreeSet<Id>>,
        after: Option<Id>,
    ) -> impl Iterator<Item = (Id, &'a Connection)> {
        let later = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        ids.into_iter().flat_map(move |ids| ids.range(later)).filter_map(|id| Some((*id, self.get(*id)?)))
    }

    pub fn insert(&mut self, id: Id, connection: Connection) {
        self.by_server.entry(connection.server.clone()).or_default().insert(id);
        self.by_namespace.entry(connection.namespace).or_default().insert(id);
        self.by_owner.entry(connection.owner).or_default().insert(id);
        self.by_id.insert(id, connection);
    }

    pub fn remove(&mut self, id: Id) {
        let Some(connection) = self.by_id.remove(&id) else { return };
        unlist(&mut self.by_server, &connection.server, &id);
        unlist(&mut self.by_namespace, &connection.namespace, &id);
        unlist(&mut self.by_owner, &connection.owner, &id);
    }
}

/// The declared queues that end without being deleted by a command.
#[derive(Debug, Default)]
pub(crate) struct Lifetimes {
    /// By [`Declared::exclusive_to`].
    exclusive: BTreeMap<Id, BTreeSet<LogId>>,
    /// By [`Declared::check_at`].
    checks: BTreeSet<(Time, LogId)>,
    /// When the last outage ended. No queue counts as unused before that.
    pub unused_from: Time,
}

impl Lifetimes {
    pub fn exclusive_to(&self, connection: Id) -> &BTreeSet<LogId> {
        self.exclusive.get(&connection).unwrap_or(const { &BTreeSet::new() })
    }

    pub fn first_check(&self) -> Option<(Time, LogId)> {
        self.checks.first().copied()
    }

    pub fn insert(&mut self, queue: LogId, declared: &Declared) {
        self.checks.extend(declared.check_at.map(|at| (at, queue)));
        if let Some(connection) = declared.exclusive_to {
            self.exclusive.entry(connection).or_default().insert(queue);
        }
    }

    pub fn remove(&mut self, queue: LogId, declared: &Declared) {
        if let Some(at) = declared.check_at {
            self.checks.remove(&(at, queue));
        }
        if let Some(connection) = declared.exclusive_to {
            unlist(&mut self.exclusive, &connection, &queue);
        }
    }
}
