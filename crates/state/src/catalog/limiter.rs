//! The token bucket behind a queue's rate limit.

use std::ops::Range;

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
    /// The offset of the message that the latest units were taken for.
    last_leased: Option<u64>,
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

    /// Takes a token for each of these messages.
    pub fn take(&mut self, limit: RateLimit, now: Time, offsets: Range<u64>) {
        self.spend(limit, now, (offsets.end - offsets.start).saturating_mul(limit.per_ms));
        self.last_leased = offsets.last();
    }

    /// Returns the latest token if it was taken for one of these messages, which were not started. Otherwise a busy worker
    /// could use up every token of a slow queue. An earlier token may have been replaced already, so it is not refunded.
    pub fn refund(&mut self, limit: RateLimit, offsets: Range<u64>) {
        if self.last_leased.take_if(|last| offsets.contains(last)).is_some() {
            self.spent = self.spent.saturating_sub(limit.per_ms);
        }
    }

    /// Removes what `millis` milliseconds add.
    pub fn forfeit(&mut self, limit: RateLimit, now: Time, millis: u64) {
        self.spend(limit, now, millis.saturating_mul(limit.count.into()));
    }

    fn spend(&mut self, limit: RateLimit, now: Time, units: u64) {
        let spent = self.spent_at(limit, now).saturating_add(units).min(Self::capacity(limit));
        *self = Self { spent, at: now, last_leased: None };
    }

    /// Carries the tokens that are in use over to another limit, so that changing the limit grants no second burst.
    pub fn convert(&mut self, old: Option<RateLimit>, new: Option<RateLimit>, now: Time) {
        let used = old.map_or(0, |old| self.spent_at(old, now).div_ceil(old.per_ms.max(1)));
        *self = Self::default();
        new.into_iter().for_each(|new| self.spend(new, now, used.saturating_mul(new.per_ms)));
    }
}
