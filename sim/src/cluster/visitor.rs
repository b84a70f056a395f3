//! Health workload: after the faults, looks up a client on every server over HTTP. Even a server without other traffic
//! must respond.
//!
//! In plans with the read-your-writes workload, it also checks during the faults that `/v1/status` and `/health/ready`
//! agree.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Event};

use super::address;
use super::client::{LocalServer, Rest, SERVICES, branch};
use super::http::{TIMEOUT, get, get_json};
use super::locker::broken;
use crate::oracle::Guarantee;
use crate::scenario::{ClientContext, Stage};

/// Attempts per server. The first request may be lost in a leader change.
const MAX_ATTEMPTS: u32 = 2;
/// Delay between rounds of readiness checks.
const MEAN_COPY_INTERVAL: Duration = Duration::from_secs(2);
/// Readiness can change between two requests, so a contradiction counts only after this many identical samples.
const QUESTIONS: u32 = 4;
const RESTART_DELAY: Duration = Duration::from_millis(50);

pub(super) async fn run(mut seat: ClientContext, me: Arc<LocalServer>, rest: Arc<Rest>) -> Result<(), String> {
    if seat.plan.mix.locker > 0 {
        drop(select(Box::pin(make_rounds(&seat)), Box::pin(seat.stages.reached(Stage::Core))).await);
    }
    for (healing, service) in SERVICES {
        rest.until(&seat.stages, healing, service).await;
        if service == Stage::Service {
            let mut visits = Vec::new();
            for server in seat.plan.server_hosts() {
                let asks: BoxFuture<'static, ()> = Box::pin(ask(branch(&mut seat), server, me.name.to_string()));
                visits.push(runtime::spawn(asks));
            }
            for visit in visits {
                visit.await.map_err(|error| error.to_string())?;
            }
        }
        rest.at(service);
    }
    Ok(())
}

/// Checks each server's readiness in turn, until cancelled.
async fn make_rounds(seat: &ClientContext) {
    loop {
        runtime::sleep(MEAN_COPY_INTERVAL).await;
        for server in seat.plan.server_hosts() {
            if let Some((serves, ready)) = contradiction(seat, &address(&server)).await {
                let what = format!("{server} reports ready={serves} in /v1/status but ready={ready} in /health/ready");
                broken(Guarantee::Honest, &what);
            }
        }
    }
}

/// Returns the results of `/v1/status` and `/health/ready` if they contradict each other in every sample.
async fn contradiction(seat: &ClientContext, at: &str) -> Option<(bool, bool)> {
    let network = &seat.host.network;
    let mut said = None;
    for _ in 0..QUESTIONS {
        let status = async { get_json(network.connect(at).await?, at, "/v1/status").await };
        let (200, status) = runtime::timeout(TIMEOUT, status).await.ok()?.ok()? else { return None };
        let readiness = async { get(network.connect(at).await?, at, "/health/ready").await };
        let ready = match runtime::timeout(TIMEOUT, readiness).await.ok()?.ok()? {
            200 => true,
            503 => false,
            _ => return None,
        };
        let now = (status["ready"].as_bool()?, ready);
        if now.0 == now.1 || said.replace(now).is_some_and(|before| before != now) {
            return None;
        }
        runtime::sleep(RESTART_DELAY).await;
    }
    said
}

/// Checks that a server responds. Any status counts, and so does a failed connection.
async fn ask(seat: ClientContext, server: String, name: String) {
    let at = address(&server);
    let target = format!("/v1/clients/{name}");
    for _ in 0..MAX_ATTEMPTS {
        let asking = async { get(seat.host.network.connect(&at).await?, &at, &target).await };
        // All attempts together get the plan's service bound.
        if runtime::timeout(Duration::from(seat.plan.service) / MAX_ATTEMPTS, asking).await.is_ok() {
            return;
        }
    }
    let detail = format!("a client lookup at {server} after all faults had ended");
    runtime::observe(|| Event { kind: "overdue", who: None, detail });
}
