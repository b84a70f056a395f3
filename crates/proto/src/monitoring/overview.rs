//! Listings of queues, topics and clients that can be searched and sorted by their statistics.
//!
//! The server examines the matching items a few at a time, so a page is not a snapshot of one instant. It reflects
//! everything that was acked before the query.

use serde::{Deserialize, Serialize};

use crate::request::query::{ConsumerInfo, CursorInfo, QueueLimit, Rates, Stats};
use crate::types::{Id, Name, Time};

/// What an overview lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listing {
    /// Queues.
    Queues,
    /// Topics.
    Topics,
    /// Clients, with their inboxes.
    Clients,
}

/// What an overview is sorted by. Ties are in name order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sort {
    /// The name, byte by byte.
    Name,
    /// The number of messages that are [held](Stats::held).
    Depth,
    /// The age of the oldest message. An item without messages is the youngest.
    Age,
    /// The sum of the recent rates at which messages were received, acked and sent.
    Rate,
    /// The longest stall of a queue's consumers.
    Stall,
    /// The largest lag of a topic's cursors.
    Lag,
}

/// Selects one page of an overview.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverviewQuery {
    /// What to list.
    pub listing: Listing,
    /// Only the item with this name.
    pub name: Option<Name>,
    /// Only names that contain this text, ignoring ASCII case.
    pub search: String,
    /// Only items that hold messages.
    pub has_backlog: bool,
    /// Only items that are, or are not, dead-letter queues.
    pub is_dead_letter_queue: Option<bool>,
    /// What to sort by.
    pub sort: Sort,
    /// Whether the largest value comes first.
    pub descending: bool,
    /// Number of items to skip, capped at [`crate::limits::OVERVIEW_OFFSET_MAX`].
    pub offset: u32,
    /// Maximum number of items, raised to at least 1 and capped at [`crate::limits::QUERY_RESULTS_MAX`].
    pub limit: u32,
}

impl OverviewQuery {
    /// The first 100 items, in ascending order of their names or in descending order of anything else.
    pub fn new(listing: Listing, sort: Sort) -> Self {
        Self {
            listing,
            name: None,
            search: String::new(),
            has_backlog: false,
            is_dead_letter_queue: None,
            sort,
            descending: sort != Sort::Name,
            offset: 0,
            limit: 100,
        }
    }
}

/// One page of an overview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// Number of items that match, on all pages.
    pub total: u64,
    /// Number of messages that those items hold.
    pub depth: u64,
    /// The sums of their rates.
    pub rates: Rates,
    /// Whether the order by [`Sort::Age`] rests on estimates, because one query reads only
    /// [`crate::limits::OVERVIEW_AGE_READS_MAX`] ages. The server remembers them. The ages in `items` are always exact.
    pub is_approximate: bool,
    /// The page.
    pub items: Vec<Item>,
}

/// A queue, a topic or a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// Its name.
    pub name: Name,
    /// The id of the queue, the topic or the registration.
    pub id: Id,
    /// Its messages. A topic that is not retained has only a rate.
    pub stats: Stats,
    /// What is particular to its kind.
    pub details: Details,
}

/// The part of an [`Item`] that depends on the [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Details {
    /// A queue.
    Queue(QueueDetails),
    /// A topic.
    Topic(TopicDetails),
    /// A client.
    Client(ClientDetails),
}

/// The state of a queue and its consumers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueDetails {
    /// Whether it leases no messages.
    pub paused: bool,
    /// Whether its name ends in `.dlq`, or a queue or an inbox has chosen it as its dead-letter queue.
    pub is_dead_letter_queue: bool,
    /// Its own dead-letter queue.
    pub dead_letters: DeadLetters,
    /// The consumer that has held leases for the longest time without acking or nacking one.
    pub stalled_consumer: Option<ConsumerInfo>,
    /// Its limit on messages, or else the cluster's.
    pub max_messages: u64,
    /// Its limit on bytes, or else the cluster's.
    pub max_bytes: u64,
    /// How much of the tighter limit is used, in millionths.
    pub fullness_ppm: u64,
    /// Number of ready messages that wait to be isolated, because consumers have repeatedly died with them.
    pub suspects: u64,
    /// Number of ended jobs whose record it keeps.
    pub results: u64,
    /// What those count against the limit on results, in bytes.
    pub result_bytes: u64,
    /// The limit that keeps it from leasing its ready messages, if there is one.
    pub limited_by: Option<QueueLimit>,
    /// Number of ready messages that a worker has declined, because it does not know their task or their arguments.
    #[serde(default, with = "crate::release::v0_3")]
    pub declined: u64,
    /// How many of `declined` every connected worker has declined.
    #[serde(default, with = "crate::release::v0_3")]
    pub declined_by_all: u64,
    /// How much of the dead-letter queue's limits this queue's dead letters take, in percent. What exceeds 100 counts against
    /// the limits of this queue.
    #[serde(default, with = "crate::release::v0_3")]
    pub dead_letter_percent: u64,
    /// How many of [`Stats::delayed`] wait for other jobs, and not for their time.
    #[serde(default, with = "crate::release::v0_4")]
    pub waiting: u64,
}

impl QueueDetails {
    /// The stall of [`Self::stalled_consumer`] in milliseconds, or 0.
    pub fn stalled_ms(&self) -> u64 {
        self.stalled_consumer.as_ref().map_or(0, |consumer| consumer.stalled_ms)
    }

    /// How much of the tighter limit is used, where 1 is full.
    pub fn fullness(&self) -> f64 {
        self.fullness_ppm as f64 / 1e6
    }
}

/// The dead-letter queue of a queue or an inbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetters {
    /// Its name.
    pub queue: Name,
    /// Number of messages in it. 0 if it does not exist yet, or the caller may not monitor it.
    pub messages: u64,
}

/// The readers of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicDetails {
    /// Number of subscriptions that match it, including those with wildcards.
    pub subscriptions: u64,
    /// Whether it retains messages.
    pub retained: bool,
    /// Number of named cursors.
    pub cursors: u64,
    /// The cursor that is furthest behind.
    pub slowest_cursor: Option<Box<CursorInfo>>,
}

impl TopicDetails {
    /// The lag of [`Self::slowest_cursor`] in messages, or 0.
    pub fn lag(&self) -> u64 {
        self.slowest_cursor.as_ref().map_or(0, |cursor| cursor.stats.ready)
    }
}

/// The activity of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientDetails {
    /// The server that it is, or was last, attached on.
    pub server: Name,
    /// Whether its consumer is connected.
    pub online: bool,
    /// Elapsed time of its last attach, detach, send or ack.
    pub last_seen: Time,
    /// Milliseconds since `last_seen`.
    pub idle_ms: u64,
    /// Messages per minute that were accepted from it, averaged over the last 5 to 10 seconds.
    pub sent_per_minute: u64,
    /// Number of producers that it has open.
    pub producers: u32,
    /// The dead-letter queue of its inbox.
    pub dead_letters: DeadLetters,
}
