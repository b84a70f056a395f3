//! The quotas of a namespace that each server enforces on its own: connections and the rate of messages.
//!
//! A user who is alone gets the whole quota, and gives up part of it when other users need it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::NamespaceId;
use restante_runtime::Instant;
use restante_state::Principal;

use crate::pool::{Account, FairPool, Holder, PoolPermit};

/// Connections beyond a namespace's quota for its administrators, who get one each.
const ADMIN_CONNECTIONS_RESERVED: usize = 4;

/// Maximum number of users who owe a bucket messages. Otherwise a namespace could exceed its rate by creating users.
const DEBTORS_MAX: usize = 64;

/// What each namespace uses on this server.
#[derive(Default)]
pub(crate) struct NamespaceUsage {
    connections: Mutex<BTreeMap<NamespaceId, FairPool>>,
    /// For each namespace with a rate quota, its balance of messages.
    buckets: Mutex<BTreeMap<NamespaceId, Bucket>>,
}

/// Counts one connection against the quota of its namespace until it is dropped.
pub type NamespacePermit = PoolPermit;

/// A token bucket that holds one second's worth of messages. A run is admitted whole as soon as one message would be,
/// and leaves its user a debt, so that a run larger than the bucket does not wait forever.
///
/// If others have emptied the bucket, a user may borrow its share of one second. The rate pays off all debts in equal
/// parts before it refills the bucket, so competing users get equal rates.
struct Bucket {
    balance: f64,
    debts: Vec<(Principal, f64)>,
    last_user: Principal,
    updated: Instant,
}

impl Bucket {
    fn refill(&mut self, rate: f64, now: Instant) {
        let mut earned = now.saturating_duration_since(self.updated).as_secs_f64() * rate;
        // Smallest first, so that what a small debt does not need goes to the larger ones.
        self.debts.sort_by(|a, b| a.1.total_cmp(&b.1));
        let mut debtors = self.debts.len() as f64;
        self.debts.retain_mut(|(_, debt)| {
            let paid = debt.min(earned / debtors);
            *debt -= paid;
            earned -= paid;
            debtors -= 1.0;
            *debt > 0.0
        });
        self.balance = (self.balance + earned).min(rate);
        self.updated = now.max(self.updated);
    }

    fn try_take(&mut self, user: Principal, rate: f64, messages: f64) -> Result<(), Duration> {
        let own = self.debts.iter().position(|(debtor, _)| *debtor == user);
        let debt = own.map_or(0.0, |at| self.debts[at].1);
        let others = self.debts.len() - usize::from(own.is_some());
        let may_borrow = (others > 0 || self.last_user != user) && others < DEBTORS_MAX;
        let credit = if may_borrow { (rate / (others.max(1) + 1) as f64).max(1.0) } else { 0.0 };
        let missing = 1.0 + debt - self.balance - credit;
        if missing > 0.0 {
            return Err(Duration::from_millis((missing / rate * 1000.0).ceil().max(1.0) as u64));
        }
        let borrowed = (messages - self.balance).max(0.0);
        self.balance = (self.balance - messages).max(0.0);
        self.last_user = user;
        match own {
            Some(at) => self.debts[at].1 += borrowed,
            None => self.debts.extend((borrowed > 0.0).then_some((user, borrowed))),
        }
        Ok(())
    }
}

impl NamespaceUsage {
    /// Counts the connection `holder`. If the namespace already has `limit` of them, it evicts one of a user who has more
    /// than its share, or else uses the reserve if the user `is_admin`.
    pub fn try_connect(
        &self,
        holder: &Holder,
        account: Account,
        limit: Option<u64>,
        is_admin: bool,
    ) -> Option<NamespacePermit> {
        let mut pools = self.connections.lock();
        if !pools.contains_key(&account.namespace) {
            pools.retain(|_, pool| pool.used() > 0);
        }
        let pool = pools.entry(account.namespace).or_insert_with(|| FairPool::new(0));
        let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        pool.try_acquire_user_slot(holder, account, limit).or_else(|| {
            let extended = limit.saturating_add(ADMIN_CONNECTIONS_RESERVED);
            (is_admin && pool.used_by(account) == 0).then(|| pool.try_acquire_user_slot(holder, account, extended))?
        })
    }

    /// Takes `messages` from the bucket of a namespace whose quota is `rate` messages per second.
    ///
    /// # Errors
    /// How long to wait at least. Nothing was taken.
    pub fn try_send(&self, account: Account, rate: u64, messages: u64, now: Instant) -> Result<(), Duration> {
        let Account { namespace, user } = account;
        let mut buckets = self.buckets.lock();
        let rate = rate.max(1) as f64;
        if !buckets.contains_key(&namespace) {
            // A namespace can be deleted or lose its quota. After this long, any debt has been paid.
            let idle_max =
                Duration::from_secs(2 * DEBTORS_MAX as u64 * restante_proto::limits::RUN_MESSAGES_MAX as u64);
            buckets.retain(|_, bucket| now.saturating_duration_since(bucket.updated) < idle_max);
        }
        let bucket = buckets.entry(namespace).or_insert(Bucket {
            balance: rate,
            debts: Vec::new(),
            last_user: user,
            updated: now,
        });
        bucket.refill(rate, now);
        bucket.try_take(user, rate, messages as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_gets_the_whole_connection_quota_until_another_needs_some() {
        let usage = NamespaceUsage::default();
        let connect = |namespace, user, is_admin| {
            let holder = Holder::new("a:1");
            usage
                .try_connect(&holder, Account::numbered(namespace, user), Some(2), is_admin)
                .map(|permit| (holder, permit))
        };
        let mut greedy = Vec::from_iter(std::iter::from_fn(|| connect(1, 1, false)));
        assert!(greedy.len() == 2 && connect(2, 1, false).is_some());
        let second = connect(1, 2, false).unwrap();
        assert!(greedy.pop().unwrap().0.is_evicted());
        assert!(connect(1, 1, false).is_none() && connect(1, 3, false).is_none());
        let admin = connect(1, 4, true).unwrap();
        assert!(connect(1, 4, true).is_none(), "an administrator gets one connection of the reserve");
        drop((admin, second));
        assert!(connect(1, 1, false).is_some());
    }

    #[test]
    fn bucket_holds_one_second_and_a_large_run_leaves_a_debt() {
        let usage = NamespaceUsage::default();
        let start = restante_runtime::now();
        let send = |namespace, messages, ms| {
            usage.try_send(Account::numbered(namespace, 1), 4, messages, start + Duration::from_millis(ms))
        };
        assert_eq!((0..9).filter(|_| send(1, 1, 0).is_ok()).count(), 4);
        assert_eq!(send(1, 1, 0), Err(Duration::from_millis(250)));
        assert_eq!(send(2, 1, 0), Ok(()));
        assert_eq!(send(1, 9, 250), Ok(()));
        assert_eq!(send(1, 1, 250), Err(Duration::from_millis(2250)));
        assert_eq!((0..9).filter(|_| send(1, 1, 60_000).is_ok()).count(), 4);
    }

    #[test]
    fn greedy_user_gets_only_the_rate_that_others_leave() {
        for run in [1, 500] {
            let usage = NamespaceUsage::default();
            let start = restante_runtime::now();
            let send = |user, messages, ms| {
                usage.try_send(Account::numbered(1, user), 100, messages, start + Duration::from_millis(ms))
            };
            let mut greedy = 0;
            for ms in 0..20_000 {
                greedy += send(1, run, ms).map_or(0, |()| run);
                assert!(ms % 50 != 0 || send(2, 1, ms).is_ok(), "rejected at {ms} ms");
            }
            assert!((1600..=1760 + run).contains(&greedy), "{greedy}");
        }
    }
}
