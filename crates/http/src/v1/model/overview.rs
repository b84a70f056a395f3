//! Sorted listings, and the history of the last hour.

use restante_proto::Stamp;
use restante_proto::monitoring::history::{self, Counts, Point};
use restante_proto::monitoring::overview::{self, Details, Item};
use restante_proto::request::query::{ConsumerInfo, QueueLimit, Stats};
use serde::Serialize;

use super::{Cursor, instant};

/// Which items an overview has found.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Matches {
    /// Number of items that match, on all pages.
    pub total: u64,
    /// The sums over those items.
    pub totals: MatchTotals,
    /// Whether the order by `age` rests on estimates, because the server has not yet read all ages from its disk. The
    /// ages of the items on the page are always exact.
    pub approximate: bool,
}

/// Sums over the items that match.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct MatchTotals {
    /// Number of messages that they hold.
    pub depth: u64,
    /// The recent rate at which messages came in.
    pub received_per_minute: u64,
    /// The recent rate at which messages were acked.
    pub acked_per_minute: u64,
}

impl From<&overview::Overview> for Matches {
    fn from(overview: &overview::Overview) -> Self {
        let overview::Overview { total, depth, rates, is_approximate, .. } = *overview;
        let received_per_minute = rates.received_per_minute;
        let acked_per_minute = rates.acked_per_minute;
        Self {
            total,
            totals: MatchTotals { depth, received_per_minute, acked_per_minute },
            approximate: is_approximate,
        }
    }
}

/// A page of queues.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct QueueOverview {
    #[serde(flatten)]
    pub matches: Matches,
    /// The queues, in the requested order.
    pub items: Vec<QueueRow>,
}

/// A queue's backlog and consumers.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct QueueRow {
    /// The queue's name.
    pub name: String,
    /// The queue's id.
    pub id: u64,
    /// Number of messages that are ready, in flight, blocked or retrying.
    pub depth: u64,
    /// Whether it leases no messages.
    pub paused: bool,
    /// Whether it is a dead-letter queue: its name ends in `.dlq`, or a queue or an inbox has chosen it.
    pub dead_letter: bool,
    /// The name of its own dead-letter queue.
    pub dead_letter_queue: String,
    /// The depth of that queue. 0 if it does not exist yet, or the caller may not monitor it.
    pub dead_letters: u64,
    /// The longest time for which a consumer has held leases without acking or nacking one, in milliseconds.
    pub stalled_ms: u64,
    /// That consumer. Null if no message is leased.
    pub stalled_consumer: Option<ConsumerInfo>,
    /// Its limit on messages, or else the cluster's. Null if there is none.
    pub max_messages: Option<u64>,
    /// Its limit on bytes, or else the cluster's. Null if there is none.
    pub max_bytes: Option<u64>,
    /// How much of the tighter limit is used, where 1 is full.
    pub fullness: f64,
    /// Number of ready messages that wait to be isolated, because consumers have repeatedly died with them.
    pub suspects: u64,
    /// Number of ready messages that a worker has declined, because it does not know their task or their arguments.
    pub declined: u64,
    /// How many of `declined` every connected worker has declined.
    pub declined_by_all: u64,
    /// How much of the dead-letter queue's limits this queue's dead letters take, in percent. What exceeds 100 counts against
    /// the limits of this queue.
    pub dead_letter_percent: u64,
    /// How many of `stats.delayed` wait for other jobs, and not for their time.
    pub waiting: u64,
    /// Number of ended jobs whose record it keeps.
    pub results: u64,
    /// What those count against the limit on results, in bytes.
    pub result_bytes: u64,
    /// The limit that keeps it from leasing its ready messages, if there is one.
    pub limited_by: Option<QueueLimit>,
    /// Its messages.
    pub stats: Stats,
}

impl QueueRow {
    pub fn new(Item { name, id, stats, details }: Item) -> Option<Self> {
        let Details::Queue(queue) = details else { return None };
        let limit = |max: u64| Some(max).filter(|max| i64::try_from(*max).is_ok());
        Some(Self {
            name: name.to_string(),
            id: id.0,
            depth: stats.held(),
            paused: queue.paused,
            dead_letter: queue.is_dead_letter_queue,
            dead_letter_queue: queue.dead_letters.queue.to_string(),
            dead_letters: queue.dead_letters.messages,
            stalled_ms: queue.stalled_ms(),
            max_messages: limit(queue.max_messages),
            max_bytes: limit(queue.max_bytes),
            fullness: queue.fullness(),
            suspects: queue.suspects,
            declined: queue.declined,
            declined_by_all: queue.declined_by_all,
            dead_letter_percent: queue.dead_letter_percent,
            waiting: queue.waiting,
            results: queue.results,
            result_bytes: queue.result_bytes,
            limited_by: queue.limited_by,
            stalled_consumer: queue.stalled_consumer,
            stats,
        })
    }
}

/// A page of topics.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TopicOverview {
    #[serde(flatten)]
    pub matches: Matches,
    /// The topics, in the requested order.
    pub items: Vec<TopicRow>,
}

/// A topic's messages and readers.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TopicRow {
    /// The topic's name.
    pub name: String,
    /// Number of subscriptions that match it, including those with wildcards.
    pub subscriptions: u64,
    /// Whether it retains messages.
    pub retained: bool,
    /// Number of retained messages.
    pub depth: u64,
    /// Number of named cursors.
    pub cursors: u64,
    /// The largest lag of a cursor, in messages.
    pub lag: u64,
    /// That cursor. Null if there is none.
    pub slowest_cursor: Option<Cursor>,
    /// Its messages. A topic that is not retained has only `received_per_minute`.
    pub stats: Stats,
}

impl TopicRow {
    pub fn new(Item { name, stats, details, .. }: Item) -> Option<Self> {
        let Details::Topic(topic) = details else { return None };
        Some(Self {
            name: name.to_string(),
            subscriptions: topic.subscriptions,
            retained: topic.retained,
            depth: stats.held(),
            cursors: topic.cursors,
            lag: topic.lag(),
            slowest_cursor: topic.slowest_cursor.map(|cursor| Cursor::from(*cursor)),
            stats,
        })
    }
}

/// A page of clients.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ClientOverview {
    #[serde(flatten)]
    pub matches: Matches,
    /// The clients, in the requested order.
    pub items: Vec<ClientRow>,
}

/// What a client is doing: `online` if its consumer is connected, else `sending` if it has sent within the last 5 to 10
/// seconds, else `offline`.
#[derive(Debug, Clone, Copy, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ClientState {
    Online,
    Sending,
    Offline,
}

/// A client's activity and inbox.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ClientRow {
    /// The client's name.
    pub name: String,
    /// The registration id.
    pub registration: u64,
    /// The assigned server: where the client is, or last was, attached.
    pub server: String,
    /// Whether its consumer is connected.
    pub online: bool,
    /// What it is doing.
    pub state: ClientState,
    /// When it last attached, detached, sent or acked, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub last_seen: String,
    /// Milliseconds since `last_seen`.
    pub idle_ms: u64,
    /// The recent rate at which messages were accepted from it.
    pub sent_per_minute: u64,
    /// Number of producers that it has open.
    pub producers: u32,
    /// Number of messages in its inbox, including those that wait for a retry.
    pub depth: u64,
    /// The name of its dead-letter queue.
    pub dead_letter_queue: String,
    /// The depth of that queue. 0 if it does not exist yet, or the caller may not monitor it.
    pub dead_letters: u64,
    /// The messages of its inbox.
    pub stats: Stats,
}

impl ClientRow {
    pub fn new(Item { name, id, stats, details }: Item, now: Stamp) -> Option<Self> {
        let Details::Client(client) = details else { return None };
        Some(Self {
            name: name.to_string(),
            registration: id.0,
            server: client.server.to_string(),
            online: client.online,
            state: match (client.online, client.sent_per_minute) {
                (true, _) => ClientState::Online,
                (false, 0) => ClientState::Offline,
                (false, _) => ClientState::Sending,
            },
            last_seen: instant(client.last_seen, now),
            idle_ms: client.idle_ms,
            sent_per_minute: client.sent_per_minute,
            producers: client.producers,
            depth: stats.held(),
            dead_letter_queue: client.dead_letters.queue.to_string(),
            dead_letters: client.dead_letters.messages,
            stats,
        })
    }
}

/// Rates, backlog and latency over time.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct History {
    /// The length of an interval, in milliseconds.
    pub interval_ms: u64,
    /// The end of each interval in Unix milliseconds, oldest first.
    pub times: Vec<u64>,
    /// One value per interval in each series.
    pub series: HistorySeries,
}

/// The series of a history. A null is an interval about which nothing is known.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct HistorySeries {
    /// Messages that were accepted from producers, or from the client. 0 for a queue or a topic.
    pub sent_per_second: Vec<Option<f64>>,
    /// Messages that came into inboxes and queues, one per copy, or that were published to the topic.
    pub received_per_second: Vec<Option<f64>>,
    /// Messages that were acked.
    pub acked_per_second: Vec<Option<f64>>,
    /// Messages that were moved to a dead-letter queue.
    pub dead_lettered_per_second: Vec<Option<f64>>,
    /// Messages that expired.
    pub expired_per_second: Vec<Option<f64>>,
    /// Messages that were dropped or skipped because of a size limit.
    pub dropped_per_second: Vec<Option<f64>>,
    /// Number of messages in the backlog at the end of the interval.
    pub backlog: Vec<Option<u64>>,
    /// The median latency of publish acks on all servers, in milliseconds. Also null if there were no new messages.
    pub latency_p50_ms: Vec<Option<f64>>,
    /// The 99th percentile of that latency.
    pub latency_p99_ms: Vec<Option<f64>>,
}

impl From<history::History> for History {
    fn from(history::History { interval_ms, end, points }: history::History) -> Self {
        let series = |value: &dyn Fn(&Point) -> Option<f64>| points.iter().map(value).collect::<Vec<_>>();
        let rate = |count: fn(Counts) -> u32| {
            series(&|point| Some(f64::from(count(point.counts?)) * 1000.0 / interval_ms as f64))
        };
        let series = HistorySeries {
            sent_per_second: rate(|counts| counts.sent),
            received_per_second: rate(|counts| counts.received),
            acked_per_second: rate(|counts| counts.acked),
            dead_lettered_per_second: rate(|counts| counts.dead_lettered),
            expired_per_second: rate(|counts| counts.expired),
            dropped_per_second: rate(|counts| counts.dropped),
            backlog: points.iter().map(|point| point.backlog).collect(),
            latency_p50_ms: series(&|point| Some(point.latency?.p50_us as f64 / 1000.0)),
            latency_p99_ms: series(&|point| Some(point.latency?.p99_us as f64 / 1000.0)),
        };
        let times = (0..points.len() as u64).rev().map(|age| end.0.saturating_sub(age * interval_ms)).collect();
        Self { interval_ms, times, series }
    }
}
