//! Server settings.

use std::net::SocketAddr;
use std::time::Duration;

use restante_proto::limits::quota::ClusterQuota;
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::{BadName, FeatureLevel, Name, NameKind, Quotas, ServerAddress, limits};
use restante_runtime::tls::ServerTls;
use restante_state::WorkLimits;
use restante_storage::CheckpointSettings;

use crate::config::auth::AuthSettings;
use crate::config::batch_limits::BatchLimits;
use crate::config::listener::ListenerSettings;
use crate::config::mqtt::MqttSettings;
use crate::config::object_store::ObjectStoreSettings;
use crate::config::proxy::{AllowLists, BasePath, TrustedProxies};
use crate::config::remote::Remote;
use crate::config::security::PeerPort;

/// Lower bound on the timeout for a peer connection and handshake.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Lower bound on the timeout for a request to a peer.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Lower bound on the age at which the reading of a clock is too old to use.
const CLOCK_SAMPLE_LIFETIME_MIN: Duration = Duration::from_secs(1);
/// The smallest volume on which a server runs, in bytes.
const VOLUME_BYTES_MIN: u64 = 48 << 20;
/// The smallest default reserve, in bytes. When sends stop, half of it must still take a checkpoint and the entries in
/// flight, and the largest entries do not shrink with the volume.
const DISK_RESERVE_BYTES_MIN: u64 = 28 << 20;
/// Servers that are started or stopped together do so within this time. Until it has passed, their absence causes no warning.
pub(crate) const START_GRACE: Duration = Duration::from_secs(20);
/// What the ballast holds in addition to the messages that a checkpoint may have to write, in bytes.
pub(crate) const BALLAST_BASE_BYTES: u64 = 4 << 20;
/// The smallest WAL segment, in bytes. An entry that does not fit gets a larger segment.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// The settings of one server. [`Settings::new`] fills in the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The server's name.
    pub name: Name,
    /// The listen address, as `host:port`.
    pub listen: String,
    /// Further addresses for clients.
    pub listeners: Vec<ListenerSettings>,
    /// The cluster's servers, including this one.
    pub cluster: Vec<ServerAddress>,
    /// The server's failure domain, such as a rack or an availability zone. The leader spreads the voters over zones.
    pub zone: Option<Name>,
    /// How many servers of a newly bootstrapped cluster vote, if the operator has said so. An existing cluster keeps
    /// its own number.
    pub max_voters: Option<VoterCount>,
    /// A non-voter replaces a voter that has been unreachable or behind for this long.
    pub voter_timeout: Duration,
    /// The server's certificates, for clients, other servers or both. `None` if all connections are in plain text.
    pub tls: Option<ServerTls>,
    /// Whether clients reach the server through a proxy that terminates TLS.
    pub tls_by_proxy: bool,
    /// The host names and web pages that may use the HTTP API, until [`crate::Broker::set_allow_lists`] replaces them.
    pub allow_lists: AllowLists,
    /// The path under which a proxy publishes the HTTP routes.
    pub base_path: BasePath,
    /// The proxies that may state a client's address.
    pub trusted_proxies: TrustedProxies,
    /// The settings for MQTT clients.
    pub mqtt: MqttSettings,
    /// The other clusters and brokers that bridges may dial. Every server needs them, because the leader runs the bridges.
    pub remotes: Vec<Remote>,
    /// A separate port for other servers. The listen address then refuses them.
    pub peer_port: Option<PeerPort>,
    /// Whether anyone may use the peer protocol if `tls` has no certificate for it. Otherwise no one may.
    pub accepts_plain_peers: bool,
    /// How clients are authenticated. With `None`, every client may do everything.
    pub auth: Option<AuthSettings>,
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum and maximum election timeout. A follower campaigns when the leader has been silent for the minimum. A
    /// leader stops accepting writes when a quorum has been silent for the maximum.
    pub election_timeout: (Duration, Duration),
    /// Quotas for a newly bootstrapped cluster. An existing cluster keeps its own.
    pub quotas: Quotas,
    /// The quotas that the operator has given explicitly. The server warns of each that differs from the cluster's.
    pub quota_flags: Vec<ClusterQuota>,
    /// The feature level that this server declares, and so the highest that the cluster can rise to. At most
    /// [`FeatureLevel::SUPPORTED`].
    pub max_feature_level: FeatureLevel,
    /// Maximum client connections.
    pub connections: usize,
    /// The memory budget that [`Settings::set_memory_limit`] last divided, in bytes.
    pub memory_limit: u64,
    /// Backpressure starts when unapplied commands exceed this many bytes.
    pub max_pending_bytes: usize,
    /// Maximum commands per batch, capped at [`limits::BATCH_COMMANDS_MAX`].
    pub batch_commands: usize,
    /// A follower stops reading appends while this many bytes of entries are waiting for its WAL.
    pub append_bytes: usize,
    /// Memory for the changes since the last checkpoint, including the contents of new messages, in bytes. A checkpoint
    /// starts at half of this, and apply slows down beyond it.
    pub unflushed_bytes: u64,
    /// A checkpoint is written after this many bytes of new log.
    pub checkpoint_interval_bytes: u64,
    /// With less new log and less freed space than this, in bytes, a checkpoint may wait for ten minutes.
    pub checkpoint_min_bytes: u64,
    /// Larger changes are written once nothing has been applied for this long. Compaction looks for work at this interval.
    pub idle_delay: Duration,
    /// Bytes of log that a truncation leaves in the WAL, so that a briefly absent follower needs no snapshot.
    pub log_bytes_kept: u64,
    /// A truncation leaves at most this many checkpointed entries. The simulator lowers it to provoke snapshots.
    pub log_entries_kept: u64,
    /// Size of a snapshot chunk sent to a peer, in bytes.
    pub snapshot_chunk_bytes: usize,
    /// Target size of a block of a backup, in bytes.
    pub backup_chunk_bytes: usize,
    /// Internal batch and buffer sizes.
    pub batch_limits: BatchLimits,
    /// The limits on the work of one entry. All servers of a cluster need the same, so only the simulator lowers them.
    pub work_limits: WorkLimits,
    /// Size of a WAL segment, in bytes.
    pub segment_bytes: u64,
    /// Memory for the runs that were recently read from the checkpoint for delivery, in bytes.
    pub run_cache_bytes: u64,
    /// Bytes of recent log entries kept in memory.
    pub log_cache_bytes: u64,
    /// The checkpoint's page cache and message segments.
    pub checkpoint: CheckpointSettings,
    /// Sends are rejected when free disk space falls below this many bytes.
    pub disk_reserve_bytes: u64,
    /// The most that the [ballast](restante_storage::ballast) holds, in bytes. There is none until [`Self::fit_volume`] sets this.
    pub ballast_bytes: u64,
    /// If pending writes make no progress for this long, the server gives up leadership and redirects its clients.
    pub disk_stall_timeout: Duration,
    /// All data on disk is read and verified once per this period.
    pub scrub_period: Duration,
    /// Maximum size of a payload that this server accepts from a client, in bytes.
    pub max_payload: usize,
    /// Maximum concurrent backups.
    pub backups: usize,
    /// A backup is aborted if its client requests nothing for this long.
    pub backup_idle_timeout: Duration,
    /// Tiered topics and the continuous backup.
    pub object_store: ObjectStoreSettings,
}

/// Invalid or inconsistent settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The server's own name is missing from the cluster list.
    #[error("server {name} is not in the cluster list ({listed}): add {name}=HOST:PORT to --cluster")]
    NotListed {
        /// The server's name.
        name: Name,
        /// The listed names, comma-separated.
        listed: String,
    },
    /// A server has an invalid name.
    #[error(transparent)]
    Name(#[from] BadName),
    /// Two servers share a name or an address.
    #[error("--cluster lists {what} twice")]
    Duplicate {
        /// The duplicated name or address.
        what: String,
    },
    /// The cluster list is too long.
    #[error("--cluster lists {0} servers, but a cluster has at most {max}", max = limits::SERVERS_MAX)]
    TooManyServers(usize),
    /// A server's address has no peer port.
    #[error("the port of {address} plus --peer-port-offset {offset} exceeds 65535")]
    PeerPort {
        /// The server's address.
        address: String,
        /// The distance to its peer port.
        offset: u16,
    },
    /// The heartbeat and election timeouts are inconsistent.
    #[error(
        "the heartbeat ({heartbeat:?}) must be at most half the minimum election timeout ({min:?}), \
             which must be less than the maximum ({max:?}), all in whole milliseconds"
    )]
    Timing {
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The minimum election timeout.
        min: Duration,
        /// The maximum election timeout.
        max: Duration,
    },
    /// The limit on pending bytes is zero.
    #[error("the limit on pending bytes must be at least 1")]
    ZeroPendingBytes,
    /// The memory limit is too low for the largest messages.
    #[error("--memory-limit is {0} bytes, but must be at least {min} MiB", min = limits::MEMORY_LIMIT_MIN >> 20)]
    MemoryLimit(u64),
    /// The payload limit is out of range.
    #[error("--max-payload is {0} bytes, but must be from 1 byte to {max} MiB", max = limits::PAYLOAD_BYTES_MAX >> 20)]
    MaxPayload(usize),
    /// The memory limit is too low for the payload limit.
    #[error("this --max-payload needs a --memory-limit of at least {} MiB", .0.div_ceil(1 << 20))]
    PayloadMemory(u64),
    /// The WAL sizes are inconsistent.
    #[error(
        "--segment ({segment} bytes) must be at least 1 MiB, and at most half of \
             --checkpoint-interval-bytes ({checkpoint} bytes)"
    )]
    LogSizes {
        /// The segment size, in bytes.
        segment: u64,
        /// The checkpoint interval, in bytes.
        checkpoint: u64,
    },
    /// The volume of the data directory is too small.
    #[error(
        "the volume of the data directory has {} MiB, but a server needs at least {} MiB; use a larger one",
        .0 >> 20,
        VOLUME_BYTES_MIN >> 20
    )]
    SmallVolume(u64),
}

impl Settings {
    /// Creates settings with default values.
    pub fn new(name: Name, listen: impl Into<String>, cluster: Vec<ServerAddress>) -> Self {
        let mut settings = Self {
            name,
            listen: listen.into(),
            listeners: Vec::new(),
            cluster,
            zone: None,
            max_voters: None,
            voter_timeout: limits::VOTER_TIMEOUT_DEFAULT,
            tls: None,
            tls_by_proxy: false,
            allow_lists: AllowLists::default(),
            base_path: BasePath::default(),
            trusted_proxies: TrustedProxies::default(),
            mqtt: MqttSettings::default(),
            remotes: Vec::new(),
            peer_port: None,
            accepts_plain_peers: true,
            auth: None,
            // The timeouts tolerate distant and overloaded servers. They do not delay failover after a crash, which
            // followers detect by a refused connection.
            heartbeat: Duration::from_millis(100),
            election_timeout: (Duration::from_secs(1), Duration::from_millis(1500)),
            quotas: Quotas::default(),
            quota_flags: Vec::new(),
            max_feature_level: FeatureLevel::SUPPORTED,
            connections: limits::CONNECTIONS_DEFAULT,
            memory_limit: 0,
            max_pending_bytes: 0,
            batch_commands: limits::BATCH_COMMANDS_MAX,
            append_bytes: 0,
            unflushed_bytes: 0,
            checkpoint_interval_bytes: limits::CHECKPOINT_INTERVAL_BYTES_DEFAULT,
            checkpoint_min_bytes: 1 << 20,
            idle_delay: Duration::from_secs(2),
            log_bytes_kept: limits::SEGMENT_BYTES_DEFAULT / 2,
            log_entries_kept: u64::MAX,
            snapshot_chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
            backup_chunk_bytes: limits::BACKUP_CHUNK_BYTES,
            batch_limits: BatchLimits::default(),
            work_limits: WorkLimits::default(),
            segment_bytes: limits::SEGMENT_BYTES_DEFAULT,
            run_cache_bytes: 0,
            log_cache_bytes: 0,
            checkpoint: CheckpointSettings::default(),
            disk_reserve_bytes: limits::DISK_RESERVE_BYTES_DEFAULT,
            ballast_bytes: 0,
            disk_stall_timeout: limits::DISK_STALL_TIMEOUT_DEFAULT,
            scrub_period: limits::SCRUB_PERIOD_DEFAULT,
            max_payload: 0,
            backups: limits::BACKUPS_DEFAULT,
            backup_idle_timeout: limits::BACKUP_IDLE_TIMEOUT,
            object_store: ObjectStoreSettings::default(),
        };
        settings.set_memory_limit(limits::MEMORY_LIMIT_FULL);
        settings
    }

    /// Sizes every cache and buffer for a process that may use `bytes` of memory. The shares add up to less than the
    /// whole, which leaves room for the program, the entries in flight and a small catalog. Each share has a maximum,
    /// beyond which more memory would not help.
    pub fn set_memory_limit(&mut self, bytes: u64) {
        let share = |divisor: u64, max: usize| (bytes / divisor).min(max as u64) as usize;
        self.memory_limit = bytes;
        self.max_payload = share(limits::MEMORY_PER_PAYLOAD, limits::PAYLOAD_BYTES_DEFAULT);
        self.unflushed_bytes = share(4, limits::UNFLUSHED_BYTES_MAX) as u64;
        self.log_cache_bytes = share(16, limits::LOG_CACHE_BYTES_MAX) as u64;
        self.run_cache_bytes = share(32, limits::RUN_CACHE_BYTES_MAX) as u64;
        self.checkpoint.cache_bytes = share(8, limits::CHECKPOINT_CACHE_BYTES_MAX);
        self.max_pending_bytes = share(16, limits::PENDING_BYTES_DEFAULT);
        self.append_bytes = share(32, limits::APPENDS_BYTES_MAX);
        self.object_store.object_bytes = share(256, limits::OBJECT_BYTES_MAX) as u64;
        let limits = &mut self.batch_limits;
        limits.outboxes_bytes = share(32, limits::OUTBOXES_BYTES_MAX);
        limits.read_ahead_bytes = share(32, limits::READ_AHEAD_TOTAL_BYTES_MAX);
        limits.pools.outbox_bytes = share(32, limits::OUTBOXES_BYTES_MAX);
        limits.pools.frame_bytes = share(32, limits::FRAMES_BYTES_MAX);
        limits.pools.request_bytes = share(32, limits::HTTP_BODIES_BYTES_MAX);
        limits.pools.response_bytes = share(32, limits::HTTP_RESPONSES_BYTES_MAX);
    }

    /// Shrinks the files, the reserve and what must fit in the reserve, to suit a volume of `bytes`. From 2 GiB on,
    /// only what the disk keeps for the object store shrinks. Call it after setting the memory limit and the payload limit.
    ///
    /// # Errors
    /// [`SettingsError::SmallVolume`] below 48 MiB.
    pub fn fit_volume(&mut self, bytes: u64) -> Result<(), SettingsError> {
        if bytes < VOLUME_BYTES_MIN {
            return Err(SettingsError::SmallVolume(bytes));
        }
        let share = |divisor: u64, max: u64| ((bytes / divisor) >> 20 << 20).min(max);
        self.disk_reserve_bytes = share(4, self.disk_reserve_bytes).max(DISK_RESERVE_BYTES_MIN);
        self.checkpoint_interval_bytes = share(8, self.checkpoint_interval_bytes);
        self.max_payload = share(limits::VOLUME_PER_PAYLOAD, self.max_payload as u64) as usize;
        // The spare segment must take the entries in flight if something else fills the disk.
        self.segment_bytes = share(32, self.segment_bytes.max(4 * self.max_payload as u64));
        self.log_bytes_kept = self.log_bytes_kept.min(self.segment_bytes / 2);
        self.append_bytes = self.append_bytes.min(self.segment_bytes as usize / 2);
        self.unflushed_bytes = share(32, self.unflushed_bytes);
        // The checkpoint that frees space must also write the messages that have arrived since the last one.
        self.ballast_bytes = share(16, self.unflushed_bytes + BALLAST_BASE_BYTES);
        self.max_pending_bytes = share(32, self.max_pending_bytes as u64) as usize;
        self.checkpoint.segment_bytes = share(16, self.checkpoint.segment_bytes);
        self.checkpoint.sorted_file_bytes = share(32, self.checkpoint.sorted_file_bytes);
        self.checkpoint.compaction_step_bytes = share(32, self.checkpoint.compaction_step_bytes);
        self.object_store.local_topic_bytes = share(8, self.object_store.local_topic_bytes);
        self.object_store.backup_log_bytes = share(8, self.object_store.backup_log_bytes);
        self.object_store.object_bytes = share(32, self.object_store.object_bytes);
        Ok(())
    }

    /// Maximum size of an HTTP request body or WebSocket message, in bytes. It fits the largest payload as base64 or as
    /// partly escaped text.
    pub fn max_http_body(&self) -> usize {
        (2 * self.max_payload).max(limits::HTTP_BODY_BYTES_MIN)
    }

    /// The memory that a reply with messages is expected to take at most, in bytes.
    pub(crate) fn max_reply(&self) -> usize {
        self.max_payload.max(limits::HTTP_INBOX_BYTES_MAX) + limits::HEADERS_BYTES_MAX + 16
    }

    /// The size of the unflushed changes beyond which apply waits for a checkpoint, in bytes. It is what the other
    /// caches and buffers leave of the memory limit.
    pub(crate) fn unflushed_bytes_max(&self) -> u64 {
        (self.memory_limit / 2).max(self.unflushed_bytes)
    }

    /// Validates the cluster list, timeouts and limits.
    ///
    /// # Errors
    /// The first [`SettingsError`] found.
    pub fn check(&self) -> Result<(), SettingsError> {
        if !self.cluster.iter().any(|s| s.name == self.name) {
            let listed = self.cluster.iter().map(|s| s.name.as_str()).collect::<Vec<_>>().join(", ");
            return Err(SettingsError::NotListed { name: self.name.clone(), listed });
        }
        if self.cluster.len() > limits::SERVERS_MAX {
            return Err(SettingsError::TooManyServers(self.cluster.len()));
        }
        for (index, server) in self.cluster.iter().enumerate() {
            NameKind::Server.check(&server.name)?;
            if let Some(port) = &self.peer_port {
                let address = PeerPort::address(&server.address, port.offset)?;
                if self.cluster.iter().any(|other| other.address == address) {
                    return Err(SettingsError::Duplicate { what: format!("{address} (once as a peer port)") });
                }
            }
            for other in &self.cluster[..index] {
                if other.name == server.name {
                    return Err(SettingsError::Duplicate { what: server.name.to_string() });
                }
                if other.address == server.address {
                    return Err(SettingsError::Duplicate { what: server.address.clone() });
                }
            }
        }
        let (min, max) = self.election_timeout;
        // openraft works in whole milliseconds and needs a non-empty timeout range.
        let [heartbeat, min_ms, max_ms] = [self.heartbeat, min, max].map(|time| time.as_millis());
        if heartbeat == 0 || heartbeat * 2 > min_ms || min_ms >= max_ms {
            return Err(SettingsError::Timing { heartbeat: self.heartbeat, min, max });
        }
        if self.memory_limit < limits::MEMORY_LIMIT_MIN {
            return Err(SettingsError::MemoryLimit(self.memory_limit));
        }
        if !(1..=limits::PAYLOAD_BYTES_MAX).contains(&self.max_payload) {
            return Err(SettingsError::MaxPayload(self.max_payload));
        }
        let needed = self.max_payload as u64 * limits::MEMORY_PER_PAYLOAD;
        if self.memory_limit < needed {
            return Err(SettingsError::PayloadMemory(needed));
        }
        // Any positive limit works, because one command is always admitted regardless of its size.
        if self.max_pending_bytes == 0 {
            return Err(SettingsError::ZeroPendingBytes);
        }
        Ok(())
    }

    /// Validates the WAL sizes. Smaller sizes are correct but slow; the simulator uses them on purpose.
    ///
    /// # Errors
    /// [`SettingsError::LogSizes`].
    pub fn check_log(&self) -> Result<(), SettingsError> {
        if self.segment_bytes < SEGMENT_BYTES_MIN || self.checkpoint_interval_bytes / 2 < self.segment_bytes {
            return Err(SettingsError::LogSizes {
                segment: self.segment_bytes,
                checkpoint: self.checkpoint_interval_bytes,
            });
        }
        Ok(())
    }

    /// The cluster's servers, sorted by name.
    pub fn servers(&self) -> Vec<ServerAddress> {
        let mut servers = self.cluster.clone();
        servers.sort();
        servers
    }

    /// Whether a host name in `listen` unexpectedly resolved to the loopback address `bound`, as a machine's own name
    /// does on Debian.
    pub(crate) fn resolves_to_loopback(&self, bound: &str) -> bool {
        let is_loopback = |text: &str| text.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
        let is_intended = is_loopback(&self.listen) || self.listen.to_ascii_lowercase().starts_with("localhost:");
        is_loopback(bound) && !is_intended
    }

    /// How long the reading of a peer's clock is used. It is long enough to ride out a normal election.
    pub(crate) fn clock_sample_lifetime(&self) -> Duration {
        CLOCK_SAMPLE_LIFETIME_MIN.max(self.election_timeout.1 * 2)
    }

    /// Timeout for a request to a peer that takes about three round trips, such as a bootstrap probe or a forwarded batch.
    pub(crate) fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_MIN.max(self.election_timeout.0)
    }

    /// Timeout for the TCP handshake with a peer.
    pub(crate) fn connect_timeout(&self) -> Duration {
        CONNECT_TIMEOUT_MIN.max(self.election_timeout.0)
    }

    /// The address at which other servers reach this one.
    pub fn address(&self) -> &str {
        self.cluster.iter().find(|s| s.name == self.name).map_or(self.listen.as_str(), |s| s.address.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_pending_bytes_is_rejected() {
        let name = Name::new("a").unwrap();
        let cluster = vec![ServerAddress { name: name.clone(), address: "a:1".to_owned() }];
        let mut settings = Settings::new(name, "a:1", cluster);
        assert_eq!(settings.check(), Ok(()));
        settings.max_pending_bytes = 0;
        assert_eq!(settings.check(), Err(SettingsError::ZeroPendingBytes));
        settings.max_pending_bytes = 1;
        assert_eq!(settings.check(), Ok(()));
    }

    #[test]
    fn caches_and_buffers_fit_the_memory_limit() {
        let mut settings = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        assert_eq!(settings.batch_limits, BatchLimits::default(), "the default limit gives every pool its maximum");
        for limit in [limits::MEMORY_LIMIT_MIN, 96 << 20, 1 << 30, u64::MAX] {
            settings.set_memory_limit(limit);
            let BatchLimits { outboxes_bytes, read_ahead_bytes, pools, .. } = settings.batch_limits;
            let pools = [pools.outbox_bytes, pools.frame_bytes, pools.request_bytes, pools.response_bytes];
            assert!(pools.iter().all(|bytes| *bytes >= settings.max_payload), "{limit}: {pools:?}");
            let others = settings.checkpoint.cache_bytes + settings.max_pending_bytes + settings.append_bytes;
            let buffers = pools.iter().sum::<usize>() + outboxes_bytes + read_ahead_bytes + others;
            let total = buffers as u64 + settings.unflushed_bytes + settings.log_cache_bytes + settings.run_cache_bytes;
            assert!(total <= limit / 4 * 3, "{total} of {limit}");
        }
    }

    #[test]
    fn sizes_shrink_only_on_a_small_volume() {
        let defaults = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        let fitted = |mib: u64| {
            let mut settings = defaults.clone();
            settings.fit_volume(mib << 20).and_then(|()| settings.check_log()).map(|()| settings)
        };
        let large = Settings { ballast_bytes: defaults.unflushed_bytes + BALLAST_BASE_BYTES, ..defaults.clone() };
        assert_eq!(fitted(32 << 10).as_ref(), Ok(&large));
        assert_eq!(fitted(2048).map(|it| Settings { object_store: Default::default(), ..it }).as_ref(), Ok(&large));
        for mib in [48, 55, 64, 500, 2047] {
            let settings = fitted(mib).unwrap();
            assert!(settings.max_payload as u64 * 8 <= settings.disk_reserve_bytes);
            assert!(settings.unflushed_bytes + settings.max_pending_bytes as u64 <= settings.disk_reserve_bytes / 2);
            assert!(settings.disk_reserve_bytes + settings.checkpoint_interval_bytes < (mib << 20) / 4 * 3);
        }
        assert!(fitted(47).unwrap_err().to_string().contains("has 47 MiB, but a server needs at least 48 MiB"));
    }

    #[test]
    fn invalid_raft_timings_are_rejected() {
        let name = Name::new("a").unwrap();
        let cluster = vec![ServerAddress { name: name.clone(), address: "a:1".to_owned() }];
        let mut settings = Settings::new(name, "a:1", cluster);
        let [us, ms] = [Duration::from_micros, Duration::from_millis];
        let mut is_rejected = |heartbeat, election_timeout| {
            settings.heartbeat = heartbeat;
            settings.election_timeout = election_timeout;
            matches!(settings.check(), Err(SettingsError::Timing { .. }))
        };
        assert!(!is_rejected(ms(1), (ms(2), ms(3))));
        assert!(is_rejected(us(999), (ms(100), ms(150))));
        assert!(is_rejected(ms(40), (ms(100), us(100_999))));
        assert!(is_rejected(Duration::MAX, (ms(100), ms(150))));
    }

    #[test]
    fn default_timeouts_allow_a_round_trip_of_200_ms() {
        let settings = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        let round_trip = Duration::from_millis(200);
        assert!(settings.election_timeout.0 >= round_trip * 5);
        assert!(settings.connect_timeout() > round_trip * 2 && settings.request_timeout() > round_trip * 3);
    }

    #[test]
    fn hostname_resolving_to_loopback_is_detected() {
        let is_hidden = |listen: &str, bound: &str| {
            Settings::new(Name::new("a").unwrap(), listen, Vec::new()).resolves_to_loopback(bound)
        };
        assert!(is_hidden("mail-1:8080", "127.0.1.1:8080"));
        assert!(!is_hidden("mail-1:8080", "10.0.0.1:8080") && !is_hidden("0.0.0.0:8080", "0.0.0.0:8080"));
        for meant in ["127.0.0.1:8080", "[::1]:8080", "LocalHost:8080"] {
            assert!(!is_hidden(meant, "127.0.0.1:8080"), "{meant}");
        }
    }
}
