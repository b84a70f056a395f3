//! Which queues an exchange routes a message to.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::messaging::sharing::WhenFull;
use restante_proto::messaging::topic::is_topic;
use restante_proto::routing::headers::{self, Envelope};
use restante_proto::routing::{
    Arguments, BUILT_IN_EXCHANGES, Binding, BindingTarget, ExchangeDeclaration, ExchangeKind, TOPIC_EXCHANGE, Value,
    WHEN_FULL,
};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Id, NamespaceId, SendRejection};

use crate::state::{ensure, valid_name};
use crate::{Destination, Handling, Model, Owner, StoredBinding, StoredExchange};

/// How a message enters its first exchange.
#[derive(Clone, Copy, PartialEq)]
pub enum Entry {
    /// A client has published it there.
    Published,
    /// It was published to the topic that is its routing key.
    FromTopic,
    /// It has left a queue.
    DeadLettered,
}

/// A message as exchanges see it.
#[derive(Clone, Copy)]
pub struct Routed<'a> {
    /// Its namespace.
    pub namespace: NamespaceId,
    /// How it enters.
    pub entry: Entry,
    /// The routing key, followed by those of `CC` and `BCC`.
    pub keys: &'a [&'a str],
    /// Its headers and its payload.
    pub content: &'a [u8],
    /// Who has sent it, if that is known.
    pub sender: Option<&'a Owner>,
}

/// Where an exchange routes a message.
#[derive(Default)]
pub struct Matched {
    /// The queues, each with what happens if it is full, or `None` if no owner of a binding to it has the permission.
    pub queues: BTreeMap<Id, Option<Handling>>,
    /// Whether the message was published to a topic, whose publisher cannot be sent a nack.
    pub is_from_topic: bool,
    /// If it also reaches the topic that its routing key names, whether subscribers may make its publisher wait.
    pub crossing: Option<Handling>,
}

/// One step of a message from an exchange: where it leads, its policy or `None` if it is suspended, and for whom it acts.
type Step<'a> = (BindingTarget, Option<Handling>, Option<&'a Actor>);

pub(super) fn words(key: &str) -> Vec<&str> {
    if key.is_empty() { Vec::new() } else { key.split('.').collect() }
}

pub(super) fn matches_pattern(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| matches_pattern(rest, &key[skipped..])),
        ([wanted, rest @ ..], [word, later @ ..]) => [*word, "*"].contains(wanted) && matches_pattern(rest, later),
        _ => pattern.is_empty() && key.is_empty(),
    }
}

/// A void argument asks only that the header is present.
pub(super) fn matches_table(binding: &Binding, table: &Arguments) -> bool {
    let mut wanted = binding.arguments.clone();
    wanted.remove(WHEN_FULL);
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

    pub(crate) fn copies_of_binding(&self, namespace: NamespaceId, binding: &Binding) -> Vec<Id> {
        self.bindings.keys_where(|it| it.owner.namespace == namespace && it.binding == *binding && !it.is_orphan())
    }

    /// Whether `owner` has a copy of a binding that is not suspended.
    pub fn is_bound(&self, owner: &Owner, binding: &Binding) -> bool {
        let mut copies = self.copies_of_binding(owner.namespace, binding).into_iter().map(|id| &self.bindings[&id]);
        copies.any(|it| it.owner == *owner && !self.is_binding_suspended(it))
    }

    /// Whether the owner of a binding could not add it now.
    pub fn is_binding_suspended(&self, StoredBinding { owner, binding, .. }: &StoredBinding) -> bool {
        !self.standing_actor(owner).is_some_and(|actor| self.may_bind(actor, &binding.source, &binding.target))
    }

    /// Whether a queue may pass a dead letter on: through the default exchange to the queues that are `named`, and otherwise to its
    /// exchange.
    pub fn may_route(&self, from: &Destination, named: &[Id]) -> bool {
        let Some(declared) = &from.queue.amqp else { return false };
        if declared.rules.has_policy_route {
            return true;
        }
        let exchange = declared.rules.dead_letter_exchange.as_deref().filter(|_| named.is_empty()).unwrap_or_default();
        self.acting_for((&declared.owner, &declared.declarers, &declared.editors)).into_iter().any(|actor| {
            self.permits(actor, Action::Consume, Kind::Queue, &from.name)
                && self.may_publish(actor, exchange, "")
                && named.iter().all(|id| self.may_publish(actor, "", &self.destinations[id].name))
        })
    }

    /// Whether messages cross between `topic` and `amq.topic`.
    pub fn crosses(&self, namespace: NamespaceId, topic: &str) -> bool {
        self.namespaces.get(&namespace).is_some_and(|it| it.crosses_topics)
            && !topic.starts_with('$')
            && is_topic(topic)
    }

    /// Whether the key of any binding of `amq.topic` matches `topic`.
    pub(crate) fn has_binding_for(&self, namespace: NamespaceId, topic: &str) -> bool {
        let bindings = self.bindings_from(namespace, TOPIC_EXCHANGE);
        bindings.iter().any(|id| matches_pattern(&words(&self.bindings[id].binding.key), &words(topic)))
    }

    /// The queues that a publish to `topic` reaches through `amq.topic`.
    pub(crate) fn match_topic(&self, namespace: NamespaceId, topic: &str, content: &[u8]) -> Matched {
        let routed = Routed { namespace, entry: Entry::FromTopic, keys: &[topic], content, sender: None };
        self.match_exchange(TOPIC_EXCHANGE, routed).filter(|_| self.crosses(namespace, topic)).unwrap_or_default()
    }

    /// Where a message goes, or `None` if there is no such exchange. The default exchange has the empty name, and routes to the
    /// queues that the keys name. A queue can make publishers wait only if every step of some path to it may.
    pub fn match_exchange(&self, exchange: &str, routed: Routed<'_>) -> Option<Matched> {
        let namespace = routed.namespace;
        let mut matched = Matched { is_from_topic: routed.entry == Entry::FromTopic, ..Matched::default() };
        let mut next = match exchange {
            "" => Vec::from_iter(self.named_queues(routed, None).map(|it| (it, Some(Handling::Wait), None))),
            _ => self.exchange(namespace, exchange).map(|_| self.steps(exchange, routed, Handling::Wait))?,
        };
        let mut visited = BTreeSet::new();
        while let Some((target, policy, actor)) = next.pop() {
            match (target, policy) {
                (BindingTarget::Queue(name), _) => {
                    let known = matched.queues.entry(self.queue(namespace, &name).ok()?.id).or_default();
                    *known = known.iter().copied().chain(policy).min();
                }
                (BindingTarget::Exchange(name), Some(policy)) => {
                    if *name == *TOPIC_EXCHANGE
                        && policy != Handling::Hold
                        && actor.is_some_and(|it| self.may_cross(it, routed))
                    {
                        matched.crossing = matched.crossing.into_iter().chain([policy]).min();
                    }
                    if *name != *exchange && visited.insert((name.clone(), policy)) {
                        next.extend(self.steps(&name, routed, policy));
                    }
                }
                (BindingTarget::Exchange(_), None) => {}
            }
        }
        Some(matched)
    }

    /// Whether a message that `actor` passes to `amq.topic` also reaches its topic.
    fn may_cross(&self, actor: &Actor, routed: Routed<'_>) -> bool {
        routed.entry == Entry::Published
            && self.crosses(routed.namespace, routed.keys[0])
            && self.permits(actor, Action::Publish, Kind::Topic, routed.keys[0])
    }

    /// The queues that the keys name. The route of a user reaches those that it `may_send` to. There, and for a dead letter, `CC` and
    /// `BCC` need the sender's permission too.
    fn named_queues(
        &self,
        routed: Routed<'_>,
        may_send: Option<&dyn Fn(&str) -> bool>,
    ) -> impl Iterator<Item = BindingTarget> + use<> {
        let is_checked = may_send.is_none() && routed.entry == Entry::Published;
        let may_copy = move |key: &str| {
            routed.sender.is_none_or(|sender| self.actor_of(sender).is_some_and(|it| self.may_publish(&it, "", key)))
        };
        let keys = routed.keys.iter().enumerate().filter(move |(at, key)| *at == 0 || is_checked || may_copy(key));
        let queues = keys.filter_map(move |(_, key)| self.usable_queue(routed.namespace, key).ok());
        let allowed = queues.filter(move |it| may_send.is_none_or(|may_send| may_send(&it.name)));
        Vec::from_iter(allowed.map(|it| BindingTarget::Queue(it.name.clone()))).into_iter()
    }

    /// The user of an account, which may be closed. That of a user of an identity provider is then unknown.
    fn actor_of(&self, owner: &Owner) -> Option<Actor> {
        let stored = [owner.namespace, NamespaceId::DEFAULT].into_iter().filter_map(|home| {
            let name = &owner.user.as_ref()?.name;
            self.user(home, name)
                .map(|_| Actor { namespace: owner.namespace, subject: Some(self.stored_user(home, name)) })
        });
        self.accounts.get(owner).cloned().or_else(|| { stored }.find(|it| Owner::of(it) == *owner))
    }

    /// The steps from an exchange that a message has reached on a path with this policy.
    fn steps(&self, name: &str, routed: Routed<'_>, path: Handling) -> Vec<Step<'_>> {
        let mut steps = self.bound_steps(name, routed, path);
        let is_topic = routed.entry == Entry::FromTopic && name == TOPIC_EXCHANGE;
        // A binding whose owner is dormant does not keep the message from the alternate exchange.
        if !is_topic && steps.iter().all(|(_, _, actor)| actor.is_none()) {
            steps.extend(self.alternate_steps(name, routed, path));
        }
        // Nothing is counted behind a dormant route.
        steps.retain(|(_, policy, _)| policy.is_some() || path != Handling::Hold);
        steps
    }

    fn bound_steps(&self, name: &str, routed: Routed<'_>, path: Handling) -> Vec<Step<'_>> {
        let Routed { namespace, keys, content, .. } = routed;
        let is_from_topic = routed.entry == Entry::FromTopic && name == TOPIC_EXCHANGE;
        let kind = self.exchange(namespace, name).expect("the exchange exists").kind;
        let all = self.bindings_from(namespace, name).into_iter().map(|id| &self.bindings[&id]);
        let matching = all.filter(|StoredBinding { binding, .. }| match kind {
            ExchangeKind::Fanout => true,
            ExchangeKind::Direct => keys.contains(&binding.key.as_str()),
            ExchangeKind::Topic => keys.iter().any(|key| matches_pattern(&words(&binding.key), &words(key))),
            ExchangeKind::Headers => matches_table(binding, &headers::table(content)),
        });
        let is_usable = |to: &BindingTarget| {
            matches!(to, BindingTarget::Exchange(_)) || self.usable_queue(namespace, to.name()).is_ok()
        };
        let steps = matching.filter(|it| !it.is_orphan() && is_usable(&it.binding.target)).filter_map(|it| {
            let target = it.binding.target.clone();
            if let Some(reads_topic) = self.dormant_binding(it, keys[0]) {
                return (reads_topic || !is_from_topic).then_some((target, Some(Handling::Hold), None));
            }
            let Some(actor) = self.standing_actor(&it.owner).filter(|_| !self.is_binding_suspended(it)) else {
                return Some((target, None, None));
            };
            let manages = self.permits(actor, Action::Manage, Kind::Exchange, name);
            let on_topic = |action| self.permits(actor, action, Kind::Topic, keys[0]);
            let stated = it.binding.when_full().ok().flatten();
            let own = match stated {
                _ if is_from_topic && !on_topic(Action::Subscribe) => return None,
                Some(WhenFull::Skip) => Handling::Skip,
                None if is_from_topic && self.is_before_0_5() => Handling::Skip,
                _ if manages && (!is_from_topic || on_topic(Action::Manage)) => Handling::Wait,
                _ => self.without_waiting(),
            };
            Some((target, Some(own.max(path)), Some(actor)))
        });
        steps.collect()
    }

    /// Whether the owner of a binding could read `topic`, if it is dormant and could otherwise add the binding.
    pub(super) fn dormant_binding(
        &self,
        StoredBinding { owner, binding, .. }: &StoredBinding,
        topic: &str,
    ) -> Option<bool> {
        let actor = Some(&self.accounts[owner]).filter(|actor| self.is_dormant(actor))?;
        let enabled = self.with_enabled(actor);
        let reads_topic = enabled.permits(actor, Action::Subscribe, Kind::Topic, topic);
        enabled.may_bind(actor, &binding.source, &binding.target).then_some(reads_topic)
    }

    fn alternate_steps(&self, name: &str, routed: Routed<'_>, path: Handling) -> Vec<Step<'_>> {
        if let Some(to) = self.policy_alternate(routed.namespace, name) {
            let target = self.exchange(routed.namespace, to).map(|_| BindingTarget::Exchange(valid_name(to)));
            return Vec::from_iter(target.map(|target| (target, Some(path), None)));
        }
        let Some((_, stored)) = self.stored_exchange(routed.namespace, name) else { return Vec::new() };
        let mut steps = Vec::new();
        let active = self.acting_for((&stored.owner, &stored.declarers, &[])).into_iter().map(|it| (it, false));
        let dormant =
            [&self.accounts[&stored.owner]].into_iter().chain(&stored.declarers).filter(|it| self.is_dormant(it));
        for (actor, is_dormant) in active.chain(dormant.map(|it| (it, true))) {
            let enabled = is_dormant.then(|| self.with_enabled(actor));
            let model = enabled.as_deref().unwrap_or(self);
            let policy = Some(match self.permits(actor, Action::Manage, Kind::Exchange, name) {
                _ if is_dormant => Handling::Hold,
                true => path,
                false => path.max(self.without_waiting()),
            });
            let may_send = |queue: &str| model.may_publish(actor, "", queue);
            let targets = match stored.declaration.alternate.as_deref() {
                _ if !model.permits(actor, Action::Subscribe, Kind::Exchange, name) => Vec::new(),
                Some("") => self.named_queues(routed, Some(&may_send)).collect(),
                Some(to) if self.exchange(routed.namespace, to).is_some() && model.may_publish(actor, to, "") => {
                    vec![BindingTarget::Exchange(valid_name(to))]
                }
                _ => Vec::new(),
            };
            steps.extend(targets.into_iter().map(|target| (target, policy, Some(actor))));
        }
        steps
    }

    /// Where a message goes whose delay in `exchange` has ended, or that was held. It does not cross to a topic.
    pub(in crate::rules) fn match_delayed(&self, exchange: &str, sender: &Owner, content: &[u8]) -> Matched {
        let keys = Vec::from_iter(Envelope::of(content).keys());
        let namespace = sender.namespace;
        let routed = Routed { namespace, entry: Entry::Published, keys: &keys, content, sender: Some(sender) };
        Matched { crossing: None, ..self.match_exchange(exchange, routed).unwrap_or_default() }
    }

    /// Where a client's send to an exchange goes.
    pub fn match_publish(&self, actor: &Actor, exchange: &str, content: &[u8]) -> Result<Matched, SendRejection> {
        let namespace = actor.namespace;
        ensure(self.exchange(namespace, exchange).is_none_or(|it| !it.internal), SendRejection::InternalExchange)?;
        let keys = Vec::from_iter(Envelope::of(content).keys());
        let routed =
            Routed { namespace, entry: Entry::Published, keys: &keys, content, sender: Some(&Owner::of(actor)) };
        let mut matched = self.match_exchange(exchange, routed).ok_or(SendRejection::NoSuchExchange)?;
        let path = if exchange == TOPIC_EXCHANGE { Some(Handling::Wait) } else { matched.crossing };
        matched.crossing = path.filter(|_| self.may_cross(actor, routed));
        Ok(matched)
    }

    /// Counts a message that was published or dead-lettered to an exchange, if that exists.
    pub(in crate::rules) fn count_routed(&mut self, namespace: NamespaceId, exchange: &str, is_unroutable: bool) {
        if self.exchange(namespace, exchange).is_some() {
            let key = (namespace, valid_name(exchange));
            let mut traffic = self.traffic.take(&key).unwrap_or_default();
            traffic.published += 1;
            traffic.unroutable += u64::from(is_unroutable);
            self.traffic.put(key, traffic);
        }
    }
}
