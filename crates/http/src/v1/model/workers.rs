//! The workers of all queues.

use restante_proto::Name;
use restante_proto::request::query::{ConsumerInfo, Page, Poller};
use serde::Serialize;

/// A page of the workers of all queues.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Workers {
    /// The consumers, by queue and then oldest first.
    consumers: Vec<WorkerConsumer>,
    /// The workers that poll and hold no lease, at most 500. Only the last page has them.
    pollers: Vec<WorkerPoller>,
    /// Whether another page follows.
    more: bool,
}

/// A consumer and its queue.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct WorkerConsumer {
    /// The queue's name.
    queue: String,
    #[serde(flatten)]
    consumer: ConsumerInfo,
}

/// A worker that polls, and its queue.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct WorkerPoller {
    /// The queue's name.
    queue: String,
    #[serde(flatten)]
    poller: Poller,
}

impl Workers {
    /// Converts the answer to the query.
    pub fn new(consumers: Page<(Name, ConsumerInfo)>, pollers: Vec<(Name, Poller)>) -> Self {
        let consumer = |(queue, consumer): (Name, _)| WorkerConsumer { queue: queue.to_string(), consumer };
        let poller = |(queue, poller): (Name, _)| WorkerPoller { queue: queue.to_string(), poller };
        Self {
            consumers: consumers.items.into_iter().map(consumer).collect(),
            pollers: pollers.into_iter().map(poller).collect(),
            more: consumers.more,
        }
    }
}

/// The result of disconnecting a consumer.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Requeued {
    /// Number of jobs that the consumer held.
    pub requeued: u64,
}
