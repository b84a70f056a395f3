//! Runs the [bridges](restante_proto::bridge) of a cluster, on its leader.
//!
//! The **runner** of a bridge is an ordinary client of both sides. It keeps nothing that matters: the position is at the destination, and
//! the backlog at the source. So it can stop at any point, and the runner of the next leader may start before it has.
//!
//! Each module depends only on those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `runner` | connects both sides, retries, and reports |
//! | `pump` | moves messages from a source to a destination, in order |
//! | `native`, `mqtt` | the sources and destinations in a Restante cluster and in an MQTT broker |
//! | `resume` | decides where to continue, from what the two sides have. Pure |
//! | `translate` | maps the topic and the headers of a message. Pure |
//! | `dial` | reads a remote's secret |
//! | `side` | what a source and a destination are |

mod dial;
mod mqtt;
mod native;
mod pump;
mod resume;
mod runner;
mod side;
mod translate;

use std::collections::BTreeMap;
use std::sync::Arc;

use restante_broker::{ActiveBridge, Broker, Caller};
use restante_runtime as runtime;
use restante_runtime::{AbortOnDrop, Network};

use crate::runner::Runner;

/// Makes a network whose connections lead to the caller's own server, and act as that caller.
pub type LocalNetwork = fn(Caller) -> Arc<dyn Network>;

/// Runs the cluster's bridges whenever this server leads, and dials their remotes through `network`. It never returns. Dropping the
/// future stops all bridges.
pub async fn run(broker: Broker, network: Arc<dyn Network>, local_network: LocalNetwork) {
    let mut watch = broker.watch_bridges();
    let mut running = BTreeMap::new();
    loop {
        let bridges = watch.changed().await;
        // The runners that stay in this map are stopped.
        let mut before = std::mem::take(&mut running);
        for bridge in bridges {
            let previous: Option<(ActiveBridge, _)> = before.remove(&bridge.id);
            let former_filters = previous.as_ref().map(|(known, _)| known.definition.source.filters().to_vec());
            let unchanged = previous.filter(|(known, _)| known == bridge);
            let entry = unchanged.unwrap_or_else(|| {
                let runner = Runner::new(broker.clone(), bridge.clone(), network.clone(), local_network);
                (bridge.clone(), AbortOnDrop(runtime::spawn(runner.run(former_filters.unwrap_or_default()))))
            });
            running.insert(bridge.id, entry);
        }
    }
}
