//! Deadlines of delays, scheduled deliveries and TTLs.

use restante_proto::{Stamp, Time, Timestamp};
use serde::{Deserialize, Serialize};

/// Set in a deadline that is an instant in UTC.
const UTC_FLAG: u64 = 1 << 63;

/// A point in elapsed time, or an instant in UTC. Only the latter moves when UTC is corrected.
///
/// It is packed into 64 bits to keep messages and checkpoint keys small. All deadlines in elapsed time sort first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Deadline(pub u64);

impl Deadline {
    /// The earliest deadline on each clock.
    pub const EARLIEST: [Self; 2] = [Self(0), Self(UTC_FLAG)];

    /// The last deadline of all, which is never reached.
    pub const NEVER: Self = Self(u64::MAX);

    pub fn is_utc(self) -> bool {
        self.0 & UTC_FLAG != 0
    }

    pub fn elapsed(time: Time) -> Self {
        Self(time.0.min(!UTC_FLAG))
    }

    pub fn utc(instant: Timestamp) -> Self {
        Self(instant.0.min(!UTC_FLAG) | UTC_FLAG)
    }

    /// The deadline `millis` milliseconds later on the same clock.
    pub fn plus_ms(self, millis: u64) -> Self {
        Self((self.0 & !UTC_FLAG).saturating_add(millis).min(!UTC_FLAG) | (self.0 & UTC_FLAG))
    }

    /// Milliseconds from `now` to the deadline; negative if it has passed.
    pub fn remaining_ms(self, now: Stamp) -> i64 {
        let now = if self.0 & UTC_FLAG == 0 { now.elapsed.0 } else { now.utc.0 };
        (self.0 & !UTC_FLAG) as i64 - now.min(!UTC_FLAG) as i64
    }

    /// The deadline in elapsed time, unless UTC is corrected after `now`.
    pub fn to_elapsed(self, now: Stamp) -> Time {
        Time(now.elapsed.0.saturating_add_signed(self.remaining_ms(now)))
    }

    /// The deadline in UTC, unless UTC is corrected after `now`.
    pub fn to_utc(self, now: Stamp) -> Timestamp {
        Timestamp(now.utc.0.saturating_add_signed(self.remaining_ms(now))).min(Timestamp::MAX)
    }
}
