//! Places the matches of a cron expression on the time line of a zone.
//!
//! The search visits one period between two clock changes at a time. Within a period the UTC offset is constant, so it
//! covers one range of local times:
//!
//! - For an expression with a wildcard, that range is what the clock shows during the period.
//! - For a fixed time, it starts where the previous period's range ended. So it includes the local times that were skipped,
//!   which occur when the period starts, and excludes those that are repeated.
//!
//! Instants are seconds since the Unix epoch.

use std::cell::Cell;

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use restante_proto::limits::CRON_BYTES_MAX;

use crate::expression::{DAY_SECONDS, Expression};

/// A search gives up after this many seconds. The rarest date, February 29 on a given weekday, recurs within 40 years.
const SEARCH_SECONDS_MAX: i64 = 41 * 366 * DAY_SECONDS;
/// 9999-12-29T00:00Z. Until then, jiff can represent the local time of every zone as a timestamp.
const END: i64 = 253_402_041_600;
/// 2040-01-01T00:00Z. An expression must occur after this instant, when a zone's latest rules are in force.
const CHECKED_FROM: i64 = 2_208_988_800;
/// The 28 years after [`CHECKED_FROM`] have every date on every day of the week.
const CYCLE_SECONDS: i64 = 28 * 366 * DAY_SECONDS;
/// The work of parsing an expression, and of one search between two clock changes, as a number of days that are examined.
const PARSE_WORK: u64 = 32;
const SEARCH_WORK: u64 = 4;

#[derive(Debug, Clone)]
pub(crate) struct ZonedCron {
    expression: Expression,
    zone: TimeZone,
    /// See [`crate::Calendar::work`].
    pub work: Cell<u64>,
}

impl ZonedCron {
    /// The error is a message for the user.
    pub fn new(text: &str, zone_name: &str) -> Result<Self, String> {
        let invalid = |reason: &str| format!("invalid cron expression {:?}: {reason}", shortened(text));
        let expression = Expression::parse(text).map_err(|reason| invalid(&reason))?;
        if expression.first(CHECKED_FROM, CHECKED_FROM + CYCLE_SECONDS).is_none() {
            return Err(invalid("it never occurs, because no date matches; change the day or the month"));
        }
        let cron = Self { expression, zone: find_zone(zone_name)?, work: Cell::new(PARSE_WORK + text.len() as u64) };
        if cron.first(CHECKED_FROM, END).is_none() {
            let reason = format!("it never occurs, because the clocks in {zone_name} skip that time; use another hour");
            return Err(invalid(&reason));
        }
        Ok(cron)
    }

    /// The first occurrence in `from..until`.
    pub fn first(&self, mut from: i64, until: i64) -> Option<i64> {
        let until = until.min(from + SEARCH_SECONDS_MAX).min(END);
        while from < until {
            let instant = Timestamp::from_second(from).ok()?;
            let offset = i64::from(self.zone.to_offset(instant).seconds());
            let change = self.zone.following(instant).next().map(|change| change.timestamp().as_second());
            let end = change.unwrap_or(until).min(until);
            let local = if self.expression.is_fixed_time { self.first_unreached(from)? } else { from + offset };
            let found = self.expression.first(local, end + offset);
            self.work.update(|work| work + SEARCH_WORK + ((found.unwrap_or(end) - from) / DAY_SECONDS).unsigned_abs());
            if let Some(found) = found {
                return Some((found - offset).max(from));
            }
            from = end;
        }
        None
    }

    /// The first local time that the clock has neither shown nor skipped before `instant`.
    fn first_unreached(&self, instant: i64) -> Option<i64> {
        let local_on_reaching = |instant: i64| {
            let offset = self.zone.to_offset(Timestamp::from_second(instant - 1).ok()?);
            Some(instant + i64::from(offset.seconds()))
        };
        let change = self.zone.preceding(Timestamp::from_second(instant).ok()?).next();
        let before_change = change.and_then(|change| local_on_reaching(change.timestamp().as_second()));
        local_on_reaching(instant).max(before_change)
    }
}

fn find_zone(name: &str) -> Result<TimeZone, String> {
    let database = TimeZoneDatabase::bundled();
    if let Some(zone) = database.get(shortened(name)).ok().filter(|zone| !zone.is_unknown()) {
        return Ok(zone);
    }
    let city = |name: &str| name.rsplit('/').next().unwrap_or(name).replace(' ', "_").to_ascii_lowercase();
    let wanted = city(shortened(name));
    let similar = database.available().find(|known| city(known.as_str()) == wanted);
    let example = similar.as_ref().map_or("Europe/Paris or UTC", |known| known.as_str());
    Err(format!("unknown time zone {:?}: use a name from the IANA database, such as {example}", shortened(name)))
}

fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(CRON_BYTES_MAX)]
}
