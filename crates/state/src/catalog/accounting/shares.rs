//! Holds namespaces and users to their shares of the limits. [`restante_proto::limits::usage`] has the rule.
//!
//! A resource of `None` stands for bytes of storage.

use restante_proto::limits::usage::{LimitScope, Resource, ShareExceeded, share};
use restante_proto::limits::{ACK_MARGIN_DIVISOR, DESTINATION_COST_BYTES, RESERVED_ACCESS_BYTES, RESERVED_RESULTS};
use restante_proto::{ErrorCode, ExceededQuota, NamespaceId, SendRejection};
use rustc_hash::FxHashMap;

use crate::catalog::destination::Role;
use crate::catalog::objects::Catalog;
use crate::entry::actor::{Acting, Principal};

/// What one namespace may hold of one resource, and what a command has claimed of that so far.
#[derive(Debug)]
pub(crate) struct Budget {
    resource: Option<Resource>,
    /// The part of the cluster's limit that the namespace may hold.
    of_cluster: Option<(LimitScope, u64)>,
    /// The namespace's own limit.
    quota: Option<u64>,
    used: u64,
    claimed: FxHashMap<Principal, u64>,
    /// If set, [claims](Self::claim) may exceed each limit by its reserve, and by this much more.
    overdraft: Option<u64>,
}

fn with_reserve(limit: u64) -> u64 {
    limit.saturating_add(limit / 16)
}

impl Budget {
    /// The most that the namespace may hold.
    pub fn limit(&self) -> Option<u64> {
        self.of_cluster.map(|(_, limit)| limit).into_iter().chain(self.quota).min()
    }

    /// The budget that is left once the namespace holds `amount` more.
    pub fn after_adding(self, amount: u64) -> Self {
        Self { used: self.used.saturating_add(amount), ..self }
    }

    /// The budget for a publish that an [`Overdraft`](crate::catalog::amqp::connections::Overdraft) covers. See [`Self::overdraft`].
    pub fn with_overdraft(self, overdraft: Option<u64>) -> Self {
        Self { overdraft, ..self }
    }

    /// How far a claim may go under `limit`.
    fn reach(&self, limit: u64) -> u64 {
        self.overdraft.map_or(limit, |more| limit.saturating_add(limit / ACK_MARGIN_DIVISOR).saturating_add(more))
    }

    /// The namespace's own limit, if it is reached. One command may overshoot it, which harms no
    /// other namespace.
    pub fn reached_quota(&self) -> Option<u64> {
        self.quota.filter(|quota| self.used >= self.reach(*quota))
    }

    /// Whether `amount` fits every limit, whichever accounts it is charged to.
    pub fn is_ample_for(&self, amount: u64) -> bool {
        self.limit().is_none_or(|limit| self.used.saturating_add(amount) <= share(limit))
    }

    /// The largest amount for which [`Self::is_ample_for`] holds, or else 0.
    pub fn headroom(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| share(limit).saturating_sub(self.used))
    }

    /// What `owner` holds and may hold, unless only the limit of its namespace applies to it.
    pub fn share_of(&self, catalog: &Catalog, owner: Principal) -> Option<(u64, u64)> {
        let limit = self.limit()?;
        let account = catalog.accounts.get(owner)?;
        let actor = &account.record.actor;
        if catalog.access.is_deleted(actor) || catalog.access.is_admin(actor) {
            return None;
        }
        let own = account.totals.used(self.resource).saturating_add(self.claimed.get(&owner).copied().unwrap_or(0));
        Some((own, share(limit.saturating_sub(self.used.saturating_sub(own)))))
    }

    /// Claims `amount` for `owner`, in a command of `caller`.
    pub fn claim(
        &mut self,
        catalog: &Catalog,
        caller: Principal,
        owner: Principal,
        amount: u64,
    ) -> Result<(), ShareExceeded> {
        let resource = self.resource;
        let after = self.used.saturating_add(amount);
        if let Some((scope, limit)) = self.of_cluster.filter(|(_, limit)| after > self.reach(*limit)) {
            return Err(ShareExceeded { resource, scope, limit });
        }
        if !self.is_ample_for(amount)
            && let Some((own, limit)) = self.share_of(catalog, owner)
            && own.saturating_add(amount) > self.reach(limit)
        {
            let scope = if caller == owner { LimitScope::User } else { LimitScope::Owner };
            return Err(ShareExceeded { resource, scope, limit });
        }
        self.used = after;
        *self.claimed.entry(owner).or_default() += amount;
        Ok(())
    }

    /// What the destination at `key` holds with its dead letters and may hold, if its owner has no share and `caller` has
    /// one. This keeps a user from filling the namespace through an administrator's queue.
    fn share_of_destination(&self, catalog: &Catalog, caller: Principal, key: u32) -> Option<(u64, u64)> {
        self.share_of(catalog, caller).and_then(|_| self.own_share(catalog, key))
    }

    /// What the destination at `key` holds with its dead letters, and would have as a share, if its owner has none.
    fn own_share(&self, catalog: &Catalog, key: u32) -> Option<(u64, u64)> {
        let destination = catalog.destinations.get(key);
        if self.share_of(catalog, destination.account).is_some() {
            return None;
        }
        let dead_letters =
            catalog.destinations.queue_key(destination.namespace, &catalog.dead_letter_queue(destination));
        let dead_letters = dead_letters.filter(|it| *it != key && destination.role != Role::Topic);
        let own = dead_letters.into_iter().chain([key]).map(|it| catalog.destinations.get(it).accounted.bytes).sum();
        Some((own, share(self.limit()?.saturating_sub(self.used.saturating_sub(own)))))
    }

    /// Whether a subscriber that may miss messages would take more than its share with `bytes` more, although its owner has none.
    /// Otherwise one absent reader would fill the storage, and stop every publisher. A small one is not the cause, and keeps its copy.
    pub fn is_hoarding(&self, catalog: &Catalog, key: u32, bytes: u64) -> bool {
        let floor = self.limit().unwrap_or(u64::MAX) / 16;
        catalog.rules().keeps_routed_copies()
            && self.own_share(catalog, key).is_some_and(|(own, limit)| own > floor && own.saturating_add(bytes) > limit)
    }

    /// Claims `bytes` in the destination at `key`, in a command of `caller`.
    pub fn claim_in(
        &mut self,
        catalog: &Catalog,
        caller: Principal,
        key: u32,
        bytes: u64,
    ) -> Result<(), ShareExceeded> {
        if let Some((own, limit)) = self.share_of_destination(catalog, caller, key)
            && own.saturating_add(bytes) > self.reach(limit)
        {
            return Err(ShareExceeded { resource: None, scope: LimitScope::Owner, limit });
        }
        self.claim(catalog, caller, catalog.destinations.get(key).account, bytes)
    }

    /// Whether `bytes` that are charged to `from` may move into the destination at `key`. A move stores nothing new, so
    /// only the receiver's share limits it. That has a reserve, and is at least a sixteenth of the namespace's limit.
    pub fn admits_move(&self, catalog: &Catalog, from: Principal, key: u32, bytes: u64) -> bool {
        self.check_move(catalog, from, key, bytes).is_ok()
    }

    /// Like [`Self::admits_move`], but names the limit that refuses the move.
    fn check_move(&self, catalog: &Catalog, from: Principal, key: u32, bytes: u64) -> Result<(), ShareExceeded> {
        let owner = catalog.destinations.get(key).account;
        if owner == from || self.is_ample_for(bytes) {
            return Ok(());
        }
        let floor = self.limit().unwrap_or(u64::MAX) / 16;
        match self.share_of(catalog, owner).or_else(|| self.share_of_destination(catalog, from, key)) {
            Some((own, limit)) if own.saturating_add(bytes) > with_reserve(limit).max(floor) => {
                Err(ShareExceeded { resource: None, scope: LimitScope::Owner, limit })
            }
            _ => Ok(()),
        }
    }

    /// Checks that `owner` may hold `amount` more without exceeding a limit by more than a sixteenth.
    fn check_reserve(&self, catalog: &Catalog, owner: Principal, amount: u64) -> Result<(), ShareExceeded> {
        if self.is_ample_for(amount) {
            return Ok(());
        }
        let check = |scope, (used, limit): (u64, u64)| match used.saturating_add(amount) <= with_reserve(limit) {
            true => Ok(()),
            false => Err(ShareExceeded { resource: self.resource, scope, limit }),
        };
        self.of_cluster.map_or(Ok(()), |(scope, limit)| check(scope, (self.used, limit)))?;
        self.quota.map_or(Ok(()), |limit| check(LimitScope::Namespace, (self.used, limit)))?;
        self.share_of(catalog, owner).map_or(Ok(()), |held| check(LimitScope::User, held))
    }

    /// Claims `bytes` for something that cannot be rejected, unless that exceeds a limit by more than a sixteenth. A
    /// share with this reserve still leaves space for the others.
    pub fn claim_with_reserve(&mut self, catalog: &Catalog, owner: Principal, bytes: u64) -> bool {
        let is_admitted = self.check_reserve(catalog, owner, bytes).is_ok();
        if is_admitted {
            self.used = self.used.saturating_add(bytes);
            *self.claimed.entry(owner).or_default() += bytes;
        }
        is_admitted
    }

    /// Checks that the namespace has not reached its storage quota.
    pub fn check_quota(&self) -> Result<(), SendRejection> {
        self.reached_quota().map_or(Ok(()), |limit| Err(SendRejection::StorageQuota { limit }))
    }
}

impl Catalog {
    /// The budget of a namespace as of the last [`Self::measure`].
    pub(crate) fn measured_budget(&self, namespace: NamespaceId, resource: Option<Resource>) -> Budget {
        let (cluster, quota) = self.limits_of(namespace, resource);
        let used = self.accounts.namespace(namespace).used(resource);
        let available =
            cluster.map(|limit| limit.saturating_sub(self.accounts.cluster.used(resource).saturating_sub(used)));
        let of_cluster = available.map(|available| match self.access.namespaces.len() {
            1 => (LimitScope::Cluster, available),
            _ => (LimitScope::Namespace, share(available)),
        });
        Budget { resource, of_cluster, quota, used, claimed: FxHashMap::default(), overdraft: None }
    }

    /// The current budget of a namespace, or `None` if no limit applies.
    pub(crate) fn budget(&mut self, namespace: NamespaceId, resource: Option<Resource>) -> Option<Budget> {
        (self.limits_of(namespace, resource) != (None, None)).then(|| {
            self.measure();
            self.measured_budget(namespace, resource)
        })
    }

    /// The limits of the cluster and of the namespace.
    fn limits_of(&self, namespace: NamespaceId, resource: Option<Resource>) -> (Option<u64>, Option<u64>) {
        let storage = self.access.namespaces.get(&namespace).and_then(|it| it.record.quotas.storage_bytes);
        match resource {
            None => (self.quotas.storage_bytes, storage),
            Some(kind) => (kind.cluster_limit(&self.quotas), storage.and_then(|bytes| kind.namespace_limit(bytes))),
        }
    }

    /// Checks that the actor may have one more object of a kind.
    pub(crate) fn check_count(&mut self, acting: &Acting, kind: Resource) -> Result<(), ShareExceeded> {
        let Some(mut budget) = self.budget(acting.actor.namespace, Some(kind)) else { return Ok(()) };
        match budget.reached_quota() {
            Some(limit) => Err(ShareExceeded { resource: Some(kind), scope: LimitScope::Namespace, limit }),
            None => budget.claim(self, acting.principal, acting.principal, 1),
        }
    }

    /// Checks that the actor may store `bytes` more.
    pub(crate) fn check_storage(&mut self, acting: &Acting, bytes: u64) -> Result<(), ErrorCode> {
        let Some(mut budget) = self.budget(acting.actor.namespace, None) else { return Ok(()) };
        match budget.reached_quota() {
            Some(limit) => Err(ErrorCode::QuotaExceeded(ExceededQuota::StorageBytes(limit))),
            None => Ok(budget.claim(self, acting.principal, acting.principal, bytes)?),
        }
    }

    /// Checks that the actor may have one more object of `bytes` bytes.
    pub(crate) fn check_new(&mut self, acting: &Acting, kind: Resource, bytes: u64) -> Result<(), ErrorCode> {
        self.check_count(acting, kind)?;
        self.check_storage(acting, bytes)
    }

    /// Whether the destination at `key` may store `bytes` more for a message that it has, within its owner's reserves.
    pub(crate) fn admits_more(&mut self, key: u32, bytes: u64) -> bool {
        let namespace = self.destinations.get(key).namespace;
        let owner = self.destinations.get(key).account;
        self.budget(namespace, None).is_none_or(|mut budget| budget.claim_with_reserve(self, owner, bytes))
    }

    /// Whether a message that counts `bytes` may move from the destination at `from` to that at `to`.
    pub(crate) fn admits_move(&mut self, from: u32, to: u32, bytes: u64) -> bool {
        let namespace = self.destinations.get(from).namespace;
        let owner = self.destinations.get(from).account;
        self.budget(namespace, None).is_none_or(|budget| budget.admits_move(self, owner, to, bytes))
    }

    /// Checks that the destination at `key` may dead-letter a message that counts `bytes`.
    pub(crate) fn check_dead_letter(&mut self, key: u32, bytes: u64) -> Result<(), ShareExceeded> {
        if self.destinations.get(key).routes_dead_letters() { Ok(()) } else { self.check_dead_letter_queue(key, bytes) }
    }

    /// Checks that the dead-letter queue of the destination at `key` may take a message that counts `bytes`. If it is missing, it must
    /// fit the reserves of its owner.
    pub(crate) fn check_dead_letter_queue(&mut self, key: u32, bytes: u64) -> Result<(), ShareExceeded> {
        let origin = self.destinations.get(key);
        let namespace = origin.namespace;
        let owner = origin.account;
        match self.destinations.queue_key(namespace, &self.dead_letter_queue(origin)) {
            Some(target) => self.budget(namespace, None).map_or(Ok(()), |it| it.check_move(self, owner, target, bytes)),
            None => {
                let needs = [(Some(Resource::Queues), 1), (None, DESTINATION_COST_BYTES)];
                needs.into_iter().try_for_each(|(resource, amount)| {
                    self.budget(namespace, resource).map_or(Ok(()), |it| it.check_reserve(self, owner, amount))
                })
            }
        }
    }

    /// Checks that users, roles and tokens may grow by `bytes`. Freeing space may need a new credential, so a small
    /// reserve is always open, and so is everything to an administrator of the cluster.
    pub(in crate::catalog) fn check_access_storage(&mut self, acting: &Acting, bytes: u64) -> Result<(), ErrorCode> {
        let Err(error) = self.check_storage(acting, bytes) else { return Ok(()) };
        let totals = self.accounts.namespace(acting.actor.namespace);
        let used = [Resource::Users, Resource::Roles, Resource::Tokens].map(|kind| totals.of(kind).bytes);
        let fits_reserve = used.into_iter().fold(bytes, u64::saturating_add) <= RESERVED_ACCESS_BYTES;
        if fits_reserve || self.access.grants_of_actor(&acting.actor).is_cluster_admin() { Ok(()) } else { Err(error) }
    }

    /// Checks that one more result can be remembered for the actor. A rejection could not be remembered either, so it
    /// is a temporary one.
    pub(crate) fn check_result(&self, acting: &Acting, frees_space: bool) -> Result<(), ErrorCode> {
        let budget = self.measured_budget(acting.actor.namespace, Some(Resource::OperationResults));
        let reserve = if frees_space { RESERVED_RESULTS } else { 0 };
        let held = || budget.share_of(self, acting.principal).or(budget.limit().map(|limit| (budget.used, limit)));
        // An administrator of the only namespace is not limited: the oldest results are forgotten early instead.
        let is_alone = budget.quota.is_none() && self.access.namespaces.len() == 1;
        let fits = budget.is_ample_for(1)
            || (is_alone && self.access.is_admin(&acting.actor))
            || held().is_none_or(|(own, limit)| own < limit.saturating_add(reserve));
        if fits { Ok(()) } else { Err(ErrorCode::Busy) }
    }
}
