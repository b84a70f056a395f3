//! Runs one node after another, quarantining the data of each that turns out to be damaged.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::Name;
use restante_proto::monitoring::cluster::Severity;
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Probe};
use restante_storage::{DataDirectory, OpenError, Wal};

use crate::cluster::bootstrap::find_identity;
use crate::controller::SLOW_SYNC_TIME;
use crate::error::{ExitReason, ServerError, StartError, disk_failed};
use crate::lifecycle::forked::{self, read_fork};
use crate::lifecycle::node::Node;
use crate::lifecycle::process::Process;
use crate::metrics::Metrics;
use crate::monitoring::health::problem;
use crate::recovery::log_settings;

/// Restarts after a quarantine that happen without delay. Each further one waits a second longer, so that a disk that
/// corrupts every write does not fill up with quarantined data or flood the cluster with replicas.
const IMMEDIATE_RESTARTS: u32 = 8;

/// Upper bound on that delay.
const RESTART_DELAY_MAX_SECS: u32 = 300;

/// Opens the data directory, quarantining it if its metadata files are damaged. One whose history has forked is left alone.
pub(crate) async fn open_directory(
    disk: Arc<dyn Disk>,
    name: &Name,
    metrics: &Metrics,
) -> Result<DataDirectory, OpenError> {
    let files = disk.clone();
    let (opened, damage) = runtime::blocking(move || match DataDirectory::open(files.clone()) {
        Err(damaged @ OpenError::Damaged { .. }) if !matches!(read_fork(&*files), Ok(Some(_))) => {
            runtime::probe(Probe::DirectoryQuarantined);
            let reason = damaged.to_string();
            (DataDirectory::quarantine_and_open(files, &reason), Some(reason))
        }
        opened => (opened, None),
    })
    .await;
    if let Some(reason) = damage {
        report_quarantine(metrics, name, &*disk, &reason);
    }
    opened
}

/// Names the disk as the reason for a long first start, if a sync takes long.
fn report_slow_start(process: &Process, sync_time: Duration) {
    *process.slow_start.lock() = (sync_time >= SLOW_SYNC_TIME).then(|| {
        let name = &process.settings.name;
        let path = process.disk.describe();
        let seconds = sync_time.as_secs_f64();
        let message = format!("the disk of {name} is slow: a write to {path} takes {seconds:.1} s");
        process.metrics.events.record(Severity::Warning, "disk_slow", Some(name), message.clone());
        let action =
            "Check the device, its I/O limits and what else uses it. A first start takes about 35 writes in a row.";
        problem(Severity::Warning, "disk_slow", Some(name), message, action)
    });
}

fn report_quarantine(metrics: &Metrics, name: &Name, disk: &dyn Disk, reason: &str) {
    let path = disk.describe();
    let message =
        format!("{name} quarantined its damaged data in {path}/quarantine, to rejoin with an empty disk: {reason}");
    metrics.events.record(Severity::Critical, "quarantined", Some(name), message);
}

/// Runs one node after another. When a node's data is damaged it is quarantined, and the server rejoins with an empty
/// disk.
pub(crate) async fn supervise(process: &Process, mut directory: DataDirectory) -> Result<(), ServerError> {
    let disk = process.disk.clone();
    let fork = runtime::blocking(move || read_fork(&*disk)).await.map_err(disk_failed)?;
    if let Some((fork, identity)) = fork.zip(directory.identity()) {
        match Box::pin(forked::resume(process, fork, &directory, identity)).await {}
    }
    let mut quarantines = 0;
    loop {
        let identity = match directory.identity() {
            Some(identity) => identity.clone(),
            None => {
                let Some(identity) = find_identity(&process.bootstrapper, &directory).await? else {
                    let renewed = runtime::blocking(move || directory.renew_disk_id().map(|()| directory));
                    directory = renewed.await.map_err(disk_failed)?;
                    continue;
                };
                // Create the WAL before the identity, so that an identity without a WAL always means data loss.
                match create_log(process).await {
                    Ok(()) => {}
                    // Leftovers of an earlier start that never wrote its identity.
                    Err(StartError::Damaged(reason)) => {
                        directory = quarantine(process, directory, reason, &mut quarantines).await?;
                        continue;
                    }
                    Err(StartError::Other(error)) => return Err(error),
                }
                let to_write = identity.clone();
                let started = runtime::now();
                let set = runtime::blocking(move || directory.set_identity(to_write).map(|()| directory));
                directory = set.await.map_err(disk_failed)?;
                // That has synced a file and its directory.
                report_slow_start(process, runtime::now().saturating_duration_since(started) / 2);
                identity
            }
        };
        let reason =
            match Node::start(&process.settings, &process.host, &process.disk, &process.metrics, &directory, &identity)
                .await
            {
                Ok(node) => {
                    // Raft reports an empty membership until it has started. A removed server whose vote is still
                    // needed would mistake that for its retirement. Errors surface in `run`.
                    let _ = node.replica.raft.is_initialized().await;
                    process.set_node(Some(node.clone()));
                    let name = &identity.name;
                    let version = env!("CARGO_PKG_VERSION");
                    let message = format!("{name} started as replica {} with version {version}", identity.replica_id);
                    node.replica.record(Severity::Info, "started", name, message);
                    let ended = node.run().await;

                    node.replica.store.checkpoint.release();
                    process.set_node(None);
                    match ended {
                        ExitReason::Damaged(reason) => {
                            let known = node.replica.servers().into_iter().map(|row| row.server);
                            *process.bootstrapper.known_servers.lock() =
                                known.filter(|other| other.name != process.settings.name).collect();
                            // A connection may still hold the old node. Close its WAL so that it cannot touch the next
                            // node's files.
                            node.replica.wal.release().await;
                            reason
                        }
                        ExitReason::Forked(fork) => match Box::pin(forked::enter(process, fork, node)).await {},
                        ExitReason::Failed(error) => return Err(error),
                    }
                }
                Err(StartError::Damaged(reason)) => reason,
                Err(StartError::Other(error)) => return Err(error),
            };
        directory = quarantine(process, directory, reason, &mut quarantines).await?;
    }
}

/// Quarantines the directory's contents. `count` tracks how often this has happened.
async fn quarantine(
    process: &Process,
    mut directory: DataDirectory,
    reason: String,
    count: &mut u32,
) -> Result<DataDirectory, ServerError> {
    runtime::probe(Probe::DataQuarantined);
    runtime::observe(|| Event::Quarantining { reason: reason.clone() });
    report_quarantine(&process.metrics, &process.settings.name, &*process.disk, &reason);
    let set = runtime::blocking(move || directory.quarantine(&reason).map(|()| directory));
    let directory = set.await.map_err(disk_failed)?;
    *count += 1;
    if *count > IMMEDIATE_RESTARTS {
        runtime::sleep(Duration::from_secs((*count - IMMEDIATE_RESTARTS).min(RESTART_DELAY_MAX_SECS).into())).await;
    }
    Ok(directory)
}

/// Creates an empty WAL. Must happen before the identity is written.
///
/// # Errors
/// Existing WAL files are damaged, or the disk failed.
async fn create_log(process: &Process) -> Result<(), StartError> {
    Wal::open(process.disk.clone(), log_settings(&process.settings)).await?;
    Ok(())
}
