//! `/api/queues`.

use restante_proto::Name;
use restante_proto::request::query::{Answer as QueryAnswer, Query, QueueInfo, Stats};
use restante_proto::routing::{
    DeclaredQueueInfo, QueueDeclaration, QueueType, RoutingAnswer, RoutingChange, RoutingQuery, is_reply_queue,
};
use serde_json::{Value as Json, json};

use super::Answer;
use super::access::{Host, PAGE_SIZE, unexpected_answer};
use super::error::ApiError;
use super::fields::{Fields, arguments_json, without_nulls};
use super::listing::{Listing, check_count};

/// The figures of one queue, or the sums of several.
#[derive(Default)]
pub(super) struct Figures {
    /// The messages that no consumer holds. RabbitMQ has no state for those that wait for a retry or behind their key.
    pub ready: u64,
    pub unacked: u64,
    pub consumers: u64,
    received: u64,
    acked: u64,
    received_per_minute: u64,
    acked_per_minute: u64,
}

impl Figures {
    pub fn add(&mut self, stats: &Stats) {
        self.ready += stats.ready + stats.blocked + stats.retrying;
        self.unacked += stats.in_flight;
        self.consumers += u64::from(stats.consumers);
        self.received += stats.counters.received;
        self.acked += stats.counters.acked;
        self.received_per_minute += stats.rates.received_per_minute;
        self.acked_per_minute += stats.rates.acked_per_minute;
    }

    /// The counters, with their rates per second.
    pub fn message_stats(&self) -> Json {
        json!({
            "publish": self.received,
            "publish_details": { "rate": self.received_per_minute as f64 / 60.0 },
            "ack": self.acked,
            "ack_details": { "rate": self.acked_per_minute as f64 / 60.0 },
        })
    }
}

/// Reads the queues that the caller may monitor, page by page. Like RabbitMQ, it leaves out those for direct reply-to.
#[derive(Default)]
pub(super) struct Pages {
    after: Option<Name>,
    is_done: bool,
}

impl Pages {
    pub async fn next(&mut self, host: &Host) -> Result<Option<Vec<QueueInfo>>, ApiError> {
        if self.is_done {
            return Ok(None);
        }
        let query = Query::Queues { after: self.after.take(), limit: PAGE_SIZE };
        let QueryAnswer::Queues(mut page) = host.ask(query).await? else { return Err(unexpected_answer()) };
        self.after = page.items.last().map(|queue| queue.name.clone());
        self.is_done = !page.more;
        page.items.retain(|queue| !is_reply_queue(&queue.name));
        Ok(Some(page.items))
    }
}

/// Describes a queue, unless it was deleted since `info` was read.
async fn describe(host: &Host, info: &QueueInfo) -> Result<Option<Json>, ApiError> {
    let query = Query::Routing(Box::new(RoutingQuery::Queue(info.name.clone())));
    let QueryAnswer::Routing(answer) = host.ask_locally(query).await? else { return Err(unexpected_answer()) };
    let RoutingAnswer::Queue(declared) = *answer else { return Err(unexpected_answer()) };
    Ok(declared.map(|declared| queue_json(host, info, declared)))
}

fn queue_json(host: &Host, info: &QueueInfo, declared: DeclaredQueueInfo) -> Json {
    let mut figures = Figures::default();
    figures.add(&info.stats);
    let plain = QueueDeclaration { durable: true, ..QueueDeclaration::default() };
    let declaration = declared.declaration.unwrap_or(plain);
    let delivery_limit = (declaration.queue_type() == QueueType::Quorum).then(|| {
        info.settings.retry.max_attempts.map_or(json!("unlimited"), |attempts| json!(attempts.saturating_sub(1)))
    });
    without_nulls(json!({
        "name": info.name.as_str(),
        "vhost": host.name,
        "type": declaration.queue_type().name(),
        "durable": declaration.durable,
        "auto_delete": declaration.auto_delete,
        "exclusive": declaration.exclusive,
        "arguments": arguments_json(declaration.arguments),
        "policy": declared.policy.as_ref().map(|policy| policy.name.as_str()),
        "effective_policy_definition": arguments_json(declared.policy.iter().flat_map(|it| it.definition.clone())),
        "delivery_limit": delivery_limit,
        "state": "running",
        "messages": figures.ready + figures.unacked,
        "messages_ready": figures.ready,
        "messages_unacknowledged": figures.unacked,
        "consumers": figures.consumers,
        "message_stats": figures.message_stats(),
    }))
}

/// Adds the queues that pass the filter to `items`, and returns the number of all.
pub(super) async fn list(host: &Host, listing: &Listing, items: &mut Vec<Json>) -> Result<usize, ApiError> {
    let mut total = 0;
    let mut pages = Pages::default();
    while let Some(queues) = pages.next(host).await? {
        total += queues.len();
        for queue in queues.iter().filter(|queue| listing.matches(&queue.name)) {
            items.extend(describe(host, queue).await?);
        }
        check_count(items.len())?;
    }
    Ok(total)
}

pub(super) async fn get(host: &Host, name: &str) -> Result<Json, ApiError> {
    let QueryAnswer::Queue(info) = host.ask(Query::Queue(Name::new(name)?)).await? else {
        return Err(unexpected_answer());
    };
    describe(host, &info).await?.ok_or_else(ApiError::not_found)
}

pub(super) async fn declare(host: &Host, name: &str, body: Fields) -> Result<Answer, ApiError> {
    let declaration = QueueDeclaration {
        durable: body.flag("durable", true)?,
        auto_delete: body.flag("auto_delete", false)?,
        exclusive: false,
        arguments: body.arguments("arguments")?,
    };
    host.change(RoutingChange::DeclareQueue { name: Name::new(name)?, declaration }).await.map(Answer::declared)
}

pub(super) async fn delete(host: &Host, name: &str, query: &Listing) -> Result<Answer, ApiError> {
    let name = Name::new(name)?;
    let change =
        RoutingChange::DeleteQueue { name, if_unused: query.flag("if-unused"), if_empty: query.flag("if-empty") };
    Answer::deleted(host.change(change).await?)
}

pub(super) async fn purge(host: &Host, name: &str) -> Result<Answer, ApiError> {
    host.change(RoutingChange::PurgeQueue(Name::new(name)?)).await.map(|_| Answer::Done)
}
