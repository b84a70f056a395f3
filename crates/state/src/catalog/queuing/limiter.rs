//! The token bucket behind a queue's rate limit.

use std::collections::VecDeque;
use std::ops::Range;

use restante_proto::Time;
use restante_proto::limits::REFUNDABLE_LEASES_MAX;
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

    /// Returns the latest token if it was taken for one of these messages, which were not started. This is what 0.2 does
    /// in place of [`Refunds`].
    pub fn refund_latest(&mut self, limit: RateLimit, offsets: Range<u64>) {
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

/// Undoes the leases of jobs that were never started. Otherwise a busy worker could use up every token of a slow queue.
///
/// A refund leaves the bucket as it would be without that lease. That is less than a token if the bucket has been nearly full
/// since, so each of the latest leases has its offset and the fewest units that the bucket has lacked since. Those ascend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refunds(VecDeque<(u64, u64)>);

impl Refunds {
    /// Remembers leases for which `bucket` is about to give tokens.
    pub fn record(&mut self, bucket: TokenBucket, limit: RateLimit, now: Time, offsets: Range<u64>) {
        let mut spent = bucket.spent_at(limit, now);
        self.lower_to(spent);
        for offset in offsets {
            if self.0.len() >= REFUNDABLE_LEASES_MAX {
                self.0.pop_front();
            }
            spent = spent.saturating_add(limit.per_ms);
            self.0.push_back((offset, spent));
        }
    }

    pub fn refund(&mut self, bucket: &mut TokenBucket, limit: RateLimit, now: Time, offset: u64) {
        self.lower_to(bucket.spent_at(limit, now));
        let Some(index) = self.0.iter().rposition(|(leased, _)| *leased == offset) else { return };
        let least = self.0[index].1;
        let units = least.min(limit.per_ms);
        self.0.range_mut(..index).for_each(|(_, earlier)| *earlier = (least - units).min(*earlier));
        self.0.range_mut(index..).for_each(|(_, later)| *later = later.saturating_sub(units));
        self.0.remove(index);
        bucket.spent = bucket.spent.saturating_sub(units);
    }

    fn lower_to(&mut self, spent: u64) {
        self.0.iter_mut().rev().take_while(|(_, least)| *least > spent).for_each(|(_, least)| *least = spent);
        self.0.drain(..self.0.partition_point(|(_, least)| *least == 0));
    }
}
