//! Runs a plan: starts the hosts, injects the faults and checks the result.
//!
//! In the *safety* phase, faults are injected while clients send and consume. The *liveness* phase follows in
//! [`Stage`]s. If the plan has a core, the core and the clients heal first; then all faults end.
//!
//! After each healing, clients first send nothing, so that new traffic cannot hide a stuck cluster. They must catch up,
//! and the servers must converge. Then new sends must be accepted and delivered. Finally the oracle checks the clients' history.
//!
//! A wait that exceeds the [liveness bound](Plan::liveness_bound) is only overdue. The plan then runs again, frozen at that
//! moment, and fails if the wait never ends.

mod backups;
mod faults;
mod frozen;
mod health;
mod hosts;
mod object_store;
mod progress;
mod recovery;
mod supervisor;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rand::Rng;
use restante_runtime::Event as ServerEvent;

use self::faults::Faults;
use self::health::HealthRecorder;
use self::hosts::Hosts;
use self::object_store::WatchedStore;
use self::progress::{Pending, Progress};
use self::recovery::Restarts;
use crate::env::context::{Context, Panicked};
use crate::env::disk::Drive;
use crate::env::runtime::SimRuntime;
use crate::guarantee::{Guarantee, Violation};
use crate::history::{CallId, History, Journal, Pace};
use crate::plan::{EPOCH_MS, Plan};
use crate::rng::seeded_rng;
use crate::scenario::{AdminQueue, ClusterView, EventContext, LongWaits, Oracle, Scenario, Stage, Stages};
use crate::trace::coverage::Coverage;
use crate::trace::{Event, Trace, TraceOutput};
pub use crate::verdict::Verdict;

/// In a plan with budgets, a stage may stand still for this many liveness bounds, which outlasts the simulated clients' timeouts.
const STALL_BOUNDS: u32 = 2;
/// How often the runner checks whether a stage is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After this much of an idle period, the cluster must be stable.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(20);
/// After this much of an idle period, TCP keepalive resets the half-open sockets. Protocols with pings notice theirs earlier.
const KEEPALIVE_TIME: Duration = Duration::from_secs(35);

/// The verdict and statistics of a run.
#[derive(Debug)]
pub struct Outcome {
    /// Whether the run passed, or how it failed.
    pub verdict: Verdict,
    /// The waits that were overdue but do end.
    pub slow: Vec<Violation>,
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
    /// Coverage probe hits.
    pub coverage: Coverage,
    /// Number of disk operations outside `restante_runtime::blocking`, such as the state machine's reads of its
    /// checkpoint. They take no simulated time.
    pub operations_outside_blocking: u64,
    /// Number of requests to the object store during the idle period, once the cluster has settled.
    pub idle_store_requests: u64,
}

/// Runs `plan` with `scenario` on the hosts. If it fails only once it is frozen, the outcome has the history of the frozen run.
pub fn run(plan: &Plan, scenario: &dyn Scenario, lines: TraceOutput) -> Outcome {
    let outcome = run_once(plan, scenario, lines);
    if outcome.verdict == Verdict::Passed
        && plan.freezes_at().is_none()
        && let Some(Outcome { verdict, history, .. }) = frozen::find_failure(plan, scenario, &outcome.slow)
    {
        return Outcome { verdict, history, ..outcome };
    }
    outcome
}

/// Like [`run`], but takes every overdue wait for a slow one.
fn run_once(plan: &Plan, scenario: &dyn Scenario, lines: TraceOutput) -> Outcome {
    let variant = scenario.variant(plan);
    let scenario = variant.as_deref().unwrap_or(scenario);
    let installed = Context::install(plan, Trace::new(lines));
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
        health: HealthRecorder::new(&plan),
        restarts: Restarts::new(&plan),
        object_store: WatchedStore::default(),
        journal: &journal,
        stages: &stages,
        admin_tasks: AdminQueue::default(),
        scenario,
        plan: plan.clone(),
        oracle: scenario.oracle(&plan, &journal),
        journal_cursor: 0,
        ledger_cursor: 0,
        is_idle: false,
        is_quiet: false,
        slow_stages: Vec::new(),
    };
    let ended = catch_unwind(AssertUnwindSafe(|| runner.run())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(Verdict::Harness(text.unwrap_or_else(|| "the simulator panicked".to_owned())))
    });
    let simulated = runner.sim.elapsed();
    let history = runner.history(ended.is_ok());
    let LongWaits { over_budget, overdue } = runner.oracle.long_waits(&history);
    let verdict = match ended {
        // The clients of a frozen run repeat their calls, which the checkers of a history do not expect.
        Err(verdict) if stages.is_frozen() => verdict,
        ended => final_verdict(context, ended, &history, &*runner.oracle, over_budget),
    };
    let slow = overdue.into_iter().map(|it| it.violation).chain(std::mem::take(&mut runner.slow_stages)).collect();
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
    let idle_store_requests = runner.object_store.idle_requests;
    drop(runner);
    Outcome {
        verdict,
        slow,
        hash,
        events,
        simulated,
        history,
        lines,
        coverage,
        operations_outside_blocking,
        idle_store_requests,
    }
}

/// Picks the most informative failure: a panic, then a disagreement, then a safety violation, then a liveness timeout.
fn final_verdict(
    context: &Context,
    ended: Result<(), Verdict>,
    history: &History,
    oracle: &dyn Oracle,
    over_budget: Vec<Violation>,
) -> Verdict {
    if let [Panicked { host, message }, ..] = &context.panics()[..] {
        return Verdict::Crash(format!("a task of {host} panicked: {message}"));
    }
    if matches!(ended, Err(Verdict::Disagreement(_) | Verdict::Safety(_))) {
        return ended.err().unwrap_or(Verdict::Passed);
    }
    let violations = oracle.check_safety(history);
    if !violations.is_empty() {
        return Verdict::Safety(violations);
    }
    match (ended, over_budget.into_iter().next()) {
        // The first wait that was too long says more than the stage that it held up.
        (Ok(()) | Err(Verdict::Liveness(_)), Some(wait)) => Verdict::Liveness(wait),
        (ended, _) => ended.err().unwrap_or(Verdict::Passed),
    }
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
    health: HealthRecorder,
    restarts: Restarts,
    object_store: WatchedStore,
    journal: &'a Journal,
    stages: &'a Stages,
    /// Tasks queued for the operator.
    admin_tasks: AdminQueue,
    scenario: &'a dyn Scenario,
    plan: Arc<Plan>,
    oracle: Box<dyn Oracle>,
    /// Number of journal entries already checked.
    journal_cursor: usize,
    /// The same for the ledger.
    ledger_cursor: usize,
    /// Set during the part of an idle period in which the cluster must be stable.
    is_idle: bool,
    /// Set while it is also quiet.
    is_quiet: bool,
    /// The stages that stood still for longer than the liveness bound.
    slow_stages: Vec<Violation>,
}

impl Runner<'_> {
    fn probe_half_open(&self) {
        self.context.sockets(|all| all.probe_half_open(self.plan.has(crate::plan::Feature::Bridges)));
    }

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
        if let Some(core) = self.plan.viable_core().filter(is_bootstrapped) {
            self.heal_only(&core);
            self.run_stage(Stage::Core, "the core has healed", &core)?;
            self.run_stage(Stage::CoreService, "the core is asked to serve", &core)?;
        }
        self.advance_faults(Duration::MAX);
        let all = self.plan.server_hosts();
        self.run_stage(Stage::Heal, "the faults have ended", &all)?;
        self.run_idle_period()?;
        self.run_stage(Stage::Service, "fresh sends are due", &all)?;
        self.enter_stage(Stage::Stop, "stop");
        self.step_until("the clients are told to stop", |runner| {
            runner.probe_half_open();
            if let Some(activity) = runner.journal.activity(Duration::ZERO) {
                let violation =
                    Violation::new(Guarantee::Bounded, format!("the cluster does not become quiet: {activity}"));
                // The model requires each entry to advance unfinished work.
                return Err(Pending {
                    violation,
                    advanced: runner.journal.last_applied().map_or(Duration::ZERO, |it| it.at),
                });
            }
            runner.check_cleaned_up(&all).map_err(|text| runner.progress.for_servers(text))
        })?;
        self.check_final_disk()?;
        self.check_restores()?;
        match self.hosts.drives().find_map(Drive::leaked_temp_file) {
            None => Ok(()),
            Some(file) => {
                let text =
                    format!("temporary file {file} was created while earlier ones were neither finished nor removed");
                Err(Verdict::Safety(vec![Violation::new(Guarantee::Bounded, text)]))
            }
        }
    }

    /// Runs the plan's idle period, with no sends and no faults.
    fn run_idle_period(&mut self) -> Result<(), Verdict> {
        let start = self.sim.elapsed();
        let round_trip = self.plan.round_trip();
        let mut active_at = start;
        while self.sim.elapsed() < start + Duration::from_millis(self.plan.mix.idle_period_ms) {
            let now = self.sim.elapsed();
            if now >= start + KEEPALIVE_TIME {
                self.probe_half_open();
            }
            if self.journal.activity(round_trip).is_some() {
                active_at = now;
            }
            self.is_idle = now >= start + IDLE_SETTLE_TIME;
            self.is_quiet = self.is_idle && now > active_at + round_trip;
            self.step()?;
        }
        self.is_idle = false;
        self.is_quiet = false;
        Ok(())
    }

    /// The history so far. It is `complete` if nothing is still in flight.
    fn history(&self, complete: bool) -> History {
        let faults = self.faults.started();
        let is_drained =
            self.journal.last_applied().is_some_and(|it| it.state.servers.members.values().any(|it| it.drained));
        let health = self.health.clone().finish(&faults, is_drained, self.sim.elapsed());
        let sockets = self.context.socket_records.borrow().clone();
        let requests = self.context.requests.borrow().iter().map(|(id, call)| (*id, CallId(*call))).collect();
        History { faults, health, sockets, requests, ..self.journal.history(complete) }
    }

    fn view(&self, healthy: &[String]) -> ClusterView {
        ClusterView { observed: self.context.observed(), plan: self.plan.clone(), healthy: healthy.to_vec() }
    }

    /// Enters `stage`, and steps until the clients have finished it and the `healthy` servers have converged.
    fn run_stage(&mut self, stage: Stage, since: &str, healthy: &[String]) -> Result<(), Verdict> {
        self.enter_stage(stage, since);
        self.step_until(since, |runner| {
            runner.progress.check_clients(stage)?;
            runner.check_converged(stage, healthy).map_err(|text| runner.progress.for_servers(text))
        })
    }

    fn check_converged(&mut self, stage: Stage, healthy: &[String]) -> Result<(), String> {
        self.hosts.check_servers_running(healthy)?;
        let view = self.view(healthy);
        if stage >= Stage::Heal {
            self.reconcile_membership(&view);
            self.check_removed_servers_exited(&view)?;
        } else if self.has_partly_reachable_leader() {
            return Ok(());
        } else {
            let mut down = self.plan.servers.clone();
            down.retain(|server| self.hosts.find(server).is_some_and(|at| self.hosts.at(at).down > 0));
            self.scenario.check_replaced(&view, &down)?;
        }
        self.scenario.check_converged(&view)
    }

    /// Checks that the clients have exited, and that `servers` have released their memory and disk space.
    fn check_cleaned_up(&self, servers: &[String]) -> Result<(), String> {
        self.hosts.check_clients_exited()?;
        let view = self.view(servers);
        self.scenario.check_released(&view)?;
        self.check_store_is_current()?;
        self.check_connections_ended()?;
        let members = self.hosts.running().filter(|host| !host.should_leave && !host.has_retired());
        self.oracle.check_released(&members.map(|host| host.name.as_str()).collect::<Vec<_>>())?;
        let mut drives = self.hosts.running().filter_map(|host| Some((&host.name, host.drive.as_ref()?)));
        drives.try_for_each(|(name, drive)| self.scenario.check_space(&view, name, drive))
    }

    fn check_connections_ended(&self) -> Result<(), String> {
        let last = self.journal.last_applied();
        let stale = last.iter().flat_map(|it| it.state.connections.values()).next();
        stale.map_or(Ok(()), |it| Err(format!("an AMQP connection outlives its socket: {}", it.label.name)))
    }

    /// Passes the events of the last step to the oracle, and to the faults and disk copies that wait for them.
    fn check_events(&mut self) -> Result<(), Verdict> {
        for observed in self.context.take_unread_events() {
            let host = self.hosts.find(&observed.host);
            self.journal.record_event(&observed);
            self.faults.on_event(&observed.event);
            self.health.on_event(&observed.host, &observed.event, self.sim.elapsed());
            self.progress.on_event(&observed.event, self.sim.elapsed());
            if let Some(at) = host {
                self.restarts.on_event(at, &observed.event);
            }
            let drive = host.and_then(|at| self.hosts.at(at).drive.as_ref());
            if let (Some(drive), ServerEvent::DamageFound { .. }) = (drive, &observed.event) {
                drive.mark_damaged_if_unreadable();
            }
            let has_undamaged_disk = drive.is_some_and(Drive::is_undamaged);
            let has_disk_errors = drive.is_some_and(Drive::has_failed);
            let Self { is_idle, is_quiet, .. } = *self;
            let context =
                EventContext { now: self.sim.elapsed(), is_idle, is_quiet, has_undamaged_disk, has_disk_errors };
            self.oracle.check_event(&observed, context)?;
        }
        self.context.take_violation().map_or(Ok(()), |violation| Err(Verdict::Safety(vec![violation])))
    }

    /// Updates the progress and the health after a step.
    fn record_step(&mut self) {
        self.journal.read(|history| {
            history.entries[self.journal_cursor..].iter().for_each(|entry| self.progress.on_entry(entry));
            self.journal_cursor = history.entries.len();
            if self.plan.mix.fanout_limit > 0 {
                let deferring = history.ledger[self.ledger_cursor..].iter().filter(|entry| entry.defers_send());
                deferring.for_each(|entry| self.health.on_deferred_send(entry.at));
            }
            self.ledger_cursor = history.ledger.len();
        });
        for host in self.context.failed_accepts.take() {
            self.health.on_failed_accept(&host, self.sim.elapsed());
        }
        if self.health.is_stale {
            for pace in [Pace::Fast, Pace::Slow] {
                self.health.update(pace, &self.impairments(pace), self.sim.elapsed());
            }
        }
    }

    fn enter_stage(&mut self, stage: Stage, text: &str) {
        self.context.trace(&Event { kind: "phase", subject: "", fields: &[], text });
        self.journal.record_stage(self.sim.elapsed(), stage);
        self.stages.advance(stage);
    }

    /// Steps until `check` passes. The faults and the workload stand still meanwhile, so the run fails if that never happens.
    ///
    /// A consumer that takes one message at a time may need any number of bounds. That is no livelock as long as the
    /// backlog keeps falling to new lows, which it cannot do for ever.
    fn step_until(&mut self, since: &str, check: impl Fn(&mut Self) -> Result<(), Pending>) -> Result<(), Verdict> {
        let start = self.sim.elapsed();
        let bound = self.plan.liveness_bound();
        let frozen_time = self.plan.frozen_time();
        let stall_limit = if self.plan.has_budgets() { STALL_BOUNDS * bound } else { frozen_time };
        let mut lowest_backlog = usize::MAX;
        let mut lowest_at = start;
        let mut is_slow = false;
        while let Err(Pending { violation, advanced }) = check(self) {
            let now = self.sim.elapsed();
            let backlog = self.backlog();
            if backlog < lowest_backlog {
                lowest_backlog = backlog;
                lowest_at = now;
            }
            let stalled = now.saturating_sub(advanced.max(start));
            let describe = || {
                let state = if stalled > bound { "stalled" } else { "in a livelock" };
                let text =
                    format!("{} ({state} {:.3?} after {since}; the bound is {bound:.3?})", violation.text, now - start);
                Violation { text, ..violation.clone() }
            };
            if stalled > stall_limit || now > lowest_at + frozen_time {
                return Err(Verdict::Liveness(describe().at(now)));
            }
            if stalled > bound && !std::mem::replace(&mut is_slow, true) {
                self.slow_stages.push(Violation { at: None, ..describe() });
            }
            while self.sim.elapsed() < now + POLL_INTERVAL {
                self.step()?;
            }
        }
        Ok(())
    }

    /// The number of messages in all inboxes and queues, according to the model. Held copies count, so that their release does not raise it.
    fn backlog(&self) -> usize {
        self.journal.last_applied().map_or(0, |applied| {
            let consumed = applied.state.destinations.values().filter(|it| it.role != restante_model::Role::Topic);
            consumed.map(|it| it.messages.count() as usize).sum::<usize>() + applied.state.held_copies.size()
        })
    }

    /// Takes one step. At the time at which the plan freezes, it instead finishes the run, and fails with its verdict.
    fn step(&mut self) -> Result<(), Verdict> {
        if self.plan.freezes_at().is_some_and(|at| at <= self.sim.elapsed()) && !self.stages.is_frozen() {
            return Err(self.run_frozen().err().unwrap_or(Verdict::Passed));
        }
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
        self.journal.read(|history| self.oracle.note_requests(&history.entries[self.journal_cursor..]));
        self.check_events()?;
        self.check_backups()?;
        self.check_objects()?;
        self.record_step();
        copy.map_or(Ok(()), |copy| self.check_restart(copy))?;
        self.request_copy();
        self.hosts.unexpected_exit().map_or(Ok(()), |what| Err(Verdict::Crash(what)))
    }
}
