//! Writes checkpoints. A delta is taken under the state machine lock and written in the background.
//!
//! Raft requests some checkpoints as snapshots and purges the log up to them; [`StateStore::checkpoint`] writes others
//! in between. One may start while the other is being written, so deltas are numbered. Each includes the changes of
//! earlier deltas that are not yet durable, and only the latest marks changes as durable.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::RaftSnapshotBuilder;

use super::state_machine::{AppliedState, CheckpointMeta, SnapshotData, StateStore};
use super::types::{Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::Change;
use restante_storage::{Checkpoint, StorageError, is_full};

/// After a failed attempt, back off for this multiple of the attempt's duration.
const BACKOFF_FACTOR: u32 = 20;
/// The minimum backoff after a failed compaction, and the maximum after a checkpoint ran out of space.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Free space that a checkpoint needs in addition to what its flush demands.
const SPARE_BYTES: u64 = 1 << 20;

impl StateStore {
    /// Takes the changes since the last durable checkpoint. Supersedes any earlier unwritten delta.
    pub(super) fn take_delta(self: &Arc<Self>) -> CheckpointBuilder {
        let mut state_machine = self.state_machine.lock();
        let applied = self.applied_state.lock().clone();
        let number = self.delta_count.fetch_add(1, Ordering::Relaxed) + 1;
        CheckpointBuilder { store: self.clone(), changes: state_machine.take_changes().ok(), applied, number }
    }

    /// Takes a delta if the disk has space for it. Collecting changes blocks apply, so after a shortage free space is
    /// checked before collecting again.
    pub(super) async fn take_delta_if_space(self: &Arc<Self>) -> Option<CheckpointBuilder> {
        if self.still_lacks_space().await {
            runtime::probe(Probe::CheckpointDeferred);
            self.skipped_deltas.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let started = runtime::now();
        let delta = self.take_delta();
        let Some(bytes) = delta.space_needed().await else { return Some(delta) };
        delta.postpone();
        let state_bytes = self.state_machine.lock().stored_bytes();
        let until = backoff_deadline(started).min(runtime::now() + RETRY_INTERVAL);
        *self.shortage.lock() = Some(SpaceShortage { bytes, state_bytes, until });
        None
    }

    /// Returns whether the last space shortage persists.
    async fn still_lacks_space(&self) -> bool {
        let Some(SpaceShortage { bytes, state_bytes, until }) = *self.shortage.lock() else { return false };
        if runtime::now() >= until {
            return false;
        }
        // State removed since the shortage no longer has to be written.
        let freed = state_bytes.saturating_sub(self.state_machine.lock().stored_bytes());
        let disk = self.disk.clone();
        let free = runtime::blocking(move || disk.free_bytes()).await;
        free.is_ok_and(|free| free < bytes.saturating_sub(freed.saturating_mul(2)))
    }

    /// Writes a checkpoint without purging the Raft log. This shortens replay at startup while lagging followers can
    /// still catch up from the log. Does nothing if the disk is full or the checkpoint is damaged.
    ///
    /// # Errors
    /// Returns I/O errors, which are fatal to the server.
    pub async fn checkpoint(self: Arc<Self>) -> io::Result<()> {
        if self.damage().is_some() {
            return Ok(());
        }
        let Some(mut delta) = self.take_delta_if_space().await else { return Ok(()) };
        match delta.write().await {
            Err(error) if is_full(&error) => Ok(()),
            written => self.failure.track(written),
        }
    }

    /// Returns whether the checkpoint is being written or replaced.
    pub fn is_writing(&self) -> bool {
        self.writing.try_lock().is_err()
    }

    /// Returns unused space to the file system: does one bounded step of segment compaction, or else compacts the index
    /// file if it is at least `min_bytes` long and mostly empty. Returns whether more work is due. Cheap enough to call
    /// periodically. When free space is below twice `reserve` bytes, also aborts snapshot readers that pin space.
    ///
    /// # Errors
    /// Returns I/O errors, which are fatal to the server.
    pub async fn compact(self: &Arc<Self>, min_bytes: u64, reserve: u64) -> io::Result<bool> {
        if self.damage().is_some() {
            return Ok(false);
        }
        let is_index_due = self.compact_after.lock().is_none_or(|at| runtime::now() >= at);
        let (store, started) = (self.clone(), runtime::now());
        let step = runtime::blocking(move || {
            store.checkpoint.set_low_on_space(store.disk.free_bytes()? < reserve.saturating_mul(2));
            if store.checkpoint.compact_segments()? {
                return Ok(Compaction::MoreDue);
            }
            // Checkpoints wait while the index is compacted, so give up when one is urgent.
            let gave_up = Cell::new(false);
            let should_continue = || {
                gave_up.set(store.state_machine.lock().unflushed_bytes() > store.unflushed_limit.max(min_bytes));
                !gave_up.get()
            };
            Ok::<_, StorageError>(
                match is_index_due && store.checkpoint.compact_index(min_bytes, &should_continue)? {
                    true => Compaction::IndexCompacted,
                    false if gave_up.get() => Compaction::Abandoned,
                    false => Compaction::Idle,
                },
            )
        });
        match self.failure.track(step.await.map_err(io::Error::from))? {
            Compaction::MoreDue => return Ok(true),
            Compaction::IndexCompacted => {
                runtime::probe(Probe::CheckpointCompacted);
                tracing::info!("compacted the checkpoint's index");
            }
            // The attempt has read part of the file, so do not repeat it immediately.
            Compaction::Abandoned => {
                *self.compact_after.lock() = Some(backoff_deadline(started).max(runtime::now() + RETRY_INTERVAL));
            }
            Compaction::Idle => {}
        }
        Ok(false)
    }
}

/// The outcome of a compaction step.
enum Compaction {
    Idle,
    MoreDue,
    IndexCompacted,
    Abandoned,
}

/// Records that a checkpoint did not fit on the disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct SpaceShortage {
    /// Free bytes that the checkpoint needed.
    bytes: u64,
    /// Estimated state size at the time, or 0 if a shrinking state does not reduce the need.
    state_bytes: u64,
    /// Retry after this time regardless of free space.
    until: Instant,
}

/// Returns when to retry a failed attempt that began at `started`.
fn backoff_deadline(started: Instant) -> Instant {
    runtime::now() + runtime::now().saturating_duration_since(started) * BACKOFF_FACTOR
}

/// Writes one delta to the checkpoint.
pub struct CheckpointBuilder {
    store: Arc<StateStore>,
    /// `None` if the state machine has failed: a partly applied entry must never be stored.
    changes: Option<Vec<Change>>,
    applied: AppliedState,
    /// The delta's number. A later delta includes all changes of this one.
    number: u64,
}

impl CheckpointBuilder {
    /// Returns the free bytes that the delta needs, if the disk has fewer.
    async fn space_needed(&self) -> Option<u64> {
        let disk = self.store.disk.clone();
        let needed = Checkpoint::space_needed(self.changes.as_deref().unwrap_or_default()).saturating_add(SPARE_BYTES);
        let free = runtime::blocking(move || disk.free_bytes()).await;
        let no_space = free.is_ok_and(|free| free < needed);
        if no_space {
            tracing::warn!(needed, "not enough disk space for a checkpoint; postponing it");
        }
        no_space.then_some(needed)
    }

    /// Returns the changes to the state machine, to be included in the next delta.
    fn postpone(&self) {
        runtime::probe(Probe::CheckpointDeferred);
        let mut state_machine = self.store.state_machine.lock();
        if self.is_latest() {
            state_machine.changes_lost();
        }
    }

    /// The caller must hold the state machine lock.
    fn is_latest(&self) -> bool {
        self.store.delta_count.load(Ordering::Relaxed) == self.number
    }

    /// Writes the delta, unless a later delta or an installed snapshot has superseded it.
    async fn write(&mut self) -> io::Result<()> {
        let _writing = self.store.writing.lock().await;
        let is_stale = {
            let _state_machine = self.store.state_machine.lock();
            self.store.applied_state.lock().generation != self.applied.generation || !self.is_latest()
        };
        let Some(changes) = self.changes.take().filter(|_| !is_stale) else { return Ok(()) };
        let meta = CheckpointMeta { applied: self.applied.id, membership: self.applied.membership.clone() };
        let encoded = meta.encode();
        let (checkpoint, disk, started) = (self.store.checkpoint.clone(), self.store.disk.clone(), runtime::now());
        let flushed = runtime::blocking(move || checkpoint.flush(&changes, &encoded)).await;
        if flushed.is_ok() {
            *self.store.stored.lock() = meta;
            *self.store.shortage.lock() = None;
        } else if matches!(&flushed, Err(StorageError::Io(error)) if is_full(error)) {
            // A flush can need far more than estimated: a small change rewrites a whole page, and only redb knows how
            // many pages are free. Each failure also re-verifies the whole file, so back off unless free space grows.
            let free = runtime::blocking(move || disk.free_bytes()).await.unwrap_or(0);
            let until = backoff_deadline(started).min(runtime::now() + RETRY_INTERVAL);
            *self.store.shortage.lock() =
                Some(SpaceShortage { bytes: free.saturating_add(2 * SPARE_BYTES), state_bytes: 0, until });
        }
        let mut state_machine = self.store.state_machine.lock();
        if !self.is_latest() {
            // The later delta includes these changes and will mark them durable.
            return Ok(flushed?);
        }
        match flushed {
            Ok(()) => {
                runtime::probe(Probe::CheckpointWritten);
                state_machine.changes_durable();
                Ok(())
            }
            Err(error) => {
                state_machine.changes_lost();
                Err(error.into())
            }
        }
    }
}

/// Returns a placeholder for a snapshot that could not be built, because openraft treats an error as fatal. It has no
/// last log id, so nothing is purged.
fn empty_snapshot() -> Snapshot {
    let meta = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() };
    Snapshot { meta, snapshot: SnapshotData::Missing }
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        loop {
            let written = self.write().await;
            let checkpoint = &self.store.checkpoint;
            match (written, StateStore::snapshot_of(checkpoint)) {
                // The disk is full. The previous checkpoint, if any, is still valid.
                (Err(error), Ok(before)) if is_full(&error) => {
                    return Ok(before.unwrap_or_else(empty_snapshot));
                }
                // The disk is full and the checkpoint is damaged. Keep serving from memory.
                (Err(error), _) if is_full(&error) && self.store.damage().is_some() => return Ok(empty_snapshot()),
                (Err(error), _) | (Ok(()), Err(error)) => {
                    let failed = self.store.failure.track(Err(error));
                    return if self.store.damage().is_some() { Ok(empty_snapshot()) } else { failed };
                }
                (Ok(()), Ok(Some(current))) => return Ok(current),
                (Ok(()), Ok(None)) if self.store.state_machine.lock().has_failed() => return Ok(empty_snapshot()),
                // A later delta superseded this one and no checkpoint exists yet, so try again.
                (Ok(()), Ok(None)) => *self = self.store.take_delta(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::raft::{ApplyListener, CommittedLeaderId, LogId, load};
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::Command;
    use restante_proto::{Origin, Time};
    use restante_runtime::Disk;
    use restante_state::{Effect, StateMachine};
    use restante_storage::testing::{FaultDisk, TestRuntime};

    struct NoopListener;

    impl ApplyListener for NoopListener {
        fn effect(&self, _: Effect<'_>) {}
        fn applied(&self, _: &StateMachine, _: LogId) {}
        fn installed(&self, _: &StateMachine, _: Option<LogId>) {}
    }

    fn open(disk: &Arc<dyn Disk>) -> Arc<StateStore> {
        let checkpoint = Checkpoint::open(disk.clone()).unwrap();
        let state_machine = load(&checkpoint).unwrap();
        Arc::new(StateStore::open(checkpoint, state_machine, disk.clone(), Arc::new(NoopListener), u64::MAX).unwrap())
    }

    /// Applies entry `index`, which registers a client.
    fn register(store: &StateStore, index: u64) {
        let mut frames = BytesMut::new();
        let name = format!("client-{index}");
        Command::Register { request_id: index.into(), name: &name, server: "a" }.put(&mut frames, b"");
        let origin = Origin { replica_id: 1, boot: 1 };
        let header =
            BatchHeader { scope: Default::default(), origin, sequence: index, bytes: frames.len() as u32, commands: 1 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        store.state_machine.lock().apply_entry(index, &entry, &mut |_| {}).unwrap();
        store.applied_state.lock().id = Some(LogId { leader_id: CommittedLeaderId { term: 1 }, index });
    }

    #[tokio::test]
    async fn no_delta_is_taken_while_space_is_short() {
        TestRuntime::install(1);
        let faulty = FaultDisk::new();
        let disk: Arc<dyn Disk> = Arc::new(faulty.clone());
        let store = open(&disk);
        register(&store, 1);
        faulty.faults(|faults| faults.capacity = Some(1 << 20));
        assert!(store.take_delta_if_space().await.is_none());
        let shortage = store.shortage.lock().unwrap();
        *store.shortage.lock() = Some(SpaceShortage { until: runtime::now() + RETRY_INTERVAL, ..shortage });
        assert!(store.take_delta_if_space().await.is_none());
        assert_eq!(
            (store.delta_count.load(Ordering::Relaxed), store.delta_count()),
            (1, 2),
            "the second attempt checks free space before taking a delta"
        );
        faulty.faults(|faults| faults.capacity = None);
        store.clone().checkpoint().await.unwrap();
        assert_eq!((store.stored(), store.shortage.lock().is_none()), (1, true));
    }

    /// The checkpoint must end up complete in whichever order the deltas are written.
    #[tokio::test]
    async fn later_delta_wins_in_either_write_order() {
        TestRuntime::install(1);
        for order in [[0, 1], [1, 0]] {
            let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new());
            let store = open(&disk);
            register(&store, 1);
            let first = store.take_delta();
            register(&store, 2);
            let mut deltas = [Some(first), Some(store.take_delta())];
            for which in order {
                deltas[which].take().unwrap().write().await.unwrap();
                let (applied, _) = store.applied();
                let stored = store.checkpoint.meta().unwrap().map(|meta| CheckpointMeta::decode(&meta).unwrap());
                let expected = if which == 1 || order == [1, 0] { applied } else { None };
                assert_eq!(stored.and_then(|meta| meta.applied), expected, "{order:?} {which}");
            }
            register(&store, 3);
            store.clone().checkpoint().await.unwrap();
            let digest = store.state_machine.lock().digest();
            drop((deltas, store));
            assert_eq!(open(&disk).state_machine.lock().digest(), digest, "{order:?}");
        }
    }

    /// A delta superseded during its write must not mark the later delta's changes as durable.
    #[tokio::test]
    async fn superseded_delta_marks_nothing_durable() {
        TestRuntime::install(1);
        let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new());
        let store = open(&disk);
        register(&store, 1);
        let mut first = store.take_delta();
        let overtaken = async {
            let written = first.write();
            let later = async {
                // `write` yields during its blocking flush, so this runs in the middle of it.
                register(&store, 2);
                store.take_delta()
            };
            let (written, later) = tokio::join!(written, later);
            written.unwrap();
            later
        };
        let later = overtaken.await;
        later.postpone();
        store.clone().checkpoint().await.unwrap();
        let digest = store.state_machine.lock().digest();
        drop((first, later, store));
        assert_eq!(open(&disk).state_machine.lock().digest(), digest);
    }
}
