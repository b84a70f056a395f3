//! A client process and its concurrent tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use restante_model::Model;
use restante_proto::NamespaceId;
use restante_runtime as runtime;

use super::connection::{Connection, Slot};
use super::draw::Draw;
use super::swarm::Swarm;
use crate::history::{Activity, Observation, Stage};
use crate::plan::{Feature, Plan};
use crate::rng::{SeededRng, seeded_rng};
use crate::scenario::ClientContext;
use crate::transport::Connector;

/// Number of labels that each operation, and each process for its stages, can use.
const LABELS: u64 = 10_000;
/// How often a task looks at a condition that it waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The latest connection in a [`Slot`]. It is locked while a task connects.
type Occupant = Arc<tokio::sync::Mutex<Option<Arc<Connection>>>>;

/// What the tasks of one client process share.
pub(super) struct Client {
    pub ctx: ClientContext,
    /// The client's position in the plan, from 0.
    pub index: usize,
    pub swarm: Swarm,
    pub connector: Connector,
    pub slots: Mutex<BTreeMap<Slot, Occupant>>,
    /// The connections that the process has not closed.
    pub connections: Mutex<Vec<Arc<Connection>>>,
    /// Number of running tasks from [`Task::spawn`].
    pub running: AtomicUsize,
    /// Whether its AMQP application has yet to finish.
    pub runs_amqp: AtomicBool,
    /// Whether the jobs of the plan's neighbour go wrong at present.
    pub has_troubled_neighbour: AtomicBool,
}

/// A sequence of calls with its own RNG.
pub(super) struct Task {
    pub client: Arc<Client>,
    /// The operation of the plan that it belongs to.
    pub operation: Option<u32>,
    pub rng: SeededRng,
    labels: Arc<AtomicU64>,
}

impl Task {
    /// The first task of a process.
    pub fn main(mut ctx: ClientContext) -> Self {
        let index = ctx.plan.client_names().iter().position(|name| *name == ctx.process.client).unwrap_or(0);
        let block = ctx.plan.operations + ctx.process.generation * ctx.plan.clients + index as u32;
        let rng = SeededRng::from_rng(&mut ctx.rng);
        let swarm = Swarm::new(&ctx.plan);
        let connector = Default::default();
        let slots = Default::default();
        let connections = Default::default();
        let running = Default::default();
        let runs_amqp = Default::default();
        let has_troubled_neighbour = Default::default();
        let client = Arc::new(Client {
            ctx,
            index,
            swarm,
            connector,
            slots,
            connections,
            running,
            runs_amqp,
            has_troubled_neighbour,
        });
        Self { client, operation: None, rng, labels: Arc::new((u64::from(block) * LABELS).into()) }
    }

    /// The task of an operation.
    pub fn of_operation(&self, operation: u32) -> Self {
        Self {
            client: self.client.clone(),
            operation: Some(operation),
            rng: seeded_rng(self.plan().seed, &format!("operation {operation}")),
            labels: Arc::new((u64::from(operation) * LABELS).into()),
        }
    }

    /// Another task of the same operation.
    pub fn fork(&mut self) -> Self {
        let rng = SeededRng::from_rng(&mut self.rng);
        Self { client: self.client.clone(), operation: self.operation, rng, labels: self.labels.clone() }
    }

    /// Runs `work` on a fork in the background. A stage is not finished until it has returned.
    pub fn spawn<F: Future<Output: Send> + Send + 'static>(&mut self, work: impl FnOnce(Self) -> F) {
        let client = self.client.clone();
        let work = Box::pin(work(self.fork()));
        client.running.fetch_add(1, Relaxed);
        runtime::spawn(async move {
            work.await;
            client.running.fetch_sub(1, Relaxed);
        });
    }

    /// Whether all work from [`Self::spawn`] has returned, and after all faults the AMQP application too.
    pub fn is_idle(&self) -> bool {
        self.client.running.load(Relaxed) == 0
            && !(self.client.runs_amqp.load(Relaxed) && self.client.ctx.stages.have_reached(Stage::Heal))
    }

    /// Whether this client has the application with bridges.
    pub fn runs_bridges(&self) -> bool {
        self.client.index == 0 && self.plan().has(Feature::Bridges)
    }

    pub fn plan(&self) -> &Plan {
        &self.client.ctx.plan
    }

    /// The model's current state.
    pub fn model(&self) -> Model {
        self.client.ctx.journal.last_applied().map_or_else(|| Model::new(Default::default()), |it| it.state.clone())
    }

    /// Draws something for a call in `namespace`.
    pub fn draw<T>(&mut self, namespace: NamespaceId, draw: impl FnOnce(&mut Draw<'_>) -> T) -> T {
        let model = &self.model();
        let Client { ctx, swarm, .. } = &*self.client;
        let rng = &mut self.rng;
        let plan = &*ctx.plan;
        let labels = &*self.labels;
        ctx.journal.read(|history| draw(&mut Draw { rng, plan, swarm, history, model, namespace, labels }))
    }

    /// Whether to use a feature this time.
    pub fn uses(&mut self, feature: Feature, probability: f64) -> bool {
        self.plan().has(feature) && self.rng.random_bool(probability)
    }

    pub fn write(&self, observation: Observation) {
        self.client.ctx.journal.write(&self.client.ctx.process, observation);
    }

    /// Whether the safety phase lasts, in which clients start operations and misbehave.
    pub fn is_in_faults(&self) -> bool {
        !self.client.ctx.stages.have_reached(Stage::Core)
    }

    /// Sleeps for `duration`, or until the safety phase ends. If that phase is frozen meanwhile, it never returns.
    pub async fn sleep(&self, duration: Duration) {
        if !duration.is_zero() {
            let _ = runtime::timeout(duration, self.client.ctx.stages.reached(Stage::Core)).await;
        }
        if self.client.ctx.stages.is_frozen() && self.is_in_faults() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the cluster is quiet, apart from the sockets of clients that are gone, which may stay for as long as the stage lasts.
    pub async fn until_quiet(&self) {
        let journal = &self.client.ctx.journal;
        let is_ignored = |activity| matches!(activity, Activity::HalfOpenSocket | Activity::ClosingConnection);
        until(|| journal.activity(Duration::ZERO).is_none_or(is_ignored)).await;
    }

    /// Like [`Self::sleep`], for a random time of up to `max_ms`.
    pub async fn pause(&mut self, max_ms: u64) {
        let duration = Duration::from_millis(self.rng.random_range(0..=max_ms));
        self.sleep(duration).await;
    }
}

/// Waits until `condition` holds. The runner fails a stage that takes too long.
pub(super) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        runtime::sleep(POLL_INTERVAL).await;
    }
}
