//! `x-consumer-timeout`: finds the deliveries that have been unacked for too long.
//!
//! No time is stored for a delivery. A check notes the last delivery tag instead, so a timeout is noticed up to two
//! [`CHECK_DELAY`]s late, and never early.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use restante_proto::{ConsumerId, Tag};
use restante_runtime::Instant;

/// A connection checks its channels this long after a delivery.
pub(super) const CHECK_DELAY: Duration = Duration::from_secs(1);

/// While a delivery stays unacked, its queue's timeout is read again this often, because a policy or an override may have changed it.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// The result of a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// No delivery has timed out. The next check is due then, if any delivery is unacked.
    Passed(Option<Instant>),
    /// A delivery has exceeded this timeout.
    TimedOut(Duration),
}

/// When the unacked deliveries of a channel were sent.
#[derive(Debug, Default)]
pub(super) struct DeliveryTimes {
    /// Ascending delivery tags, each with an instant at which the deliveries up to it had been sent.
    marks: VecDeque<(u64, Instant)>,
}

impl DeliveryTimes {
    /// Examines the `unacked` deliveries by their tags. `timeouts` returns the timeout of each consumer that has one. It is called
    /// only if a delivery has outlasted the previous check.
    pub fn check(
        &mut self,
        unacked: &BTreeMap<u64, (ConsumerId, Tag)>,
        now: Instant,
        timeouts: impl FnOnce() -> BTreeMap<ConsumerId, Duration>,
    ) -> Check {
        let mut first = 0;
        self.marks.retain(|(last, _)| unacked.range(std::mem::replace(&mut first, last + 1)..=*last).next().is_some());
        let mut next = None;
        if !self.marks.is_empty() {
            let timeouts = timeouts();
            let mut due = now + CHECK_INTERVAL_MAX;
            let shortest = timeouts.values().min().copied();
            let mut first = 0;
            for &(last, sent_at) in &self.marks {
                let Some(shortest) = shortest.filter(|shortest| sent_at + *shortest < due) else { break };
                for timeout in unacked.range(first..=last).filter_map(|(_, (consumer, _))| timeouts.get(consumer)) {
                    if sent_at + *timeout <= now {
                        return Check::TimedOut(*timeout);
                    }
                    due = due.min(sent_at + *timeout);
                    if *timeout == shortest {
                        break;
                    }
                }
                first = last + 1;
            }
            next = Some(due);
        }
        if let Some((&last, _)) = unacked.last_key_value()
            && self.marks.back().is_none_or(|(marked, _)| *marked < last)
        {
            self.marks.push_back((last, now));
            next = next.into_iter().chain([now + CHECK_DELAY]).min();
        }
        Check::Passed(next)
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    #[test]
    fn only_a_delivery_of_a_consumer_with_a_timeout_times_out() {
        let timeout = Duration::from_secs(5);
        let start = restante_runtime::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut times = DeliveryTimes::default();
        let mut check = |unacked: &[(u64, u64)], seconds| {
            let unacked = unacked.iter().map(|&(tag, consumer)| (tag, (Id(consumer), Tag(1)))).collect();
            times.check(&unacked, at(seconds), || [(Id(2), timeout)].into())
        };
        assert_eq!(check(&[(1, 1), (2, 2)], 0), Check::Passed(Some(at(1))));
        assert_eq!(check(&[(1, 1), (2, 2)], 1), Check::Passed(Some(at(5))));
        assert_eq!(check(&[(1, 1), (3, 2)], 5), Check::Passed(Some(at(6))), "the second was acked in time");
        assert_eq!(check(&[(1, 1), (3, 2)], 6), Check::Passed(Some(at(10))));
        assert_eq!(check(&[(1, 1), (3, 2)], 10), Check::TimedOut(timeout));
        assert_eq!(check(&[], 11), Check::Passed(None));
    }
}
