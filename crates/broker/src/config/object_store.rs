//! The settings of tiered topics and of the continuous backup. They apply if the host has an object store.

use std::sync::Arc;
use std::time::Duration;

use restante_object_format::{Keys, RetryPolicy};
use restante_proto::limits;

/// The backup takes this many snapshots per retention period, and at least one a day.
const SNAPSHOTS_PER_RETENTION: u32 = 7;
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// How a server uses its object store. All servers of a cluster should have the same settings: the leader's apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectStoreSettings {
    /// The encryption keys for objects. With `None`, objects are written unencrypted.
    pub keys: Option<Arc<dyn Keys>>,
    /// The oldest messages of the largest retained topics are tiered while all of them together have more than this many
    /// bytes on disk.
    pub local_topic_bytes: u64,
    /// How far back the continuous backup can restore. `None` turns it off.
    pub backup_retention: Option<Duration>,
    /// The WAL keeps at most this many bytes of log for the backup. Beyond that, the backup has a gap.
    pub backup_log_bytes: u64,
    /// Committed entries are uploaded after this long, unless they fill an object sooner.
    pub backup_interval: Duration,
    /// The size of an object before compression, in bytes. One with a large message or entry exceeds it.
    pub object_bytes: u64,
    /// How requests are retried. After its timeout the failure is reported, and the work is repeated with the same backoff.
    pub retry: RetryPolicy,
}

impl Default for ObjectStoreSettings {
    fn default() -> Self {
        Self {
            keys: None,
            local_topic_bytes: limits::LOCAL_TOPIC_BYTES_DEFAULT,
            backup_retention: Some(limits::BACKUP_RETENTION_DEFAULT),
            backup_log_bytes: limits::BACKUP_LOG_BYTES_DEFAULT,
            backup_interval: limits::BACKUP_INTERVAL,
            object_bytes: limits::OBJECT_BYTES_MAX as u64,
            retry: RetryPolicy { timeout: Duration::from_secs(2), delay_max: Duration::from_secs(60) },
        }
    }
}

impl ObjectStoreSettings {
    /// How long a full disk or a stopping server waits for a backup that does not advance: 12 s by default.
    pub(crate) fn backup_wait(&self) -> Duration {
        3 * self.backup_interval
    }

    /// The time between snapshots while the log grows slowly.
    pub(crate) fn snapshot_interval(&self) -> Option<Duration> {
        self.backup_retention.map(|retention| (retention / SNAPSHOTS_PER_RETENTION).min(SNAPSHOT_INTERVAL_MAX))
    }
}
