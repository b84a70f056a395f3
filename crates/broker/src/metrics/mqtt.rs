//! Counts the connections, packets and incidents of MQTT clients.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

/// Something that the server has done against the wish of an MQTT client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incident {
    /// It has not accepted a CONNECT.
    ConnectRejected,
    /// It has rejected one filter of a SUBSCRIBE.
    SubscriptionRejected,
    /// It has rejected a publish, and kept the connection open.
    PublishRejected,
    /// It has closed a connection, because another has the same client id.
    TakenOver,
    /// It has closed a connection for any other reason.
    Closed,
}

impl Incident {
    /// Every incident, in declaration order.
    pub const ALL: [Self; 5] =
        [Self::ConnectRejected, Self::SubscriptionRejected, Self::PublishRejected, Self::TakenOver, Self::Closed];

    /// The name in metrics and log lines.
    pub fn name(self) -> &'static str {
        match self {
            Self::ConnectRejected => "connect_rejected",
            Self::SubscriptionRejected => "subscription_rejected",
            Self::PublishRejected => "publish_rejected",
            Self::TakenOver => "taken_over",
            Self::Closed => "closed",
        }
    }

    /// The message of its log line.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::ConnectRejected => "rejected an MQTT connection",
            Self::SubscriptionRejected => "rejected an MQTT subscription",
            Self::PublishRejected => "rejected an MQTT publish",
            Self::TakenOver => "an MQTT session was taken over",
            Self::Closed => "closed an MQTT connection",
        }
    }
}

/// The packets that one connection has counted in one direction, and not yet added to its server's [`Flow`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    packets: u64,
    publishes: u64,
    bytes: u64,
}

impl Counts {
    /// Counts one packet of `bytes` bytes.
    pub fn add(&mut self, is_publish: bool, bytes: usize) {
        self.packets += 1;
        self.publishes += u64::from(is_publish);
        self.bytes += bytes as u64;
    }
}

/// The packets of open sessions in one direction.
#[derive(Debug, Default)]
pub struct Flow {
    /// Packets of any type.
    pub packets: Counter,
    /// PUBLISH packets.
    pub publishes: Counter,
    /// Size of all packets, in bytes.
    pub bytes: Counter,
}

impl Flow {
    /// Adds the counts of one connection.
    pub fn add(&self, counts: Counts) {
        if counts.packets > 0 {
            self.packets.inc_by(counts.packets);
            self.publishes.inc_by(counts.publishes);
            self.bytes.inc_by(counts.bytes);
        }
    }
}

/// One server's MQTT metrics.
#[derive(Debug, Default)]
pub struct MqttMetrics {
    pub(crate) offline_skips: super::skips::RecentSkips,
    /// Connections whose session is open.
    pub connections: Gauge<u64, AtomicU64>,
    /// Accepted CONNECTs.
    pub connects: Counter,
    /// Publishes that this server has relayed instead of logging them.
    pub relayed: Counter,
    /// Those among them that had no subscriber.
    pub relay_unroutable: Counter,
    /// Deliveries of relayed publishes that were dropped, or that another server did not confirm.
    pub relay_dropped: Counter,
    /// The packets from clients.
    pub received: Flow,
    /// The packets to clients.
    pub sent: Flow,
    /// The number of each of [`Incident::ALL`].
    pub incidents: [Counter; Incident::ALL.len()],
    /// Incidents that were not logged, because there were too many.
    pub log_lines_dropped: Counter,
}

impl MqttMetrics {
    /// Counts an accepted connection, which is open until the result is dropped.
    pub fn count_connection(&self) -> OpenConnection<'_> {
        self.connects.inc();
        self.connections.inc();
        OpenConnection(self)
    }
}

/// Keeps one connection in [`MqttMetrics::connections`].
#[derive(Debug)]
pub struct OpenConnection<'a>(&'a MqttMetrics);

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.connections.dec();
    }
}
