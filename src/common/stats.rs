//! The text form of the statistics that queues, inboxes, retained topics and cursors report.

use std::time::Duration;

use restante_proto::request::query::{QueueLimit, Stats};

use crate::common::output::{counted, grouped, human_duration, human_size};

/// Formats a title and, below it, one line per label and value.
pub fn describe(title: &str, lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    lines.iter().fold(format!("{title}\n"), |text, (label, value)| format!("{text}  {label:<width$}  {value}\n"))
}

/// Tells of the held copies, if there are any. Listings and explanations leave them out, so they would look lost.
pub fn held_note(stats: &Stats) -> Option<String> {
    (stats.suspended > 0).then(|| {
        format!(
            "note: {} held outside the queue until an owner of the route is enabled or logs in, or the route is handed over",
            counted(stats.suspended, "message")
        )
    })
}

/// The lines of [`describe`] for a queue or an inbox.
pub fn lines(stats: &Stats) -> Vec<(&'static str, String)> {
    let mut lines = vec![
        ("ready", grouped(stats.ready)),
        ("in flight", grouped(stats.in_flight)),
        ("blocked", grouped(stats.blocked)),
        ("retrying", grouped(stats.retrying)),
        ("delayed", grouped(stats.delayed)),
    ];
    if stats.suspended > 0 {
        let count = grouped(stats.suspended);
        lines.push(("suspended", format!("{count} held until an owner of their route is enabled or logs in")));
    }
    lines.extend([
        ("size", human_size(stats.bytes)),
        ("oldest", age(stats.oldest_age_ms)),
        ("consumers", grouped(stats.consumers.into())),
        ("rates", rates(stats)),
        ("totals", totals(stats)),
    ]);
    lines
}

/// Names the limit that keeps a queue from leasing.
pub fn limited_text(limit: QueueLimit) -> &'static str {
    match limit {
        QueueLimit::Rate => "at its rate limit",
        QueueLimit::Concurrency => "at its concurrency limit",
        QueueLimit::Results => "results are full",
    }
}

/// Formats the age of the oldest message, or a dash if there is none.
pub fn age(millis: Option<u64>) -> String {
    millis.map_or("-".to_owned(), |millis| human_duration(Duration::from_millis(millis)))
}

/// Formats the rates at which messages come in and are acked.
pub fn rates(stats: &Stats) -> String {
    format!(
        "{}/s received, {}/s acked",
        per_second(stats.rates.received_per_minute),
        per_second(stats.rates.acked_per_minute)
    )
}

/// Converts a rate per minute. Low rates keep a decimal.
pub fn per_second(per_minute: u64) -> String {
    match per_minute {
        1..600 => format!("{:.1}", per_minute as f64 / 60.0),
        _ => grouped(per_minute / 60),
    }
}

/// Formats how many messages came in, as the sum of those that are still held and of each way in which some have ended.
pub fn totals(stats: &Stats) -> String {
    let endings = stats.counters.endings().into_iter().filter(|(_, count)| *count > 0);
    let start = format!("{} received = {} held", grouped(stats.counters.received), grouped(stats.held()));
    endings.fold(start, |text, (name, count)| format!("{text} + {} {}", grouped(count), name.replace('_', "-")))
}

#[cfg(test)]
mod tests {
    use restante_proto::request::query::Counters;

    use super::*;

    #[test]
    fn totals_name_only_the_endings_that_happened() {
        let counters = Counters { received: 1200, acked: 1000, dead_lettered: 2, ..Counters::default() };
        let stats = Stats { ready: 190, in_flight: 8, delayed: 5, counters, ..Stats::default() };
        assert_eq!(totals(&stats), "1,200 received = 198 held + 1,000 acked + 2 dead-lettered");
    }

    #[test]
    fn low_rates_keep_a_decimal() {
        assert_eq!([0, 6, 599, 120_000].map(per_second), ["0", "0.1", "10.0", "2,000"]);
    }
}
