//! The output of `restante queue`. Ids are strings because they exceed JavaScript's safe integer range.

use restante_client::{Delivery, QueuedMessage};
use restante_proto::Name;
use restante_proto::query::{ConsumerInfo, MessageState, QueueInfo, Stats};
use restante_proto::queue::QueueSettings;
use serde::Serialize;

use crate::commands::consume::{self, MessageView};
use crate::common::output::{exact_duration, grouped};
use crate::common::settings::{self, RetryView};
use crate::common::stats;
use crate::common::table::{Align, render};

/// A queue, as printed by `--json`.
#[derive(Debug, Serialize)]
pub struct QueueView {
    name: Name,
    id: String,
    paused: bool,
    lease_ms: u64,
    grace_ms: u64,
    #[serde(flatten)]
    retry: RetryView,
    ttl_ms: Option<u64>,
    max_messages: Option<u64>,
    max_bytes: Option<u64>,
    overflow: &'static str,
    stats: Stats,
}

impl From<QueueInfo> for QueueView {
    fn from(QueueInfo { name, id, settings, dead_letter_queue, stats }: QueueInfo) -> Self {
        let QueueSettings { lease_ms, grace_ms, retry, ttl_ms, max_messages, max_bytes, overflow, paused } = settings;
        let (id, retry, overflow) = (id.to_string(), RetryView::new(&retry, dead_letter_queue), overflow.name());
        Self { name, id, paused, lease_ms, grace_ms, retry, ttl_ms, max_messages, max_bytes, overflow, stats }
    }
}

impl QueueView {
    pub fn text(&self) -> String {
        stats::describe(&format!("queue {}", self.title()), &[self.settings(), stats::lines(&self.stats)].concat())
    }

    pub fn settings_text(&self) -> String {
        stats::describe(&format!("queue {}", self.title()), &self.settings())
    }

    fn title(&self) -> String {
        format!("{}{}", self.name, if self.paused { " (paused)" } else { "" })
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let limit = settings::limit_text(self.max_messages, self.max_bytes);
        vec![
            ("lease", format!("{}, grace period {}", exact_duration(self.lease_ms), exact_duration(self.grace_ms))),
            ("retries", self.retry.text()),
            ("TTL", self.ttl_ms.map_or("none".to_owned(), exact_duration)),
            ("limit", format!("{limit}, then {}", self.overflow)),
        ]
    }
}

pub fn list(queues: &[QueueView]) -> String {
    if queues.is_empty() {
        return "no queues; create one with `restante queue create NAME`\n".to_owned();
    }
    let row = |queue: &QueueView| {
        let Stats { ready, in_flight, blocked, retrying, delayed, oldest_age_ms, consumers, rates, .. } = queue.stats;
        [
            queue.title(),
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

/// A consumer, as printed by `--json`.
#[derive(Debug, Serialize)]
pub struct ConsumerView {
    id: String,
    server: Option<Name>,
    prefetch: u32,
    in_flight: u64,
    delivered: u64,
    stalled_ms: u64,
}

impl From<ConsumerInfo> for ConsumerView {
    fn from(ConsumerInfo { id, server, prefetch, in_flight, delivered, stalled_ms }: ConsumerInfo) -> Self {
        Self { id: id.to_string(), server, prefetch, in_flight, delivered, stalled_ms }
    }
}

pub fn consumers(queue: &Name, consumers: &[ConsumerView]) -> String {
    if consumers.is_empty() {
        return format!("queue {queue} has no consumers\n");
    }
    let row = |consumer: &ConsumerView| {
        [
            consumer.id.clone(),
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

/// A message in a queue, as printed by `--json`.
#[derive(Serialize)]
pub struct Peeked<'a> {
    queue_id: String,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_at: Option<String>,
    #[serde(flatten)]
    message: MessageView<'a>,
}

impl<'a> Peeked<'a> {
    pub fn new(QueuedMessage { message, state, bookmark }: &'a QueuedMessage) -> Self {
        let (state, retry_at) = match state {
            MessageState::Ready => ("ready", None),
            MessageState::InFlight => ("in_flight", None),
            MessageState::Blocked => ("blocked", None),
            MessageState::Retrying { at } => ("retrying", Some(at.to_string())),
        };
        Self { queue_id: bookmark.log.to_string(), state, retry_at, message: consume::message_view(message) }
    }

    pub fn text(&self, message: &Delivery) -> String {
        let (state, summary) = (self.state.replace('_', " "), self.message.summary(message.payload.len()));
        let next = self.retry_at.as_ref().map_or(String::new(), |at| format!("\n        next attempt at {at}"));
        format!("{:>6}  {state:<9}  {summary}{}{next}", message.offset.0, self.message.failures())
    }
}
