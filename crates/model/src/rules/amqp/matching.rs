//! Which queues an exchange routes a message to.

use std::collections::BTreeSet;

use restante_proto::routing::headers::{self, Envelope};
use restante_proto::routing::{
    Arguments, BUILT_IN_EXCHANGES, Binding, BindingTarget, ExchangeDeclaration, ExchangeKind, Value,
};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Id, NamespaceId, SendRejection};

use crate::state::{ensure, valid_name};
use crate::{Declared, Model, Owner, StoredBinding, StoredExchange};

fn words(key: &str) -> Vec<&str> {
    if key.is_empty() { Vec::new() } else { key.split('.').collect() }
}

fn matches_pattern(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| matches_pattern(rest, &key[skipped..])),
        ([wanted, rest @ ..], [word, later @ ..]) => [*word, "*"].contains(wanted) && matches_pattern(rest, later),
        _ => pattern.is_empty() && key.is_empty(),
    }
}

/// A void argument asks only that the header is present.
fn matches_table(mut wanted: Arguments, table: &Arguments) -> bool {
    let mode = if let Some(Value::Text(mode)) = wanted.remove("x-match") { mode } else { "all".to_owned() };
    wanted.retain(|name, _| mode.ends_with("with-x") || !name.starts_with("x-"));
    let met =
        table.iter().filter(|(name, value)| [Some(*value), Some(&Value::Void)].contains(&wanted.get(*name))).count();
    if mode.starts_with("all") { met == wanted.len() } else { met > 0 }
}

impl Model {
    /// The properties of a declared or built-in exchange.
    pub fn exchange(&self, namespace: NamespaceId, name: &str) -> Option<ExchangeDeclaration> {
        match BUILT_IN_EXCHANGES.into_iter().find(|(built_in, _)| *built_in == name) {
            Some((_, kind)) => Some(ExchangeDeclaration::new(kind)),
            None => self.stored_exchange(namespace, name).map(|(_, it)| it.declaration.clone()),
        }
    }

    pub(crate) fn stored_exchange(&self, namespace: NamespaceId, name: &str) -> Option<(Id, &StoredExchange)> {
        self.exchanges
            .iter()
            .find(|(_, it)| it.owner.namespace == namespace && *it.name == *name)
            .map(|(id, it)| (*id, it))
    }

    /// The bindings of an exchange, including those to deleted targets.
    pub(crate) fn bindings_from(&self, namespace: NamespaceId, name: &str) -> Vec<Id> {
        self.bindings.keys_where(|it| {
            it.owner.namespace == namespace && *it.binding.source == *name && it.deleted_source.is_none()
        })
    }

    pub(super) fn copies_of_binding(&self, namespace: NamespaceId, binding: &Binding) -> Vec<Id> {
        self.bindings.keys_where(|it| it.owner.namespace == namespace && it.binding == *binding && !it.is_orphan())
    }

    /// Whether `owner` has a copy of a binding that is not suspended.
    pub fn is_bound(&self, owner: &Owner, binding: &Binding) -> bool {
        let mut copies = self.copies_of_binding(owner.namespace, binding).into_iter().map(|id| &self.bindings[&id]);
        copies.any(|it| it.owner == *owner && !self.is_binding_suspended(it))
    }

    /// Whether a user is neither deleted nor past the end of its JWT.
    pub(super) fn is_current(&self, actor: &Actor) -> bool {
        !self.is_deleted(actor)
            && actor.subject.iter().filter_map(|it| it.claims()).all(|it| self.now.utc < it.expires_at)
    }

    /// The users for whom an alternate or a dead-letter exchange may act.
    fn route_actors<'a>(&'a self, owner: &Owner, declarers: &'a [Actor]) -> Vec<&'a Actor> {
        declarers.iter().filter(|it| self.is_current(it)).chain(self.standing_actor(owner)).collect()
    }

    /// Whether the owner of a binding could not add it now.
    pub fn is_binding_suspended(&self, StoredBinding { owner, binding, .. }: &StoredBinding) -> bool {
        !self.standing_actor(owner).is_some_and(|actor| self.may_bind(actor, &binding.source, &binding.target))
    }

    /// Whether a queue may pass a dead letter to an exchange, which routes it to `queues`.
    pub fn may_route(&self, from: &Declared, exchange: &str, queues: &BTreeSet<Id>) -> bool {
        self.route_actors(&from.owner, &from.declarers).into_iter().any(|actor| match exchange {
            "" => queues.iter().all(|id| self.may_publish(actor, "", &self.destinations[id].name)),
            _ => self.may_publish(actor, exchange, ""),
        })
    }

    /// The queues for a message with these routing `keys`, or `None` if there is no such exchange. The default exchange has
    /// the empty name, and routes to the queues that the keys name.
    pub fn match_exchange(
        &self,
        namespace: NamespaceId,
        exchange: &str,
        keys: &[&str],
        content: &[u8],
    ) -> Option<BTreeSet<Id>> {
        let queue = |name: &str| self.usable_queue(namespace, name).ok().map(|it| it.id);
        if exchange.is_empty() {
            return Some(keys.iter().filter_map(|key| queue(key)).collect());
        }
        self.exchange(namespace, exchange)?;
        let mut reached = BTreeSet::new();
        let mut next = vec![BindingTarget::Exchange(valid_name(exchange))];
        while let Some(target) = next.pop() {
            if let (true, BindingTarget::Exchange(name)) = (reached.insert(target.clone()), &target) {
                let bound = self.bound_targets(namespace, name, keys, content);
                next.extend(if bound.is_empty() { self.alternate_targets(namespace, name, keys) } else { bound });
            }
        }
        Some(
            reached
                .iter()
                .filter(|it| matches!(it, BindingTarget::Queue(_)))
                .filter_map(|it| queue(it.name()))
                .collect(),
        )
    }

    fn bound_targets(&self, namespace: NamespaceId, name: &str, keys: &[&str], content: &[u8]) -> Vec<BindingTarget> {
        let kind = self.exchange(namespace, name).expect("the exchange exists").kind;
        let all = self.bindings_from(namespace, name).into_iter().map(|id| &self.bindings[&id]);
        let matching = all.filter(|StoredBinding { binding, .. }| match kind {
            ExchangeKind::Fanout => true,
            ExchangeKind::Direct => keys.contains(&binding.key.as_str()),
            ExchangeKind::Topic => keys.iter().any(|key| matches_pattern(&words(&binding.key), &words(key))),
            ExchangeKind::Headers => matches_table(binding.arguments.clone(), &headers::table(content)),
        });
        matching
            .filter(|it| !it.is_orphan() && !self.is_binding_suspended(it))
            .map(|it| it.binding.target.clone())
            .filter(|to| matches!(to, BindingTarget::Exchange(_)) || self.usable_queue(namespace, to.name()).is_ok())
            .collect()
    }

    fn alternate_targets(&self, namespace: NamespaceId, name: &str, keys: &[&str]) -> Vec<BindingTarget> {
        let Some((_, stored)) = self.stored_exchange(namespace, name) else { return Vec::new() };
        let mut actors = self.route_actors(&stored.owner, &stored.declarers);
        actors.retain(|actor| self.permits(actor, Action::Subscribe, Kind::Exchange, name));
        let may_publish = |to: &str, key: &str| actors.iter().any(|actor| self.may_publish(actor, to, key));
        match stored.declaration.alternate.as_deref() {
            Some("") => {
                let queues = keys.iter().filter_map(|key| self.usable_queue(namespace, key).ok());
                queues.filter(|it| may_publish("", &it.name)).map(|it| BindingTarget::Queue(it.name.clone())).collect()
            }
            Some(to) if self.exchange(namespace, to).is_some() && may_publish(to, "") => {
                vec![BindingTarget::Exchange(valid_name(to))]
            }
            _ => Vec::new(),
        }
    }

    /// The queues for a client's send to an exchange.
    pub(super) fn match_publish(
        &self,
        namespace: NamespaceId,
        exchange: &str,
        content: &[u8],
    ) -> Result<BTreeSet<Id>, SendRejection> {
        ensure(self.exchange(namespace, exchange).is_none_or(|it| !it.internal), SendRejection::InternalExchange)?;
        let keys = Vec::from_iter(Envelope::of(content).keys());
        self.match_exchange(namespace, exchange, &keys, content).ok_or(SendRejection::NoSuchExchange)
    }

    /// Counts a message that was published or dead-lettered to an exchange, if that exists.
    pub(super) fn count_routed(&mut self, namespace: NamespaceId, exchange: &str, is_unroutable: bool) {
        if self.exchange(namespace, exchange).is_some() {
            let key = (namespace, valid_name(exchange));
            let mut traffic = self.traffic.take(&key).unwrap_or_default();
            traffic.published += 1;
            traffic.unroutable += u64::from(is_unroutable);
            self.traffic.put(key, traffic);
        }
    }
}
