//! The flags of `restante serve` that set the quotas of a new cluster.

use clap::Args;
use restante_proto::limits;
use restante_proto::limits::quota::ClusterQuota;

use crate::common::settings::{self, Optional, WhenFullPolicy};
use crate::common::values::Size;

const HEADING: &str = "Quotas of a new cluster (`restante quota set` changes them later)";

// The flags have no default values, so that the server can tell which ones were given.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    /// Maximum number of pending messages per inbox [default: no limit]
    #[arg(long, value_name = "N", env = "RESTANTE_INBOX_MESSAGES", help_heading = HEADING)]
    inbox_messages: Option<u64>,
    /// Maximum size of the pending messages of an inbox that has no limit of its own [default: a quarter of the free
    /// disk space]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_INBOX_BYTES", help_heading = HEADING)]
    pub inbox_bytes: Option<Size>,
    /// Maximum number of open producers per client [default: 1024]
    #[arg(long, value_name = "N", env = "RESTANTE_PRODUCERS_PER_CLIENT", help_heading = HEADING)]
    producers_per_client: Option<u32>,
    /// Maximum number of sends awaiting a publish ack, per producer [default: 4096]
    #[arg(long, value_name = "N", env = "RESTANTE_PRODUCER_MAX_IN_FLIGHT", help_heading = HEADING,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PRODUCER_IN_FLIGHT_MAX)))]
    producer_max_in_flight: Option<u32>,
    /// Maximum number of registered clients [default: 10000000]
    #[arg(long, value_name = "N", env = "RESTANTE_CLIENTS", help_heading = HEADING)]
    clients: Option<u64>,
    /// Close a producer after it has been idle for this long [default: 1h]
    #[arg(long, value_name = "DURATION", env = "RESTANTE_PRODUCER_IDLE_TIMEOUT", help_heading = HEADING,
          value_parser = settings::millis)]
    producer_idle_timeout: Option<u64>,
    /// How long an idempotency key is remembered [default: 24h]
    #[arg(long, value_name = "DURATION", env = "RESTANTE_IDEMPOTENCY_WINDOW", help_heading = HEADING,
          value_parser = settings::millis)]
    idempotency_window: Option<u64>,
    /// Maximum size of what all namespaces store together, or `none` [default: with authentication, the free disk space
    /// less --disk-reserve; otherwise none]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_STORAGE_BYTES", help_heading = HEADING,
          value_parser = settings::size_or_none)]
    pub storage_bytes: Option<Optional<u64>>,
    /// Maximum size of the messages that are stored for one offline MQTT session, or `none` for only its share of
    /// --offline-bytes [default: none]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_OFFLINE_SESSION_BYTES", help_heading = HEADING,
          value_parser = settings::size_or_none)]
    offline_session_bytes: Option<Optional<u64>>,
    /// Maximum size of the messages of all offline sessions and suspended routes together [default: a quarter of the free
    /// disk space]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_OFFLINE_BYTES", help_heading = HEADING)]
    pub offline_bytes: Option<Size>,
    /// Whether an offline session at its limit skips a publish at QoS 1 or 2, or rejects it for all subscribers [default:
    /// skip]
    #[arg(long, value_name = "POLICY", env = "RESTANTE_OFFLINE_WHEN_FULL", help_heading = HEADING)]
    offline_when_full: Option<WhenFullPolicy>,
    /// Whether messages at QoS 0 are stored for offline sessions [default: false]
    #[arg(long, value_name = "BOOL", env = "RESTANTE_OFFLINE_QOS0", help_heading = HEADING)]
    offline_qos0: Option<bool>,
}

impl QuotaArgs {
    /// One value for each flag that was given.
    pub fn given(&self) -> Vec<ClusterQuota> {
        let given = [
            self.inbox_bytes.map(|size| ClusterQuota::InboxBytes(size.0)),
            self.inbox_messages.map(|count| ClusterQuota::InboxMessages(Some(count))),
            self.clients.map(ClusterQuota::Clients),
            self.producers_per_client.map(ClusterQuota::ProducersPerClient),
            self.producer_max_in_flight.map(ClusterQuota::ProducerMaxInFlight),
            self.producer_idle_timeout.map(ClusterQuota::ProducerIdleMs),
            self.idempotency_window.map(ClusterQuota::IdempotencyWindowMs),
            self.storage_bytes.map(|size| ClusterQuota::StorageBytes(size.0)),
            self.offline_session_bytes.map(|size| ClusterQuota::OfflineSessionBytes(size.0.unwrap_or(u64::MAX))),
            self.offline_bytes.map(|size| ClusterQuota::OfflineBytes(size.0)),
            self.offline_when_full.map(|policy| ClusterQuota::OfflineWhenFull(policy.into())),
            self.offline_qos0.map(ClusterQuota::OfflineQos0),
        ];
        given.into_iter().flatten().collect()
    }
}
