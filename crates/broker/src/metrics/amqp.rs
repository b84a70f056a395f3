//! Counts the connections, channels and messages of AMQP clients.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use super::page::MetricsPage;

/// The reply code of a connection that is closed through no fault of its client.
const CONNECTION_FORCED: u16 = 320;

/// What the server has closed against the wish of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Closed {
    /// A connection, possibly during its handshake.
    Connection,
    /// One channel.
    Channel,
}

impl Closed {
    /// The name in metrics and log lines.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connection => "connection",
            Self::Channel => "channel",
        }
    }
}

/// The messages that one connection has counted, and not yet [reported](OpenConnection::report).
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// Messages from the client.
    pub publishes: u64,
    /// Messages to its consumers and gets.
    pub deliveries: u64,
    /// Mandatory publishes that were returned.
    pub returns: u64,
    /// Publishes that were refused.
    pub nacks: u64,
}

/// One server's AMQP metrics.
#[derive(Debug, Default)]
pub struct AmqpMetrics {
    connections: Gauge<u64, AtomicU64>,
    channels: Gauge<u64, AtomicU64>,
    blocked: Gauge<u64, AtomicU64>,
    connects: Counter,
    publishes: Counter,
    deliveries: Counter,
    returns: Counter,
    nacks: Counter,
    closes: Mutex<BTreeMap<(Closed, u16), u64>>,
}

impl AmqpMetrics {
    /// Counts an accepted connection, which is open until the result is dropped.
    pub fn count_connection(&self) -> OpenConnection<'_> {
        self.connects.inc();
        self.connections.inc();
        OpenConnection { metrics: self, channels: 0, blocked: 0 }
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        self.connections.get() as usize
    }

    /// Counts a close by the server. Each reply `code` gets a series, so it must not come from a client.
    pub fn count_close(&self, closed: Closed, code: u16) {
        *self.closes.lock().entry((closed, code)).or_default() += 1;
    }

    pub(crate) fn put(&self, page: &mut MetricsPage) {
        page.gauge("amqp_connections", "Open AMQP connections.", None, self.connections.get());
        page.gauge("amqp_channels", "Open AMQP channels.", None, self.channels.get());
        let help = "AMQP connections whose publishes wait for a quota, a full queue or disk space.";
        page.gauge("amqp_blocked_connections", help, None, self.blocked.get());
        page.counter("amqp_connects", "Accepted AMQP connections.", self.connects.get());
        page.counter("amqp_publishes", "Messages from AMQP clients.", self.publishes.get());
        page.counter("amqp_deliveries", "Messages to AMQP clients.", self.deliveries.get());
        page.counter("amqp_returns", "Mandatory AMQP publishes that reached no queue.", self.returns.get());
        page.counter("amqp_nacks", "AMQP publishes that a queue has refused.", self.nacks.get());
        let mut closes = self.closes.lock().clone();
        // Prometheus sees no increase in the first value of a series, and a failover closes all connections at once.
        closes.entry((Closed::Connection, CONNECTION_FORCED)).or_default();
        let closes = closes.into_iter().map(|((closed, code), count)| {
            (vec![("kind", closed.name().to_owned()), ("code", code.to_string())], count)
        });
        page.counters("amqp_closes", "AMQP connections and channels that the server has closed.", None, closes);
    }
}

/// Keeps one connection in the gauges of [`AmqpMetrics`].
#[derive(Debug)]
pub struct OpenConnection<'a> {
    metrics: &'a AmqpMetrics,
    channels: u64,
    blocked: u64,
}

impl OpenConnection<'_> {
    /// Adds the `new` counts, and records the connection's state. It writes to shared memory only what has changed.
    pub fn report(&mut self, new: Counts, channels: usize, is_blocked: bool) {
        let metrics = self.metrics;
        let counters = [&metrics.publishes, &metrics.deliveries, &metrics.returns, &metrics.nacks];
        for (counter, count) in counters.into_iter().zip([new.publishes, new.deliveries, new.returns, new.nacks]) {
            if count > 0 {
                counter.inc_by(count);
            }
        }
        for (gauge, own, value) in [
            (&metrics.channels, &mut self.channels, channels as u64),
            (&metrics.blocked, &mut self.blocked, is_blocked.into()),
        ] {
            if *own != value {
                gauge.inc_by(value);
                gauge.dec_by(std::mem::replace(own, value));
            }
        }
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.report(Counts::default(), 0, false);
        self.metrics.connections.dec();
    }
}
