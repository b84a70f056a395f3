//! The controller's timeouts, and the stopwatch behind each of its timers.

use std::time::Duration;

use crate::config::settings::Settings;

/// The longest time between two statuses on one connection.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between two steps.
const TICK_MAX: Duration = Duration::from_millis(100);
/// Round trips allowed for one request: connect, handshake, request, and one to spare.
const REQUEST_ROUND_TRIPS: u32 = 4;

/// All timeouts, which follow from the settings and the measured round trip.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    pub heartbeat: Duration,
    pub election: (Duration, Duration),
    pub disk_stall: Duration,
    pub voter_timeout: Duration,
    /// How long a peer may leave a status unanswered. The other timeouts are multiples of it.
    pub answer: Duration,
    /// The round trip to the most distant voter that answers.
    pub round_trip: Duration,
}

impl Timing {
    pub fn new(settings: &Settings) -> Self {
        Self {
            heartbeat: settings.heartbeat,
            election: settings.election_timeout,
            disk_stall: settings.disk_stall_timeout,
            voter_timeout: settings.voter_timeout,
            answer: settings.request_timeout(),
            round_trip: Duration::ZERO,
        }
    }

    pub fn tick(&self) -> Duration {
        self.heartbeat.min(TICK_MAX)
    }

    /// The time for a request on a new connection. openraft cancels one after the minimum election timeout.
    pub fn request(&self) -> Duration {
        (self.round_trip * REQUEST_ROUND_TRIPS).min(self.election.0)
    }

    /// How long work may wait without progress before the links are probed.
    pub fn doubt(&self) -> Duration {
        self.answer / 4 + self.round_trip
    }

    /// How long work may wait without progress before that is a failure.
    pub fn progress(&self) -> Duration {
        self.answer * 3 / 2 + self.request()
    }

    /// How long a difference in rank must last before anything moves.
    pub fn hold(&self) -> Duration {
        self.answer / 2
    }

    /// How long an outage must last before it is more than an election: a pre-vote, a vote and a first append.
    pub fn outage(&self) -> Duration {
        self.answer * 2 + self.request() * 3
    }
}

/// Measures how long a mark has stayed the same. It adds up the time between steps, so that time in which this process
/// did not run can be left out.
#[derive(Debug)]
pub(super) struct Stopwatch<M = ()> {
    mark: Option<M>,
    time: Duration,
}

impl<M> Default for Stopwatch<M> {
    fn default() -> Self {
        Self { mark: None, time: Duration::ZERO }
    }
}

impl<M: PartialEq> Stopwatch<M> {
    /// Returns the time since `mark` last changed, or zero if there is none because nothing is awaited.
    pub fn run(&mut self, mark: Option<M>, elapsed: Duration) -> Duration {
        self.time = if mark.is_some() && mark == self.mark { self.time + elapsed } else { Duration::ZERO };
        self.mark = mark;
        self.time
    }
}

impl Stopwatch {
    /// Returns whether `condition` holds, and has held for `time`.
    pub fn has_held(&mut self, condition: bool, time: Duration, elapsed: Duration) -> bool {
        self.run(condition.then_some(()), elapsed) >= time && condition
    }
}
