//! Tests crash recovery on copies of the servers' disks, without affecting the run.
//!
//! Injected crashes cover only a few points in time. To cover more, the runner periodically copies a disk in the middle
//! of an operation, simulates a kill or power cut on the copy, and runs the server's recovery code on it. Recovery must
//! find everything that the server reported as durable, and no damage.
//!
//! Some recoveries are interrupted by further power cuts, at random points or just after a coverage probe. A last power
//! cut follows a successful recovery, because recovered data must be durable too. In other checks one bit is flipped
//! first; recovery must then detect it or produce the same state.
//!
//! A server that is still starting, bootstrapping or joining has reported nothing yet. Its copy only has to recover
//! without finding damage.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{Rng as _, RngExt};
use restante_runtime::{Event as ServerEvent, Probe};

use super::{Runner, Verdict};
use crate::env::disk::Drive;
use crate::plan::{Files, Plan};
use crate::rng::{SeededRng, seeded_rng};
use crate::scenario::Recovery;
use crate::trace::Event;

/// The mean time between two copies.
const MEAN_COPY_INTERVAL: Duration = Duration::from_secs(3);
/// Probability of a copy after a log open, a snapshot install or a checkpoint.
const COPY_CHANCE_AFTER_RARE_EVENT: f64 = 0.1;
/// Probability of a copy after a log purge, which deletes files one by one.
const COPY_CHANCE_AFTER_PURGE: f64 = 0.2;
/// Probability of a copy after a log truncation.
const COPY_CHANCE_AFTER_TRUNCATION: f64 = 0.5;
/// This many purges after a truncation always trigger a copy, since truncated entries may remain in old segments.
const PURGES_COPIED_AFTER_TRUNCATION: u32 = 2;
/// Probability of a copy while a server starts.
const COPY_CHANCE_AT_STARTUP: f64 = 0.3;
/// Maximum number of consecutive power cuts during recovery.
const INTERRUPTIONS_MAX: u32 = 3;
/// A probe-triggered power cut happens within this many mutating operations.
const AMBUSH_OPERATIONS_MAX: u32 = 4;

/// Schedules disk copies.
#[derive(Debug)]
pub(super) struct Restarts {
    rng: SeededRng,
    due: Duration,
    requested: Option<CopyRequest>,
    /// Number of copies that checkpoints and purges have triggered.
    routine_copies: u32,
    /// The server whose disk to copy next, because of a recent event.
    triggered: Option<usize>,
    /// For each server that truncated its log, the number of purges that still force a copy.
    purges_to_copy: BTreeMap<usize, u32>,
    /// The (host index, generation) of each process whose startup was already considered.
    started: BTreeSet<(usize, u32)>,
}

/// A requested copy of a server's disk, valid for one process generation.
#[derive(Debug, Clone, Copy)]
struct CopyRequest {
    at: usize,
    generation: u32,
    /// Whether the server was still starting.
    at_startup: bool,
}

impl Restarts {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            rng: seeded_rng(plan.seed, "restarts"),
            due: Duration::ZERO,
            requested: None,
            routine_copies: 0,
            triggered: None,
            purges_to_copy: BTreeMap::new(),
            started: BTreeSet::new(),
        }
    }

    /// Possibly triggers a copy in response to a server event.
    pub(super) fn on_event(&mut self, at: usize, event: &ServerEvent) {
        let chance = match event {
            ServerEvent::LogTruncating { .. } => {
                self.purges_to_copy.insert(at, PURGES_COPIED_AFTER_TRUNCATION);
                COPY_CHANCE_AFTER_TRUNCATION
            }
            ServerEvent::LogPurged { .. } => match self.purges_to_copy.get_mut(&at).filter(|left| **left > 0) {
                Some(left) => {
                    *left -= 1;
                    1.0
                }
                None => return self.on_routine_event(at, COPY_CHANCE_AFTER_PURGE),
            },
            ServerEvent::LogOpened(_) | ServerEvent::SnapshotInstalled { .. } => COPY_CHANCE_AFTER_RARE_EVENT,
            ServerEvent::Probe(Probe::CheckpointWritten) => {
                return self.on_routine_event(at, COPY_CHANCE_AFTER_RARE_EVENT);
            }
            _ => return,
        };
        if self.rng.random_bool(chance) {
            self.triggered = Some(at);
        }
    }

    /// Each copy halves the chance of the next, because some plans write a checkpoint for nearly every entry.
    fn on_routine_event(&mut self, at: usize, chance: f64) {
        if self.rng.random_bool(chance / f64::from(1 << self.routine_copies.min(16))) {
            self.routine_copies += 1;
            self.triggered = Some(at);
        }
    }
}

/// A copy of a server's disk.
pub(super) struct DiskCopy {
    name: String,
    drive: Drive,
    /// Whether the server was still starting, and so had reported nothing as durable.
    at_startup: bool,
}

impl Runner<'_> {
    /// Requests a disk copy if one is due.
    pub(super) fn request_copy(&mut self) {
        if self.restarts.requested.is_none() && self.request_startup_copy() {
            return;
        }
        let now = self.sim.elapsed();
        if self.restarts.requested.is_some() || (self.restarts.triggered.is_none() && now < self.restarts.due) {
            return;
        }
        let servers = self.hosts.servers();
        let rng = &mut self.restarts.rng;
        let (at, changes) = match self.restarts.triggered.take() {
            Some(at) => (at, rng.random_range(0..8)),
            None => (servers[rng.random_range(0..servers.len())], rng.random_range(0..40)),
        };
        let seed = rng.next_u64();
        self.restarts.due = now + MEAN_COPY_INTERVAL.mul_f64(rng.random_range(0.0..2.0));
        if !self.is_operational(at) {
            return;
        }
        let host = self.hosts.at(at);
        if let Some(drive) = &host.drive {
            drive.copy_before(changes, seed);
            self.restarts.requested = Some(CopyRequest { at, generation: host.generation(), at_startup: false });
        }
    }

    /// Possibly requests a copy from a server that has just started. Returns whether it did.
    fn request_startup_copy(&mut self) -> bool {
        for at in self.hosts.servers() {
            let generation = (at, self.hosts.at(at).generation());
            if !self.is_running(at)
                || !self.restarts.started.insert(generation)
                || !self.restarts.rng.random_bool(COPY_CHANCE_AT_STARTUP)
            {
                continue;
            }
            let changes = self.restarts.rng.random_range(0..40);
            let seed = self.restarts.rng.next_u64();
            // Skip disks with earlier damage, which startup would quarantine.
            if let Some(drive) = self.hosts.at(at).drive.as_ref().filter(|drive| drive.is_undamaged()) {
                drive.copy_before(changes, seed);
                self.restarts.requested = Some(CopyRequest { at, generation: generation.1, at_startup: true });
                return true;
            }
        }
        false
    }

    /// Whether a server has finished starting on an intact disk, and has neither quarantined its data nor exited.
    fn is_operational(&mut self, at: usize) -> bool {
        let is_member = self.context.server_state(self.hosts.at(at).index, |state| state.is_member);
        self.is_up(at) && is_member
    }

    /// Whether a server is running on an intact disk.
    fn is_up(&mut self, at: usize) -> bool {
        self.is_running(at) && self.hosts.at(at).drive.as_ref().is_some_and(Drive::is_intact)
    }

    fn is_running(&mut self, at: usize) -> bool {
        let host = self.hosts.at(at);
        host.down == 0 && host.ended.borrow().is_none() && !host.has_retired()
    }

    /// Takes the copy made in the last step. Must run before that step's server events are read, since some may be
    /// later than the copy.
    pub(super) fn take_copy(&mut self) -> Option<DiskCopy> {
        let CopyRequest { at, generation, at_startup } = self.restarts.requested?;
        let is_intact = if at_startup { self.is_up(at) } else { self.is_operational(at) };
        let host = self.hosts.at(at);
        let copied = host.drive.as_ref().and_then(Drive::take_copy);
        if host.generation() != generation || !is_intact {
            self.restarts.requested = None;
            return None;
        }
        let drive = copied?;
        self.restarts.requested = None;
        let name = host.name.clone();
        self.oracle.expect_recovery(&name, at_startup).then_some(DiskCopy { name, drive, at_startup })
    }

    /// Runs the recovery checks on `copy` and traces the result.
    pub(super) fn check_restart(&mut self, copy: DiskCopy) -> Result<(), Verdict> {
        let name = copy.name.clone();
        let mut rng = seeded_rng(self.restarts.rng.next_u64(), "a restart");
        let result = self.restart(copy, &mut rng);
        let text = result.as_ref().map_or_else(String::as_str, |detail| *detail);
        self.context.trace_as(&name, &Event { kind: "restart", subject: "", fields: &[], text });
        result.map(drop).map_err(Verdict::Disagreement)
    }

    /// Checks at the end of a run that one server's disk holds a consistent state.
    pub(super) fn check_final_disk(&mut self) -> Result<(), Verdict> {
        let mut servers = self.hosts.servers();
        servers.retain(|at| self.is_operational(*at));
        let Some(&at) = servers.choose(&mut self.restarts.rng) else { return Ok(()) };
        let name = self.hosts.at(at).name.clone();
        let drive = self.hosts.at(at).drive.clone();
        let Some(drive) = drive.filter(|_| self.oracle.expect_recovery(&name, false)) else { return Ok(()) };
        let describe = |reason| Verdict::Disagreement(format!("if {name} had been killed after the run: {reason}"));
        match self.recover(&name, &drive.copy_now(self.plan.seed)).map_err(describe)? {
            Some(recovered) => self.oracle.check_recovery(&name, &recovered).map_err(describe),
            None => Ok(()),
        }
    }

    /// Runs the scenario's recovery on `drive` once. Returns `None` if the scenario has no recovery check.
    fn recover(&self, server: &str, drive: &Drive) -> Result<Option<Recovery>, String> {
        let is_committed = |index, term| self.oracle.is_committed(index, term);
        let disk = Arc::new(drive.attach());
        catch_unwind(AssertUnwindSafe(|| self.scenario.restart(disk, server, &self.plan, &is_committed)))
            .unwrap_or_else(|_| Some(Err("recovery panicked".to_owned())))
            .transpose()
    }

    /// Recovers from the copy several times. Returns a short result for the trace, or a description of the violation.
    fn restart(&mut self, copy: DiskCopy, rng: &mut SeededRng) -> Result<&'static str, String> {
        let DiskCopy { name, drive, at_startup } = copy;
        let mut steps = format!("if {name} had ");
        if rng.random_bool(0.5) {
            lose_power(&drive, rng);
            steps.push_str("lost power");
        } else {
            steps.push_str("been killed");
        }
        // Pick the class first, or the single index file would rarely be hit among the many segments.
        let files = Files::ALL[rng.random_range(0..Files::ALL.len())];
        if !at_startup
            && rng.random_bool(0.5)
            && let Some(bit) = drive.flip(|path| files.include(path), rng)
        {
            let describe = |reason: String| format!("{steps}, and {bit} had flipped: {reason}");
            return match self.recover(&name, &drive).map_err(describe)? {
                None => Ok("the scenario has no recovery check"),
                Some(Recovery::Quarantined(_)) => Ok("bit flip detected"),
                Some(recovered) => self
                    .oracle
                    .check_recovery(&name, &recovered)
                    .map_err(describe)
                    .map(|()| "a flipped bit had no effect"),
            };
        }
        let mut interruptions = 0;
        while interruptions < INTERRUPTIONS_MAX {
            if rng.random_bool(0.3) {
                drive.schedule_power_cut(rng.random_range(0..30));
            }
            let recovered = drive
                .with_power_cut_at_probe(rng.random_range(0..AMBUSH_OPERATIONS_MAX), || self.recover(&name, &drive));
            // Recovery may have finished before the power cut fired.
            if !drive.is_powered_off() {
                let describe = |reason: String| format!("{steps}: {reason}");
                match recovered.map_err(describe)? {
                    None => return Ok("the scenario has no recovery check"),
                    Some(recovered) => self.oracle.check_recovery(&name, &recovered).map_err(describe)?,
                }
                steps.push_str(", recovered and lost power");
                break;
            }
            interruptions += 1;
            steps.push_str(", and lost power during recovery");
            lose_power(&drive, rng);
        }
        drive.power_cut();
        let describe = |reason: String| format!("{steps}: {reason}");
        if let Some(recovered) = self.recover(&name, &drive).map_err(describe)? {
            self.oracle.check_recovery(&name, &recovered).map_err(describe)?;
        }
        Ok(if interruptions > 0 { "recovered after an interrupted recovery" } else { "recovered after two power cuts" })
    }
}

/// Cuts the power. Half of the time only the first few unsynced sectors survive, in order.
fn lose_power(drive: &Drive, rng: &mut SeededRng) {
    match rng.random_bool(0.5) {
        true => drive.power_cut(),
        false => drive.power_cut_after(1 << rng.random_range(0..5)),
    }
}
