//! The history of a run: what clients did and saw, and what the reference model made of the committed log.
//!
//! A client appends an entry as soon as it knows something. All clients share one journal, so entries are in real-time
//! order and survive client crashes.

pub mod amqp;
mod backup;
mod brief;
mod call;
mod display;
mod gate;
mod health;
mod ledger;
mod quiet;
mod reply;
mod stage;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::messaging::sharing::DeliveryOutcome;

pub use self::backup::Backup;
pub use self::brief::brief;
pub use self::call::{
    Action, ActionKind, BUILDS, Call, CallId, Closing, Connect, DROPPED, Label, Message, RESERVED_CURSOR, Sender,
    SessionOptions, Settle, Source, SubscribeOptions, UNIQUE_KEYS,
};
pub use self::gate::Decided;
pub use self::health::{Health, Pace, RequiredTime, StartedFault};
pub use self::ledger::Applied;
pub use self::quiet::Activity;
pub use self::reply::{Delivery, DeliveryId, Failure, Known, Outcome, Received, Reply, is_answer};
pub use self::stage::Stage;
pub use self::wire::{Hangup, Wire};
use crate::env::context;
use crate::env::network::SocketRecord;
use crate::observed::Observed;
use crate::trace::Event;

/// One process of a client, from start to exit or crash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{client}/{generation}")]
pub struct Process {
    /// The client's name.
    pub client: String,
    /// Counts the client's starts, from 1.
    pub generation: u32,
}

/// Something that a client did or saw.
#[derive(Debug, Clone, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(prefix = "client.", serialize_all = "snake_case")]
pub enum Observation {
    /// A call was started, and may take effect from now on.
    Called(Box<Call>),
    /// A call returned.
    Returned(CallId, Outcome),
    /// The application waits for whatever this consumer receives next.
    Receiving(CallId),
    /// A consumer received something.
    Received(CallId, Received),
    /// The sender of a message received its delivery receipt.
    Receipt(Label, DeliveryOutcome),
    /// Something happened on the socket of this MQTT connection.
    Mqtt(CallId, Wire),
    /// Something happened on the socket of this AMQP connection.
    Amqp(CallId, Box<amqp::Event>),
    /// The operator received an admin task.
    AdminRequested {
        /// Description of the task.
        what: String,
    },
    /// The operator finished or abandoned an admin task.
    AdminFinished {
        /// Description of the task.
        what: String,
        /// Description of the result.
        how: String,
    },
    /// The client has done all that this stage asks of it.
    Finished(Stage),
    /// The process was killed. The runner writes this entry.
    Died,
}

/// One journal entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The simulated time.
    pub at: Duration,
    /// The length of the ledger when this step of the simulation began. Hosts do not see each other's actions within a
    /// step, so the process cannot know of a later log entry.
    pub applied: usize,
    /// The process that wrote the entry.
    pub process: Process,
    /// What the process did or saw.
    pub observation: Observation,
}

/// Everything that the history checkers know about a run.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// What the clients did and saw, oldest first.
    pub entries: Vec<Entry>,
    /// The committed log, oldest first.
    pub ledger: Vec<Arc<Applied>>,
    /// When the last server applied each entry of the ledger. It ends before the first that some server lacks.
    pub applied_everywhere: Vec<Duration>,
    /// What the gates have decided, oldest first.
    pub decisions: Vec<Decided>,
    /// Every socket, by the address of its client. It is filled at the end of the run.
    pub sockets: std::collections::BTreeMap<String, SocketRecord>,
    /// Each request id with the call for which it was made. It is filled at the end of the run.
    pub requests: std::collections::BTreeSet<(restante_proto::RequestId, CallId)>,
    /// What happened to the servers' storage, roles and membership: the time, the server and the event.
    pub server_events: Vec<(Duration, String, restante_runtime::Event)>,
    /// The index of the first committed entry of each term.
    pub terms: std::collections::BTreeMap<u64, u64>,
    /// Whether the run reached its end, so that nothing is still in flight.
    pub complete: bool,
    /// The faults that took effect, oldest first.
    pub faults: Vec<StartedFault>,
    /// When progress was required, and when clients were disturbed.
    pub health: Health,
    /// The start time of each stage after the first.
    pub stages: Vec<(Duration, Stage)>,
}

/// A shared handle for appending to the run's history. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Journal(Arc<Mutex<JournalState>>);

#[derive(Debug, Default)]
struct JournalState {
    history: History,
    calls: u64,
    /// The calls that have not returned, and whose process is alive.
    open_calls: std::collections::BTreeMap<CallId, Process>,
    request_ids: std::collections::BTreeMap<(restante_proto::Name, Option<restante_proto::Name>), u128>,
}

impl Journal {
    /// Appends an entry to the history and to the trace.
    pub fn write(&self, process: &Process, observation: Observation) {
        let at = context::with(|run| {
            let text = format!("{observation:?}");
            let fields = [("life", u64::from(process.generation))];
            run.trace(&Event { kind: (&observation).into(), subject: "", fields: &fields, text: &text });
            run.elapsed()
        });
        let JournalState { history, open_calls, .. } = &mut *self.0.lock();
        match &observation {
            Observation::Called(call) => drop(open_calls.insert(call.id, process.clone())),
            Observation::Returned(id, _) => drop(open_calls.remove(id)),
            Observation::Died => open_calls.retain(|_, owner| owner != process),
            _ => {}
        }
        let at = at.unwrap_or_default();
        let applied = history.ledger.len();
        history.entries.push(Entry { at, applied, process: process.clone(), observation });
    }

    /// Allocates an id for a call.
    pub fn next_call(&self) -> CallId {
        let mut state = self.0.lock();
        state.calls += 1;
        CallId(state.calls)
    }

    /// Allocates a request id for a namespace and a user. Those of different owners collide.
    pub fn next_request_id(&self, owner: (restante_proto::Name, Option<restante_proto::Name>)) -> u128 {
        *self.0.lock().request_ids.entry(owner).and_modify(|id| *id += 1).or_insert(1)
    }

    /// Appends a committed log entry.
    pub(crate) fn record_applied(&self, applied: Applied) {
        self.0.lock().history.ledger.push(Arc::new(applied));
    }

    /// Records a decision of a gate, or an event that may explain a failure of the servers.
    pub(crate) fn record_event(&self, Observed { host, at, event, local_ms, .. }: &Observed) {
        use restante_runtime::Event as E;
        let History { decisions, server_events, .. } = &mut self.0.lock().history;
        let server = host.to_string();
        match event {
            E::Gate { remote, decision } => {
                // The runner of a bridge has no socket to its own server.
                let owner = context::expect(|run| run.socket_records.borrow().get(remote)?.owner);
                let (decision, _) = restante_proto::wire::frame::decode(decision).expect("a server has encoded it");
                let remote = remote.clone();
                let connection = owner.map(CallId);
                let decided =
                    Decided { at: *at, server, local_ms: *local_ms, remote, connection, evicted: None, decision };
                // Servers run through a tick one after another, so their events do not arrive in the order of time.
                decisions.insert(decisions.partition_point(|it| it.at <= *at), decided);
            }
            E::Evicted { remote, by } => {
                let login = decisions.iter_mut().rfind(|it| it.remote == *by).expect("a login comes first");
                login.evicted = Some(remote.clone());
            }
            E::Applied { .. }
            | E::LogAppended(_)
            | E::LogSynced { .. }
            | E::ReadBarrierStarted { .. }
            | E::ReadBarrierPassed { .. } => {}
            _ if host.starts_with("client") || !crate::observed::is_traced(event) => {}
            // Repetitions would crowd out the other events. A probe that recurs is routine.
            E::Probe(_) if server_events.iter().any(|it| (&it.2, &it.1) == (event, &server)) => {}
            _ if server_events.iter().rev().take(8).any(|it| (&it.1, &it.2) == (&server, event)) => {}
            _ => server_events.push((*at, server, event.clone())),
        }
    }

    /// Records that every server has applied the log up to `index`.
    pub(crate) fn record_applied_everywhere(&self, index: u64, at: Duration) {
        let History { ledger, applied_everywhere, .. } = &mut self.0.lock().history;
        let count = ledger.partition_point(|entry| entry.index <= index);
        applied_everywhere.resize(count.max(applied_everywhere.len()), at);
    }

    /// Records that a server has applied an entry of `term`.
    pub(crate) fn record_term(&self, term: u64, index: u64) {
        self.0.lock().history.terms.entry(term).or_insert(index);
    }

    /// Records the start of a stage.
    pub(crate) fn record_stage(&self, at: Duration, stage: Stage) {
        self.0.lock().history.stages.push((at, stage));
    }

    /// The newest committed log entry, with the model's current state.
    pub fn last_applied(&self) -> Option<Arc<Applied>> {
        self.0.lock().history.ledger.last().cloned()
    }

    /// Returns a copy of the history so far.
    pub fn history(&self, complete: bool) -> History {
        History { complete, ..self.0.lock().history.clone() }
    }

    /// Calls `f` with the history so far. It must not use the journal.
    pub fn read<R>(&self, f: impl FnOnce(&History) -> R) -> R {
        f(&self.0.lock().history)
    }
}
