//! Monitoring: status, readiness, resource usage and Prometheus metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::registry::Unit;
use tokio::sync::OwnedSemaphorePermit;

use super::desk::Broker;
use super::{Phase, status};
use crate::metrics::Metrics;
use crate::metrics::flow::{Sample, Sender};
use crate::metrics::limits::Limit;
use crate::metrics::page::MetricsPage;
use restante_proto::Name;
use restante_proto::client::{Status, StatusDetail};
use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::WatchReceiver;
use restante_state::Totals;

/// Permission to keep one SSE or WebSocket connection open.
pub type PushPermit = OwnedSemaphorePermit;

/// A snapshot of a server's resource usage.
#[derive(Debug, Clone, Default)]
pub struct Usage {
    /// Time since the server started.
    pub uptime: Duration,
    pub connections: usize,
    pub http_connections: usize,
    pub requests: usize,
    pub push_connections: usize,
    pub totals: Totals,
    /// Bytes of commands that are not yet applied.
    pub pending_bytes: usize,
    pub http_body_bytes: usize,
}

impl Broker {
    /// The server's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.metrics
    }

    /// Generates an id for a request that has none, from the server name, start time and a counter.
    pub fn next_request_id(&self) -> String {
        let number = self.0.requests.fetch_add(1, Ordering::Relaxed) + 1;
        format!("{}-{:x}-{number}", self.0.settings.name, self.0.started_unix_ms)
    }

    /// Becomes true when shutdown begins.
    pub fn stopping(&self) -> WatchReceiver<bool> {
        self.0.stopping.clone()
    }

    /// This server's view of the cluster. With `disk`, it also probes the disk.
    pub async fn status(&self, disk: bool) -> Status {
        status::of_server(&self.0, StatusDetail { disk, digest: false }).await
    }

    /// The current resource usage.
    pub fn usage(&self) -> Usage {
        let server = &*self.0;
        let mut usage = Usage {
            uptime: runtime::now().saturating_duration_since(server.started),
            connections: server.connections.load(Ordering::Relaxed),
            http_connections: server.http_connections.load(Ordering::Relaxed),
            push_connections: limits::HTTP_PUSH_CONNECTIONS_MAX - server.push_slots.available_permits(),
            http_body_bytes: limits::HTTP_BODIES_BYTES_MAX - server.request_body_budget.available_permits()
                + limits::HTTP_RESPONSES_BYTES_MAX
                - server.response_body_budget.available_permits(),
            ..Usage::default()
        };
        if let Some(node) = server.node() {
            usage.totals = node.store.state_machine.lock().totals();
            let registry = node.registry.lock();
            usage.pending_bytes = registry.batcher.bytes();
            usage.requests = registry.sessionless.requests;
        }
        usage
    }

    /// Whether the server is serving clients. The error explains why not.
    pub fn readiness(&self) -> Result<(), String> {
        let phase = self.0.phase.lock().clone();
        match phase {
            Phase::Starting => Err("the server is starting".to_owned()),
            Phase::Bootstrapping(_) => Err("the server belongs to no cluster yet".to_owned()),
            Phase::Running(node) => match &node.registry.lock().unavailable {
                Some(reason) => Err(reason.to_string()),
                None => Ok(()),
            },
        }
    }

    /// Reserves a slot for an SSE or WebSocket connection, if one is free.
    pub fn try_open_push_connection(&self) -> Option<PushPermit> {
        let permit = self.0.push_slots.clone().try_acquire_owned().ok();
        if permit.is_none() {
            self.0.metrics.hit(Limit::PushConnections);
        }
        permit
    }

    /// Resolves a sampled message to its sender and its recipient's assigned server, from the local state.
    pub fn trace(&self, passed: &Sample) -> Option<(Name, Name)> {
        let node = self.0.node()?;
        let state = node.store.state_machine.lock();
        let from = match &passed.from {
            Sender::Client(name) => name.clone(),
            Sender::Producer(producer) => state.producer(*producer)?.name,
        };
        Some((from, state.registration(&passed.to)?.server))
    }

    /// Whether `authority` (`host:port`) is the address of one of the cluster's servers. All loopback names are
    /// equivalent.
    pub fn is_cluster_authority(&self, authority: &str) -> bool {
        let same = |address: &str| {
            let Some(((host, port), (known, known_port))) = authority.rsplit_once(':').zip(address.rsplit_once(':'))
            else {
                return false;
            };
            port == known_port && (host.eq_ignore_ascii_case(known) || (is_loopback(host) && is_loopback(known)))
        };
        self.0.has_server_address(same)
    }

    /// Renders the metrics in the OpenMetrics text format.
    pub async fn render_metrics(&self) -> String {
        let status = self.status(true).await;
        let usage = self.usage();
        let mut page = MetricsPage::default();
        self.put_messages(&mut page);
        put_server(&mut page, &status, &usage);
        self.put_network(&mut page, &status, &usage);
        page.text()
    }

    fn put_messages(&self, page: &mut MetricsPage) {
        let metrics = self.metrics();
        page.counter(
            "messages_accepted",
            "Sends received by this server and accepted, excluding duplicates.",
            metrics.accepted.get(),
        );
        page.counter(
            "messages_deduplicated",
            "Duplicate sends received by this server and answered with their original outcome.",
            metrics.duplicates.get(),
        );
        page.counter(
            "messages_rejected",
            "Sends received by this server and rejected or not stored.",
            metrics.rejected.get(),
        );
        page.counter(
            "messages_delivered",
            "Messages delivered to consumers on this server, including redeliveries.",
            metrics.delivered.get(),
        );
        page.counter("messages_acked", "Messages acked by consumers attached to this server.", metrics.acked.get());
        let help = "Time from starting a command batch on this server to applying it, which is the latency of a \
             publish ack.";
        page.histogram("publish_ack_latency", help, &metrics.publish_ack_latency);
        let help = "Time from a message being accepted, or its delay ending, to its delivery on this server. \
             Sampled once per frame.";
        page.histogram("delivery_latency", help, &metrics.delivery_latency);
        if let Some(node) = self.0.node() {
            let help = "Time to write and fsync one WAL batch, including the wait for a thread.";
            page.histogram("wal_sync", help, &node.log.sync_latency());
        }
        page.counter("elections", "Completed elections observed by this server.", metrics.elections.get());
        page.counter("elections_won", "Elections won by this server.", metrics.elections_won.get());
        let hits = Limit::ALL.map(|limit| (vec![("limit", limit.name().to_owned())], metrics.limits.hits(limit)));
        page.counters("limit_hits", "Number of times each limit was reached.", None, hits);
    }

    fn put_network(&self, page: &mut MetricsPage, status: &Status, usage: &Usage) {
        let metrics = self.metrics();
        let kinds =
            [("session", status.sessions), ("http", usage.http_connections as u64), ("all", usage.connections as u64)];
        let help = "Open inbound connections. The kind all includes peers.";
        page.gauges("connections", help, None, kinds.map(|(kind, count)| (vec![("kind", kind.to_owned())], count)));
        page.gauge(
            "push_connections",
            "Open server-sent event and WebSocket connections.",
            None,
            usage.push_connections as u64,
        );
        let requests = (1..=5)
            .zip(&metrics.requests)
            .map(|(digit, counter)| (vec![("status", format!("{digit}xx"))], counter.get()));
        page.counters("http_requests", "HTTP responses by status class.", None, requests);
        let mut bytes = Vec::new();
        let mut put = |connections: &str, counted: &crate::metrics::traffic::ByteCounts| {
            for (direction, count) in [("received", counted.received()), ("sent", counted.sent())] {
                let labels = vec![("connections", connections.to_owned()), ("direction", direction.to_owned())];
                bytes.push((labels, count));
            }
        };
        put("accepted", metrics.traffic.accepted());
        for (address, counted) in metrics.traffic.opened() {
            let name = status.servers.iter().find(|row| row.server.address == address);
            put(name.map_or(&address, |row| row.server.name.as_str()), &counted);
        }
        let help = "Bytes transferred on inbound connections and on outbound connections to each peer.";
        page.counters("network", help, Some(Unit::Bytes), bytes);
    }
}

fn put_server(page: &mut MetricsPage, status: &Status, usage: &Usage) {
    let info = vec![("server", status.server.to_string()), ("version", env!("CARGO_PKG_VERSION").to_owned())];
    page.gauges("server_info", "Server name and version.", None, [(info, 1)]);
    page.gauge("uptime", "Time since the server started.", Some(Unit::Seconds), usage.uptime.as_secs());
    let roles = ["leader", "follower", "candidate", "learner", "joining", "bootstrapping", "starting", "stopping"];
    let roles = roles.map(|role| (vec![("role", role.to_owned())], u64::from(role == status.role)));
    page.gauges("role", "1 for the server's current role.", None, roles);
    page.gauge("ready", "1 if the server is serving clients.", None, u64::from(status.ready));
    page.gauge("has_leader", "1 if the server is in contact with a leader.", None, u64::from(status.leader.is_some()));
    page.gauge("term", "Current Raft term.", None, status.term);
    page.gauge("log_last_index", "Index of the last entry in the log.", None, status.last_index);
    page.gauge("log_committed_index", "Index of the last committed entry.", None, status.committed_index);
    page.gauge("applied_index", "Index of the last applied entry.", None, status.applied_index);
    page.gauge("checkpoint_index", "Last index covered by a durable checkpoint.", None, status.checkpoint_index);
    page.gauge("wal_size", "Size of the WAL on disk.", Some(Unit::Bytes), status.log_bytes);
    if let Some(disk) = &status.disk {
        page.gauge("checkpoint_size", "Size of the checkpoint on disk.", Some(Unit::Bytes), disk.checkpoint_bytes);
        if let Some(free) = disk.free_bytes {
            page.gauge("disk_free", "Free disk space.", Some(Unit::Bytes), free);
        }
        let now = disk.condition.name();
        let all =
            ["healthy", "full", "stalled", "damaged"].map(|c| (vec![("condition", c.to_owned())], u64::from(c == now)));
        page.gauges("disk_condition", "1 for the disk's current condition.", None, all);
        page.gauge(
            "quarantined",
            "Quarantined data sets still in the data directory.",
            None,
            disk.quarantine.len() as u64,
        );
    }
    let lags = status.servers.iter().filter_map(|row| Some((vec![("server", row.server.name.to_string())], row.lag?)));
    page.gauges(
        "replication_lag",
        "Entries by which each server trails the leader.",
        Some(Unit::Other("entries".to_owned())),
        lags,
    );
    let reachable =
        status.servers.iter().map(|row| (vec![("server", row.server.name.to_string())], u64::from(row.reachable)));
    page.gauges("server_reachable", "1 if this server had recent contact with the labelled server.", None, reachable);
    page.gauge("clients", "Registered clients.", None, usage.totals.clients);
    page.gauge("producers", "Open producers.", None, usage.totals.producers);
    page.gauge("backlog_messages", "Unacked messages in all inboxes.", None, usage.totals.backlog);
    page.gauge(
        "backlog_size",
        "Size of the unacked messages in all inboxes.",
        Some(Unit::Bytes),
        usage.totals.backlog_bytes,
    );
    page.gauge("delayed_messages", "Messages waiting for their delay to end.", None, usage.totals.scheduled);
    let help = "Size of the log entries kept in memory for their payloads.";
    page.gauge("payload_cache", help, Some(Unit::Bytes), usage.totals.content_bytes_in_memory);
    let help = "Size of this server's commands that are not yet applied.";
    page.gauge("pending", help, Some(Unit::Bytes), usage.pending_bytes as u64);
    page.gauge(
        "http_bodies",
        "Size of the HTTP request and response bodies in memory.",
        Some(Unit::Bytes),
        usage.http_body_bytes as u64,
    );
    page.gauge("http_requests_in_progress", "HTTP requests in progress.", None, usage.requests as u64);
}

fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
