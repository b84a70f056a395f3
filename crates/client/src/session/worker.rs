//! The decisions of one worker: which job may start, how many leases each queue may grant, and what is given back.
//!
//! [`super::workers`] applies them to the worker's consumers.

use std::time::Duration;

use rustc_hash::FxHashSet;
use slab::Slab;

use super::leases::LeaseId;
use super::pace::Pace;
use crate::message::{Delivery, millis_rounded_up};
use crate::settings::WorkerOptions;
use restante_proto::MessageId;
use restante_proto::queue::{Nack, Settlement};

/// A job that has not started this long after its arrival is given back.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(250);
/// A job whose id or key is still running is postponed by this much. If it were returned, it would come back at once and
/// take the place of jobs that can start.
const CONFLICT_DELAY: Duration = Duration::from_secs(1);
/// A suspect that has not come back within this time has gone to another worker.
pub(super) const SUSPECT_ABSENCE_MAX: Duration = Duration::from_secs(2);
/// How long the other queues are held back for a suspect at first. Each time that their jobs outlast this, it doubles.
pub(super) const DRAIN_MIN: Duration = Duration::from_secs(30);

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
    /// The last limit was too low for another lease.
    was_shut: bool,
}

impl Lane {
    fn conflicts_with(&self, job: &Delivery) -> bool {
        self.ids.contains(&job.message_id) || job.key().is_some_and(|key| self.keys.contains(key))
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
    is_leaseless: bool,
    has_timed_out: bool,
}

/// Holds back the other queues until their jobs have ended, so that a suspect can run.
#[derive(Debug, Clone, Copy)]
struct Drain {
    /// The suspect's queue.
    lane: usize,
    until: Duration,
    last_seen: Duration,
}

#[derive(Debug)]
pub(super) struct WorkerState {
    pub(super) lanes: Vec<Lane>,
    runs: Slab<Run>,
    concurrency: u32,
    max_prefetch: u32,
    job_timeout: Option<Duration>,
    /// Number of jobs that may still start. It is 0 once the worker has stopped.
    pub(super) to_start: u64,
    /// The lane that is asked first for the next job.
    pub(super) turn: usize,
    drain: Option<Drain>,
    drain_max: Duration,
    /// The application has left a job waiting that could start, and has not asked for one since.
    pub(super) is_stalled: bool,
}

impl WorkerState {
    pub(super) fn new(consumers: &[usize], options: &WorkerOptions) -> Self {
        Self {
            lanes: consumers.iter().map(|&consumer| Lane { consumer, ..Lane::default() }).collect(),
            runs: Slab::new(),
            concurrency: options.concurrency,
            max_prefetch: options.prefetch_max(),
            job_timeout: options.job_timeout,
            to_start: options.max_jobs.unwrap_or(u64::MAX),
            turn: 0,
            drain: None,
            drain_max: DRAIN_MIN,
            is_stalled: false,
        }
    }

    pub(super) fn running(&self) -> usize {
        self.runs.len()
    }

    /// The only lane that may start jobs, because it has a suspect.
    fn exclusive_lane(&self) -> Option<usize> {
        self.lanes.iter().position(|lane| lane.suspects > 0).or(self.drain.map(|drain| drain.lane))
    }

    /// Whether the lane may start a job now.
    pub(super) fn has_room(&self, lane: usize) -> bool {
        self.to_start > 0
            && self.runs.len() < self.concurrency as usize
            && self.exclusive_lane().is_none_or(|exclusive| exclusive == lane)
    }

    /// Whether `job` may run beside the running ones.
    pub(super) fn can_start(&self, lane: usize, job: &Delivery) -> bool {
        let lane = &self.lanes[lane];
        !lane.conflicts_with(job) && (!job.is_suspect() || self.runs.len() == lane.running as usize)
    }

    /// Records that a job starts. Returns its slot, and when it times out.
    pub(super) fn start(
        &mut self,
        now: Duration,
        index: usize,
        lease: LeaseId,
        job: &Delivery,
    ) -> (usize, Option<Duration>) {
        let (id, key, is_suspect) = (job.message_id, job.key().map(str::to_owned), job.is_suspect());
        let lane = &mut self.lanes[index];
        lane.running += 1;
        lane.suspects += u32::from(is_suspect);
        lane.ids.insert(id);
        lane.keys.extend(key.clone());
        if is_suspect {
            (self.drain, self.drain_max) = (None, DRAIN_MIN);
        }
        (self.to_start, self.turn) = (self.to_start - 1, index + 1);
        let run =
            Run { lane: index, lease, id, key, started: now, is_suspect, is_leaseless: false, has_timed_out: false };
        (self.runs.insert(run), self.job_timeout.map(|timeout| now + timeout))
    }

    /// Records that the handler in `slot` has ended.
    pub(super) fn finish(&mut self, now: Duration, slot: usize) {
        let Some(run) = self.runs.try_remove(slot) else { return };
        let lane = &mut self.lanes[run.lane];
        lane.running -= 1;
        lane.suspects -= u32::from(run.is_suspect);
        lane.leaseless -= u32::from(run.is_leaseless);
        lane.ids.remove(&run.id);
        run.key.map(|key| lane.keys.remove(&key));
        lane.pace.record(now, now.saturating_sub(run.started));
    }

    /// The lane's limit of leases: those of its running jobs, the free concurrency, and a prefetch if its jobs are quick.
    ///
    /// Every lane is offered all of the free concurrency, because the worker cannot know which queue has jobs.
    pub(super) fn limit(&mut self, index: usize) -> u32 {
        let lane = &self.lanes[index];
        // Quick jobs free their slots before a new lease arrives.
        let is_slow_neighbour = |(other, lane): &(usize, &Lane)| *other != index && lane.pace.extra == 0;
        let taken: u32 = self.lanes.iter().enumerate().filter(is_slow_neighbour).map(|(_, lane)| lane.running).sum();
        let (room, leased) = (self.concurrency.saturating_sub(taken + lane.leaseless), lane.running - lane.leaseless);
        let is_held_back = self.is_stalled || self.exclusive_lane().is_some_and(|exclusive| exclusive != index);
        let limit = match room == 0 || self.to_start == 0 || is_held_back {
            true => 0,
            false => {
                let wanted = u32::try_from(self.to_start).unwrap_or(u32::MAX).saturating_add(leased);
                (room + lane.pace.extra).min(wanted).min(self.max_prefetch)
            }
        };
        self.lanes[index].was_shut = limit <= leased;
        limit
    }

    /// Records that a suspect is next in the lane. Returns a settlement for it if the other queues take too long to drain.
    pub(super) fn on_suspect(&mut self, now: Duration, lane: usize) -> Option<Settlement> {
        if self.lanes.len() == 1 || self.exclusive_lane().is_some_and(|exclusive| exclusive != lane) {
            return None;
        }
        let drain = self.drain.get_or_insert(Drain { lane, until: now + self.drain_max, last_seen: now });
        drain.last_seen = now;
        if now < drain.until {
            return None;
        }
        let delay_ms = millis_rounded_up(self.drain_max);
        (self.drain, self.drain_max) = (None, self.drain_max * 2);
        Some(Settlement::Nack(Nack::Postpone { delay_ms }))
    }

    /// Ends a drain whose suspect stays away although its queue could lease it here. Returns whether it did.
    pub(super) fn review_drain(&mut self, now: Duration) -> bool {
        if let Some(drain) = &mut self.drain
            && self.lanes[drain.lane].was_shut
        {
            drain.last_seen = now;
        }
        self.drain.take_if(|drain| drain.last_seen + SUSPECT_ABSENCE_MAX <= now).is_some()
    }

    /// Returns how to give back a job that has waited for [`WAIT_MAX`], and lowers the limit so that it stays away.
    pub(super) fn give_up(&mut self, index: usize, job: &Delivery) -> Settlement {
        self.is_stalled |= self.has_room(index) && self.can_start(index, job);
        let lane = &mut self.lanes[index];
        lane.pace = Pace::default();
        match lane.conflicts_with(job) {
            true => Settlement::Nack(Nack::Postpone { delay_ms: millis_rounded_up(CONFLICT_DELAY) }),
            false => Settlement::Return,
        }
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
        let (run, timeout) = (self.runs.get_mut(slot).filter(|run| !run.has_timed_out)?, self.job_timeout?);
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

    /// When [`Self::measure`] or [`Self::review_drain`] is due next.
    pub(super) fn next_tick(&self) -> Option<Duration> {
        let windows = self.lanes.iter().filter_map(|lane| lane.pace.window_end);
        windows.chain(self.drain.map(|drain| drain.last_seen + SUSPECT_ABSENCE_MAX)).min()
    }
}
