//! A TCP load balancer as a client sees it: one address that leads to each server in turn, whether or not that is up.
//!
//! Like a Kubernetes Service, it translates the address on the client's host, so network faults apply as usual.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::RngExt as _;
use restante_runtime::{BoxFuture, Connection, Host, Listener, Network};

use crate::scenario::ClientContext;

/// The balancer's address.
pub(super) const ADDRESS: &str = "balancer:8080";

/// Returns the client's host with a network in which only [`ADDRESS`] answers.
pub(super) fn host_behind_balancer(ctx: &mut ClientContext) -> Host {
    let servers = ctx.plan.server_hosts();
    let turn = AtomicUsize::new(ctx.rng.random_range(0..servers.len()));
    Host { network: Arc::new(Balanced { network: ctx.host.network.clone(), servers, turn }), ..ctx.host.clone() }
}

#[derive(Debug)]
struct Balanced {
    network: Arc<dyn Network>,
    servers: Vec<String>,
    turn: AtomicUsize,
}

impl Network for Balanced {
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            if address != ADDRESS {
                return std::future::pending().await;
            }
            let server = &self.servers[self.turn.fetch_add(1, Ordering::Relaxed) % self.servers.len()];
            self.network.connect(&super::address(server)).await
        })
    }
}
