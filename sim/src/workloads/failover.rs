//! Failover workload: when a server is paused, reassigns all clients to other servers at once. After a short pause the
//! old server still has their connections and must redirect them.

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt;
use restante_runtime::BoxFuture;
use serde_json::json;

use super::client::{fork_context, sleep_in_faults};
use super::http::{HttpClient, REQUEST_TIMEOUT};
use crate::env::context;
use crate::plan::{Fault, HostFault};
use crate::scenario::{ClientContext, Stage};

/// Time from the start of a pause until the clients are reassigned.
const DETECTION_DELAY: Duration = Duration::from_millis(20);

pub(super) async fn run(mut ctx: ClientContext) -> Result<(), String> {
    let plan = ctx.plan.clone();
    for interval in &plan.faults {
        let Fault::Host(HostFault::Pause(server)) = &interval.fault else { continue };
        let others: Vec<&String> = plan.servers.iter().filter(|other| *other != server).collect();
        let now = context::with(|run| run.elapsed()).unwrap_or_default();
        let Some(until) = (Duration::from(interval.at) + DETECTION_DELAY).checked_sub(now) else { continue };
        // Skip pauses of clients, and pauses of `leader`, which is not resolved to a server name yet.
        if others.is_empty() || others.len() == plan.servers.len() {
            continue;
        }
        sleep_in_faults(&ctx.stages, until).await;
        if ctx.stages.have_reached(Stage::Core) {
            break;
        }
        let mut moves: Vec<BoxFuture<'static, ()>> = Vec::new();
        for client in plan.client_names() {
            let to = others[ctx.rng.random_range(0..others.len())];
            let body = json!({ "client_id": client, "server": to });
            let mut http = HttpClient::new(fork_context(&mut ctx));
            http.avoid(server);
            // The response is ignored: a failed reassignment is harmless.
            moves.push(Box::pin(async move {
                drop(http.request("POST", "/check_and_move", Some(&body), REQUEST_TIMEOUT).await);
            }));
        }
        join_all(moves).await;
    }
    Ok(())
}
