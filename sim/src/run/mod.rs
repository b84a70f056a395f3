//! Runs a plan: starts the hosts, injects the faults and checks the result.
//!
//! In the *safety* phase, faults are injected while clients send and consume. The *liveness* phase follows in
//! [`Stage`]s. If the plan has a core, the core and the clients heal first; then all faults end.
//!
//! After each healing, clients first stay silent, so that new traffic cannot hide a stuck cluster. All accepted
//! messages must be delivered and the servers must converge within the plan's bound. Then new sends must be accepted
//! and delivered. Finally the clients stop and the oracle checks their history.

mod backups;
mod faults;
mod hosts;
mod progress;
mod recovery;
mod supervisor;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rand::Rng;
use restante_runtime::Event as ServerEvent;

use self::faults::Faults;
use self::hosts::Hosts;
use self::progress::Progress;
use self::recovery::Restarts;
use crate::env::context::{Context, Panicked};
use crate::env::disk::Drive;
use crate::env::runtime::SimRuntime;
use crate::env::socket::Sockets;
use crate::guarantee::{Guarantee, Violation};
use crate::history::{History, Journal};
use crate::plan::{EPOCH_MS, Millis, Plan};
use crate::rng::seeded_rng;
use crate::scenario::{AdminQueue, ClusterView, EventContext, Oracle, Scenario, Stage, Stages};
use crate::trace::coverage::Coverage;
use crate::trace::{Event, Trace, TraceOutput};
pub use crate::verdict::Verdict;

/// A run counts as making progress if a message was delivered within this time.
const PROGRESS_WINDOW: Duration = Duration::from_secs(3);
/// While a run makes progress, its liveness bound is multiplied by this factor.
const PROGRESS_EXTENSION_FACTOR: u32 = 4;
/// How often the runner checks whether a stage is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this much of an idle period, the cluster must be stable.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(20);
/// Time limit for clients to close and exit.
const CLIENT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for servers to release the resources of departed clients.
const CLEANUP_TIMEOUT: Millis = Millis(3000);
/// Extends [`CLEANUP_TIMEOUT`] by this many checkpoint syncs. Payloads leave memory at the next checkpoint, which may
/// have to wait for a compaction.
const CLEANUP_SYNCS: u64 = 30;
/// Time limit for idle servers to compact their message segments, in addition to that for the cleanup.
const RECLAIM_TIMEOUT: Millis = Millis(30_000);

/// The verdict and statistics of a run.
#[derive(Debug)]
pub struct Outcome {
    /// Whether the run passed, or how it failed.
    pub verdict: Verdict,
    /// Hash of all events; identical for every run of the same plan.
    pub hash: u64,
    /// Number of trace events.
    pub events: u64,
    /// Simulated duration of the run.
    pub simulated: Duration,
    /// What the clients saw.
    pub history: History,
    /// The last trace lines, if [`TraceOutput::Ring`] was requested.
    pub lines: Vec<String>,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u32>,
    /// Coverage probe hits.
    pub coverage: Coverage,
    /// Number of disk operations outside `restante_runtime::blocking`, such as the state machine's reads of its
    /// checkpoint. They take no simulated time.
    pub operations_outside_blocking: u64,
}

/// Runs `plan` with `scenario` on the hosts.
pub fn run(plan: &Plan, scenario: &dyn Scenario, lines: TraceOutput) -> Outcome {
    let work = plan.blocking_delay.start().0..=plan.blocking_delay.end().0;
    let installed =
        Context::install(plan.seed, EPOCH_MS, work, Sockets::new(plan), plan.mix.checkpoint_sync_ms, Trace::new(lines));
    let _runtime = restante_runtime::install(&SimRuntime);
    let context = &installed.0;
    let journal = Journal::default();
    let stages = Stages::default();
    let plan = Arc::new(plan.clone());
    let mut runner = Runner {
        context,
        sim: build(&plan),
        hosts: Hosts::default(),
        faults: Faults::new(&plan),
        progress: Progress::new(&plan),
        restarts: Restarts::new(&plan),
        journal: &journal,
        stages: &stages,
        admin_tasks: AdminQueue::default(),
        scenario,
        plan: plan.clone(),
        oracle: scenario.oracle(&plan),
        journal_cursor: 0,
        is_idle: false,
    };
    let ended = catch_unwind(AssertUnwindSafe(|| runner.run())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(Verdict::Harness(text.unwrap_or_else(|| "the simulator panicked".to_owned())))
    });
    let faults = runner.faults.counts();
    let simulated = runner.sim.elapsed();
    let timed_out = matches!(ended, Err(Verdict::Liveness(_)));
    let lost = timed_out && runner.progress.only_deliveries_pending(stages.current());
    let history = journal.history(ended.is_ok() || lost);
    let verdict = final_verdict(context, ended, &history, &*runner.oracle);
    // End the trace before dropping the hosts, whose destructors are not part of the run.
    let trace = context.take_trace();
    let (events, hash) = trace.as_ref().map_or((0, 0), |trace| (trace.count(), trace.hash()));
    let coverage = trace.as_ref().map(|trace| trace.coverage().clone()).unwrap_or_default();
    let (lines, verdict) = match trace.map(Trace::finish) {
        Some(Ok(lines)) => (lines, verdict),
        Some(Err(error)) => (Vec::new(), Verdict::Harness(format!("cannot write the trace: {error}"))),
        None => (Vec::new(), verdict),
    };
    let operations_outside_blocking = context.operations_outside_blocking();
    drop(runner);
    Outcome { verdict, hash, events, simulated, history, lines, faults, coverage, operations_outside_blocking }
}

/// Picks the most informative failure: a panic, then a disagreement, then a safety violation, then a liveness timeout.
fn final_verdict(context: &Context, ended: Result<(), Verdict>, history: &History, oracle: &dyn Oracle) -> Verdict {
    if let [Panicked { host, message }, ..] = &context.panics()[..] {
        return Verdict::Crash(format!("a task of {host} panicked: {message}"));
    }
    if matches!(ended, Err(Verdict::Disagreement(_) | Verdict::Safety(_))) {
        return ended.err().unwrap_or(Verdict::Passed);
    }
    let mut violations = oracle.check_safety(history);
    if !violations.is_empty() {
        // Report the liveness timeout as an additional availability violation.
        if let Err(Verdict::Liveness(pending)) = ended {
            let text = pending.split_once(": ").map_or(pending.as_str(), |(_, text)| text).to_owned();
            violations.push(Violation { guarantee: Guarantee::Available, text });
        }
        return Verdict::Safety(violations);
    }
    if let Err(verdict) = ended {
        return verdict;
    }
    oracle.check_availability(history).first().map_or(Verdict::Passed, |first| Verdict::Liveness(first.to_string()))
}

/// How long servers may take to release the resources of departed clients. A server that was cut off still holds the
/// commands that it took meanwhile, and their waiters, until they have crossed the links to and from the leader.
fn cleanup_timeout(plan: &Plan) -> Millis {
    let syncs_ms = plan.mix.checkpoint_sync_ms.saturating_mul(CLEANUP_SYNCS);
    let backlog_ms = match plan.mix.peer_bandwidth {
        u64::MAX => 0,
        bandwidth => (plan.mix.max_pending_bytes.saturating_mul(2 * 1000) / bandwidth.max(1)).min(plan.liveness.0),
    };
    Millis(CLEANUP_TIMEOUT.0.saturating_add(syncs_ms).saturating_add(backlog_ms))
}

fn build<'a>(plan: &Plan) -> turmoil::Sim<'a> {
    turmoil::Builder::new()
        .rng_seed(seeded_rng(plan.seed, "network").next_u64())
        .epoch(UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
        .tick_duration(plan.tick.into())
        .simulation_duration(Duration::MAX)
        .build()
}

pub(super) struct Runner<'a> {
    context: &'a Context,
    sim: turmoil::Sim<'a>,
    hosts: Hosts,
    faults: Faults,
    progress: Progress,
    restarts: Restarts,
    journal: &'a Journal,
    stages: &'a Stages,
    /// Tasks queued for the operator.
    admin_tasks: AdminQueue,
    scenario: &'a dyn Scenario,
    plan: Arc<Plan>,
    oracle: Box<dyn Oracle>,
    /// Number of journal entries already checked.
    journal_cursor: usize,
    /// Set during the part of an idle period in which the cluster must be stable.
    is_idle: bool,
}

impl Runner<'_> {
    fn run(&mut self) -> Result<(), Verdict> {
        self.start_all()?;
        let duration: Duration = self.plan.duration.into();
        while self.sim.elapsed() < duration {
            self.advance_faults(self.sim.elapsed());
            self.step()?;
        }
        // A fault that is due within the last tick must start now, because it could not be ended if it started after
        // the core has healed.
        self.advance_faults(duration);
        let is_bootstrapped = |core: &Vec<String>| self.scenario.is_bootstrapped(&self.view(core));
        let core = self.plan.viable_core().filter(|core| self.scenario.is_replicated() && is_bootstrapped(core));
        if let Some(core) = core {
            self.heal_only(&core);
            self.run_stage(Stage::Core, "the core has healed", self.plan.core_liveness, &core)?;
            self.run_stage(Stage::CoreService, "the core is asked to serve", self.plan.core_liveness, &core)?;
        }
        self.advance_faults(Duration::MAX);
        let all = self.plan.server_hosts();
        self.run_stage(Stage::Heal, "the faults have ended", self.plan.liveness, &all)?;
        self.run_idle_period()?;
        self.run_stage(Stage::Service, "fresh sends are due", self.plan.liveness, &all)?;
        self.enter_stage(Stage::Stop, "stop");
        let stop_timeout = Millis(CLIENT_STOP_TIMEOUT.as_millis() as u64);
        self.step_until(stop_timeout, "the clients are told to stop", |runner| runner.hosts.check_clients_exited())?;
        let cleanup_timeout = cleanup_timeout(&self.plan);
        self.step_until(cleanup_timeout, "all clients have left", |runner| {
            runner.scenario.check_released(&runner.view(&all))?;
            let members = runner.hosts.running().filter(|host| !host.should_leave && !host.has_retired());
            runner.oracle.check_released(&members.map(|host| host.name.as_str()).collect::<Vec<_>>())
        })?;
        let reclaim_timeout = Millis(RECLAIM_TIMEOUT.0 + cleanup_timeout.0 + 2 * self.plan.mix.idle_delay_ms);
        self.step_until(reclaim_timeout, "the servers have become idle", |runner| {
            let view = runner.view(&all);
            let mut drives = runner.hosts.running().filter_map(|host| Some((&host.name, host.drive.as_ref()?)));
            drives.try_for_each(|(name, drive)| runner.scenario.check_space(&view, name, drive))
        })?;
        self.check_final_disk()?;
        match self.hosts.drives().find_map(Drive::leaked_temp_file) {
            None => Ok(()),
            Some(file) => {
                let text =
                    format!("temporary file {file} was created while earlier ones were neither finished nor removed");
                Err(Verdict::Safety(vec![Violation { guarantee: Guarantee::Bounded, text }]))
            }
        }
    }

    /// Runs the plan's idle period, with no sends and no faults.
    fn run_idle_period(&mut self) -> Result<(), Verdict> {
        let idle = Duration::from_millis(self.plan.mix.idle_period_ms);
        let (settled, until) = (self.sim.elapsed() + IDLE_SETTLE_TIME.min(idle), self.sim.elapsed() + idle);
        while self.sim.elapsed() < until {
            self.is_idle = self.sim.elapsed() >= settled;
            self.step()?;
        }
        self.is_idle = false;
        Ok(())
    }

    fn view(&self, healthy: &[String]) -> ClusterView {
        ClusterView { observed: self.context.observed(), plan: self.plan.clone(), healthy: healthy.to_vec() }
    }

    /// Enters `stage` and steps until its conditions hold or `bound` expires.
    fn run_stage(&mut self, stage: Stage, since: &str, bound: Millis, healthy: &[String]) -> Result<(), Verdict> {
        self.enter_stage(stage, since);
        self.step_until(bound, since, |runner| {
            runner.progress.check(runner.journal, stage)?;
            runner.hosts.check_servers_running(healthy)?;
            let view = runner.view(healthy);
            if stage != Stage::Core && stage != Stage::CoreService {
                runner.reconcile_membership(&view);
                runner.check_removed_servers_exited(&view)?;
            } else if runner.has_partly_reachable_leader() {
                return Ok(());
            }
            runner.scenario.check_converged(&view)
        })
    }

    /// Passes the events of the last step to the oracle, and to the faults and disk copies that wait for them.
    fn check_events(&mut self) -> Result<(), Verdict> {
        for observed in self.context.take_unread_events() {
            let host = self.hosts.find(&observed.host);
            if self.scenario.is_replicated() {
                self.faults.on_event(&observed.event);
                if let Some(at) = host {
                    self.restarts.on_event(at, &observed.event);
                }
            }
            let drive = host.and_then(|at| self.hosts.at(at).drive.as_ref());
            if let (Some(drive), ServerEvent::DamageFound { .. }) = (drive, &observed.event) {
                drive.mark_damaged_if_unreadable();
            }
            let has_undamaged_disk = drive.is_some_and(Drive::is_undamaged);
            let has_disk_errors = drive.is_some_and(Drive::has_failed);
            self.oracle.check_event(
                &observed,
                EventContext { now: self.sim.elapsed(), is_idle: self.is_idle, has_undamaged_disk, has_disk_errors },
            )?;
        }
        self.context.take_violation().map_or(Ok(()), |violation| Err(Verdict::Safety(vec![violation])))
    }

    /// Passes the journal entries of the last step to the oracle.
    fn check_journal(&mut self) -> Result<(), Verdict> {
        let result = self.journal.read_from(self.journal_cursor, |entries| {
            self.journal_cursor += entries.len();
            self.oracle.check_journal(entries)
        });
        result.map_err(|violation| Verdict::Safety(vec![violation]))
    }

    fn enter_stage(&mut self, stage: Stage, text: &str) {
        self.context.trace(&Event { kind: "phase", subject: "", fields: &[], text });
        self.journal.record_stage(self.sim.elapsed(), stage);
        self.stages.advance(stage);
    }

    /// Steps until `pending` returns `Ok`, or fails after `bound`. A slow sequential consumer may need longer, so the
    /// bound is multiplied by [`PROGRESS_EXTENSION_FACTOR`] while deliveries continue.
    fn step_until(
        &mut self,
        bound: Millis,
        since: &str,
        pending: impl Fn(&mut Self) -> Result<(), String>,
    ) -> Result<(), Verdict> {
        let start = self.sim.elapsed();
        let mut next_poll = start;
        let (mut arrivals, mut arrived) = (self.progress.arrivals(), start);
        loop {
            let now = self.sim.elapsed();
            if now >= next_poll {
                next_poll += POLL_INTERVAL;
                let status = pending(self);
                if self.progress.arrivals() != arrivals {
                    (arrivals, arrived) = (self.progress.arrivals(), now);
                }
                let bound_now =
                    Duration::from(bound) * if now < arrived + PROGRESS_WINDOW { PROGRESS_EXTENSION_FACTOR } else { 1 };
                match status {
                    Ok(()) => return Ok(()),
                    Err(pending) if now >= start + bound_now => {
                        let guarantee = Guarantee::Available;
                        return Err(Verdict::Liveness(format!("{guarantee}: {bound} after {since}, {pending}")));
                    }
                    Err(_) => {}
                }
            }
            self.step()?;
        }
    }

    fn step(&mut self) -> Result<(), Verdict> {
        self.context.sockets(|sockets| sockets.advance(self.sim.elapsed()));
        self.context.set_between_steps(None);
        let stepped = self.sim.step();
        self.context.set_between_steps(Some(self.sim.elapsed()));
        if let [Panicked { host, message }, ..] = &self.context.panics()[..] {
            return Err(Verdict::Crash(format!("a task of {host} panicked: {message}")));
        }
        stepped.map_err(|error| Verdict::Harness(error.to_string()))?;
        self.reap_powered_off_hosts();
        self.reap_stopped_servers();
        self.replace_retired_disks();
        self.supervise_servers();
        let copy = self.take_copy();
        self.journal.read_from(self.journal_cursor, |entries| self.oracle.note_requests(entries));
        self.check_events()?;
        self.check_backups()?;
        self.check_journal()?;
        copy.map_or(Ok(()), |copy| self.check_restart(copy))?;
        self.request_copy();
        self.hosts.unexpected_exit().map_or(Ok(()), |what| Err(Verdict::Crash(what)))
    }
}
