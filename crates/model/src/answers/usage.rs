//! Queries about what namespaces and users hold.

use restante_proto::limits::ACCOUNTS_PER_PAGE_MAX;
use restante_proto::limits::usage::{AccountUsage, Resource, ResourceUsage, Usage, UsageAnswer, UsageQuery};
use restante_proto::security::auth::Actor;

use super::page;
use crate::state::{Model, Owner};

impl Model {
    pub(super) fn answer_usage(&self, actor: &Actor, query: &UsageQuery) -> UsageAnswer {
        let namespace = actor.namespace;
        let is_visible = |it: &Owner| it.namespace == namespace && (self.is_admin(actor) || *it == Owner::of(actor));
        match query.clone() {
            UsageQuery::Namespace => UsageAnswer::Namespace(
                self.usage(|owner| owner.namespace == namespace, |resource| self.budget(namespace, resource)?.limit()),
            ),
            UsageQuery::Accounts { after, limit } => {
                let users = self.accounts.keys().filter(|owner| owner.user.is_some()).cloned();
                let owners = [Owner::of_namespace(namespace)].into_iter().chain(users);
                let listed = owners.filter(|owner| is_visible(owner) && Some(&owner.user) > after.as_ref());
                let accounts = listed.map(|owner| self.account_usage(owner)).filter(|it| !it.usage.kinds.is_empty());
                UsageAnswer::Accounts(page(accounts, limit, ACCOUNTS_PER_PAGE_MAX))
            }
            UsageQuery::Objects { user, resource, after, limit } => {
                let owner = Owner { namespace, user };
                let mut objects = self.objects(&owner, resource);
                objects.retain(|it| is_visible(&owner) && Some(&it.key) > after.as_ref());
                UsageAnswer::Objects(page(objects, limit, ACCOUNTS_PER_PAGE_MAX))
            }
        }
    }

    fn account_usage(&self, owner: Owner) -> AccountUsage {
        let mut objects = [Resource::Subscriptions, Resource::DeadLetterRoutes].map(|kind| self.objects(&owner, kind));
        // It is usual that the JWT of an offline user has expired, so the subscriptions of its inboxes need no operator.
        if !self.is_before_0_5() && self.accounts.contains_key(&owner) && self.standing_actor(&owner).is_none() {
            let subscriber = |key: u64| self.destinations.get(&self.id_base.apply(restante_proto::Id(key / 2)));
            objects[0].retain(|it| subscriber(it.key.0).is_none_or(|of| !of.is_inbox()));
        }
        let messages = self.scheduled.values().filter(|it| it.owner.as_ref() == Some(&owner) && it.was_due.is_some());
        AccountUsage {
            is_deleted: self.accounts.get(&owner).is_some_and(|actor| self.is_deleted(actor)),
            usage: self
                .usage(|of| *of == owner, |resource| self.budget(owner.namespace, resource)?.share(self, &owner)),
            suspended_objects: objects.iter().flatten().filter(|it| it.is_suspended).count() as u64,
            suspended_messages: messages.count() as u64,
            user: owner.user,
        }
    }

    fn usage(&self, is_included: impl Fn(&Owner) -> bool, limit: impl Fn(Option<Resource>) -> Option<u64>) -> Usage {
        let kinds = Vec::from_iter(Resource::ALL.into_iter().filter_map(|kind| {
            let held = self.holdings(kind).into_iter().filter(|it| is_included(&it.owner));
            let (count, bytes) = held.fold((0, 0), |(count, bytes), it| (count + it.count, bytes + it.bytes));
            (count > 0).then(|| ResourceUsage { kind, count, bytes, limit: limit(Some(kind)) })
        }));
        Usage { stored_bytes: kinds.iter().map(|it| it.bytes).sum(), storage_limit: limit(None), kinds }
    }
}
