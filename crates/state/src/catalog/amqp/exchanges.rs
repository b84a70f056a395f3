//! The table of exchanges and bindings.
//!
//! A binding refers to its source and its target by id. When one of them is deleted, the binding becomes an **orphan**: it
//! matches nothing and is not listed, and is removed within the budget of this entry or a later one.
//!
//! A binding is stored once for each user who has added it, so that it lasts as long as any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use restante_proto::limits::OBJECT_COST_BYTES;
use restante_proto::routing::arguments::HeaderMatch;
use restante_proto::routing::{BUILT_IN_EXCHANGES, Binding, ExchangeDeclaration, ExchangeKind, Value, WHEN_FULL};
use restante_proto::{Id, Name, NamespaceId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::binding_headers::{BindingHeaders, HeaderPath};
use super::binding_keys::BindingKeys;
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;

/// What an argument of a binding counts besides its texts, in bytes.
const ARGUMENT_COST_BYTES: usize = 64;

/// The messages that were published or dead-lettered to an exchange.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub published: u64,
    pub unroutable: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredExchange {
    pub namespace: NamespaceId,
    pub owner: Principal,
    pub name: Name,
    pub declaration: ExchangeDeclaration,
    pub traffic: Traffic,
    pub declarers: CoOwners,
    /// Number of messages that wait in it for their delay.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub delayed: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredBinding {
    pub namespace: NamespaceId,
    pub owner: Principal,
    pub binding: Arc<Binding>,
    pub source: Id,
    /// The id of an exchange, or of a queue's log.
    pub target: Id,
    /// Whether its target is skipped when full, unless its owner may manage the source. A binding from 0.3 makes publishers wait.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub may_skip: bool,
}

impl StoredBinding {
    fn lists(&self) -> [BindingList; 3] {
        [BindingList::All(self.namespace), BindingList::From(self.source), BindingList::To(self.target)]
    }

    /// The arguments that are compared with headers.
    pub fn compared_arguments(&self, mode: HeaderMatch) -> impl Iterator<Item = (&String, &Value)> {
        let includes_x = matches!(mode, HeaderMatch::AllWithX | HeaderMatch::AnyWithX);
        let is_setting = |name: &str| name == "x-match" || (name == WHEN_FULL && self.may_skip);
        let is_compared = move |name: &str| !is_setting(name) && (includes_x || !name.starts_with("x-"));
        self.binding.arguments.iter().filter(move |(name, _)| is_compared(name))
    }

    /// The sets of headers of which a message must have one, if the source is a headers exchange.
    fn header_paths(&self) -> Vec<HeaderPath<'_>> {
        match HeaderMatch::of(&self.binding.arguments) {
            Ok(mode @ (HeaderMatch::All | HeaderMatch::AllWithX)) => vec![self.compared_arguments(mode).collect()],
            Ok(mode) => self.compared_arguments(mode).map(|argument| vec![argument]).collect(),
            Err(_) => Vec::new(),
        }
    }
}

/// What a binding counts against storage quotas, in bytes.
pub(crate) fn binding_bytes(binding: &Binding) -> u64 {
    let arguments = binding.arguments.iter().map(|(name, value)| match value {
        Value::Text(text) | Value::Other(_, text) => ARGUMENT_COST_BYTES + name.len() + text.len(),
        _ => ARGUMENT_COST_BYTES + name.len(),
    });
    OBJECT_COST_BYTES + (binding.key.len() + arguments.sum::<usize>()) as u64
}

/// The value of a checkpoint record. Its id is that of the command which has created it, without the cluster's id base.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RoutingObject {
    Exchange(StoredExchange),
    Binding(StoredBinding),
}

/// A declared or built-in exchange.
#[derive(Clone, Copy)]
pub(crate) struct Exchange<'a> {
    pub id: Id,
    pub name: &'a str,
    pub kind: ExchangeKind,
    /// `None` if it is built in.
    pub stored: Option<&'a StoredExchange>,
}

impl Exchange<'_> {
    pub fn is_delayed(&self) -> bool {
        self.stored.is_some_and(|it| it.declaration.is_delayed)
    }

    pub fn declaration(&self) -> ExchangeDeclaration {
        self.stored.map_or(ExchangeDeclaration::new(self.kind), |stored| stored.declaration.clone())
    }
}

/// The position of an exchange in [`BUILT_IN_EXCHANGES`].
pub(crate) fn built_in_index(name: &str) -> Option<usize> {
    BUILT_IN_EXCHANGES.iter().position(|(built_in, _)| *built_in == name)
}

/// A set of bindings that can be read in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum BindingList {
    All(NamespaceId),
    From(Id),
    To(Id),
}

#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    objects: BTreeMap<Id, RoutingObject>,
    names: FxHashMap<NamespaceId, BTreeMap<Name, Id>>,
    /// The copies of each binding, oldest first. Nothing in it is empty.
    lists: FxHashMap<BindingList, BTreeMap<Arc<Binding>, Vec<Id>>>,
    keys: FxHashMap<Id, BindingKeys>,
    /// Lists the bindings of every kind of exchange, because the kind of a source that was deleted is unknown.
    headers: FxHashMap<Id, BindingHeaders>,
    bindings_by_owner: FxHashMap<Principal, u64>,
    bindings_by_namespace: FxHashMap<NamespaceId, u64>,
    bindings: u64,
    /// The deleted exchanges and queues that still have orphans.
    deleted: BTreeSet<Id>,
    /// Unroutable messages since this instance was created or loaded. A metric; not replicated.
    pub unroutable: u64,
}

impl Exchanges {
    pub fn objects(&self) -> &BTreeMap<Id, RoutingObject> {
        &self.objects
    }

    pub fn exchange_count(&self) -> u64 {
        self.objects.len() as u64 - self.bindings
    }

    pub fn binding_count(&self) -> u64 {
        self.bindings
    }

    pub fn count(&self, list: BindingList) -> u64 {
        self.lists.get(&list).map_or(0, |list| list.len() as u64)
    }

    pub fn count_in(&self, namespace: NamespaceId) -> u64 {
        self.bindings_by_namespace.get(&namespace).copied().unwrap_or(0)
    }

    pub fn count_owned_by(&self, owner: Principal) -> u64 {
        self.bindings_by_owner.get(&owner).copied().unwrap_or(0)
    }

    pub fn exchange(&self, id: Id) -> Option<&StoredExchange> {
        if let RoutingObject::Exchange(stored) = self.objects.get(&id)? { Some(stored) } else { None }
    }

    pub fn binding(&self, id: Id) -> Option<&StoredBinding> {
        if let RoutingObject::Binding(stored) = self.objects.get(&id)? { Some(stored) } else { None }
    }

    /// Changes the owners or the counts of an exchange.
    pub fn exchange_mut(&mut self, id: Id) -> Option<&mut StoredExchange> {
        if let RoutingObject::Exchange(stored) = self.objects.get_mut(&id)? { Some(stored) } else { None }
    }

    /// Gives the copy of a binding to another owner, who has none.
    pub fn set_binding_owner(&mut self, id: Id, owner: Principal) {
        if let Some(RoutingObject::Binding(stored)) = self.objects.get_mut(&id) {
            shrink(&mut self.bindings_by_owner, std::mem::replace(&mut stored.owner, owner), |count| *count -= 1);
            *self.bindings_by_owner.entry(owner).or_default() += 1;
        }
    }

    pub fn keys(&self, exchange: Id) -> Option<&BindingKeys> {
        self.keys.get(&exchange)
    }

    pub fn headers(&self, exchange: Id) -> Option<&BindingHeaders> {
        self.headers.get(&exchange)
    }

    pub fn find(&self, namespace: NamespaceId, name: &str) -> Option<Exchange<'_>> {
        if let Some(index) = built_in_index(name) {
            // No log gets long enough to give these ids to a command.
            let id = Id(!(u64::from(namespace.0) << 8 | index as u64));
            let (name, kind) = BUILT_IN_EXCHANGES[index];
            return Some(Exchange { id, name, kind, stored: None });
        }
        let id = *self.names.get(&namespace)?.get(name)?;
        self.exchange(id).map(|stored| Exchange {
            id,
            name: &stored.name,
            kind: stored.declaration.kind,
            stored: Some(stored),
        })
    }

    pub fn find_mut(&mut self, namespace: NamespaceId, name: &str) -> Option<(Id, &mut StoredExchange)> {
        let id = *self.names.get(&namespace)?.get(name)?;
        if let RoutingObject::Exchange(stored) = self.objects.get_mut(&id)? { Some((id, stored)) } else { None }
    }

    /// The copies of a binding, oldest first. Either all or none of them are orphans.
    pub fn copies(
        &self,
        namespace: NamespaceId,
        binding: &Binding,
    ) -> impl Iterator<Item = (Id, &StoredBinding)> + use<'_> {
        let ids = self.lists.get(&BindingList::All(namespace)).and_then(|list| list.get(binding));
        ids.into_iter().flatten().filter_map(|id| Some((*id, self.binding(*id)?)))
    }

    /// The first name of a declared or built-in exchange that follows `after`.
    pub fn name_after(&self, namespace: NamespaceId, after: &str) -> Option<Name> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        let declared = self.names.get(&namespace).and_then(|names| names.range::<str, _>(later).next());
        let built_in = BUILT_IN_EXCHANGES.iter().find(|(name, _)| *name > after);
        let built_in = built_in.and_then(|(name, _)| Name::new(name).ok());
        declared.map(|(name, _)| name.clone()).into_iter().chain(built_in).min()
    }

    /// The oldest copy of the first binding in a list that follows `after`.
    pub fn binding_after(&self, list: BindingList, after: Option<&Binding>) -> Option<Id> {
        let later = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.lists.get(&list)?.range::<Binding, _>(later).next()?.1.first().copied()
    }

    pub fn is_orphan(&self, stored: &StoredBinding) -> bool {
        self.deleted.contains(&stored.source) || self.deleted.contains(&stored.target)
    }

    /// The orphan to remove next.
    pub fn next_orphan(&self) -> Option<Id> {
        self.deleted.first().and_then(|id| self.first_binding_of(*id))
    }

    fn first_binding_of(&self, id: Id) -> Option<Id> {
        self.binding_after(BindingList::From(id), None).or_else(|| self.binding_after(BindingList::To(id), None))
    }

    /// Makes orphans of the bindings from and to a deleted exchange or queue.
    pub fn orphan_bindings(&mut self, id: Id) {
        if self.first_binding_of(id).is_some() {
            self.deleted.insert(id);
        }
    }

    /// Adds an object that does not exist yet.
    pub fn insert(&mut self, id: Id, object: RoutingObject) {
        match &object {
            RoutingObject::Exchange(it) => _ = self.names.entry(it.namespace).or_default().insert(it.name.clone(), id),
            RoutingObject::Binding(it) => {
                for list in it.lists() {
                    self.lists.entry(list).or_default().entry(it.binding.clone()).or_default().push(id);
                }
                self.keys.entry(it.source).or_default().insert(&it.binding.key, id);
                for path in it.header_paths() {
                    self.headers.entry(it.source).or_default().insert(&path, id);
                }
                *self.bindings_by_owner.entry(it.owner).or_default() += 1;
                *self.bindings_by_namespace.entry(it.namespace).or_default() += 1;
                self.bindings += 1;
            }
        }
        self.objects.insert(id, object);
    }

    pub fn remove(&mut self, id: Id) {
        match self.objects.remove(&id) {
            None => {}
            Some(RoutingObject::Exchange(it)) => {
                shrink(&mut self.names, it.namespace, |names| _ = names.remove(&it.name));
                self.orphan_bindings(id);
            }
            Some(RoutingObject::Binding(it)) => {
                for list in it.lists() {
                    shrink(&mut self.lists, list, |list| {
                        let mut copies = list.remove(&it.binding).unwrap_or_default();
                        copies.retain(|copy| *copy != id);
                        list.extend((!copies.is_empty()).then(|| (it.binding.clone(), copies)));
                    });
                }
                shrink(&mut self.keys, it.source, |keys| keys.remove(&it.binding.key, id));
                for path in it.header_paths() {
                    shrink(&mut self.headers, it.source, |headers| headers.remove(&path, id));
                }
                shrink(&mut self.bindings_by_owner, it.owner, |count| *count -= 1);
                shrink(&mut self.bindings_by_namespace, it.namespace, |count| *count -= 1);
                self.bindings -= 1;
                for end in [it.source, it.target] {
                    if self.first_binding_of(end).is_none() {
                        self.deleted.remove(&end);
                    }
                }
            }
        }
    }
}

/// Changes a value, and removes it if that leaves it empty.
fn shrink<K: Eq + std::hash::Hash, V: Default + PartialEq>(
    map: &mut FxHashMap<K, V>,
    key: K,
    change: impl FnOnce(&mut V),
) {
    if let Some(value) = map.get_mut(&key) {
        change(value);
        if *value == V::default() {
            map.remove(&key);
        }
    }
}
