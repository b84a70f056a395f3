//! Compares the stamps of applied entries with the simulation's true time.
//!
//! Every timer follows these stamps, and `model` checks that it fires at the right one. So no timer is early if
//! elapsed time never gains on true time between two entries, and none is late if it never loses.

use std::collections::BTreeMap;

use restante_proto::storage::batch::EntryHeader;
use restante_proto::wire::frame;
use restante_runtime::Event;

use super::tolerance::Tolerance;
use crate::plan::EPOCH_MS;

/// Tracks how far elapsed time is from true time.
#[derive(Debug, Default)]
pub(crate) struct ClockChecker {
    /// The true time at which each stamp was first made, until an entry with a later one is applied.
    stamped: BTreeMap<(u64, u64), u64>,
    /// The index of the last entry checked.
    index: u64,
    /// The entries at which elapsed time was furthest behind and furthest ahead.
    extremes: Option<(Point, Point)>,
}

/// The elapsed time of an entry, and the true time at which it was stamped.
#[derive(Debug, Clone, Copy)]
struct Point {
    elapsed_ms: u64,
    true_ms: u64,
}

impl Point {
    /// Milliseconds that elapsed time has gained on true time since `earlier`.
    fn gain_since(self, earlier: Self) -> i128 {
        let lead = |point: Self| i128::from(point.elapsed_ms) - i128::from(point.true_ms);
        lead(self) - lead(earlier)
    }
}

impl ClockChecker {
    /// Checks one event. `true_ms` is the time since the start of the run.
    ///
    /// # Errors
    /// Fails if an applied entry's stamp is further from true time than `tolerance` allows.
    pub(crate) fn read(&mut self, event: &Event, true_ms: u64, tolerance: Tolerance) -> Result<(), String> {
        match event {
            Event::EntryStamped { elapsed_ms, utc_ms } => {
                self.stamped.entry((*elapsed_ms, *utc_ms)).or_insert(true_ms);
                Ok(())
            }
            Event::EntryEffects(entry) if entry.index > self.index => {
                self.index = entry.index;
                let Ok((header, _)) = frame::take::<EntryHeader>(&entry.entry) else { return Ok(()) };
                let stamp = (header.time.elapsed.0, header.time.utc.0);
                let Some(true_ms) = self.stamped.get(&stamp).copied() else { return Ok(()) };
                self.stamped = self.stamped.split_off(&(stamp.0, 0));
                self.check(Point { elapsed_ms: stamp.0, true_ms }, stamp.1, tolerance)
            }
            _ => Ok(()),
        }
    }

    fn check(&mut self, point: Point, utc_ms: u64, tolerance: Tolerance) -> Result<(), String> {
        let index = self.index;
        let at = point.true_ms;
        let utc_error = i128::from(utc_ms) - i128::from(EPOCH_MS + at);
        if !tolerance.allows(utc_error) {
            return Err(format!("entry {index} was stamped at {at} ms with a UTC that is off by {utc_error:+} ms"));
        }
        let (behind, ahead) = self.extremes.get_or_insert((point, point));
        for earlier in [*behind, *ahead] {
            let gain = point.gain_since(earlier);
            if !tolerance.allows(gain) {
                let since = earlier.true_ms;
                let effect = if gain > 0 { "early" } else { "late" };
                return Err(format!(
                    "elapsed time went off by {gain:+} ms between {since} ms and entry {index} at {at} ms, so timers \
                     fire {effect}"
                ));
            }
        }
        if point.gain_since(*behind) < 0 {
            *behind = point;
        }
        if point.gain_since(*ahead) > 0 {
            *ahead = point;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::storage::batch::encode_entry;
    use restante_proto::{Stamp, Time, Timestamp};
    use restante_runtime::event::EntryEffects;

    use super::*;

    /// Stamps and applies entries, given as true time, elapsed time and the error of UTC.
    fn read(entries: &[(u64, u64, i64)]) -> Result<(), String> {
        let mut checker = ClockChecker::default();
        let tolerance = Tolerance { early_ms: 10, late_ms: 100 };
        (1..).zip(entries).try_for_each(|(index, &(true_ms, elapsed_ms, utc_error))| {
            let utc_ms = (EPOCH_MS + true_ms).saturating_add_signed(utc_error);
            checker.read(&Event::EntryStamped { elapsed_ms, utc_ms }, true_ms, tolerance)?;
            let stamp = Stamp { elapsed: Time(elapsed_ms), utc: Timestamp(utc_ms), utc_error_ms: 0 };
            let entry = EntryEffects { index, entry: encode_entry(stamp, &[]).to_vec(), ..EntryEffects::default() };
            checker.read(&Event::EntryEffects(Box::new(entry)), true_ms + 5000, tolerance)
        })
    }

    #[test]
    fn stamps_must_follow_true_time() {
        assert_eq!(read(&[(500, 0, 0), (1500, 1010, 10), (60_500, 59_910, -100)]), Ok(()));
        for (entries, expected) in [
            // The clock stood still during an outage.
            (&[(500, 0, 0), (20_500, 5000, 0)][..], "fire late"),
            // Small errors add up.
            (&[(0, 0, 0), (100, 106, 0), (200, 212, 0)], "fire early"),
            // The clock fell behind and caught up.
            (&[(0, 0, 0), (1000, 950, 0), (2000, 2000, 0)], "fire early"),
            (&[(0, 0, 11)], "UTC that is off by +11"),
            (&[(0, 0, -101)], "UTC that is off by -101"),
        ] {
            assert!(read(entries).is_err_and(|text| text.contains(expected)), "{entries:?}");
        }
    }
}
