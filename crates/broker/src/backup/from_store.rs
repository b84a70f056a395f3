//! Creates a data directory from the continuous backup.
//!
//! The snapshot is written to the directory's checkpoint, the log is replayed onto that, and the catalog is then rewritten
//! for a new cluster like that of a backup file. So the restore needs no space beyond the directory's own.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use restante_object_format::{RestorePoint, Store, Timeline, TopicName};
use restante_proto::Timestamp;
use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{Change, CredentialCounts, Totals, WorkLimits, last_catalog_key, restored_record};
use restante_storage::{Checkpoint, RestoreGuard, StorageError};
use xxhash_rust::xxh3::xxh3_128;

use super::RestoreError;
use super::replay::Replay;
use super::restore::{NewCluster, RestoreOptions, finish, index_after_restore, meta_at};

/// The result of [`restore_point`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredPoint {
    /// The state has the effects of exactly the entries up to this index of the old cluster's log.
    pub index: u64,
    /// The UTC of the last of them.
    pub utc: Timestamp,
    /// What the servers start with.
    pub new: NewCluster,
    /// Counts of clients, messages and other objects in the state.
    pub totals: Totals,
    /// The size of the messages that topics have in the object store, in bytes.
    pub tiered_bytes: u64,
    /// The credentials that the restore makes valid.
    pub credentials: CredentialCounts,
    /// The state's digest. It equals the one that `status` showed for a server at `index`.
    pub state_digest: u64,
    /// The names of the objects of topics that the state refers to and the store lacks.
    pub missing_objects: Vec<String>,
}

/// Restores `point` into empty data directories, by any path in `timeline` whose objects are intact. Those that are not are
/// discarded from it. The store is only read. Servers bootstrap together if they were restored to the same log index with
/// the same `options`. `work_limits` are those of the cluster that wrote the log.
///
/// `progress` gets the log index that the restore has reached. If it fails or is killed partway, servers reject the directories
/// with `OpenError::IncompleteRestore`, and it can be run again.
///
/// # Errors
/// See [`RestoreError`].
pub async fn restore_point(
    store: &Store,
    (point, timeline): (RestorePoint, &mut Timeline),
    disks: Vec<Arc<dyn Disk>>,
    options: RestoreOptions,
    work_limits: WorkLimits,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<RestoredPoint, RestoreError> {
    let mut snapshot = timeline.plan(point)?.snapshot;
    let guard = Arc::new(runtime::blocking(move || RestoreGuard::begin(disks)).await?);
    let mut report = |replay: &Replay| {
        progress(replay.reached);
        Ok(())
    };
    let replay = loop {
        let tried = snapshot.0;
        let mut replay = Replay::start(store, timeline, tried, guard.clone(), work_limits).await?;
        if let Some(replay) = &mut replay {
            replay.advance(store, timeline, point, &mut report).await?;
        }
        // The replay has reached the point unless what it discarded has changed the plan.
        snapshot = timeline.plan(point)?.snapshot;
        if let Some(replay) = replay.filter(|_| snapshot.0 == tried) {
            break replay;
        }
    };
    let missing_objects = find_missing_objects(store, &replay).await?;
    let Replay { mut header, state: rebuilt, reached: index } = replay;
    // Authentication may have been turned on between the snapshot and the point.
    header.is_secured |= timeline.is_secured;
    runtime::blocking(move || {
        let checkpoint = rebuilt.checkpoint.clone();
        let state = rebuilt.state_machine.lock();
        let utc = if state.stamp().utc == Timestamp::default() { snapshot.1.utc } else { state.stamp().utc };
        let totals = Totals { unflushed_bytes: 0, ..state.visible_totals() };
        let tiered_bytes = state.tiered_bytes();
        let credentials = state.credential_counts();
        let state_digest = state.digest();
        drop(state);
        drop(rebuilt);
        let applied = index_after_restore(index)?;
        let digest = xxh3_128(&frame::encode(&(header.cluster, index, state_digest)));
        rewrite_catalog(&checkpoint, applied)?;
        let new = finish(&guard, checkpoint, (&header, digest), applied, options)?;
        Ok(RestoredPoint { index, utc, new, totals, tiered_bytes, credentials, state_digest, missing_objects })
    })
    .await
}

/// Names the objects of topics that the state refers to, and that no cluster in the store has.
async fn find_missing_objects(store: &Store, replay: &Replay) -> Result<Vec<String>, RestoreError> {
    let mut absent = BTreeSet::new();
    replay.add_topic_objects(&mut absent)?;
    if !absent.is_empty() {
        for cluster in [store.clone()].into_iter().chain(store.others().await?) {
            cluster.list::<TopicName>(None).await?.keys().for_each(|name| _ = absent.remove(name));
        }
    }
    Ok(absent.into_iter().map(|name| store.name_of(name)).collect())
}

/// Turns the catalog into that of a new cluster whose log continues after `applied`. Blocks.
fn rewrite_catalog(checkpoint: &Checkpoint, applied: u64) -> Result<(), RestoreError> {
    let mut records = Vec::new();
    let scanned: Result<(), StorageError> = checkpoint.scan_range(&[], &last_catalog_key(), &mut |key, value| {
        records.push((key.to_vec(), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    });
    scanned?;
    let mut changes = Vec::with_capacity(records.len());
    for (key, value) in records {
        changes.push(restored_record(&key, &value, applied)?.unwrap_or(Change::Remove { key }));
    }
    Ok(checkpoint.flush(&changes, &meta_at(applied)).map(drop)?)
}
