//! The cluster's two clocks: elapsed time for durations, and UTC for timestamps and scheduled instants.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};

use super::types::Time;

/// An instant in UTC, in milliseconds since the Unix epoch. It is displayed and parsed as RFC 3339.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The last millisecond of the year 9999, which is the latest instant that RFC 3339 can express.
    pub const MAX: Self = Self(253_402_300_799_999);

    /// The instant `millis` milliseconds later, or [`Self::MAX`] if that is earlier.
    #[must_use]
    pub fn plus_ms(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis)).min(Self::MAX)
    }
}

/// Rounds up to a millisecond, so that nothing scheduled for the result happens before `time`. An instant outside the
/// years 1970 to 9999 becomes the nearest one inside.
impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let millis = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().div_ceil(1_000_000);
        Self(0).plus_ms(u64::try_from(millis).unwrap_or(u64::MAX))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(timestamp: Timestamp) -> Self {
        UNIX_EPOCH + Duration::from_millis(timestamp.min(Timestamp::MAX).0)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::from_timestamp_millis(self.0.min(Self::MAX.0) as i64).unwrap_or_default();
        f.pad(&time.to_rfc3339_opts(SecondsFormat::Millis, true))
    }
}

/// A string that is not an RFC 3339 timestamp.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid timestamp {given:?}: use RFC 3339, such as 2030-01-31T09:00:00Z or 2030-01-31T10:00:00+01:00")]
pub struct BadTimestamp {
    /// The rejected string, truncated to 80 characters.
    pub given: String,
}

/// Rounds like the conversion from [`SystemTime`].
impl FromStr for Timestamp {
    type Err = BadTimestamp;

    fn from_str(text: &str) -> Result<Self, BadTimestamp> {
        let time =
            DateTime::parse_from_rfc3339(text).map_err(|_| BadTimestamp { given: text.chars().take(80).collect() })?;
        let millis = time.timestamp_millis() + i64::from(!time.timestamp_subsec_nanos().is_multiple_of(1_000_000));
        Ok(Self(0).plus_ms(u64::try_from(millis).unwrap_or(0)))
    }
}

/// The time that the leader puts on a log entry. Applying the entry reads no other clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Elapsed time. It never decreases and includes outages.
    pub elapsed: Time,
    /// UTC. It steps in either direction when the wall clocks of a majority are corrected.
    pub utc: Timestamp,
    /// How far `utc` may be behind, in milliseconds. It is 0 unless the voters' clocks disagree with no majority to
    /// settle it. The next leader subtracts it when it measures the time since this stamp by wall clocks.
    pub utc_error_ms: u64,
}

impl Stamp {
    /// The stamp `millis` milliseconds later, if UTC is not corrected meanwhile.
    #[must_use]
    pub fn plus_ms(self, millis: u64) -> Self {
        Self { elapsed: Time(self.elapsed.0.saturating_add(millis)), utc: self.utc.plus_ms(millis), ..self }
    }

    /// The stamp `millis` milliseconds earlier.
    #[must_use]
    pub fn minus_ms(self, millis: u64) -> Self {
        let elapsed = self.elapsed.0.saturating_sub(millis);
        let utc = self.utc.0.saturating_sub(millis);
        Self { elapsed: Time(elapsed), utc: Timestamp(utc), ..self }
    }
}

/// The stamp of a cluster that was bootstrapped at the Unix epoch, where both clocks read the same.
impl From<Time> for Stamp {
    fn from(elapsed: Time) -> Self {
        Self::default().plus_ms(elapsed.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc_3339() {
        assert_eq!(Timestamp(1_700_000_000_120).to_string(), "2023-11-14T22:13:20.120Z");
        assert_eq!(Timestamp(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
        for (text, millis) in [
            ("2023-11-14T22:13:20Z", 1_700_000_000_000),
            ("2023-11-15T00:13:20.12+02:00", 1_700_000_000_120),
            ("2023-11-14T22:13:20.0001Z", 1_700_000_000_001),
            ("1900-01-01T00:00:00Z", 0),
            ("9999-12-31T23:59:59-10:00", Timestamp::MAX.0),
        ] {
            assert_eq!(text.parse(), Ok(Timestamp(millis)), "{text}");
        }
        for bad in ["", "tomorrow", "1700000000", "2023-11-14", "2023-11-14T22:13:20", "2023-02-30T00:00:00Z"] {
            assert!(bad.parse::<Timestamp>().is_err(), "{bad}");
        }
    }

    #[test]
    fn system_time_is_rounded_up() {
        assert_eq!(Timestamp::from(UNIX_EPOCH + Duration::from_micros(1001)), Timestamp(2));
        assert_eq!(Timestamp::from(UNIX_EPOCH - Duration::from_secs(1)), Timestamp(0));
        assert_eq!(Timestamp::from(SystemTime::from(Timestamp(u64::MAX))), Timestamp::MAX);
    }
}
