//! What one server is told.

use std::net::SocketAddr;
use std::time::Duration;

use super::Portions;
use restante_proto::limits;
use restante_proto::{Name, Quotas, ServerAddress};

/// The least time in which another server has to take a connection and its hello.
const CONNECT: Duration = Duration::from_millis(500);

/// Settings of one server. [`Settings::new`] has the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Its name.
    pub name: Name,
    /// Where it listens, `host:port`.
    pub listen: String,
    /// The servers of the cluster, itself among them.
    pub cluster: Vec<ServerAddress>,
    /// How often a leader says that it is there.
    pub heartbeat: Duration,
    /// A follower stands for election after a silence of the longest of these and one drawn from between them.
    pub election_timeout: (Duration, Duration),
    /// The quotas of a cluster that is founded; an existing one has its own.
    pub quotas: Quotas,
    /// Connections it accepts.
    pub connections: usize,
    /// Bytes of its clients' commands that it holds until they are applied.
    pub pending_bytes: usize,
    /// Of them, commands that it sends into the log together at most; never more than [`limits::BATCH_COMMANDS_MAX`].
    pub batch_commands: usize,
    /// Bytes of bodies that it keeps in memory once they are in the checkpoint.
    pub body_memory_bytes: u64,
    /// Bytes of log after which the state is checkpointed and the log cleaned.
    pub checkpoint_log_bytes: u64,
    /// Log entries that stay when the log is cleaned: a server that lacks no more catches up without a snapshot.
    pub log_entries_kept: u64,
    /// Bytes of a snapshot that are sent to another server at once.
    pub snapshot_chunk_bytes: usize,
    /// How much it does at once.
    pub portions: Portions,
    /// Size of one log segment, in bytes.
    pub segment_bytes: u64,
    /// Bytes of recent log entries kept in memory.
    pub log_cache_bytes: u64,
    /// Bytes of the checkpoint's file kept in memory.
    pub checkpoint_cache_bytes: usize,
    /// Free space on the disk below which sends are refused, in bytes.
    pub disk_reserve_bytes: u64,
    /// A disk that does nothing for so long, although something is to be written, hangs: the server leads no more and
    /// sends its clients elsewhere.
    pub disk_patience: Duration,
    /// Everything on the disk is read and verified within this time, again and again.
    pub scrub_period: Duration,
    /// Backups that it makes at a time.
    pub backups: usize,
    /// How long one waits for its client to ask for more.
    pub backup_idle: Duration,
}

/// Settings that contradict each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSettings {
    /// The server's own name is not among the cluster's.
    #[error("server {name} is not among the cluster's servers ({listed}): add {name}=HOST:PORT to --cluster")]
    NotListed {
        /// The server's name.
        name: Name,
        /// The names that are listed.
        listed: String,
    },
    /// Two servers share a name or an address.
    #[error("--cluster lists {what} twice")]
    Twice {
        /// The name or address.
        what: String,
    },
    /// The timeouts do not fit each other.
    #[error(
        "the heartbeat ({heartbeat:?}) must be shorter than half the shortest election timeout ({min:?}), which must be shorter than the longest ({max:?}), all in whole milliseconds"
    )]
    Timing {
        /// The heartbeat.
        heartbeat: Duration,
        /// The shortest election timeout.
        min: Duration,
        /// The longest.
        max: Duration,
    },
    /// No command could ever be held.
    #[error("the bytes of commands that a server holds (--pending) must be at least 1, or it takes none")]
    NothingPending,
    /// The log's sizes do not fit each other.
    #[error(
        "a log segment of {segment} bytes must hold four entries ({entry} bytes each) and fit twice into {checkpoint} bytes of log between checkpoints"
    )]
    LogSizes {
        /// Size of a segment.
        segment: u64,
        /// Size of the largest entry.
        entry: u64,
        /// Log between checkpoints.
        checkpoint: u64,
    },
}

impl Settings {
    /// The defaults.
    pub fn new(name: Name, listen: impl Into<String>, cluster: Vec<ServerAddress>) -> Self {
        Self {
            name,
            listen: listen.into(),
            cluster,
            // A follower stands after the longest timeout, which is its leader's lease, and a drawn one: 200 to 300 ms.
            heartbeat: Duration::from_millis(40),
            election_timeout: (Duration::from_millis(100), Duration::from_millis(150)),
            quotas: Quotas::default(),
            connections: limits::CONNECTIONS_DEFAULT,
            pending_bytes: limits::PENDING_BYTES_DEFAULT,
            batch_commands: limits::BATCH_COMMANDS_MAX,
            body_memory_bytes: limits::BODY_MEMORY_BYTES_DEFAULT,
            checkpoint_log_bytes: limits::CHECKPOINT_LOG_BYTES_DEFAULT,
            log_entries_kept: limits::LOG_ENTRIES_KEPT_DEFAULT,
            snapshot_chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
            portions: Portions::default(),
            segment_bytes: limits::SEGMENT_BYTES_DEFAULT,
            log_cache_bytes: limits::LOG_CACHE_BYTES_DEFAULT,
            checkpoint_cache_bytes: limits::CHECKPOINT_CACHE_BYTES_DEFAULT,
            disk_reserve_bytes: limits::DISK_RESERVE_BYTES_DEFAULT,
            disk_patience: limits::DISK_PATIENCE_DEFAULT,
            scrub_period: limits::SCRUB_PERIOD_DEFAULT,
            backups: limits::BACKUPS_DEFAULT,
            backup_idle: limits::BACKUP_IDLE,
        }
    }

    /// Whether they fit each other.
    ///
    /// # Errors
    /// [`BadSettings`] says which do not.
    pub fn check(&self) -> Result<(), BadSettings> {
        if !self.cluster.iter().any(|s| s.name == self.name) {
            let listed = self.cluster.iter().map(|s| s.name.as_str()).collect::<Vec<_>>().join(", ");
            return Err(BadSettings::NotListed { name: self.name.clone(), listed });
        }
        for (place, server) in self.cluster.iter().enumerate() {
            for other in &self.cluster[..place] {
                if other.name == server.name {
                    return Err(BadSettings::Twice { what: server.name.to_string() });
                }
                if other.address == server.address {
                    return Err(BadSettings::Twice { what: server.address.clone() });
                }
            }
        }
        let (min, max) = self.election_timeout;
        // Raft reckons in whole milliseconds, and draws from those between the last two.
        let [heartbeat, least, most] = [self.heartbeat, min, max].map(|time| time.as_millis());
        if heartbeat == 0 || heartbeat * 2 > least || least >= most {
            return Err(BadSettings::Timing { heartbeat: self.heartbeat, min, max });
        }
        // One command is held whatever its size, so that anything above this takes all of them in turn.
        if self.pending_bytes == 0 {
            return Err(BadSettings::NothingPending);
        }
        Ok(())
    }

    /// Whether the log has sizes that are of use: a segment that holds some entries. With less it works, and spends its time on
    /// making segments; the simulator goes below on purpose.
    ///
    /// # Errors
    /// [`BadSettings::LogSizes`].
    pub fn check_log(&self) -> Result<(), BadSettings> {
        let entry = limits::ENTRY_BYTES_MAX as u64;
        if self.segment_bytes < entry * 4 || self.checkpoint_log_bytes < self.segment_bytes * 2 {
            return Err(BadSettings::LogSizes {
                segment: self.segment_bytes,
                entry,
                checkpoint: self.checkpoint_log_bytes,
            });
        }
        Ok(())
    }

    /// The cluster's servers, names ascending.
    pub fn servers(&self) -> Vec<ServerAddress> {
        let mut servers = self.cluster.clone();
        servers.sort();
        servers
    }

    /// Whether others do not reach this server, which listens at `bound`, although it is to listen beyond its machine: to itself a
    /// machine's own name may mean the loopback, as on Debian.
    pub(super) fn is_hidden_at(&self, bound: &str) -> bool {
        let is_loopback = |text: &str| text.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
        let is_meant = is_loopback(&self.listen) || self.listen.to_ascii_lowercase().starts_with("localhost:");
        is_loopback(bound) && !is_meant
    }

    /// Who was not heard of for so long is out of touch. An ordinary election begins after two of the longest timeouts at the latest,
    /// and is to be no reason for anything.
    pub(super) fn patience(&self) -> Duration {
        self.election_timeout.1 * 4
    }

    /// How long another server may take to accept a connection and its hello. That is twice there and back, and from
    /// afar once takes almost as long as from one heartbeat to the next.
    pub(super) fn connect(&self) -> Duration {
        CONNECT.max(self.heartbeat.saturating_mul(3))
    }

    /// Where others reach this server.
    pub fn address(&self) -> &str {
        self.cluster.iter().find(|s| s.name == self.name).map_or(self.listen.as_str(), |s| s.address.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_could_hold_no_command_is_refused() {
        let name = Name::new("a").unwrap();
        let cluster = vec![ServerAddress { name: name.clone(), address: "a:1".to_owned() }];
        let mut settings = Settings::new(name, "a:1", cluster);
        assert_eq!(settings.check(), Ok(()));
        settings.pending_bytes = 0;
        assert_eq!(settings.check(), Err(BadSettings::NothingPending));
        settings.pending_bytes = 1;
        assert_eq!(settings.check(), Ok(()));
    }

    #[test]
    fn timings_that_raft_cannot_reckon_with_are_refused() {
        let name = Name::new("a").unwrap();
        let cluster = vec![ServerAddress { name: name.clone(), address: "a:1".to_owned() }];
        let mut settings = Settings::new(name, "a:1", cluster);
        let [us, ms] = [Duration::from_micros, Duration::from_millis];
        let mut is_refused = |heartbeat, election_timeout| {
            (settings.heartbeat, settings.election_timeout) = (heartbeat, election_timeout);
            matches!(settings.check(), Err(BadSettings::Timing { .. }))
        };
        assert!(!is_refused(ms(1), (ms(2), ms(3))));
        assert!(is_refused(us(999), (ms(100), ms(150))));
        assert!(is_refused(ms(40), (ms(100), us(100_999))));
        assert!(is_refused(Duration::MAX, (ms(100), ms(150))));
    }

    #[test]
    fn servers_that_are_far_from_each_other_have_longer_to_connect() {
        let mut settings = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        assert_eq!(settings.connect(), CONNECT);
        settings.heartbeat = Duration::from_millis(350);
        assert!(settings.connect() > Duration::from_millis(2 * 300));
    }

    #[test]
    fn a_dead_leader_is_missed_after_200_to_300_ms() {
        let settings = Settings::new(Name::new("a").unwrap(), "a:1", Vec::new());
        let (least, most) = settings.election_timeout;
        // It may have died right before the next heartbeat, or right after one.
        assert!(most + least - settings.heartbeat >= Duration::from_millis(200));
        assert!(most + most <= Duration::from_millis(300));
    }

    #[test]
    fn a_name_that_means_the_loopback_to_its_own_machine_is_noticed() {
        let is_hidden =
            |listen: &str, bound: &str| Settings::new(Name::new("a").unwrap(), listen, Vec::new()).is_hidden_at(bound);
        assert!(is_hidden("mail-1:8080", "127.0.1.1:8080"));
        assert!(!is_hidden("mail-1:8080", "10.0.0.1:8080") && !is_hidden("0.0.0.0:8080", "0.0.0.0:8080"));
        for meant in ["127.0.0.1:8080", "[::1]:8080", "LocalHost:8080"] {
            assert!(!is_hidden(meant, "127.0.0.1:8080"), "{meant}");
        }
    }
}
