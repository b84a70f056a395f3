//! Cron expressions, matched against a local time that has no clock changes.
//!
//! croner parses them and decides which dates match. Its own search is not used, because that cannot be given an end: it
//! looks for February 30 until the year 5000.

use croner::parser::{CronParser, Year};
use croner::{CronPattern, Direction, TimeComponent, Weekday};
use jiff::tz::Offset;
use restante_proto::limits::CRON_BYTES_MAX;

pub(crate) const DAY_SECONDS: i64 = 24 * 60 * 60;

const WEEKDAY_ADVICE: &str = "write days of the week as names, because 1 is Sunday there and Monday here";

/// Describes a field for error messages.
struct Field {
    name: &'static str,
    /// Number of different values, which is also the largest step.
    values: u32,
    examples: &'static str,
}

const FIELDS: [Field; 6] = [
    Field { name: "second", values: 60, examples: "0 to 59, as in 30, 0,30, 10-20 or */15" },
    Field { name: "minute", values: 60, examples: "0 to 59, as in 30, 0,30, 10-20 or */15" },
    Field { name: "hour", values: 24, examples: "0 to 23, as in 9, 9-17, 22-23,0-5 or */6" },
    Field { name: "day-of-month", values: 31, examples: "1 to 31, as in 1, 1-7, */2, L, LW or 15W" },
    Field { name: "month", values: 12, examples: "1 to 12 or JAN to DEC, as in 6, JAN-MAR, 11-12,1-2 or */3" },
    Field { name: "day-of-week", values: 7, examples: "0 to 7 or SUN to SAT, as in MON-FRI, 5-7,1, MON#2 or FRIL" },
];

#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pattern: CronPattern,
    /// Whether it names times of day: neither its minute nor its hour has a wildcard.
    pub is_fixed_time: bool,
}

impl Expression {
    /// The error says what is wrong and what to do, without the expression.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > CRON_BYTES_MAX {
            return Err(format!("it has {} bytes; shorten it to {CRON_BYTES_MAX}", text.len()));
        }
        let fields = six_fields(text)?;
        for (field, text) in FIELDS.iter().zip(fields) {
            // Cron reads `*/90` as minute 0, which is never what was meant.
            let mut steps = text.split(',').filter_map(|entry| entry.split_once('/')?.1.parse::<u32>().ok());
            if let Some(step) = steps.find(|step| *step > field.values) {
                return Err(format!(
                    "the step {step} is larger than the {} values of the {} field; use an interval instead",
                    field.values, field.name
                ));
            }
        }
        let pattern = parse_fields(fields).ok_or_else(|| explain(fields))?;
        let [_, minute, hour, ..] = fields;
        Ok(Self { pattern, is_fixed_time: !has_wildcard(minute) && !has_wildcard(hour) })
    }

    /// The first match in `from..until`. All three are seconds since 1970-01-01T00:00 local time.
    pub fn first(&self, from: i64, until: i64) -> Option<i64> {
        let mut date = Offset::UTC.to_datetime(jiff::Timestamp::from_second(from).ok()?).date();
        let mut midnight = from - from.rem_euclid(DAY_SECONDS);
        while midnight < until {
            let month = date.month() as u32;
            let day = date.day() as u32;
            if self.pattern.month_match(month).ok()? {
                let weekday = Weekday::from_days_from_sunday(date.weekday().to_sunday_zero_offset() as u32);
                if self.pattern.day_match(date.year().into(), month, day, weekday).ok()?
                    && let Some(time) = self.first_time_of_day((from - midnight).max(0) as u32)
                {
                    return Some(midnight + i64::from(time)).filter(|found| *found < until);
                }
            } else {
                midnight += i64::from(date.days_in_month() - date.day()) * DAY_SECONDS;
                date = date.last_of_month();
            }
            date = date.tomorrow().ok()?;
            midnight += DAY_SECONDS;
        }
        None
    }

    /// The first matching time of day that is not before `from`, in seconds since midnight.
    fn first_time_of_day(&self, from: u32) -> Option<u32> {
        // A value past the field's end is an error, which means that there is no match.
        let next = |field, value| self.pattern.find_match_in_component(value, field, Direction::Forward).ok().flatten();
        let hour = from / 3600;
        let minute = from / 60 % 60;
        let second = from % 60;
        let in_hour = next(TimeComponent::Hour, hour) == Some(hour);
        let in_minute = in_hour && next(TimeComponent::Minute, minute) == Some(minute);
        let (hour, minute, second) = if in_minute && let Some(second) = next(TimeComponent::Second, second) {
            (hour, minute, second)
        } else if in_hour && let Some(minute) = next(TimeComponent::Minute, minute + 1) {
            (hour, minute, next(TimeComponent::Second, 0)?)
        } else {
            (next(TimeComponent::Hour, hour + 1)?, next(TimeComponent::Minute, 0)?, next(TimeComponent::Second, 0)?)
        };
        Some(hour * 3600 + minute * 60 + second)
    }
}

/// Splits an expression into its fields, from the second to the day of the week.
fn six_fields(text: &str) -> Result<[&str; 6], String> {
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [name, ref rest @ ..] if name.starts_with('@') => match (&*name.to_ascii_lowercase(), rest) {
            ("@hourly", []) => six_fields("0 * * * *"),
            ("@daily" | "@midnight", []) => six_fields("0 0 * * *"),
            ("@weekly", []) => six_fields("0 0 * * 0"),
            ("@monthly", []) => six_fields("0 0 1 * *"),
            ("@yearly" | "@annually", []) => six_fields("0 0 1 1 *"),
            _ => Err("use @hourly, @daily, @weekly, @monthly or @yearly, five fields, or an interval".to_owned()),
        },
        [minute, hour, day, month, weekday] => Ok(["0", minute, hour, day, month, weekday]),
        // EventBridge requires `?` in one of its day fields, where this dialect has the hour and the month.
        [minute, hour, day, month, weekday, year] if day == "?" || weekday == "?" || is_year(year) => Err(format!(
            "it seems to end with a year field, as in EventBridge, but six fields start with the second here; \
             leave the year out, as in \"{minute} {hour} {day} {month} {weekday}\", and {WEEKDAY_ADVICE}"
        )),
        [_, _, _, _, _, _, _] => Err(format!(
            "use 5 or 6 fields, not 7: there is no year field as in Quartz; leave it out, and {WEEKDAY_ADVICE}"
        )),
        [second, minute, hour, day, month, weekday] => Ok([second, minute, hour, day, month, weekday]),
        ref fields => Err(format!(
            "use 5 fields (minute, hour, day of month, month, day of week) or 6 with the second first, not {}",
            fields.len()
        )),
    }
}

fn is_year(field: &str) -> bool {
    field.split([',', '-', '/']).next().is_some_and(|first| first.parse::<u32>().is_ok_and(|year| year >= 1970))
}

fn parse_fields(fields: [&str; 6]) -> Option<CronPattern> {
    // Sloppy ranges are Quartz's `5/10`.
    let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true).build();
    parser.parse(&fields.join(" ")).ok().map(|cron| cron.pattern)
}

/// Names the first field that is invalid on its own. croner's errors do not say which one they are about.
fn explain(fields: [&str; 6]) -> String {
    let alone = |index| std::array::from_fn(|other| if other == index { fields[index] } else { "*" });
    let index = (0..fields.len()).find(|index| parse_fields(alone(*index)).is_none()).unwrap_or(0);
    let Field { name, examples, .. } = FIELDS[index];
    format!("the {name} field cannot be {:?}; use {examples}", fields[index])
}

/// Whether a field has `*`, or a step without an end such as `0/5`, which is how Quartz writes `*/5`.
fn has_wildcard(field: &str) -> bool {
    field.split(',').any(|entry| entry.contains(['*', '/']) && !entry.contains('-'))
}
