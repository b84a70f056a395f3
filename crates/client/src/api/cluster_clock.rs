//! A client's estimate of the cluster's elapsed time, for request deadlines.

use std::time::Duration;

use super::client::Client;
use super::manage::mismatch;
use crate::error::Error;
use restante_proto::Time;
use restante_proto::request::operation::{Operation, Outcome};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// A reading is renewed at this age, which bounds the error from clock drift and from a reply that was delayed.
const READING_AGE_MAX: Duration = Duration::from_secs(5);

/// A lower bound on the cluster's elapsed time: a reading of it plus the local monotonic time since.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterClock {
    time: Time,
    asked: Instant,
    answered: Instant,
}

impl Client {
    /// Returns the cluster's elapsed time, to which [`ClientInfo::last_seen`](crate::ClientInfo::last_seen) refers. It needs
    /// no permission, and costs a log entry.
    ///
    /// # Errors
    /// A timeout.
    pub async fn elapsed_time(&self) -> Result<Time, Error> {
        Ok(ClusterClock::read(self).await?.time)
    }
}

impl ClusterClock {
    /// Takes a reading, which costs a log entry.
    pub async fn read(client: &Client) -> Result<Self, Error> {
        let asked = runtime::now();
        match client.operate(Operation::ReadClock).await? {
            Outcome::Clock(time) => Ok(Self { time, asked, answered: runtime::now() }),
            other => Err(mismatch(&other)),
        }
    }

    /// The cluster's elapsed time at the local instant `at`.
    pub fn time_at(self, at: Instant) -> Time {
        Time(self.time.0.saturating_add(millis(at.saturating_duration_since(self.answered))))
    }

    pub fn is_stale(self) -> bool {
        runtime::now().saturating_duration_since(self.asked) > READING_AGE_MAX
    }

    /// Replaces this reading with a `newer` one. If that was answered slowly it is far behind, so the old estimate is
    /// kept as far as the newer reading allows.
    pub fn update(&mut self, newer: Self) {
        let latest = newer.time.0.saturating_add(millis(newer.answered.saturating_duration_since(newer.asked)));
        *self = Self { time: self.time_at(newer.answered).clamp(newer.time, Time(latest)), ..newer };
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reading_keeps_the_better_estimate() {
        let start = runtime::now();
        let at = |ms| start + Duration::from_millis(ms);
        let reading =
            |time, asked, answered| ClusterClock { time: Time(time), asked: at(asked), answered: at(answered) };
        // The first reading predicts 7000. The second one puts the truth between its time and 900 ms later.
        for (time, expected) in [(6100, 7000), (8000, 8000), (5000, 5900)] {
            let mut clock = reading(1000, 0, 0);
            clock.update(reading(time, 5100, 6000));
            assert_eq!(clock.time_at(at(6010)), Time(expected + 10));
        }
    }
}
