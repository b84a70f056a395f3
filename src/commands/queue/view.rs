//! The output of `restante queue`.

use restante_client::{Mute, QueuedMessage};
use restante_http::json;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::queue::QueueSettings;
use restante_proto::request::query::{ConsumerInfo, MessageState, Poller, QueueInfo, QueueLimit, Stats};
use restante_proto::{Id, Name};
use serde::Serialize;

use crate::commands::consume::{MessageView, warn_of_gap};
use crate::common::failure::Failure;
use crate::common::output::{Output, counted, exact_duration, grouped, human_size, joined};
use crate::common::table::{Align, render};
use crate::common::{settings, stats};

/// `declared` has the lines of a declared queue. They take the place of its retry policy, because it has no dead-letter queue.
pub fn show(queue: &QueueInfo, declared: Vec<(&'static str, String)>) -> String {
    let mut settings = setting_lines(queue);
    settings.retain(|(name, _)| declared.is_empty() || *name != "retries");
    for (name, text) in settings.iter_mut().filter(|_| !declared.is_empty()) {
        match *name {
            "lease" => text.push_str("; over AMQP, as long as the connection"),
            "limit" => text.push_str("; the arguments can set further limits"),
            _ => {}
        }
    }
    let lines = [declared, settings, stats::lines(&without_waiting(queue)), job_lines(queue)].concat();
    stats::describe(&format!("queue {}", title(queue)), &lines)
}

/// The statistics of a queue, in which `delayed` has only the jobs that wait for their time.
fn without_waiting(queue: &QueueInfo) -> Stats {
    Stats { delayed: queue.stats.delayed.saturating_sub(queue.waiting), ..queue.stats }
}

pub fn show_settings(queue: &QueueInfo) -> String {
    stats::describe(&format!("queue {}", title(queue)), &setting_lines(queue))
}

fn title(queue: &QueueInfo) -> String {
    match queue.limited_by {
        _ if queue.settings.paused => format!("{} (paused)", queue.name),
        _ if queue.paused_for_ms.is_some() => {
            format!("{} (paused for {})", queue.name, stats::age(queue.paused_for_ms))
        }
        None if !queue.pauses.is_empty() => format!("{} (partly paused)", queue.name),
        Some(limit) => format!("{} ({})", queue.name, stats::limited_text(limit)),
        None => queue.name.to_string(),
    }
}

/// The lines that appear only while they have something to report.
fn job_lines(queue: &QueueInfo) -> Vec<(&'static str, String)> {
    let limited = queue.limited_by.map(|limit| match limit {
        QueueLimit::Rate => "ready jobs wait for the rate limit; see --rate-limit",
        QueueLimit::Concurrency => "ready jobs wait until others end; see --concurrency-limit",
        QueueLimit::Results => "ready jobs wait until results expire; see --max-result-bytes and --keep-results",
    });
    let lines = [
        (queue.waiting > 0).then(|| ("waiting", format!("{}, for other jobs", grouped(queue.waiting)))),
        (!queue.pauses.is_empty()).then(|| {
            ("paused", format!("{}; that blocks {}", joined(&queue.pauses), counted(queue.paused_jobs, "job")))
        }),
        (!queue.mutes.is_empty()).then(|| ("muted", joined(&Vec::from_iter(queue.mutes.iter().map(mute_text))))),
        (queue.cancelled_jobs > 0)
            .then(|| ("cancelled", format!("{} kept for a retry", counted(queue.cancelled_jobs, "job")))),
        (queue.results > 0)
            .then(|| ("ended", format!("{} kept, {}", counted(queue.results, "job"), human_size(queue.result_bytes)))),
        (queue.dead_letters > 0).then(|| {
            let share =
                (queue.dead_letter_percent > 0).then(|| format!(", {}% of their limit", queue.dead_letter_percent));
            let share = share.unwrap_or_default();
            ("dead", format!("{} in queue {}{share}", counted(queue.dead_letters, "message"), queue.dead_letter_queue))
        }),
        (queue.suspects > 0).then(|| {
            ("suspects", format!("{}, to be isolated because workers died repeatedly", grouped(queue.suspects)))
        }),
        (queue.declined > 0).then(|| {
            let some = counted(queue.declined, "job");
            let all = grouped(queue.declined_by_all);
            ("declined", format!("{some} that a worker cannot run; no connected worker can run {all} of them"))
        }),
        limited.map(|text| ("limited", text.to_owned())),
    ];
    lines.into_iter().flatten().collect()
}

fn mute_text(Mute { problem, remaining_ms }: &Mute) -> String {
    if remaining_ms.is_some() { format!("{problem} for {}", stats::age(*remaining_ms)) } else { problem.to_string() }
}

fn setting_lines(queue: &QueueInfo) -> Vec<(&'static str, String)> {
    let QueueSettings { lease_ms, grace_ms, ttl_ms, max_messages, max_bytes, overflow, .. } = queue.settings;
    let QueueSettings { rate_limit, concurrency_limit, result_ttl_ms, max_result_bytes, .. } = queue.settings;
    let rate = rate_limit.map(|limit| format!("{} with a burst of {}", settings::rate_text(limit), limit.burst));
    let concurrency = concurrency_limit.map(|max| format!("{} at a time", counted(max, "job")));
    let per_group = queue.settings.group_concurrency_limit.map(|max| format!("{} per group", counted(max, "job")));
    let visible = if queue.settings.private_jobs { "see only their own jobs" } else { "see all jobs and results" };
    let keys = if queue.settings.unique_per_user { ", and have unique keys of their own" } else { "" };
    let when_full = if queue.settings.drop_oldest_results { ", then drop the oldest" } else { "" };
    let results = result_ttl_ms.map(|ttl| {
        format!("kept for {}, up to {}{when_full}", exact_duration(ttl), settings::limit_text(None, max_result_bytes))
    });
    let declines = queue.settings.decline_timeout_ms.map(|it| format!("dead-lettered after {}", exact_duration(it)));
    let lines = [
        ("lease", format!("{}, grace period {}", exact_duration(lease_ms), exact_duration(grace_ms))),
        ("job timeout", queue.settings.job_timeout_ms.map_or("none".to_owned(), exact_duration)),
        ("retries", settings::retry_text(&queue.settings.retry, &queue.dead_letter_queue)),
        ("TTL", ttl_ms.map_or("none".to_owned(), exact_duration)),
        ("limit", format!("{}, then {}", settings::limit_text(max_messages, max_bytes), overflow.name())),
        ("throttle", joined(&rate.into_iter().chain(concurrency).chain(per_group).collect::<Vec<_>>())),
        ("results", results.unwrap_or_else(|| "not kept".to_owned())),
        ("cancels", format!("can be undone for {}", exact_duration(queue.settings.effective_cancelled_ttl_ms()))),
        ("senders", format!("{visible}{keys}")),
    ];
    let default_task = queue.settings.default_task.as_ref().map(|task| ("default task", task.to_string()));
    lines.into_iter().chain(declines.map(|text| ("declines", text))).chain(default_task).collect()
}

pub fn list(queues: &[QueueInfo]) -> String {
    if queues.is_empty() {
        return "no queues; create one with `restante queue create NAME`\n".to_owned();
    }
    let row = |queue: &QueueInfo| {
        let Stats { ready, in_flight, blocked, retrying, delayed, oldest_age_ms, consumers, rates, .. } =
            without_waiting(queue);
        [
            title(queue),
            grouped(ready),
            grouped(in_flight),
            grouped(blocked),
            grouped(retrying),
            grouped(delayed),
            grouped(queue.waiting),
            stats::age(oldest_age_ms),
            grouped(consumers.into()),
            stats::per_second(rates.received_per_minute),
            stats::per_second(rates.acked_per_minute),
        ]
    };
    let titles = [
        "QUEUE",
        "READY",
        "IN FLIGHT",
        "BLOCKED",
        "RETRYING",
        "DELAYED",
        "WAITING",
        "OLDEST",
        "CONSUMERS",
        "IN/S",
        "ACKED/S",
    ];
    let columns = titles.map(|title| (title, if title == "QUEUE" { Align::Left } else { Align::Right }));
    render(columns, &queues.iter().map(row).collect::<Vec<_>>())
}

/// One row for each consumer, and one for each idle worker that polls over HTTP.
pub fn consumers(queue: &Name, consumers: &[ConsumerInfo], pollers: &[Poller]) -> String {
    if consumers.is_empty() && pollers.is_empty() {
        return format!("queue {queue} has no consumers\n");
    }
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let cells = |label: &ConsumerLabel| {
        [label.name.clone(), label.host.clone(), label.pid.map(|pid| pid.to_string())].map(or_dash)
    };
    let consumer_row = |consumer: &ConsumerInfo| {
        let [name, host, pid] = cells(&consumer.label);
        [
            consumer.id.to_string(),
            name,
            host,
            pid,
            or_dash(consumer.server.as_ref().map(ToString::to_string)),
            grouped(consumer.prefetch.into()),
            grouped(consumer.in_flight),
            grouped(consumer.delivered),
            stats::age(Some(consumer.stalled_ms).filter(|_| consumer.in_flight > 0)),
        ]
    };
    let poller_row = |poller: &Poller| {
        let [name, host, pid] = cells(&poller.label);
        let dash = || or_dash(None);
        let servers = if poller.servers.is_empty() { dash() } else { joined(&poller.servers) };
        ["polling".to_owned(), name, host, pid, servers, dash(), grouped(poller.in_flight), dash(), dash()]
    };
    let columns = [
        ("CONSUMER", Align::Left),
        ("NAME", Align::Left),
        ("HOST", Align::Left),
        ("PID", Align::Right),
        ("SERVER", Align::Left),
        ("PREFETCH", Align::Right),
        ("IN FLIGHT", Align::Right),
        ("DELIVERED", Align::Right),
        ("STALLED", Align::Right),
    ];
    // A poller that holds leases has a row for each receive among the consumers.
    let idle = pollers.iter().filter(|poller| poller.in_flight == 0);
    render(columns, &consumers.iter().map(consumer_row).chain(idle.map(poller_row)).collect::<Vec<_>>())
}

/// A message in a queue, with the `queue_id` that HTTP gives once per page.
#[derive(Serialize)]
struct Peeked {
    queue_id: Id,
    #[serde(flatten)]
    message: json::QueuedMessage,
}

pub fn print_peeked(QueuedMessage { message, state, bookmark }: &QueuedMessage, output: Output) -> Result<(), Failure> {
    warn_of_gap(message);
    let view = MessageView::new(message);
    output.print(&Peeked { queue_id: bookmark.log, message: json::QueuedMessage::new(*state, view.json()) }, |_| {
        let (state, next) = match state {
            MessageState::Ready if message.dead_letter_info().is_some() => ("dead", String::new()),
            MessageState::Ready => ("ready", String::new()),
            MessageState::InFlight => ("in flight", String::new()),
            MessageState::Blocked => ("blocked", String::new()),
            MessageState::Retrying { at } => ("retrying", format!("\n        next attempt at {at}")),
        };
        let offset = message.offset.0;
        let id = message.message_id;
        format!("{offset:>6}  job {id}  {state:<9}  {}{}{next}", view.summary(), view.failures())
    })
}
