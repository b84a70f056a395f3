//! Destinations, topics, subscriptions, delayed messages and delivery receipts.

use restante_proto::security::ownership::ObjectOwner;
use std::collections::BTreeMap;

use restante_proto::messaging::sharing::{self, Address, Recipients, WhenFull};
use restante_proto::request::query;
use restante_proto::wire::client::TopicInfo;
use restante_proto::{NameKind, limits};
use serde::{Deserialize, Serialize};

use super::{Message, name, name_of};
use crate::v1::problem::Problem;

/// Where a message goes.
///
/// * `"bob"`: one client.
/// * `["bob", "carol"]`: several clients. Either all receive the message or none does. Duplicates are ignored.
/// * `{"topic": "orders.new"}`: the inboxes and queues that subscribe to the topic, which need not exist.
/// * `{"queue": "jobs"}`: a queue.
/// * `{"all": "clients"}`: every registered client, including the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
#[serde(
    expecting = r#"write a client's name, a list of names, {"queue": NAME}, {"topic": NAME} or {"all": "clients"}"#
)]
// A variant must have no doc comment: OpenAPI Generator omits the imports for a described member of `oneOf`.
pub enum Destination {
    Client(ClientName),
    Clients(ClientNames),
    Topic(ToTopic),
    Queue(ToQueue),
    Broadcast(ToAll),
}

/// A client's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(value_type = String, min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "bob"))]
pub struct ClientName(String);

/// A list of client names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(value_type = Vec<ClientName>, min_items = 1, max_items = 64))]
pub struct ClientNames(Vec<String>);

/// A topic as a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ToTopic {
    /// The topic's name.
    #[cfg_attr(
        test,
        schema(
            min_length = 1,
            max_length = 4096,
            pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$",
            example = "orders.new"
        )
    )]
    topic: String,
}

/// A queue as a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ToQueue {
    /// The queue's name.
    #[cfg_attr(
        test,
        schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255, example = "jobs")
    )]
    queue: String,
}

/// A broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ToAll {
    /// The scope of the broadcast.
    all: All,
}

/// The scope of a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum All {
    /// All registered clients.
    Clients,
}

impl Destination {
    /// Validates the destination.
    pub fn recipients(&self) -> Result<Recipients, Problem> {
        let recipients = match self {
            Self::Client(client) => Recipients::Client(name("to", &client.0)?),
            Self::Clients(clients) => {
                Recipients::Clients(clients.0.iter().map(|client| name("to", client)).collect::<Result<_, _>>()?)
            }
            Self::Topic(to) => Recipients::Topic(name_of(NameKind::Topic, "to.topic", &to.topic)?),
            Self::Queue(to) => Recipients::Queue(name("to.queue", &to.queue)?),
            Self::Broadcast(_) => Recipients::Broadcast,
        };
        if recipients.is_valid() {
            Ok(recipients)
        } else {
            Err(Problem::invalid_field("to", format!("must list 1 to {} clients", limits::RECIPIENTS_MAX)))
        }
    }
}

impl From<&Address> for Destination {
    fn from(address: &Address) -> Self {
        match address {
            Address::Inbox(name) => Self::Client(ClientName(name.to_string())),
            Address::Queue(name) => Self::Queue(ToQueue { queue: name.to_string() }),
            Address::Topic(name) => Self::Topic(ToTopic { topic: name.to_string() }),
            Address::Broadcast => Self::Broadcast(ToAll { all: All::Clients }),
        }
    }
}

/// A request to create a topic.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTopicRequest {
    /// The topic's name: up to 128 levels separated by `.`. A level may be empty. Write `.`, `*` and `>` within a level
    /// as `%2E`, `%2A` and `%3E`.
    #[cfg_attr(
        test,
        schema(
            min_length = 1,
            max_length = 4096,
            pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$",
            example = "orders.new"
        )
    )]
    pub name: String,
}

/// The result of creating a topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CreateTopicResponse {
    /// The topic's name.
    pub name: String,
    /// False if the topic already existed.
    pub created: bool,
}

/// A topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Topic {
    /// The topic's name.
    pub name: String,
    /// Number of inboxes and queues that subscribe to it by name. Filters are not counted.
    pub subscribers: u64,
    /// Number of retained messages, if the topic is retained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retained: Option<u64>,
}

impl From<TopicInfo> for Topic {
    fn from(TopicInfo { name, subscribers, retained }: TopicInfo) -> Self {
        Self { name: name.to_string(), subscribers, retained }
    }
}

/// A page of topics.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Topics {
    /// The topics, in name order.
    pub topics: Vec<Topic>,
    /// Whether another page follows.
    pub more: bool,
}

/// A direct subscriber of a topic.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Subscriber {
    /// The client's name.
    pub client: String,
    /// The client's registration id.
    pub registration: u64,
}

/// A page of a topic's subscribers.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Subscribers {
    /// The subscribers, in registration order.
    pub subscribers: Vec<Subscriber>,
    /// Whether another page follows.
    pub more: bool,
}

/// A client's subscriptions.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Subscriptions {
    /// The topics it subscribes to directly, in name order.
    pub topics: Vec<String>,
    /// The filters it subscribes to.
    pub filters: Vec<String>,
    /// The policy of each of those topics and filters.
    pub when_full: BTreeMap<String, WhenFull>,
}

/// A subscription of an inbox or a queue.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Subscription {
    /// The client or the queue.
    pub subscriber: Destination,
    /// A topic, or a filter with wildcards.
    pub filter: String,
    /// What a publish does if the subscriber is full. The default of a queue is shown as `skip` while none of its owners may manage the
    /// filter.
    pub when_full: WhenFull,
    /// Whether a request has stated `when_full`. Otherwise a queue that skips keeps messages beyond its own limits, up to the cluster's.
    pub is_stated: bool,
    /// Whether it delivers nothing, because none of its owners may subscribe to the filter now. The messages are held if an owner is
    /// only disabled or has an expired login. Otherwise they are skipped.
    pub suspended: bool,
    /// The users who have made or repeated it.
    pub owners: Vec<ObjectOwner>,
}

/// A page of subscriptions.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SubscriptionPage {
    /// The subscriptions, by the age of their subscriber and then by filter.
    pub subscriptions: Vec<Subscription>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl From<query::Page<query::Subscription>> for SubscriptionPage {
    fn from(page: query::Page<query::Subscription>) -> Self {
        let next =
            page.items.last().filter(|_| page.more).map(|last| format!("{}:{}", last.subscriber_id, last.filter));
        let subscription = |item: &query::Subscription| Subscription {
            subscriber: (&item.subscriber).into(),
            filter: item.filter.to_string(),
            when_full: item.when_full,
            is_stated: item.is_stated,
            suspended: item.suspended,
            owners: item.owners.clone(),
        };
        Self { subscriptions: page.items.iter().map(subscription).collect(), next }
    }
}

/// A delayed message that is not due yet.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DelayedMessage {
    /// The id by which to cancel it.
    pub id: u64,
    /// Its destination. A message for several clients is listed once for each.
    pub to: Destination,
    /// When it is due, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub deliver_at: String,
    /// Whether it is due, but its sender lacks the permission for it. `deliver_at` is then the end of the year 9999.
    pub suspended: bool,
    /// The message. Its offset is 0.
    pub message: Message,
}

/// A page of delayed messages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DelayedMessages {
    /// The messages, by destination and then in the order in which they were accepted.
    pub delayed: Vec<DelayedMessage>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// What happened to the copies of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeliveryOutcome {
    /// Copies that were acked.
    pub acked: u32,
    /// Copies whose TTL expired.
    pub expired: u32,
    /// Copies discarded because the recipient was deregistered or the queue deleted.
    pub ended: u32,
    /// Copies that were dropped by `drop-oldest`, purged, deleted, redriven or cancelled.
    pub dropped: u32,
    /// Copies that were moved to a dead-letter queue.
    pub dead_lettered: u32,
    /// Whether every copy was acked.
    pub delivered: bool,
}

impl From<sharing::DeliveryOutcome> for DeliveryOutcome {
    fn from(outcome: sharing::DeliveryOutcome) -> Self {
        let sharing::DeliveryOutcome { acked, ended, expired, dropped, dead_lettered } = outcome;
        Self { acked, expired, ended, dropped, dead_lettered, delivered: outcome.is_delivered() }
    }
}

/// A delivery receipt held by a producer.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CollectedReceipt {
    /// The receipt's index among the producer's receipts, from 1. Pass it as `collected`.
    pub index: u64,
    /// The sequence of the message.
    pub sequence: u64,
    /// What happened to the message.
    pub outcome: DeliveryOutcome,
}

/// A producer's delivery receipts.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CollectedReceipts {
    /// The receipts not yet collected, in index order.
    pub receipts: Vec<CollectedReceipt>,
}

/// A delivery receipt that arrived in the sender's inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeliveryReceipt {
    /// The producer that sent the message.
    pub producer: u64,
    /// The sequence of the message.
    pub sequence: u64,
    /// What happened to the message.
    pub outcome: DeliveryOutcome,
}

impl From<sharing::DeliveryReceipt> for DeliveryReceipt {
    fn from(receipt: sharing::DeliveryReceipt) -> Self {
        Self { producer: receipt.producer.0, sequence: receipt.sequence.0, outcome: receipt.outcome.into() }
    }
}
