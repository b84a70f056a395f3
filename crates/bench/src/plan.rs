//! The list of workloads, and their parameters.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use restante_proto::limits;

/// Number of senders, and of workers, in W7.
pub const WORKERS: usize = 16;
/// The prefetch of each worker in W7.
pub const WORKER_PREFETCH: usize = 256;
/// The size of each job's result in W7 with [`Plan::results`], in bytes.
pub(crate) const RESULT_BYTES: usize = 16;
/// Number of sender and recipient pairs in the batch workload.
pub const BATCH_PAIRS: usize = 4;
/// Batches in flight per sender: one can be built and sent while the other is being committed.
pub const BATCHES_IN_FLIGHT: usize = 2;

/// A benchmark scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Maximum throughput with many senders and recipients.
    W1,
    /// Latency of one message at a time.
    W2,
    /// Latency under a steady load.
    W3,
    /// Filling and then draining the inbox of an offline recipient.
    W4,
    /// Failover: the leader is killed under a steady load.
    W5,
    /// Power cut: all servers are killed under load and restarted.
    W6,
    /// Maximum throughput of one queue whose workers ack each message.
    W7,
    /// Maximum throughput with `send_batch` and `next_batch`.
    Batch,
    /// A deep backlog: memory, disk, and the time to restart and drain. Not run by default.
    W8,
    /// Registering many names and restarting with them. Not run by default.
    Names,
    /// Filling a retained topic and reading it from the start. Not run by default.
    Replay,
    /// A deep backlog behind one key of a queue, and a message with another key. Not run by default.
    BlockedKey,
}

impl Workload {
    /// The workloads run by default, in order.
    pub const DEFAULT: [Self; 8] = [Self::W1, Self::W2, Self::W3, Self::W4, Self::W5, Self::W6, Self::W7, Self::Batch];
    /// All workloads.
    pub const ALL: [Self; 12] = [
        Self::W1,
        Self::W2,
        Self::W3,
        Self::W4,
        Self::W5,
        Self::W6,
        Self::W7,
        Self::Batch,
        Self::W8,
        Self::Names,
        Self::Replay,
        Self::BlockedKey,
    ];

    /// A short description.
    pub fn title(self) -> &'static str {
        match self {
            Self::W1 | Self::Batch => "throughput",
            Self::W2 => "latency",
            Self::W3 => "latency under load",
            Self::W4 => "backlog",
            Self::W5 => "failover",
            Self::W6 => "power cut",
            Self::W7 => "work queue",
            Self::Replay => "retained topic",
            Self::BlockedKey => "backlog behind one key",
            Self::W8 => "deep backlog",
            Self::Names => "many registrations",
        }
    }

    /// Whether the workload kills servers, which requires a cluster that the benchmark started.
    pub fn kills(self) -> bool {
        matches!(self, Self::W5 | Self::W6 | Self::W8 | Self::Names)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch => write!(f, "batch"),
            Self::W8 => write!(f, "w8"),
            Self::Replay => write!(f, "replay"),
            Self::BlockedKey => write!(f, "blocked-key"),
            Self::Names => write!(f, "names"),
            numbered => write!(f, "w{}", *numbered as usize + 1),
        }
    }
}

impl FromStr for Workload {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|workload| workload.to_string().eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("unknown workload {text:?}: use w1 to w8, batch, names, replay or blocked-key"))
    }
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Payload size in bytes. The minimum is 16, for the message id and timestamp.
    pub payload_bytes: usize,
    /// Number of senders in W1, W4, W6 and W8.
    pub senders: usize,
    /// Number of recipients in W1.
    pub recipients: usize,
    /// Maximum unacked sends per sender in W1, W4, W6 and W8.
    pub max_in_flight: usize,
    /// Duration of W1, W3, W5, W7 and the batch workload, in seconds.
    pub seconds: u64,
    /// Ends W1, W7 and the batch workload early after this many sends.
    pub messages: Option<u64>,
    /// Number of messages in W2.
    pub singles: u64,
    /// Messages per second in W3 and W5.
    pub rate: u64,
    /// Number of messages in W4 and the replay workload.
    pub backlog: u64,
    /// The time between filling and draining in W4 and the replay workload.
    pub pause: Duration,
    /// Number of messages in W8 and the blocked-key workload.
    pub deep_backlog: u64,
    /// Stops filling a backlog after this long, even if messages remain.
    pub fill_timeout: Option<Duration>,
    /// Number of inboxes over which W8 interleaves its messages.
    pub inboxes: usize,
    /// The TTL of W8's messages, which gives each a timer. A message that expires counts as lost.
    pub ttl: Option<Duration>,
    /// Whether each message of W8 has an idempotency key.
    pub idempotency_keys: bool,
    /// Number of keys over which W7 spreads its messages, or 0 for none.
    pub keys: u64,
    /// Whether W7's queue keeps results, and each job stores one of 16 bytes.
    pub results: bool,
    /// Messages per call in the batch workload.
    pub batch_size: u64,
    /// Prefetch of each consumer, except in W4, W8 and the batch workload.
    pub prefetch: u32,
    /// Number of names that [`Workload::Names`] registers.
    pub names: usize,
    /// See [`restante_client::ClientSettings::heartbeat_timeout`]. The connect timeout is half of it.
    pub heartbeat_timeout: Duration,
}

impl Plan {
    /// The defaults of `restante bench`.
    pub const DEFAULT: Self = Self {
        payload_bytes: 256,
        senders: 64,
        recipients: 64,
        max_in_flight: 64,
        seconds: 10,
        messages: None,
        singles: 5000,
        rate: 2000,
        backlog: 200_000,
        pause: Duration::ZERO,
        deep_backlog: 2_000_000,
        fill_timeout: None,
        inboxes: 1,
        ttl: None,
        idempotency_keys: false,
        keys: 0,
        results: false,
        batch_size: 1000,
        prefetch: limits::PREFETCH_DEFAULT,
        names: 1_000_000,
        heartbeat_timeout: Duration::from_secs(1),
    };

    /// Number of keys that each sender of W7 takes in turn.
    pub(crate) fn keys_per_sender(&self) -> u64 {
        self.keys.div_ceil(WORKERS as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_names_round_trip() {
        for workload in Workload::ALL {
            assert_eq!(workload.to_string().parse(), Ok(workload));
            assert_eq!(workload.to_string().to_uppercase().parse(), Ok(workload));
        }
        assert!("w9".parse::<Workload>().is_err() && "".parse::<Workload>().is_err());
    }
}
