//! The leases of one shared subscription, and their renewal.
//!
//! An MQTT client cannot extend a lease, and an MQTT 3 client cannot even limit how many messages wait in its socket. So
//! the server renews the leases for as long as the client may still be working towards them.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::Tag;
use restante_proto::queue::{Settlement, Tags};
use restante_proto::session::Source;
use restante_runtime::Instant;

/// A lease is renewed this often within its duration, so that one slow commit does not let it expire.
const RENEWALS_PER_LEASE: u32 = 3;
/// The shortest interval between renewals.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// How far a consumer is from its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Subscribed,
    /// The client has unsubscribed, and the queue must be told to lease no more.
    Stopping,
    /// The consumer only waits for the acks of what was sent.
    Draining,
}

/// The consumer of a shared subscription.
#[derive(Debug)]
pub(super) struct Shared {
    pub source: Source,
    pub phase: Phase,
    /// The last lease that was sent to the client.
    pub started: Tag,
    /// The settlements that are not submitted yet.
    pub settlements: BTreeMap<Tag, Settlement>,
    /// The open leases, each with the time from which the client could have worked on it.
    open: BTreeMap<Tag, Instant>,
    /// The last lease that the broker has passed on.
    last_arrived: Tag,
    /// The first lease that was closed since the last call of [`Self::renew`].
    first_closed: Option<Tag>,
    /// Since when the connection has had no room for further leases, without one arriving.
    withheld_since: Option<Instant>,
    lease_ms: u64,
    /// When to renew the open leases.
    pub renew_at: Option<Instant>,
}

impl Shared {
    pub fn new(source: Source, lease_ms: u64) -> Self {
        Self {
            source,
            phase: Phase::Subscribed,
            started: Tag(0),
            settlements: BTreeMap::new(),
            open: BTreeMap::new(),
            last_arrived: Tag(0),
            first_closed: None,
            withheld_since: None,
            lease_ms,
            renew_at: None,
        }
    }

    pub fn is_subscribed(&self) -> bool {
        self.phase == Phase::Subscribed
    }

    /// Whether the client has unsubscribed, and all leases have ended or have their settlements submitted.
    pub fn is_drained(&self) -> bool {
        self.phase == Phase::Draining && self.open.is_empty() && self.settlements.is_empty()
    }

    fn interval(&self) -> Duration {
        (Duration::from_millis(self.lease_ms) / RENEWALS_PER_LEASE).max(RENEWAL_INTERVAL_MIN)
    }

    /// Records a new lease that lasts for `lease_ms`.
    pub fn on_leased(&mut self, tag: Tag, lease_ms: u64, now: Instant) {
        self.open.insert(tag, now);
        (self.last_arrived, self.lease_ms, self.withheld_since) = (tag, lease_ms, None);
        let due = now + self.interval();
        self.renew_at = Some(self.renew_at.map_or(due, |at| at.min(due)));
    }

    pub fn on_expired(&mut self, tags: Tags) {
        self.open.retain(|tag, _| !(tags.first..=tags.last).contains(tag));
    }

    /// Stops renewing a lease that is settled or claimed.
    pub fn close(&mut self, tag: Tag) {
        self.open.remove(&tag);
        self.first_closed = Some(self.first_closed.map_or(tag, |first| first.min(tag)));
    }

    /// Queues the renewals that are due. A lease is renewed for up to `max` after it has arrived or an earlier one was
    /// closed. The broker may hold up to `withheld` further leases that the connection has no room for yet.
    pub fn renew(&mut self, max: Duration, withheld: u64, now: Instant) {
        if let Some(closed) = self.first_closed.take() {
            self.open.range_mut(closed..).for_each(|(_, since)| *since = now);
        }
        self.withheld_since = (withheld > 0).then(|| self.withheld_since.unwrap_or(now));
        let is_due = self.renew_at.take_if(|at| *at <= now).is_some();
        if self.open.is_empty() && withheld == 0 {
            return;
        }
        self.renew_at = self.renew_at.or(Some(now + self.interval()));
        if !is_due {
            return;
        }
        let unseen = (1..=withheld).map(|ahead| (Tag(self.last_arrived.0 + ahead), self.withheld_since.unwrap_or(now)));
        let all = self.open.iter().map(|(tag, since)| (*tag, *since)).chain(unseen);
        for (tag, _) in all.filter(|(_, since)| now.saturating_duration_since(*since) < max) {
            self.settlements.entry(tag).or_insert(Settlement::Extend { lease_ms: Some(self.lease_ms) });
        }
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;

    use super::*;

    #[test]
    fn lease_is_renewed_until_the_maximum_after_the_last_earlier_ack() {
        let (mut shared, start) =
            (Shared::new(Source::Queue(Name::new("jobs").unwrap()), 3000), restante_runtime::now());
        (1..=3).for_each(|tag| shared.on_leased(Tag(tag), 3000, start));
        let renewed_at = |shared: &mut Shared, seconds, withheld| {
            shared.renew(Duration::from_secs(10), withheld, start + Duration::from_secs(seconds));
            Vec::from_iter(std::mem::take(&mut shared.settlements).into_keys().map(|tag| tag.0))
        };
        assert!(renewed_at(&mut shared, 0, 0).is_empty());
        assert_eq!(renewed_at(&mut shared, 1, 2), [1, 2, 3, 4, 5]);
        shared.close(Tag(2));
        assert_eq!(renewed_at(&mut shared, 8, 0), [1, 3]);
        assert_eq!(renewed_at(&mut shared, 10, 0), [3], "the ack of a later message does not keep a stuck one");
        assert!(renewed_at(&mut shared, 18, 0).is_empty());
        shared.on_expired(Tags { first: Tag(1), last: Tag(3) });
        assert!(renewed_at(&mut shared, 19, 0).is_empty() && renewed_at(&mut shared, 20, 1).is_empty());
        assert_eq!(renewed_at(&mut shared, 21, 1), [4], "a lease may wait in the broker while none is open");
        assert!(renewed_at(&mut shared, 30, 1).is_empty());
    }
}
