//! The workload: what simulated clients do.
//!
//! A client creates its share of a small `setup`, and then starts the plan's `operations` on a schedule, without
//! waiting for earlier ones. Each has its own RNG and labels, so skipping one leaves the others much as they were. An
//! operation `draw`s an action and runs it over a [transport](crate::transport). When the faults end, the `stages`
//! show that the cluster serves and has lost nothing.
//!
//! Calls are only journaled, for the checkers to judge. The exceptions are the `probes` of single servers, and the
//! `bystander`.

mod amqp;
mod bridges;
mod bystander;
mod connection;
mod consumer;
mod dormancy;
mod draw;
mod operations;
mod probes;
mod setup;
mod stages;
mod swarm;
mod task;
mod tenants;
mod topology;

use std::time::Duration;

use restante_proto::Name;
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE, Secret};

use self::bridges::BridgeApplication;
pub(crate) use self::probes::POOL_BYTES;
pub(crate) use self::setup::wait_for_admin_token;
use self::task::Task;
use crate::env::context;
use crate::history::Connect;
use crate::plan::{Feature, Plan, Protocol};
use crate::scenario::ClientContext;

/// Runs one client process until the run stops.
pub async fn run(ctx: ClientContext) {
    wait_for_admin_token(&ctx.plan, &ctx.journal).await;
    let mut task = Task::main(ctx);
    task.set_up().await;
    if task.runs_bridges() {
        task.spawn(|task| BridgeApplication::new(task).run());
    }
    if task.client.index == 0 && task.uses(Feature::Queries, 0.5) {
        task.spawn(Task::watch_readiness);
    }
    if task.plan().has(Feature::Amqp) {
        task.start_amqp();
    }
    task.start_operations().await;
    task.finish_stages().await;
}

/// The administrator's token, with which the servers are configured.
pub fn admin_token() -> Secret {
    Secret::token([0xad; 32])
}

/// How the administrator connects to a namespace.
pub(crate) fn admin_login(plan: &Plan, protocol: Protocol, namespace: &str) -> Connect {
    Connect {
        protocol,
        credentials: plan.has(Feature::Users).then(|| Credentials::Token(admin_token())),
        namespace: (namespace != DEFAULT_NAMESPACE).then(|| name(namespace)),
        session: None,
    }
}

fn name(text: &str) -> Name {
    Name::of_any_kind(text).expect("the workload's names are valid")
}

fn is_mqtt(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Mqtt3 | Protocol::Mqtt5)
}

/// The simulated time, which no clock fault affects.
fn elapsed() -> Duration {
    context::expect(|run| run.elapsed())
}
