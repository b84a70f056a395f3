//! Declares and deletes exchanges, and adds and removes bindings. Each change returns whether its subject existed before.

use std::sync::Arc;

use restante_proto::limits::usage::{Resource, share};
use restante_proto::limits::{BINDINGS_MAX, OBJECT_COST_BYTES};
use restante_proto::routing::arguments::{DEAD_LETTER_EXCHANGE, HeaderMatch};
use restante_proto::routing::{
    Binding, BindingTarget, ExchangeDeclaration, ExchangeKind, RESERVED_PREFIX, RoutingError,
};
use restante_proto::{ErrorCode, Id, Name, NamespaceId};

use super::exchanges::{
    BindingList, Exchange, RoutingObject, StoredBinding, StoredExchange, Traffic, binding_bytes, built_in_index,
};
use crate::catalog::changes::DirtyKey;
use crate::catalog::objects::Catalog;
use crate::catalog::router::permissions::is_binding_suspended;
use crate::catalog::security::access::AccessKey;
use crate::catalog::security::co_owners::{CoOwners, OWNERS_MAX};
use crate::entry::actor::{Acting, Principal};
use crate::entry::context::CommandContext;
use crate::entry::validate::checked_name;
use crate::index::log::LogId;

impl Catalog {
    pub(crate) fn declare_exchange(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        declaration: ExchangeDeclaration,
    ) -> Result<bool, ErrorCode> {
        let (namespace, owner) = context.account();
        if let Some(existing) = self.exchanges.find(namespace, name) {
            existing.declaration().check_equivalent(&declaration)?;
            if let Some(declarers) = self.exchange_declarers_with(context.acting, name)
                && let Some((id, stored)) = self.exchanges.find_mut(namespace, name)
            {
                stored.declarers = declarers;
                self.changes.touch(DirtyKey::Routing(id));
                self.wake_targets(id);
            }
            return Ok(true);
        }
        if name.starts_with(RESERVED_PREFIX) {
            return Err(RoutingError::ReservedName.into());
        }
        let stored = StoredExchange {
            namespace,
            owner,
            name: checked_name(name)?,
            declaration,
            traffic: Traffic::default(),
            declarers: CoOwners::default(),
            delayed: 0,
        };
        self.check_new(context.acting, Resource::Topics, OBJECT_COST_BYTES)?;
        self.exchanges.insert(context.id, RoutingObject::Exchange(stored));
        self.changes.touch(DirtyKey::Routing(context.id));
        self.wake_targets(context.id);
        Ok(false)
    }

    /// The [`CoOwners`] of an exchange after an equal declaration by `acting`, if that changes them.
    pub(crate) fn exchange_declarers_with(&self, acting: &Acting, name: &str) -> Option<CoOwners> {
        let stored = self.exchanges.find(acting.actor.namespace, name)?.stored?;
        self.co_owners_with(stored.owner, &stored.declarers, acting).filter(|_| stored.declaration.alternate.is_some())
    }

    /// The same for the queue at `key`.
    pub(crate) fn queue_declarers_with(&self, acting: &Acting, key: u32) -> Option<CoOwners> {
        let declared = self.destinations.get(key).declared()?;
        let has_route = declared.declaration.arguments.contains_key(DEAD_LETTER_EXCHANGE);
        self.co_owners_with(declared.owner, &declared.declarers, acting).filter(|_| has_route)
    }

    pub(crate) fn delete_exchange(
        &mut self,
        namespace: NamespaceId,
        name: &str,
        if_unused: bool,
    ) -> Result<bool, ErrorCode> {
        if name.starts_with(RESERVED_PREFIX) {
            return Err(RoutingError::ReservedName.into());
        }
        let Some(Exchange { id, .. }) = self.exchanges.find(namespace, name) else { return Ok(false) };
        let has_delayed = self.exchanges.exchange(id).is_some_and(|it| it.delayed > 0);
        if if_unused && (has_delayed || self.exchanges.count(BindingList::From(id)) > 0) {
            return Err(RoutingError::InUse.into());
        }
        self.delete_routing_object(id);
        Ok(true)
    }

    /// Adds the actor's copy of a binding.
    pub(crate) fn bind(&mut self, context: CommandContext<'_>, binding: Binding) -> Result<bool, ErrorCode> {
        let (namespace, owner) = context.account();
        let Exchange { id: source, kind, .. } = self.existing_exchange(namespace, &binding.source)?;
        let target = self.target_id(namespace, &binding.target)?;
        if kind == ExchangeKind::Headers {
            HeaderMatch::of(&binding.arguments)?;
        }
        let may_skip = self.rules().isolates_targets();
        let mut copies = Vec::from_iter(self.exchanges.copies(namespace, &binding));
        let existed = copies.iter().any(|(_, it)| !self.exchanges.is_orphan(it));
        // A binding from release 0.3 may have any value in this argument, and its application repeats it.
        if may_skip && !existed {
            binding.when_full()?;
        }
        if existed && copies.iter().any(|(_, it)| it.owner == owner) {
            return Ok(true);
        }
        // A suspended copy gives way first, and else the latest.
        copies.sort_by_cached_key(|(_, it)| is_binding_suspended(self, it));
        let replaced = Vec::from_iter(copies.iter().skip(if existed { OWNERS_MAX - 1 } else { 0 }).map(|(id, _)| *id));
        self.check_binding_count(namespace, owner)?;
        self.check_storage(context.acting, binding_bytes(&binding))?;
        replaced.into_iter().for_each(|id| self.remove_routing_object(id));
        let stored = StoredBinding { namespace, owner, binding: Arc::new(binding), source, target, may_skip };
        self.exchanges.insert(context.id, RoutingObject::Binding(stored));
        self.changes.touch(DirtyKey::Routing(context.id));
        self.wake_targets(context.id);
        Ok(existed)
    }

    pub(crate) fn unbind(&mut self, namespace: NamespaceId, binding: &Binding) -> bool {
        let copies = self.exchanges.copies(namespace, binding).filter(|(_, it)| !self.exchanges.is_orphan(it));
        let ids = Vec::from_iter(copies.map(|(id, _)| id));
        ids.iter().for_each(|id| self.delete_routing_object(*id));
        !ids.is_empty()
    }

    /// Deletes an exchange or a binding. The last binding of an auto-delete exchange takes that with it, unless it holds messages.
    pub(crate) fn delete_routing_object(&mut self, id: Id) {
        let source = self.exchanges.binding(id).map(|stored| stored.source);
        self.remove_routing_object(id);
        if let Some(source) = source
            && self.exchanges.exchange(source).is_some_and(|it| it.declaration.auto_delete && it.delayed == 0)
            && self.exchanges.count(BindingList::From(source)) == 0
        {
            self.remove_routing_object(source);
        }
    }

    pub(in crate::catalog) fn remove_routing_object(&mut self, id: Id) {
        self.wake_targets(id);
        self.exchanges.remove(id);
        self.changes.touch(DirtyKey::Routing(id));
    }

    /// Has the held copies examined that an exchange or a binding may lead to.
    fn wake_targets(&mut self, id: Id) {
        match self.exchanges.objects().get(&id).filter(|_| !self.holders.is_empty()) {
            Some(RoutingObject::Binding(it)) if matches!(it.binding.target, BindingTarget::Queue(_)) => {
                self.holders.wake(LogId(it.target.0))
            }
            Some(RoutingObject::Binding(it)) => self.holders.wake_queues(it.namespace),
            Some(RoutingObject::Exchange(it)) => self.holders.wake_queues(it.namespace),
            None => {}
        }
    }

    fn existing_exchange(&self, namespace: NamespaceId, name: &Name) -> Result<Exchange<'_>, ErrorCode> {
        self.exchanges.find(namespace, name).ok_or_else(|| RoutingError::NoSuchExchange(name.clone()).into())
    }

    /// See [`StoredBinding::target`].
    pub(crate) fn target_id(&self, namespace: NamespaceId, target: &BindingTarget) -> Result<Id, ErrorCode> {
        Ok(match target {
            BindingTarget::Queue(name) => Id(self.destinations.get(self.queue_key(namespace, name)?).log_id().0),
            BindingTarget::Exchange(name) => self.existing_exchange(namespace, name)?.id,
        })
    }

    /// Holds a namespace and a user to their shares of [`BINDINGS_MAX`].
    fn check_binding_count(&self, namespace: NamespaceId, owner: Principal) -> Result<(), RoutingError> {
        let mut held = self.exchanges.binding_count();
        let mut limit = BINDINGS_MAX;
        for (has_share, own) in [
            (self.access.namespaces.len() > 1, self.exchanges.count_in(namespace)),
            (self.has_share(owner), self.exchanges.count_owned_by(owner)),
        ] {
            if has_share {
                limit = share(limit.saturating_sub(held.saturating_sub(own)));
                held = own;
            }
        }
        if held < limit { Ok(()) } else { Err(RoutingError::TooMany { objects: "bindings".into(), limit }) }
    }

    /// Counts messages that were published or dead-lettered to an exchange.
    pub(crate) fn count_routed(&mut self, namespace: NamespaceId, exchange: &str, messages: u64, is_unroutable: bool) {
        let unroutable = if is_unroutable { messages } else { 0 };
        self.exchanges.unroutable += unroutable;
        let found = match built_in_index(exchange) {
            Some(index) => self.access.namespaces.get_mut(&namespace).map(|it| {
                (DirtyKey::Access(AccessKey::Namespace(namespace)), it.record.traffic.entry(index as u8).or_default())
            }),
            None => {
                self.exchanges.find_mut(namespace, exchange).map(|(id, it)| (DirtyKey::Routing(id), &mut it.traffic))
            }
        };
        if let Some((record, traffic)) = found {
            traffic.published = traffic.published.wrapping_add(messages);
            traffic.unroutable = traffic.unroutable.wrapping_add(unroutable);
            self.changes.dirty_keys.insert(record);
        }
    }

    /// Counts a message into or out of a delayed exchange, unless that is deleted.
    pub(crate) fn count_delayed(&mut self, exchange: Id, by: i64) {
        if let Some(stored) = self.exchanges.exchange_mut(exchange) {
            stored.delayed = stored.delayed.saturating_add_signed(by);
            self.changes.touch(DirtyKey::Routing(exchange));
        }
    }

    /// Adds to the unroutable messages of a namespace, unless it is deleted.
    pub(crate) fn count_unroutable(&mut self, namespace: NamespaceId, messages: u64) {
        if let Some(stored) = self.access.namespaces.get_mut(&namespace) {
            stored.record.unroutable = stored.record.unroutable.wrapping_add(messages);
            self.changes.dirty_keys.insert(DirtyKey::Access(AccessKey::Namespace(namespace)));
        }
    }

    /// Adds an object from a checkpoint, after the queues and the objects with lower ids. Returns `false` if it is a duplicate,
    /// or refers to an object of another name.
    pub(crate) fn load_routing_object(&mut self, id: Id, object: RoutingObject) -> bool {
        let mut deleted = Vec::new();
        let is_new = match &object {
            RoutingObject::Exchange(it) => self.exchanges.find(it.namespace, &it.name).is_none(),
            RoutingObject::Binding(it) => {
                let source = self.exchanges.find(it.namespace, &it.binding.source).map(|source| source.id);
                let ends = [(it.source, source), (it.target, self.target_id(it.namespace, &it.binding.target).ok())];
                deleted.extend(ends.into_iter().filter(|(id, current)| Some(*id) != *current).map(|(id, _)| id));
                self.exchanges
                    .copies(it.namespace, &it.binding)
                    .all(|(_, other)| other.owner != it.owner && (other.source, other.target) == (it.source, it.target))
            }
        };
        let exists = |id: &Id| self.exchanges.exchange(*id).is_some() || self.owner_of(LogId(id.0)).is_some();
        let is_valid = is_new && !deleted.iter().any(exists);
        if is_valid {
            self.exchanges.insert(id, object);
            deleted.into_iter().for_each(|id| self.exchanges.orphan_bindings(id));
        }
        is_valid
    }
}
