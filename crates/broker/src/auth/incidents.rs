//! Logs the rejections and forced closes of MQTT and AMQP clients. MQTT 3 gives a client no reason, and many applications ignore
//! those that they get, so the log is often the only place to find it.

use std::time::Duration;

use parking_lot::Mutex;
use restante_runtime as runtime;

use super::recent::key_of;
use super::throttle::{Buckets, Rate, Source};
use crate::metrics::amqp::Closed;
use crate::metrics::mqtt::{Incident, MqttMetrics};

/// Lines for one kind of incident and one client id at one address.
const PER_CLIENT: Rate = Rate { burst: 5, interval: Duration::from_secs(10) };
/// Lines for one kind of incident. This bounds clients that make up a new id each time.
const PER_KIND: Rate = Rate { burst: 200, interval: Duration::from_millis(200) };

/// Writes one server's incidents at a limited rate.
pub(crate) struct IncidentLog {
    clients: Mutex<Buckets>,
    kinds: Mutex<Buckets>,
}

impl Default for IncidentLog {
    fn default() -> Self {
        Self { clients: Mutex::new(Buckets::new(PER_CLIENT)), kinds: Mutex::new(Buckets::new(PER_KIND)) }
    }
}

impl IncidentLog {
    /// Whether the rates allow a line. `key` tells apart the lines from one address.
    fn admits(&self, kind: &str, remote: &str, key: &[u8]) -> bool {
        let own = key_of(&[kind.as_bytes(), &Source::of(remote).0, key]);
        let now = runtime::now();
        self.clients.lock().take(&own, now) && self.kinds.lock().take(&key_of(&[kind.as_bytes()]), now)
    }

    pub fn record_amqp(&self, closed: Closed, code: u16, remote: &str, reason: &str) {
        let kind = closed.name();
        if self.admits(kind, remote, &code.to_be_bytes()) {
            tracing::info!(event = %format_args!("amqp_{kind}_closed"), code, remote, reason, "closed an AMQP {kind}");
        }
    }

    pub fn record(&self, metrics: &MqttMetrics, incident: Incident, client: &str, remote: &str, reason: &str) {
        metrics.incidents[incident as usize].inc();
        let event = incident.name();
        if self.admits(event, remote, client.as_bytes()) {
            tracing::info!(event = %format_args!("mqtt_{event}"), client, remote, reason, "{}", incident.message());
        } else {
            metrics.log_lines_dropped.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_from_one_client_is_counted_and_does_not_hide_others() {
        let log = IncidentLog::default();
        let metrics = MqttMetrics::default();
        let record = |client: &str| log.record(&metrics, Incident::TakenOver, client, "192.0.2.1:1", "a twin");
        (0..1000).for_each(|_| record("twin"));
        record("other");
        assert_eq!(metrics.log_lines_dropped.get(), u64::from(1000 - PER_CLIENT.burst));
        (0..1000).for_each(|number| record(&number.to_string()));
        assert_eq!(metrics.log_lines_dropped.get(), u64::from(2001 - PER_KIND.burst));
        assert_eq!(metrics.incidents[Incident::TakenOver as usize].get(), 2001);
    }
}
