//! The owners of shared objects. An object works while it may act for any of them.

use restante_proto::bridge::{BridgeChange, END_PREFIX};
use restante_proto::messaging::topic::is_topic;
use restante_proto::routing::BindingTarget;
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::{ObjectOwner, SharedObject};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{AccessKind, ErrorCode, Id, Name, NamespaceId};

use crate::needs::{bridge_change, to_send};
use crate::state::{ensure, invalid, not_found};
use crate::{Binding, Destination, Model, Owner, Role, StoredBinding};

/// Maximum number of copies of a binding, and of the further owners of any other object.
pub(in crate::rules) const OWNERS_MAX: usize = 8;

/// The first owner of an object, the further ones, and the editors for whom alone it acts if there are any.
pub(crate) type Owners<'a> = (&'a Owner, &'a [Actor], &'a [Actor]);

fn subscription_key(filter: &Name) -> (Name, Binding) {
    (filter.clone(), if is_topic(filter) { Binding::Topic } else { Binding::Filter })
}

fn is_named(owner: &Owner, name: &Name) -> bool {
    owner.user.as_ref().is_some_and(|user| user.name == *name)
}

/// Puts `heir` in the place of the users named `from`, and keeps each user once.
fn replace_in(actors: &mut Vec<Actor>, from: &Name, heir: &Actor) {
    for actor in std::mem::take(actors) {
        let actor = if is_named(&Owner::of(&actor), from) { heir.clone() } else { actor };
        if !actors.contains(&actor) {
            actors.push(actor);
        }
    }
}

fn replace_owner(first: &mut Owner, others: &mut Vec<Actor>, from: &Name, heir: &Actor) {
    replace_in(others, from, heir);
    if is_named(first, from) {
        *first = Owner::of(heir);
    }
    others.retain(|it| Owner::of(it) != *first);
}

impl Model {
    /// Whether a user is neither deleted nor past the end of its JWT.
    pub(crate) fn is_current(&self, actor: &Actor) -> bool {
        !self.is_deleted(actor)
            && actor.subject.iter().filter_map(|it| it.claims()).all(|it| self.now.utc < it.expires_at)
    }

    /// Whether a subscription, a binding or a schedule would end with `owner`. Those of sessions and exclusive queues do not count.
    pub(in crate::rules) fn is_last_owner(&self, owner: &Owner) -> bool {
        let is_sole = |first: &Owner, others: &[Actor]| first == owner && !others.iter().any(|it| self.is_current(it));
        let mut subscriptions = self.destinations.values().flat_map(|of| of.subscriptions.values());
        let is_sole_binding = |it: &StoredBinding| {
            let is_queue = matches!(it.binding.target, BindingTarget::Queue(_));
            let queue = self.queue(owner.namespace, it.binding.target.name()).ok().filter(|_| is_queue);
            let mut others =
                self.copies_of_binding(owner.namespace, &it.binding).into_iter().map(|id| &self.bindings[&id].owner);
            !queue.is_some_and(|of| of.queue.amqp.iter().any(|it| it.declaration.exclusive))
                && !others.any(|other| other != owner && !self.is_deleted(&self.accounts[other]))
        };
        subscriptions.any(|it| !it.is_of_session && is_sole(&it.by, &it.co_owners))
            || self.schedules.values().any(|it| is_sole(&it.owner, &it.co_owners))
            || self.bindings.values().any(|it| it.owner == *owner && !it.is_orphan() && is_sole_binding(it))
    }

    /// The owners whose permissions a subscription, route or schedule may use, in the order in which they are checked.
    pub(crate) fn acting_for<'a>(&'a self, (first, others, editors): Owners<'a>) -> Vec<&'a Actor> {
        let is_editor = editors.is_empty() || editors.iter().any(|it| Owner::of(it) == *first);
        let others = if editors.is_empty() { others } else { editors };
        let first = self.standing_actor(first).filter(|_| is_editor);
        first.into_iter().chain(others.iter().filter(|it| self.is_current(it))).collect()
    }

    /// A list of users with `actor` at its end. One too many replaces the latest.
    fn with_user(&self, users: &[Actor], actor: &Actor) -> Vec<Actor> {
        let mut all = users.to_vec();
        if !all.contains(actor) {
            all.retain(|it| self.is_current(it) && Owner::of(it) != Owner::of(actor));
            all.truncate(OWNERS_MAX - 1);
            all.push(actor.clone());
        }
        all
    }

    /// The co-owners of an object after `actor` has declared it again, which makes `actor` one of them.
    pub(in crate::rules) fn add_co_owner(&self, first: &Owner, others: &[Actor], actor: &Actor) -> Vec<Actor> {
        if Owner::of(actor) == *first { others.to_vec() } else { self.with_user(others, actor) }
    }

    /// The editors of an object after `actor` has repeated its current state.
    pub(in crate::rules) fn add_editor(&self, editors: &[Actor], actor: &Actor) -> Vec<Actor> {
        if editors.is_empty() { Vec::new() } else { self.with_user(editors, actor) }
    }

    /// The first owner and the further ones of an object whose first owner leaves, unless it has no other.
    pub(in crate::rules) fn next_owners(&mut self, others: &[Actor]) -> Option<(Owner, Vec<Actor>)> {
        let mut others = others.to_vec();
        let next = others.remove(others.iter().position(|it| self.is_current(it))?);
        self.open_account(&next);
        Some((Owner::of(&next), others))
    }

    /// The owners of an object: one item for each copy of a binding, and none if the object does not exist.
    fn owner_lists(&self, namespace: NamespaceId, object: &SharedObject) -> Vec<Owners<'_>> {
        let none = &[][..];
        let queue = |name| self.queue(namespace, name).ok();
        let found = match object {
            SharedObject::Binding(binding) => {
                let copies = self.copies_of_binding(namespace, binding).into_iter();
                return copies.map(|id| (&self.bindings[&id].owner, none, none)).collect();
            }
            SharedObject::Subscription { subscriber, filter } => {
                let of = self.resolve(namespace, subscriber).ok().filter(|it| it.bridge.is_none());
                let found = of.and_then(|of| of.subscriptions.get(&subscription_key(filter)));
                found.filter(|it| !it.is_of_session).map(|it| (&it.by, &it.co_owners[..], none))
            }
            SharedObject::Schedule(name) => {
                self.find_schedule(namespace, name).map(|(_, it)| (&it.owner, &it.co_owners[..], &it.editors[..]))
            }
            SharedObject::DeadLetterQueue(address) => {
                let of = self.resolve(namespace, address).ok();
                of.and_then(|of| Some((of.routed_by.as_ref()?, &of.route_co_owners[..], &of.route_editors[..])))
            }
            SharedObject::DeadLetterExchange(name) => {
                let declared = queue(name).and_then(|it| it.queue.amqp.as_ref());
                let routing =
                    declared.filter(|it| it.rules.dead_letter_exchange.is_some() && !it.rules.has_policy_route);
                routing.map(|it| (&it.owner, &it.declarers[..], &it.editors[..]))
            }
            SharedObject::Exchange(name) => {
                self.stored_exchange(namespace, name).map(|(_, it)| (&it.owner, &it.declarers[..], none))
            }
            SharedObject::Queue(name) => {
                let is_shared = |it: &&Destination| it.queue.amqp.iter().all(|it| !it.declaration.exclusive);
                queue(name).filter(is_shared).map(|it| (&it.account, none, none))
            }
            SharedObject::Topic(name) => {
                let own = &self.namespaces[&namespace];
                own.topics.get(name).map(|_| (&own.topic_owners[name], none, none))
            }
            SharedObject::Bridge(name) => self.bridge_end(namespace, name).map(|it| (&it.account, none, none)),
        };
        Vec::from_iter(found)
    }

    /// Whether `actor` has the permissions that an existing object needs.
    fn may_act(&self, actor: &Actor, object: &SharedObject) -> bool {
        let namespace = actor.namespace;
        match object {
            SharedObject::Subscription { subscriber, filter } => {
                let of = self.resolve(namespace, subscriber).ok().filter(|it| self.sessions.contains_key(&it.id));
                self.permits_in(actor, of.map(|it| it.name.as_str()), Action::Subscribe, Kind::Topic, filter)
            }
            SharedObject::Binding(binding) => self.may_bind(actor, &binding.source, &binding.target),
            SharedObject::Schedule(name) => {
                self.find_schedule(namespace, name).is_some_and(|(_, it)| self.meets(actor, &to_send(&it.schedule.to)))
            }
            SharedObject::DeadLetterQueue(address) => {
                self.resolve(namespace, address).is_ok_and(|of| self.may_use_dead_letter_queue(actor, of))
            }
            SharedObject::DeadLetterExchange(name) => {
                let declared = self.queue(namespace, name).ok().and_then(|it| it.queue.amqp.as_ref());
                let [exchange, key] = declared.map_or([None; 2], |it| {
                    [it.rules.dead_letter_exchange.as_deref(), it.rules.dead_letter_routing_key.as_deref()]
                });
                self.permits(actor, Action::Consume, Kind::Queue, name)
                    && self.may_publish(actor, exchange.unwrap_or_default(), key.unwrap_or_default())
            }
            SharedObject::Exchange(name) => {
                self.exchange(namespace, name).and_then(|it| it.alternate).is_none_or(|to| {
                    self.permits(actor, Action::Subscribe, Kind::Exchange, name) && self.may_publish(actor, &to, "")
                })
            }
            SharedObject::Queue(_) | SharedObject::Topic(_) => true,
            SharedObject::Bridge(name) => {
                let end = self.bridge_end(namespace, name).and_then(|it| it.bridge.as_ref());
                let definition = end.and_then(|it| Some(BridgeChange::Put(it.run.as_ref()?.definition.clone())));
                let opening = BridgeChange::OpenEnd(end.and_then(|it| Some(it.source.as_ref()?.feed.clone())));
                bridge_change(name, &definition.unwrap_or(opening)).iter().all(|need| self.meets(actor, need))
            }
        }
    }

    /// The owners of an object, each once. A deleted user is listed only as the first owner, or as an editor.
    pub fn owners_of(&self, namespace: NamespaceId, object: &SharedObject) -> Vec<ObjectOwner> {
        let mut listed: Vec<(Owner, bool)> = Vec::new();
        for owners @ (first, others, editors) in self.owner_lists(namespace, object) {
            let acting = self.acting_for(owners);
            let further = others.iter().filter(|it| !self.is_deleted(it)).chain(editors).map(Owner::of);
            for owner in [first.clone()].into_iter().chain(further) {
                let is_active = acting.iter().any(|it| Owner::of(it) == owner && self.may_act(it, object));
                if listed.iter().all(|(other, _)| *other != owner) {
                    listed.push((owner, is_active));
                }
            }
        }
        Vec::from_iter(
            listed.into_iter().map(|(it, is_active)| ObjectOwner { user: it.user.map(|it| it.name), is_active }),
        )
    }

    /// The shared objects of a namespace, in order.
    pub fn shared_objects(&self, namespace: NamespaceId) -> Vec<SharedObject> {
        use SharedObject::*;
        let mut all = Vec::new();
        for of in self.all(namespace, Role::Client).chain(self.all(namespace, Role::Queue)) {
            let subscriber = of.place().address;
            let filters = of.subscriptions.keys().map(|(filter, _)| filter.clone());
            all.extend(filters.map(|filter| Subscription { subscriber: subscriber.clone(), filter }));
            all.extend([DeadLetterQueue(subscriber), DeadLetterExchange(of.name.clone()), Queue(of.name.clone())]);
            all.extend(of.name.strip_prefix(END_PREFIX).and_then(|name| Name::new(name).ok()).map(Bridge));
        }
        all.extend(self.bindings.values().map(|it| Binding(it.binding.clone())));
        all.extend(self.schedules.values().map(|it| Schedule(it.name.clone())));
        all.extend(self.exchanges.values().map(|it| Exchange(it.name.clone())));
        all.extend(self.namespaces[&namespace].topics.keys().cloned().map(Topic));
        all.retain(|object| !self.owner_lists(namespace, object).is_empty());
        all.sort();
        all.dedup();
        all
    }

    /// Puts `to` in the place of `from`, unless one of the objects would then have no owner for whom it may act.
    pub(super) fn hand_over(
        &mut self,
        namespace: NamespaceId,
        from: &Name,
        to: &Name,
        objects: &[SharedObject],
    ) -> Result<(), ErrorCode> {
        self.user(namespace, to).ok_or_else(|| not_found(AccessKind::User, to))?;
        ensure(from != to, invalid("a user cannot hand objects over to itself"))?;
        let heir = Actor { namespace, subject: Some(self.stored_user(namespace, to)) };
        let is_from = |it: &ObjectOwner| it.user.as_ref() == Some(from);
        let owned = Vec::from_iter(objects.iter().filter(|it| self.owners_of(namespace, it).iter().any(is_from)));
        for object in &owned {
            let has_other = self.owners_of(namespace, object).iter().any(|it| it.is_active && !is_from(it));
            ensure(has_other || self.may_act(&heir, object), invalid("an object would stop"))?;
        }
        self.open_account(&heir);
        owned.into_iter().for_each(|object| self.give(namespace, object, from, &heir));
        Ok(())
    }

    fn give(&mut self, namespace: NamespaceId, object: &SharedObject, from: &Name, heir: &Actor) {
        let new = Owner::of(heir);
        let id_of = |found: Result<&Destination, ErrorCode>| -> Id { found.expect("the object exists").id };
        match object {
            SharedObject::Subscription { subscriber, filter } => {
                let id = id_of(self.resolve(namespace, subscriber));
                let it = &mut self.destinations[&id].subscriptions[&subscription_key(filter)];
                replace_owner(&mut it.by, &mut it.co_owners, from, heir);
            }
            SharedObject::Binding(binding) => {
                for id in self.copies_of_binding(namespace, binding) {
                    match is_named(&self.bindings[&id].owner, from) {
                        false => {}
                        true if self.owner_lists(namespace, object).iter().any(|it| *it.0 == new) => {
                            _ = self.bindings.take(&id)
                        }
                        true => self.bindings[&id].owner = new.clone(),
                    }
                }
            }
            SharedObject::Schedule(name) => {
                let (id, _) = self.find_schedule(namespace, name).expect("the schedule exists");
                let it = &mut self.schedules[&id];
                if is_named(&it.owner, from) && it.creator.0 == it.owner {
                    it.creator.0 = new;
                }
                replace_owner(&mut it.owner, &mut it.co_owners, from, heir);
                replace_in(&mut it.editors, from, heir);
            }
            SharedObject::DeadLetterQueue(address) => {
                let id = id_of(self.resolve(namespace, address));
                let it = &mut self.destinations[&id];
                replace_owner(it.routed_by.as_mut().expect("the route exists"), &mut it.route_co_owners, from, heir);
                replace_in(&mut it.route_editors, from, heir);
            }
            SharedObject::DeadLetterExchange(name) => {
                let id = id_of(self.queue(namespace, name));
                let it = self.destinations[&id].queue.amqp.as_mut().expect("the queue is declared");
                replace_in(&mut it.declarers, from, heir);
                replace_in(&mut it.editors, from, heir);
                if is_named(&it.owner, from) && !it.declarers.contains(heir) {
                    it.declarers.truncate(OWNERS_MAX - 1);
                    it.declarers.push(heir.clone());
                }
            }
            SharedObject::Exchange(name) => {
                let (id, _) = self.stored_exchange(namespace, name).expect("the exchange exists");
                let it = &mut self.exchanges[&id];
                replace_owner(&mut it.owner, &mut it.declarers, from, heir);
            }
            SharedObject::Queue(name) => {
                let id = id_of(self.queue(namespace, name));
                let it = &mut self.destinations[&id];
                let previous = std::mem::replace(&mut it.account, new.clone());
                it.queue.amqp.iter_mut().filter(|it| it.owner == previous).for_each(|it| it.owner = new.clone());
            }
            SharedObject::Topic(name) => {
                self.namespaces[&namespace].topic_owners.put(name.clone(), new.clone());
                if let Some(id) =
                    self.topic_log(namespace, name).ok().filter(|it| is_named(&it.account, from)).map(|it| it.id)
                {
                    self.destinations[&id].account = new;
                }
            }
            SharedObject::Bridge(name) => {
                let id = id_of(self.bridge_end(namespace, name).ok_or(ErrorCode::NoSuchBridge));
                self.destinations[&id].account = new;
                self.destinations[&id].destination_end_mut().into_iter().for_each(|end| end.holder = None);
                self.subscribe_buffer(id);
            }
        }
    }
}
