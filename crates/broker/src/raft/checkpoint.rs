//! Writes checkpoints. A delta is taken under the state machine lock and written in the background.
//!
//! Raft requests some checkpoints as snapshots and purges the log up to them; [`StateStore::checkpoint`] writes others
//! in between. One may start while the other is being written, so deltas are numbered. Each includes the changes of
//! earlier deltas that are not yet durable, and only the latest marks changes as durable.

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
use restante_storage::{StorageError, is_full};

/// The checkpoint file is compacted when it is this many times larger than its live data.
const COMPACTION_RATIO: u64 = 4;
/// After a failed attempt, back off for this multiple of the attempt's duration.
const BACKOFF_FACTOR: u32 = 20;
/// The minimum backoff after a failed compaction, and the maximum after a checkpoint ran out of space.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Free space that a checkpoint needs in addition to twice the size of its changes.
const SPARE_BYTES: u64 = 2 << 20;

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

    /// Compacts the checkpoint file if it is at least `min_bytes` long and mostly empty. Cheap enough to call
    /// periodically. When free space is below twice `reserve` bytes, also aborts snapshot readers that make the file
    /// grow.
    ///
    /// # Errors
    /// Returns I/O errors, which are fatal to the server.
    pub async fn compact(self: Arc<Self>, min_bytes: u64, reserve: u64) -> io::Result<()> {
        if self.damage().is_some() {
            return Ok(());
        }
        let (checkpoint, disk) = (self.checkpoint.clone(), self.disk.clone());
        let sizes =
            runtime::blocking(move || Ok::<_, io::Error>((checkpoint.bytes_on_disk()?, disk.free_bytes()?))).await;
        let (bytes, free) = self.failure.track(sizes)?;
        self.checkpoint.set_low_on_space(free < reserve.saturating_mul(2));
        // Compaction frees space on a nearly full disk, so its new file must not use up what is left.
        let max_bytes = bytes.min(free) / COMPACTION_RATIO;
        let (stored, known) = (self.stored(), *self.compaction.lock());
        let state_bytes = self.state_machine.lock().stored_bytes();
        let backoff_elapsed = known.not_before.is_none_or(|at| runtime::now() >= at);
        let is_due =
            backoff_elapsed && stored != known.attempted_at_index && known.is_worth_compacting(bytes, state_bytes);
        if bytes < min_bytes || !is_due || state_bytes > max_bytes {
            return Ok(());
        }
        // A snapshot being received would delete the compaction's temporary file, and vice versa.
        let Ok(_receiving) = self.receiving.try_lock() else { return Ok(()) };
        let _writing = self.writing.lock().await;
        let (checkpoint, store, started) = (self.checkpoint.clone(), self.clone(), runtime::now());
        let compacted = runtime::blocking(move || {
            // Compaction blocks checkpoints and therefore payload eviction, so abort it if memory grows too much.
            let in_memory = || store.state_machine.lock().unflushed_bytes();
            let max_in_memory = in_memory().saturating_add(store.unflushed_limit);
            let compacted = checkpoint.compact(max_bytes, &|| in_memory() <= max_in_memory);
            Ok::<_, io::Error>((compacted?, checkpoint.bytes_on_disk()?))
        });
        let compacted = compacted.await;
        // A failed attempt has read part of the file, so do not repeat it immediately.
        let back_off = || {
            let not_before = Some(backoff_deadline(started).max(runtime::now() + RETRY_INTERVAL));
            *self.compaction.lock() = CompactionState { attempted_at_index: stored, not_before, ..known };
        };
        match compacted {
            Ok((true, now)) => {
                runtime::probe(Probe::CheckpointCompacted);
                tracing::info!(before = bytes, now, "compacted the checkpoint file");
                *self.compaction.lock() =
                    CompactionState { bytes: now, state_bytes, attempted_at_index: stored, not_before: None };
                Ok(())
            }
            // The file held more data than estimated, such as removals not yet flushed, or too many payloads arrived
            // meanwhile.
            Ok((false, _)) => {
                back_off();
                Ok(())
            }
            Err(error) if is_full(&error) => {
                back_off();
                let checkpoint = self.checkpoint.clone();
                // If this fails, the next attempt or the next startup removes the temporary file.
                let _ = runtime::blocking(move || checkpoint.remove_unfinished()).await;
                Ok(())
            }
            Err(error) => self.failure.track(Err(error)),
        }
    }
}

/// The outcome of earlier compactions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CompactionState {
    /// File size after the last compaction.
    bytes: u64,
    /// Estimated state size when the last compaction started.
    state_bytes: u64,
    /// The checkpoint's log index at the last attempt.
    attempted_at_index: u64,
    /// The earliest time for the next attempt.
    not_before: Option<Instant>,
}

impl CompactionState {
    /// Returns whether the file has doubled or the state has shrunk sharply since the last compaction. The latter is
    /// common: the first compaction usually runs before a backlog has fully drained.
    fn is_worth_compacting(&self, bytes: u64, state_bytes: u64) -> bool {
        bytes / 2 > self.bytes || state_bytes < self.state_bytes / COMPACTION_RATIO
    }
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
        let bytes: u64 = self.changes.iter().flatten().map(Change::bytes).sum();
        let needed = bytes.saturating_mul(2).saturating_add(SPARE_BYTES);
        let free = runtime::blocking(move || disk.free_bytes()).await;
        let no_space = free.is_ok_and(|free| free < needed);
        if no_space {
            tracing::warn!(bytes, "not enough disk space for a checkpoint; postponing it");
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
                Some(SpaceShortage { bytes: free.saturating_add(SPARE_BYTES), state_bytes: 0, until });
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
    use restante_storage::Checkpoint;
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
        let header = BatchHeader { origin, sequence: index, bytes: frames.len() as u32, commands: 1 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        store.state_machine.lock().apply_entry(index, &entry, &mut |_| {}).unwrap();
        store.applied_state.lock().id = Some(LogId { leader_id: CommittedLeaderId { term: 1 }, index });
    }

    #[test]
    fn compacts_again_after_file_grows_or_state_shrinks() {
        TestRuntime::install(1);
        assert!(CompactionState::default().is_worth_compacting(2, 0));
        let known = CompactionState { bytes: 1000, state_bytes: 400, ..CompactionState::default() };
        assert!(!known.is_worth_compacting(1000, 400));
        assert!(!known.is_worth_compacting(2000, 100));
        assert!(known.is_worth_compacting(2002, 400));
        assert!(known.is_worth_compacting(1000, 99));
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
