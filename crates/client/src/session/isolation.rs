//! When a worker with several queues runs suspects, and when it runs the jobs of its other queues.

use std::time::Duration;

/// How long the other queues are held back for suspects at first. Each time that their jobs outlast this, it doubles.
pub(super) const DRAIN_MIN: Duration = Duration::from_secs(30);
/// After suspects have run, the turn of the other queues lasts as long as they were held back, up to this.
const TURN_MAX: Duration = Duration::from_secs(30);
/// Their turn ends early if no job runs for this long.
pub(super) const TURN_IDLE_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Ordinary,
    /// Only `lane` may start jobs. Its suspects start once the jobs of the other lanes have ended.
    Exclusive { lane: usize, since: Duration, last_start: Option<Duration> },
    /// The turn of ordinary jobs between two groups of suspects.
    Turn { until: Duration, last_busy: Duration },
}

/// The suspects of one lane.
#[derive(Debug, Clone, Copy)]
pub(super) struct Suspects {
    pub(super) running: u32,
    /// When the first of those arrived that have not started.
    pub(super) waiting_since: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Isolation {
    phase: Phase,
    /// Number of drains in a row that have taken too long.
    failed_drains: u32,
}

impl Isolation {
    /// The only lane that may start jobs.
    pub(super) fn exclusive_lane(&self) -> Option<usize> {
        if let Phase::Exclusive { lane, .. } = self.phase { Some(lane) } else { None }
    }

    /// Whether the lane keeps suspects that cannot start yet. If it returned them, one worker after another would drain.
    pub(super) fn keeps_suspects(&self, lane: usize) -> bool {
        matches!(self.phase, Phase::Turn { .. }) || self.exclusive_lane() == Some(lane)
    }

    pub(super) fn on_suspect_started(&mut self, now: Duration) {
        if let Phase::Exclusive { last_start, .. } = &mut self.phase {
            *last_start = Some(now);
            self.failed_drains = 0;
        }
    }

    /// Moves on by what is known of `lane`. Returns whether its suspects have waited too long, so that another worker should try.
    pub(super) fn review(&mut self, now: Duration, lane: usize, suspects: Suspects, is_busy: bool) -> bool {
        if let Phase::Turn { until, last_busy } = &mut self.phase {
            *last_busy = if is_busy { now } else { *last_busy };
            if now >= (*until).min(*last_busy + TURN_IDLE_MAX) {
                self.phase = Phase::Ordinary;
            }
        }
        match self.phase {
            Phase::Ordinary if suspects.waiting_since.is_some() => {
                self.phase = Phase::Exclusive { lane, since: now, last_start: None };
            }
            Phase::Exclusive { lane: exclusive, since, last_start } if exclusive == lane && suspects.running == 0 => {
                // A suspect that has arrived after the last start belongs to the next group.
                let has_more = suspects.waiting_since.is_some_and(|arrived| last_start.is_none_or(|at| arrived <= at));
                let elapsed = now.saturating_sub(since);
                let drain_max = DRAIN_MIN * (1 << self.failed_drains.min(10));
                if has_more && last_start.is_none() && elapsed >= drain_max {
                    self.phase = Phase::Turn { until: now + drain_max, last_busy: now };
                    self.failed_drains += 1;
                    return true;
                }
                if !has_more || elapsed >= drain_max {
                    self.phase = Phase::Turn { until: now + elapsed.clamp(TURN_IDLE_MAX, TURN_MAX), last_busy: now };
                }
            }
            _ => {}
        }
        false
    }
}
