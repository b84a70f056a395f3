//! Finds the parts of a cron expression that other schedulers read differently.
//!
//! It looks only at the text, so a client can warn about a schedule on a server of any version.

use crate::job::schedule::Timing;

impl Timing {
    /// Where a valid cron expression means something else in another scheduler, and how to write it unambiguously.
    pub fn warnings(&self) -> Vec<String> {
        let Self::Cron { expression, .. } = self else { return Vec::new() };
        let fields = Vec::from_iter(expression.split_whitespace());
        let [.., day, _, weekday] = fields[..] else { return Vec::new() };
        [both_days(day, weekday), weekday_numbers(&fields, day, weekday), second_first(&fields)]
            .into_iter()
            .flatten()
            .collect()
    }
}

fn both_days(day: &str, weekday: &str) -> Option<String> {
    if [day, weekday].iter().any(|field| matches!(*field, "*" | "?")) || weekday.starts_with('+') {
        return None;
    }
    Some(match [day, weekday].into_iter().find(|field| matches!(*field, "*/1" | "1/1" | "0/1")) {
        Some(every) => format!(
            "this schedule runs every day, because either day field counts and {every} matches all days. Kubernetes, \
             Celery and APScheduler read */1 as *; write * to let the other day field decide"
        ),
        None => format!(
            "this schedule runs when either the day of the month ({day}) or the day of the week ({weekday}) matches. \
             {} require both; write +{weekday} for that",
            match day.starts_with('*') || weekday.starts_with('*') {
                true => "Vixie cron, Celery, APScheduler and Spring",
                false => "Celery, APScheduler and Spring",
            }
        ),
    })
}

/// A plain crontab line gets no warning, although APScheduler counts from Monday: nothing in it shows that origin.
fn weekday_numbers(fields: &[&str], day: &str, weekday: &str) -> Option<String> {
    let is_number = |text: &str| text.starts_with(|first: char| first.is_ascii_digit());
    let mut entries = weekday.trim_start_matches('+').split(',');
    let resembles_quartz = fields.len() == 6 || day == "?" || weekday.contains(['#', 'L', 'l']);
    if resembles_quartz && entries.clone().any(is_number) {
        return Some(format!(
            "in the day of the week ({weekday}), 1 is Monday. In Quartz and EventBridge it is Sunday; write names such as \
             MON-FRI"
        ));
    }
    entries.find(|entry| is_number(entry) && entry.contains('/') && !entry.contains('-')).map(|entry| {
        format!(
            "the step {entry} in the day of the week continues to 7, which is Sunday. Kubernetes and croniter stop at \
             Saturday; list the days, as in MON,WED,FRI"
        )
    })
}

/// Six fields that run every hour, but name a time of day if the first one is the minute.
fn second_first(fields: &[&str]) -> Option<String> {
    let [second, minute, "*", _, _, _] = fields else { return None };
    minute.split([',', '-']).all(|value| value.parse::<u8>().is_ok_and(|hour| hour < 24)).then(|| {
        format!(
            "this schedule runs every hour, at minute {minute} and second {second}, because six fields start with the \
             second. EventBridge ends with the year instead, and croniter with the second; use five fields if you can"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(expression: &str) -> Vec<String> {
        Timing::Cron { expression: expression.into(), zone: "UTC".into() }.warnings()
    }

    #[test]
    fn ambiguous_expression_gets_one_warning_with_the_cure() {
        for (expression, cure) in [
            ("0 9 1-7 * 1", "write +1"),
            ("0 0 9 1-7 * MON", "write +MON"),
            ("0 9 */2 * MON", "Vixie"),
            ("0 9 */1 * MON", "write *"),
            ("0 9 1 * */1", "write *"),
            ("0 0 9 ? * 2-6", "write names"),
            ("0 9 ? * 2", "write names"),
            ("0 9 * * 6#3", "write names"),
            ("0 9 * * 1/2", "list the days"),
            ("0 9 * * * *", "five fields"),
        ] {
            let found = warnings(expression);
            assert!(matches!(&found[..], [one] if one.contains(cure)), "{expression}: {found:?}");
        }
    }

    #[test]
    fn ordinary_expression_gets_none() {
        let ordinary =
            ["", "@daily", "0 9 * * 1-5", "0 9 */1 * *", "0 9 1-7 * +MON", "0 0 9 ? * MON#2", "*/5 * * * * *"];
        for expression in ordinary {
            assert_eq!(warnings(expression), [""; 0], "{expression}");
        }
    }
}
