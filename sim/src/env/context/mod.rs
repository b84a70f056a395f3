//! Thread-local state of the current simulation run.
//!
//! Runtime functions such as `restante_runtime::spawn` take no handle, so the simulator finds its state through a
//! thread-local. The runner installs it for the duration of a run, which keeps sequential and parallel runs
//! independent.

mod clock;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use rand::RngExt;
use restante_runtime::Instant;

use self::clock::Clock;
use crate::env::network::SocketRecord;
use crate::env::signal::Signal;
use crate::env::socket::Sockets;
use crate::guarantee::Violation;
use crate::observed::{self, Observed, ServerState};
use crate::plan::Plan;
use crate::rng::{SeededRng, seeded_rng};
use crate::trace::{Event, Trace};

/// A host's index in [`Context`]. [`RUNNER`] is the runner itself.
pub(crate) type HostIndex = usize;

/// The pseudo-host that acts between steps: it injects faults, starts hosts and runs checkers.
pub(crate) const RUNNER: HostIndex = 0;

/// A panic in a simulated task. tokio reports a panic only to a caller that joins the task, and most tasks are never
/// joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Panicked {
    /// The host that ran the task.
    pub host: String,
    /// The panic message.
    pub message: String,
}

#[derive(Debug)]
struct HostState {
    name: Rc<str>,
    /// The RNG that the host's own code uses.
    rng: SeededRng,
    /// Draws the scheduling delay of blocking work.
    delay_rng: SeededRng,
    gate: Gate,
    clock: Clock,
    /// The last reading of tokio's clock on this host.
    last_instant: Instant,
    /// Set while incoming snapshots are corrupted; picks the bit to flip.
    snapshot_flip_rng: Option<SeededRng>,
    /// Raised and replaced whenever the disk's sync delay decreases.
    disk_speedup: Signal,
    /// Until this time the host may legitimately report a slow disk.
    disk_slow_until: Duration,
    /// Added to the host's original port.
    port_offset: u16,
}

/// Every server reports its digest after each log entry whose index is a multiple of this.
const DIGEST_INTERVAL: u64 = 32;
/// A disk wait of at least this duration counts as slow.
const SLOW_DISK_THRESHOLD: Duration = Duration::from_millis(100);
/// How long after a slow disk wait a server may still report it.
const SLOW_DISK_GRACE: Duration = Duration::from_secs(3);

/// Simulated time spent on the disk operations of one blocking call.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskCost {
    pub(crate) total: Duration,
    /// The part of `total` caused by a `slow-sync` fault.
    pub(crate) slowed: Duration,
    /// Whether a `stuck-sync` fault held a sync until a fixed time.
    pub(crate) stalled: bool,
}

/// Suspends a host's tasks, since turmoil cannot pause a host.
#[derive(Debug, Default)]
struct Gate {
    /// The process is paused and will resume.
    paused: bool,
    /// The machine lost power during this step. The runner takes the host down afterwards.
    dead: bool,
    /// Incremented each time the gate closes, so that a task registers its waker only once per closing.
    close_count: u64,
    wakers: Vec<Waker>,
}

impl Gate {
    fn is_closed(&self) -> bool {
        self.paused || self.dead
    }
}

#[derive(Debug)]
pub(crate) struct Context {
    seed: u64,
    /// Range of the delay before blocking work starts.
    blocking_delay_ms: RangeInclusive<u64>,
    trace: RefCell<Option<Trace>>,
    hosts: RefCell<Vec<HostState>>,
    current: Cell<HostIndex>,
    /// The simulated time while the runner acts between steps. Destructors run by a crash are outside any runtime,
    /// where tokio's clock would return real time.
    between_steps: Cell<Option<Duration>>,
    last_time: Cell<Duration>,
    in_blocking: Cell<bool>,
    cost: Cell<DiskCost>,
    outside_blocking: Cell<u64>,
    panics: RefCell<Vec<Panicked>>,
    sockets: RefCell<Sockets>,
    /// Maximum extra duration of a checkpoint sync.
    checkpoint_sync_ms: u64,
    /// What each host last reported about itself.
    observed: RefCell<BTreeMap<HostIndex, ServerState>>,
    /// The first violation that a workload detected itself.
    violation: RefCell<Option<Violation>>,
    /// Index of the last log entry whose effects a server has reported.
    last_reported_entry: Cell<u64>,
    /// Observed events that the runner has not checked yet.
    unread_events: RefCell<Vec<Observed>>,
    /// The hosts whose connections a server failed to accept in this step.
    pub(crate) failed_accepts: RefCell<Vec<String>>,
    /// Every connection, by the address of the end that has opened it.
    pub(crate) socket_records: RefCell<BTreeMap<String, SocketRecord>>,
    /// The call of the workload that is being polled.
    pub(crate) current_call: Cell<Option<u64>>,
    /// Each request id with the call for which it was made. The ids of different users may be equal.
    pub(crate) requests: RefCell<BTreeSet<(u128, u64)>>,
}

thread_local! {
    static CONTEXT: RefCell<Option<Rc<Context>>> = const { RefCell::new(None) };
}

/// Removes the context from the thread when dropped, including after a panic.
#[derive(Debug)]
pub(crate) struct ContextGuard(pub(crate) Rc<Context>);

impl Drop for ContextGuard {
    fn drop(&mut self) {
        CONTEXT.with(|slot| slot.borrow_mut().take());
    }
}

/// Calls `f` with this thread's context. Returns `None` outside a run.
pub(crate) fn with<R>(f: impl FnOnce(&Context) -> R) -> Option<R> {
    // `f` may re-enter. Nested shared borrows are safe because the slot changes only before and after a run.
    CONTEXT.try_with(|slot| slot.borrow().as_deref().map(f)).ok().flatten()
}

/// Like [`with`], but panics outside a run.
pub(crate) fn expect<R>(f: impl FnOnce(&Context) -> R) -> R {
    match with(f) {
        Some(value) => value,
        None => panic!("the simulated runtime was used outside a run; start one with restante_sim::run"),
    }
}

/// Calls `f` with the context removed, so that its disk operations take no simulated time and leave no trace events.
pub(crate) fn outside<R>(f: impl FnOnce() -> R) -> R {
    struct Restore(Option<Rc<Context>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CONTEXT.with(|slot| *slot.borrow_mut() = self.0.take());
        }
    }
    let _restore = Restore(CONTEXT.with(|slot| slot.borrow_mut().take()));
    f()
}

impl Context {
    pub(crate) fn install(plan: &Plan, trace: Trace) -> ContextGuard {
        let context = Rc::new(Self {
            seed: plan.seed,
            blocking_delay_ms: plan.blocking_delay.start().0..=plan.blocking_delay.end().0,
            trace: RefCell::new(Some(trace)),
            hosts: RefCell::default(),
            current: Cell::new(RUNNER),
            between_steps: Cell::new(Some(Duration::ZERO)),
            last_time: Cell::default(),
            in_blocking: Cell::default(),
            cost: Cell::default(),
            outside_blocking: Cell::default(),
            panics: RefCell::default(),
            sockets: RefCell::new(Sockets::new(plan)),
            checkpoint_sync_ms: plan.mix.checkpoint_sync_ms,
            observed: RefCell::default(),
            violation: RefCell::default(),
            last_reported_entry: Cell::new(0),
            unread_events: RefCell::default(),
            failed_accepts: RefCell::default(),
            socket_records: RefCell::default(),
            current_call: Cell::default(),
            requests: RefCell::default(),
        });
        let runner = context.add_host("-");
        assert_eq!(runner, RUNNER);
        CONTEXT.with(|slot| {
            let before = slot.borrow_mut().replace(context.clone());
            assert!(before.is_none(), "simulation runs cannot be nested");
        });
        ContextGuard(context)
    }

    #[expect(clippy::disallowed_methods, reason = "the host's first reading replaces this one")]
    pub(crate) fn add_host(&self, name: &str) -> HostIndex {
        self.sockets.borrow_mut().add_host(name);
        let mut hosts = self.hosts.borrow_mut();
        hosts.push(HostState {
            name: name.into(),
            rng: seeded_rng(self.seed, &format!("draws of {name}")),
            delay_rng: seeded_rng(self.seed, &format!("delays of {name}")),
            gate: Gate::default(),
            clock: Clock::ACCURATE,
            last_instant: Instant::now(),
            snapshot_flip_rng: None,
            disk_speedup: Signal::default(),
            disk_slow_until: Duration::ZERO,
            port_offset: 0,
        });
        hosts.len() - 1
    }

    /// Makes `host` listen on its original port plus `offset`.
    pub(crate) fn set_port_offset(&self, host: HostIndex, offset: u16) {
        self.hosts.borrow_mut()[host].port_offset = offset;
    }

    /// The offset of a host's port from its original one.
    pub(crate) fn port_offset(&self, name: &str) -> u16 {
        self.hosts.borrow().iter().find(|host| &*host.name == name).map_or(0, |host| host.port_offset)
    }

    /// Makes `host` the current one until the guard is dropped.
    pub(crate) fn enter(&self, host: HostIndex) -> HostGuard<'_> {
        HostGuard { context: self, previous: self.current.replace(host) }
    }

    pub(crate) fn current(&self) -> HostIndex {
        self.current.get()
    }

    pub(crate) fn current_name(&self) -> Rc<str> {
        self.hosts.borrow()[self.current.get()].name.clone()
    }

    /// Sets the time to `Some` while the runner acts, and to `None` while turmoil steps.
    pub(crate) fn set_between_steps(&self, at: Option<Duration>) {
        self.between_steps.set(at);
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let now = self.between_steps.get().or_else(turmoil::sim_elapsed).unwrap_or(self.last_time.get());
        self.last_time.set(now);
        now
    }

    /// Reads tokio's clock on the current host. Between steps that would be real time, so the last reading is repeated.
    #[expect(clippy::disallowed_methods, reason = "this implements the runtime")]
    pub(crate) fn instant(&self) -> Instant {
        let last = &mut self.hosts.borrow_mut()[self.current.get()].last_instant;
        if self.between_steps.get().is_none() {
            *last = Instant::now();
        }
        *last
    }

    /// Turns corruption of the snapshots that `host` receives on or off.
    pub(crate) fn flip_snapshots(&self, host: HostIndex, enabled: bool) {
        let host = &mut self.hosts.borrow_mut()[host];
        if enabled != host.snapshot_flip_rng.is_some() {
            host.snapshot_flip_rng = enabled.then(|| seeded_rng(self.seed, &format!("flips of {}", host.name)));
        }
    }

    /// Calls `f` with the current host's snapshot corruption RNG, if corruption is on.
    pub(crate) fn draw_flip<R>(&self, f: impl FnOnce(&mut SeededRng) -> R) -> Option<R> {
        self.hosts.borrow_mut()[self.current.get()].snapshot_flip_rng.as_mut().map(f)
    }

    /// Calls `f` with the run's sockets, then traces what happened and wakes the tasks that can continue.
    pub(crate) fn sockets<R>(&self, f: impl FnOnce(&mut Sockets) -> R) -> R {
        let (result, effects) = {
            let mut sockets = self.sockets.borrow_mut();
            (f(&mut sockets), sockets.take_effects())
        };
        for (host, kind, label) in &effects.events {
            self.trace_as(host, &Event::new(kind, label, &[]));
        }
        effects.wake.into_iter().for_each(Waker::wake);
        result
    }

    /// Counts the open connections that the current host accepted.
    pub(crate) fn accepted_connections(&self) -> usize {
        self.sockets.borrow().accepted_connections(self.current.get())
    }

    /// Adds an event to the trace, attributed to the current host.
    pub(crate) fn trace(&self, event: &Event<'_>) {
        self.trace_as(&self.current_name(), event);
    }

    pub(crate) fn trace_as(&self, host: &str, event: &Event<'_>) {
        let at = self.elapsed();
        if let Some(trace) = self.trace.borrow_mut().as_mut() {
            trace.add(at, host, event);
        }
    }

    /// Passes bytes written to a connection to the recorder, if the run is being recorded.
    pub(crate) fn record_write(&self, host: &str, connection: &str, bytes: &[u8]) {
        if let Some(recorder) = self.trace.borrow().as_ref().and_then(Trace::recorder) {
            recorder.write(self.elapsed(), host, connection, bytes);
        }
    }

    /// Adds an option that a client drew to the run's coverage.
    pub(crate) fn record_option(&self, option: &'static str) {
        if let Some(trace) = self.trace.borrow_mut().as_mut() {
            trace.record_option(option);
        }
    }

    /// Records a log line of the current host, if the run is being recorded.
    pub(crate) fn log(&self, level: &'static str, line: String) {
        if let Some(recorder) = self.trace.borrow().as_ref().and_then(Trace::recorder) {
            recorder.log(self.elapsed(), &self.current_name(), level, line);
        }
    }

    /// Ends the trace. Later events, such as those from destructors, are dropped.
    pub(crate) fn take_trace(&self) -> Option<Trace> {
        self.trace.borrow_mut().take()
    }

    /// Calls `f` with the current host's RNG.
    pub(crate) fn draw<R>(&self, f: impl FnOnce(&mut SeededRng) -> R) -> R {
        f(&mut self.hosts.borrow_mut()[self.current.get()].rng)
    }

    /// Draws how long the current host's blocking work waits for a thread.
    pub(crate) fn draw_blocking_delay(&self) -> Duration {
        let delays = &mut self.hosts.borrow_mut()[self.current.get()].delay_rng;
        Duration::from_millis(delays.random_range(self.blocking_delay_ms.clone()))
    }

    /// Runs blocking work inline, and returns its result and the simulated time its disk operations took.
    pub(crate) fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> (T, DiskCost) {
        let outer = (self.in_blocking.replace(true), self.cost.take());
        let value = work();
        self.in_blocking.set(outer.0);
        (value, self.cost.replace(outer.1))
    }

    /// The plan's `checkpoint-sync-ms` setting.
    pub(crate) fn checkpoint_sync_ms(&self) -> u64 {
        self.checkpoint_sync_ms
    }

    /// Charges a disk operation's duration to the current blocking call.
    pub(crate) fn add_cost(&self, cost: DiskCost) {
        let DiskCost { total, slowed, stalled } = self.cost.get();
        let stalled = stalled || cost.stalled;
        self.cost.set(DiskCost { total: total + cost.total, slowed: slowed + cost.slowed, stalled });
    }

    /// Records that the current host starts waiting `duration` for its disk.
    pub(crate) fn note_disk_wait(&self, duration: Duration) {
        if duration >= SLOW_DISK_THRESHOLD {
            let until = self.elapsed() + duration + SLOW_DISK_GRACE;
            let known = &mut self.hosts.borrow_mut()[self.current.get()].disk_slow_until;
            *known = (*known).max(until);
        }
    }

    /// Whether the current host has reason to report a stalled disk.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.elapsed() < self.hosts.borrow()[self.current.get()].disk_slow_until
    }

    /// A signal that is raised when the current host's sync delay next decreases.
    pub(crate) fn disk_speedup(&self) -> Signal {
        self.hosts.borrow()[self.current.get()].disk_speedup.clone()
    }

    /// Wakes the tasks of `host` that are waiting for a slow sync.
    pub(crate) fn notify_disk_speedup(&self, host: HostIndex) {
        let signal = std::mem::take(&mut self.hosts.borrow_mut()[host].disk_speedup);
        let _entered = self.enter(host);
        signal.raise();
    }

    /// The start time of the current disk operation. It includes the cost of earlier operations in the same blocking
    /// call, which the call waits out only when it returns.
    pub(crate) fn disk_time(&self) -> Duration {
        self.elapsed() + self.cost.get().total
    }

    /// Counts a disk operation made outside `restante_runtime::blocking`. In production it would block an async worker
    /// thread.
    pub(crate) fn count_disk_operation(&self) {
        if !self.in_blocking.get() {
            self.outside_blocking.set(self.outside_blocking.get() + 1);
        }
    }

    pub(crate) fn operations_outside_blocking(&self) -> u64 {
        self.outside_blocking.get()
    }

    /// Returns whether `host`'s gate is closed. If so, stores `waker`, once per closing; `registered_at` tracks the
    /// last closing.
    pub(crate) fn must_wait(&self, host: HostIndex, registered_at: &mut u64, waker: &Waker) -> bool {
        let gate = &mut self.hosts.borrow_mut()[host].gate;
        if !gate.is_closed() {
            return false;
        }
        if *registered_at != gate.close_count {
            *registered_at = gate.close_count;
            gate.wakers.push(waker.clone());
        }
        true
    }

    pub(crate) fn pause(&self, host: HostIndex) {
        let gate = &mut self.hosts.borrow_mut()[host].gate;
        if !gate.is_closed() {
            gate.close_count += 1;
        }
        gate.paused = true;
    }

    /// Wakes a paused host's tasks in the order in which they were suspended.
    pub(crate) fn resume(&self, host: HostIndex) {
        let wakers = {
            let gate = &mut self.hosts.borrow_mut()[host].gate;
            gate.paused = false;
            if gate.is_closed() { Vec::new() } else { std::mem::take(&mut gate.wakers) }
        };
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Stops all tasks of `host` immediately, in the middle of a step.
    pub(crate) fn kill(&self, host: &str) {
        let mut hosts = self.hosts.borrow_mut();
        if let Some(host) = hosts.iter_mut().find(|h| *h.name == *host) {
            if !host.gate.is_closed() {
                host.gate.close_count += 1;
            }
            host.gate.dead = true;
        }
    }

    pub(crate) fn is_dead(&self, host: HostIndex) -> bool {
        self.hosts.borrow()[host].gate.dead
    }

    /// Reopens the gate after a power loss and drops the stored wakers. A pause that is still active also applies to
    /// the new tasks.
    pub(crate) fn revive(&self, host: HostIndex) {
        // Dropping a waker can drop its task, whose destructor borrows the context again. Release the borrow first.
        let _wakers = {
            let gate = &mut self.hosts.borrow_mut()[host].gate;
            gate.dead = false;
            gate.close_count += 1;
            std::mem::take(&mut gate.wakers)
        };
    }

    pub(crate) fn record_panic(&self, host: HostIndex, message: String) {
        let host = self.hosts.borrow()[host].name.to_string();
        self.trace_as(&host, &Event { kind: "panic", subject: "", fields: &[], text: &message });
        self.panics.borrow_mut().push(Panicked { host, message });
    }

    /// Traces an event of the current host and queues it for the checkers. A request id is only recorded with its call.
    pub(crate) fn observe(&self, event: restante_runtime::Event) {
        match event {
            restante_runtime::Event::ClientRequest { request_id } => {
                return self.requests.borrow_mut().extend(request_id.zip(self.current_call.get()));
            }
            restante_runtime::Event::Proposed { remote, request_id } => {
                let call = self.socket_records.borrow().get(&remote).and_then(|socket| socket.last_call);
                return self.requests.borrow_mut().extend(call.map(|call| (request_id, call)));
            }
            _ => {}
        }
        if observed::is_traced(&event) {
            self.trace(&Event { kind: event.kind(), subject: "", fields: &[], text: &event.to_string() });
        }
        self.observed.borrow_mut().entry(self.current.get()).or_default().update(&event);
        if let restante_runtime::Event::EntryEffects(entry) = &event {
            self.last_reported_entry.set(entry.index);
        }
        let is_accept = matches!(event, restante_runtime::Event::ConnectionAccepted { .. });
        let (ahead, _) = self.clock_drift();
        let observed = Observed {
            host: self.current_name(),
            at: self.elapsed(),
            event,
            local_ms: ((self.elapsed().as_secs_f64() + ahead) * 1000.0).round() as u64,
            slow_disk: self.is_disk_slow(),
            open_connections: if is_accept { self.accepted_connections() } else { 0 },
        };
        self.unread_events.borrow_mut().push(observed);
    }

    /// Fails the run after the current step.
    pub(crate) fn report_violation(&self, violation: Violation) {
        self.trace(&Event { kind: "violation", subject: "", fields: &[], text: &violation.to_string() });
        self.violation.borrow_mut().get_or_insert(violation);
    }

    pub(crate) fn take_violation(&self) -> Option<Violation> {
        self.violation.take()
    }

    /// Returns true until a server has reported log entry `index`, so each entry is reported once.
    pub(crate) fn wants_entry(&self, index: u64) -> bool {
        index > self.last_reported_entry.get()
    }

    /// Whether the current host must report its digest after log entry `index`.
    ///
    /// The first server to apply an entry always does, because recoveries and restores can end at any entry. The others do
    /// after their first entry since a start, and then at regular intervals, because digests are expensive.
    pub(crate) fn wants_digest(&self, index: u64) -> bool {
        let observed = self.observed.borrow();
        let is_first = observed.values().all(|server| server.highest_applied < Some(index));
        let is_new_process = observed.get(&self.current.get()).is_none_or(|server| !server.has_reported_digest);
        is_first || is_new_process || index.is_multiple_of(DIGEST_INTERVAL)
    }

    /// Clears what a host reported about its previous process.
    pub(crate) fn forget_observed(&self, host: HostIndex) {
        self.observed.borrow_mut().entry(host).or_default().restart();
    }

    /// Reads what `host` last reported about itself.
    pub(crate) fn server_state<T>(&self, host: HostIndex, read: impl FnOnce(&ServerState) -> T) -> T {
        read(self.observed.borrow_mut().entry(host).or_default())
    }

    /// Returns the events observed since the last call.
    pub(crate) fn take_unread_events(&self) -> Vec<Observed> {
        self.unread_events.take()
    }

    pub(crate) fn observed(&self) -> BTreeMap<String, ServerState> {
        let hosts = self.hosts.borrow();
        let observed = self.observed.borrow();
        observed.iter().map(|(host, state)| (hosts[*host].name.to_string(), state.clone())).collect()
    }

    pub(crate) fn panics(&self) -> Vec<Panicked> {
        self.panics.borrow().clone()
    }
}

/// Restores the previous current host when dropped.
pub(crate) struct HostGuard<'a> {
    context: &'a Context,
    previous: HostIndex,
}

impl Drop for HostGuard<'_> {
    fn drop(&mut self) {
        self.context.current.set(self.previous);
    }
}
