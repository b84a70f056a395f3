//! The interface between the generic runner and the software under test.

mod decoder;
mod oracle;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;
use rand::SeedableRng as _;
use restante_proto::monitoring::cluster::VoterCount;
use restante_runtime::event::LogState;
use restante_runtime::{BoxFuture, Disk, Host};
use strum::VariantArray as _;

pub use self::decoder::{FrameDecoder, FrameSummary, SizeDecoder, Traffic};
pub use self::oracle::{EventContext, LongWaits, Oracle, Overdue};
use crate::env::context;
use crate::env::disk::Drive;
use crate::env::object_store::Objects;
pub use crate::env::signal::Signal;
use crate::history::Applied;
pub use crate::history::Stage;
use crate::history::{Journal, Process};
use crate::observed::ServerState;
use crate::plan::Plan;
use crate::rng::SeededRng;
use restante_model::Model;

/// The port on which every server first listens.
const PORT: u16 = 8080;
/// Number of consecutive ports among which a restarting server may move.
pub(crate) const PORTS: u16 = 3;

/// A server's current address.
pub fn address(server: &str) -> String {
    format!("{server}:{}", PORT + context::with(|run| run.port_offset(server)).unwrap_or(0))
}

/// All addresses that a server may have during the run. A client that was down while every server moved would otherwise
/// know none.
pub fn addresses(plan: &Plan, server: &str) -> Vec<String> {
    let count = if plan.mix.port_change > 0 { PORTS } else { 1 };
    (PORT..PORT + count).map(|port| format!("{server}:{port}")).collect()
}

/// The servers and clients to simulate, with hooks for checking them.
pub trait Scenario {
    /// Generates the plan for `seed`, limited to what this scenario tolerates.
    fn plan_for_seed(&self, seed: u64) -> Plan {
        Plan::from_seed(seed)
    }

    /// The scenario that runs `plan` instead of this one, if there is such a scenario.
    fn variant(&self, plan: &Plan) -> Option<Box<dyn Scenario>> {
        let _ = plan;
        None
    }

    /// Runs one server process until the runner stops it. An unrequested exit fails the run, unless an injected disk
    /// error caused it; the runner then restarts the server.
    fn server(&self, context: ServerContext) -> BoxFuture<'static, Result<(), ExitError>>;

    /// Runs one client process. It sends and consumes as the plan says, records
    /// [`crate::history::Observation::Finished`] for each stage, and exits at [`Stage::Stop`].
    fn client(&self, context: ClientContext) -> BoxFuture<'static, Result<(), String>>;

    /// Creates the oracle that checks one run of `plan`.
    fn oracle(&self, plan: &Plan, journal: &Journal) -> Box<dyn Oracle>;

    /// Runs the operator, which executes the tasks in its queue and exits at [`Stage::Stop`]. It is started only if the plan has
    /// admin operations.
    fn operator(&self, context: ClientContext, _tasks: AdminQueue) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            context.stages.reached(Stage::Stop).await;
            Ok(())
        })
    }

    /// Whether bootstrap has finished, so that a majority can serve alone. Bootstrap itself may need all servers.
    fn is_bootstrapped(&self, view: &ClusterView) -> bool {
        let _ = view;
        true
    }

    /// Runs a server's recovery on `disk`, outside the simulation. Log entries are applied while `is_committed(index,
    /// term)` holds. Returns `None` if the scenario does not support this.
    ///
    /// # Errors
    /// Why recovery failed.
    fn restart(
        &self,
        disk: Arc<dyn Disk>,
        server: &str,
        plan: &Plan,
        is_committed: &dyn Fn(u64, u64) -> bool,
    ) -> Option<Result<Recovery, String>> {
        let _ = (disk, server, plan, is_committed);
        None
    }

    /// Restores `backup` outside the simulation, with an RNG seeded by `seed`. Returns `None` if the scenario has no
    /// backups.
    ///
    /// # Errors
    /// Why the backup or the restored state is invalid.
    fn restore_backup(&self, backup: &[u8], seed: u64, plan: &Plan) -> Option<Result<Restored, String>> {
        let _ = (backup, seed, plan);
        None
    }

    /// The last log index that the continuous backup in `objects` can restore for the cluster with this `state`, or 0.
    /// Returns `None` if the scenario has no such backup.
    fn backed_up(&self, objects: Objects, state: &Model) -> Option<u64> {
        let _ = (objects, state);
        None
    }

    /// Restores some points of the continuous backup in `objects`, whose entries are in `ledger`, outside the simulation.
    ///
    /// # Errors
    /// A restore fails, or ends at another entry than it should.
    fn restore_points(
        &self,
        objects: Objects,
        ledger: &[Arc<Applied>],
        seed: u64,
        plan: &Plan,
    ) -> Result<Vec<Restored>, String> {
        let _ = (objects, ledger, seed, plan);
        Ok(Vec::new())
    }

    /// Returns a decoder that describes this scenario's frames in reports.
    fn decoder(&self) -> Box<dyn FrameDecoder> {
        Box::new(SizeDecoder)
    }

    /// The current leader according to server events. Faults on `leader` resolve to it.
    fn leader(&self, view: &ClusterView) -> Option<String> {
        let _ = view;
        None
    }

    /// Whether `server` is a member, according to the most up-to-date server.
    fn is_member(&self, view: &ClusterView, server: &str) -> bool {
        let _ = (view, server);
        false
    }

    /// Checks that the servers have converged to the same last entry and one leader.
    ///
    /// # Errors
    /// What has not converged yet.
    fn check_converged(&self, view: &ClusterView) -> Result<(), String> {
        let _ = view;
        Ok(())
    }

    /// Checks that the servers that are `down` have been relieved of the duties that others can take over.
    ///
    /// # Errors
    /// Which duty still waits for one of them.
    fn check_replaced(&self, view: &ClusterView, down: &[String]) -> Result<(), String> {
        let _ = (view, down);
        Ok(())
    }

    /// Checks that the servers have released all client resources after the clients left.
    ///
    /// # Errors
    /// What is still held.
    fn check_released(&self, view: &ClusterView) -> Result<(), String> {
        let _ = view;
        Ok(())
    }

    /// Checks that `server`, which is idle, has given back the disk space of removed messages.
    ///
    /// # Errors
    /// How much space is still in use.
    fn check_space(&self, view: &ClusterView, server: &str, drive: &Drive) -> Result<(), String> {
        let _ = (view, server, drive);
        Ok(())
    }
}

/// The result of running recovery on a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recovery {
    /// Its disk belongs to no cluster.
    Unjoined,
    /// Recovery quarantined the data, for this reason.
    Quarantined(String),
    /// The server recovered as a cluster member.
    Member {
        /// The replica id on the disk.
        replica_id: u64,
        /// The log and vote that Raft found.
        log: LogState,
        /// The state at the checkpoint, and after the last committed log entry.
        states: Vec<StateDigest>,
        /// The unacked messages in the checkpoint.
        contents: Vec<StoredMessage>,
    },
}

/// The state restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Whether the first entry of the new cluster is due at once, to end queue consumers and disconnect sessions.
    pub is_due: bool,
    /// The id of the cluster that was backed up.
    pub cluster: u128,
    /// Index of the last log entry in the backup.
    pub applied: u64,
    /// Digest of the state at `applied`.
    pub digest: u64,
    /// The unacked messages.
    pub contents: Vec<StoredMessage>,
}

/// An unacked message found in a checkpoint or backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredMessage {
    /// The inbox's registration id.
    pub registration: u64,
    /// The message's offset in the inbox.
    pub offset: u64,
    /// XXH3 hash of the headers and payload.
    pub digest: u64,
}

/// The state digest after applying a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// Digest of the whole state.
    pub digest: u64,
}

/// Why a server exited without being asked to.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum ExitError {
    /// A disk error.
    Disk(String),
    /// Any other error.
    Other(String),
}

impl From<String> for ExitError {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

/// The environment of one server process.
#[derive(Debug)]
pub struct ServerContext {
    /// The server's name, which is also its host name.
    pub name: String,
    /// Counts the server's starts, from 1.
    pub generation: u32,
    /// The host's network and disk.
    pub host: Host,
    /// Raised to request a graceful shutdown.
    pub shutdown: Signal,
    /// The highest feature level that the process supports.
    pub max_feature_level: restante_proto::FeatureLevel,
    /// The servers in its configuration, including itself.
    pub cluster: Vec<String>,
    /// Raised when the process should start. Spares wait for it.
    pub start: Signal,
    /// The scenario raises this when the server exits because its replica was removed.
    pub retired: Signal,
    /// The run's plan.
    pub plan: Arc<Plan>,
}

/// An admin operation for the operator to retry until it succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminTask {
    /// The operation.
    pub action: AdminAction,
    /// When to give up, measured from the start of the run.
    pub deadline: std::time::Duration,
}

/// An admin operation.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum AdminAction {
    /// Add the server to the cluster.
    #[display("add {_0}")]
    Add(String),
    /// Remove the server from the cluster.
    #[display("remove {_0}")]
    Remove(String),
    /// Transfer leadership to the server.
    #[display("transfer {_0}")]
    Transfer(String),
    /// Move clients and leadership off the server.
    #[display("drain {_0}")]
    Drain(String),
    /// Let a drained server serve again.
    #[display("undrain {_0}")]
    Undrain(String),
    /// Set the number of voters.
    #[display("voters {_0}")]
    SetVoters(VoterCount),
}

/// The queue of tasks from the runner to the operator.
#[derive(Debug, Clone, Default)]
pub struct AdminQueue(Arc<Mutex<(VecDeque<AdminTask>, Option<Waker>)>>);

impl AdminQueue {
    pub(crate) fn push(&self, admin_task: AdminTask) {
        let waker = {
            let mut queue = self.0.lock();
            queue.0.push_back(admin_task);
            queue.1.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }

    /// Waits for the next task.
    pub async fn next(&self) -> AdminTask {
        poll_fn(|task| {
            let mut queue = self.0.lock();
            match queue.0.pop_front() {
                Some(admin_task) => Poll::Ready(admin_task),
                None => {
                    queue.1 = Some(task.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }
}

/// The environment of one client process.
#[derive(Debug, Clone)]
pub struct ClientContext {
    /// Its identity in the journal.
    pub process: Process,
    /// The host's network.
    pub host: Host,
    /// The run's plan.
    pub plan: Arc<Plan>,
    /// The shared journal.
    pub journal: Journal,
    /// The RNG for workload choices: recipients, sizes and delays.
    pub rng: SeededRng,
    /// The progress of the run.
    pub stages: Stages,
}

impl ClientContext {
    /// A copy with an RNG of its own.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self { rng: SeededRng::from_rng(&mut self.rng), ..self.clone() }
    }

    /// The current addresses of all server hosts, as DNS would give them.
    pub fn addresses(&self) -> Vec<String> {
        self.plan.server_hosts().iter().map(|server| address(server)).collect()
    }
}

/// The servers' state as seen through their events.
#[derive(Debug)]
pub struct ClusterView {
    /// What each host last reported about itself.
    pub observed: BTreeMap<String, ServerState>,
    /// The run's plan.
    pub plan: Arc<Plan>,
    /// The servers that are expected to be healthy.
    pub healthy: Vec<String>,
}

/// Lets clients observe and wait for the stages of the run.
#[derive(Debug, Clone, Default)]
pub struct Stages {
    reached: [Signal; Stage::VARIANTS.len()],
    frozen: Signal,
}

impl Stages {
    pub(crate) fn advance(&self, stage: Stage) {
        for (signal, at) in self.reached.iter().zip(Stage::VARIANTS) {
            if *at <= stage && !signal.is_raised() {
                signal.raise();
            }
        }
    }

    pub(crate) fn freeze(&self) {
        self.frozen.raise();
    }

    /// Whether the run is frozen: no further stage follows, and clients start no further operation.
    pub fn is_frozen(&self) -> bool {
        self.frozen.is_raised()
    }

    /// The current stage.
    pub fn current(&self) -> Stage {
        let is_reached = |stage: &Stage| self.have_reached(*stage);
        Stage::VARIANTS.iter().copied().rev().find(is_reached).unwrap_or_default()
    }

    /// Whether the run has reached or passed `stage`.
    pub fn have_reached(&self, stage: Stage) -> bool {
        stage == Stage::Faults || self.reached[stage as usize].is_raised()
    }

    /// Waits until the run reaches `stage`.
    pub async fn reached(&self, stage: Stage) {
        if stage != Stage::Faults {
            self.reached[stage as usize].raised().await;
        }
    }
}
