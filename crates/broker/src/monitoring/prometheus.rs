//! The page that Prometheus scrapes.

use std::collections::BTreeSet;

use prometheus_client::registry::Unit;
use restante_proto::monitoring::cluster::{Problem, Report};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::Status;
use restante_proto::{Name, Offset, Time, limits};
use restante_runtime::tls::{Expiry, ExpiryStage};
use restante_state::WorkBudget;

use crate::metrics::Metrics;
use crate::metrics::limits::Limit;
use crate::metrics::mqtt::{Incident, MqttMetrics};
use crate::metrics::page::MetricsPage;
use crate::monitoring::health::serving;
use crate::monitoring::resources::put_resources;
use crate::monitoring::scan::Scanner;
use crate::monitoring::usage::Usage;
use crate::raft::Finding;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Renders all metrics in the OpenMetrics text format. `member` is `None` until the server belongs to a cluster.
/// Only the queues and topics that `grants` may see have series.
pub(crate) async fn render_page(
    grants: &Grants,
    metrics: &Metrics,
    member: Option<(&Replica, &SessionRegistry)>,
    Report { status, problems, .. }: &Report,
    usage: &Usage,
    work_problems: &[Problem],
) -> String {
    let mut page = MetricsPage::default();
    put_messages(&mut page, metrics, member.map(|(replica, _)| replica));
    if let Some((replica, registry)) = member {
        put_totals(&mut page, replica, grants);
        let mut scanner = Scanner::new(replica, grants);
        // The server reports a failure to read in its disk condition.
        let _ = put_resources(&mut page, &mut scanner, &registry.pollers, grants).await;
        put_namespaces(&mut page, replica);
        put_comparison(&mut page, replica);
        put_space(&mut page, replica);
        super::object_store::put_metrics(&mut page, replica);
        let help = "Age of the oldest unacked message in the inboxes whose consumers are connected to this server.";
        let age = oldest_unacked_ms(&mut scanner, registry).await as f64 / 1000.0;
        page.float_gauges("oldest_unacked_age", help, Some(Unit::Seconds), [(Vec::new(), age)]);
    }
    let help =
        "1 if the server has committed entries that conflict with those of another, so that its data must be rescued.";
    page.gauge("history_forked", help, None, problems.iter().any(|it| it.code == super::fork::FORKED).into());
    put_problems(&mut page, work_problems);
    put_server(&mut page, status, usage);
    put_membership(&mut page, status, member.is_some_and(|(replica, registry)| serving(replica, registry).is_ok()));
    put_network(&mut page, metrics, status, usage);
    put_mqtt(&mut page, &metrics.mqtt);
    metrics.amqp.put(&mut page);
    page.text()
}

/// Adds the problems of work that the status lists, so that alerts agree with it.
fn put_problems(page: &mut MetricsPage, problems: &[Problem]) {
    let labels = |problem: &Problem| {
        let name = |name: &Option<Name>| name.as_ref().map(Name::to_string).unwrap_or_default();
        vec![
            ("code", problem.code.clone()),
            ("severity", problem.severity.name().to_owned()),
            ("namespace", name(&problem.namespace)),
            ("queue", name(&problem.queue)),
        ]
    };
    // Problems of different users, inboxes or schedules can have the same labels.
    let series = BTreeSet::from_iter(problems.iter().filter(|problem| !problem.muted).map(labels));
    let help = "1 for each problem of a namespace, a user or a queue that the status lists and nobody has muted.";
    page.gauges("problems", help, None, series.into_iter().map(|labels| (labels, 1)));
}

fn put_messages(page: &mut MetricsPage, metrics: &Metrics, replica: Option<&Replica>) {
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
    page.counter("messages_acked", "Messages acked through this server.", metrics.acked.get());
    let help = "Time from starting a command batch on this server to applying it, which is the latency of a \
             publish ack.";
    page.histogram("publish_ack_latency", help, &metrics.publish_ack_latency);
    let help = "Time from a message being accepted, or its delay ending, to its delivery on this server. \
             Sampled once per frame.";
    page.histogram("delivery_latency", help, &metrics.delivery_latency);
    if let Some(replica) = replica {
        let help = "Time to write and fsync one WAL batch, including the wait for a thread.";
        page.histogram("wal_sync", help, &replica.wal.sync_latency());
    }
    page.counter("elections", "Completed elections observed by this server.", metrics.elections.get());
    page.counter("elections_won", "Elections won by this server.", metrics.elections_won.get());
    let hits = Limit::ALL.map(|limit| (vec![("limit", limit.name().to_owned())], metrics.limits.hits(limit)));
    page.counters("limit_hits", "Number of times each limit was reached.", None, hits);
}

/// Adds the storage of as many namespaces as one query lists.
fn put_namespaces(page: &mut MetricsPage, replica: &Replica) {
    let namespaces: Vec<_> = {
        let state = replica.store.state_machine.lock();
        state.namespaces().take(limits::QUERY_RESULTS_MAX).filter_map(|id| state.namespace_info(id)).collect()
    };
    let labelled = || namespaces.iter().map(|info| (vec![("namespace", info.name.to_string())], info));
    let stored = labelled().map(|(labels, info)| (labels, info.stored_bytes));
    page.gauges("namespace_stored", "What counts against a namespace's storage quota.", Some(Unit::Bytes), stored);
    let quotas = labelled().filter_map(|(labels, info)| Some((labels, info.quotas.storage_bytes?)));
    page.gauges("namespace_storage_quota", "A namespace's storage quota, if it has one.", Some(Unit::Bytes), quotas);
    let unroutable = labelled().map(|(labels, info)| (labels, info.unroutable));
    page.counters("namespace_messages_unroutable", "Publishes and dead letters that had no target.", None, unroutable);
}

/// Adds the cluster's message counters.
fn put_totals(page: &mut MetricsPage, replica: &Replica, grants: &Grants) {
    let answer = replica.store.state_machine.lock().answer(grants, &Query::Totals, Time(0), 0);
    if let Ok((Answer::Totals { counters, idempotency_keys, .. }, _)) = answer {
        page.counter("cluster_messages_received", "Messages that came into inboxes and queues.", counters.received);
        let ended = counters.endings().map(|(reason, count)| (vec![("reason", reason.to_owned())], count));
        page.counters("cluster_messages_ended", "Messages that have left inboxes and queues, by reason.", None, ended);
        page.gauge("idempotency_keys", "Stored idempotency keys.", None, idempotency_keys);
        let results = replica.store.state_machine.lock().request_results();
        page.gauge("request_results", "Results that are kept to deduplicate requests.", None, results);
    }
}

/// Shows a consumer that is connected but hangs. Scanning every inbox would take too long.
async fn oldest_unacked_ms(scanner: &mut Scanner<'_>, registry: &SessionRegistry) -> u64 {
    let inboxes = registry.lock().connected_inboxes();
    let mut oldest = None;
    for inbox in inboxes {
        let runs = scanner.item(|state, step| {
            step.spend(WorkBudget::ROW);
            state.backlog(inbox, Offset(1), 1, 0)
        });
        oldest = runs.await.unwrap_or_default().iter().map(|run| run.visible_since).chain(oldest).min();
    }
    oldest.map_or(0, |since| scanner.replica.clock.recent_utc().0.saturating_sub(since.0))
}

fn put_network(page: &mut MetricsPage, metrics: &Metrics, status: &Status, usage: &Usage) {
    let kinds = [
        ("session", status.sessions),
        ("http", usage.http_connections as u64),
        ("unauthenticated", usage.unauthenticated_connections as u64),
        ("all", usage.connections as u64),
    ];
    let help = "Open inbound connections. The kind all includes peers.";
    page.gauges("connections", help, None, kinds.map(|(kind, count)| (vec![("kind", kind.to_owned())], count)));
    put_certificates(page, &usage.certificates);
    page.gauge(
        "push_connections",
        "Open server-sent event and WebSocket connections.",
        None,
        usage.push_connections as u64,
    );
    let requests =
        (1..=5).zip(&metrics.requests).map(|(digit, counter)| (vec![("status", format!("{digit}xx"))], counter.get()));
    page.counters("http_requests", "HTTP responses by status class.", None, requests);
    let logins = (metrics.logins.counts())
        .map(|(method, outcome, count)| (vec![("method", method.to_owned()), ("outcome", outcome.to_owned())], count));
    page.counters("logins", "Authentications of native connections and HTTP requests.", None, logins);
    page.counter("permission_denials", "Operations rejected for lack of a permission.", metrics.logins.denials.get());
    let help = "Audit events that were not written, because one address or user caused too many.";
    page.counter("audit_events_dropped", help, metrics.logins.audit_events_dropped.get());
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

fn put_certificates(page: &mut MetricsPage, certificates: &[Expiry]) {
    let roles = std::collections::BTreeSet::from_iter(certificates.iter().map(|it| it.role));
    if roles.is_empty() {
        return;
    }
    let of = |role| certificates.iter().filter(move |it| it.role == role);
    let labels = |role: &str| vec![("role", role.to_owned())];
    let help = "When the first certificate in each of the server's TLS files expires, as Unix time.";
    let ends = roles.iter().filter_map(|role| Some((labels(role), of(*role).map(|it| it.unix_seconds).min()?)));
    page.gauges("tls_certificate_expiry_timestamp", help, Some(Unit::Seconds), ends);
    let help = "1 if a certificate in the TLS files of a role is near its end, or past it.";
    let is_due = |role| of(role).any(|it| it.stage() != ExpiryStage::Valid);
    page.gauges(
        "tls_certificate_expiring",
        help,
        None,
        roles.iter().map(|role| (labels(role), u64::from(is_due(*role)))),
    );
}

fn put_space(page: &mut MetricsPage, replica: &Replica) {
    let help = "1 if the free disk space is close to the reserve, or below it.";
    page.gauge("disk_low", help, None, replica.disk.is_low().into());
    let help = "Disk space that is held back for the checkpoints that free more.";
    page.gauge("ballast_size", help, Some(Unit::Bytes), replica.store.ballast.bytes());
}

fn put_mqtt(page: &mut MetricsPage, mqtt: &MqttMetrics) {
    page.gauge("mqtt_connections", "MQTT connections whose session is open.", None, mqtt.connections.get());
    page.counter("mqtt_connects", "Accepted MQTT connections.", mqtt.connects.get());
    let flows = [("received", &mqtt.received), ("sent", &mqtt.sent)];
    let flows = flows.map(|(direction, flow)| (vec![("direction", direction.to_owned())], flow));
    let packets = flows.clone().map(|(labels, flow)| (labels, flow.packets.get()));
    page.counters("mqtt_packets", "Packets of open MQTT sessions.", None, packets);
    let publishes = flows.clone().map(|(labels, flow)| (labels, flow.publishes.get()));
    page.counters("mqtt_publishes", "PUBLISH packets.", None, publishes);
    let bytes = flows.map(|(labels, flow)| (labels, flow.bytes.get()));
    page.counters("mqtt", "Size of the packets of open MQTT sessions.", Some(Unit::Bytes), bytes);
    let incidents = Incident::ALL.map(|it| (vec![("kind", it.name().to_owned())], mqtt.incidents[it as usize].get()));
    page.counters("mqtt_incidents", "Rejections, takeovers and forced closes of MQTT clients.", None, incidents);
    let help = "Messages that offline MQTT sessions have missed, because they had reached a limit.";
    page.counter("mqtt_offline_skipped_messages", help, mqtt.offline_skips.messages.get());
    page.counter("mqtt_relayed_messages", "Publishes at QoS 0 that bypassed the log.", mqtt.relayed.get());
    let help = "Relayed publishes that had no subscriber.";
    page.counter("mqtt_relay_unroutable_messages", help, mqtt.relay_unroutable.get());
    let help = "Deliveries of relayed publishes that were dropped, or that another server did not confirm.";
    page.counter("mqtt_relay_dropped_messages", help, mqtt.relay_dropped.get());
    let help = "MQTT incidents that were not logged, because there were too many.";
    page.counter("mqtt_log_lines_dropped", help, mqtt.log_lines_dropped.get());
}

fn put_comparison(page: &mut MetricsPage, replica: &Replica) {
    let comparison = replica.store.comparison.lock();
    let help = "1 if the server's state differs from that of a majority of the voters, so that it has halted.";
    page.gauge("state_diverged", help, None, matches!(comparison.finding(), Finding::Diverged(_)).into());
    let help = "1 if the server's state differs from that of another, and no majority of the voters agrees.";
    page.gauge("state_disputed", help, None, matches!(comparison.finding(), Finding::Disputed { .. }).into());
    let help = "The last log index at which a majority of the voters had the server's effect hash, or 0.";
    page.gauge("verified_index", help, None, comparison.verified().unwrap_or(0));
}

fn put_membership(page: &mut MetricsPage, status: &Status, is_serving: bool) {
    page.gauge(
        "serving",
        "1 if clients should be routed to the server, even if its disk is full.",
        None,
        is_serving.into(),
    );
    let is_drained = status.servers.iter().any(|row| row.server.name == status.server && row.drained);
    page.gauge("drained", "1 if an operator has drained the server.", None, is_drained.into());
    if let Some(level) = status.feature_level {
        page.gauge("feature_level", "The cluster's feature level.", None, level.0.into());
    }
    let help = "The highest feature level that the server supports.";
    page.gauge("supported_feature_level", help, None, status.supported_feature_level.0.into());
    let voters = || status.servers.iter().filter(|row| row.voter);
    page.gauge("voters", "Voters in the cluster.", None, voters().count() as u64);
    let non_voters = status.servers.iter().filter(|row| !row.voter && row.replica_id.is_some());
    page.gauge("non_voters", "Servers that have joined and do not vote.", None, non_voters.count() as u64);
    if let Some(count) = status.max_voters {
        page.gauge("max_voters", "How many servers should vote.", None, count.get() as u64);
    }
    let zones: std::collections::BTreeSet<_> = status.servers.iter().filter_map(|row| row.zone.as_ref()).collect();
    let zones = zones.into_iter().map(|zone| {
        (vec![("zone", zone.to_string())], voters().filter(|row| row.zone.as_ref() == Some(zone)).count() as u64)
    });
    page.gauges("zone_voters", "Voters in each zone.", None, zones);
    if status.role == "leader" {
        let help = "Voters that the leader is in contact with, including itself.";
        page.gauge("voters_reachable", help, None, voters().filter(|row| row.reachable).count() as u64);
    }
    let reachable =
        status.servers.iter().map(|row| (vec![("server", row.server.name.to_string())], u64::from(row.reachable)));
    let help = "1 if this server had recent contact with the labelled server.";
    page.gauges("server_reachable", help, None, reachable);
}

fn put_server(page: &mut MetricsPage, status: &Status, usage: &Usage) {
    let info = vec![("server", status.server.to_string()), ("version", env!("CARGO_PKG_VERSION").to_owned())];
    page.gauges("server_info", "Server name and version.", None, [(info, 1)]);
    page.gauge("uptime", "Time since the server started.", Some(Unit::Seconds), usage.uptime.as_secs());
    let roles = ["leader", "follower", "candidate", "non_voter", "joining", "bootstrapping", "starting", "stopping"];
    let roles = roles.map(|role| (vec![("role", role.to_owned())], u64::from(role == status.role)));
    page.gauges("role", "1 for the server's current role.", None, roles);
    page.gauge("ready", "1 if the server is serving clients and accepts sends.", None, u64::from(status.ready));
    page.gauge("has_leader", "1 if the server is in contact with a leader.", None, u64::from(status.leader.is_some()));
    page.gauge("term", "Current Raft term.", None, status.term);
    page.gauge("log_last_index", "Index of the last entry in the log.", None, status.last_index);
    page.gauge("log_committed_index", "Index of the last committed entry.", None, status.committed_index);
    page.gauge("applied_index", "Index of the last applied entry.", None, status.applied_index);
    page.gauge("checkpoint_index", "Last index covered by a durable checkpoint.", None, status.checkpoint_index);
    page.gauge("wal_size", "Size of the WAL on disk.", Some(Unit::Bytes), status.log_bytes);
    if let Some(disk) = &status.disk {
        page.gauge("checkpoint_size", "Size of the checkpoint on disk.", Some(Unit::Bytes), disk.checkpoint_bytes);
        let help = "Size of the checkpoint's message segments.";
        page.gauge("message_segments_size", help, Some(Unit::Bytes), disk.segment_bytes);
        let help = "Part of the message segments that is in use.";
        page.gauge("message_segments_live", help, Some(Unit::Bytes), disk.segment_live_bytes);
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
    let skews = status
        .servers
        .iter()
        .filter_map(|row| Some((vec![("server", row.server.name.to_string())], row.clock_skew_ms? as f64 / 1000.0)));
    let help = "How far each voter's wall clock is ahead of the cluster's UTC. Reported by the leader.";
    page.float_gauges("clock_skew", help, Some(Unit::Seconds), skews);
    page.gauge("clients", "Registered clients.", None, usage.totals.clients);
    page.gauge("producers", "Open producers.", None, usage.totals.producers);
    page.gauge("queues", "Queues.", None, usage.totals.queues);
    page.gauge(
        "consumers",
        "Queue consumers, including receives that hold leases.",
        None,
        usage.totals.queue_consumers,
    );
    page.gauge("cursors", "Named cursors of retained topics.", None, usage.totals.cursors);
    page.gauge("backlog_messages", "Unacked messages in all inboxes and queues.", None, usage.totals.backlog);
    page.gauge(
        "backlog_size",
        "Size of the unacked messages in all inboxes and queues.",
        Some(Unit::Bytes),
        usage.totals.backlog_bytes,
    );
    page.gauge("delayed_messages", "Messages waiting for their delay to end.", None, usage.totals.scheduled);
    if let Some(memory) = &status.memory {
        page.gauge("memory_limit", "Budget for caches and buffers.", Some(Unit::Bytes), memory.limit_bytes);
        let help = "Memory of the changes since the last checkpoint, including new messages.";
        page.gauge("unflushed", help, Some(Unit::Bytes), memory.unflushed_bytes);
        let help = "Estimated memory of the clients, producers and topics, which the memory limit does not cover.";
        page.gauge("catalog", help, Some(Unit::Bytes), memory.catalog_bytes);
    }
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
