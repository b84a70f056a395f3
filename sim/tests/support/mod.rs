//! Scenarios and assertions that several tests share.

use std::error::Error;
use std::time::Duration;

use restante_runtime::{self as runtime, BoxFuture};
use restante_sim::cluster::Cluster;
use restante_sim::history::{Entry, History, Journal, Observation, Received};
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, run};
use restante_sim::scenario::{
    ClientContext, ClusterView, ExitError, FrameDecoder, Oracle, Scenario, ServerContext, Stage,
};
use restante_sim::search::failure::Failure;
use restante_sim::trace::TraceOutput;

/// Runs a plan with all its trace lines, and fails with the explanation unless it passes.
pub fn passes_with(scenario: &dyn Scenario, text: &str) -> Outcome {
    let plan: Plan = text.parse().expect("a plan");
    assert!(plan.warnings().is_empty(), "{:?}", plan.warnings());
    let outcome = run(&plan, scenario, TraceOutput::ring(usize::MAX));
    if let Some(failure) = Failure::of(&plan, &outcome) {
        panic!("{}\nwith the plan\n{plan}", failure.explanation);
    }
    outcome
}

/// Like [`passes_with`], on the real cluster.
pub fn passes(text: &str) -> Outcome {
    passes_with(&Cluster, text)
}

/// Like [`passes`], and checks that messages flowed and that every fault started. A fault on `leader` does not start
/// during an election, so the plan gets several seeds for that.
pub fn survives(text: &str) -> Outcome {
    let faults = text.parse::<Plan>().expect("a plan").faults.len();
    let is_meaningful =
        |outcome: &Outcome| outcome.history.faults.len() == faults && deliveries(&outcome.history).count() >= 20;
    let found = (0..8).map(|seed| passes(&format!("seed {seed}\n{text}"))).find(is_meaningful);
    found.unwrap_or_else(|| panic!("a fault did not start, or too few messages were delivered, with the plan\n{text}"))
}

/// The journal entries in which a consumer receives a message.
pub fn deliveries(history: &History) -> impl Iterator<Item = &Entry> {
    history.entries.iter().filter(|entry| matches!(entry.observation, Observation::Received(_, Received::Message(..))))
}

/// The oracle for clients that keep no journal, and check their own results.
pub struct Unchecked;

impl Oracle for Unchecked {}

/// Lets the run go through its remaining stages.
pub async fn finish(ctx: &ClientContext) {
    ctx.journal.write(&ctx.process, Observation::Finished(Stage::Service));
    ctx.stages.reached(Stage::Stop).await;
}

/// The result of a script.
pub type Fallible<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// The real servers, with clients that run a script instead of the workload.
pub struct Scripted<S>(pub S);

impl<S: Fn(ClientContext) -> F, F: Future<Output = Fallible> + Send + 'static> Scenario for Scripted<S> {
    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        Cluster.server(ctx)
    }

    fn client(&self, mut ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        let script = self.0(ctx.fork());
        Box::pin(async move {
            script.await.map_err(|error| error.to_string())?;
            finish(&ctx).await;
            Ok(())
        })
    }

    fn oracle(&self, _: &Plan, _: &Journal) -> Box<dyn Oracle> {
        Box::new(Unchecked)
    }

    fn leader(&self, view: &ClusterView) -> Option<String> {
        Cluster.leader(view)
    }
}

/// The real cluster, workload and checkers, with one bug: the first delivery of the fault phase is repeated.
pub struct RepeatsDelivery;

impl RepeatsDelivery {
    /// A small plan that shows the bug, with a fault and a feature that it does not need.
    pub fn plan(seed: u64) -> Plan {
        let settings = "servers a\nclients 1\noperations 40\nfeatures backups\ntick 5ms\nduration 2s";
        format!("seed {seed}\n{settings}\nat 1.9s for 50ms pause a").parse().expect("a plan")
    }
}

impl Scenario for RepeatsDelivery {
    fn plan_for_seed(&self, seed: u64) -> Plan {
        Self::plan(seed)
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        Cluster.server(ctx)
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        let journal = ctx.journal.clone();
        let stages = ctx.stages.clone();
        let repeat = async move {
            while stages.current() == Stage::Faults {
                if let Some(first) = journal.read(|history| deliveries(history).next().cloned()) {
                    return journal.write(&first.process, first.observation);
                }
                runtime::sleep(Duration::from_millis(5)).await;
            }
        };
        Box::pin(async { futures::future::join(Cluster.client(ctx), repeat).await.0 })
    }

    fn oracle(&self, plan: &Plan, journal: &Journal) -> Box<dyn Oracle> {
        Cluster.oracle(plan, journal)
    }

    fn decoder(&self) -> Box<dyn FrameDecoder> {
        Cluster.decoder()
    }
}
