//! The token bucket behind a queue's rate limit.

use restante_proto::Time;
use restante_proto::queue::RateLimit;
use serde::{Deserialize, Serialize};

/// A token bucket that starts full. It is counted in integers: a lease takes `per_ms` units, and each millisecond returns
/// `count` units.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenBucket {
    /// The units that were missing from a full bucket at the time `at`.
    spent: u64,
    at: Time,
}

impl TokenBucket {
    fn spent_at(self, limit: RateLimit, now: Time) -> u64 {
        self.spent.saturating_sub(now.0.saturating_sub(self.at.0).saturating_mul(limit.count.into()))
    }

    fn capacity(limit: RateLimit) -> u64 {
        u64::from(limit.burst).saturating_mul(limit.per_ms)
    }

    /// Number of leases that the limit allows now.
    pub fn tokens(self, limit: RateLimit, now: Time) -> u64 {
        Self::capacity(limit).saturating_sub(self.spent_at(limit, now)) / limit.per_ms.max(1)
    }

    /// When the next lease is allowed, unless one is now.
    pub fn next_token(self, limit: RateLimit, now: Time) -> Option<Time> {
        let missing = self.spent_at(limit, now).saturating_add(limit.per_ms).saturating_sub(Self::capacity(limit));
        (missing > 0).then(|| Time(now.0.saturating_add(missing.div_ceil(limit.count.max(1).into()))))
    }

    pub fn take(&mut self, limit: RateLimit, now: Time, leases: u64) {
        self.spend(limit, now, leases.saturating_mul(limit.per_ms));
    }

    /// Removes what `millis` milliseconds add.
    pub fn forfeit(&mut self, limit: RateLimit, now: Time, millis: u64) {
        self.spend(limit, now, millis.saturating_mul(limit.count.into()));
    }

    fn spend(&mut self, limit: RateLimit, now: Time, units: u64) {
        *self = Self { spent: self.spent_at(limit, now).saturating_add(units).min(Self::capacity(limit)), at: now };
    }

    /// Carries the tokens that are in use over to another limit, so that changing the limit grants no second burst.
    pub fn convert(&mut self, old: Option<RateLimit>, new: Option<RateLimit>, now: Time) {
        let used = old.map_or(0, |old| self.spent_at(old, now).div_ceil(old.per_ms.max(1)));
        *self = Self::default();
        new.into_iter().for_each(|new| self.take(new, now, used));
    }
}
