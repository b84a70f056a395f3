//! Changes to the cluster's [`Quotas`].

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::messaging::sharing::WhenFull;
use crate::types::{ErrorCode, Quotas};

/// A value for one of the cluster's [`Quotas`]. Every number is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterQuota {
    /// See [`Quotas::inbox_bytes`].
    InboxBytes(u64),
    /// Maximum number of pending messages per inbox, or `None` for no limit.
    InboxMessages(Option<u64>),
    /// See [`Quotas::clients`].
    Clients(u64),
    /// See [`Quotas::producers_per_client`].
    ProducersPerClient(u32),
    /// See [`Quotas::producer_max_in_flight`]. At most [`limits::PRODUCER_IN_FLIGHT_MAX`].
    ProducerMaxInFlight(u32),
    /// See [`Quotas::producer_idle_ms`].
    ProducerIdleMs(u64),
    /// See [`Quotas::idempotency_window_ms`].
    IdempotencyWindowMs(u64),
    /// See [`Quotas::storage_bytes`].
    StorageBytes(Option<u64>),
    /// See [`Quotas::offline_session_bytes`].
    OfflineSessionBytes(u64),
    /// See [`Quotas::offline_bytes`].
    OfflineBytes(u64),
    /// See [`Quotas::offline_when_full`].
    OfflineWhenFull(WhenFull),
    /// See [`Quotas::offline_qos0`].
    OfflineQos0(bool),
}

impl ClusterQuota {
    /// The name of the flag that sets this quota, without its dashes.
    pub fn flag(self) -> &'static str {
        match self {
            Self::InboxBytes(_) => "inbox-bytes",
            Self::InboxMessages(_) => "inbox-messages",
            Self::Clients(_) => "clients",
            Self::ProducersPerClient(_) => "producers-per-client",
            Self::ProducerMaxInFlight(_) => "producer-max-in-flight",
            Self::ProducerIdleMs(_) => "producer-idle-timeout",
            Self::IdempotencyWindowMs(_) => "idempotency-window",
            Self::StorageBytes(_) => "storage-bytes",
            Self::OfflineSessionBytes(_) => "offline-session-bytes",
            Self::OfflineBytes(_) => "offline-bytes",
            Self::OfflineWhenFull(_) => "offline-when-full",
            Self::OfflineQos0(_) => "offline-qos0",
        }
    }

    /// The value as its flag accepts it.
    pub fn flag_value(self) -> String {
        match self {
            Self::InboxMessages(None) | Self::StorageBytes(None) | Self::OfflineSessionBytes(u64::MAX) => {
                "none".to_owned()
            }
            Self::StorageBytes(Some(bytes)) | Self::OfflineSessionBytes(bytes) | Self::OfflineBytes(bytes) => {
                bytes.to_string()
            }
            Self::OfflineWhenFull(policy) => policy.name().to_owned(),
            Self::OfflineQos0(is_stored) => is_stored.to_string(),
            Self::InboxBytes(count) | Self::InboxMessages(Some(count)) | Self::Clients(count) => count.to_string(),
            Self::ProducersPerClient(count) | Self::ProducerMaxInFlight(count) => count.to_string(),
            Self::ProducerIdleMs(ms) | Self::IdempotencyWindowMs(ms) => format!("{ms}ms"),
        }
    }

    /// Checks the value's range.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] if it is 0 or too large.
    pub fn check(self) -> Result<(), ErrorCode> {
        let value = match self {
            Self::ProducerMaxInFlight(count) if count > limits::PRODUCER_IN_FLIGHT_MAX => {
                let text = format!("{} must be at most {}", self.flag(), limits::PRODUCER_IN_FLIGHT_MAX);
                return Err(ErrorCode::InvalidSetting(text));
            }
            Self::InboxMessages(count) | Self::StorageBytes(count) => count,
            Self::ProducersPerClient(count) | Self::ProducerMaxInFlight(count) => Some(count.into()),
            Self::OfflineWhenFull(_) | Self::OfflineQos0(_) => None,
            Self::InboxBytes(value)
            | Self::OfflineSessionBytes(value)
            | Self::OfflineBytes(value)
            | Self::Clients(value)
            | Self::ProducerIdleMs(value)
            | Self::IdempotencyWindowMs(value) => Some(value),
        };
        if value == Some(0) {
            Err(ErrorCode::InvalidSetting(format!("{} must be at least 1", self.flag())))
        } else {
            Ok(())
        }
    }
}

impl Quotas {
    /// Every quota with its value.
    pub fn all(&self) -> [ClusterQuota; 12] {
        [
            ClusterQuota::InboxBytes(self.inbox_bytes),
            ClusterQuota::InboxMessages(self.inbox().max_messages),
            ClusterQuota::Clients(self.clients),
            ClusterQuota::ProducersPerClient(self.producers_per_client),
            ClusterQuota::ProducerMaxInFlight(self.producer_max_in_flight),
            ClusterQuota::ProducerIdleMs(self.producer_idle_ms),
            ClusterQuota::IdempotencyWindowMs(self.idempotency_window_ms),
            ClusterQuota::StorageBytes(self.storage_bytes),
            ClusterQuota::OfflineSessionBytes(self.offline_session_bytes),
            ClusterQuota::OfflineBytes(self.offline_bytes),
            ClusterQuota::OfflineWhenFull(self.offline_when_full),
            ClusterQuota::OfflineQos0(self.offline_qos0),
        ]
    }

    /// These quotas after `changes`, which apply in order.
    #[must_use]
    pub fn with(mut self, changes: &[ClusterQuota]) -> Self {
        for change in changes {
            match *change {
                ClusterQuota::InboxBytes(bytes) => self.inbox_bytes = bytes,
                ClusterQuota::InboxMessages(count) => self.inbox_messages = count.unwrap_or(u64::MAX),
                ClusterQuota::Clients(count) => self.clients = count,
                ClusterQuota::ProducersPerClient(count) => self.producers_per_client = count,
                ClusterQuota::ProducerMaxInFlight(count) => self.producer_max_in_flight = count,
                ClusterQuota::ProducerIdleMs(ms) => self.producer_idle_ms = ms,
                ClusterQuota::IdempotencyWindowMs(ms) => self.idempotency_window_ms = ms,
                ClusterQuota::StorageBytes(bytes) => self.storage_bytes = bytes,
                ClusterQuota::OfflineSessionBytes(bytes) => self.offline_session_bytes = bytes,
                ClusterQuota::OfflineBytes(bytes) => self.offline_bytes = bytes,
                ClusterQuota::OfflineWhenFull(policy) => self.offline_when_full = policy,
                ClusterQuota::OfflineQos0(is_stored) => self.offline_qos0 = is_stored,
            }
        }
        self
    }
}
