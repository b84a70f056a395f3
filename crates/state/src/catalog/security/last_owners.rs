//! Keeps the deletion of a user from ending the routes and schedules that others rely on.

use restante_proto::limits::usage::{ObjectKey, Resource};
use restante_proto::routing::BindingTarget;
use restante_proto::security::auth::Actor;
use restante_proto::{AccessKind, ErrorCode, Id, Name};

use crate::catalog::accounting::charges::split_subscription_key;
use crate::catalog::amqp::exchanges::StoredBinding;
use crate::catalog::messaging::topics::Feed;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// Number of objects that the check examines. A user who has more needs the same consent as a last owner.
const EXAMINED_MAX: usize = 16_384;

impl Catalog {
    /// Checks that no subscription, binding or schedule would end with the `accounts` of `user`. Those of sessions and of exclusive
    /// queues do not count, because they end with their connections or sessions anyway.
    pub(crate) fn check_not_last_owner(&mut self, user: &Name, accounts: &[Principal]) -> Result<(), ErrorCode> {
        self.measure();
        let objects = accounts.iter().flat_map(|owner| {
            let of = |kind| self.accounts.objects(*owner, kind, None).map(move |(key, _)| (kind, key));
            of(Resource::Schedules).chain(of(Resource::Subscriptions))
        });
        let ending = objects.enumerate().find_map(|(examined, (kind, key))| match examined < EXAMINED_MAX {
            true => self.sole_object(kind, key).map(|object| format!("is the last owner of the {object}")),
            false => Some(format!("has more than {EXAMINED_MAX} subscriptions, bindings and schedules")),
        });
        let Some(ending) = ending else { return Ok(()) };
        let reason = format!("{user} {ending}; hand its objects over to another user, or ask to delete them too");
        Err(ErrorCode::InUse { kind: AccessKind::User, reason })
    }

    /// Describes an object of an account, if no other owner would take it over.
    fn sole_object(&self, kind: Resource, key: &ObjectKey) -> Option<String> {
        let is_sole = |others: &[Actor]| !others.iter().any(|actor| self.is_current(actor));
        let name = key.1.as_ref()?;
        if kind == Resource::Schedules {
            return is_sole(&self.schedules.get(Id(key.0))?.co_owners.0).then(|| format!("schedule {name}"));
        }
        let (log, is_topic) = split_subscription_key(key);
        if let Some(stored) = self.exchanges.binding(Id(log.0)) {
            let target = stored.binding.target.name();
            return self.is_sole_binding(stored).then(|| format!("binding from {name} to {target}"));
        }
        let subscriber = self.destinations.get(self.owner_of(log)?);
        let config = subscriber.config.as_ref()?;
        let subscribed = match is_topic {
            true => config.topics.get(&self.topics.id_of(subscriber.namespace, name)?)?,
            false => config.filters.get(name.as_str())?,
        };
        (subscribed.feed == Feed::Always && is_sole(subscribed.co_owners()))
            .then(|| format!("subscription of {} to {name}", subscriber.address()))
    }

    fn is_sole_binding(&self, stored: &StoredBinding) -> bool {
        let is_queue = matches!(stored.binding.target, BindingTarget::Queue(_));
        let queue = self.owner_of(LogId(stored.target.0)).filter(|_| is_queue).map(|key| self.destinations.get(key));
        let has_user = |owner| self.accounts.get(owner).is_some_and(|it| !self.access.is_deleted(&it.record.actor));
        let mut copies = self.exchanges.copies(stored.namespace, &stored.binding);
        !self.exchanges.is_orphan(stored)
            && !queue.and_then(|queue| queue.declared()).is_some_and(|declared| declared.declaration.exclusive)
            && !copies.any(|(_, copy)| copy.owner != stored.owner && has_user(copy.owner))
    }
}
