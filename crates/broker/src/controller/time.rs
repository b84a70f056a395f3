//! The controller's timeouts, and the stopwatch behind each of its timers.

use std::time::Duration;

use crate::config::settings::Settings;
use crate::raft::SYNCS_PER_COMMIT;

/// The longest time between two statuses on one connection.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between two steps.
const TICK_MAX: Duration = Duration::from_millis(100);
/// Round trips allowed for one request: connect, handshake, request, and one to spare.
const REQUEST_ROUND_TRIPS: u32 = 4;
/// Syncs allowed for the longest pauses of a cluster that works: a checkpoint, or an election with a split vote.
const SYNCS_PER_PAUSE: u32 = 32;

/// All timeouts, which follow from the settings, the measured round trip and the measured disks.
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
    /// How long the fastest quorum within reach takes to sync. Zero if its disks are healthy, or if there is none.
    pub sync: Duration,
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
            sync: Duration::ZERO,
        }
    }

    pub fn tick(&self) -> Duration {
        self.heartbeat.min(TICK_MAX)
    }

    /// The time for a request on a new connection.
    pub fn request(&self) -> Duration {
        (self.round_trip * REQUEST_ROUND_TRIPS).min(self.election.0)
    }

    /// How long work may wait without progress before the links are probed.
    pub fn doubt(&self) -> Duration {
        self.answer / 4 + self.round_trip
    }

    /// How long a probe may remain unanswered before its link counts as poor. Leadership and clients move only after a further
    /// [`Self::hold`], so a link has as long to deliver a probe as a peer has to answer a status.
    pub fn probe(&self) -> Duration {
        self.answer - self.hold() + self.request()
    }

    /// How long work may wait without progress before that is a failure.
    pub fn progress(&self) -> Duration {
        self.answer * 3 / 2 + self.request() + self.disk_allowance()
    }

    /// The extra time that slow disks need for a vote or a commit.
    pub fn disk_allowance(&self) -> Duration {
        self.sync * SYNCS_PER_COMMIT
    }

    /// The extra time that slow disks need for a checkpoint or a whole election.
    pub fn pause_allowance(&self) -> Duration {
        self.sync * SYNCS_PER_PAUSE
    }

    /// The extra time that slow disks and slow links need for a commit.
    pub fn commit_allowance(&self) -> Duration {
        self.disk_allowance() + (self.round_trip * REQUEST_ROUND_TRIPS).saturating_sub(self.answer)
    }

    /// How long a leader at this distance may send no append while its statuses arrive. A heartbeat may need a new
    /// connection, and Raft sends none while it syncs a vote or a purge, or hands over.
    pub fn silence(&self, round_trip: Duration) -> Duration {
        self.election.0 + (round_trip * REQUEST_ROUND_TRIPS).saturating_sub(self.answer) + self.disk_allowance()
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
