//! Changes to the cluster's quotas.

use restante_proto::limits::PRODUCER_IN_FLIGHT_MAX;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::WhenFull;
use serde::Deserialize;

use super::{present, within};
use crate::v1::problem::Problem;
use crate::v1::query::INTEGER_MAX;

/// A change to the cluster's quotas. Omitted fields keep their values.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"inbox_bytes": 1073741824}))))]
#[serde(deny_unknown_fields)]
pub struct QuotaChanges {
    /// Maximum size in bytes of an inbox, a queue or a retained topic that has no limit of its own.
    #[cfg_attr(test, schema(minimum = 1))]
    inbox_bytes: Option<u64>,
    /// The same as a number of messages. Null removes the limit.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    inbox_messages: Option<Option<u64>>,
    /// Maximum number of registered clients.
    #[cfg_attr(test, schema(minimum = 1))]
    clients: Option<u64>,
    /// Maximum number of open producers per client.
    #[cfg_attr(test, schema(minimum = 1, maximum = 4_294_967_295u64))]
    producers_per_client: Option<u64>,
    /// Maximum number of sends awaiting a publish ack, per producer.
    #[cfg_attr(test, schema(minimum = 1, maximum = 1_048_576))]
    producer_max_in_flight: Option<u64>,
    /// Time after which an idle producer is closed, in milliseconds.
    #[cfg_attr(test, schema(minimum = 1))]
    producer_idle_ms: Option<u64>,
    /// How long an idempotency key is remembered, in milliseconds. It applies to the stored keys as well.
    #[cfg_attr(test, schema(minimum = 1))]
    idempotency_window_ms: Option<u64>,
    /// Maximum number of bytes that all namespaces together may store. Null removes the limit.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    storage_bytes: Option<Option<u64>>,
    /// Maximum size in bytes up to which publishes are stored for one MQTT session that is offline. Null removes the limit.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    offline_session_bytes: Option<Option<u64>>,
    /// Maximum size in bytes for all offline sessions together, with the messages that are held for suspended routes.
    #[cfg_attr(test, schema(minimum = 1))]
    offline_bytes: Option<u64>,
    /// What a publish at QoS 1 or 2 does if an offline session has reached one of its limits.
    offline_when_full: Option<WhenFull>,
    /// Whether messages are stored for an offline session that would receive them at QoS 0.
    offline_qos0: Option<bool>,
}

impl QuotaChanges {
    /// Validates the fields, and returns one change for each that was given.
    pub fn changes(&self) -> Result<Vec<ClusterQuota>, Problem> {
        let positive = |field, value| within(field, value, 1..=INTEGER_MAX);
        let count = |field, value, max: u32| Ok::<_, Problem>(within(field, value, 1..=max.into())?.map(|n| n as u32));
        positive("inbox_messages", self.inbox_messages.flatten())?;
        positive("storage_bytes", self.storage_bytes.flatten())?;
        positive("offline_session_bytes", self.offline_session_bytes.flatten())?;
        let changes = [
            positive("inbox_bytes", self.inbox_bytes)?.map(ClusterQuota::InboxBytes),
            self.inbox_messages.map(ClusterQuota::InboxMessages),
            positive("clients", self.clients)?.map(ClusterQuota::Clients),
            count("producers_per_client", self.producers_per_client, u32::MAX)?.map(ClusterQuota::ProducersPerClient),
            count("producer_max_in_flight", self.producer_max_in_flight, PRODUCER_IN_FLIGHT_MAX)?
                .map(ClusterQuota::ProducerMaxInFlight),
            positive("producer_idle_ms", self.producer_idle_ms)?.map(ClusterQuota::ProducerIdleMs),
            positive("idempotency_window_ms", self.idempotency_window_ms)?.map(ClusterQuota::IdempotencyWindowMs),
            self.storage_bytes.map(ClusterQuota::StorageBytes),
            self.offline_session_bytes.map(|bytes| ClusterQuota::OfflineSessionBytes(bytes.unwrap_or(u64::MAX))),
            positive("offline_bytes", self.offline_bytes)?.map(ClusterQuota::OfflineBytes),
            self.offline_when_full.map(ClusterQuota::OfflineWhenFull),
            self.offline_qos0.map(ClusterQuota::OfflineQos0),
        ];
        Ok(changes.into_iter().flatten().collect())
    }
}
