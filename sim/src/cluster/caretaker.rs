//! Failover workload: when a server is paused, reassigns all clients to other servers at once. After a short pause the
//! old server still has their connections and must redirect them.

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt;
use restante_runtime::BoxFuture;
use serde_json::json;

use super::client::{branch, sleep_in_faults};
use super::http::{Browser, TIMEOUT};
use crate::context;
use crate::plan::{Fault, HostFault};
use crate::scenario::{ClientContext, Stage};

/// Time from the start of a pause until the clients are reassigned.
const NOTICES: Duration = Duration::from_millis(20);

pub(super) async fn run(mut seat: ClientContext) -> Result<(), String> {
    let plan = seat.plan.clone();
    for interval in &plan.faults {
        let Fault::Host(HostFault::Pause(server)) = &interval.fault else { continue };
        let others: Vec<&String> = plan.servers.iter().filter(|other| *other != server).collect();
        let now = context::with(|run| run.elapsed()).unwrap_or_default();
        let Some(until) = (Duration::from(interval.at) + NOTICES).checked_sub(now) else { continue };
        // Skip pauses of clients, and pauses of `leader`, which is not resolved to a server name yet.
        if others.is_empty() || others.len() == plan.servers.len() {
            continue;
        }
        sleep_in_faults(&seat.stages, until).await;
        if seat.stages.have_reached(Stage::Core) {
            break;
        }
        let mut moves: Vec<BoxFuture<'static, ()>> = Vec::new();
        for client in plan.client_names() {
            let to = others[seat.random.random_range(0..others.len())];
            let body = json!({ "client_id": client, "server": to });
            let mut browser = Browser::new(branch(&mut seat));
            browser.avoid(server);
            // The response is ignored: a failed reassignment is harmless.
            moves.push(Box::pin(async move {
                drop(browser.ask("POST", "/check_and_move", Some(&body), TIMEOUT).await);
            }));
        }
        join_all(moves).await;
    }
    Ok(())
}
