//! The statistics of inboxes, queues, retained topics and cursors.

use restante_proto::query;
use serde::Serialize;

/// The messages of an inbox, a queue, a retained topic or a cursor.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Stats {
    /// Messages that can be delivered now.
    pub ready: u64,
    /// Messages that are leased, or within the prefetch window of an inbox's consumer.
    pub in_flight: u64,
    /// Messages that wait for an earlier one with the same key.
    pub blocked: u64,
    /// Messages that wait for their next attempt.
    pub retrying: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Size of the contents in bytes. 0 for a cursor.
    pub bytes: u64,
    /// How long the oldest message has been here, in milliseconds. Null if there is none.
    pub oldest_age_ms: Option<u64>,
    /// Number of consumers that are attached.
    pub consumers: u32,
    /// The recent rate at which messages came in.
    pub received_per_minute: u64,
    /// The recent rate at which messages were acked.
    pub acked_per_minute: u64,
    /// The totals since creation.
    pub counters: MessageCounters,
}

impl From<query::Stats> for Stats {
    fn from(stats: query::Stats) -> Self {
        Self {
            ready: stats.ready,
            in_flight: stats.in_flight,
            blocked: stats.blocked,
            retrying: stats.retrying,
            delayed: stats.delayed,
            bytes: stats.bytes,
            oldest_age_ms: stats.oldest_age_ms,
            consumers: stats.consumers,
            received_per_minute: stats.rates.received_per_minute,
            acked_per_minute: stats.rates.acked_per_minute,
            counters: stats.counters.into(),
        }
    }
}

/// How many messages came in, and how each of them ended. `received` is the sum of the other counters and of the
/// messages that are ready, in flight, blocked or retrying.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MessageCounters {
    /// Messages that were sent, published, dead-lettered or redriven to here. A delayed message counts once it is due
    /// or cancelled.
    pub received: u64,
    /// Messages that a consumer acked.
    pub acked: u64,
    /// Messages that outlived their TTL or the retention's age limit.
    pub expired: u64,
    /// Messages that were dropped to stay within a size limit.
    pub dropped: u64,
    /// Messages that were moved to the dead-letter queue.
    pub dead_lettered: u64,
    /// Messages that a redrive moved elsewhere.
    pub redriven: u64,
    /// Messages that were purged, deleted singly, or deleted with their inbox or queue.
    pub purged: u64,
    /// Publishes and broadcasts that were skipped because the destination was full.
    pub skipped: u64,
    /// Delayed messages that were cancelled.
    pub cancelled: u64,
    /// Messages of a retained topic that a later one with the same key replaced.
    pub replaced: u64,
}

impl From<query::Counters> for MessageCounters {
    fn from(counters: query::Counters) -> Self {
        Self {
            received: counters.received,
            acked: counters.acked,
            expired: counters.expired,
            dropped: counters.dropped,
            dead_lettered: counters.dead_lettered,
            redriven: counters.redriven,
            purged: counters.purged,
            skipped: counters.skipped,
            cancelled: counters.cancelled,
            replaced: counters.replaced,
        }
    }
}

/// The counters of the whole cluster.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Totals {
    /// The sums over all inboxes and queues, including deleted ones.
    pub counters: MessageCounters,
    /// Number of stored idempotency keys.
    pub idempotency_keys: u64,
    /// How long an idempotency key is remembered, in milliseconds.
    pub idempotency_window_ms: u64,
}
