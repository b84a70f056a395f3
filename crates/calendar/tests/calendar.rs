//! Checks the syntax, clock changes and missed occurrences with examples, and against slow, simple definitions.

use jiff::tz::{TimeZone, TimeZoneDatabase};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use restante_calendar::{Calendar, Due};
use restante_proto::Timestamp;
use restante_proto::job::schedule::{MissedPolicy, Timing};
use restante_proto::limits::{MISSED_COUNTED_MAX, STEP_OCCURRENCES_MAX};

const POLICIES: [MissedPolicy; 3] = [MissedPolicy::Latest, MissedPolicy::All, MissedPolicy::Skip];
/// Zones that change by an hour, half an hour, two hours or a day; at midnight; and with negative daylight saving time.
const ZONES: [&str; 10] = [
    "America/New_York",
    "Europe/Dublin",
    "Australia/Lord_Howe",
    "Antarctica/Troll",
    "Pacific/Apia",
    "Pacific/Chatham",
    "America/Havana",
    "America/Santiago",
    "America/Nuuk",
    "Africa/Casablanca",
];

fn timing(expression: &str, zone: &str) -> Timing {
    Timing::Cron { expression: expression.to_owned(), zone: zone.to_owned() }
}

fn cron(expression: &str, zone: &str) -> Calendar {
    Calendar::new(&timing(expression, zone)).unwrap()
}

fn every(every_ms: u64) -> Calendar {
    Calendar::new(&Timing::Interval { every_ms }).unwrap()
}

fn rejection(expression: &str, zone: &str) -> String {
    Calendar::new(&timing(expression, zone)).expect_err(expression).to_string()
}

fn at(text: &str) -> Timestamp {
    Timestamp(text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64)
}

fn zone(name: &str) -> TimeZone {
    TimeZoneDatabase::bundled().get(name).unwrap()
}

/// Asserts the next occurrences, as local times in `format`.
#[track_caller]
fn assert_next(expression: &str, name: &str, after: &str, format: &str, expected: &[&str]) {
    let local = |at: Timestamp| {
        let instant = jiff::Timestamp::from_millisecond(at.0 as i64).unwrap();
        let zone = zone(name);
        let time = zone.to_datetime(instant);
        let parts = [
            ("DATE", time.date().to_string()),
            ("DAY", format!("{:02}", time.day())),
            ("TIME", format!("{:02}:{:02}", time.hour(), time.minute())),
            ("SECOND", format!("{:02}", time.second())),
            ("OFFSET", zone.to_offset(instant).to_string()),
        ];
        parts.iter().fold(format.to_owned(), |text, (name, value)| text.replace(name, value))
    };
    let found: Vec<_> = cron(expression, name).after(at(after)).take(expected.len()).map(local).collect();
    assert_eq!(found, expected, "{expression} in {name}");
}

#[track_caller]
fn assert_dates(expression: &str, expected: &[&str]) {
    // A Thursday.
    assert_next(expression, "UTC", "2026-01-01T00:00Z", "DATE", expected);
}

#[track_caller]
fn assert_times(expression: &str, zone: &str, after: &str, expected: &[&str]) {
    assert_next(expression, zone, after, "DAY TIMEOFFSET", expected);
}

#[test]
fn sixth_field_is_the_second_and_comes_first() {
    let expected = ["09:05:10", "09:05:40", "09:05:10"];
    assert_next("10,40 5 9 * * *", "UTC", "2026-01-01T00:00Z", "TIME:SECOND", &expected);
}

#[test]
fn other_spellings_mean_the_same() {
    for (one, other) in [
        ("@hourly", "0 * * * *"),
        ("@daily", "0 0 * * *"),
        (" @MIDNIGHT\n", "0 0 * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
        ("0 0 * * 7", "0 0 * * 0"),
        ("0 0 * * fri-Sun", "0 0 * * 0,5,6"),
        ("0 0 1 jan-MAR *", "0 0 1 1,2,3 *"),
        ("0 0 ? * MON", "0 0 * * 1"),
        ("0 0 5 * ?", "0\t0  5 * *"),
        ("5/20 * * * *", "5,25,45 * * * *"),
        ("*/60 * * * *", "0 * * * *"),
        ("0 0 */10 * *", "0 0 1,11,21,31 * *"),
        ("0 0 * * 1/2", "0 0 * * 1,3,5,7"),
        ("0 0 * * FRIL", "0 0 * * 5#L"),
    ] {
        let next = |text| cron(text, "Europe/Paris").after(at("2026-10-24T12:00Z")).take(60).collect::<Vec<_>>();
        assert_eq!(next(one), next(other), "{one}");
    }
}

#[test]
fn days_can_be_relative_to_the_month() {
    assert_dates("0 9 L * *", &["2026-01-31", "2026-02-28", "2026-03-31"]);
    assert_dates("0 9 LW * *", &["2026-01-30", "2026-02-27", "2026-03-31"]);
    assert_dates("0 9 15W * *", &["2026-01-15", "2026-02-16", "2026-03-16"]);
    assert_dates("0 9 1W 8 *", &["2026-08-03"]);
    assert_dates("0 9 * * MON#2", &["2026-01-12", "2026-02-09"]);
    assert_dates("0 9 * * 5L", &["2026-01-30", "2026-02-27"]);
    assert_dates("0 9 31 * *", &["2026-01-31", "2026-03-31", "2026-05-31"]);
}

#[test]
fn either_day_field_matches_unless_the_weekday_has_a_plus() {
    assert_dates("0 9 13 * FRI", &["2026-01-02", "2026-01-09", "2026-01-13", "2026-01-16"]);
    assert_dates("0 9 */10 * FRI", &["2026-01-01", "2026-01-02", "2026-01-09", "2026-01-11"]);
    assert_dates("0 9 30 2 MON", &["2026-02-02"]);
    assert_dates("0 9 13 * +FRI", &["2026-02-13", "2026-03-13", "2026-11-13"]);
}

#[test]
fn rarest_dates_are_found() {
    assert_dates("0 0 29 2 *", &["2028-02-29", "2032-02-29"]);
    assert_dates("0 0 * 2 MON#5", &["2044-02-29", "2072-02-29", "2112-02-29"]);
    for weekday in 0..7 {
        assert_eq!(cron(&format!("0 0 29 2 +{weekday}"), "Europe/Paris").after(Timestamp(0)).take(20).count(), 20);
    }
}

#[test]
fn errors_name_the_expression_and_the_fault() {
    for (expression, fault) in [
        ("", "not 0"),
        ("* * * *", "use 5 fields"),
        ("0 0 0 1 1 * 2030", "not 7"),
        ("0 0 9 ? * MON *", "no year field"),
        ("0 9 * * ? *", r#"leave the year out, as in "0 9 * * ?""#),
        ("0 9 ? * 2-6 *", "year field"),
        ("0 9 1 1 * 2030", "year field"),
        ("@reboot", "use @hourly"),
        ("@every 5m", "or an interval"),
        ("60 * * * * *", "the second field cannot be \"60\"; use 0 to 59"),
        ("60 * * * *", "the minute field cannot be \"60\""),
        ("*/0 * * * *", "the minute field"),
        ("H * * * *", "the minute field"),
        ("*/90 * * * *", "the step 90 is larger than the 60 values of the minute field; use an interval"),
        ("0 22-5 * * *", "the hour field cannot be \"22-5\""),
        ("0 L * * *", "the hour field"),
        ("0 0 0 * *", "the day-of-month field"),
        ("0 0 L-2 * *", "the day-of-month field"),
        ("0 0 * JANUARY *", "the month field"),
        ("0 0 * * 8", "the day-of-week field"),
        ("0 0 * * 1#6", "the day-of-week field"),
        ("0 0 30 2 *", "never occurs, because no date matches"),
        ("0 0 31 4,6 *", "never occurs, because no date matches"),
        ("0 0 1 * +MON#2", "never occurs, because no date matches"),
        ("* 2 * 3 SUN#2", "never occurs, because the clocks in America/New_York skip that time"),
    ] {
        let error = rejection(expression, "America/New_York");
        assert!(error.contains(&format!("{expression:?}")) && error.contains(fault), "{error}");
    }
    let error = rejection(&format!("{}1 * * * *", "é,".repeat(100_000)), "UTC");
    assert!(error.contains("shorten it to 255") && error.len() < 400, "{error}");
    assert!(Calendar::new(&Timing::Interval { every_ms: 0 }).is_err());
}

#[test]
fn errors_name_the_zone() {
    for name in ["", "Mars/Olympus", "+02:00", "CEST", "Etc/Unknown", "localtime", "../../etc/passwd"] {
        let error = rejection("@daily", name);
        assert!(error.contains(&format!("unknown time zone {name:?}")), "{error}");
    }
    assert!(rejection("@daily", "new york").ends_with("such as America/New_York"));
    cron("@daily", "europe/paris");
}

#[test]
fn skipped_fixed_time_occurs_once_when_the_gap_ends() {
    let check = |text, expected| assert_times(text, "America/New_York", "2026-03-08T00:00-05:00", expected);
    check("30 2 * * *", &["08 03:00-04", "09 02:30-04"]);
    check("0,30 1-3 * * *", &["08 01:00-05", "08 01:30-05", "08 03:00-04", "08 03:30-04", "09 01:00-04"]);
    check("*/20 30 2 * * *", &["08 03:00-04", "09 02:30-04"]);
}

#[test]
fn repeated_fixed_time_occurs_only_the_first_time() {
    let check = |text, expected| assert_times(text, "America/New_York", "2026-11-01T00:00-04:00", expected);
    check("30 1 * * *", &["01 01:30-04", "02 01:30-05"]);
    check("30 0-23 * * *", &["01 00:30-04", "01 01:30-04", "01 02:30-05"]);
    assert_times("30 1 * * *", "America/New_York", "2026-11-01T01:10-05:00", &["02 01:30-05"]);
}

#[test]
fn wildcard_follows_the_clock() {
    let spring = |text, expected| assert_times(text, "America/New_York", "2026-03-08T01:00-05:00", expected);
    spring("30 * * * *", &["08 01:30-05", "08 03:30-04"]);
    spring("*/30 2 * * *", &["09 02:00-04"]);
    spring("0 */2 * * *", &["08 04:00-04"]);
    spring("0 0/2 * * *", &["08 04:00-04"]);
    let autumn = |text, expected| assert_times(text, "America/New_York", "2026-11-01T00:59-04:00", expected);
    autumn("@hourly", &["01 01:00-04", "01 01:00-05", "01 02:00-05"]);
    autumn("*/30 1 * * *", &["01 01:00-04", "01 01:30-04", "01 01:00-05", "01 01:30-05", "02 01:00-05"]);
}

#[test]
fn clocks_can_change_by_half_an_hour() {
    let spring = |text, expected| assert_times(text, "Australia/Lord_Howe", "2026-10-04T00:50+10:30", expected);
    spring("15 2 * * *", &["04 02:30+11", "05 02:15+11"]);
    spring("45 2 * * *", &["04 02:45+11"]);
    spring("@hourly", &["04 01:00+10:30", "04 03:00+11"]);
    let autumn = |text, expected| assert_times(text, "Australia/Lord_Howe", "2026-04-05T00:50+11:00", expected);
    autumn("45 1 * * *", &["05 01:45+11", "06 01:45+10:30"]);
    autumn("15,45 * * * *", &["05 01:15+11", "05 01:45+11", "05 01:45+10:30", "05 02:15+10:30"]);
}

#[test]
fn clocks_can_change_at_midnight() {
    // Havana skips and repeats a day's first hour. Santiago repeats its last hour, and Nuuk skips it.
    assert_times("@daily", "America/Havana", "2024-03-09T12:00Z", &["10 01:00-04", "11 00:00-04"]);
    assert_times("@daily", "America/Havana", "2024-11-02T12:00Z", &["03 00:00-04", "04 00:00-05"]);
    assert_times("@daily", "America/Santiago", "2024-04-06T12:00Z", &["07 00:00-04", "08 00:00-04"]);
    assert_times("30 23 * * *", "America/Santiago", "2024-04-06T12:00Z", &["06 23:30-03", "07 23:30-04"]);
    assert_times("30 23 * * SAT", "America/Nuuk", "2024-03-30T12:00Z", &["31 00:00-01", "06 23:30-01"]);
    // Samoa skipped December 30, 2011.
    assert_times("0 9 * * *", "Pacific/Apia", "2011-12-29T20:00Z", &["31 00:00+14", "31 09:00+14"]);
}

#[test]
fn policies_differ_in_the_missed_occurrences() {
    let seconds = |values: &[u64]| values.iter().map(|value| Timestamp(value * 1000)).collect::<Vec<_>>();
    for calendar in [every(10_000), cron("*/10 * * * * *", "UTC")] {
        // The occurrence at 40 s is exactly 15 s late, which is on time.
        let due = |policy| calendar.due(Timestamp(0), Timestamp(55_000), policy, 15_000);
        let expected = |missed, sent| Due { missed, occurrences: seconds(sent), next: Some(Timestamp(60_000)) };
        assert_eq!(due(MissedPolicy::All), expected(None, &[10, 20, 30, 40, 50]));
        assert_eq!(due(MissedPolicy::Latest), expected(Some((2, Timestamp(20_000))), &[30, 40, 50]));
        assert_eq!(due(MissedPolicy::Skip), expected(Some((3, Timestamp(30_000))), &[40, 50]));
    }
}

#[test]
fn long_outage_is_not_enumerated() {
    let start = at("2026-01-01T00:00Z");
    let now = at("9026-01-01T00:00Z");
    let before = |seconds: u64| Timestamp(now.0 - seconds * 1000);
    let exact = (now.0 - start.0) / 1000 - 3;
    for (calendar, count) in [(every(1000), exact), (cron("* * * * * *", "Europe/Paris"), MISSED_COUNTED_MAX)] {
        let occurrences = vec![before(2), before(1), now];
        let expected = Due { missed: Some((count, before(3))), occurrences, next: Some(Timestamp(now.0 + 1000)) };
        assert_eq!(calendar.due(start, now, MissedPolicy::Latest, 1000), expected);
    }
}

#[test]
fn extreme_instants_do_not_overflow() {
    let extremes = [0, 1, Timestamp::MAX.0 - 4 * 86_400_000, Timestamp::MAX.0 - 1, Timestamp::MAX.0, u64::MAX];
    let zones = ["Pacific/Kiritimati", "Etc/GMT+12", "Australia/Sydney"];
    let crons = zones.into_iter().flat_map(|zone| [cron("* * * * * *", zone), cron("@daily", zone)]);
    for calendar in crons.chain([every(1), every(1000), every(u64::MAX)]) {
        for (handled, now) in extremes.into_iter().flat_map(|one| extremes.map(|other| (one, other))) {
            for (policy, missed_after_ms) in POLICIES.into_iter().flat_map(|it| [(it, 1000), (it, u64::MAX)]) {
                let due = calendar.due(Timestamp(handled), Timestamp(now), policy, missed_after_ms);
                let done: Vec<_> = due.missed.map(|(_, last)| last).into_iter().chain(due.occurrences).collect();
                assert!(done.iter().all(|at| at.0 <= now));
                let all: Vec<_> = done.into_iter().chain(due.next).collect();
                assert!(all.is_sorted_by(|a, b| a < b) && all.iter().all(|at| at.0 > handled && *at <= Timestamp::MAX));
            }
        }
    }
}

/// The instants at which the clocks of a zone change from 1980 to 2045, in seconds.
fn clock_changes(zone: &TimeZone) -> Vec<i64> {
    let changes = zone.following("1980-01-01T00:00Z".parse().unwrap()).map(|change| change.timestamp().as_second());
    changes.take_while(|second| *second < 2_400_000_000).collect()
}

/// Watches the clock minute by minute, as a cron daemon does. `matches` takes a local time in minutes since 1970.
fn watch_clock(zone: &TimeZone, from: i64, until: i64, fixed: bool, matches: impl Fn(i64) -> bool) -> Vec<Timestamp> {
    let local =
        |second| (second + i64::from(zone.to_offset(jiff::Timestamp::from_second(second).unwrap()).seconds())) / 60;
    let mut reached = local(from);
    let is_due = |second: &i64| {
        let now = local(*second);
        let unreached = reached + 1;
        reached = reached.max(now);
        if fixed { (unreached..=now).any(&matches) } else { matches(now) }
    };
    (from + 60..until).step_by(60).filter(is_due).map(|second| Timestamp(second as u64 * 1000)).collect()
}

#[test]
fn every_zone_agrees_with_watching_the_clock() {
    for name in TimeZoneDatabase::bundled().available() {
        let zone = zone(name.as_str());
        let name = name.as_str();
        for change in clock_changes(&zone).into_iter().rev().take(2) {
            let from = change / 60 * 60 - 7200;
            let until = change + 7200;
            for (expression, fixed) in [("10-59/20 0-23 * * *", true), ("10/20 * * * *", false)] {
                let calendar = cron(expression, name);
                let found = calendar.after(Timestamp(from as u64 * 1000)).take_while(|at| at.0 < until as u64 * 1000);
                let expected = watch_clock(&zone, from, until, fixed, |minute| minute % 20 == 10);
                assert_eq!(found.collect::<Vec<_>>(), expected, "{expression} in {name}");
            }
        }
    }
}

/// A field whose values are below `size`: its text, and its values.
fn field(size: i64) -> impl Strategy<Value = (String, Vec<i64>)> {
    // Clocks change around midnight, so values near the ends of the range are the interesting ones.
    let value = prop_oneof![0..4i64, Just(size - 1), 0..size];
    prop_oneof![
        Just(("*".to_owned(), (0..size).collect())),
        (1..size as usize).prop_map(move |step| (format!("*/{step}"), (0..size).step_by(step).collect())),
        (0..size, 0..size).prop_map(|(a, b)| (format!("{}-{}", a.min(b), a.max(b)), (a.min(b)..=a.max(b)).collect())),
        prop::collection::vec(value, 1..4)
            .prop_map(|values| (values.iter().map(i64::to_string).collect::<Vec<_>>().join(","), values)),
    ]
}

fn calendars() -> impl Strategy<Value = (Calendar, i64)> {
    let crons = (field(60), field(60), field(24), select(&ZONES[..]), any::<Index>()).prop_map(
        |((second, _), (minute, _), (hour, _), name, change)| {
            (cron(&format!("{second} {minute} {hour} * * *"), name), *change.get(&clock_changes(&zone(name))))
        },
    );
    prop_oneof![4 => crons, 1 => (1000..100_000u64, 100_000..2_000_000_000i64).prop_map(|(ms, at)| (every(ms), at))]
}

proptest! {
    #[test]
    fn occurrences_agree_with_watching_the_clock(
        (minute, minutes) in field(60),
        (hour, hours) in field(24),
        (weekday, weekdays) in field(7),
        name in select(&ZONES[..]),
        change: Index,
    ) {
        let change = *change.get(&clock_changes(&zone(name)));
        let from = change - 86_400;
        let until = change + 86_400;
        let fixed = !minute.contains('*') && !hour.contains('*');
        let expected = watch_clock(&zone(name), from, until, fixed, |local| {
            let day = local / 1440;
            let hour = local / 60 % 24;
            minutes.contains(&(local % 60)) && hours.contains(&hour) && weekdays.contains(&((day + 4) % 7))
        });
        let calendar = cron(&format!("{minute} {hour} * * {weekday}"), name);
        let found = calendar.after(Timestamp(from as u64 * 1000)).take_while(|at| at.0 < until as u64 * 1000);
        prop_assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn occurrences_ascend_and_do_not_depend_on_the_start(
        (calendar, change) in calendars(),
        lead_ms in prop_oneof![0..5000u64, 0..8_000_000u64],
        offsets in prop::collection::vec(-8_000_000..8_000_000i64, 30),
    ) {
        let start = Timestamp(change as u64 * 1000 - lead_ms);
        let all: Vec<_> = calendar.after(start).take(300).collect();
        prop_assert!(start < all[0] && all.is_sorted_by(|a, b| a < b));
        let near_change = offsets.into_iter().chain([-1001, -1000, -1, 0, 1, 1000]).map(|ms| (change * 1000 + ms) as u64);
        let near_occurrences = all.iter().step_by(10).flat_map(|at| [at.0 - 1, at.0 + 1, at.0 + 999]);
        for from in near_change.chain(near_occurrences).map(Timestamp).filter(|from| (start..all[299]).contains(from)) {
            prop_assert_eq!(calendar.after(from).next(), all.iter().copied().find(|at| *at > from), "after {:?}", from);
        }
    }

    #[test]
    fn due_agrees_with_enumerating(
        (calendar, change) in calendars(),
        lead_ms in 0..8_000_000u64,
        count in prop_oneof![0..4usize, 0..200usize, 990..1100usize],
        jitter_ms in select(&[-1i64, 0, 1, 1000, 1001][..]),
        missed_after_ms in prop_oneof![Just(1000), 1000..10_000_000u64],
        policy in select(&POLICIES[..]),
    ) {
        let handled = Timestamp(change as u64 * 1000 - lead_ms);
        let now = Timestamp(calendar.after(handled).nth(count).unwrap().0.saturating_add_signed(jitter_ms));
        let all: Vec<_> = calendar.after(handled).take(count + 4).collect();
        let late = all.iter().filter(|at| at.0 + missed_after_ms < now.0).count();
        let (left_out, rest) = all.split_at(match policy {
            MissedPolicy::All => 0,
            MissedPolicy::Latest => late.saturating_sub(1),
            MissedPolicy::Skip => late,
        });
        let occurrences: Vec<_> = rest.iter().copied().filter(|at| *at <= now).take(STEP_OCCURRENCES_MAX).collect();

        let due = calendar.due(handled, now, policy, missed_after_ms);
        let capped = |count: u64| count.min(MISSED_COUNTED_MAX);
        let missed = left_out.last().map(|last| (capped(left_out.len() as u64), *last));
        prop_assert_eq!(due.missed.map(|(count, last)| (capped(count), last)), missed);
        prop_assert_eq!(due.next, Some(rest[occurrences.len()]));
        prop_assert_eq!(due.occurrences, occurrences);
    }

    #[test]
    fn any_text_is_rejected_or_occurs(
        texts in prop::collection::vec("([-*/,#?+@LWſß]|[0-9]{1,2}|65535|SUN|FEB|\\PC){1,4}", 40),
        name in select(&ZONES[..]),
    ) {
        for (index, text) in texts.iter().enumerate() {
            let mut fields = ["0", "0", "0", "*", "*", "*"];
            fields[index % 6] = text;
            if let Ok(calendar) = Calendar::new(&timing(&fields.join(" "), name)) {
                prop_assert!(calendar.after(at("2026-01-01T00:00Z")).next().is_some());
            }
            let _ = Calendar::new(&timing(text, name));
        }
        let _ = Calendar::new(&timing("@daily", &texts[0]));
    }
}
