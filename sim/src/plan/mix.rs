//! The workload mix: optional client behaviours, server limits and environment settings.
//!
//! Each field is one line of plan text, omitted if it has its default value.

use std::fmt;
use std::ops::RangeInclusive;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::limits;

use super::parse::{millis, number, range};
use super::{Millis, range as range_text};
use crate::rng::SeededRng;

/// Workload and limit settings of a plan. The keyword in plan text is the field name with `-` for `_`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mix {
    /// Number of concurrent producers per client.
    pub producers: u64,
    /// Number of inboxes that each client consumes, mostly over one connection.
    pub inboxes: u64,
    /// Percentage of sends addressed to the first client.
    pub hotspot: u64,
    /// Percentage of sends that are runs of several messages, and of consumers that receive in batches.
    pub batches: u64,
    /// Percentage of producers that wait for each publish ack before the next send.
    pub closed_loop: u64,
    /// Percentage of sends whose publish ack is not awaited.
    pub fire_and_forget: u64,
    /// Percentage of producers that are dropped with sends in flight.
    pub drop_producer: u64,
    /// Percentage of clients that close with sends in flight, then reconnect.
    pub reconnect: u64,
    /// Percentage of clients that periodically deregister and register again.
    pub reregister: u64,
    /// Percentage of clients whose inbox a second consumer periodically takes over.
    pub takeover: u64,
    /// Percentage of consumers that pause occasionally.
    pub slow_consumer: u64,
    /// How long a slow consumer pauses.
    pub consumer_pause: RangeInclusive<Millis>,
    /// Percentage of consumers that ack nothing until the faults end.
    pub no_ack: u64,
    /// Percentage of consumers that ack messages individually and skip some until they detach.
    pub selective_ack: u64,
    /// Percentage of consumers that ack only when their prefetch is full or the run waits for it, and that stop reading
    /// shortly before they detach.
    pub lazy_ack: u64,
    /// Percentage of clients that also write protocol frames directly, and repeat each send at a second server.
    pub raw_protocol: u64,
    /// Percentage of clients that list clients and query server status.
    pub queries: u64,
    /// Percentage of clients that consume over HTTP and also send over it.
    pub http: u64,
    /// Percentage of HTTP clients that use `/v1` instead of the legacy routes. Applies only without `fanout`.
    pub http_v1: u64,
    /// Percentage of `/v1` sends that use the batch route.
    pub http_batches: u64,
    /// Percentage of clients that subscribe to topics, make fan-out sends and request delivery receipts.
    pub fanout: u64,
    /// Percentage of clients that use request/reply.
    pub request_reply: u64,
    /// Percentage of clients that also send under idempotency keys through the client library.
    pub keyed_sends: u64,
    /// Percentage of clients that also send arbitrary valid and invalid commands, under separate names.
    pub fuzz: u64,
    /// If 1, those commands include the ones for queues and retained topics, which end the model checker's part in a run.
    pub fuzz_queues: u64,
    /// Number of jobs that each client sends into the job pipeline, in which it also works. Needs `fanout` to be 0.
    pub jobs: u64,
    /// Number of messages that each client publishes to the retained topic, which it also reads. Needs `fanout` to be 0.
    pub retained: u64,
    /// Percentage of clients that use the console's routes on an inbox without a consumer.
    pub console: u64,
    /// If 1, the clients run only the API tour, which draws every option of every operation.
    pub api_tour: u64,
    /// Number of episodes that each client runs as a tenant, instead of all other workloads. Turns authentication on.
    pub tenants: u64,
    /// Number of messages that each client publishes over MQTT, instead of all other workloads. Needs `auth` to be 0.
    pub mqtt: u64,
    /// If 1, authentication is on and all clients are one user. If 2, each is a user of its own, which needs `fuzz` and
    /// `retained` to be 0.
    pub auth: u64,
    /// If 1, the workloads run in another namespace than the default one.
    pub namespace: u64,
    /// Percentage of clients that take backups.
    pub backup: u64,
    /// Number of rounds in which the first client writes and reads a private inbox through alternating servers.
    pub read_your_writes: u64,
    /// If 1, a workload reassigns a server's clients as soon as the server stops responding.
    pub failover: u64,
    /// If 1, the servers' memory pools are small, and after the faults the first client fills those of one server with
    /// stalled connections. Needs a `socket_buffer` of at most 32 KiB and no `fanout`.
    pub slow_clients: u64,
    /// Percentage of connections with unusual settings: small in-flight limits, small buffers, short timeouts.
    pub odd_settings: u64,
    /// Percentage of sends with a TTL that outlasts the run. These must not delay earlier timers.
    pub long_ttl: u64,
    /// Sends per thousand with a payload near the maximum size.
    pub large_payloads: u64,
    /// Maximum backlog of an inbox, in messages.
    pub inbox_messages: u64,
    /// Maximum number of unconfirmed sends per producer.
    pub max_in_flight: u64,
    /// Time after which the cluster closes an idle producer.
    pub producer_idle_ms: u64,
    /// Time for which an idempotency key deduplicates. A short one needs `http` to be 0.
    pub idempotency_window_ms: u64,
    /// Maximum bytes of uncommitted client commands per server.
    pub max_pending_bytes: u64,
    /// Maximum number of commands per batch.
    pub max_batch: u64,
    /// Maximum number of connections per server.
    pub max_connections: u64,
    /// Maximum number of open producers per client.
    pub producers_per_client: u64,
    /// Number of names that can be registered besides the plan's inboxes. Only `fuzz` tolerates reaching this quota.
    pub spare_clients: u64,
    /// Maximum backlog of an inbox, in bytes.
    pub inbox_bytes: u64,
    /// Size of a message segment, in bytes. A small size also makes the compaction step and the file cache small.
    pub message_segment_bytes: u64,
    /// Time without entries after which a server writes a checkpoint, and between its checks for compaction.
    pub idle_delay_ms: u64,
    /// Size of a snapshot chunk, in bytes.
    pub snapshot_chunk: u64,
    /// Bytes that a server delivers, peeks or scrubs in one step.
    pub read_batch_bytes: u64,
    /// Period in which a server scrubs all its data.
    pub scrub_ms: u64,
    /// Socket buffer size per direction, in bytes.
    pub socket_buffer: u64,
    /// Bandwidth of a client connection, in bytes per second each way.
    pub client_bandwidth: u64,
    /// Bandwidth of a connection between servers, in bytes per second each way.
    pub peer_bandwidth: u64,
    /// Maximum extra duration of a checkpoint sync, so that other events can overlap a checkpoint.
    pub checkpoint_sync_ms: u64,
    /// Length of an idle period after healing, which tests that the cluster stays stable and writes nothing.
    pub idle_period_ms: u64,
    /// Percentage of server restarts that pick a random port.
    pub port_change: u64,
    /// If 1, the other servers are configured with different quotas than the bootstrap server. Theirs must be ignored.
    pub mismatched_quotas: u64,
    /// If 1, the client library knows only a load balancer, and the servers' own addresses never answer it.
    pub balancer: u64,
    /// If 1, the first client changes the quotas during the faults. `inbox_messages` is then the highest of its values.
    pub quota_changes: u64,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            producers: 1,
            inboxes: 1,
            hotspot: 0,
            batches: 0,
            closed_loop: 0,
            fire_and_forget: 0,
            drop_producer: 0,
            reconnect: 0,
            reregister: 0,
            takeover: 0,
            slow_consumer: 0,
            consumer_pause: Millis(100)..=Millis(2000),
            no_ack: 0,
            selective_ack: 0,
            lazy_ack: 0,
            raw_protocol: 0,
            queries: 0,
            http: 0,
            http_v1: 0,
            http_batches: 0,
            fanout: 0,
            request_reply: 0,
            keyed_sends: 0,
            fuzz: 0,
            fuzz_queues: 0,
            jobs: 0,
            retained: 0,
            console: 0,
            api_tour: 0,
            tenants: 0,
            mqtt: 0,
            auth: 0,
            namespace: 0,
            backup: 0,
            read_your_writes: 0,
            failover: 0,
            slow_clients: 0,
            odd_settings: 0,
            long_ttl: 0,
            large_payloads: 0,
            inbox_messages: limits::INBOX_MESSAGES_DEFAULT,
            max_in_flight: u64::from(limits::PRODUCER_IN_FLIGHT_DEFAULT),
            producer_idle_ms: limits::PRODUCER_IDLE_MS_DEFAULT,
            idempotency_window_ms: limits::IDEMPOTENCY_WINDOW_MS_DEFAULT,
            max_pending_bytes: limits::PENDING_BYTES_DEFAULT as u64,
            max_batch: limits::BATCH_COMMANDS_MAX as u64,
            max_connections: limits::CONNECTIONS_DEFAULT as u64,
            producers_per_client: u64::from(limits::PRODUCERS_PER_CLIENT_DEFAULT),
            spare_clients: limits::CLIENTS_DEFAULT,
            inbox_bytes: limits::INBOX_BYTES_DEFAULT,
            message_segment_bytes: 64 << 20,
            idle_delay_ms: 2000,
            snapshot_chunk: limits::SNAPSHOT_CHUNK_BYTES as u64,
            read_batch_bytes: 1 << 20,
            scrub_ms: limits::SCRUB_PERIOD_DEFAULT.as_millis() as u64,
            // The most that Linux gives a socket by default.
            socket_buffer: 4 << 20,
            client_bandwidth: u64::MAX,
            peer_bandwidth: u64::MAX,
            checkpoint_sync_ms: 0,
            idle_period_ms: 0,
            port_change: 0,
            mismatched_quotas: 0,
            balancer: 0,
            quota_changes: 0,
        }
    }
}

/// The keyword, field accessor and valid range of each numeric setting.
type NumericSettings = [(&'static str, fn(&mut Mix) -> &mut u64, RangeInclusive<u64>); 63];

const NUMERIC_SETTINGS: NumericSettings = [
    ("producers", |mix| &mut mix.producers, 1..=8),
    ("inboxes", |mix| &mut mix.inboxes, 1..=8),
    ("hotspot", |mix| &mut mix.hotspot, 0..=100),
    ("batches", |mix| &mut mix.batches, 0..=100),
    ("closed-loop", |mix| &mut mix.closed_loop, 0..=100),
    ("fire-and-forget", |mix| &mut mix.fire_and_forget, 0..=100),
    ("drop-producer", |mix| &mut mix.drop_producer, 0..=100),
    ("reconnect", |mix| &mut mix.reconnect, 0..=100),
    ("reregister", |mix| &mut mix.reregister, 0..=100),
    ("takeover", |mix| &mut mix.takeover, 0..=100),
    ("slow-consumer", |mix| &mut mix.slow_consumer, 0..=100),
    ("no-ack", |mix| &mut mix.no_ack, 0..=100),
    ("selective-ack", |mix| &mut mix.selective_ack, 0..=100),
    ("lazy-ack", |mix| &mut mix.lazy_ack, 0..=100),
    ("raw-protocol", |mix| &mut mix.raw_protocol, 0..=100),
    ("queries", |mix| &mut mix.queries, 0..=100),
    ("http", |mix| &mut mix.http, 0..=100),
    ("http-v1", |mix| &mut mix.http_v1, 0..=100),
    ("http-batches", |mix| &mut mix.http_batches, 0..=100),
    ("fanout", |mix| &mut mix.fanout, 0..=100),
    ("request-reply", |mix| &mut mix.request_reply, 0..=100),
    ("keyed-sends", |mix| &mut mix.keyed_sends, 0..=100),
    ("fuzz", |mix| &mut mix.fuzz, 0..=100),
    ("fuzz-queues", |mix| &mut mix.fuzz_queues, 0..=1),
    ("jobs", |mix| &mut mix.jobs, 0..=1000),
    ("retained", |mix| &mut mix.retained, 0..=1000),
    ("console", |mix| &mut mix.console, 0..=100),
    ("api-tour", |mix| &mut mix.api_tour, 0..=1),
    ("tenants", |mix| &mut mix.tenants, 0..=1000),
    ("mqtt", |mix| &mut mix.mqtt, 0..=1000),
    ("auth", |mix| &mut mix.auth, 0..=2),
    ("namespace", |mix| &mut mix.namespace, 0..=1),
    ("backup", |mix| &mut mix.backup, 0..=100),
    ("read-your-writes", |mix| &mut mix.read_your_writes, 0..=1000),
    ("failover", |mix| &mut mix.failover, 0..=1),
    ("slow-clients", |mix| &mut mix.slow_clients, 0..=1),
    ("odd-settings", |mix| &mut mix.odd_settings, 0..=100),
    ("long-ttl", |mix| &mut mix.long_ttl, 0..=100),
    ("large-payloads", |mix| &mut mix.large_payloads, 0..=1000),
    ("inbox-messages", |mix| &mut mix.inbox_messages, 1..=u64::MAX),
    // At least 2, because the client stays slightly below the limit.
    ("max-in-flight", |mix| &mut mix.max_in_flight, 2..=u32::MAX as u64),
    ("producer-idle-ms", |mix| &mut mix.producer_idle_ms, 1..=u64::MAX),
    ("idempotency-window-ms", |mix| &mut mix.idempotency_window_ms, 1..=u64::MAX),
    ("max-pending-bytes", |mix| &mut mix.max_pending_bytes, 1..=u64::MAX),
    ("max-batch", |mix| &mut mix.max_batch, 1..=limits::BATCH_COMMANDS_MAX as u64),
    ("max-connections", |mix| &mut mix.max_connections, 1..=u64::MAX),
    ("producers-per-client", |mix| &mut mix.producers_per_client, 1..=u32::MAX as u64),
    ("spare-clients", |mix| &mut mix.spare_clients, 0..=limits::CLIENTS_DEFAULT),
    ("inbox-bytes", |mix| &mut mix.inbox_bytes, 1..=u64::MAX),
    ("message-segment-bytes", |mix| &mut mix.message_segment_bytes, 1..=64 << 20),
    ("idle-delay-ms", |mix| &mut mix.idle_delay_ms, 1..=60_000),
    ("snapshot-chunk", |mix| &mut mix.snapshot_chunk, 1..=1 << 30),
    ("read-batch-bytes", |mix| &mut mix.read_batch_bytes, 1..=1 << 20),
    ("scrub-ms", |mix| &mut mix.scrub_ms, 1..=u64::MAX),
    ("socket-buffer", |mix| &mut mix.socket_buffer, 1..=u64::MAX),
    ("client-bandwidth", |mix| &mut mix.client_bandwidth, 1000..=u64::MAX),
    ("peer-bandwidth", |mix| &mut mix.peer_bandwidth, 1000..=u64::MAX),
    ("checkpoint-sync-ms", |mix| &mut mix.checkpoint_sync_ms, 0..=10_000),
    ("idle-period-ms", |mix| &mut mix.idle_period_ms, 0..=3_600_000),
    ("port-change", |mix| &mut mix.port_change, 0..=100),
    ("mismatched-quotas", |mix| &mut mix.mismatched_quotas, 0..=1),
    ("balancer", |mix| &mut mix.balancer, 0..=1),
    ("quota-changes", |mix| &mut mix.quota_changes, 0..=1),
];

/// Percentage settings that are drawn independently, with the probability that a plan enables each.
const PERCENT_SETTINGS: [(&str, f64); 13] = [
    ("batches", 0.6),
    ("http", 0.35),
    ("fanout", 0.5),
    ("request-reply", 0.4),
    ("http-v1", 0.7),
    ("http-batches", 0.5),
    ("odd-settings", 0.4),
    ("selective-ack", 0.3),
    // `draw_percentages` disables the next two in plans with fan-out.
    ("fuzz", 0.8),
    ("console", 0.5),
    ("backup", 0.2),
    ("port-change", 0.15),
    ("long-ttl", 0.4),
];

/// Names the RNG stream that draws a setting. Changing a label changes the plan of every seed.
fn rng_label(keyword: &str) -> &str {
    match keyword {
        "fanout" => "share",
        "request-reply" => "request",
        "http-v1" => "api",
        "http-batches" => "batches",
        "batches" => "runs",
        "odd-settings" => "tuned",
        "selective-ack" => "picky",
        "fuzz" => "wild",
        "console" => "pages",
        "port-change" => "moves",
        "long-ttl" => "expiring",
        other => other,
    }
}

impl Mix {
    /// Parses one line. Returns `Ok(false)` if `word` is not a mix setting.
    pub(super) fn read_line(&mut self, word: &str, rest: &str) -> Result<bool, String> {
        if word == "consumer-pause" {
            self.consumer_pause = range(rest, millis)?;
            return Ok(true);
        }
        let Some((_, field, bounds)) = NUMERIC_SETTINGS.iter().find(|(name, ..)| *name == word) else {
            return Ok(false);
        };
        let value: u64 = number(rest)?;
        if !bounds.contains(&value) {
            return Err(format!("`{word}` must be between {} and {}", bounds.start(), bounds.end()));
        }
        *field(self) = value;
        Ok(true)
    }

    /// Draws the [`PERCENT_SETTINGS`]. Each has its own RNG, so adding one does not change the others.
    pub(super) fn draw_percentages(&mut self, rng_for: impl Fn(&str) -> SeededRng) {
        for (word, chance) in PERCENT_SETTINGS {
            let mut rng = rng_for(rng_label(word));
            if rng.random_bool(chance)
                && let Some((_, field, _)) = NUMERIC_SETTINGS.iter().find(|(name, ..)| *name == word)
            {
                *field(self) = rng.random_range(1..=100);
            }
        }
        // Enable backups often with large payloads, or backups would rarely contain any.
        if self.large_payloads > 0 && rng_for("large backups").random_bool(0.5) {
            self.backup = 100;
        }
        // Broadcasts would reach the names of these workloads, which the fan-out checker does not track.
        if self.fanout > 0 {
            (self.fuzz, self.console) = (0, 0);
        }
    }

    /// A mix without workloads and with the default limits, for servers that are tuned like those of this one.
    pub(super) fn environment(&self) -> Self {
        let Self { port_change, max_batch, snapshot_chunk, scrub_ms, checkpoint_sync_ms, .. } = *self;
        Self { port_change, max_batch, snapshot_chunk, scrub_ms, checkpoint_sync_ms, ..Self::default() }
    }

    /// Whether the servers require credentials.
    pub fn authenticates(&self) -> bool {
        self.auth + self.tenants > 0
    }

    /// Whether idle producers are closed during the run, so that sends continue on a new producer with new sequences.
    pub fn producers_expire(&self) -> bool {
        self.producer_idle_ms < limits::PRODUCER_IDLE_MS_DEFAULT
    }

    /// Whether idempotency keys are forgotten during the run, so that a repeated send may be stored again.
    pub fn keys_expire(&self) -> bool {
        self.idempotency_window_ms < limits::IDEMPOTENCY_WINDOW_MS_DEFAULT
    }

    /// The lowest value that the quota for an inbox's messages has during the run.
    pub fn lowest_inbox_quota(&self) -> u64 {
        // Without a planned limit, workloads rely on inboxes never being full.
        let is_lowered = self.quota_changes > 0 && self.inbox_messages < limits::INBOX_MESSAGES_DEFAULT;
        if is_lowered { 1 } else { self.inbox_messages }
    }

    /// Sometimes changes the quotas of a plan that limits its inboxes and has only workloads for inboxes.
    pub(super) fn draw_quota_changes(&mut self, rng: &mut SeededRng) {
        let others =
            self.jobs + self.retained + self.tenants + self.api_tour + self.read_your_writes + self.slow_clients;
        self.quota_changes = (others == 0 && (2..=100).contains(&self.inbox_messages) && rng.random_bool(0.6)).into();
    }

    /// Whether requesters send back to back and responders reply immediately.
    pub fn has_rapid_requests(&self) -> bool {
        self.request_reply % 4 == 1
    }

    /// Sometimes draws a short producer idle timeout. Only for plans where all sends use the client library, which
    /// reopens producers automatically.
    pub(super) fn draw_producer_idle(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.7) && self.raw_protocol + self.http + self.request_reply == 0 {
            self.producer_idle_ms = *[400, 1000, 3000].choose(rng).unwrap_or(&1000);
            // Queued sends get new sequences when a producer reopens. Cover that for sends with options too.
            self.long_ttl = self.long_ttl.max(30);
        }
    }

    /// Sometimes gives each client several inboxes.
    pub(super) fn draw_inboxes(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(0.2) {
            self.inboxes = rng.random_range(2..=4);
        }
    }

    /// Sometimes draws a small batch limit, since the default is never reached. This is more likely with HTTP, where a
    /// request waits for the outcome of one particular batch.
    pub(super) fn draw_batch(&mut self, rng: &mut SeededRng) {
        if rng.random_bool(if self.http > 0 { 0.6 } else { 0.3 }) {
            self.max_batch = *[1, 2, 3, 8].choose(rng).unwrap_or(&1);
        }
    }

    /// Draws the base mix; 30% of plans keep the defaults. Other settings use separate RNGs, so that they do not shift
    /// these draws.
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        let mut mix = Self::default();
        if rng.random_bool(0.3) {
            return mix;
        }
        let mut maybe = |chance: f64, max: u64| match rng.random_bool(chance) {
            true => rng.random_range(1..=max),
            false => 0,
        };
        mix.producers = 1 + maybe(0.5, 3);
        mix.hotspot = maybe(0.3, 90);
        mix.closed_loop = maybe(0.4, 100);
        mix.fire_and_forget = maybe(0.4, 60);
        mix.drop_producer = maybe(0.3, 60);
        mix.reconnect = maybe(0.25, 60);
        mix.reregister = maybe(0.25, 100);
        mix.takeover = maybe(0.25, 100);
        mix.slow_consumer = maybe(0.4, 100);
        mix.no_ack = maybe(0.3, 60);
        mix.raw_protocol = maybe(0.3, 100);
        mix.queries = maybe(0.5, 100);
        mix.large_payloads = maybe(0.08, 20);
        mix.consumer_pause = Millis(maybe(0.5, 100))..=Millis(100 + maybe(0.8, 4000));
        if rng.random_bool(0.35) {
            mix.inbox_messages = *[1, 3, 10, 30, 100].choose(rng).unwrap_or(&10);
        }
        if rng.random_bool(0.3) {
            mix.max_in_flight = *[2, 4, 16, 64].choose(rng).unwrap_or(&16);
        }
        if rng.random_bool(0.3) {
            mix.max_pending_bytes = *[1, 1 << 10, 16 << 10, 256 << 10].choose(rng).unwrap_or(&1);
        }
        mix
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut actual, mut default) = (self.clone(), Self::default());
        for (word, field, _) in NUMERIC_SETTINGS {
            let value = *field(&mut actual);
            if value != *field(&mut default) {
                writeln!(f, "{word} {value}")?;
            }
        }
        if self.consumer_pause != default.consumer_pause {
            writeln!(f, "consumer-pause {}", range_text(&self.consumer_pause))?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::Plan;

    /// A strategy for arbitrary valid mixes.
    pub(in crate::plan) fn mix() -> impl Strategy<Value = Mix> {
        let numbers: Vec<_> = NUMERIC_SETTINGS.iter().map(|(_, _, bounds)| bounds.clone()).collect();
        let sleep = (0u64..100, 100u64..100_000).prop_map(|(from, to)| Millis(from)..=Millis(to));
        (numbers, sleep).prop_map(|(numbers, sleep)| {
            let mut mix = Mix { consumer_pause: sleep, ..Mix::default() };
            NUMERIC_SETTINGS.iter().zip(numbers).for_each(|((_, field, _), value)| *field(&mut mix) = value);
            mix
        })
    }

    #[test]
    fn defaults_are_omitted_and_bounds_enforced() {
        assert_eq!(Mix::default().to_string(), "");
        for (word, _, bounds) in NUMERIC_SETTINGS {
            let mut mix = Mix::default();
            assert_eq!(mix.read_line(word, &bounds.start().to_string()), Ok(true));
            if let Some(more) = bounds.end().checked_add(1) {
                assert!(mix.read_line(word, &more.to_string()).is_err(), "{word}");
            }
        }
        assert_eq!(Mix::default().read_line("hats", "1"), Ok(false));
    }

    #[test]
    fn seeds_both_set_and_omit_every_setting() {
        let mixes: Vec<Mix> = (0..400).map(|seed| Plan::from_seed(seed).mix).collect();
        for (word, field, bounds) in NUMERIC_SETTINGS {
            let default = *field(&mut Mix::default());
            let drawn = mixes.iter().filter(|mix| *field(&mut (*mix).clone()) != default).count();
            assert!((5..390).contains(&drawn), "{word} is drawn by {drawn} seeds");
            assert!(mixes.iter().all(|mix| bounds.contains(field(&mut mix.clone()))), "{word}");
        }
    }
}
