//! Computes when schedules are due. Pure: the zone data is part of the binary.
//!
//! Only the leader's results enter the log, so the state machine does not depend on this crate.
//! `docs/reference/schedules.md` specifies the syntax and what happens when the clocks change.

mod expression;
mod zoned;

use std::iter::successors;
use std::num::NonZeroU64;

use restante_proto::job::schedule::{MissedPolicy, Timing};
use restante_proto::limits::{MISSED_COUNTED_MAX, STEP_OCCURRENCES_MAX};
use restante_proto::{ErrorCode, Timestamp};

use crate::zoned::ZonedCron;

/// The occurrences of one [`Timing`].
#[derive(Debug, Clone)]
pub struct Calendar(Rule);

#[derive(Debug, Clone)]
enum Rule {
    Interval { every_ms: NonZeroU64 },
    Cron(Box<ZonedCron>),
}

/// The fields of a [`ScheduleStep`](restante_proto::job::schedule::ScheduleStep) that depend on the calendar.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Due {
    /// Number of missed occurrences that are left out, and the last of them. For a cron expression, the number is at most
    /// [`MISSED_COUNTED_MAX`].
    pub missed: Option<(u64, Timestamp)>,
    /// The occurrences to send, ascending; at most [`STEP_OCCURRENCES_MAX`].
    pub occurrences: Vec<Timestamp>,
    /// The first occurrence after those, which may be due already.
    pub next: Option<Timestamp>,
}

impl Calendar {
    /// Parses a timing.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with the expression or the zone that is wrong. An expression that never occurs, such
    /// as one for February 30, is wrong too.
    pub fn new(timing: &Timing) -> Result<Self, ErrorCode> {
        let rule = match timing {
            Timing::Interval { every_ms } => NonZeroU64::new(*every_ms)
                .map(|every_ms| Rule::Interval { every_ms })
                .ok_or_else(|| "a schedule's interval cannot be 0 ms; use 1 second or more".to_owned()),
            Timing::Cron { expression, zone } => ZonedCron::new(expression, zone).map(Box::new).map(Rule::Cron),
        };
        rule.map(Self).map_err(ErrorCode::InvalidSetting)
    }

    /// The work that this calendar has done so far, in units of one day that a search examines. A rare cron expression takes
    /// thousands for each occurrence.
    pub fn work(&self) -> u64 {
        match &self.0 {
            Rule::Interval { .. } => 0,
            Rule::Cron(cron) => cron.work.get(),
        }
    }

    /// The occurrences after `instant`, strictly ascending. Whether an instant is one does not depend on `instant`.
    ///
    /// They end in the last days of the year 9999.
    pub fn after(&self, instant: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.between(instant, Timestamp::MAX)
    }

    /// What is due at `now`, if everything up to `handled_up_to` is done.
    ///
    /// An occurrence is missed if it is more than `missed_after_ms` before `now`. The occurrences that are sent or left
    /// out are after `handled_up_to` and not after `now`.
    pub fn due(&self, handled_up_to: Timestamp, now: Timestamp, policy: MissedPolicy, missed_after_ms: u64) -> Due {
        let just_before = |instant: Timestamp| Timestamp(instant.0.saturating_sub(1));
        let missed_up_to = just_before(Timestamp(now.0.saturating_sub(missed_after_ms))).min(Timestamp::MAX);
        let last_left_out = match policy {
            MissedPolicy::All => None,
            MissedPolicy::Skip => self.last(handled_up_to, missed_up_to),
            MissedPolicy::Latest => {
                self.last(handled_up_to, missed_up_to).and_then(|latest| self.last(handled_up_to, just_before(latest)))
            }
        };
        let mut rest = self.after(last_left_out.unwrap_or(handled_up_to)).peekable();
        let occurrences = std::iter::from_fn(|| rest.next_if(|at| *at <= now)).take(STEP_OCCURRENCES_MAX).collect();
        let missed = last_left_out.map(|last| (self.count(handled_up_to, last), last));
        Due { missed, occurrences, next: rest.next() }
    }

    /// The occurrences after `after`, up to and including `up_to`. The methods below take the same range.
    fn between(&self, after: Timestamp, up_to: Timestamp) -> impl Iterator<Item = Timestamp> {
        successors(self.first(after, up_to), move |previous| self.first(*previous, up_to))
    }

    fn first(&self, after: Timestamp, up_to: Timestamp) -> Option<Timestamp> {
        match &self.0 {
            Rule::Interval { every_ms } => {
                let multiple = (after.0 - after.0 % *every_ms).checked_add(every_ms.get())?;
                Some(Timestamp(multiple)).filter(|at| *at <= up_to)
            }
            Rule::Cron(cron) => {
                // Any `u64` of milliseconds fits an `i64` of seconds.
                let second = cron.first((after.0 / 1000) as i64 + 1, (up_to.0 / 1000) as i64 + 1)?;
                Some(Timestamp(second as u64 * 1000))
            }
        }
    }

    /// Bisects the range, so that a year of occurrences takes about 35 searches.
    fn last(&self, after: Timestamp, mut up_to: Timestamp) -> Option<Timestamp> {
        let mut found = self.first(after, up_to)?;
        while found < up_to {
            let middle = Timestamp(found.0.midpoint(up_to.0));
            match self.first(middle, up_to) {
                Some(later) => found = later,
                None => up_to = middle,
            }
        }
        Some(found)
    }

    fn count(&self, after: Timestamp, up_to: Timestamp) -> u64 {
        match &self.0 {
            Rule::Interval { every_ms } => up_to.0 / *every_ms - after.0 / *every_ms,
            Rule::Cron(_) => self.between(after, up_to).take(MISSED_COUNTED_MAX as usize).count() as u64,
        }
    }
}
