//! The output of `restante queue`.

use restante_client::QueuedMessage;
use restante_http::json;
use restante_proto::query::{ConsumerInfo, MessageState, QueueInfo, Stats};
use restante_proto::queue::QueueSettings;
use restante_proto::{Id, Name};
use serde::Serialize;

use crate::commands::consume::MessageView;
use crate::common::failure::Failure;
use crate::common::output::{Output, exact_duration, grouped};
use crate::common::table::{Align, render};
use crate::common::{settings, stats};

pub fn show(queue: &QueueInfo) -> String {
    stats::describe(&format!("queue {}", title(queue)), &[setting_lines(queue), stats::lines(&queue.stats)].concat())
}

pub fn show_settings(queue: &QueueInfo) -> String {
    stats::describe(&format!("queue {}", title(queue)), &setting_lines(queue))
}

fn title(queue: &QueueInfo) -> String {
    format!("{}{}", queue.name, if queue.settings.paused { " (paused)" } else { "" })
}

fn setting_lines(queue: &QueueInfo) -> Vec<(&'static str, String)> {
    let QueueSettings { lease_ms, grace_ms, ttl_ms, max_messages, max_bytes, overflow, .. } = queue.settings;
    vec![
        ("lease", format!("{}, grace period {}", exact_duration(lease_ms), exact_duration(grace_ms))),
        ("retries", settings::retry_text(&queue.settings.retry, &queue.dead_letter_queue)),
        ("TTL", ttl_ms.map_or("none".to_owned(), exact_duration)),
        ("limit", format!("{}, then {}", settings::limit_text(max_messages, max_bytes), overflow.name())),
    ]
}

pub fn list(queues: &[QueueInfo]) -> String {
    if queues.is_empty() {
        return "no queues; create one with `restante queue create NAME`\n".to_owned();
    }
    let row = |queue: &QueueInfo| {
        let Stats { ready, in_flight, blocked, retrying, delayed, oldest_age_ms, consumers, rates, .. } = queue.stats;
        [
            title(queue),
            grouped(ready),
            grouped(in_flight),
            grouped(blocked),
            grouped(retrying),
            grouped(delayed),
            stats::age(oldest_age_ms),
            grouped(consumers.into()),
            stats::per_second(rates.received_per_minute),
            stats::per_second(rates.acked_per_minute),
        ]
    };
    let titles =
        ["QUEUE", "READY", "IN FLIGHT", "BLOCKED", "RETRYING", "DELAYED", "OLDEST", "CONSUMERS", "IN/S", "ACKED/S"];
    let columns = titles.map(|title| (title, if title == "QUEUE" { Align::Left } else { Align::Right }));
    render(columns, &queues.iter().map(row).collect::<Vec<_>>())
}

pub fn consumers(queue: &Name, consumers: &[ConsumerInfo]) -> String {
    if consumers.is_empty() {
        return format!("queue {queue} has no consumers\n");
    }
    let row = |consumer: &ConsumerInfo| {
        [
            consumer.id.to_string(),
            consumer.server.as_deref().unwrap_or("-").to_owned(),
            grouped(consumer.prefetch.into()),
            grouped(consumer.in_flight),
            grouped(consumer.delivered),
            stats::age(Some(consumer.stalled_ms).filter(|_| consumer.in_flight > 0)),
        ]
    };
    let columns = [
        ("CONSUMER", Align::Left),
        ("SERVER", Align::Left),
        ("PREFETCH", Align::Right),
        ("IN FLIGHT", Align::Right),
        ("DELIVERED", Align::Right),
        ("STALLED", Align::Right),
    ];
    render(columns, &consumers.iter().map(row).collect::<Vec<_>>())
}

/// A message in a queue, with the `queue_id` that HTTP gives once per page.
#[derive(Serialize)]
struct Peeked {
    queue_id: Id,
    #[serde(flatten)]
    message: json::QueuedMessage,
}

pub fn print_peeked(QueuedMessage { message, state, bookmark }: &QueuedMessage, output: Output) -> Result<(), Failure> {
    let view = MessageView::new(message);
    output.print(&Peeked { queue_id: bookmark.log, message: json::QueuedMessage::new(*state, view.json()) }, |_| {
        let (state, next) = match state {
            MessageState::Ready => ("ready", String::new()),
            MessageState::InFlight => ("in flight", String::new()),
            MessageState::Blocked => ("blocked", String::new()),
            MessageState::Retrying { at } => ("retrying", format!("\n        next attempt at {at}")),
        };
        format!("{:>6}  {state:<9}  {}{}{next}", message.offset.0, view.summary(), view.failures())
    })
}
