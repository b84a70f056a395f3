//! Answers [`UsageQuery`]s.

use std::io;
use std::ops::Bound;

use restante_proto::Id;
use restante_proto::limits::{ACCOUNTS_PER_PAGE_MAX, IDEMPOTENCY_KEY_COST_BYTES};
use restante_proto::permission::Grants;
use restante_proto::query::Page;
use restante_proto::usage::{
    AccountUsage, AccountUser, ObjectKey, Resource, ResourceUsage, StoredObject, Usage, UsageAnswer, UsageQuery,
};

use super::pages::{Reader, page_of};
use crate::catalog::accounts::{Account, Amount, Totals};
use crate::catalog::charges::split_subscription_key;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// A page of accounts ends early once it has checked the permissions of this many subscriptions.
const SUBSCRIPTIONS_PER_PAGE_MAX: u64 = 8192;

fn usage(totals: &Totals, limit: impl Fn(Option<Resource>) -> Option<u64>) -> Usage {
    let kinds = Resource::ALL.into_iter().filter_map(|kind| {
        let Amount { count, bytes } = totals.of(kind);
        (count > 0).then(|| ResourceUsage { kind, count, bytes, limit: limit(Some(kind)) })
    });
    Usage { stored_bytes: totals.used(None), storage_limit: limit(None), kinds: kinds.collect() }
}

impl Reader<'_> {
    pub(super) fn answer_usage(&self, grants: &Grants, query: &UsageQuery) -> io::Result<UsageAnswer> {
        let (namespace, accounts) = (grants.namespace(), &self.catalog.accounts);
        Ok(match query {
            UsageQuery::Namespace => UsageAnswer::Namespace(usage(accounts.namespace(namespace), |resource| {
                self.catalog.measured_budget(namespace, resource).limit()
            })),
            UsageQuery::Accounts { after, limit } => UsageAnswer::Accounts(self.list_accounts(grants, after, *limit)),
            UsageQuery::Objects { user, resource, after, limit } => {
                let is_visible = grants.is_admin() || *user == AccountUser::of(grants.actor());
                let owner = accounts.find(&(namespace, user.clone())).filter(|_| is_visible);
                let objects = owner.into_iter().flat_map(|owner| self.objects(owner, *resource, after.clone()));
                UsageAnswer::Objects(page_of(objects.map(Ok), (*limit).min(ACCOUNTS_PER_PAGE_MAX as u32))?)
            }
        })
    }

    fn list_accounts(&self, grants: &Grants, after: &Option<Option<AccountUser>>, limit: u32) -> Page<AccountUsage> {
        let only = AccountUser::of(grants.actor()).filter(|_| !grants.is_admin());
        let from = after.clone().filter(|after| *after >= only).map_or(Bound::Included(only.clone()), Bound::Excluded);
        let accounts =
            self.catalog.accounts.range(from.map(|user| (grants.namespace(), user))).take_while(|(_, it)| {
                let (namespace, user) = it.record.key();
                namespace == grants.namespace() && (only.is_none() || only == user)
            });
        let (mut items, mut checked) = (Vec::new(), 0);
        for (owner, account) in accounts.filter(|(_, account)| !account.totals.is_empty()) {
            if items.len() == (limit as usize).clamp(1, ACCOUNTS_PER_PAGE_MAX) || checked >= SUBSCRIPTIONS_PER_PAGE_MAX
            {
                return Page { items, more: true };
            }
            checked += account.totals.of(Resource::Subscriptions).count;
            items.push(self.account_usage(owner, account));
        }
        Page { items, more: false }
    }

    fn account_usage(&self, owner: Principal, Account { record, totals }: &Account) -> AccountUsage {
        let share =
            |resource| self.catalog.measured_budget(record.actor.namespace, resource).share_of(self.catalog, owner);
        // Nothing of a stored administrator is suspended, and it may own millions of subscriptions.
        let is_trusted = match &record.actor.subject {
            Some(subject) => !subject.is_external() && self.catalog.access.is_admin(&record.actor),
            None => !self.catalog.accounts.has_users(record.actor.namespace),
        };
        let kinds = [Resource::Subscriptions, Resource::DeadLetterRoutes].into_iter().filter(|_| !is_trusted);
        let suspended = kinds.flat_map(|kind| self.objects(owner, kind, None)).filter(|object| object.is_suspended);
        AccountUsage {
            user: AccountUser::of(&record.actor),
            is_deleted: self.catalog.access.is_deleted(&record.actor),
            usage: usage(totals, |resource| share(resource).map(|(_, limit)| limit)),
            suspended_objects: suspended.count() as u64,
            suspended_messages: record.suspended,
        }
    }

    fn objects(
        &self,
        owner: Principal,
        kind: Resource,
        after: Option<ObjectKey>,
    ) -> impl Iterator<Item = StoredObject> {
        self.catalog
            .accounts
            .objects(owner, kind, after)
            .filter_map(move |(key, bytes)| self.describe(kind, key, bytes))
    }

    fn describe(&self, kind: Resource, key: &ObjectKey, bytes: u64) -> Option<StoredObject> {
        let (catalog, ObjectKey(id, detail)) = (self.catalog, key.clone());
        let log = match kind {
            Resource::Topics
            | Resource::LastValues
            | Resource::Schedules
            | Resource::Users
            | Resource::Roles
            | Resource::Tokens => {
                return Some(StoredObject {
                    key: key.clone(),
                    name: detail?,
                    detail: None,
                    bytes,
                    is_suspended: false,
                });
            }
            Resource::Producers => {
                catalog.destinations.get(catalog.producers.find(catalog.id_base.apply(Id(id)))?.owner).log_id()
            }
            Resource::Consumers => catalog.consumers.get(Id(id))?.queue,
            Resource::Subscriptions => split_subscription_key(key).0,
            _ => LogId(id),
        };
        let of = catalog.destinations.get(catalog.owner_of(log)?);
        let mut object = StoredObject { key: key.clone(), name: of.name.clone(), detail, bytes, is_suspended: false };
        match kind {
            Resource::Subscriptions => {
                let (config, filter) = (of.config.as_ref()?, key.1.as_deref()?);
                let subscribed = match split_subscription_key(key).1 {
                    true => config.topics.get(&catalog.topics.id_of(of.namespace, filter)?),
                    false => config.filters.get(filter),
                };
                object.is_suspended = catalog.is_suspended(*subscribed?, of, filter);
            }
            Resource::DeadLetterRoutes => {
                object.detail = of.retry_policy().dead_letter_queue.clone();
                object.is_suspended = catalog.is_route_suspended(of);
            }
            Resource::IdempotencyKeys => object.bytes = of.accounted.keys.saturating_mul(IDEMPOTENCY_KEY_COST_BYTES),
            Resource::ReplyInboxes | Resource::Clients | Resource::Queues | Resource::RetainedTopics => {
                object.bytes = of.accounted.bytes
            }
            _ => {}
        }
        Some(object)
    }
}
