//! Health workload: after the faults, looks up a client on every server over HTTP. Even a server without other traffic
//! must respond.
//!
//! In plans with the read-your-writes workload, it also checks during the faults that `/v1/status` and `/health/ready`
//! agree.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::address;
use super::client::{IdleTracker, Profile, SERVICE_STAGES, fork_context};
use super::http::{REQUEST_TIMEOUT, get, get_json};
use super::violation::{report_overdue, report_violation};
use crate::guarantee::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// Attempts per server. The first request may be lost in a leader change.
const ATTEMPTS: u32 = 2;
/// Delay between rounds of readiness checks.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Readiness can change between two requests, so a contradiction counts only after this many identical samples.
const SAMPLE_COUNT: u32 = 4;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run(mut ctx: ClientContext, profile: Arc<Profile>, idle: Arc<IdleTracker>) -> Result<(), String> {
    if ctx.plan.mix.read_your_writes > 0 {
        drop(select(Box::pin(check_readiness_forever(&ctx)), Box::pin(ctx.stages.reached(Stage::Core))).await);
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&ctx.stages, healing, service).await;
        if service == Stage::Service {
            let mut tasks = Vec::new();
            for server in ctx.plan.server_hosts() {
                let asks: BoxFuture<'static, ()> =
                    Box::pin(check_responds(fork_context(&mut ctx), server, profile.name.to_string()));
                tasks.push(runtime::spawn(asks));
            }
            for task in tasks {
                task.await.map_err(|error| error.to_string())?;
            }
        }
        idle.mark_idle(service);
    }
    Ok(())
}

/// Checks each server's readiness in turn, until cancelled.
async fn check_readiness_forever(ctx: &ClientContext) {
    loop {
        runtime::sleep(ROUND_INTERVAL).await;
        for server in ctx.plan.server_hosts() {
            if let Some((serves, ready)) = contradiction(ctx, &address(&server)).await {
                let what = format!("{server} reports ready={serves} in /v1/status but ready={ready} in /health/ready");
                report_violation(Guarantee::Honest, &what);
            }
        }
    }
}

/// Returns the results of `/v1/status` and `/health/ready` if they contradict each other in every sample.
async fn contradiction(ctx: &ClientContext, at: &str) -> Option<(bool, bool)> {
    let network = &ctx.host.network;
    let mut previous = None;
    for _ in 0..SAMPLE_COUNT {
        let status = async { get_json(ctx, network.connect(at).await?, at, "/v1/status").await };
        let (200, status) = runtime::timeout(REQUEST_TIMEOUT, status).await.ok()?.ok()? else { return None };
        let readiness = async { get(ctx, network.connect(at).await?, at, "/health/ready").await };
        let ready = match runtime::timeout(REQUEST_TIMEOUT, readiness).await.ok()?.ok()? {
            200 => true,
            503 => false,
            _ => return None,
        };
        let now = (status["ready"].as_bool()?, ready);
        if now.0 == now.1 || previous.replace(now).is_some_and(|before| before != now) {
            return None;
        }
        runtime::sleep(SAMPLE_INTERVAL).await;
    }
    previous
}

/// Checks that a server responds. Any status counts, and so does a failed connection.
async fn check_responds(ctx: ClientContext, server: String, name: String) {
    let at = address(&server);
    let target = format!("/v1/clients/{name}");
    for _ in 0..ATTEMPTS {
        let asking = async { get(&ctx, ctx.host.network.connect(&at).await?, &at, &target).await };
        // All attempts together get the plan's service bound.
        if runtime::timeout(Duration::from(ctx.plan.service_timeout) / ATTEMPTS, asking).await.is_ok() {
            return;
        }
    }
    let detail = format!("a client lookup at {server} after all faults had ended");
    report_overdue(&detail);
}
