//! Quota workload: an administrator lowers and raises the cluster's quotas while the other workloads send.
//!
//! Every value is one that the plan could have started with, so the other workloads tolerate it. The reference model
//! checks that each command meets the quotas of its own position in the log.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, ClusterQuota, Error, ErrorCode};

use super::client::{IdleTracker, SERVICE_STAGES, backoff_or_fail, sleep_in_faults};
use super::violation::report_violation;
use crate::guarantee::Guarantee;
use crate::plan::Fault;
use crate::scenario::{ClientContext, Stage};

pub(super) async fn run(mut ctx: ClientContext, admin: Client, idle: Arc<IdleTracker>) -> Result<(), String> {
    // The quotas are known until a change has an unknown outcome, or this process has restarted. After a jump of the
    // clocks, the cluster may forget a request id while a delayed copy of the request is still on its way.
    let has_jumps = ctx.plan.faults.iter().any(|interval| matches!(interval.fault, Fault::Clock(_)));
    let (mut known, mut is_certain) = (ctx.plan.quotas(), ctx.process.generation == 1 && !has_jumps);
    loop {
        sleep_in_faults(&ctx.stages, Duration::from_millis(ctx.rng.random_range(20..800))).await;
        if ctx.stages.have_reached(Stage::Core) {
            break;
        }
        let changes = draw(&mut ctx);
        match admin.admin().update_quotas(&changes).await {
            Ok(()) => known = known.with(&changes),
            // A server has failed before it could declare its feature level.
            Err(Error::Rejected(ErrorCode::FeatureLevel { .. })) => {}
            Err(error) => {
                is_certain = false;
                backoff_or_fail("changing the quotas", error).await?;
                continue;
            }
        }
        match admin.admin().quotas().await {
            Ok(found) if is_certain && found != known => {
                report_violation(Guarantee::Honest, &format!("the quotas are {found:?}, but were set to {known:?}"));
            }
            Ok(_) => {}
            Err(error) => backoff_or_fail("reading the quotas", error).await?,
        }
    }
    for (healing, service) in SERVICE_STAGES {
        idle.wait_for_service(&ctx.stages, healing, service).await;
        idle.mark_idle(service);
    }
    Ok(())
}

/// Draws new values for some of the quotas that the plan limits.
fn draw(ctx: &mut ClientContext) -> Vec<ClusterQuota> {
    let (planned, mix, rng) = (ctx.plan.quotas(), &ctx.plan.mix, &mut ctx.rng);
    let mut changes =
        vec![ClusterQuota::InboxMessages(Some(rng.random_range(mix.lowest_inbox_quota()..=mix.inbox_messages)))];
    // Only the client library adapts to this quota. The other workloads size their batches by the plan.
    if mix.raw_protocol + mix.http + mix.console + mix.fuzz + mix.keyed_sends == 0 && mix.max_in_flight <= 64 {
        changes.push(ClusterQuota::ProducerMaxInFlight(rng.random_range(2..=planned.producer_max_in_flight)));
    }
    if mix.producers_expire() {
        changes.push(ClusterQuota::ProducerIdleMs(planned.producer_idle_ms * rng.random_range(1..=3)));
    }
    changes.retain(|_| rng.random_bool(0.8));
    changes
}
