//! What this program needs from a broker, in addition to the workloads' [`Target`].

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use restante_bench::{Name, Target};

use crate::cluster::Cluster;

/// The prefetch of a consumer of Restante or of a tuned peer. It is the most that a RabbitMQ quorum queue allows.
pub const PREFETCH: usize = 2000;
/// A tuned peer's consumer sends one cumulative ack after this many messages, or [`ACK_DELAY`] after the first of them.
pub const ACK_EVERY: usize = 500;
pub const ACK_DELAY: Duration = Duration::from_millis(50);
/// The pause before a consumer or producer reconnects.
pub const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A running cluster of one broker, configured for one workload.
#[async_trait]
pub trait Broker: Target {
    fn cluster(&self) -> &Cluster;

    fn describe(&self) -> Description;

    fn recovery(&self) -> Recovery {
        Recovery::Manual
    }

    /// The port for the `index`th MQTT client, or `None` if the target does not use MQTT.
    fn mqtt_port(&self, _index: usize) -> Option<u16> {
        None
    }

    /// Returns the index in [`Broker::cluster`] of the server that leads the first of `inboxes`.
    async fn leader(&self, inboxes: &[Name]) -> Result<usize>;
}

/// What was measured. It is stored with each result.
pub struct Description {
    pub version: String,
    pub publish_ack_means: &'static str,
    pub settings: String,
}

/// What a client library does by itself when its server fails. [`crate::retrying`] does the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    Manual,
    Reconnects,
    ReconnectsAndResends,
}

#[async_trait(?Send)]
impl restante_bench::Cluster for &dyn Broker {
    fn pids(&self) -> Vec<u32> {
        self.cluster().pids()
    }

    fn data_directories(&self) -> Vec<PathBuf> {
        vec![self.cluster().directory.as_str().into()]
    }

    async fn kill_leader(&mut self, inboxes: &[Name]) -> Result<String> {
        let leader = self.leader(inboxes).await.context("cannot find the leader")?;
        self.cluster().kill(leader);
        if self.pids().is_empty() {
            // A single server has no failover, so it is restarted.
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.cluster().start().await?;
        }
        Ok(format!("server {leader}"))
    }

    async fn kill_all(&mut self) -> Result<()> {
        self.cluster().kill_all();
        Ok(())
    }

    async fn restart_killed(&mut self) -> Result<()> {
        self.cluster().start().await
    }
}
