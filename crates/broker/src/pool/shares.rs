//! Fair shares of a resource that cannot be taken back from its holder.

use std::collections::BTreeMap;

use restante_proto::NamespaceId;
use restante_proto::limits::usage::share;
use restante_state::Principal;

/// A user, and the namespace that it acts in. Without authentication, a namespace has one user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Account {
    pub namespace: NamespaceId,
    pub user: Principal,
}

#[cfg(test)]
impl Account {
    pub fn numbered(namespace: u8, user: u8) -> Self {
        Self { namespace: NamespaceId(namespace.into()), user: Principal(user.into()) }
    }
}

/// The units that each namespace and user holds.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    total: u64,
    namespaces: BTreeMap<NamespaceId, u64>,
    users: BTreeMap<Account, u64>,
}

impl Shares {
    pub fn total(&self) -> u64 {
        self.total
    }

    /// How many more of `capacity` units `account` may take. A namespace gets a [`share`] of what the other namespaces
    /// leave, and a user a share of what the other users leave of that.
    pub fn available(&self, account: Account, capacity: u64) -> u64 {
        let of_namespace = self.namespaces.get(&account.namespace).copied().unwrap_or(0);
        let of_user = self.users.get(&account).copied().unwrap_or(0);
        let for_namespace = share(capacity.saturating_sub(self.total - of_namespace));
        share(for_namespace.saturating_sub(of_namespace - of_user)).saturating_sub(of_user)
    }

    pub fn add(&mut self, account: Account, units: u64) {
        self.total += units;
        *self.namespaces.entry(account.namespace).or_default() += units;
        *self.users.entry(account).or_default() += units;
    }

    /// Undoes an [`Self::add`].
    pub fn remove(&mut self, account: Account, units: u64) {
        self.total -= units;
        subtract(&mut self.namespaces, &account.namespace, units);
        subtract(&mut self.users, &account, units);
    }
}

/// Lowers the total of `key`, and removes it at 0.
pub(super) fn subtract<K: Ord>(totals: &mut BTreeMap<K, u64>, key: &K, units: u64) {
    if let Some(total) = totals.get_mut(key) {
        *total -= units;
        if *total == 0 {
            totals.remove(key);
        }
    }
}
