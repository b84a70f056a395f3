//! Starting, reconfiguring and stopping a broker.

use std::future::Future;
use std::io;
use std::sync::Arc;

use restante_proto::security::auth::TokenHash;
use restante_proto::wire::client::RelatedClusters;
use restante_proto::{ClusterId, ServerAddress};
use restante_runtime::{Host, WatchSender, watch};
use restante_storage::DataDirectory;

use crate::api::broker::Broker;
use crate::config::jwt::JwtSettings;
use crate::config::settings::Settings;
use crate::error::ServerError;
use crate::lifecycle::process::Process;
use crate::lifecycle::supervisor::{open_directory, supervise};
use crate::metrics::Metrics;
use crate::metrics::traffic::CountingNetwork;
use crate::object_store::stop::stop_with_backup;

/// Drives a broker. Until [`Self::run`] is polled, the broker reports that it is starting.
pub struct Supervisor {
    broker: Broker,
    directory: DataDirectory,
    stopping: WatchSender<bool>,
}

/// The cluster that a server belongs to.
#[derive(Debug, Clone, Copy)]
pub struct ClusterIdentity {
    /// The cluster's id.
    pub id: ClusterId,
    /// Whether a majority is known to share the id. Until then the bootstrap may be repeated, with another id.
    pub is_confirmed: bool,
    /// The other clusters that clients should know of.
    pub related: RelatedClusters,
}

impl Broker {
    /// Validates the settings and opens the data directory.
    ///
    /// # Errors
    /// The settings are invalid, or the directory cannot be opened or belongs to another server.
    pub async fn open(settings: Settings, mut host: Host) -> Result<(Self, Supervisor), ServerError> {
        settings.check()?;
        let Some(disk) = host.disk.clone() else {
            return Err(io::Error::other("a server needs a disk").into());
        };
        let metrics = Arc::new(Metrics::default());
        host.network = Arc::new(CountingNetwork::new(host.network, metrics.traffic.clone()));
        let directory = open_directory(disk.clone(), &settings.name, &metrics).await?;
        if let Some(identity) = directory.identity()
            && identity.name != settings.name
        {
            return Err(ServerError::OtherServer {
                directory: disk.describe(),
                owner: identity.name.to_string(),
                name: settings.name.to_string(),
            });
        }
        let (stop, stopping) = watch(false);
        let broker = Self::new(Process::new(settings, host, disk, metrics), stopping);
        Ok((broker.clone(), Supervisor { broker, directory, stopping: stop }))
    }

    /// The cluster's servers as this one knows them, including those that were added but never started. `None` while it
    /// is starting or belongs to no cluster.
    pub fn members(&self) -> Option<Vec<ServerAddress>> {
        Some(self.0.process.node()?.replica.servers().into_iter().map(|row| row.server).collect())
    }

    /// This server's cluster. `None` while it is starting or belongs to none.
    pub fn cluster_identity(&self) -> Option<ClusterIdentity> {
        let node = self.0.process.node()?;
        let related = node.registry.lock().related_clusters();
        Some(ClusterIdentity { id: node.replica.me.cluster, is_confirmed: node.replica.is_confirmed(), related })
    }

    /// Replaces the [metrics token](crate::AuthSettings::metrics_token_hash).
    pub fn set_metrics_token_hash(&self, hash: Option<TokenHash>) {
        *self.0.authenticator.metrics_token_hash.lock() = hash;
    }

    /// Replaces the JWT settings for future logins, and returns whether they or their keys have changed.
    pub fn set_jwt(&self, settings: Option<JwtSettings>) -> bool {
        self.0.authenticator.set_jwt(settings)
    }
}

impl Supervisor {
    /// Bootstraps or joins a cluster and runs as its member, until `shutdown` resolves or a fatal error occurs.
    ///
    /// On shutdown it transfers leadership, redirects clients and completes the continuous backup. It then awaits `drain`,
    /// in which protocols can finish their last responses.
    ///
    /// # Errors
    /// The [`ServerError`] that stopped the server.
    pub async fn run(
        self,
        shutdown: impl Future<Output = ()>,
        drain: impl Future<Output = ()>,
    ) -> Result<(), ServerError> {
        let process = &self.broker.0.process;
        // Pinned outside the `select!`, so that the node's tasks keep running during the graceful shutdown.
        let mut member = std::pin::pin!(supervise(process, self.directory));
        tokio::select! {
            biased;
            failed = &mut member => return failed,
            () = shutdown => {}
        }
        tracing::info!("stopping");
        let _ = self.stopping.send(true);
        if let Some(node) = process.node() {
            stop_with_backup(&node.replica, node.stop()).await;
        }
        drain.await;
        Ok(())
    }
}
