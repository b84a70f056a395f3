//! Counts the messages that enter and leave a destination, and measures their recent rates.

use restante_proto::Time;
use restante_proto::request::query::{Counters, Rates};
use serde::{Deserialize, Serialize};

use crate::index::reason::ReleaseReason;

/// A rate is the average over one to two intervals of this length, in milliseconds.
const RATE_INTERVAL_MS: u64 = 5000;

/// A message that still fails after this many deliveries is in a loop.
const LOOPING_DELIVERIES: u32 = 20;

/// The totals at the start of an interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    time: Time,
    received: u64,
    acked: u64,
}

/// The counters of one destination or cursor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meter {
    received: u64,
    acked: u64,
    /// The starts of the previous and the current interval.
    marks: [Mark; 2],
    /// The other counters, which stay 0 for most inboxes.
    others: Option<Box<Counters>>,
}

impl Meter {
    pub fn receive(&mut self, now: Time, count: u64) {
        self.advance(now);
        self.received = self.received.wrapping_add(count);
    }

    pub fn end(&mut self, now: Time, reason: ReleaseReason, count: u64) {
        if reason == ReleaseReason::Acked {
            self.advance(now);
            self.acked = self.acked.wrapping_add(count);
        } else {
            reason.add_to(self.others.get_or_insert_default(), count);
        }
    }

    pub fn counters(&self) -> Counters {
        Counters { received: self.received, acked: self.acked, ..self.others.as_deref().copied().unwrap_or_default() }
    }

    /// Number of messages that were received and have not ended.
    pub fn held(&self) -> u64 {
        self.received.saturating_sub(self.counters().ended())
    }

    pub fn rates(&self, now: Time) -> Rates {
        let [start, _] = self.marks_at(now);
        let millis = now.0.saturating_sub(start.time.0).max(1000);
        let per_minute = |total: u64, before: u64| total.wrapping_sub(before).saturating_mul(60_000) / millis;
        Rates {
            received_per_minute: per_minute(self.received, start.received),
            acked_per_minute: per_minute(self.acked, start.acked),
        }
    }

    #[inline]
    fn advance(&mut self, now: Time) {
        if now.0.saturating_sub(self.marks[1].time.0) >= RATE_INTERVAL_MS {
            self.marks = self.marks_at(now);
        }
    }

    fn marks_at(&self, now: Time) -> [Mark; 2] {
        let current = Mark { time: now, received: self.received, acked: self.acked };
        match now.0.saturating_sub(self.marks[1].time.0) / RATE_INTERVAL_MS {
            0 => self.marks,
            1 => [self.marks[1], current],
            // Nothing has happened for a whole interval.
            _ => [current; 2],
        }
    }
}

/// What this server has observed of one destination or topic.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// Its position in `Activity::touched`, if the item there has its id.
    pub(in crate::catalog) slot: u32,
    /// Its position in `Logs::appended`, if the item there has its id.
    pub appended_slot: u32,
    /// An offset that has been the first of its log, and when that message entered it. The offset 0 means unknown.
    pub oldest: (u64, Time),
    /// Counts, as received, the messages that a client has sent or that were published to a topic without a log.
    pub sends: Option<Box<Meter>>,
    /// When a consumer or an operator last ended one of its messages, or it stopped being empty. 0 until that has happened.
    pub progress_at: Time,
    /// Allocated by the first failure or loss.
    pub setbacks: Option<Box<Setbacks>>,
}

/// The signs that the messages of a destination fail or vanish.
#[derive(Debug, Default)]
pub(crate) struct Setbacks {
    /// Number of failed deliveries since the last ack, and the times of the first and the latest.
    pub failures: u64,
    pub first_failure_at: Time,
    pub last_failure_at: Time,
    /// The offset of the message that has last failed after very many deliveries, and when that was.
    pub looping: Option<(u64, Time)>,
    /// When a message last started over at the default delivery limit of a quorum queue.
    pub exhausted_at: Option<Time>,
    /// Number of messages that have expired or were dropped since the last ack, and the time of the latest.
    pub lost: u64,
    pub last_loss_at: Time,
}

impl Observed {
    /// Notes that a consumer or an operator has ended a message.
    #[inline]
    pub fn note_progress(&mut self, now: Time) {
        self.progress_at = now;
        if let Some(setbacks) = &mut self.setbacks {
            setbacks.failures = 0;
            setbacks.lost = 0;
        }
    }

    /// Notes that the message at `offset` has come back from a consumer without an ack, after `deliveries` deliveries.
    pub fn note_failure(&mut self, offset: u64, deliveries: u32, now: Time) {
        let setbacks = self.setbacks.get_or_insert_default();
        if setbacks.failures == 0 {
            setbacks.first_failure_at = now;
        }
        setbacks.failures += 1;
        setbacks.last_failure_at = now;
        if deliveries >= LOOPING_DELIVERIES {
            setbacks.looping = Some((offset, now));
        }
    }

    /// Notes that the message at `offset` has started over at the default delivery limit.
    pub fn note_exhaustion(&mut self, offset: u64, now: Time) {
        let setbacks = self.setbacks.get_or_insert_default();
        setbacks.looping = Some((offset, now));
        setbacks.exhausted_at = Some(now);
    }

    /// Notes that `count` messages have expired or were dropped.
    pub fn note_loss(&mut self, count: u64, now: Time) {
        let setbacks = self.setbacks.get_or_insert_default();
        setbacks.lost += count;
        setbacks.last_loss_at = now;
    }

    /// The recent rate of [`Self::sends`].
    pub fn sends_per_minute(&self, now: Time) -> u64 {
        self.sends.as_ref().map_or(0, |meter| meter.rates(now).received_per_minute)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_recent_traffic_and_falls_to_zero() {
        let mut meter = Meter::default();
        (100..130).for_each(|second| meter.receive(Time(second * 1000), 10));
        assert_eq!(meter.rates(Time(130_000)).received_per_minute, 600);
        assert_eq!(meter.rates(Time(140_000)), Rates::default());
        assert_eq!(meter.counters().received, 300);
    }
}
