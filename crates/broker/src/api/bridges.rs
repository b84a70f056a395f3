//! What the runner of bridges needs from its server. The messages themselves pass the gate, like those of any client.

use std::time::Duration;

use restante_proto::Time;
use restante_proto::bridge::{BridgeChange, BridgeInfo};
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::Actor;
use restante_runtime as runtime;
use restante_state::ActiveBridge;

use crate::api::broker::Broker;
use crate::random::new_request_id;
use crate::registry::author::Author;

/// How often a server that belongs to no cluster looks whether that has changed.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Follows which bridges this server should run: all that are not paused while it leads, and otherwise none.
pub struct BridgeWatch {
    broker: Broker,
    current: Vec<ActiveBridge>,
}

impl BridgeWatch {
    /// Waits until the bridges to run differ from the last result, and returns them. Cancel-safe.
    pub async fn changed(&mut self) -> &[ActiveBridge] {
        loop {
            let Some(node) = self.broker.0.process.node() else {
                if !std::mem::take(&mut self.current).is_empty() {
                    return &self.current;
                }
                runtime::sleep(MEMBERSHIP_POLL_INTERVAL).await;
                continue;
            };
            let registry = node.registry.clone();
            let bridges_changed = registry.bridges_changed.notified();
            let mut leader = node.replica.leader();
            leader.refresh();
            let leads = leader.current() == Some(node.replica.me.replica_id) && node.replica.is_running();
            let active = if leads { node.replica.store.state_machine.lock().active_bridges() } else { Vec::new() };
            // A node that is being replaced must be able to close its files.
            drop(node);
            if active != self.current {
                self.current = active;
                return &self.current;
            }
            tokio::select! {
                biased;
                () = bridges_changed => {}
                is_running = leader.changed() => {
                    if !is_running {
                        runtime::sleep(MEMBERSHIP_POLL_INTERVAL).await;
                    }
                }
            }
        }
    }
}

impl Broker {
    /// Starts to follow which bridges this server should run.
    pub fn watch_bridges(&self) -> BridgeWatch {
        BridgeWatch { broker: self.clone(), current: Vec::new() }
    }

    /// Describes a bridge from this server's state. `None` if it no longer exists, or the state cannot be read.
    pub fn describe_bridge(&self, bridge: &ActiveBridge) -> Option<BridgeInfo> {
        self.0.process.node()?.replica.store.state_machine.lock().bridge(bridge.id, Time(0)).ok()?
    }

    /// Applies a change to a bridge on the server's own authority, so that it can report why its owner is refused. It waits for a leader
    /// without a timeout. Returns `false` if the server belongs to no cluster, or the bridge no longer exists.
    pub async fn change_bridge(&self, bridge: &ActiveBridge, change: BridgeChange) -> bool {
        let node = self.0.process.node();
        // The command has only the name, which another bridge may have by now.
        let node = node.filter(|node| node.replica.store.state_machine.lock().bridge_owner(bridge.id).is_some());
        let Some(registry) = node.map(|node| node.registry.clone()) else { return false };
        let operation = Operation::Bridge { name: bridge.name.clone(), change: Box::new(change) };
        let author = Author::new(&Actor { namespace: bridge.namespace, subject: None });
        let batch = registry.lock().batcher.push_as(&author, &operation.command(new_request_id()));
        registry.forward.notify_one();
        registry.batch_applied(batch).await;
        true
    }
}
