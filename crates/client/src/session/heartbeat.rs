//! Measures how long the server has shown no sign of receiving what the client sends.
//!
//! Only an answer is such a sign: a pong, a keepalive, a reply to a request or command, or a stalled write that
//! progresses. A server keeps pushing deliveries when the path to it has failed. But an answer may be queued behind
//! those deliveries, so the time that they take to arrive does not count as silence.

use std::time::Duration;

use super::bandwidth::MIN_RATE;

/// The number of ping intervals of silence after which the connection has failed.
pub(super) const INTERVALS: u32 = 3;

/// The silence on one connection.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// The time of the last answer, moved forward by all time that does not count as silence.
    silent_since: Duration,
    last_received: Duration,
    last_ping: Duration,
    /// Pings sent since the last answer.
    unanswered: u32,
}

impl Heartbeat {
    /// Starts measuring on a new connection.
    pub(super) fn new(now: Duration) -> Self {
        Self { silent_since: now, last_received: now, last_ping: now, unanswered: 0 }
    }

    pub(super) fn silent_since(&self) -> Duration {
        self.silent_since
    }

    /// When the server last sent anything.
    pub(super) fn last_received(&self) -> Duration {
        self.last_received
    }

    pub(super) fn last_ping(&self) -> Duration {
        self.last_ping
    }

    pub(super) fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    pub(super) fn on_answer(&mut self, now: Duration) {
        self.silent_since = now;
        self.last_received = now;
        self.unanswered = 0;
    }

    /// Excuses the time for which received bytes may have delayed an answer: their transfer time on a slow link, or the
    /// whole wait for them if they continue a frame.
    pub(super) fn on_bytes(&mut self, now: Duration, bytes: usize, continues_frame: bool) {
        let transfer = Duration::from_secs_f64(bytes as f64 / MIN_RATE as f64);
        let waited = if continues_frame { now.saturating_sub(self.last_received) } else { Duration::ZERO };
        self.silent_since = now.min(self.silent_since + transfer.max(waited));
        self.last_received = now;
    }

    /// Records that a ping is due, and returns whether the connection has failed instead. Silence before `clear_at`
    /// does not count.
    ///
    /// At most `interval` counts between two pings. If more has passed, the connection was idle or this process was
    /// paused, and the server is not to blame.
    pub(super) fn on_ping_due(&mut self, now: Duration, interval: Duration, clear_at: Duration) -> bool {
        self.silent_since += now.saturating_sub(self.silent_since.max(self.last_ping) + interval);
        self.last_ping = now;
        self.unanswered += 1;
        now.saturating_sub(self.silent_since.max(clear_at)) >= interval * INTERVALS
    }
}
