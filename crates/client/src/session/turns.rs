//! The order in which a worker's queues get its free slots: in turn, or by their weights with stride scheduling.
//!
//! A worker prefetches no slow jobs, so the next job of the queue that is due is a round trip away when a slot becomes free.
//! With weights, a worker that was full waits for that job. Otherwise the order of arrival would decide.

use std::time::Duration;

/// What a start adds to the pass of a queue with the weight 1.
const STRIDE: u64 = 1 << 20;
/// The bounds of the wait for the queue that is due.
const WAIT_MIN: Duration = Duration::from_millis(5);
pub(super) const DUE_WAIT_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Default, Clone)]
struct Share {
    /// What a start adds to `pass`. It is 0 without weights.
    stride: u64,
    /// The lane with the lowest pass is due.
    pass: u64,
    /// The lane has started a job since the worker last waited for it.
    is_active: bool,
}

#[derive(Debug, Clone, Copy)]
enum Wait {
    /// The worker has not been full since its last wait, so its slots are not scarce.
    Unneeded,
    Allowed,
    Until(Duration),
}

#[derive(Debug)]
pub(super) struct Turns {
    shares: Vec<Share>,
    /// The lanes, starting with the one that is due.
    pub(super) order: Vec<usize>,
    wait: Wait,
}

impl Turns {
    /// Takes the weight of each lane, which is at least 1, if it has one.
    pub(super) fn new(weights: &[Option<u32>]) -> Self {
        let stride = if weights.iter().any(Option::is_some) { STRIDE } else { 0 };
        let share =
            |weight: &Option<u32>| Share { stride: stride / u64::from(weight.unwrap_or(1)), ..Share::default() };
        Self { shares: weights.iter().map(share).collect(), order: (0..weights.len()).collect(), wait: Wait::Unneeded }
    }

    /// Records that `lane` has started a job, after which the worker may be full.
    pub(super) fn on_start(&mut self, lane: usize, concurrency: u32, is_full: bool) {
        let count = self.shares.len();
        let share = &mut self.shares[lane];
        share.pass += share.stride;
        share.is_active = share.stride > 0;
        // An empty queue saves up no more than the turns that it misses while another one fills the worker once.
        let floor = share.pass.saturating_sub(share.stride * u64::from(concurrency));
        self.shares.iter_mut().for_each(|share| share.pass = share.pass.max(floor));
        self.order.sort_unstable_by_key(|other| (self.shares[*other].pass, (other + count - lane - 1) % count));
        if is_full {
            self.wait = Wait::Allowed;
        }
    }

    /// Whether the lanes after `lane`, which has no job now, must wait for it.
    pub(super) fn waits_for(&mut self, now: Duration, lane: usize, round_trip: Duration) -> bool {
        let share = &mut self.shares[lane];
        match self.wait {
            _ if !share.is_active => return false,
            Wait::Allowed => self.wait = Wait::Until(now + (2 * round_trip + WAIT_MIN).min(DUE_WAIT_MAX)),
            Wait::Until(until) if now < until => {}
            Wait::Until(_) | Wait::Unneeded => {
                self.wait = Wait::Unneeded;
                share.is_active = false;
            }
        }
        share.is_active
    }

    /// When the current wait ends.
    pub(super) fn next_tick(&self) -> Option<Duration> {
        if let Wait::Until(until) = self.wait { Some(until) } else { None }
    }

    /// Ends the wait if it is due, and returns whether it did.
    pub(super) fn tick(&mut self, now: Duration) -> bool {
        let is_due = self.next_tick().is_some_and(|until| until <= now);
        if is_due {
            self.wait = Wait::Unneeded;
        }
        is_due
    }
}
