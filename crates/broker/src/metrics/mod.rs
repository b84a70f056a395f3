//! Server metrics, as shown by `/metrics`, the console and `restante top`.
//!
//! Metrics belong to a server, not to the process, so several servers can run in one process. Per-message counts are
//! plain additions by the apply task; everything else is updated per batch, frame or connection. Callers pass in the
//! time: nothing here reads a clock or a random number generator.

pub mod amqp;
pub mod counters;
pub mod event_log;
pub mod history;
pub mod limits;
pub mod logins;
pub mod mqtt;
pub mod page;
pub mod sampler;
pub(crate) mod skips;
pub mod traffic;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use self::amqp::AmqpMetrics;
use self::event_log::EventLog;
use self::history::HistoryStore;
use self::limits::{Limit, Limits};
use self::logins::Logins;
use self::mqtt::MqttMetrics;
use self::sampler::Sampler;
use self::traffic::Traffic;
use restante_proto::Timestamp;
use restante_runtime::Instant;

/// Maximum number of delivery latency samples buffered between flushes.
const LATENCY_SAMPLES_MAX: usize = 256;

/// One server's metrics since it started.
#[derive(Debug)]
pub struct Metrics {
    /// Sends received by this server and accepted, excluding duplicates.
    pub accepted: Counter,
    /// Duplicate sends received by this server and answered with their original outcome.
    pub duplicates: Counter,
    /// Sends received by this server that were rejected or failed.
    pub rejected: Counter,
    /// Messages delivered to local consumers, including redeliveries.
    pub delivered: Counter,
    /// Messages acked through this server.
    pub acked: Counter,
    /// Seconds from a batch's first command until this server applies the batch.
    pub publish_ack_latency: Histogram,
    /// Seconds from accepting a message to delivering it, sampled for the newest message of each frame.
    pub delivery_latency: Histogram,
    /// HTTP responses by status class, 1xx to 5xx.
    pub requests: [Counter; 5],
    /// Completed elections seen by this server.
    pub elections: Counter,
    /// Elections won by this server.
    pub elections_won: Counter,
    /// Hits per resource limit.
    pub limits: Limits,
    /// Logins and denials.
    pub logins: Logins,
    /// The connections and packets of MQTT clients.
    pub mqtt: MqttMetrics,
    /// The targets of routes that have missed messages, apart from offline MQTT sessions.
    pub(crate) skips: skips::RecentSkips,
    /// The connections and messages of AMQP clients.
    pub amqp: AmqpMetrics,
    /// Bytes sent and received.
    pub traffic: Arc<Traffic>,
    /// Recent notable events.
    pub events: EventLog,
    /// Samples of recent sends.
    pub sampler: Sampler,
    /// The last hour of the cluster.
    pub(crate) history: Mutex<HistoryStore>,
    /// Sequence and start time of each batch that is not applied yet.
    batch_starts: Mutex<VecDeque<(u64, Instant)>>,
}

impl Default for Metrics {
    fn default() -> Self {
        // Buckets from 0.1 ms to 26 s.
        let latency = || Histogram::new(exponential_buckets(0.000_1, 2.0, 19));
        Self {
            accepted: Counter::default(),
            duplicates: Counter::default(),
            rejected: Counter::default(),
            delivered: Counter::default(),
            acked: Counter::default(),
            publish_ack_latency: latency(),
            delivery_latency: latency(),
            requests: std::array::from_fn(|_| Counter::default()),
            elections: Counter::default(),
            elections_won: Counter::default(),
            limits: Limits::default(),
            logins: Logins::default(),
            mqtt: MqttMetrics::default(),
            skips: skips::RecentSkips::default(),
            amqp: AmqpMetrics::default(),
            traffic: Arc::default(),
            events: EventLog::default(),
            sampler: Sampler::default(),
            history: Mutex::default(),
            batch_starts: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Counts one hit of `limit`.
    pub fn hit(&self, limit: Limit) {
        self.limits.hit(limit);
    }

    /// Starts timing this server's batch `sequence`. Later calls for the same batch are ignored.
    pub fn batch_started(&self, sequence: u64, now: Instant) {
        let mut batches = self.batch_starts.lock();
        if batches.back().is_none_or(|(last, _)| *last < sequence) {
            batches.push_back((sequence, now));
        }
    }

    /// Records and returns the publish ack latency of this server's batch `sequence`.
    pub fn batch_applied(&self, sequence: u64, now: Instant) -> Option<Duration> {
        let mut batches = self.batch_starts.lock();
        while let Some((at, started)) = batches.front().copied()
            && at <= sequence
        {
            batches.pop_front();
            if at == sequence {
                let latency = now.saturating_duration_since(started);
                self.publish_ack_latency.observe(latency.as_secs_f64());
                return Some(latency);
            }
        }
        None
    }

    /// Discards all batch timers. Call it when batch sequences restart at 1.
    pub fn forget_batches(&self) {
        self.batch_starts.lock().clear();
    }

    /// Flushes `stats` into the delivery metrics.
    pub fn record_deliveries(&self, stats: &mut DeliveryStats, now: Timestamp) {
        if stats.stalls > 0 {
            self.limits.hit_by(Limit::Outbox, std::mem::take(&mut stats.stalls));
        }
        if stats.messages > 0 {
            self.delivered.inc_by(std::mem::take(&mut stats.messages));
            for time in stats.newest.drain(..) {
                let waited = Duration::from_millis(now.0.saturating_sub(time.0));
                self.delivery_latency.observe(waited.as_secs_f64());
            }
        }
    }

    /// Counts an HTTP response.
    pub fn record_http_response(&self, status: u16) {
        if let Some(counter) = self.requests.get(usize::from(status / 100).wrapping_sub(1)) {
            counter.inc();
        }
    }
}

/// Delivery counts buffered by the delivery code, which has no clock, until [`Metrics::record_deliveries`] is called.
#[derive(Debug, Default)]
pub struct DeliveryStats {
    messages: u64,
    stalls: u64,
    newest: Vec<Timestamp>,
}

impl DeliveryStats {
    /// Records a delivery frame with `messages` messages, the newest of which became available at `time`.
    pub fn record(&mut self, messages: usize, time: Option<Timestamp>) {
        self.messages += messages as u64;
        if self.newest.len() < LATENCY_SAMPLES_MAX {
            self.newest.extend(time);
        }
    }

    /// Records that deliveries paused because a connection's outbox is full.
    pub fn record_stall(&mut self) {
        self.stalls += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::page::MetricsPage;
    use super::*;

    fn render(histogram: &Histogram) -> String {
        let mut page = MetricsPage::default();
        page.histogram("x", "x", histogram);
        page.text()
    }

    #[test]
    fn batch_latency_is_measured_once_from_first_command() {
        let metrics = Metrics::default();
        let begin = restante_runtime::now();
        let after = |millis| begin + Duration::from_millis(millis);
        metrics.batch_started(1, begin);
        metrics.batch_started(1, after(5));
        metrics.batch_started(2, after(5));
        metrics.batch_applied(1, after(10));
        metrics.batch_applied(1, after(20));
        metrics.batch_started(1, after(30));
        // Batch 2 was never reported as applied, so it yields no sample.
        metrics.batch_applied(3, after(40));
        let text = render(&metrics.publish_ack_latency);
        assert!(
            text.contains("restante_x_seconds_count 1\n") && text.contains("restante_x_seconds_sum 0.01\n"),
            "{text}"
        );
    }

    #[test]
    fn deliveries_are_counted_per_message_and_timed_per_frame() {
        let metrics = Metrics::default();
        let mut stats = DeliveryStats::default();
        stats.record(3, Some(Timestamp(1000)));
        stats.record(1, Some(Timestamp(1500)));
        metrics.record_deliveries(&mut stats, Timestamp(2000));
        metrics.record_deliveries(&mut stats, Timestamp(9000));
        assert_eq!(metrics.delivered.get(), 4);
        let text = render(&metrics.delivery_latency);
        assert!(text.contains("_count 2\n") && text.contains("_sum 1.5\n"), "{text}");
    }

    #[test]
    fn servers_in_one_process_have_separate_counters() {
        let one = Metrics::default();
        let other = Metrics::default();
        one.accepted.inc();
        one.hit(Limit::Inbox);
        assert_eq!((other.accepted.get(), other.limits.hits(Limit::Inbox)), (0, 0));
    }
}
