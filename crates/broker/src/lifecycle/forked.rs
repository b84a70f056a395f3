//! A server whose history has forked. It runs no Raft and closes its files, so nothing can truncate, replace or quarantine them.
//! The process stays up to say how to rescue its messages.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_storage::{DataDirectory, Identity, read_divergence, write_divergence};

use crate::lifecycle::node::Node;
use crate::lifecycle::process::Process;
use crate::monitoring::fork::{FORKED, lost_fork};
use crate::raft::Fork;

/// What is left of a server that has stopped for a fork.
pub(crate) struct Forked {
    pub problem: Problem,
    /// The stopped node, if logins need its state.
    pub node: Option<Arc<Node>>,
}

/// Returns the fork that an earlier process has recorded in the data directory. Blocks.
pub(super) fn read_fork(disk: &dyn Disk) -> io::Result<Option<Fork>> {
    Ok(read_divergence(disk)?.as_deref().and_then(Fork::parse))
}

/// Records the `fork` for which `node` has stopped, and reports it from then on.
pub(super) async fn enter(process: &Process, fork: Fork, node: Arc<Node>) -> Infallible {
    let disk = process.disk.clone();
    let text = fork.to_string();
    if let Err(error) = runtime::blocking(move || write_divergence(&*disk, &text)).await {
        tracing::error!(%error, "cannot record the fork in the data directory; rescue its data before restarting this server");
    }
    report(process, &fork, Some(node)).await
}

/// Reports a `fork` from before this start.
pub(super) async fn resume(
    process: &Process,
    fork: Fork,
    directory: &DataDirectory,
    identity: &Identity,
) -> Infallible {
    let mut node = None;
    if process.settings.auth.is_some() {
        match Node::start(&process.settings, &process.host, &process.disk, &process.metrics, directory, identity).await
        {
            Ok(started) => node.insert(started).shut_down().await,
            Err(error) => tracing::error!(%error, "cannot load the users, so only other servers can show the status"),
        }
    }
    report(process, &fork, node).await
}

async fn report(process: &Process, fork: &Fork, node: Option<Arc<Node>>) -> Infallible {
    let problem = lost_fork(&process.settings, &process.disk.describe(), fork);
    let message = format!("{}. {}", problem.message, problem.action);
    process.metrics.events.record(Severity::Critical, FORKED, Some(&process.settings.name), message);
    let _ = process.forked.set(Forked { problem, node: node.clone().filter(|_| process.settings.auth.is_some()) });
    if let Some(node) = node {
        node.replica.store.checkpoint.release();
        node.replica.wal.release().await;
    }
    std::future::pending().await
}
