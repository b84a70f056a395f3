//! The owners of shared objects: lists them, adds one, removes one, and hands objects over to another user.

use std::sync::Arc;

use restante_proto::messaging::sharing::Address;
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::{ObjectOwner, SharedObject};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{AccessKind, ErrorCode, Id, Name, NamespaceId};

use super::access::not_found;
use super::co_owners::CoOwners;
use crate::catalog::changes::{Charged, DirtyKey};
use crate::catalog::destination::{Accounted, Destination};
use crate::catalog::messaging::bridge_end::BridgeEnd;
use crate::catalog::messaging::bridges::may_own_end;
use crate::catalog::messaging::topics::Subscribed;
use crate::catalog::objects::Catalog;
use crate::catalog::router::permissions::{self, Owners};
use crate::entry::actor::{Acting, Principal};

fn has_name(actor: &Actor, name: &str) -> bool {
    actor.subject.as_ref().is_some_and(|subject| *subject.name == *name)
}

/// The owners of a shared object, and what they need.
struct Shared<'a> {
    /// A binding has one item for each copy, and any other object has one.
    owners: Vec<Owners<'a>>,
    permits: Box<dyn Fn(Grants) -> bool + 'a>,
}

impl<'a> Shared<'a> {
    fn new(owners: Owners<'a>, permits: impl Fn(Grants) -> bool + 'a) -> Self {
        Self { owners: vec![owners], permits: Box::new(permits) }
    }
}

fn sole<'a>(first: Principal) -> Owners<'a> {
    Owners { first, others: &[], editors: &[] }
}

impl Catalog {
    fn shared<'a>(&'a self, namespace: NamespaceId, object: &'a SharedObject) -> Option<Shared<'a>> {
        let resolve = |address| self.destinations.resolve(namespace, address);
        let queue = |name| self.destinations.queue_key(namespace, name).map(|key| self.destinations.get(key));
        Some(match object {
            SharedObject::Subscription { subscriber, filter } => {
                let key = resolve(subscriber).filter(|key| self.destinations.get(*key).bridge().is_none())?;
                let subscribed = self.shared_subscription(key, filter)?;
                let session = self.session_name_at(self.destinations.get(key).log_id());
                Shared::new(Owners { others: subscribed.co_owners(), ..sole(subscribed.by) }, move |grants| {
                    grants.in_session(session).allows(Action::Subscribe, Kind::Topic, filter)
                })
            }
            SharedObject::Binding(binding) => {
                let copies = self.exchanges.copies(namespace, binding).filter(|(_, it)| !self.exchanges.is_orphan(it));
                let owners =
                    Some(Vec::from_iter(copies.map(|(_, it)| sole(it.owner)))).filter(|all| !all.is_empty())?;
                Shared { owners, permits: Box::new(|grants| permissions::may_bind(&grants, binding)) }
            }
            SharedObject::Schedule(name) => {
                let (_, stored) = self.schedules.find(namespace, name)?;
                let owners = Owners::new(stored.owner, &stored.co_owners).edited_by(&stored.editors);
                Shared::new(owners, |grants| stored.allows(&grants, Action::Send, Action::Publish))
            }
            SharedObject::DeadLetterQueue(address) => {
                let of = self.destinations.get(resolve(address)?);
                Shared::new(Owners::of_dead_letter_queue(of)?, |grants| {
                    permissions::may_use_dead_letter_queue(&grants, of)
                })
            }
            SharedObject::DeadLetterExchange(name) => {
                let of = queue(name)?;
                let permits = move |grants| permissions::may_use_dead_letter_exchange(self, &grants, of);
                Shared::new(Owners::of_dead_letter_exchange(of)?, permits)
            }
            SharedObject::Exchange(name) => {
                let stored = self.exchanges.find(namespace, name)?.stored?;
                Shared::new(Owners::of_alternate(stored), |grants| permissions::may_use_alternate(&grants, stored))
            }
            SharedObject::Queue(name) => {
                let is_shared = |it: &&Destination| it.declared().is_none_or(|it| !it.declaration.exclusive);
                Shared::new(sole(queue(name).filter(is_shared)?.account), |_| true)
            }
            SharedObject::Topic(name) => {
                Shared::new(sole(self.topics.get(self.topics.id_of(namespace, name)?)?.account), |_| true)
            }
            SharedObject::Bridge(name) => {
                let end = self.destinations.get(self.bridge_key(namespace, name)?);
                Shared::new(sole(end.account), |grants| may_own_end(&grants, end))
            }
        })
    }

    /// The owners of an object, each once, or none if it does not exist. A deleted user is listed only as its first owner, or
    /// as an editor.
    pub(crate) fn owners_of(&self, namespace: NamespaceId, object: &SharedObject) -> Vec<ObjectOwner> {
        let Some(Shared { owners, permits }) = self.shared(namespace, object) else { return Vec::new() };
        let mut seen = Vec::new();
        let mut listed = Vec::new();
        for owners in owners {
            let active = owners.actors(self).filter(|actor| permits(self.access.grants_of_actor(actor)));
            let active = Vec::from_iter(active.map(Principal::of));
            let first = self.accounts.get(owners.first).map(|account| &account.record.actor);
            let others = owners.others.iter().filter(|actor| !self.access.is_deleted(actor));
            for actor in first.into_iter().chain(others).chain(owners.editors) {
                let principal = Principal::of(actor);
                if !seen.contains(&principal) {
                    seen.push(principal);
                    let user = actor.subject.as_ref().map(|subject| subject.name.clone());
                    listed.push(ObjectOwner { user, is_active: active.contains(&principal) });
                }
            }
        }
        listed
    }

    /// Applies `AccessChange::HandOver`.
    pub(super) fn hand_over(
        &mut self,
        namespace: NamespaceId,
        from: &Name,
        to: &Name,
        objects: &[SharedObject],
    ) -> Result<(), ErrorCode> {
        let subject = self.access.stored_subject(namespace, to).ok_or_else(|| not_found(AccessKind::User, to))?;
        if from == to {
            return Err(ErrorCode::InvalidSetting(
                "a user cannot hand objects over to itself; name another one".into(),
            ));
        }
        let heir = Acting::new(Actor { namespace, subject: Some(subject) });
        let mut owned = Vec::new();
        for object in objects {
            let (own, others): (Vec<_>, Vec<_>) =
                self.owners_of(namespace, object).into_iter().partition(|it| it.user.as_ref() == Some(from));
            let Some(shared) = self.shared(namespace, object).filter(|_| !own.is_empty()) else { continue };
            if !(shared.permits)(self.access.grants_of_actor(&heir.actor)) && !others.iter().any(|it| it.is_active) {
                return Err(ErrorCode::InvalidSetting(format!(
                    "the {object} would stop, because {to} lacks a permission that it needs; grant that, or delete the object"
                )));
            }
            owned.push(object);
        }
        self.open_account(&heir);
        owned.into_iter().for_each(|object| _ = self.replace_owner(namespace, object, from, &heir));
        self.waiting_letters.wake_all();
        Ok(())
    }

    /// Puts `heir` in the place of the users named `from`. Returns `None` if the object does not exist.
    fn replace_owner(
        &mut self,
        namespace: NamespaceId,
        object: &SharedObject,
        from: &str,
        heir: &Acting,
    ) -> Option<()> {
        let leaves = |actor: &Actor| has_name(actor, from);
        let first_owners = Vec::from_iter(self.shared(namespace, object)?.owners.iter().map(|it| it.first));
        let is_leaving = |catalog: &Self, owner| catalog.accounts.get(owner).is_some_and(|it| leaves(&it.record.actor));
        let first_leaves = is_leaving(self, *first_owners.first()?);
        let replace = |first: &mut Principal, others: &mut CoOwners| {
            others.replace(leaves, &heir.actor);
            *first = if first_leaves { heir.principal } else { *first };
            others.0.retain(|actor| Principal::of(actor) != *first);
        };
        match object {
            SharedObject::Subscription { subscriber, filter } => {
                let key = self.destinations.resolve(namespace, subscriber)?;
                let mut subscribed = self.shared_subscription(key, filter)?.clone();
                let mut others = CoOwners(subscribed.co_owners().to_vec());
                replace(&mut subscribed.by, &mut others);
                self.put_subscription(key, filter, with_co_owners(subscribed, others));
            }
            SharedObject::Binding(binding) => {
                let copies = Vec::from_iter(self.exchanges.copies(namespace, binding).map(|(id, it)| (id, it.owner)));
                let mut has_copy = first_owners.contains(&heir.principal);
                for (id, owner) in copies {
                    if !is_leaving(self, owner) {
                        continue;
                    } else if std::mem::replace(&mut has_copy, true) {
                        self.remove_routing_object(id);
                    } else {
                        self.exchanges.set_binding_owner(id, heir.principal);
                        self.changes.touch(DirtyKey::Routing(id));
                    }
                }
            }
            SharedObject::Schedule(name) => {
                let (id, _) = self.schedules.find(namespace, name)?;
                self.schedules.update(id, |stored| {
                    let creator_leaves = first_leaves && stored.creator.0 == stored.owner;
                    stored.creator.0 = if creator_leaves { heir.principal } else { stored.creator.0 };
                    replace(&mut stored.owner, &mut stored.co_owners);
                    stored.editors.replace(leaves, &heir.actor);
                });
                self.changes.touch(DirtyKey::Schedule(id));
            }
            SharedObject::DeadLetterQueue(address) => {
                let key = self.destinations.resolve(namespace, address)?;
                let details = self.destination_mut(key).details_mut();
                replace(details.routed_by.as_mut()?, &mut details.route_co_owners);
                details.route_editors.replace(leaves, &heir.actor);
                self.changes.uncharged.push(Charged::DeadLetterRoute(self.destinations.get(key).log_id()));
            }
            SharedObject::DeadLetterExchange(name) => {
                // The first owner needs an account, which only the queue itself keeps open.
                self.change_declared(self.destinations.queue_key(namespace, name)?, |declared| {
                    declared.declarers.replace(leaves, &heir.actor);
                    declared.editors.replace(leaves, &heir.actor);
                    if first_leaves && declared.declarers.lack(heir, declared.owner) {
                        declared.declarers = declared.declarers.with(heir, |_| true);
                    }
                });
            }
            SharedObject::Exchange(name) => {
                let id = self.exchanges.find(namespace, name)?.id;
                let stored = self.exchanges.exchange_mut(id)?;
                replace(&mut stored.owner, &mut stored.declarers);
                self.changes.touch(DirtyKey::Routing(id));
            }
            SharedObject::Queue(name) => {
                let key = self.destinations.queue_key(namespace, name)?;
                let previous = self.recharge(key, heir.principal);
                self.change_declared(key, |it| it.owner = if it.owner == previous { heir.principal } else { it.owner });
            }
            SharedObject::Topic(name) => {
                let id = self.topics.id_of(namespace, name)?;
                self.topics.get_mut(id)?.account = heir.principal;
                self.changes.touch(DirtyKey::Topic(id));
                let log = self.destinations.topic_key(namespace, name)?;
                if is_leaving(self, self.destinations.get(log).account) {
                    self.recharge(log, heir.principal);
                }
            }
            SharedObject::Bridge(name) => {
                let key = self.bridge_key(namespace, name)?;
                self.recharge(key, heir.principal);
                // The producers of the previous owner lose the position, and the leader runs the bridge for the new one.
                self.destinations.change_bridge(key, |client| {
                    client
                        .bridge_mut()
                        .and_then(BridgeEnd::destination_mut)
                        .into_iter()
                        .for_each(|end| end.holder = None)
                });
                self.subscribe_buffer(key);
            }
        }
        Some(())
    }

    /// Charges the destination at `key` to another account, and returns the previous one.
    fn recharge(&mut self, key: u32, account: Principal) -> Principal {
        self.charge_destination(key, Accounted::default());
        self.changes.recharged.insert(self.destinations.get(key).id, self.applied + 1);
        std::mem::replace(&mut self.destination_mut(key).account, account)
    }

    /// Takes the first current user out of `others`, to own an object whose owner is leaving. Opens its account.
    fn promote(&mut self, others: &mut CoOwners) -> Option<Principal> {
        let position = others.0.iter().position(|it| self.is_current(it))?;
        let acting = Acting::new(others.0.remove(position));
        self.open_account(&acting);
        Some(acting.principal)
    }

    /// Passes a subscription from its first owner to the next one. Returns `false` if it has none.
    pub(crate) fn pass_on_subscription(&mut self, key: u32, filter: &str) -> bool {
        let Some(subscribed) = self.shared_subscription(key, filter).cloned() else { return false };
        let mut others = CoOwners(subscribed.co_owners().to_vec());
        let Some(by) = self.promote(&mut others) else { return false };
        self.put_subscription(key, filter, with_co_owners(Subscribed { by, ..subscribed }, others));
        true
    }

    /// Makes the next co-owner the first owner of a schedule. Returns `false` if there is none.
    pub(crate) fn pass_on_schedule(&mut self, id: Id) -> bool {
        let mut others = self.schedules.get(id).map(|stored| stored.co_owners.clone()).unwrap_or_default();
        let Some(owner) = self.promote(&mut others) else { return false };
        self.schedules.update(id, |stored| {
            stored.owner = owner;
            stored.co_owners = others;
        });
        self.changes.touch(DirtyKey::Schedule(id));
        true
    }

    /// Makes the next co-owner the first owner of the dead-letter route of the inbox or queue at `key`. Returns `false` if
    /// there is none.
    pub(crate) fn pass_on_route(&mut self, key: u32) -> bool {
        let mut others = self.destinations.get(key).details().route_co_owners.clone();
        let Some(owner) = self.promote(&mut others) else { return false };
        self.set_route_owners(key, Some(owner), others);
        true
    }

    /// The owners of the subscription of `subscriber` to `filter`. None are listed for that of a session or a bridge.
    pub(crate) fn subscription_owners(
        &self,
        namespace: NamespaceId,
        subscriber: &Address,
        filter: &Name,
    ) -> Vec<ObjectOwner> {
        self.owners_of(
            namespace,
            &SharedObject::Subscription { subscriber: subscriber.clone(), filter: filter.clone() },
        )
    }
}

fn with_co_owners(subscribed: Subscribed, others: CoOwners) -> Subscribed {
    Subscribed { co_owners: (!others.is_empty()).then(|| Arc::new(others)), ..subscribed }
}
