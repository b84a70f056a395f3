//! Starts, stops, kills and pauses the hosts of a run.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use restante_runtime::{Disk, Host};

use super::{Runner, Verdict};
use crate::env::context::{self, HostIndex, RUNNER};
use crate::env::disk::Drive;
use crate::env::network::SimNetwork;
use crate::env::runtime::Scoped;
use crate::history::{Observation, Process};
use crate::plan::Fault;
use crate::rng::seeded_rng;
use crate::scenario::{ClientContext, ExitError, PORTS, ServerContext, Signal};
use crate::trace::Event;

/// All hosts, servers first, in the plan's order.
#[derive(Debug, Default)]
pub(super) struct Hosts(Vec<SimHost>);

#[derive(Debug)]
pub(super) struct SimHost {
    pub(super) name: String,
    pub(super) index: HostIndex,
    /// `None` for clients.
    pub(super) drive: Option<Drive>,
    /// Number of active faults that keep the host down.
    pub(super) down: u32,
    /// Number of active faults that pause the host.
    pub(super) paused: u32,
    /// Number of times the process has started.
    generation: Rc<Cell<u32>>,
    /// Raised when the process should start. Spares wait for an `add` fault.
    start: Signal,
    /// Raised when the current process learns that its replica was removed.
    retired: Rc<RefCell<Signal>>,
    /// Whether the host should be outside the cluster. `may_retire` stays set after any removal request, and permits
    /// the process to exit.
    pub(super) should_leave: bool,
    pub(super) may_retire: bool,
    /// Whether the host joins an existing cluster, and is therefore configured with every possible server.
    rejoins: Rc<Cell<bool>>,
    /// The process's exit result, once it has exited.
    pub(super) ended: Rc<RefCell<Option<Result<(), ExitError>>>>,
    /// Requests a graceful shutdown of the current process.
    shutdown: Rc<RefCell<Signal>>,
    /// Number of active `stop` faults. `stopped` is set once the process is down because of them.
    stop_faults: u32,
    stopped: bool,
    /// When to restart the process after it exited on a disk error.
    pub(super) restart_at: Option<Duration>,
}

/// The name of the operator's host.
pub(super) const OPERATOR: &str = "operator";

/// How a host goes down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Termination {
    /// The machine loses power. Its peers notice nothing until it is back.
    PowerCut,
    /// The process is killed. The OS closes its connections and keeps its writes.
    Killed,
}

impl Hosts {
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.0.iter().position(|host| host.name == name)
    }

    /// The index by which the run's context knows the host.
    pub(super) fn index_of(&self, name: &str) -> Option<HostIndex> {
        self.find(name).map(|at| self.0[at].index)
    }

    pub(super) fn at(&mut self, at: usize) -> &mut SimHost {
        &mut self.0[at]
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.iter().map(|host| host.name.clone()).collect()
    }

    pub(super) fn servers(&self) -> Vec<usize> {
        (0..self.0.len()).filter(|at| self.0[*at].drive.is_some()).collect()
    }

    /// Servers whose process runs.
    pub(super) fn running(&self) -> impl Iterator<Item = &SimHost> {
        self.0.iter().filter(|host| host.drive.is_some() && host.down == 0 && host.ended.borrow().is_none())
    }

    /// The hosts that are down, paused or told to stop.
    pub(super) fn halted(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|host| host.down + host.paused + host.stop_faults > 0).map(|host| host.name.as_str())
    }

    /// The disks of all servers.
    pub(super) fn drives(&self) -> impl Iterator<Item = &Drive> {
        self.0.iter().filter_map(|host| host.drive.as_ref())
    }

    /// Describes the first server that exited unexpectedly or client that failed, if any.
    pub(super) fn unexpected_exit(&self) -> Option<String> {
        self.0.iter().find_map(|host| {
            let ended = host.ended.borrow();
            if host.shutdown.borrow().is_raised() && *ended == Some(Ok(())) {
                return None;
            }
            if host.has_retired() && !host.may_retire {
                return Some(format!("{} retired its replica although it was never removed", host.name));
            }
            match (ended.as_ref()?, &host.drive) {
                (Err(error), _) => Some(format!("{} ended: {error}", host.name)),
                (Ok(()), Some(_)) => Some(format!("{} exited without a shutdown request", host.name)),
                (Ok(()), None) => None,
            }
        })
    }

    /// Checks that every server in `healthy` that should be running is running.
    pub(super) fn check_servers_running(&self, healthy: &[String]) -> Result<(), String> {
        let runs = |host: &SimHost| host.down == 0 && host.ended.borrow().is_none();
        let should_run = |host: &SimHost| healthy.contains(&host.name) && host.start.is_raised() && !host.has_retired();
        match self.0.iter().find(|host| should_run(host) && !runs(host)) {
            Some(down) => Err(format!("{} is down", down.name)),
            None => Ok(()),
        }
    }

    pub(super) fn check_clients_exited(&self) -> Result<(), String> {
        let open = self.0.iter().filter(|host| host.drive.is_none() && host.ended.borrow().is_none());
        let names: Vec<&str> = open.map(|host| host.name.as_str()).collect();
        if names.is_empty() { Ok(()) } else { Err(format!("{} have not exited", names.join(", "))) }
    }
}

impl SimHost {
    pub(super) fn has_retired(&self) -> bool {
        self.retired.borrow().is_raised()
    }

    /// Number of times the process has started.
    pub(super) fn generation(&self) -> u32 {
        self.generation.get()
    }

    /// Makes the next process join the cluster as a new member.
    pub(super) fn rejoins(&mut self) {
        self.rejoins.set(true);
    }
}

impl Runner<'_> {
    /// Starts a spare's process.
    pub(super) fn start_spare(&mut self, at: usize) {
        let host = self.hosts.at(at);
        let _entered = self.context.enter(host.index);
        host.start.raise();
    }

    pub(super) fn start_all(&mut self) -> Result<(), Verdict> {
        let clients = self.plan.client_names();
        let servers = self.plan.server_hosts();
        let mut names: Vec<&String> = servers.iter().chain(&clients).collect();
        names.sort_unstable();
        names.dedup();
        let unique = names.len() == servers.len() + clients.len() && !servers.iter().any(|name| name == OPERATOR);
        if names.len() > 200 || !unique {
            return Err(Verdict::Harness(
                "a plan can have at most 200 servers, spares and clients, each with a name of its own".to_owned(),
            ));
        }
        for name in servers {
            let sync = self.plan.sync_time.start().0..=self.plan.sync_time.end().0;
            let drive = Drive::new(&name, self.plan.seed, sync);
            self.start_new(name, Some(drive));
        }
        clients.into_iter().for_each(|name| self.start_new(name, None));
        if self.plan.faults.iter().any(|interval| matches!(interval.fault, Fault::Membership(_))) {
            self.start_new(OPERATOR.to_owned(), None);
        }
        Ok(())
    }

    fn start_new(&mut self, name: String, drive: Option<Drive>) {
        let host = SimHost {
            index: self.context.add_host(&name),
            name: name.clone(),
            drive: drive.clone(),
            down: 0,
            paused: 0,
            generation: Rc::default(),
            start: Signal::default(),
            retired: Rc::default(),
            should_leave: self.plan.spares.contains(&name),
            may_retire: false,
            rejoins: Rc::new(Cell::new(self.plan.spares.contains(&name))),
            ended: Rc::default(),
            shutdown: Rc::default(),
            stop_faults: 0,
            stopped: false,
            restart_at: None,
        };
        let index = host.index;
        let generation = host.generation.clone();
        let ended = host.ended.clone();
        let signal = host.shutdown.clone();
        let start = host.start.clone();
        let retirement = host.retired.clone();
        let rejoins = host.rejoins.clone();
        if !self.plan.spares.contains(&name) {
            start.raise();
        }
        let scenario = self.scenario;
        let context = self.context;
        let admin_tasks = self.admin_tasks.clone();
        let plan = self.plan.clone();
        let journal = self.journal.clone();
        let stages = self.stages.clone();
        let store =
            (drive.is_some() && plan.mix.object_bytes > 0).then(|| self.object_store.store.for_server(&name, &plan));
        self.sim.host(name.clone(), move || {
            generation.set(generation.get() + 1);
            ended.replace(None);
            context.forget_observed(index);
            let shutdown = Signal::default();
            signal.replace(shutdown.clone());
            let retired = Signal::default();
            retirement.replace(retired.clone());
            context.trace_as(&name, &Event::new("host.start", "", &[("life", u64::from(generation.get()))]));
            let disk = drive.as_ref().map(|drive| Arc::new(drive.attach()) as Arc<dyn Disk>);
            let object_store = store.clone().map(|store| Arc::new(store) as _);
            let host = Host { network: Arc::new(SimNetwork(None)), disk, object_store };
            let is_server = host.disk.is_some();
            let is_member = drive.as_ref().is_some_and(|drive| drive.files().iter().any(|path| path == "identity"));
            if is_server && generation.get() > 1 {
                let mut rng = seeded_rng(plan.seed, &format!("address of {name}, life {}", generation.get()));
                // Only a member may change its port. Other servers cannot announce a new address, so their peers would
                // need reconfiguring.
                if rng.random_range(0..100) < plan.mix.port_change && is_member {
                    context.set_port_offset(index, rng.random_range(0..PORTS));
                }
            }
            // Attribute the scenario's synchronous setup to this host.
            let entered = context.enter(index);
            let software = if is_server {
                let mut cluster = plan.server_hosts();
                // Two servers that have both moved can find each other only through the operator's list of addresses.
                let is_needed = |server: &str| is_member && context.port_offset(server) > 0;
                cluster.retain(|server| rejoins.get() || plan.servers.contains(server) || is_needed(server));
                scenario.server(ServerContext {
                    name: name.clone(),
                    generation: generation.get(),
                    host,
                    shutdown,
                    max_feature_level: plan.max_feature_level(&name, context.elapsed()),
                    cluster,
                    start: start.clone(),
                    retired,
                    plan: plan.clone(),
                })
            } else {
                let client = ClientContext {
                    process: Process { client: name.clone(), generation: generation.get() },
                    host,
                    plan: plan.clone(),
                    journal: journal.clone(),
                    rng: seeded_rng(plan.seed, &format!("workload of {name}, life {}", generation.get())),
                    stages: stages.clone(),
                };
                let process = if name == OPERATOR {
                    scenario.operator(client, admin_tasks.clone())
                } else {
                    scenario.client(client)
                };
                Box::pin(async { process.await.map_err(ExitError::Other) })
            };
            drop(entered);
            let ended = ended.clone();
            Scoped::new(index, async move {
                ended.replace(Some(software.await));
                // turmoil stops polling the host now, but does not drop its other tasks.
                context::expect(|run| run.sockets(|sockets| sockets.end_process(index)));
                Ok(())
            })
        });
        self.hosts.0.push(host);
    }

    /// Takes a host down, if it is up.
    pub(super) fn take_down(&mut self, at: usize, end: Termination) {
        let host = self.hosts.at(at);
        host.down += 1;
        self.health.is_stale = true;
        // This comes before the crash, whose destructors would otherwise close the connections.
        self.context.sockets(|sockets| match end {
            Termination::PowerCut => sockets.power_off(host.index),
            Termination::Killed => sockets.end_process(host.index),
        });
        if host.down > 1 {
            // The host is already down, but a power cut still loses the unsynced data of a killed process.
            if let (Termination::PowerCut, Some(drive)) = (end, &host.drive) {
                drive.power_cut();
            }
            return;
        }
        let name = host.name.clone();
        let index = host.index;
        let drive = host.drive.clone();
        let generation = host.generation.get();
        assert_eq!(self.context.current(), RUNNER, "faults must be injected between steps");
        let kind = if end == Termination::Killed { "host.killed" } else { "host.power_cut" };
        self.context.trace_as(&name, &Event::new(kind, "", &[("life", u64::from(generation))]));
        match &drive {
            // Revoke disk access before the crash, so that destructors cannot write.
            Some(drive) if end == Termination::Killed => drive.process_died(),
            Some(drive) => drive.power_cut(),
            None => self.journal.write(&Process { client: name.clone(), generation }, Observation::Died),
        }
        self.sim.crash(name);
        self.context.revive(index);
    }

    /// Ends one fault that keeps the host down, and restarts the host if it was the last.
    pub(super) fn bring_up(&mut self, at: usize) {
        let host = self.hosts.at(at);
        assert!(host.down > 0, "{} is not down", host.name);
        host.down -= 1;
        self.health.is_stale = true;
        if host.down == 0 {
            self.context.sockets(|sockets| sockets.power_on(host.index));
            self.sim.bounce(host.name.clone());
        }
    }

    /// Requests a graceful shutdown of a server. Clients ignore `stop` faults.
    pub(super) fn request_stop(&mut self, at: usize) {
        let host = self.hosts.at(at);
        host.stop_faults += 1;
        if host.drive.is_some() {
            let _entered = self.context.enter(host.index);
            host.shutdown.borrow().clone().raise();
        }
    }

    /// Takes down the hosts of servers that have completed a graceful shutdown.
    pub(super) fn reap_stopped_servers(&mut self) {
        for at in self.hosts.servers() {
            let host = self.hosts.at(at);
            let ended = *host.ended.borrow() == Some(Ok(()));
            if ended && host.down == 0 && host.shutdown.borrow().is_raised() {
                if host.stop_faults > 0 {
                    host.stopped = true;
                    self.take_down(at, Termination::Killed);
                } else {
                    // The shutdown outlasted the `stop` fault, so restart immediately.
                    self.take_down(at, Termination::Killed);
                    self.bring_up(at);
                }
            }
        }
    }

    /// Ends a `stop` fault. A server that is still shutting down restarts as soon as it has finished.
    pub(super) fn end_stop_fault(&mut self, at: usize) {
        let host = self.hosts.at(at);
        host.stop_faults -= 1;
        if host.stop_faults == 0 && std::mem::take(&mut host.stopped) {
            self.bring_up(at);
        }
    }

    pub(super) fn pause(&mut self, at: usize) {
        let host = self.hosts.at(at);
        host.paused += 1;
        let index = host.index;
        self.context.pause(index);
    }

    pub(super) fn resume(&mut self, at: usize) {
        let host = self.hosts.at(at);
        host.paused -= 1;
        if host.paused == 0 {
            let index = host.index;
            self.context.resume(index);
        }
    }
}
