//! Somebody who comes by when all is calm and asks each server by HTTP who has a name. One to which nobody else talks has to answer, too.
//!
//! Where a client has a locker, which it uses by whichever server answers, he also asks all of them now and then how they are: by two ways,
//! which have to say the same.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Event};

use super::address;
use super::client::{Me, Rest, SERVICES, branch};
use super::http::{PATIENCE, get, get_json};
use super::locker::broken;
use crate::oracle::Promise;
use crate::scenario::{ClientSeat, Stage};

/// How often a server is asked that says nothing: what it was told first may have been lost with a leader.
const ATTEMPTS: u32 = 2;
/// The pause between two rounds.
const EVERY: Duration = Duration::from_secs(2);
/// A server may change between two questions, and back again before the next one. Not so many times in a row.
const QUESTIONS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(50);

pub(super) async fn run(mut seat: ClientSeat, me: Arc<Me>, rest: Arc<Rest>) -> Result<(), String> {
    if seat.plan.mix.locker > 0 {
        drop(select(Box::pin(make_rounds(&seat)), Box::pin(seat.stages.reached(Stage::Core))).await);
    }
    for (healing, service) in SERVICES {
        rest.until(&seat.stages, healing, service).await;
        if service == Stage::Calm {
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

/// Asks one server after the other how it is, for ever.
async fn make_rounds(seat: &ClientSeat) {
    loop {
        runtime::sleep(EVERY).await;
        for server in seat.plan.server_hosts() {
            if let Some((serves, ready)) = contradiction(seat, &address(&server)).await {
                let what = format!("{server} says that it serves clients: {serves}, and that they may come: {ready}");
                broken(Promise::Honest, &what);
            }
        }
    }
}

/// Whether a server serves clients, and whether they are to be sent there, if it says one thing about that and another one each time.
async fn contradiction(seat: &ClientSeat, at: &str) -> Option<(bool, bool)> {
    let network = &seat.host.network;
    let mut said = None;
    for _ in 0..QUESTIONS {
        let status = async { get_json(network.connect(at).await?, at, "/v1/status").await };
        let (200, status) = runtime::timeout(PATIENCE, status).await.ok()?.ok()? else { return None };
        let readiness = async { get(network.connect(at).await?, at, "/health/ready").await };
        let ready = match runtime::timeout(PATIENCE, readiness).await.ok()?.ok()? {
            200 => true,
            503 => false,
            _ => return None,
        };
        let now = (status["serves"].as_bool()?, ready);
        if now.0 == now.1 || said.replace(now).is_some_and(|before| before != now) {
            return None;
        }
        runtime::sleep(PAUSE).await;
    }
    said
}

/// Asks one server. Whatever it says is an answer, and so is that there is none, or that it has no room.
async fn ask(seat: ClientSeat, server: String, name: String) {
    let at = address(&server);
    let target = format!("/v1/clients/{name}");
    for _ in 0..ATTEMPTS {
        let asking = async { get(seat.host.network.connect(&at).await?, &at, &target).await };
        // In all it has as long as for a fresh send.
        if runtime::timeout(Duration::from(seat.plan.service) / ATTEMPTS, asking).await.is_ok() {
            return;
        }
    }
    let detail = format!("who has a name, which it asked {server} while nothing was wrong");
    runtime::observe(|| Event { kind: "overdue", who: None, detail });
}
