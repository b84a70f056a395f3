//! Writes checkpoints, and keeps the changes that wait for one within their share of memory.
//!
//! The changes are taken under the state machine lock and written in the background, one checkpoint at a time. A
//! checkpoint starts when they reach half of their limit, so that apply can continue while it is written. Beyond the
//! limit, apply slows down until the checkpoint is done. On the leader that slows down all producers, and a follower
//! leaves the entries in its WAL meanwhile.
//!
//! One entry can fan out to any number of inboxes, so slowing down is no bound. Beyond a higher maximum, apply waits
//! for the checkpoint. On a full disk only entries with sends wait, because acks are what frees space. The gate rejects
//! sends well before that, so that they do not get ahead of those acks in the log.
//!
//! If the disk has no space for a checkpoint, the [ballast](restante_storage::ballast) provides it.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state_machine::{CheckpointMeta, StateStore};
use super::types::{Entry, command_frames};
use crate::config::settings::BALLAST_BASE_BYTES;
use restante_proto::request::command::Command;
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_state::StateMachine;
use restante_storage::{Ballast, Checkpoint, StorageError, is_full};

/// After a failed attempt, back off for this multiple of the attempt's duration.
const BACKOFF_FACTOR: u32 = 20;
/// Lower bound on that backoff, because even a short attempt is logged.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The minimum backoff after a failed compaction, and the maximum after a checkpoint ran out of space.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Free space that a checkpoint needs in addition to what its flush demands.
const SPARE_BYTES: u64 = 1 << 20;
/// Space that a checkpoint leaves in the ballast for the one after a purge, unless the state has shrunk by as much.
const BALLAST_KEPT_BYTES: u64 = 1 << 20;
/// Space that compaction leaves in the ballast. Another program may take what compaction frees, and a checkpoint must still fit.
const BALLAST_WITHHELD_BYTES: u64 = BALLAST_KEPT_BYTES + 2 * SPARE_BYTES;
/// Apply compares the unflushed changes with their limit each time that they have grown by this many bytes.
const PACING_BYTES: u64 = 32 << 10;
/// How fast the unflushed changes may grow beyond their limit.
const PACED_BYTES_PER_SECOND: u64 = 8 << 20;
/// Upper bound on the pause after one entry.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How often an entry that waits for a postponed checkpoint checks the free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl StateStore {
    /// Makes apply wait for a checkpoint while the unflushed changes exceed `bytes`.
    #[must_use]
    pub fn with_unflushed_max(mut self, bytes: u64) -> Self {
        self.unflushed_max = bytes;
        self
    }

    /// Counts `ballast` as free space. The checkpoint must have been opened on its [`Ballast::extended_disk`].
    #[must_use]
    pub fn with_ballast(mut self, ballast: Ballast) -> Self {
        self.disk = ballast.extended_disk();
        self.ballast = ballast;
        self
    }

    /// The size of a ballast that suffices for any checkpoint of the current state, in bytes.
    pub fn wanted_ballast_bytes(&self) -> u64 {
        BALLAST_BASE_BYTES + self.state_machine.lock().stored_bytes().next_multiple_of(BALLAST_BASE_BYTES)
    }

    /// Returns whether the last checkpoint has more message contents than the one before it.
    pub fn is_accumulating(&self) -> bool {
        self.is_accumulating.load(Ordering::Relaxed)
    }

    /// Returns whether the unflushed changes need a checkpoint that does not fit on the disk.
    pub fn is_waiting_for_space(&self) -> bool {
        self.is_postponed() && self.needs_checkpoint()
    }

    /// Returns whether the last checkpoint was postponed for lack of space.
    pub fn is_postponed(&self) -> bool {
        self.shortage.lock().is_some()
    }

    /// Waits until `entry` may be applied: the unflushed changes are within their maximum, or the disk is full and the
    /// entry has no sends. Does not wait for a checkpoint that can never be written.
    pub(super) async fn wait_for_memory(&self, entry: &Entry) {
        let must_wait = || {
            let unflushed = self.state_machine.lock().unflushed_bytes();
            unflushed > self.unflushed_max && self.damage().is_none() && !self.failure.is_fatal()
        };
        while must_wait() {
            self.listener.paused();
            let writing = self.writing.lock().await;
            // The checkpoint that was in progress may have been enough. An error is recorded, which stops the node.
            if !must_wait() || self.write_checkpoint().await.is_err() || !self.is_postponed() || !has_sends(entry) {
                return;
            }
            drop(writing);
            runtime::sleep(SPACE_POLL_INTERVAL).await;
        }
    }

    /// Returns whether the unflushed changes are large enough for a checkpoint.
    pub fn needs_checkpoint(&self) -> bool {
        self.state_machine.lock().unflushed_bytes() > self.unflushed_limit / 2
    }

    /// Returns whether the state has shrunk since the checkpoint: by `bytes`, or by more than half of its message contents.
    pub fn has_shrunk(&self, bytes: u64) -> bool {
        let now = StateSize::of(&self.state_machine.lock());
        now.has_shrunk(*self.stored_size.lock(), bytes)
    }

    /// Accounts for an entry that added `bytes` of unflushed changes. Starts a checkpoint if they need one, and pauses
    /// if they exceed their limit.
    pub(super) async fn pace(self: &Arc<Self>, bytes: u64) {
        let grown = {
            let mut unpaced = self.unpaced_bytes.lock();
            *unpaced += bytes;
            if *unpaced < PACING_BYTES {
                return;
            }
            std::mem::take(&mut *unpaced)
        };
        if self.needs_checkpoint() {
            self.start_checkpoint();
        }
        if self.state_machine.lock().unflushed_bytes() <= self.unflushed_limit {
            return;
        }
        runtime::probe(Probe::SendsThrottled);
        self.listener.paused();
        let pause = Duration::from_millis(grown.saturating_mul(1000) / PACED_BYTES_PER_SECOND).min(PAUSE_MAX);
        let until = runtime::now() + pause;
        drop(runtime::timeout(pause, self.writing.lock()).await);
        // Only a checkpoint that was written ends the pause early.
        if self.is_postponed() || self.damage().is_some() {
            runtime::sleep_until(until).await;
        }
    }

    /// Starts [`Self::checkpoint`] in the background. Returns `false` if the checkpoint is being written or replaced.
    pub fn start_checkpoint(self: &Arc<Self>) -> bool {
        let Ok(writing) = self.writing.clone().try_lock_owned() else { return false };
        let store = self.clone();
        runtime::spawn(async move {
            // The error is recorded, which stops the node.
            let _ = store.write_checkpoint().await;
            drop(writing);
        });
        true
    }

    /// Writes the changes since the last checkpoint. Does nothing if the disk is full, the checkpoint is damaged or the
    /// state machine has failed.
    ///
    /// # Errors
    /// Returns I/O errors, which are fatal to the server.
    pub async fn checkpoint(&self) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        self.write_checkpoint().await
    }

    /// The caller must hold `writing`. Changes that are not reported as durable are part of the next checkpoint again.
    async fn write_checkpoint(&self) -> io::Result<()> {
        if self.damage().is_some() || self.failure.is_fatal() {
            return Ok(());
        }
        // Collecting changes blocks apply, so after a shortage free space is checked before collecting them again.
        if self.still_lacks_space().await {
            runtime::probe(Probe::CheckpointDeferred);
            return Ok(());
        }
        let started = runtime::now();
        let (changes, meta, encoded, size) = {
            let mut state_machine = self.state_machine.lock();
            // A partly applied entry must never be stored.
            let Ok(changes) = state_machine.take_changes() else { return Ok(()) };
            let (applied, membership) = self.applied();
            let meta = CheckpointMeta { applied, membership };
            let encoded = meta.encode_with(&self.lineage.lock());
            (changes, meta, encoded, StateSize::of(&state_machine))
        };
        let checkpoint = self.checkpoint.clone();
        let disk = self.disk.clone();
        let before = *self.stored_size.lock();
        let kept =
            if size.has_shrunk(before, BALLAST_KEPT_BYTES) { 0 } else { self.ballast.bytes().min(BALLAST_KEPT_BYTES) };
        let flushed = runtime::blocking(move || {
            let needed = Checkpoint::space_needed(&changes).saturating_add(SPARE_BYTES + kept);
            if disk.free_bytes().is_ok_and(|free| free < needed) {
                return Ok(Some((needed, size.total)));
            }
            match checkpoint.flush(&changes, &encoded).map_err(io::Error::from) {
                // A flush can need far more than estimated: a small change rewrites a whole page, and only redb knows
                // how many pages are free. Each failure also verifies the whole catalog again, so wait for more space.
                Err(error) if is_full(&error) => {
                    Ok(Some((disk.free_bytes().unwrap_or(0).saturating_add(2 * SPARE_BYTES), 0)))
                }
                flushed => flushed.map(|()| None),
            }
        });
        if let Some((bytes, state_bytes)) = self.failure.track(flushed.await)? {
            runtime::probe(Probe::CheckpointDeferred);
            if self.shortage.lock().is_none() {
                tracing::warn!(needed = bytes, "not enough disk space for a checkpoint; postponing it");
            }
            let until = backoff_deadline(started).min(runtime::now() + RETRY_INTERVAL);
            *self.shortage.lock() = Some(SpaceShortage { bytes, state_bytes, until });
            return Ok(());
        }
        runtime::probe(Probe::CheckpointWritten);
        self.is_accumulating.store(size.contents > before.contents, Ordering::Relaxed);
        *self.stored_size.lock() = size;
        *self.stored.lock() = meta;
        *self.shortage.lock() = None;
        self.state_machine.lock().changes_durable();
        Ok(())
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
        free.is_ok_and(|free| free < bytes.saturating_sub(freed))
    }

    /// Returns whether the checkpoint is being written or replaced.
    pub fn is_writing(&self) -> bool {
        self.writing.try_lock().is_err()
    }

    /// Returns unused space to the file system: does one bounded step of merging and segment compaction, or else compacts the catalog
    /// file if it is at least `min_bytes` long and mostly empty. Returns whether more work is due. Cheap enough to call
    /// periodically. When free space is below twice `reserve` bytes, also aborts snapshot readers that pin space.
    ///
    /// # Errors
    /// Returns I/O errors, which are fatal to the server.
    pub async fn compact(self: &Arc<Self>, min_bytes: u64, reserve: u64) -> io::Result<bool> {
        if self.damage().is_some() {
            return Ok(false);
        }
        let is_catalog_due = self.compact_after.lock().is_none_or(|at| runtime::now() >= at);
        let store = self.clone();
        let started = runtime::now();
        let step = runtime::blocking(move || {
            store.checkpoint.set_low_on_space(store.disk.free_bytes()? < reserve.saturating_mul(2));
            store.checkpoint.withhold_from_compaction(store.ballast.bytes().min(BALLAST_WITHHELD_BYTES));
            if store.checkpoint.compact()? {
                return Ok(Compaction::MoreDue);
            }
            // Checkpoints wait while the catalog is compacted, so give up when one is urgent.
            let gave_up = Cell::new(false);
            let should_continue = || {
                gave_up.set(store.state_machine.lock().unflushed_bytes() > (store.unflushed_limit / 2).max(min_bytes));
                !gave_up.get()
            };
            Ok::<_, StorageError>(
                match is_catalog_due && store.checkpoint.compact_catalog(min_bytes, &should_continue)? {
                    true => Compaction::CatalogCompacted,
                    false if gave_up.get() => Compaction::Abandoned,
                    false => Compaction::Idle,
                },
            )
        });
        match self.failure.track(step.await.map_err(io::Error::from))? {
            Compaction::MoreDue => return Ok(true),
            Compaction::CatalogCompacted => {
                runtime::probe(Probe::CheckpointCompacted);
                tracing::info!("compacted the checkpoint's catalog");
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

/// Returns whether `entry` has a command that adds messages.
fn has_sends(entry: &Entry) -> bool {
    command_frames(entry)
        .any(|frame| Command::take(&frame.payload).is_ok_and(|(command, _)| command.first_send().is_some()))
}

/// The estimated size of a state on disk, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct StateSize {
    total: u64,
    /// The part that is headers and payloads.
    contents: u64,
}

impl StateSize {
    pub fn of(state: &StateMachine) -> Self {
        Self { total: state.stored_bytes(), contents: state.stored_bytes() - state.index_bytes() }
    }

    /// Whether this is smaller than `before`: by `bytes`, or by more than half of the message contents.
    fn has_shrunk(self, before: Self, bytes: u64) -> bool {
        before.total.saturating_sub(self.total) >= bytes || self.contents.saturating_mul(2) < before.contents
    }
}

/// The outcome of a compaction step.
enum Compaction {
    Idle,
    MoreDue,
    CatalogCompacted,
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
    runtime::now() + (runtime::now().saturating_duration_since(started) * BACKOFF_FACTOR).max(BACKOFF_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::{apply, open_store, register, send_to_bob, store_with_inbox};
    use restante_proto::request::samples;
    use restante_runtime::Disk;
    use restante_storage::testing::{FaultDisk, TestRuntime};

    fn open(disk: &Arc<dyn Disk>) -> Arc<StateStore> {
        Arc::new(open_store(disk, u64::MAX))
    }

    fn unflushed(store: &StateStore) -> u64 {
        store.state_machine.lock().unflushed_bytes()
    }

    /// A store whose disk has no room for a message of 1 MiB, with entry 3 holding such a message.
    async fn store_on_full_disk(max: u64) -> (FaultDisk, Arc<StateStore>) {
        let disk = FaultDisk::new();
        let store = store_with_inbox(&disk, 1000, max).await;
        let used: usize = disk.files().values().map(Vec::len).sum();
        disk.faults(|faults| faults.capacity = Some(used as u64 + (5 << 19)));
        apply(&store, 3, &send_to_bob(1), &vec![0; 1 << 20]).await;
        (disk, store)
    }

    /// Returns whether `work` is still pending when nothing else is left to do for `duration` of the paused clock.
    async fn is_pending_for(duration: Duration, work: impl Future) -> bool {
        runtime::timeout(duration, work).await.is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn apply_pauses_while_the_checkpoint_is_postponed() {
        let (_disk, store) = store_on_full_disk(u64::MAX).await;
        assert!(store.is_waiting_for_space());
        assert!(is_pending_for(PAUSE_MAX / 2, store.pace(PACED_BYTES_PER_SECOND)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn send_beyond_the_maximum_waits_until_the_disk_has_space() {
        let (disk, store) = store_on_full_disk(2000).await;
        let before = unflushed(&store);
        let send = send_to_bob(2);
        let mut sending = std::pin::pin!(apply(&store, 4, &send, b"\0"));
        assert!(is_pending_for(2 * RETRY_INTERVAL, sending.as_mut()).await);
        assert_eq!(unflushed(&store), before);
        disk.faults(|faults| faults.capacity = None);
        sending.await;
        assert!(store.stored() == 3 && unflushed(&store) < 2000 && !store.is_waiting_for_space());
    }

    #[tokio::test(start_paused = true)]
    async fn removal_beyond_the_maximum_recovers_a_full_disk() {
        let (_disk, store) = store_on_full_disk(2000).await;
        apply(&store, 4, &samples::deregister(4, "bob", None), b"").await;
        store.checkpoint().await.unwrap();
        assert!(store.stored() == 4 && !store.is_waiting_for_space());
    }

    #[tokio::test(start_paused = true)]
    async fn space_that_is_freed_as_a_snapshot_fails_ends_the_backoff() {
        let (disk, store) = store_on_full_disk(u64::MAX).await;
        let free_at_start = store.wait_for_space().await.unwrap();
        store.give_up_receiving(free_at_start).await;
        assert!(store.wait_for_space().await.is_err());
        disk.faults(|faults| faults.capacity = Some(1 << 30));
        store.give_up_receiving(free_at_start).await;
        assert!(store.wait_for_space().await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn last_of_the_ballast_is_kept_for_a_state_that_shrinks() {
        let faulty = FaultDisk::new();
        let ballast = Ballast::empty(Arc::new(faulty.clone()));
        let store = Arc::new(open_store(&ballast.extended_disk(), u64::MAX).with_ballast(ballast.clone()));
        apply(&store, 1, &samples::register(1, "bob", "a"), b"").await;
        apply(&store, 2, &samples::open_producer(2, "bob"), b"").await;
        apply(&store, 3, &send_to_bob(1), &vec![0; 1 << 20]).await;
        store.checkpoint().await.unwrap();
        ballast.resize(BALLAST_WITHHELD_BYTES);
        let used: usize = faulty.files().values().map(Vec::len).sum();
        faulty.faults(|faults| faults.capacity = Some(used as u64));
        register(&store, 4).await;
        store.checkpoint().await.unwrap();
        assert_eq!(store.stored(), 3);
        apply(&store, 5, &samples::deregister(5, "bob", None), b"").await;
        runtime::sleep(RETRY_INTERVAL).await;
        store.checkpoint().await.unwrap();
        assert_eq!(store.stored(), 5);
    }

    #[tokio::test]
    async fn checkpoint_is_postponed_until_the_disk_has_space() {
        TestRuntime::install(1);
        let faulty = FaultDisk::new();
        let disk: Arc<dyn Disk> = Arc::new(faulty.clone());
        let store = open(&disk);
        register(&store, 1).await;
        faulty.faults(|faults| faults.capacity = Some(1 << 20));
        store.checkpoint().await.unwrap();
        assert_eq!((store.stored(), store.shortage.lock().is_some()), (0, true));
        register(&store, 2).await;
        faulty.faults(|faults| faults.capacity = None);
        store.checkpoint().await.unwrap();
        assert_eq!((store.stored(), store.shortage.lock().is_none()), (2, true));
        let digest = store.state_machine.lock().digest();
        drop(store);
        assert_eq!(open(&disk).state_machine.lock().digest(), digest);
    }

    #[tokio::test]
    async fn entry_applied_during_a_checkpoint_is_part_of_the_next() {
        TestRuntime::install(1);
        let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new());
        let store = open(&disk);
        register(&store, 1).await;
        // `checkpoint` yields during its blocking flush, so the second future runs in the middle of it.
        let (written, ()) = futures::join!(store.checkpoint(), register(&store, 2));
        written.unwrap();
        assert_eq!(store.stored(), 1);
        store.checkpoint().await.unwrap();
        let digest = store.state_machine.lock().digest();
        drop(store);
        assert_eq!(open(&disk).state_machine.lock().digest(), digest);
    }
}
