//! State that lasts as long as the server, across the nodes that it runs.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use restante_runtime::{Disk, Host, Instant};
use tokio::sync::Notify;

use crate::cluster::bootstrap::Bootstrapper;
use crate::cluster::takeover::Takeovers;
use crate::config::settings::Settings;
use crate::lifecycle::forked::Forked;
use crate::lifecycle::node::Node;
use crate::lifecycle::peer_network::PeerNetwork;
use crate::metrics::Metrics;
use crate::monitoring::accounts::AccountScans;
use crate::monitoring::view::SharedSurveys;

/// The parts of a server that outlive a quarantine.
pub(crate) struct Process {
    pub settings: Settings,
    /// The host. Its network connects only to other servers.
    pub host: Host,
    pub disk: Arc<dyn Disk>,
    pub metrics: Arc<Metrics>,
    pub bootstrapper: Bootstrapper,
    /// When a rejected peer was last logged.
    pub rejection_logged_at: Mutex<Option<Instant>>,
    pub started_at: Instant,
    /// Set if the disk was slow when the identity was written. The controller measures it only after the start.
    pub slow_start: Mutex<Option<restante_proto::monitoring::cluster::Problem>>,
    pub surveys: SharedSurveys,
    pub account_scans: AccountScans,
    pub takeovers: Takeovers,
    /// Set once the server has stopped for a fork. It then runs no node.
    pub forked: OnceLock<Forked>,
    node: Mutex<Option<Arc<Node>>>,
    node_changed: Notify,
}

impl Process {
    pub fn new(settings: Settings, host: Host, disk: Arc<dyn Disk>, metrics: Arc<Metrics>) -> Self {
        let host = Host { network: Arc::new(PeerNetwork::new(host.network, &settings)), ..host };
        let bootstrapper = Bootstrapper::new(settings.clone(), host.clone());
        Self {
            settings,
            host,
            disk,
            metrics,
            bootstrapper,
            rejection_logged_at: Mutex::default(),
            started_at: restante_runtime::now(),
            slow_start: Mutex::default(),
            surveys: SharedSurveys::default(),
            account_scans: AccountScans::default(),
            takeovers: Takeovers::default(),
            forked: OnceLock::new(),
            node: Mutex::default(),
            node_changed: Notify::new(),
        }
    }

    /// The running node, once the server belongs to a cluster.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.lock().clone()
    }

    /// The node whose state has the users and their permissions. After a fork that is the stopped one, so that an operator can
    /// still read the status.
    pub fn node_with_users(&self) -> Option<Arc<Node>> {
        self.node().or_else(|| self.forked.get()?.node.clone())
    }

    pub fn set_node(&self, node: Option<Arc<Node>>) {
        *self.node.lock() = node;
        self.node_changed.notify_waiters();
    }

    /// Waits until a node runs and serves clients.
    pub async fn until_serving(&self) {
        loop {
            let node_changed = self.node_changed.notified();
            let Some(node) = self.node() else {
                node_changed.await;
                continue;
            };
            let started_serving = node.registry.started_serving.notified();
            if node.registry.lock().unavailable.is_none() {
                return;
            }
            tokio::select! {
                biased;
                () = node_changed => {}
                () = started_serving => {}
            }
        }
    }
}
