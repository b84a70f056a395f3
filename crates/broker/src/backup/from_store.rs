//! Creates a data directory from the continuous backup.
//!
//! The snapshot is written to the directory's checkpoint, the log is replayed onto that, and the catalog is then rewritten
//! for a new cluster like that of a backup file. So the restore needs no space beyond the directory's own.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine as _;
use restante_object_format::{PartName, RestorePlan, RestorePoint, Store, TopicName};
use restante_proto::backup::{Header, InvalidBackup, Parser, Part};
use restante_proto::batch::EntryHeader;
use restante_proto::{Timestamp, frame};
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{Change, CredentialCounts, StateMachine, Totals, WorkLimits, last_catalog_key, restored_record};
use restante_storage::{Checkpoint, RestoreGuard, RestoreInfo, StorageError, set_secured};
use xxhash_rust::xxh3::xxh3_128;

use super::RestoreError;
use super::offline::{NoopListener, UNFLUSHED_BYTES};
use super::restore::index_after_restore;
use crate::raft::{CheckpointMeta, Entry, EntryBody, StateMachineHandle, StateStore, load, restored_at};

/// Number of objects that are downloaded at once.
const DOWNLOADS_MAX: usize = 4;

/// The result of [`restore_point`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredPoint {
    /// The state has the effects of exactly the entries up to this index of the old cluster's log.
    pub index: u64,
    /// The UTC of the last of them.
    pub utc: Timestamp,
    /// The log index after which the new cluster's log starts.
    pub applied: u64,
    /// Counts of clients, messages and other objects in the state.
    pub totals: Totals,
    /// The size of the messages that topics have in the object store, in bytes.
    pub tiered_bytes: u64,
    /// The credentials that the restore makes valid.
    pub credentials: CredentialCounts,
    /// The state's digest. It equals the one that `status` showed for a server at `index`.
    pub state_digest: u64,
    /// Whether the servers start only with authentication.
    pub is_secured: bool,
    /// The names of the objects of topics that the state refers to and the store lacks.
    pub missing_objects: Vec<String>,
}

/// Restores `point` into an empty data directory, from the objects that `plan` has chosen for it. The store is only read.
/// Servers bootstrap together if they were restored to the same log index, and agree on `revokes_credentials`.
/// `work_limits` are those of the cluster that wrote the log.
///
/// `progress` gets the log index that the restore has reached. If it fails or is killed partway, servers reject the directory
/// with `OpenError::IncompleteRestore`.
///
/// # Errors
/// See [`RestoreError`].
pub async fn restore_point(
    store: &Store,
    (point, plan): (RestorePoint, &RestorePlan),
    disk: Arc<dyn Disk>,
    revokes_credentials: bool,
    work_limits: WorkLimits,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<RestoredPoint, RestoreError> {
    let files = disk.clone();
    let (restoring, checkpoint) = runtime::blocking(move || {
        Ok::<_, RestoreError>((RestoreGuard::begin(files.clone())?, Checkpoint::open(files)?))
    })
    .await?;
    let header = write_snapshot(store, plan, &checkpoint).await?;
    // Authentication may have been turned on between the snapshot and the point.
    let (is_secured, loading) = (header.is_secured || plan.is_secured, checkpoint.clone());
    let mut state = runtime::blocking(move || load(&loading)).await.map_err(RestoreError::Replay)?;
    state.set_work_limits(work_limits);
    let state = StateStore::open(checkpoint.clone(), state, disk.clone(), Arc::new(NoopListener), UNFLUSHED_BYTES);
    let state = Arc::new(state.map_err(RestoreError::Replay)?);
    let index = replay(store, (point, plan), &state, progress).await?;
    let missing_objects = find_missing_objects(store, &state).await?;
    let restored = {
        let state = state.state_machine.lock();
        RestoredPoint {
            index,
            utc: if state.stamp().utc == Timestamp::default() { plan.snapshot.1.utc } else { state.stamp().utc },
            applied: index_after_restore(index)?,
            totals: Totals { unflushed_bytes: 0, ..state.visible_totals() },
            tiered_bytes: state.tiered_bytes(),
            credentials: state.credential_counts(),
            state_digest: state.digest(),
            is_secured,
            missing_objects,
        }
    };
    drop(state);
    let info = RestoreInfo {
        backup: xxh3_128(&frame::encode(&(header.cluster, index, restored.state_digest))),
        from: header.cluster,
        applied: restored.applied,
        restored_unix_ms: runtime::unix_millis(),
        revokes_credentials,
    };
    runtime::blocking(move || {
        rewrite_catalog(&checkpoint, info.applied)?;
        checkpoint.close()?;
        set_secured(&*disk, is_secured)
            .and_then(|()| restoring.finish(info))
            .map_err(|error| RestoreError::Disk(error.into()))
    })
    .await?;
    Ok(restored)
}

/// Downloads the snapshot into an empty checkpoint, and returns its header.
async fn write_snapshot(store: &Store, plan: &RestorePlan, checkpoint: &Checkpoint) -> Result<Header, RestoreError> {
    let ((snapshot, manifest), target) = (&plan.snapshot, checkpoint.clone());
    let mut writing = (Parser::default(), runtime::blocking(move || target.snapshot_writer()).await?, None);
    let downloads = stream::iter(0..manifest.parts).map(|part| store.get(PartName { snapshot: *snapshot, part }));
    let mut downloads = downloads.buffered(DOWNLOADS_MAX);
    while let Some(part) = downloads.try_next().await? {
        writing = runtime::blocking(move || {
            let (parser, writer, header) = &mut writing;
            part.pieces.iter().for_each(|piece| parser.feed(piece));
            while let Some(part) = parser.next_part()? {
                let put = |(key, content): (Bytes, Bytes)| Change::Put { key: key.to_vec(), head: Vec::new(), content };
                match part {
                    Part::Header(_) => {}
                    Part::Records(records) => writer.put(&Vec::from_iter(records.into_iter().map(put)))?,
                    Part::End(summary) => *header = Some(summary.header),
                }
            }
            Ok::<_, RestoreError>(writing)
        })
        .await?;
    }
    let (parser, writer, header) = writing;
    parser.finish()?;
    let header = header.filter(|header: &Header| (header.cluster, header.applied) == (store.cluster(), snapshot.index));
    let header =
        header.ok_or(InvalidBackup::Damaged { at: 0, why: "the snapshot does not match its manifest".to_owned() })?;
    let meta = CheckpointMeta { applied: Some(restored_at(header.applied)), ..CheckpointMeta::default() };
    runtime::blocking(move || writer.complete(&meta.encode())).await?;
    Ok(header)
}

/// Applies the entries after the snapshot up to `point`, checkpoints the result, and returns the index that it has reached.
async fn replay(
    store: &Store,
    (point, plan): (RestorePoint, &RestorePlan),
    state: &Arc<StateStore>,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<u64, RestoreError> {
    let is_beyond = |index: u64, body: &Bytes| match point {
        RestorePoint::Latest => false,
        RestorePoint::Index(last) => index > last,
        RestorePoint::Time(last) => frame::take::<EntryHeader>(body).is_ok_and(|(header, _)| header.time.utc > last),
    };
    let limit = if let RestorePoint::Index(last) = point { last } else { u64::MAX };
    let downloads =
        stream::iter(plan.log.clone()).map(|name| async move { store.get(name).await.map(|entries| (name, entries)) });
    let (mut downloads, mut reached, mut is_done) = (downloads.buffered(DOWNLOADS_MAX), plan.snapshot.0.index, false);
    while !is_done
        && reached < limit
        && let Some((name, entries)) = downloads.try_next().await?
    {
        let new = || entries.iter().filter(|(index, _)| *index > reached);
        let beyond = new().find(|(index, body)| is_beyond(*index, body)).map(|(index, _)| index);
        let last = beyond.map_or(name.last, |index| index - 1).min(limit);
        let to_entry = |(index, body): (u64, &Bytes)| {
            Ok((Entry { log_id: restored_at(index), payload: EntryPayload::Normal(EntryBody(body.clone())) }, None))
        };
        let wanted = Vec::from_iter(new().take_while(|(index, _)| *index <= last).map(to_entry));
        StateMachineHandle(state.clone()).apply(stream::iter(wanted)).await.map_err(RestoreError::Replay)?;
        while state.compact(u64::MAX, 0).await.map_err(RestoreError::Replay)? {}
        (reached, is_done) = (last, beyond.is_some());
        progress(reached);
    }
    state.checkpoint().await.map_err(RestoreError::Replay)?;
    if let Some(damage) = state.damage() {
        return Err(RestoreError::Replay(io::Error::new(io::ErrorKind::InvalidData, damage)));
    }
    // `checkpoint` succeeds without writing on a full disk.
    match state.applied().0.is_some_and(|applied| applied.index > state.stored()) {
        true => Err(RestoreError::Replay(io::ErrorKind::StorageFull.into())),
        false => Ok(reached),
    }
}

/// Names the objects of topics that the state refers to, and that no cluster in the store has.
async fn find_missing_objects(store: &Store, state: &StateStore) -> Result<Vec<String>, RestoreError> {
    let mut absent = recorded_objects(&state.state_machine.lock()).map_err(RestoreError::Replay)?;
    if !absent.is_empty() {
        for cluster in [store.clone()].into_iter().chain(store.others().await?) {
            cluster.list::<TopicName>(None).await?.keys().for_each(|name| _ = absent.remove(name));
        }
    }
    Ok(absent.into_iter().map(|name| store.name_of(name)).collect())
}

fn recorded_objects(state: &StateMachine) -> io::Result<BTreeSet<TopicName>> {
    let mut names = BTreeSet::new();
    for topic in state.topic_storage() {
        let mut after = topic.floor;
        while let Some(object) = state.object_after(topic.log, after)?.filter(|object| object.last > after) {
            names.insert(TopicName { log: topic.log, object });
            after = object.last;
        }
    }
    Ok(names)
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
    let meta = CheckpointMeta { applied: Some(restored_at(applied)), ..CheckpointMeta::default() };
    Ok(checkpoint.flush(&changes, &meta.encode()).map(drop)?)
}
