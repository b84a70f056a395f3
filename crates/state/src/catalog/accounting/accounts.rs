//! Accounts: who owns each object, and the sums by user, namespace and cluster. See [`restante_proto::limits::usage`].
//!
//! An account is opened by its user's first command, and closed at the end of an entry that leaves it empty. Only its
//! [`AccountRecord`] is stored. The rest is derived from the objects, by [`super::charges`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource};
use restante_proto::security::auth::{Actor, Claims};
use restante_proto::small_map::SmallMap;
use restante_proto::{MessageId, Name, NamespaceId};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::entry::actor::Principal;

/// Orders accounts, for listings and deletions.
pub(crate) type AccountKey = (NamespaceId, Option<AccountUser>);

/// A number of objects, and what they count against storage quotas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Amount {
    pub count: u64,
    pub bytes: u64,
}

impl Amount {
    pub const ZERO: Self = Self { count: 0, bytes: 0 };

    pub fn one(bytes: u64) -> Self {
        Self { count: 1, bytes }
    }
}

/// The amounts of all kinds.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Totals {
    amounts: [Amount; Resource::ALL.len()],
    bytes: u64,
    /// What counts against the quota of all offline sessions, in bytes.
    pub offline_bytes: u64,
    /// Bytes of retained messages that await acks from new subscribers. The digest covers them through the inbox records.
    #[serde(skip)]
    pub replayed_bytes: u64,
}

impl Totals {
    const ZERO: Self =
        Self { amounts: [Amount::ZERO; Resource::ALL.len()], bytes: 0, offline_bytes: 0, replayed_bytes: 0 };

    pub fn of(&self, resource: Resource) -> Amount {
        self.amounts[resource as usize]
    }

    /// The number of objects of a kind, or the bytes of all kinds for `None`.
    pub fn used(&self, resource: Option<Resource>) -> u64 {
        resource.map_or(self.bytes, |resource| self.of(resource).count)
    }

    pub fn is_empty(&self) -> bool {
        self.amounts.iter().all(|amount| amount.count == 0)
    }

    fn replace(&mut self, resource: Resource, before: Amount, after: Amount) {
        let amount = &mut self.amounts[resource as usize];
        let bytes = after.bytes.wrapping_sub(before.bytes);
        amount.count = amount.count.wrapping_add(after.count.wrapping_sub(before.count));
        amount.bytes = amount.bytes.wrapping_add(bytes);
        self.bytes = self.bytes.wrapping_add(bytes);
    }
}

/// The stored part of an account. It counts the objects that are on disk, which a start does not read.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AccountRecord {
    /// Its user and namespace. A user of an identity provider has the claims of its newest JWT.
    pub actor: Actor,
    pub delayed: Amount,
    /// Number of due messages that are held back because the user has lost the permission to send them.
    pub suspended: u64,
    /// Its delayed messages below this id were deleted, and may still wait for the sweep.
    pub cancelled_below: MessageId,
    pub results: u64,
}

impl AccountRecord {
    pub fn key(&self) -> AccountKey {
        (self.actor.namespace, AccountUser::of(&self.actor))
    }

    /// Whether it has delayed messages that are not marked to end with it.
    pub fn has_uncancelled_messages(&self) -> bool {
        self.delayed.count > 0 && self.cancelled_below.0 != u64::MAX
    }

    pub fn claims(&self) -> Option<&Claims> {
        self.actor.subject.as_ref()?.claims()
    }

    /// Whether `actor` has other claims, from a JWT that is at least as new.
    pub fn is_outdated_by(&self, actor: &Actor) -> bool {
        let both = self.claims().zip(actor.subject.as_ref().and_then(|subject| subject.claims()));
        both.is_some_and(|(own, new)| own != new && (new.issued_at, new.expires_at) >= (own.issued_at, own.expires_at))
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Account {
    pub record: AccountRecord,
    pub totals: Totals,
}

/// All accounts.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    by_principal: FxHashMap<Principal, Box<Account>>,
    by_key: BTreeMap<AccountKey, Principal>,
    namespaces: BTreeMap<NamespaceId, Totals>,
    pub cluster: Totals,
    /// Each object with its bytes. Those of a destination change with every message, and are not kept up to date.
    objects: BTreeMap<(Principal, Resource), SmallMap<ObjectKey, u64>>,
    /// The sum of [`AccountRecord::suspended`].
    pub suspended: u64,
    /// The accounts that were opened, or have gained or lost an object, in the current entry.
    pub changed: BTreeSet<Principal>,
    /// The accounts of deleted users and namespaces that still have objects to delete.
    pub ending: BTreeMap<AccountKey, Principal>,
}

impl Accounts {
    pub fn get(&self, owner: Principal) -> Option<&Account> {
        self.by_principal.get(&owner).map(|account| &**account)
    }

    pub fn find(&self, key: &AccountKey) -> Option<Principal> {
        self.by_key.get(key).copied()
    }

    /// The accounts in key order, starting at `from`.
    pub fn range(&self, from: Bound<AccountKey>) -> impl Iterator<Item = (Principal, &Account)> {
        self.by_key.range((from, Bound::Unbounded)).filter_map(|(_, owner)| Some((*owner, self.get(*owner)?)))
    }

    /// The first of the [ending](Self::ending) accounts in `namespace` or a later one, or else the first of all.
    pub fn next_ending(&self, namespace: NamespaceId) -> Option<(AccountKey, Principal)> {
        self.ending.range((namespace, None)..).chain(&self.ending).next().map(|(key, owner)| (key.clone(), *owner))
    }

    /// Whether any user has an account in `namespace`.
    pub fn has_users(&self, namespace: NamespaceId) -> bool {
        self.range(Bound::Excluded((namespace, None)))
            .next()
            .is_some_and(|(_, it)| it.record.actor.namespace == namespace)
    }

    pub fn namespace(&self, id: NamespaceId) -> &Totals {
        self.namespaces.get(&id).unwrap_or(&Totals::ZERO)
    }

    /// The objects of one kind and account that follow `after`, with their bytes.
    pub fn objects(
        &self,
        owner: Principal,
        resource: Resource,
        after: Option<ObjectKey>,
    ) -> impl Iterator<Item = (&ObjectKey, u64)> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let objects = self.objects.get(&(owner, resource)).map(|all| all.range::<ObjectKey, _>(range));
        objects.into_iter().flatten().map(|(key, bytes)| (key, *bytes))
    }

    /// Whether every object's account exists.
    pub fn is_complete(&self) -> bool {
        self.objects.keys().all(|(owner, ..)| self.by_principal.contains_key(owner))
    }

    pub fn has_object(&self, owner: Principal, resource: Resource, key: &ObjectKey) -> bool {
        self.objects.get(&(owner, resource)).is_some_and(|all| all.contains_key(key))
    }

    pub fn insert(&mut self, owner: Principal, record: AccountRecord) {
        self.by_key.insert(record.key(), owner);
        self.by_principal.insert(owner, Box::new(Account { record: AccountRecord::default(), totals: Totals::ZERO }));
        self.changed.insert(owner);
        self.update(owner, |empty| *empty = record);
    }

    /// Removes an account that is empty.
    pub fn remove(&mut self, owner: Principal) {
        let Some(key) = self.by_principal.remove(&owner).map(|account| account.record.key()) else { return };
        self.by_key.remove(&key);
        if self.namespace(key.0).is_empty() {
            self.namespaces.remove(&key.0);
        }
    }

    /// Changes the record of an account, and the sums that depend on it.
    pub(super) fn update(&mut self, owner: Principal, change: impl FnOnce(&mut AccountRecord)) {
        let Some(account) = self.by_principal.get_mut(&owner) else { return };
        let counters = |it: &AccountRecord| (it.delayed, Amount { count: it.results, bytes: 0 }, it.suspended);
        let before = counters(&account.record);
        change(&mut account.record);
        let after = counters(&account.record);
        self.replace_amount(owner, Resource::DelayedMessages, before.0, after.0);
        self.replace_amount(owner, Resource::OperationResults, before.1, after.1);
        self.suspended = self.suspended.wrapping_add(after.2.wrapping_sub(before.2));
    }

    /// Changes what one object is charged. It exists while its count is above 0.
    pub(super) fn charge(
        &mut self,
        owner: Principal,
        resource: Resource,
        key: ObjectKey,
        before: Amount,
        after: Amount,
    ) {
        match (before.count, after.count) {
            (0, 1..) => _ = self.objects.entry((owner, resource)).or_default().insert(key, after.bytes),
            (1.., 0) => self.remove_objects(owner, resource, |all| _ = all.remove(&key)),
            _ => {}
        }
        self.replace_amount(owner, resource, before, after);
    }

    /// Removes all objects of one kind and account whose keys have this `id`. It is much faster than one by one.
    /// Their names are moved to `names`.
    pub(super) fn refund_all(&mut self, owner: Principal, resource: Resource, id: u64, names: &mut Vec<Name>) {
        let mut sum = Amount::ZERO;
        self.remove_objects(owner, resource, |all| {
            all.remove_range(ObjectKey(id, None)..ObjectKey(id + 1, None), |(key, bytes)| {
                sum = Amount { count: sum.count + 1, bytes: sum.bytes + bytes };
                names.extend(key.1);
            });
        });
        self.replace_amount(owner, resource, sum, Amount::ZERO);
    }

    /// Calls `remove` with the objects of one kind and account, and drops their map if that empties it.
    fn remove_objects(
        &mut self,
        owner: Principal,
        resource: Resource,
        remove: impl FnOnce(&mut SmallMap<ObjectKey, u64>),
    ) {
        let Some(objects) = self.objects.get_mut(&(owner, resource)) else { return };
        remove(objects);
        if objects.is_empty() {
            self.objects.remove(&(owner, resource));
        }
    }

    /// Changes what one destination counts against the quota of all offline sessions, and against the replay allowance.
    pub(super) fn charge_session(&mut self, owner: Principal, before: (u64, u64), after: (u64, u64)) {
        if before != after
            && let Some(account) = self.by_principal.get_mut(&owner)
        {
            let namespace = self.namespaces.entry(account.record.actor.namespace).or_default();
            for totals in [&mut account.totals, namespace, &mut self.cluster] {
                totals.offline_bytes = totals.offline_bytes.wrapping_add(after.0.wrapping_sub(before.0));
                totals.replayed_bytes = totals.replayed_bytes.wrapping_add(after.1.wrapping_sub(before.1));
            }
        }
    }

    fn replace_amount(&mut self, owner: Principal, resource: Resource, before: Amount, after: Amount) {
        if before != after
            && let Some(account) = self.by_principal.get_mut(&owner)
        {
            let namespace = self.namespaces.entry(account.record.actor.namespace).or_default();
            for totals in [&mut account.totals, namespace, &mut self.cluster] {
                totals.replace(resource, before, after);
            }
            self.changed.extend((before.count != after.count).then_some(owner));
        }
    }
}
