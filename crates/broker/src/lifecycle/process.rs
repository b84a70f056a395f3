//! State that lasts as long as the server, across the nodes that it runs.

use std::sync::Arc;

use parking_lot::Mutex;
use restante_runtime::{Disk, Host, Instant};

use crate::cluster::bootstrap::Bootstrapper;
use crate::config::settings::Settings;
use crate::lifecycle::node::Node;
use crate::metrics::Metrics;

/// The parts of a server that outlive a quarantine.
pub(crate) struct Process {
    pub settings: Settings,
    pub host: Host,
    pub disk: Arc<dyn Disk>,
    pub metrics: Arc<Metrics>,
    pub bootstrapper: Bootstrapper,
    /// When a rejected peer was last logged.
    pub rejection_logged_at: Mutex<Option<Instant>>,
    node: Mutex<Option<Arc<Node>>>,
}

impl Process {
    pub fn new(settings: Settings, host: Host, disk: Arc<dyn Disk>, metrics: Arc<Metrics>) -> Self {
        let bootstrapper = Bootstrapper::new(settings.clone(), host.clone());
        Self {
            settings,
            host,
            disk,
            metrics,
            bootstrapper,
            rejection_logged_at: Mutex::default(),
            node: Mutex::default(),
        }
    }

    /// The running node, once the server belongs to a cluster.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.lock().clone()
    }

    pub fn set_node(&self, node: Option<Arc<Node>>) {
        *self.node.lock() = node;
    }
}
