//! Derives the cluster's time from the clocks of a majority of voters. Pure: the caller supplies every reading.
//!
//! A timer fires early if elapsed time ever gains on real time, whether by running ahead or by falling behind and then
//! catching up. So elapsed time never catches up:
//!
//! * **A term starts** from the last stamp in the log, plus the time since then that a majority has measured. This is
//!   the only place where wall clocks move elapsed time, and it is how an outage is counted.
//! * **During a term**, elapsed time follows the leader's monotonic clock, corrected to the rate of the majority's.
//! * **UTC** advances with elapsed time, and is corrected as far as a majority of wall clocks is ahead or behind.
//!
//! A follower's reading was taken at an unknown point of a round trip. The leader's own clocks are used as long as they
//! agree with that range, so correct clocks yield exact stamps on a network of any speed.

use std::collections::BTreeMap;

use restante_proto::{ReplicaId, Stamp, Timestamp};

use crate::raft::ClockReading;

/// A voter's lead or lag in monotonic time is forgotten beyond this, so that slow drift cannot add up to a step.
const DRIFT_MEMORY_MS: i64 = 1000;
/// A wall clock that is this far before the last stamp is known to be wrong.
const BEFORE_LAST_STAMP_MS: u64 = 1000;
/// Each of two readings is truncated to whole milliseconds.
const ROUNDING_MS: i64 = 1;

/// A voter's reading, taken between two uptimes of the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Report {
    pub reading: ClockReading,
    pub sent_ms: u64,
    pub received_ms: u64,
}

impl Report {
    /// The leader's own reading.
    pub fn own(reading: ClockReading) -> Self {
        Self { reading, sent_ms: reading.uptime_ms, received_ms: reading.uptime_ms }
    }

    /// Bounds on the voter's uptime minus the leader's.
    fn offset(&self) -> (i64, i64) {
        let uptime = signed(self.reading.uptime_ms);
        (uptime - signed(self.received_ms) - ROUNDING_MS, uptime - signed(self.sent_ms) + ROUNDING_MS)
    }
}

/// What the leader knows about one voter's clocks.
#[derive(Debug)]
struct Voter {
    report: Report,
    /// Bounds on the voter's uptime minus the leader's, narrowed by every report.
    offset: (i64, i64),
    /// Milliseconds that the voter's monotonic clock has gained on the leader's.
    gain_ms: i64,
}

impl Voter {
    /// Takes in a new report. Returns the gain that it proves, which is 0 if it agrees with the earlier ones.
    fn absorb(&mut self, report: Report) -> i64 {
        let (low, high) = self.offset;
        let (new_low, new_high) = report.offset();
        let gain = (new_low - high).max(0) + (new_high - low).min(0);
        self.offset = (low.clamp(new_low, new_high), high.clamp(new_low, new_high));
        self.gain_ms += gain;
        self.report = report;
        gain
    }

    /// Bounds on the voter's wall clock at the leader's uptime `now_ms`.
    fn wall_bounds(&self, now_ms: u64) -> (i64, i64) {
        let reading = &self.report.reading;
        let base = signed(reading.wall.0) - signed(reading.uptime_ms) + signed(now_ms);
        (base + self.offset.0 - ROUNDING_MS, base + self.offset.1 + ROUNDING_MS)
    }

    /// The voter's clocks at the moment of the leader's reading `own`. The wall clock is the leader's if the two may be
    /// equal. Otherwise both clocks are lower bounds.
    fn reading_at(&self, own: &ClockReading) -> ClockReading {
        let (low, high) = self.wall_bounds(own.uptime_ms);
        let wall = if (low..=high).contains(&signed(own.wall.0)) { own.wall } else { Timestamp(unsigned(low)) };
        ClockReading { uptime_ms: unsigned(signed(own.uptime_ms) + self.offset.0), wall, ..self.report.reading }
    }
}

/// The clock of one leader in one term.
#[derive(Debug)]
pub(super) struct MajorityClock {
    /// The last stamp of the earlier terms.
    previous: Stamp,
    voters: BTreeMap<ReplicaId, Voter>,
    /// Milliseconds that the majority's monotonic clocks have gained on the leader's.
    gain_ms: i64,
    /// The leader's uptime at the last update.
    now_ms: u64,
    /// `None` until a majority has reported.
    running: Option<Running>,
}

#[derive(Debug, Clone, Copy)]
struct Running {
    /// Elapsed time minus the leader's uptime and the majority's gain.
    base_ms: i64,
    time: Stamp,
}

impl MajorityClock {
    /// Creates the clock of a term whose predecessors' last stamp is `previous`.
    pub fn new(previous: Stamp) -> Self {
        Self { previous, voters: BTreeMap::new(), gain_ms: 0, now_ms: 0, running: None }
    }

    /// The time as of the last update, or `None` if no majority has reported yet.
    pub fn stamp(&self) -> Option<Stamp> {
        self.running.map(|running| running.time)
    }

    /// By how many milliseconds each voter's wall clock is at least ahead of UTC, or behind if negative.
    pub fn skews(&self) -> BTreeMap<ReplicaId, i64> {
        let Some(time) = self.stamp() else { return BTreeMap::new() };
        let utc = signed(time.utc.0);
        let skew = |(id, voter): (&ReplicaId, &Voter)| {
            let (low, high) = voter.wall_bounds(self.now_ms);
            (*id, utc.clamp(low, high) - utc)
        };
        self.voters.iter().map(skew).collect()
    }

    /// Advances the clock to the leader's reading `own`.
    ///
    /// `reports` holds the latest report of each of the `voter_count` voters that has one. A report older than
    /// `max_age_ms` counts only if it is needed for a majority.
    pub fn update(&mut self, own: &ClockReading, reports: &[(ReplicaId, Report)], voter_count: usize, max_age_ms: u64) {
        self.now_ms = own.uptime_ms;
        let quorum = voter_count / 2 + 1;
        let (updated, largest_gain) = self.absorb(reports, max_age_ms);
        let mut heard: Vec<&Voter> = self.voters.values().collect();
        heard.sort_by_key(|voter| std::cmp::Reverse(voter.report.received_ms));
        let recent = heard.iter().filter(|voter| voter.report.received_ms + max_age_ms >= own.uptime_ms).count();
        if heard.len() < quorum {
            return;
        }
        heard.truncate(recent.max(quorum));

        // Speed up only by a gain that was just measured. A voter that returns with an old lead must not cause a step.
        self.gain_ms = reached_by(quorum, heard.iter().map(|voter| voter.gain_ms)).min(self.gain_ms + largest_gain);
        let monotonic_ms = signed(own.uptime_ms) + self.gain_ms;
        let readings: Vec<ClockReading> = heard.iter().map(|voter| voter.reading_at(own)).collect();
        let Running { base_ms, time } = self.running.unwrap_or_else(|| {
            let time = self.previous.plus_ms(time_between_terms(self.previous, &readings, quorum));
            Running { base_ms: signed(time.elapsed.0) - monotonic_ms, time }
        });
        let time = time.plus_ms(unsigned(base_ms + monotonic_ms).saturating_sub(time.elapsed.0));

        // A majority has reached `earliest`, and a majority has not passed `latest`. Each includes a correct clock.
        let walls = || readings.iter().map(|reading| reading.wall);
        let earliest = reached_by(quorum, walls());
        let latest = reached_by(readings.len() + 1 - quorum, walls());
        let utc = time.utc.clamp(earliest, latest).min(Timestamp::MAX);
        self.running = Some(Running { base_ms, time: Stamp { utc, utc_error_ms: latest.0 - utc.0, ..time } });

        for (_, voter) in self.voters.iter_mut().filter(|(id, _)| updated.contains(id)) {
            voter.gain_ms = voter.gain_ms.clamp(self.gain_ms - DRIFT_MEMORY_MS, self.gain_ms + DRIFT_MEMORY_MS);
        }
    }

    /// Takes in the reports. Returns the voters whose report is new, and the largest gain that any of them proves
    /// over at most `max_age_ms`.
    fn absorb(&mut self, reports: &[(ReplicaId, Report)], max_age_ms: u64) -> (Vec<ReplicaId>, i64) {
        self.voters.retain(|id, voter| {
            reports.iter().any(|(other, report)| other == id && report.reading.boot == voter.report.reading.boot)
        });
        let mut updated = Vec::new();
        let mut largest_gain = 0;
        for &(id, report) in reports {
            let voter =
                self.voters.entry(id).or_insert(Voter { report, offset: report.offset(), gain_ms: self.gain_ms });
            if voter.report != report {
                let was_away = report.received_ms > voter.report.received_ms + max_age_ms;
                let gain = voter.absorb(report);
                if !was_away {
                    largest_gain = largest_gain.max(gain);
                }
                updated.push(id);
            }
        }
        (updated, largest_gain)
    }
}

/// A lower bound on the milliseconds since `last`, provided that the clocks in `reading` are correct. The monotonic
/// clock covers the time since the server applied the stamp; only the wall clock covers a restart.
pub(super) fn time_since(last: Stamp, reading: &ClockReading) -> u64 {
    if last == Stamp::default() {
        // Elapsed time starts with the first stamp.
        return 0;
    }
    // A server that has applied nothing also reports 0.
    let has_applied = reading.applied == last.elapsed && last.elapsed.0 > 0;
    let by_monotonic = if has_applied { reading.uptime_ms.saturating_sub(reading.applied_at_ms) } else { 0 };
    by_monotonic.max(reading.wall.0.saturating_sub(last.utc.0.saturating_add(last.utc_error_ms)))
}

/// The longest time since `last` that at least one correct clock confirms, if only a minority is wrong.
fn time_between_terms(last: Stamp, readings: &[ClockReading], quorum: usize) -> u64 {
    // A wall clock that was reset, as by a power cut, is one of that minority. The others need one confirmation less.
    let is_reset = |reading: &&ClockReading| reading.wall.plus_ms(BEFORE_LAST_STAMP_MS) < last.utc;
    let reset = readings.iter().filter(is_reset).count();
    // If a majority is before the last stamp, UTC was corrected instead.
    let excluded = if reset < quorum { reset } else { 0 };
    let trusted = readings.iter().filter(|reading| excluded == 0 || !is_reset(reading));
    reached_by(quorum - excluded, trusted.map(|reading| time_since(last, reading)))
}

/// The largest value that `count` of `values` have reached. `count` must be between 1 and their number.
fn reached_by<T: Ord + Copy>(count: usize, values: impl Iterator<Item = T>) -> T {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values[values.len() - count]
}

/// Converts milliseconds for signed arithmetic. The limit keeps sums of a peer's values from overflowing.
fn signed(millis: u64) -> i64 {
    millis.min(Timestamp::MAX.0) as i64
}

fn unsigned(millis: i64) -> u64 {
    millis.max(0) as u64
}

#[cfg(test)]
mod tests;
