//! Extends the heartbeat timeout on slow links.
//!
//! A pong queues behind all bytes sent before its ping. If a large message takes seconds to transfer, the client would
//! time out and resend it to the next server forever. Each timeout with many bytes in flight therefore lowers the
//! estimated bandwidth, until pongs show that the link is faster.

use std::time::Duration;

/// Fewer bytes in flight than this cannot explain a timeout.
const SIGNIFICANT_BYTES: u64 = 16 << 10;
/// The estimate after the first timeout, in bytes per second. Later timeouts halve it, down to [`MIN_RATE`].
const INITIAL_RATE: u64 = 512 << 10;
/// The slowest link that the client allows for, in bytes per second.
pub(super) const MIN_RATE: u64 = 32 << 10;
/// Only bytes sent within this time of the server's last answer extend the timeout.
const CREDIT_PERIOD: Duration = Duration::from_millis(300);

/// A lower bound on the link's bandwidth.
#[derive(Debug, Default)]
pub(super) struct BandwidthEstimate {
    /// Bytes per second, or `None` if the link is not known to be slow.
    rate: Option<u64>,
    /// When all bytes sent so far will have arrived at the estimated rate.
    clear_at: Duration,
    heard: Duration,
    /// The start of the current measurement.
    since: Duration,
    sent: u64,
    /// The ping that ends the current measurement, and the bytes sent before it.
    probe: Option<(u64, u64)>,
}

impl BandwidthEstimate {
    /// Resets the measurement for a new connection, keeping the estimated rate.
    pub(super) fn begin(&mut self, now: Duration) {
        *self = Self { rate: self.rate, clear_at: now, heard: now, since: now, ..Self::default() };
    }

    /// Whether the link is considered slow. Slow links are pinged even while busy, to update the estimate.
    pub(super) fn is_slow(&self) -> bool {
        self.rate.is_some()
    }

    /// Records an answer from the server.
    pub(super) fn heard(&mut self, now: Duration) {
        self.heard = now;
    }

    /// Records sent bytes.
    pub(super) fn sent(&mut self, now: Duration, bytes: usize) {
        self.sent += bytes as u64;
        if now < self.heard + CREDIT_PERIOD {
            self.clear_at = self.clear_at.max(now) + self.transfer_time(bytes as u64);
        }
    }

    /// Records a ping sent after the bytes counted so far.
    pub(super) fn on_ping(&mut self, ping: u64) {
        self.probe.get_or_insert((ping, self.sent));
    }

    /// Updates the estimate: a pong proves that all bytes before its ping have arrived.
    pub(super) fn on_pong(&mut self, now: Duration, ping: u64) {
        let Some((_, sent)) = self.probe.take_if(|(probe, _)| *probe <= ping) else { return };
        if let Some(rate) = self.rate
            && sent >= SIGNIFICANT_BYTES
        {
            let took = now.saturating_sub(self.since).as_secs_f64().max(0.001);
            let seen = (sent as f64 / took) as u64;
            self.rate = if seen > INITIAL_RATE { None } else { Some(rate.max(seen)) };
        }
        self.since = now;
        self.sent -= sent;
        self.clear_at = now + self.transfer_time(self.sent);
    }

    /// Lowers the estimate after a heartbeat timeout with `unanswered` bytes of sends outstanding. Frames received
    /// since those sends prove nothing, as they may have been in transit already.
    pub(super) fn on_timeout(&mut self, unanswered: usize) {
        if unanswered as u64 >= SIGNIFICANT_BYTES {
            self.rate = Some(self.rate.map_or(INITIAL_RATE, |rate| (rate / 2).max(MIN_RATE)));
        }
    }

    fn transfer_time(&self, bytes: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
    }

    /// The earliest time at which a reply could have been expected.
    pub(super) fn clear_at(&self) -> Duration {
        self.clear_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LARGE: usize = 1 << 20;

    /// Returns the estimate after `attempts` timeouts, and the seconds allowed for each attempt.
    fn slow(attempts: u32) -> (BandwidthEstimate, Vec<u64>) {
        let mut estimate = BandwidthEstimate::default();
        let allowed = (0..attempts).map(|attempt| {
            let now = SECOND * 100 * attempt;
            estimate.begin(now);
            estimate.sent(now, LARGE);
            let allowed = (estimate.clear_at() - now).as_secs();
            estimate.on_timeout(LARGE);
            allowed
        });
        let allowed = allowed.collect();
        (estimate, allowed)
    }

    #[test]
    fn allowance_for_large_message_doubles_after_each_timeout() {
        assert_eq!(slow(7).1, [0, 2, 4, 8, 16, 32, 32]);
    }

    #[test]
    fn timeout_with_few_bytes_in_flight_does_not_mark_link_slow() {
        let mut estimate = BandwidthEstimate::default();
        estimate.begin(SECOND);
        estimate.sent(SECOND, LARGE);
        estimate.heard(SECOND);
        estimate.on_timeout(1000);
        assert!(!estimate.is_slow());
        estimate.on_timeout(LARGE);
        assert!(estimate.is_slow());
    }

    /// Continuing to send to a dead server must not delay the failover.
    #[test]
    fn sending_to_silent_server_does_not_extend_timeout() {
        let (mut estimate, _) = slow(9);
        estimate.begin(SECOND);
        (0..100).for_each(|n| estimate.sent(SECOND + SECOND * n / 10, 5000));
        assert!(estimate.clear_at() < SECOND * 2, "{:?}", estimate.clear_at());
    }

    #[test]
    fn fast_pongs_clear_the_slow_estimate() {
        let (mut estimate, _) = slow(4);
        estimate.begin(SECOND * 300);
        let mut transfer = |ping, at, took| {
            estimate.heard(at);
            estimate.sent(at, LARGE);
            estimate.on_ping(ping);
            let allowed = estimate.clear_at().saturating_sub(at);
            estimate.on_pong(at + took, ping);
            allowed.as_secs()
        };
        assert_eq!(transfer(1, SECOND * 301, SECOND * 7), 16);
        assert_eq!(
            transfer(2, SECOND * 320, SECOND / 10),
            8,
            "the last transfer took eight seconds, and idle time does not raise the estimate"
        );
        assert_eq!(transfer(3, SECOND * 320 + SECOND / 5, SECOND / 10), 8);
        assert_eq!(transfer(4, SECOND * 321, SECOND / 10), 0);
    }
}
