//! A complete Restante server: a listening port, with every protocol attached to a broker.
//!
//! The `listener` module starts TLS and detects each connection's protocol from its first bytes. `native` adapts the
//! client protocol to the broker's API, `restante_http` does the same for HTTP, and peer connections go to the broker
//! itself.

mod budget;
mod eviction;
mod listener;
mod native;
mod proxy_protocol;
mod rejection;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use restante_broker::{Broker, Port, Supervisor};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Host, Listener, Network, watch};

use crate::listener::accept;
use crate::native::local::local_network;
use restante_runtime::AbortOnDrop;

pub use crate::rejection::HEALTH_CHECK_AGENT;
pub use restante_broker::{ServerError, Settings};

/// Whether the server was compiled with optimization.
pub const IS_OPTIMIZED: bool = !cfg!(unoptimized);

/// How long a stopping server waits for its HTTP and MQTT connections to close.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a server until `shutdown` resolves or a fatal error occurs. Never exits the process.
///
/// On shutdown the server transfers leadership and redirects its clients before it returns.
///
/// # Errors
/// [`ServerError`] says why the server stopped on its own.
pub fn run(
    settings: Settings,
    host: Host,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServerError>> {
    run_boxed(settings, host, Box::pin(shutdown))
}

// Not generic, so the server is compiled once, in this crate, instead of once per caller.
fn run_boxed(
    settings: Settings,
    host: Host,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServerError>> {
    Box::pin(async move { Server::bind(settings, host).await?.run(shutdown).await })
}

/// A server that holds its data directory and its ports. Connections wait until [`Self::run`] is polled.
pub struct Server {
    broker: Broker,
    supervisor: Supervisor,
    ports: Vec<(Port, Box<dyn Listener>)>,
    /// For the connections of bridges. It has none of the cluster's own certificates.
    network: Arc<dyn Network>,
}

impl Server {
    /// Locks the data directory and binds the ports. It reads no messages and contacts no other server.
    ///
    /// # Errors
    /// The settings are invalid, the directory is unusable, or a port cannot be bound.
    pub fn bind(settings: Settings, host: Host) -> BoxFuture<'static, Result<Self, ServerError>> {
        Box::pin(async move {
            let network = host.network.clone();
            let (broker, supervisor) = Broker::open(settings, host).await?;
            let ports = broker.listen().await?;
            Ok(Self { broker, supervisor, ports, network })
        })
    }

    /// The handle through which the server can be observed and reconfigured while it runs.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Serves until `shutdown` resolves or a fatal error occurs, as [`run`] does.
    ///
    /// # Errors
    /// [`ServerError`] says why the server stopped on its own.
    pub fn run(self, shutdown: BoxFuture<'static, ()>) -> BoxFuture<'static, Result<(), ServerError>> {
        let Self { broker, supervisor, ports, network } = self;
        Box::pin(async move {
            let (close, closed) = watch(false);
            let start = |(port, listener)| runtime::spawn(accept(broker.clone(), port, listener, closed.clone()));
            let accepting: Vec<_> = ports.into_iter().map(start).map(AbortOnDrop).collect();
            let _reloading = broker.settings().tls.clone().map(|tls| AbortOnDrop(runtime::spawn(tls.watch_files())));
            let _bridges = AbortOnDrop(runtime::spawn(restante_bridge::run(broker.clone(), network, local_network)));
            let stopped = supervisor.run(shutdown, drain_connections(&broker)).await;
            drop(accepting);
            let _ = close.send(true);
            match &stopped {
                Ok(()) => tracing::info!("stopped"),
                Err(error) => tracing::error!(%error, "stopped"),
            }
            stopped
        })
    }
}

/// Waits for the HTTP and MQTT connections, which close by themselves during shutdown.
///
/// Exiting earlier would cause TCP resets. An HTTP client could then miss its last response, and the MQTT client library
/// libmosquitto 2.0.20 discards an exactly-once (QoS 2) message if it cannot write the final ack (PUBCOMP).
async fn drain_connections(broker: &Broker) {
    let drained = async {
        while let usage = broker.usage()
            && usage.http_connections + usage.mqtt_connections > 0
        {
            runtime::sleep(Duration::from_millis(10)).await;
        }
    };
    let _ = runtime::timeout(DRAIN_TIMEOUT, drained).await;
}
