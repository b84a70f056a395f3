//! Starts a client with drawn servers and settings.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use restante_client::{Client, ClientSettings, Credentials, Error};
use restante_proto::Name;
use restante_proto::security::auth;
use restante_runtime::{self as runtime, BoxFuture, Connection, Host, Listener, Network};

use super::translate::failure;
use crate::history::{Connect, Failure, Stage};
use crate::plan::{Fault, Plan};
use crate::rng::SeededRng;
use crate::scenario::{ClientContext, address, addresses};

const BALANCER: &str = "balancer:8080";

/// The default settings for a client that knows all servers.
pub(crate) fn client_settings(plan: &Plan, login: Connect) -> ClientSettings {
    ClientSettings {
        credentials: login.credentials.map(Into::into),
        namespace: login.namespace,
        allow_plaintext_credentials: true,
        ..ClientSettings::new(plan.server_hosts().iter().flat_map(|server| addresses(plan, server)))
    }
}

pub(super) async fn start(ctx: &mut ClientContext, login: Connect) -> Result<Client, Failure> {
    let mut settings = draw_settings(ctx, login);
    let mut host = ctx.host.clone();
    let plan = &ctx.plan;
    let rng = &mut ctx.rng;
    // A client that knows few servers has no address left if those are removed or move while it is away.
    let servers_stay =
        plan.mix.port_change == 0 && !plan.faults.iter().any(|it| matches!(it.fault, Fault::Membership(_)));
    let turn = rng.random_range(0..settings.servers.len());
    settings.servers.rotate_left(turn);
    if plan.mix.balancer > 0 {
        let balancer = Balancer { network: host.network, servers: plan.server_hosts(), turn: turn.into() };
        host = Host { network: Arc::new(balancer), ..host };
        settings.servers = vec![BALANCER.to_owned()];
    } else if ctx.stages.current() == Stage::Faults && servers_stay && rng.random() {
        let partial = ClientSettings { servers: settings.servers[..1].to_vec(), ..settings.clone() };
        if let Ok(Ok(client)) = runtime::timeout(plan.round_trip(), Client::start(partial, host.clone())).await {
            return Ok(client);
        }
    }
    loop {
        match Client::start(settings.clone(), host.clone()).await {
            Err(Error::NoSuchServer { .. }) if settings.preferred_server.take().is_some() => {}
            Err(error @ Error::Unreachable { .. }) => return Err(Failure::Unavailable(error.to_string())),
            started => return started.map_err(failure),
        }
    }
}

fn draw_settings(ctx: &mut ClientContext, login: Connect) -> ClientSettings {
    let plan = &ctx.plan;
    let rng = &mut ctx.rng;
    let mut settings = client_settings(plan, login.clone());
    settings.timeout = settings.timeout.max(plan.round_trip());
    if let Some(auth::Credentials::Token(token)) = login.credentials.filter(|_| rng.random_bool(0.3)) {
        let fetch = move || std::future::ready(io::Result::Ok(token.expose().to_owned()));
        settings.credentials = Some(Credentials::token_source(fetch));
    }
    if ctx.stages.current() == Stage::Faults && rng.random() {
        settings.preferred_server = plan.servers.choose(rng).and_then(|server| Name::new(server).ok());
    }
    if rng.random_range(0..100) < plan.mix.odd_settings {
        make_odd(&mut settings, plan, rng);
    }
    settings
}

/// Draws valid but extreme settings, so that waiting for capacity, publish acks and responses happens constantly.
fn make_odd(settings: &mut ClientSettings, plan: &Plan, rng: &mut SeededRng) {
    let mut millis = |range| Duration::from_millis(rng.random_range(range));
    // A long timeout exposes lost wakeups that a retry would hide, as a wait that no fault explains.
    settings.timeout = plan.round_trip() + millis(1_000..20_000);
    settings.heartbeat_timeout = millis(300..1_000).max(Duration::from(*plan.latency.end()) * 8);
    settings.confirm_after = millis(0..1_000);
    settings.send_timeout = Some(plan.round_trip() + millis(0..5_000)).filter(|_| rng.random());
    settings.max_in_flight = [1, 2, 8, 64][rng.random_range(0..4)];
    settings.max_pending_bytes = [1, 1 << 10, 32 << 10, 1 << 20][rng.random_range(0..4)];
}

/// A network in which only [`BALANCER`] answers. It leads to each server in turn, whether or not that is up.
///
/// Like a Kubernetes Service, it translates the address on the client's host, so network faults apply as usual.
#[derive(Debug)]
struct Balancer {
    network: Arc<dyn Network>,
    servers: Vec<String>,
    turn: AtomicUsize,
}

impl Network for Balancer {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect<'a>(&'a self, dialed: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            if dialed != BALANCER {
                return std::future::pending().await;
            }
            let server = &self.servers[self.turn.fetch_add(1, Ordering::Relaxed) % self.servers.len()];
            self.network.connect(&address(server)).await
        })
    }
}
