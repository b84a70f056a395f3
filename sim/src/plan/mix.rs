//! The limits of servers and networks, and the unusual conditions of a run.

use std::fmt;

use restante_proto::limits;

use super::parse::number;

/// Defines [`Mix`] from lines of the form `name = default, valid range;`.
macro_rules! mix {
    ($($(#[$doc:meta])+ $name:ident = $default:expr, $range:expr;)+) => {
        /// The numeric settings of a plan. Each is one line of plan text unless it has its default value, and its
        /// keyword is the field name with `-` for `_`.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct Mix {
            $($(#[$doc])+ pub $name: u64,)+
        }

        impl Default for Mix {
            fn default() -> Self {
                Self { $($name: $default),+ }
            }
        }

        impl Mix {
            /// The keyword, the field and the valid range of each setting.
            pub(super) fn settings(&mut self) -> Vec<(String, &mut u64, std::ops::RangeInclusive<u64>)> {
                vec![$((stringify!($name).replace('_', "-"), &mut self.$name, $range)),+]
            }
        }
    };
}

mix! {
    /// If 1, the servers' memory pools are small, and after the faults the first client fills those of one server with
    /// stalled connections. Needs a `socket_buffer` of at most 32 KiB.
    slow_clients = 0, 0..=1;
    /// If 1, the clients share very few names, and their timers are short, so that operations on one object coincide.
    /// After the faults, they prove service over one protocol only.
    dense = 0, 0..=1;
    /// If 1, consumers often make a second call during a settlement, or right after it.
    overlaps = 0, 0..=1;
    /// If 1, consumers also decline messages, retry them with limits of their own, and confirm stops on every protocol that can.
    deploys = 0, 0..=1;
    /// If 1, clients also requeue jobs, retry cancelled ones, pause tasks and groups, mute problems, disconnect consumers, set job
    /// timeouts and ask why messages wait.
    incidents = 0, 0..=1;
    /// If 1, most MQTT sessions end with their connections and most publishes have QoS 0, so that many are relayed.
    relays = 0, 0..=1;
    /// If 1, roles also have denies, fallbacks, MQTT patterns, `${client_id}`, `keep sessions` and `silence denials`.
    acls = 0, 0..=1;
    /// If 1, the two servers are separate clusters with bridges between them, and one of them is restored or rolled back.
    two_sites = 0, 0..=1;
    /// Percentage of connections with unusual settings: small in-flight limits, small buffers, short timeouts.
    odd_settings = 0, 0..=100;
    /// Sends per thousand with a payload near the maximum size.
    large_payloads = 0, 0..=1000;
    /// The payload limit of the servers, in bytes. The default already exceeds their batches and most of their segments.
    max_payload = 1 << 20, 1 << 20..=limits::PAYLOAD_BYTES_MAX as u64;
    /// Maximum backlog of an inbox, in messages.
    inbox_messages = limits::INBOX_MESSAGES_DEFAULT, 1..=u64::MAX;
    /// Maximum backlog of an inbox, in bytes.
    inbox_bytes = limits::INBOX_BYTES_DEFAULT, 1..=u64::MAX;
    /// Maximum number of unconfirmed sends per producer.
    max_in_flight = u64::from(limits::PRODUCER_IN_FLIGHT_DEFAULT), 2..=u32::MAX as u64;
    /// Maximum number of open producers per client.
    producers_per_client = u64::from(limits::PRODUCERS_PER_CLIENT_DEFAULT), 1..=u32::MAX as u64;
    /// Maximum number of registered clients.
    max_clients = limits::CLIENTS_DEFAULT, 1..=limits::CLIENTS_DEFAULT;
    /// Time after which the cluster closes an idle producer.
    producer_idle_ms = limits::PRODUCER_IDLE_MS_DEFAULT, 1..=u64::MAX;
    /// Time for which an idempotency key deduplicates.
    idempotency_window_ms = limits::IDEMPOTENCY_WINDOW_MS_DEFAULT, 1..=u64::MAX;
    /// If 1, the other servers are configured with different quotas than the bootstrap server. Theirs must be ignored.
    mismatched_quotas = 0, 0..=1;
    /// Maximum bytes of uncommitted client commands per server.
    max_pending_bytes = limits::PENDING_BYTES_DEFAULT as u64, 1..=u64::MAX;
    /// Maximum number of commands per batch.
    max_batch = limits::BATCH_COMMANDS_MAX as u64, 1..=limits::BATCH_COMMANDS_MAX as u64;
    /// Maximum number of connections per server.
    max_connections = limits::CONNECTIONS_DEFAULT as u64, 1..=u64::MAX;
    /// Size of a message segment, in bytes. A small size also makes the compaction step, the file cache, and the sorted
    /// files and their blocks small.
    message_segment_bytes = 64 << 20, 1..=64 << 20;
    /// Time without entries after which a server writes a checkpoint, and between its checks for compaction.
    idle_delay_ms = 2000, 1..=60_000;
    /// The most that each server's ballast holds, in KiB. It applies only in a plan that fills a disk.
    ballast_kib = 0, 0..=64 << 10;
    /// Smaller changes are rarely worth a checkpoint. Unlike the shipped value, the default lets short runs write many.
    checkpoint_min_bytes = 0, 0..=1 << 20;
    /// Size of an object, in bytes. With 0, the servers have no object store.
    object_bytes = 0, 0..=limits::OBJECT_BYTES_MAX as u64;
    /// Bytes that the retained topics keep on disk if there is an object store.
    local_topic_bytes = 0, 0..=u64::MAX;
    /// How far back the continuous backup can restore. With 0, there is no such backup.
    backup_retention_ms = 3_600_000, 0..=u64::MAX;
    /// If 1, the object store ignores the condition of a write, and a listing that starts after a name is unreliable.
    lax_store = 0, 0..=1;
    /// Bytes of log that the WAL keeps for the continuous backup.
    backup_log_bytes = limits::BACKUP_LOG_BYTES_DEFAULT, 0..=u64::MAX;
    /// Size of a snapshot chunk, in bytes.
    snapshot_chunk = limits::SNAPSHOT_CHUNK_BYTES as u64, 1..=1 << 30;
    /// Bytes that a server delivers, peeks or scrubs in one step.
    read_batch_bytes = 1 << 20, 1..=1 << 20;
    /// Rows in the work budget of one log entry. With 0, the shipped budget applies.
    work_limit = 0, 0..=u64::MAX;
    /// Units of fan-out in one log entry. With 0, the shipped budget applies.
    fanout_limit = 0, 0..=u64::MAX;
    /// Period in which a server scrubs all its data.
    scrub_ms = limits::SCRUB_PERIOD_DEFAULT.as_millis() as u64, 1..=u64::MAX;
    /// Socket buffer size per direction, in bytes. The default is the most that Linux gives a socket.
    socket_buffer = 4 << 20, 1..=u64::MAX;
    /// Bandwidth of a client connection, in bytes per second each way.
    client_bandwidth = u64::MAX, 1000..=u64::MAX;
    /// Bandwidth of a connection between servers, in bytes per second each way.
    peer_bandwidth = u64::MAX, 1000..=u64::MAX;
    /// Maximum extra duration of a checkpoint sync, so that other events can overlap a checkpoint.
    checkpoint_sync_ms = 0, 0..=10_000;
    /// A `slow-sync` fault of up to this long is part of the environment: clients wait for it, and progress is required.
    slow_disk_ms = 0, 0..=10_000;
    /// Length of an idle period after healing, which tests that the cluster stays stable and writes nothing.
    idle_period_ms = 0, 0..=3_600_000;
    /// If not 0, the faults and the workload stay as they are from this time on, and the run ends once no wait is overdue.
    freeze_ms = 0, 0..=3_600_000;
    /// Time after which a non-voter replaces a voter that is unreachable or behind.
    voter_timeout_ms = limits::VOTER_TIMEOUT_DEFAULT.as_millis() as u64, 1..=u64::MAX;
    /// Percentage of server restarts that pick a random port.
    port_change = 0, 0..=100;
    /// If 1, the client library knows only a load balancer, and the servers' own addresses never answer it.
    balancer = 0, 0..=1;
}

impl Mix {
    /// Parses one line. Returns `Ok(false)` if `word` is not a mix setting.
    pub(super) fn read_line(&mut self, word: &str, rest: &str) -> Result<bool, String> {
        let Some((_, field, range)) = self.settings().into_iter().find(|(name, ..)| name == word) else {
            return Ok(false);
        };
        *field = number(rest)?;
        if !range.contains(field) {
            return Err(format!("`{word}` must be between {} and {}", range.start(), range.end()));
        }
        Ok(true)
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((word, value, _), (_, default, _)) in self.clone().settings().into_iter().zip(Self::default().settings()) {
            if value != default {
                writeln!(f, "{word} {value}")?;
            }
        }
        Ok(())
    }
}
