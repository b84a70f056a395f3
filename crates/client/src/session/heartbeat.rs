//! Measures how long the server has shown no sign of receiving what the client sends.
//!
//! Only an answer is such a sign: a pong, a keepalive, a reply to a request or command, or a stalled write that
//! progresses. A server keeps pushing deliveries when the path to it has failed. But an answer may be queued behind
//! those deliveries, so the time that they take to arrive does not count as silence.
//!
//! A ping always gets two round trips to be answered, so a distant server has a longer timeout than a near one.

use std::time::Duration;

use super::bandwidth::MIN_RATE;

/// The number of ping intervals of silence after which the connection has failed.
pub(super) const INTERVALS: u32 = 3;
/// The longest round trip that lengthens the timeout.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// The silence on one connection.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// The time of the last answer, moved forward by all time that does not count as silence.
    silent_since: Duration,
    last_received: Duration,
    last_ping: Duration,
    /// Pings sent since the last answer.
    unanswered: u32,
    /// The shortest time that the handshake or a ping has taken. A longer one may be due to the server or to a lost packet.
    round_trip: Duration,
    /// The ping that is being timed, and when it was sent.
    timed_ping: Option<(u64, Duration)>,
}

impl Heartbeat {
    /// Starts measuring on a new connection, whose handshake took `handshake_time`.
    pub(super) fn new(now: Duration, handshake_time: Duration) -> Self {
        let round_trip = handshake_time.min(ROUND_TRIP_MAX);
        Self { silent_since: now, last_received: now, last_ping: now, unanswered: 0, round_trip, timed_ping: None }
    }

    /// The silence after which the connection has failed, if pings are `interval` apart.
    pub(super) fn timeout(&self, interval: Duration) -> Duration {
        (interval * INTERVALS).max(interval + self.round_trip * 2)
    }

    /// Whether the round trip lengthens the timeout.
    pub(super) fn is_distant(&self, interval: Duration) -> bool {
        self.timeout(interval) > interval * INTERVALS
    }

    pub(super) fn on_ping(&mut self, now: Duration, ping: u64) {
        self.timed_ping.get_or_insert((ping, now));
    }

    pub(super) fn on_pong(&mut self, now: Duration, ping: u64) {
        if let Some((_, sent_at)) = self.timed_ping.take_if(|(timed, _)| *timed <= ping) {
            self.round_trip = self.round_trip.min(now.saturating_sub(sent_at));
        }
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
        now >= self.deadline(interval, clear_at)
    }

    /// When the connection has failed, unless an answer arrives first.
    pub(super) fn deadline(&self, interval: Duration, clear_at: Duration) -> Duration {
        self.silent_since.max(clear_at) + self.timeout(interval)
    }
}
