//! The JSON types of `/v1/status`, `/v1/totals` and `/v1/events`.

use restante_broker::Broker;
use restante_proto::InboxQuota;
use restante_proto::monitoring::health::Impairment;
use restante_proto::request::query;
use restante_proto::wire::client::{self, MemoryStatus};
use serde::Serialize;

use super::instant;

/// What the responding server itself knows about the cluster, and its counters.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Status {
    /// The responding server's name.
    pub server: String,
    /// Its software version.
    #[cfg_attr(test, schema(value_type = String))]
    pub version: &'static str,
    /// The cluster's feature level, or null before the server has loaded its state.
    pub feature_level: Option<u16>,
    /// The highest feature level that this server supports.
    pub supported_feature_level: u16,
    /// How many servers should vote: 3 or 5, or null before a server has loaded its state.
    pub max_voters: Option<usize>,
    /// The cluster id, or null before bootstrap.
    pub cluster: Option<String>,
    /// `leader`, `follower`, `candidate`, `non_voter`, `joining`, `bootstrapping`, `starting` or `stopping`.
    pub role: String,
    /// The leader, if the server has heard from one recently.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// Whether the server serves clients and accepts sends.
    pub ready: bool,
    /// Index of the last entry in its log.
    pub last_index: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index covered by the last checkpoint.
    pub checkpoint_index: u64,
    /// The cluster's clock in RFC 3339, or null before the server has applied an entry.
    #[cfg_attr(test, schema(format = DateTime))]
    pub time: Option<String>,
    /// Elapsed time: milliseconds since the cluster's first entry, including outages.
    pub elapsed_ms: u64,
    /// Number of registered clients.
    pub clients: u64,
    /// Number of unacked messages.
    pub backlog: u64,
    /// Size of the unacked messages in bytes.
    pub backlog_bytes: u64,
    /// Number of native sessions on this server.
    pub sessions: u64,
    /// Size of the WAL in bytes.
    pub log_bytes: u64,
    /// The cluster's limits for inboxes, or null before the server has loaded its state.
    pub inbox_quota: Option<InboxQuota>,
    /// What it keeps in memory, or null before it has loaded its state.
    pub memory: Option<MemoryStatus>,
    /// The state of its disk, if it was checked.
    pub disk: Option<Disk>,
    /// The cluster's servers, in name order.
    pub servers: Vec<Server>,
    /// Current problems, one sentence each.
    pub problems: Vec<String>,
    /// Counters since the server started.
    pub counts: Counters,
}

/// The state of a server's disk.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Disk {
    /// `healthy`, `full`, `stalled` or `damaged`.
    #[cfg_attr(test, schema(value_type = String))]
    pub condition: &'static str,
    /// Free space in bytes.
    pub free_bytes: Option<u64>,
    /// Size of the checkpoint in bytes, including its message segments.
    pub checkpoint_bytes: u64,
    /// Size of the message segments in bytes.
    pub segment_bytes: u64,
    /// Bytes of the message segments that are in use.
    pub segment_live_bytes: u64,
    /// Number of quarantined copies of damaged data on the disk.
    pub quarantined: usize,
}

/// A server, as seen by the responding server.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Server {
    /// The server's name.
    pub name: String,
    /// Its address, as `host:port`.
    pub address: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// Its `--zone`, or null.
    pub zone: Option<String>,
    /// Whether the responding server was recently in contact with it.
    pub reachable: bool,
    /// How many log entries it is behind. Known only to the leader.
    pub lag: Option<u64>,
    /// Milliseconds by which its wall clock is ahead of the cluster's; negative if behind. Known only to the leader.
    pub clock_skew_ms: Option<i64>,
    /// Whether it is drained.
    pub drained: bool,
    /// What lowers its rank, as far as the responding server knows. The worst is last.
    pub impairments: Vec<Impairment>,
    /// Why it is unreachable, or what the link to it loses.
    pub problem: Option<String>,
    /// Bytes sent to it by the responding server.
    pub sent_bytes: u64,
    /// Bytes received from it on connections that the responding server opened.
    pub received_bytes: u64,
}

/// A server's counters since it started.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Counters {
    /// Uptime in milliseconds.
    pub uptime_ms: u64,
    /// Sends received by this server and accepted.
    pub accepted: u64,
    /// Sends received by this server and rejected.
    pub rejected: u64,
    /// Messages delivered to consumers.
    pub delivered: u64,
    /// Messages acked by consumers attached to this server.
    pub acked: u64,
    /// Completed elections observed.
    pub elections: u64,
    /// Open connections, including those from other servers.
    pub connections: usize,
    /// Bytes received on inbound connections.
    pub received_bytes: u64,
    /// Bytes sent on inbound connections.
    pub sent_bytes: u64,
}

impl Status {
    pub fn new(status: client::Status, broker: &Broker) -> Self {
        let counts = broker.usage();
        let metrics = broker.metrics();
        let now = broker.stamp();
        let links = metrics.traffic.opened();
        let server = |row: &client::ServerInfo| {
            let link = links.iter().find(|(address, _)| *address == row.server.address).map(|(_, bytes)| bytes);
            Server {
                name: row.server.name.to_string(),
                address: row.server.address.clone(),
                voter: row.voter,
                zone: row.zone.as_ref().map(ToString::to_string),
                reachable: row.reachable,
                lag: row.lag,
                clock_skew_ms: row.clock_skew_ms,
                drained: row.drained,
                impairments: row.impairments.iter().copied().collect(),
                problem: row.problem.clone(),
                sent_bytes: link.map_or(0, |bytes| bytes.sent()),
                received_bytes: link.map_or(0, |bytes| bytes.received()),
            }
        };
        let servers = status.servers.iter().map(server).collect();
        let disk = status.disk.map(|disk| Disk {
            condition: disk.condition.name(),
            free_bytes: disk.free_bytes,
            checkpoint_bytes: disk.checkpoint_bytes,
            segment_bytes: disk.segment_bytes,
            segment_live_bytes: disk.segment_live_bytes,
            quarantined: disk.quarantine.len(),
        });
        Self {
            server: status.server.to_string(),
            version: env!("CARGO_PKG_VERSION"),
            feature_level: status.feature_level.map(|level| level.0),
            supported_feature_level: status.supported_feature_level.0,
            max_voters: status.max_voters.map(restante_proto::monitoring::cluster::VoterCount::get),
            cluster: status.cluster.map(|cluster| cluster.to_string()),
            role: status.role,
            leader: status.leader.map(|leader| leader.to_string()),
            term: status.term,
            ready: status.ready,
            last_index: status.last_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            checkpoint_index: status.checkpoint_index,
            time: (now.utc.0 > 0).then(|| instant(status.time, now)),
            elapsed_ms: status.time.0,
            clients: status.clients,
            backlog: status.backlog,
            backlog_bytes: counts.totals.backlog_bytes,
            sessions: status.sessions,
            log_bytes: status.log_bytes,
            inbox_quota: status.inbox_quota,
            memory: status.memory,
            disk,
            servers,
            problems: status.problems,
            counts: Counters {
                uptime_ms: counts.uptime.as_millis() as u64,
                accepted: metrics.accepted.get(),
                rejected: metrics.rejected.get(),
                delivered: metrics.delivered.get(),
                acked: metrics.acked.get(),
                elections: metrics.elections.get(),
                connections: counts.connections,
                received_bytes: metrics.traffic.accepted().received(),
                sent_bytes: metrics.traffic.accepted().sent(),
            },
        }
    }
}

/// A sampled message passing through a server. At most a few are reported per second.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct TrafficSample {
    /// The sender.
    pub from: String,
    /// The recipient.
    pub to: String,
    /// The recipient's assigned server.
    pub server: String,
    /// Approximate size in bytes.
    pub bytes: usize,
}

/// The counters of the whole cluster.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Totals {
    /// The sums over all inboxes and queues, including deleted ones.
    pub counters: query::Counters,
    /// Number of stored idempotency keys.
    pub idempotency_keys: u64,
    /// How long an idempotency key is remembered, in milliseconds.
    pub idempotency_window_ms: u64,
}
