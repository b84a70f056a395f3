//! The Prometheus series of single queues, topics and cursors.
//!
//! At most [`METRIC_LABELS_MAX`] of each have series. The choice depends only on the replicated state, so servers agree
//! on it, and only on orders of magnitude, so it rarely changes.

use std::cmp::Reverse;

use prometheus_client::registry::Unit;
use restante_proto::limits::METRIC_LABELS_MAX;
use restante_proto::monitoring::overview::{Details, Listing, QueueDetails, TopicDetails};
use restante_proto::request::query::{Answer, CursorInfo, Query, QueueLimit, Stats};
use restante_proto::security::permission::Grants;
use restante_proto::{Id, Name};
use restante_state::{Scan, ScheduleStop, StateMachine, Summary};

use crate::metrics::page::{Labels, MetricsPage, each, each_by};
use crate::monitoring::bridges::put_bridges;
use crate::monitoring::exchanges::put_exchanges;
use crate::monitoring::scan::{ScanError, Scanner, Smallest};
use crate::monitoring::schedules::is_reported;
use crate::monitoring::tasks::TaskSeries;
use crate::registry::pollers::Pollers;

/// A backlog or lag of this many messages needs attention even while messages are acked.
const LARGE_BACKLOG: u64 = 1000;

/// The values of the label `limit`.
const LIMITS: [(&str, QueueLimit); 3] =
    [("rate", QueueLimit::Rate), ("concurrency", QueueLimit::Concurrency), ("results", QueueLimit::Results)];

/// How much an item deserves series. Greater is more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Importance {
    /// The order of magnitude of its backlog, if that is large or is not being worked on.
    standing_backlog: Option<u32>,
    /// The order of magnitude of its messages since it was created.
    traffic: Option<u32>,
}

impl Importance {
    fn new(backlog: u64, acked_per_minute: u64, traffic: u64) -> Self {
        let is_standing = backlog >= LARGE_BACKLOG || acked_per_minute == 0;
        Self { standing_backlog: backlog.checked_ilog10().filter(|_| is_standing), traffic: traffic.checked_ilog10() }
    }
}

/// An item that may get series. Smaller ones are preferred.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    importance: Reverse<Importance>,
    /// Ids increase, so the older of two equal items keeps its series.
    id: Id,
    /// The index of its [`Scope`].
    scope: usize,
    name: Name,
    cursor: Option<Name>,
    /// See [`Summary::received`].
    received: u64,
    /// See [`Summary::waiting`].
    waiting: u64,
    has_tasks: bool,
}

/// A namespace's name, and what the scraper may see in it.
type Scope = (Name, Grants);

/// The candidates of one kind.
struct Selection {
    best: Smallest<Candidate>,
    total: usize,
}

impl Selection {
    fn new() -> Self {
        Self { best: Smallest::new(METRIC_LABELS_MAX), total: 0 }
    }

    fn add(&mut self, scope: usize, item: &Summary<'_>, cursor: Option<&Name>, importance: Importance) {
        self.total += 1;
        self.best.push(Candidate {
            importance: Reverse(importance),
            id: item.id,
            scope,
            name: item.name.clone(),
            cursor: cursor.cloned(),
            received: item.received,
            waiting: item.waiting,
            has_tasks: item.tasks > 0,
        });
    }

    /// The chosen items, in name order and with their labels. `label` is the label of their names.
    fn chosen(self, scopes: &[Scope], label: &'static str) -> Vec<(Labels, Candidate)> {
        let mut chosen = Vec::from_iter(self.best.into_sorted().into_iter().map(|item| {
            let mut labels = vec![("namespace", scopes[item.scope].0.to_string()), (label, item.name.to_string())];
            labels.extend(item.cursor.as_ref().map(|cursor| ("cursor", cursor.to_string())));
            (labels, item)
        }));
        chosen.sort_unstable();
        chosen
    }
}

/// The namespaces that `grants` may see: all of them for an administrator of the cluster.
fn scopes_of(state: &StateMachine, grants: &Grants) -> Vec<Scope> {
    let all = match grants.is_cluster_admin() {
        true => state.namespaces().map(Grants::unrestricted).collect(),
        false => vec![grants.clone()],
    };
    all.into_iter().filter_map(|grants| Some((state.namespace(grants.namespace())?.0.clone(), grants))).collect()
}

/// Adds the series of the queues, topics and cursors that `grants` may monitor. Adds none if the checkpoint cannot be
/// read, because the totals would be wrong.
pub(crate) async fn put_resources(
    page: &mut MetricsPage,
    scanner: &mut Scanner<'_>,
    pollers: &Pollers,
    grants: &Grants,
) -> Result<(), ScanError> {
    let replica = scanner.replica;
    let now = replica.estimated_time();
    let scopes = scopes_of(&replica.store.state_machine.lock(), grants);
    let mut queues = Selection::new();
    let mut topics = Selection::new();
    let mut cursors = Selection::new();
    let mut dead_letters = 0_u64;
    let mut stalled_ms = 0;
    let mut lag = 0;
    let mut suspects = 0_u64;
    let mut result_bytes = 0_u64;
    let mut limited = LIMITS.map(|_| 0);
    let mut declined_by_all = 0_u64;
    let mut dead_letter_percent = 0;
    let mut waiting_dead_letters = 0_u64;
    let mut schedules = 0;
    let mut blocked = 0_u64;
    let mut stopped = 0_u64;
    let mut tasks = 0_usize;
    for (scope, (_, grants)) in scopes.iter().enumerate() {
        let add_queue = |queue: Summary<'_>| {
            queues.add(scope, &queue, None, Importance::new(queue.depth, queue.rates.acked_per_minute, queue.received));
            dead_letters = dead_letters.saturating_add(if queue.is_dead_letter_queue { queue.depth } else { 0 });
            waiting_dead_letters = waiting_dead_letters.saturating_add(queue.waiting_dead_letters);
            tasks = tasks.saturating_add(queue.tasks as usize);
            stalled_ms = stalled_ms.max(queue.stalled_ms);
            suspects = suspects.saturating_add(queue.suspects);
            declined_by_all = declined_by_all.saturating_add(queue.declined_by_all);
            dead_letter_percent = dead_letter_percent.max(queue.dead_letter_percent);
            result_bytes = result_bytes.saturating_add(queue.result_bytes);
            for ((_, limit), count) in LIMITS.iter().zip(&mut limited) {
                *count += u64::from(queue.limited_by == Some(*limit));
            }
        };
        scanner.run(Scan::summaries(grants, Listing::Queues, None, now, add_queue)).await?;
        let add_topic = |topic: Summary<'_>| {
            // The count of a topic without a log differs between servers.
            let mut importance = Importance::new(0, 0, topic.depth);
            for cursor in &topic.cursors {
                let own = Importance::new(cursor.lag, cursor.acked_per_minute, cursor.acked);
                cursors.add(scope, &topic, Some(&cursor.name), own);
                importance = importance.max(own);
                lag = lag.max(cursor.lag);
            }
            topics.add(scope, &topic, None, importance);
        };
        scanner.run(Scan::summaries(grants, Listing::Topics, None, now, add_topic)).await?;
        let count_stops = Scan::stopped_schedules(grants, |_, stop, step| match stop {
            ScheduleStop::Blocked(_) => blocked += 1,
            ScheduleStop::Overdue(_) | ScheduleStop::Skipping { .. } => stopped += u64::from(is_reported(stop, step)),
            ScheduleStop::Omitted => {}
        });
        scanner.run(count_stops).await?;
        schedules += replica.store.state_machine.lock().schedule_count(grants.namespace());
    }
    let omitted_exchanges = put_exchanges(page, scanner, &scopes).await?;
    let omitted_bridges = put_bridges(page, scanner, &scopes).await?;
    let totals = [("queue", queues.total), ("topic", topics.total), ("cursor", cursors.total)];
    let omitted = totals.map(|(kind, total)| (kind, total.saturating_sub(METRIC_LABELS_MAX)));
    page.gauge("topics", "Topics.", None, topics.total as u64);
    page.gauge("dead_letter_messages", "Messages in all dead-letter queues.", None, dead_letters);
    let help = "Dead letters of all declared queues that are yet to be routed.";
    page.gauge("waiting_dead_letters", help, None, waiting_dead_letters);
    let help = "Longest time for which a consumer of any queue has held leases without acking or nacking one.";
    page.float_gauges("max_stalled", help, Some(Unit::Seconds), [(Vec::new(), seconds(stalled_ms))]);
    page.gauge("max_cursor_lag_messages", "Largest lag of any cursor.", None, lag);
    page.gauge("suspect_messages", "Messages of all queues that wait to be isolated.", None, suspects);
    let help = "Messages of all queues that every connected worker has declined.";
    page.gauge("declined_by_all_messages", help, None, declined_by_all);
    let help = "Largest share of their limit that the dead letters of any queue take.";
    page.float_gauges("max_dead_letter_ratio", help, None, [(Vec::new(), dead_letter_percent as f64 / 100.0)]);
    page.gauge("results_size", "Size of the results that all queues keep.", Some(Unit::Bytes), result_bytes);
    let limited = LIMITS.iter().zip(limited).map(|((name, _), count)| (vec![("limit", (*name).to_owned())], count));
    page.gauges("limited_queues", "Queues that a limit keeps from leasing their ready messages.", None, limited);
    page.gauge("schedules", "Schedules.", None, schedules);
    page.gauge("blocked_schedules", "Schedules that cannot send the occurrence that is due.", None, blocked);
    page.gauge("stopped_schedules", "Schedules that keep skipping their occurrences, or are overdue.", None, stopped);

    let queues = queues.chosen(&scopes, "queue");
    let omitted_tasks = tasks.saturating_sub(describe_tasks(scanner, &queues, &scopes).await.put(page));
    let omitted = omitted.into_iter().chain([
        ("task", omitted_tasks),
        ("exchange", omitted_exchanges),
        ("bridge", omitted_bridges),
    ]);
    let omitted = Vec::from_iter(omitted.map(|(kind, count)| (vec![("kind", kind.to_owned())], count as u64)));
    let help = "Queues, topics, cursors, tasks, exchanges and bridges that have no series of their own.";
    page.gauges("series_omitted", help, None, omitted);
    let help = "Delayed jobs of a queue that wait for other jobs.";
    page.gauges("queue_waiting_jobs", help, None, each(&queues, |queue| queue.waiting));
    put_queues(page, &describe_queues(scanner, queues, &scopes, pollers).await);
    put_topics(page, &describe_topics(scanner, topics, &scopes).await);
    put_cursors(page, &describe_cursors(scanner, cursors, &scopes).await);
    Ok(())
}

/// Describes the chosen queues. Like the next three functions, it leaves out what was deleted or cannot be read.
async fn describe_queues(
    scanner: &mut Scanner<'_>,
    queues: Vec<(Labels, Candidate)>,
    scopes: &[Scope],
    pollers: &Pollers,
) -> Vec<(Labels, (Stats, QueueDetails))> {
    let mut described = Vec::new();
    let now = scanner.replica.estimated_time();
    for (labels, Candidate { scope, name, .. }) in queues {
        let grants = &scopes[scope].1;
        if let Ok(Some(mut item)) = scanner.run(Scan::overview_item(grants, Listing::Queues, &name, now)).await
            && let Details::Queue(details) = item.details
        {
            let state = scanner.replica.store.state_machine.lock();
            pollers.add_to(&mut item.stats, item.id, state.receivers(grants.namespace(), &name));
            described.push((labels, (item.stats, details)));
        }
    }
    described
}

async fn describe_tasks(scanner: &mut Scanner<'_>, queues: &[(Labels, Candidate)], scopes: &[Scope]) -> TaskSeries {
    let mut series = TaskSeries::default();
    let now = scanner.replica.estimated_time();
    for (labels, Candidate { scope, name, has_tasks, .. }) in queues {
        let query = Query::Tasks(name.clone());
        if *has_tasks
            && let Ok((Answer::Tasks(tasks), _)) = scanner.run(Scan::query(&scopes[*scope].1, &query, now, 0)).await
        {
            tasks.into_iter().for_each(|stats| series.add(labels, stats));
        }
    }
    series
}

async fn describe_topics(
    scanner: &mut Scanner<'_>,
    topics: Selection,
    scopes: &[Scope],
) -> Vec<(Labels, (Stats, TopicDetails, u64))> {
    let mut described = Vec::new();
    let now = scanner.replica.estimated_time();
    for (labels, Candidate { scope, name, received, .. }) in topics.chosen(scopes, "topic") {
        if let Ok(Some(item)) = scanner.run(Scan::overview_item(&scopes[scope].1, Listing::Topics, &name, now)).await
            && let Details::Topic(details) = item.details
        {
            described.push((labels, (item.stats, details, received)));
        }
    }
    described
}

async fn describe_cursors(
    scanner: &mut Scanner<'_>,
    cursors: Selection,
    scopes: &[Scope],
) -> Vec<(Labels, CursorInfo)> {
    let mut described = Vec::new();
    let now = scanner.replica.estimated_time();
    for (labels, Candidate { scope, name: topic, cursor, .. }) in cursors.chosen(scopes, "topic") {
        let Some(query) = cursor.map(|name| Query::Cursor { topic, name }) else { continue };
        if let Ok((Answer::Cursor(info), _)) = scanner.run(Scan::query(&scopes[scope].1, &query, now, 0)).await {
            described.push((labels, info));
        }
    }
    described
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1000.0
}

fn oldest_age(stats: &Stats) -> f64 {
    seconds(stats.oldest_age_ms.unwrap_or(0))
}

fn put_queues(page: &mut MetricsPage, queues: &[(Labels, (Stats, QueueDetails))]) {
    let held = each_by(queues, "state", |(stats, _)| {
        [
            ("ready", stats.ready),
            ("in_flight", stats.in_flight),
            ("blocked", stats.blocked),
            ("retrying", stats.retrying),
            ("delayed", stats.delayed),
        ]
    });
    page.gauges("queue_messages", "Messages in a queue, by state.", None, held);
    let help = "Messages that are held outside a queue, because the owners of their route are disabled or expired.";
    page.gauges("queue_suspended_messages", help, None, each(queues, |(stats, _)| stats.suspended));
    let help = "How long a queue has held its oldest message.";
    page.float_gauges("queue_oldest_age", help, Some(Unit::Seconds), each(queues, |(stats, _)| oldest_age(stats)));
    let help = "Consumers of a queue that are connected or polling.";
    page.gauges("queue_consumers", help, None, each(queues, |(stats, _)| u64::from(stats.consumers)));
    let help = "Messages that came into a queue.";
    page.counters("queue_messages_received", help, None, each(queues, |(stats, _)| stats.counters.received));
    let ended = each_by(queues, "reason", |(stats, _)| stats.counters.endings());
    page.counters("queue_messages_ended", "Messages that have left a queue, by reason.", None, ended);
    let help = "Longest time for which a consumer of a queue has held leases without acking or nacking one.";
    let stalls = each(queues, |(_, queue)| seconds(queue.stalled_ms()));
    page.float_gauges("queue_stalled", help, Some(Unit::Seconds), stalls);
    page.gauges("queue_paused", "1 if a queue is paused.", None, each(queues, |(_, queue)| u64::from(queue.paused)));
    let help = "1 if a queue is a dead-letter queue.";
    page.gauges("queue_dead_letter", help, None, each(queues, |(_, queue)| u64::from(queue.is_dead_letter_queue)));
    let help = "Messages in the dead-letter queue of a queue.";
    page.gauges("queue_dead_letters", help, None, each(queues, |(_, queue)| queue.dead_letters.messages));
    let help = "Size of the contents in a queue.";
    page.gauges("queue_size", help, Some(Unit::Bytes), each(queues, |(stats, _)| stats.bytes));
    let help = "A queue's limit on messages.";
    page.gauges("queue_max_messages", help, None, each(queues, |(_, queue)| queue.max_messages));
    let help = "A queue's limit on bytes.";
    page.gauges("queue_max_size", help, Some(Unit::Bytes), each(queues, |(_, queue)| queue.max_bytes));
    let help = "How much of a queue's tighter limit is used.";
    page.float_gauges("queue_fullness_ratio", help, None, each(queues, |(_, queue)| queue.fullness()));
    let help = "Messages of a queue that wait to be isolated, because consumers have repeatedly died with them.";
    page.gauges("queue_suspects", help, None, each(queues, |(_, queue)| queue.suspects));
    let help = "Ready messages of a queue that a worker has declined.";
    page.gauges("queue_declined", help, None, each(queues, |(_, queue)| queue.declined));
    let help = "Ended jobs whose record a queue keeps.";
    page.gauges("queue_results", help, None, each(queues, |(_, queue)| queue.results));
    let help = "What the results of a queue count against its limit.";
    page.gauges("queue_results_size", help, Some(Unit::Bytes), each(queues, |(_, queue)| queue.result_bytes));
    let limited = each_by(queues, "limit", |(_, queue)| {
        LIMITS.map(|(name, limit)| (name, u64::from(queue.limited_by == Some(limit))))
    });
    page.gauges("queue_limited", "1 if a limit keeps a queue from leasing its ready messages.", None, limited);
}

fn put_topics(page: &mut MetricsPage, topics: &[(Labels, (Stats, TopicDetails, u64))]) {
    let help = "Subscriptions that match a topic.";
    page.gauges("topic_subscriptions", help, None, each(topics, |(_, topic, _)| topic.subscriptions));
    let help = "Messages that were published to a topic.";
    page.counters("topic_messages_published", help, None, each(topics, |(.., published)| *published));
    let retained: Vec<_> = topics.iter().filter(|(_, (_, topic, _))| topic.retained).cloned().collect();
    page.gauges("topic_messages", "Messages that a topic retains.", None, each(&retained, |(stats, ..)| stats.held()));
    let help = "Size of the contents that a topic retains.";
    page.gauges("topic_size", help, Some(Unit::Bytes), each(&retained, |(stats, ..)| stats.bytes));
    let help = "How long a topic has retained its oldest message.";
    page.float_gauges("topic_oldest_age", help, Some(Unit::Seconds), each(&retained, |(stats, ..)| oldest_age(stats)));
    page.gauges("topic_cursors", "Named cursors of a topic.", None, each(&retained, |(_, topic, _)| topic.cursors));
    let help = "Largest lag of a topic's cursors.";
    page.gauges("topic_cursor_lag_messages", help, None, each(&retained, |(_, topic, _)| topic.lag()));
}

fn put_cursors(page: &mut MetricsPage, cursors: &[(Labels, CursorInfo)]) {
    let help = "Retained messages after a cursor.";
    page.gauges("cursor_lag_messages", help, None, each(cursors, |cursor| cursor.stats.ready));
    let help = "Age of the first message after a cursor.";
    page.float_gauges(
        "cursor_oldest_age",
        help,
        Some(Unit::Seconds),
        each(cursors, |cursor| oldest_age(&cursor.stats)),
    );
    let help = "Time since a cursor was last opened, moved or committed.";
    page.float_gauges("cursor_idle", help, Some(Unit::Seconds), each(cursors, |cursor| seconds(cursor.idle_ms)));
    let help = "Offsets after a cursor that retention has already removed.";
    page.gauges("cursor_missed_messages", help, None, each(cursors, |cursor| cursor.missed));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standing_backlog_outranks_traffic_and_small_changes_do_not_count() {
        let [stuck, behind, busy, quiet] =
            [(3, 0, 3), (5000, 60, 9000), (20, 6000, 1 << 30), (0, 0, 12)].map(|(a, b, c)| Importance::new(a, b, c));
        assert!(behind > stuck && stuck > busy && busy > quiet);
        assert_eq!(Importance::new(0, 7000, (1 << 30) + 5000), busy);
    }
}
