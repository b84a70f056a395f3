//! The decisions of one worker: which job may start, how many leases each queue may grant, and what is given back.
//!
//! [`super::workers`] applies them to the worker's consumers.

use std::time::Duration;

use rustc_hash::FxHashSet;
use slab::Slab;

use super::isolation::{Isolation, Suspects};
use super::leases::LeaseId;
use super::pace::Pace;
use super::turns::Turns;
use crate::message::{Delivery, millis_rounded_up};
use crate::settings::WorkerOptions;
use restante_proto::MessageId;
use restante_proto::queue::{Nack, Settlement};

/// A job that has not started this long after its arrival is given back.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(250);
/// A job whose id or key is still running is postponed by this much. If it were returned, it would come back at once and
/// take the place of jobs that can start.
const CONFLICT_DELAY: Duration = Duration::from_secs(1);
/// How long a worker that has started its last job waits for that to be declined, before it stops.
pub(super) const DECLINE_WAIT: Duration = Duration::from_secs(1);

/// One of a worker's queues.
#[derive(Debug, Default)]
pub(super) struct Lane {
    /// The key of its consumer.
    pub(super) consumer: usize,
    running: u32,
    /// Number of running jobs that are known to have no lease any more.
    leaseless: u32,
    suspects: u32,
    /// The ids and keys of the running jobs. They are never iterated.
    ids: FxHashSet<MessageId>,
    keys: FxHashSet<String>,
    pace: Pace,
}

impl Lane {
    fn conflicts_with(&self, job: &Delivery) -> bool {
        self.ids.contains(&job.message_id) || job.key().is_some_and(|key| self.keys.contains(key))
    }

    /// The number of this queue's running jobs that count against the concurrency offered to the worker's other queues.
    ///
    /// It is 0 if the jobs are short enough to be prefetched, because they end before the server can deliver another job.
    fn slow_jobs(&self) -> u32 {
        if self.pace.extra == 0 { self.running } else { 0 }
    }
}

/// A job from its start until its handler has ended, which may be before or after its lease.
#[derive(Debug)]
struct Run {
    lane: usize,
    lease: LeaseId,
    id: MessageId,
    key: Option<String>,
    started: Duration,
    is_suspect: bool,
    starts_once: bool,
    is_leaseless: bool,
    has_timed_out: bool,
}

#[derive(Debug)]
pub(super) struct WorkerState {
    pub(super) lanes: Vec<Lane>,
    runs: Slab<Run>,
    concurrency: u32,
    max_prefetch: u32,
    job_timeout: Option<Duration>,
    /// Number of jobs that may still start.
    pub(super) to_start: u64,
    last_start: Duration,
    pub(super) is_stopped: bool,
    pub(super) turns: Turns,
    isolation: Isolation,
    /// The application has left a job waiting that could start, and has not asked for one since.
    pub(super) is_stalled: bool,
}

impl WorkerState {
    pub(super) fn new(consumers: &[usize], weights: &[Option<u32>], options: &WorkerOptions) -> Self {
        Self {
            lanes: consumers.iter().map(|&consumer| Lane { consumer, ..Lane::default() }).collect(),
            runs: Slab::new(),
            concurrency: options.concurrency,
            max_prefetch: options.prefetch_max(),
            job_timeout: options.job_timeout,
            to_start: options.max_jobs.unwrap_or(u64::MAX),
            last_start: Duration::ZERO,
            is_stopped: false,
            turns: Turns::new(weights),
            isolation: Isolation::default(),
            is_stalled: false,
        }
    }

    pub(super) fn running(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn free_slots(&self) -> usize {
        self.concurrency as usize - self.runs.len()
    }

    /// The only lane that may start jobs, because it has suspects.
    pub(super) fn exclusive_lane(&self) -> Option<usize> {
        self.isolation.exclusive_lane()
    }

    /// Whether the lane may start a job now.
    pub(super) fn has_room(&self, lane: usize) -> bool {
        self.to_start > 0 && self.free_slots() > 0 && self.exclusive_lane().is_none_or(|exclusive| exclusive == lane)
    }

    /// Whether `job` may run beside the running ones.
    pub(super) fn can_start(&self, lane: usize, job: &Delivery) -> bool {
        let is_isolated =
            || self.exclusive_lane() == Some(lane) && self.runs.len() == self.lanes[lane].running as usize;
        !self.lanes[lane].conflicts_with(job) && (!job.is_suspect() || self.lanes.len() == 1 || is_isolated())
    }

    /// Records that a job starts. Returns its slot, and when it times out.
    pub(super) fn start(
        &mut self,
        now: Duration,
        index: usize,
        lease: LeaseId,
        job: &Delivery,
    ) -> (usize, Option<Duration>) {
        let id = job.message_id;
        let key = job.key().map(str::to_owned);
        let is_suspect = job.is_suspect();
        let lane = &mut self.lanes[index];
        lane.running += 1;
        lane.suspects += u32::from(is_suspect);
        lane.ids.insert(id);
        lane.keys.extend(key.clone());
        if is_suspect {
            self.isolation.on_suspect_started(now);
        }
        self.to_start -= 1;
        self.last_start = now;
        self.turns.on_start(index, self.concurrency, self.free_slots() == 1);
        let run = Run {
            lane: index,
            lease,
            id,
            key,
            started: now,
            is_suspect,
            starts_once: job.starts_once,
            is_leaseless: false,
            has_timed_out: false,
        };
        (self.runs.insert(run), self.job_timeout.map(|timeout| now + timeout))
    }

    /// Records that the handler in `slot` has ended, and returns its lease.
    pub(super) fn finish(&mut self, now: Duration, slot: usize) -> Option<LeaseId> {
        let run = self.runs.try_remove(slot)?;
        let lane = &mut self.lanes[run.lane];
        lane.running -= 1;
        lane.suspects -= u32::from(run.is_suspect);
        lane.leaseless -= u32::from(run.is_leaseless);
        lane.ids.remove(&run.id);
        run.key.map(|key| lane.keys.remove(&key));
        lane.pace.record(now, now.saturating_sub(run.started));
        Some(run.lease)
    }

    /// The sum of [`Lane::slow_jobs`] over all queues of the worker.
    pub(super) fn slow_jobs(&self) -> u32 {
        self.lanes.iter().map(Lane::slow_jobs).sum()
    }

    /// The lane's limit of leases: those of its running jobs, the free concurrency, and a prefetch if its jobs are quick.
    ///
    /// Every lane is offered all of the free concurrency, because the worker cannot know which queue has jobs.
    ///
    /// `slow_jobs` is the result of [`Self::slow_jobs`]. Computing it here, for each queue, would take quadratic time.
    pub(super) fn limit(&self, index: usize, slow_jobs: u32) -> u32 {
        let lane = &self.lanes[index];
        let taken = slow_jobs - lane.slow_jobs();
        let room = self.concurrency.saturating_sub(taken + lane.leaseless);
        let leased = lane.running - lane.leaseless;
        let is_held_back = self.is_stalled || self.exclusive_lane().is_some_and(|exclusive| exclusive != index);
        match room == 0 || self.to_start == 0 || is_held_back {
            true => 0,
            false => {
                let wanted = u32::try_from(self.to_start).unwrap_or(u32::MAX).saturating_add(leased);
                (room + lane.pace.extra).min(wanted).min(self.max_prefetch)
            }
        }
    }

    /// Reviews the lane's suspects. Returns whether to return those that wait, because the other queues take too long to drain.
    /// Postponing them would make them ordinary jobs.
    pub(super) fn review_suspects(&mut self, now: Duration, lane: usize, waiting_since: Option<Duration>) -> bool {
        let suspects = Suspects { running: self.lanes[lane].suspects, waiting_since };
        self.lanes.len() > 1 && self.isolation.review(now, lane, suspects, !self.runs.is_empty())
    }

    /// Returns how to give back a job that has waited for [`WAIT_MAX`], and lowers the limit so that it stays away. Returns
    /// `None` if the worker keeps it.
    pub(super) fn give_back(&mut self, index: usize, job: &Delivery) -> Option<Settlement> {
        let settlement = match self.lanes[index].conflicts_with(job) {
            true => Settlement::Nack(Nack::Postpone { delay_ms: millis_rounded_up(CONFLICT_DELAY) }),
            false if job.is_suspect() && self.isolation.keeps_suspects(index) => return None,
            false => Settlement::Return,
        };
        self.is_stalled |= self.has_room(index) && self.can_start(index, job);
        self.lanes[index].pace = Pace::default();
        Some(settlement)
    }

    /// Whether the lanes after this one must wait for its next job. Quick jobs are prefetched, so their lane needs no wait.
    pub(super) fn waits_for(&mut self, now: Duration, lane: usize, round_trip: Duration) -> bool {
        self.lanes[lane].pace.extra == 0 && self.turns.waits_for(now, lane, round_trip)
    }

    pub(super) fn stop(&mut self) {
        self.to_start = 0;
        self.is_stopped = true;
    }

    /// Takes a declined job out of the count of started ones.
    pub(super) fn on_declined(&mut self) {
        self.to_start = self.to_start.saturating_add(u64::from(!self.is_stopped));
    }

    /// When the worker stops, if it has started its last job.
    pub(super) fn stops_at(&self) -> Option<Duration> {
        let wait = if self.runs.is_empty() { Duration::ZERO } else { DECLINE_WAIT };
        (self.to_start == 0 && !self.is_stopped).then(|| self.last_start + wait)
    }

    /// The leases of the running jobs, each with whether its job must not start twice.
    pub(super) fn leases(&self) -> Vec<(LeaseId, bool)> {
        self.runs.iter().map(|(_, run)| (run.lease, run.starts_once)).collect()
    }

    /// Finds the handlers that run on after their lease. The cluster does not count those against the limit.
    pub(super) fn find_leaseless(&mut self, is_held: impl Fn(LeaseId) -> bool) {
        for (_, run) in self.runs.iter_mut().filter(|(_, run)| !run.is_leaseless && !is_held(run.lease)) {
            run.is_leaseless = true;
            self.lanes[run.lane].leaseless += 1;
        }
    }

    /// Marks the job in `slot` as timed out, and returns its lease and its error unless it already was.
    pub(super) fn time_out(&mut self, slot: usize) -> Option<(LeaseId, String)> {
        let run = self.runs.get_mut(slot).filter(|run| !run.has_timed_out)?;
        let timeout = self.job_timeout?;
        run.has_timed_out = true;
        Some((run.lease, format!("timed out after {timeout:?}")))
    }

    /// The slots of the jobs that can still time out, each with its deadline.
    pub(super) fn deadlines(&self) -> Vec<(usize, Duration)> {
        let Some(timeout) = self.job_timeout else { return Vec::new() };
        self.runs
            .iter()
            .filter(|(_, run)| !run.has_timed_out)
            .map(|(slot, run)| (slot, run.started + timeout))
            .collect()
    }

    /// Ends the windows of measurement that are due.
    pub(super) fn measure(&mut self, now: Duration) {
        let sharers = self.lanes.iter().filter(|lane| lane.pace.is_active()).count();
        self.lanes.iter_mut().for_each(|lane| lane.pace.tick(now, self.concurrency, sharers));
    }

    /// When the next timer is due, apart from those of single jobs.
    pub(super) fn next_tick(&self) -> Option<Duration> {
        let windows = self.lanes.iter().filter_map(|lane| lane.pace.window_end);
        windows.chain(self.turns.next_tick()).chain(self.stops_at()).min()
    }
}
