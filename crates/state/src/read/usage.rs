//! Answers [`UsageQuery`]s.

use std::ops::Bound;

use restante_proto::Id;
use restante_proto::limits::usage::{
    AccountUsage, AccountUser, ObjectKey, Resource, ResourceUsage, StoredObject, Usage, UsageAnswer, UsageQuery,
};
use restante_proto::limits::{ACCOUNTS_PER_PAGE_MAX, IDEMPOTENCY_KEY_COST_BYTES};
use restante_proto::request::query::Page;
use restante_proto::security::permission::Grants;

use super::pages::Reader;
use super::scan::{PartialPage, Scan, ScanStep, ScanStop};
use crate::catalog::accounting::accounts::{Account, Amount, Totals};
use crate::catalog::accounting::charges::split_subscription_key;
use crate::catalog::router::permissions;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;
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

pub(super) fn answer<'a>(grants: &'a Grants, query: &'a UsageQuery) -> Scan<'a, UsageAnswer> {
    let namespace = grants.namespace();
    let capped = |limit: u32| (limit as usize).clamp(1, ACCOUNTS_PER_PAGE_MAX);
    match query {
        UsageQuery::Namespace => Scan::new(move |Reader { catalog, .. }, step| {
            step.begin_item()?;
            step.spend(WorkBudget::ROW);
            let limit = |resource| catalog.measured_budget(namespace, resource).limit();
            Ok(UsageAnswer::Namespace(usage(catalog.accounts.namespace(namespace), limit)))
        }),
        UsageQuery::Accounts { after, limit } => {
            accounts(grants, after.clone(), capped(*limit)).map(UsageAnswer::Accounts)
        }
        UsageQuery::Objects { user, resource, after, limit } => {
            let is_visible = grants.is_admin() || *user == AccountUser::of(grants.actor());
            let mut page = PartialPage::new(after, capped(*limit));
            Scan::new(move |reader, step| {
                let accounts = &reader.catalog.accounts;
                let owner = accounts.find(&(namespace, user.clone())).filter(|_| is_visible);
                let objects = owner.map(|owner| accounts.objects(owner, *resource, page.after())).into_iter().flatten();
                let page = page.fill(step, objects.map(|it| (it.0.clone(), it)), |(key, bytes), step| {
                    Ok(reader.describe(*resource, key, bytes, step))
                });
                page.map(UsageAnswer::Objects)
            })
        }
    }
}

fn accounts(grants: &Grants, mut after: Option<Option<AccountUser>>, limit: usize) -> Scan<'_, Page<AccountUsage>> {
    let only = AccountUser::of(grants.actor()).filter(|_| !grants.is_admin());
    let mut items = Vec::<AccountUsage>::new();
    let mut checked = 0;
    let mut unchecked = Vec::new();
    Scan::new(move |reader, step| {
        let from = after.clone().filter(|after| *after >= only).map_or(Bound::Included(only.clone()), Bound::Excluded);
        let mut accounts =
            reader.catalog.accounts.range(from.map(|user| (grants.namespace(), user))).take_while(|(_, it)| {
                let (namespace, user) = it.record.key();
                namespace == grants.namespace() && (only.is_none() || only == user)
            });
        let more = loop {
            if let Some(last) = items.last_mut() {
                reader.count_suspended(&mut unchecked, &mut last.suspended_objects, step)?;
            }
            let Some((owner, account)) = accounts.next() else { break false };
            step.begin_item()?;
            after = Some(account.record.key().1);
            if account.totals.is_empty() {
                continue;
            }
            if items.len() == limit || checked >= SUBSCRIPTIONS_PER_PAGE_MAX {
                break true;
            }
            checked += account.totals.of(Resource::Subscriptions).count;
            let item = reader.account_usage(owner, account);
            step.spend(WorkBudget::ROW + reader.owner_units(owner, "") * item.usage.kinds.len() as u64);
            items.push(item);
            // A dead-letter route needs the permissions of the user who last changed it, even if an administrator owns it.
            unchecked.push((owner, Resource::DeadLetterRoutes, None));
            if !reader.is_trusted(account) {
                unchecked.push((owner, Resource::Subscriptions, None));
            }
        };
        Ok(Page { items: std::mem::take(&mut items), more })
    })
}

impl Reader<'_> {
    /// Describes an account, without counting its suspended objects.
    fn account_usage(&self, owner: Principal, Account { record, totals }: &Account) -> AccountUsage {
        let share =
            |resource| self.catalog.measured_budget(record.actor.namespace, resource).share_of(self.catalog, owner);
        AccountUsage {
            user: AccountUser::of(&record.actor),
            is_deleted: self.catalog.access.is_deleted(&record.actor),
            usage: usage(totals, |resource| share(resource).map(|(_, limit)| limit)),
            suspended_objects: 0,
            suspended_messages: record.suspended,
        }
    }

    /// Whether the account's subscriptions need no check. An administrator may own millions, and none is ever suspended.
    fn is_trusted(&self, Account { record, .. }: &Account) -> bool {
        match &record.actor.subject {
            Some(subject) => !subject.is_external() && self.catalog.access.is_admin(&record.actor),
            None => !self.catalog.accounts.has_users(record.actor.namespace),
        }
    }

    /// Adds the suspended objects to `count`. `unchecked` has their account, their kind and the key after which they start.
    fn count_suspended(
        &self,
        unchecked: &mut Vec<(Principal, Resource, Option<ObjectKey>)>,
        count: &mut u64,
        step: &mut ScanStep,
    ) -> Result<(), ScanStop> {
        while let Some((owner, kind, after)) = unchecked.last_mut() {
            for (key, bytes) in self.catalog.accounts.objects(*owner, *kind, after.clone()) {
                step.begin_item()?;
                let is_suspended = self.describe(*kind, key, bytes, step).is_some_and(|it| it.is_suspended);
                *count += u64::from(is_suspended && !self.awaits_login(*owner, *kind, key));
                *after = Some(key.clone());
            }
            unchecked.pop();
        }
        Ok(())
    }

    /// Whether an object is the subscription of an inbox whose owner's JWT has expired. That is usual for a user who is offline, and
    /// needs no operator.
    fn awaits_login(&self, owner: Principal, kind: Resource, key: &ObjectKey) -> bool {
        let catalog = self.catalog;
        let subscriber = catalog.owner_of(split_subscription_key(key).0).filter(|_| kind == Resource::Subscriptions);
        catalog.rules().keeps_routed_copies()
            && subscriber.is_some_and(|key| catalog.destinations.get(key).role.is_inbox())
            && catalog.accounts.get(owner).is_some_and(|account| catalog.has_expired_login(&account.record.actor))
    }

    fn describe(&self, kind: Resource, key: &ObjectKey, bytes: u64, step: &mut ScanStep) -> Option<StoredObject> {
        let catalog = self.catalog;
        let ObjectKey(id, detail) = key.clone();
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
            Resource::Subscriptions
                if let Some(it) = catalog.exchanges.binding(Id(split_subscription_key(key).0.0)) =>
            {
                let name = it.binding.target.name().clone();
                let is_suspended = permissions::is_binding_suspended(catalog, it);
                step.spend(self.owner_units(it.owner, &name));
                return Some(StoredObject { key: key.clone(), name, detail, bytes, is_suspended });
            }
            Resource::Subscriptions => split_subscription_key(key).0,
            _ => LogId(id),
        };
        let of = catalog.destinations.get(catalog.owner_of(log)?);
        let mut object = StoredObject { key: key.clone(), name: of.name.clone(), detail, bytes, is_suspended: false };
        match kind {
            Resource::Subscriptions => {
                let config = of.config.as_ref()?;
                let filter = key.1.as_deref()?;
                let subscribed = match split_subscription_key(key).1 {
                    true => config.topics.get(&catalog.topics.id_of(of.namespace, filter)?),
                    false => config.filters.get(filter),
                };
                object.is_suspended = self.is_suspended(subscribed?, of, filter, step);
            }
            Resource::DeadLetterRoutes => {
                step.spend(self.description_units(of));
                object.detail = of.retry_policy().dead_letter_queue.clone();
                object.is_suspended = permissions::is_dead_letter_queue_suspended(catalog, of);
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
