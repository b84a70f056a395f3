//! Destinations, topics and delivery receipts.

use restante_proto::sharing::{self, Recipients};
use restante_proto::{NameKind, limits};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{name, name_of};
use crate::v1::problem::Problem;

/// Where a message goes: a client, a list of clients, a topic, or all clients.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Destination {
    /// One client.
    Client(ClientName),
    /// Several clients. Either all receive the message or none does. Duplicates are ignored.
    Clients(ClientNames),
    /// The topic's direct subscribers, and clients with a matching filter.
    Topic(ToTopic),
    /// Every registered client, including the sender.
    Broadcast(ToAll),
}

/// A client's name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[schema(value_type = String, min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "bob")]
pub struct ClientName(String);

/// A list of client names.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[schema(value_type = Vec<ClientName>, min_items = 1, max_items = 64)]
pub struct ClientNames(Vec<String>);

/// A topic as a destination.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ToTopic {
    /// The topic's name.
    #[schema(
        min_length = 1,
        max_length = 255,
        pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$",
        example = "orders.new"
    )]
    topic: String,
}

/// A broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ToAll {
    /// The scope of the broadcast.
    all: All,
}

/// The scope of a broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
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
            Self::Topic(to) => Recipients::Topic(name_of(NameKind::Topic, "topic", &to.topic)?),
            Self::Broadcast(_) => Recipients::Broadcast,
        };
        if recipients.is_valid() {
            Ok(recipients)
        } else {
            Err(Problem::invalid(format!("`to` must list 1 to {} clients", limits::RECIPIENTS_MAX)))
        }
    }
}

/// A request to create a topic.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTopicRequest {
    /// The topic's name: up to 12 levels separated by `.`. A level may be empty. Write `.`, `*` and `>` within a level
    /// as `%2E`, `%2A` and `%3E`.
    #[schema(
        min_length = 1,
        max_length = 255,
        pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$",
        example = "orders.new"
    )]
    pub name: String,
}

/// The result of creating a topic.
#[derive(Debug, Serialize, ToSchema)]
pub struct CreateTopicResponse {
    /// The topic's name.
    pub name: String,
    /// False if the topic already existed.
    pub created: bool,
}

/// A topic.
#[derive(Debug, Serialize, ToSchema)]
pub struct Topic {
    /// The topic's name.
    pub name: String,
    /// Number of direct subscribers, not counting filters.
    pub subscribers: u64,
}

/// A page of topics.
#[derive(Debug, Serialize, ToSchema)]
pub struct Topics {
    /// The topics, in name order.
    pub topics: Vec<Topic>,
    /// Whether another page follows.
    pub more: bool,
}

/// A direct subscriber of a topic.
#[derive(Debug, Serialize, ToSchema)]
pub struct Subscriber {
    /// The client's name.
    pub client: String,
    /// The client's registration id.
    pub registration: u64,
}

/// A page of a topic's subscribers.
#[derive(Debug, Serialize, ToSchema)]
pub struct Subscribers {
    /// The subscribers, in registration order.
    pub subscribers: Vec<Subscriber>,
    /// Whether another page follows.
    pub more: bool,
}

/// A client's subscriptions.
#[derive(Debug, Serialize, ToSchema)]
pub struct Subscriptions {
    /// The topics it subscribes to directly, in name order.
    pub topics: Vec<String>,
    /// The filters it subscribes to.
    pub filters: Vec<String>,
}

/// What happened to the copies of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct DeliveryOutcome {
    /// Copies that were acked.
    pub acked: u32,
    /// Copies whose TTL expired.
    pub expired: u32,
    /// Copies discarded because the recipient was deregistered.
    pub ended: u32,
    /// Copies dropped by a full `drop-oldest` inbox.
    pub dropped: u32,
    /// Whether every copy was acked.
    pub delivered: bool,
}

impl From<sharing::DeliveryOutcome> for DeliveryOutcome {
    fn from(outcome: sharing::DeliveryOutcome) -> Self {
        let sharing::DeliveryOutcome { acked, ended, expired, dropped } = outcome;
        Self { acked, expired, ended, dropped, delivered: outcome.is_delivered() }
    }
}

/// A delivery receipt held by a producer.
#[derive(Debug, Serialize, ToSchema)]
pub struct CollectedReceipt {
    /// The receipt's index among the producer's receipts, from 1. Pass it as `collected`.
    pub index: u64,
    /// The sequence of the message.
    pub sequence: u64,
    /// What happened to the message.
    pub outcome: DeliveryOutcome,
}

/// A producer's delivery receipts.
#[derive(Debug, Serialize, ToSchema)]
pub struct CollectedReceipts {
    /// The receipts not yet collected, in index order.
    pub receipts: Vec<CollectedReceipt>,
}

/// A delivery receipt that arrived in the sender's inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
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
