//! The cluster's time as this server knows it. The leader takes it from a [`MajorityClock`].

mod majority;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::ServerState;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use restante_proto::{ReplicaId, Stamp, Time, Timestamp};
use restante_runtime as runtime;

use self::majority::{MajorityClock, Report};
use crate::raft::LocalClock;
use crate::replica::Replica;

/// `status` warns of a wall clock that differs from the cluster's UTC by more than this.
pub(crate) const SKEW_WARNING_MS: u64 = 500;

/// This server's clocks and, while it leads, the majority's.
#[derive(Debug)]
pub(crate) struct ClusterClock {
    pub local: Arc<LocalClock>,
    /// The term in which this server last led, and that term's clock.
    leading: Mutex<Option<(u64, MajorityClock)>>,
    /// Whether a stamp that was made after this server started has been applied.
    is_synchronized: AtomicBool,
}

impl ClusterClock {
    pub fn new(local: Arc<LocalClock>) -> Self {
        Self { local, leading: Mutex::new(None), is_synchronized: AtomicBool::new(false) }
    }

    /// The UTC by which credentials expire.
    ///
    /// The last stamp may have been old when it was applied, which must not make an expired credential valid again. So the
    /// local wall clock counts too, as far as earlier stamps and the monotonic clock confirm it. Until
    /// [`Self::set_synchronized`], all stamps may be arbitrarily old, and it counts in full.
    pub fn utc(&self) -> Timestamp {
        let recent = self.recent();
        let mut wall = Timestamp(runtime::unix_millis());
        if self.is_synchronized.load(Ordering::Acquire) {
            let elapsed = self.local.applied().elapsed_at(self.local.uptime_ms(runtime::now()));
            wall = wall.min(recent.utc.plus_ms(elapsed.0.saturating_sub(recent.elapsed.0)));
        }
        recent.utc.max(wall)
    }

    /// Records that a command which this server proposed since it started has been applied.
    pub fn set_synchronized(&self) {
        self.is_synchronized.store(true, Ordering::Release);
    }

    /// UTC by the last applied stamp and the monotonic time since. For latency metrics: it ignores the local wall
    /// clock, but is behind after a restart until an entry is applied.
    pub fn recent_utc(&self) -> Timestamp {
        self.recent().utc
    }

    /// A lower bound on elapsed time, derived like [`Self::recent_utc`].
    pub fn recent_time(&self) -> Time {
        self.recent().elapsed
    }

    fn recent(&self) -> Stamp {
        let applied = self.local.applied();
        applied.stamp.plus_ms(self.local.uptime_ms(runtime::now()).saturating_sub(applied.at_ms))
    }
}

impl Replica {
    /// The cluster's time now. Returns `None` unless this server leads and has applied the first entry of its term. By
    /// then it knows the last stamp of its predecessors, and a majority has reported its clocks.
    pub fn leader_time(&self) -> Option<Stamp> {
        self.with_majority_clock(MajorityClock::stamp).flatten()
    }

    /// Elapsed time for display. A follower estimates it from its own clocks, so nothing may be decided by it.
    pub fn estimated_time(&self) -> Time {
        self.estimated_stamp().elapsed
    }

    /// Like [`Self::estimated_time`], with UTC.
    pub fn estimated_stamp(&self) -> Stamp {
        let estimate = || {
            let last = self.clock.local.applied().stamp;
            last.plus_ms(majority::time_since(last, &self.clock.local.read()))
        };
        self.leader_time().unwrap_or_else(estimate)
    }

    /// How far each voter's wall clock is ahead of the cluster's UTC, in milliseconds. Empty unless this server leads.
    pub fn clock_skews(&self) -> BTreeMap<ReplicaId, i64> {
        self.with_majority_clock(MajorityClock::skews).unwrap_or_default()
    }

    /// Brings the current term's clock up to date and reads it.
    fn with_majority_clock<T>(&self, read: impl FnOnce(&MajorityClock) -> T) -> Option<T> {
        let (term, voters) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            if metrics.state != ServerState::Leader {
                return None;
            }
            // During a membership change, every commit needs a majority of the new voters too.
            (metrics.vote.leader_id.term, metrics.membership_config.membership().get_joint_config().last()?.clone())
        };
        let local = &self.clock.local;
        let mut leading = self.clock.leading.lock();
        let applied = local.applied();
        if applied.term != term {
            return None;
        }
        leading.take_if(|(led, _)| *led != term);
        let (_, clock) = leading.get_or_insert_with(|| (term, MajorityClock::new(applied.stamp)));
        let report_of = |id: ReplicaId| {
            let sample = self.signals.clock_sample(id)?;
            let sent_ms = local.uptime_ms(sample.sent);
            let received_ms = local.uptime_ms(sample.received);
            Some((id, Report { reading: sample.reading, sent_ms, received_ms }))
        };
        let mut reports: Vec<_> = voters.iter().copied().filter_map(report_of).collect();
        let own = local.read();
        if voters.contains(&self.me.replica_id) {
            reports.push((self.me.replica_id, Report::own(own)));
        }
        clock.update(&own, &reports, voters.len(), self.settings.clock_sample_lifetime().as_millis() as u64);
        Some(read(clock))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Otherwise an expired credential would be valid again.
    #[tokio::test(start_paused = true)]
    async fn entry_that_is_applied_late_does_not_set_utc_back() {
        // Only the monotonic clock is paused, so the first stamp lies 2.5 s before the wall clock.
        let stamp = Stamp { elapsed: Time(1), utc: Timestamp(runtime::unix_millis() - 2500), utc_error_ms: 0 };
        let clock = ClusterClock::new(Arc::new(LocalClock::new(1, stamp)));
        clock.set_synchronized();
        runtime::sleep(Duration::from_millis(2500)).await;
        let before = clock.utc();
        clock.local.record_applied(stamp.plus_ms(1), 1);
        assert!(clock.utc().plus_ms(10) >= before, "{:?} after {before:?}", clock.utc());
    }
}
