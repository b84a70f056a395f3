//! Recovers the state from a stopped server's data after a majority of disks is lost.
//!
//! Without a quorum it is unknown which WAL entries were committed, so all of them are applied. That includes every
//! acked send that reached this server. Clients never learned the outcome of the other entries, so accepting them is
//! also correct.
//!
//! Entries that never reached this server are lost. If the data of several servers survives, use the one with the
//! greatest last log id, as an election would. If those servers form a majority, that one has every committed entry.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use tokio::sync::oneshot;

use super::format::Encoder;
use crate::raft::{ApplyListener, CheckpointMeta, LogId, LogStore, StateStore, TypeConfig, load};
use restante_proto::{ClusterId, Name, ReplicaId, limits};
use restante_runtime as runtime;
use restante_runtime::{Disk, File};
use restante_state::{Effect, StateMachine};
use restante_storage::{Checkpoint, StorageError, Wal, WalSettings, salvage};

/// Memory for replayed changes that are not in the checkpoint yet.
pub(super) const UNFLUSHED_BYTES: u64 = 32 << 20;

/// Discards effects: recovery has no clients to notify.
pub(super) struct NoopListener;

impl ApplyListener for NoopListener {
    fn effects(&self, _: &[Effect]) {}
    fn applied(&self, _: &StateMachine, _: LogId) {}
    fn installed(&self, _: &StateMachine, _: Option<LogId>) {}
}

/// The state recovered from a stopped server's checkpoint and WAL. Recovery writes to the disk, so open it on a
/// [`CopyOnWriteDisk`](super::CopyOnWriteDisk).
pub struct OfflineRecovery {
    store: Arc<StateStore>,
    is_secured: bool,
}

impl OfflineRecovery {
    /// Replays `log` on top of `checkpoint`, whose loaded state is `state_machine`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] for damage, [`io::ErrorKind::StorageFull`] if `disk` has no space for the
    /// replayed entries, or any other I/O error.
    pub async fn open(
        disk: Arc<dyn Disk>,
        checkpoint: Checkpoint,
        state_machine: StateMachine,
        log: Wal,
    ) -> io::Result<Self> {
        let files = disk.clone();
        let is_secured = runtime::blocking(move || restante_storage::is_secured(&*files)).await?;
        let store =
            Arc::new(StateStore::open(checkpoint, state_machine, disk, Arc::new(NoopListener), UNFLUSHED_BYTES)?);
        replay_wal(&store, log).await?;
        // Opening reads no contents. Find their damage now, while the caller can still fall back on the WAL alone.
        let checkpoint = store.checkpoint.clone();
        runtime::blocking(move || checkpoint.scan(&mut |_, _| ControlFlow::Continue(()))).await?;
        Ok(Self { store, is_secured })
    }

    /// Like [`Self::open`], for a damaged or missing WAL. Replays the entries after the checkpoint up to the first
    /// damage.
    ///
    /// # Errors
    /// As for [`Self::open`]. The checkpoint must be intact or absent.
    pub async fn open_damaged(disk: Arc<dyn Disk>, cluster: ClusterId) -> io::Result<Self> {
        let task_disk = disk.clone();
        let read = runtime::blocking(move || {
            let checkpoint = Checkpoint::open(task_disk.clone())?;
            let mut state_machine = load(&checkpoint)?;
            state_machine.init_id_base(cluster.id_base());
            let meta = checkpoint.meta()?.map(|bytes| CheckpointMeta::decode(&bytes)).transpose()?;
            let next = meta.and_then(|meta| meta.applied).map_or(0, |id| id.index + 1);
            let entries = salvage(&*task_disk, 0, next)?;
            for name in task_disk.list("log")? {
                task_disk.remove(&format!("log/{name}"))?;
            }
            Ok::<_, io::Error>((checkpoint, state_machine, entries))
        });
        let (checkpoint, state_machine, entries) = read.await?;
        // Write the salvaged entries to a fresh WAL.
        let segment_bytes = limits::SEGMENT_BYTES_DEFAULT;
        let settings = WalSettings { segment_bytes, cache_bytes: 0, shard: 0, reserve_bytes: 0 };
        let log = Wal::open(disk.clone(), settings).await?;
        for entry in entries {
            let (sender, written) = oneshot::channel();
            log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
            written.await.map_err(io::Error::other)??;
        }
        Self::open(disk, checkpoint, state_machine, log).await
    }

    /// Returns the id of the last recovered entry, or `None` if there is none. Of several servers, use the one with the
    /// greatest id.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.store.applied().0
    }

    /// Returns the voters of the last recovered membership.
    pub fn voters(&self) -> BTreeSet<ReplicaId> {
        let (_, membership) = self.store.applied();
        membership.membership().voter_ids().collect()
    }

    /// Returns whether `disks` are a majority of the voters. If so, and none of them has a later last entry, the
    /// recovered state contains every acked send.
    pub fn is_majority(&self, disks: &BTreeSet<ReplicaId>) -> bool {
        let (_, membership) = self.store.applied();
        // A joint membership has two voter sets and needs a majority of each.
        let configs = membership.membership().get_joint_config();
        !configs.is_empty() && configs.iter().all(|voters| voters.intersection(disks).count() * 2 > voters.len())
    }

    /// Writes the state to an empty `file` as a backup of `cluster` by `server`. Calls `progress` with the bytes
    /// written so far. Does not sync.
    ///
    /// # Errors
    /// Fails on a damaged checkpoint or an I/O error.
    pub async fn write(
        &self,
        cluster: ClusterId,
        server: Name,
        file: Arc<dyn File>,
        mut progress: impl FnMut(u64),
    ) -> io::Result<()> {
        let checkpoint = self.store.checkpoint.clone();
        let is_secured = self.is_secured;
        let read = runtime::blocking(move || {
            let reader = checkpoint.snapshot()?;
            let header = crate::backup::read_header(&reader, cluster, server, runtime::unix_millis(), is_secured)?;
            Ok::<_, StorageError>((reader, header))
        });
        let (reader, header) = read.await?;
        let header = header.ok_or_else(|| invalid("the checkpoint has no applied log index"))?;
        let (mut encoder, begin) = Encoder::begin(&header);
        let mut end = append(&file, 0, begin).await?;
        let mut after: Option<Vec<u8>> = None;
        loop {
            let source = reader.clone();
            let read = runtime::blocking(move || source.chunk(after.as_deref(), limits::BACKUP_CHUNK_BYTES));
            let chunk = read.await?;
            end = append(&file, end, encoder.chunk(&chunk)).await?;
            progress(end);
            if chunk.end {
                append(&file, end, encoder.end()).await?;
                return Ok(());
            }
            after = chunk.last_key;
        }
    }
}

/// Applies every WAL entry after the checkpoint, and checkpoints the result.
async fn replay_wal(store: &Arc<StateStore>, log: Wal) -> io::Result<()> {
    let mut log = LogStore::new(log, store.failure.clone())?;
    let last = RaftLogStorage::<TypeConfig>::get_log_state(&mut log).await?.last_log_id;
    log.replay(store, last).await?;
    store.checkpoint().await?;
    if let Some(damage) = store.damage() {
        return Err(invalid(damage));
    }
    // `checkpoint` succeeds without writing on a full disk, so check that it advanced.
    match store.applied().0.filter(|applied| applied.index > store.stored()) {
        Some(applied) => {
            let text = format!("not enough disk space to replay the WAL up to entry {}", applied.index);
            Err(io::Error::new(io::ErrorKind::StorageFull, text))
        }
        None => Ok(()),
    }
}

/// Writes `part` at `offset` and returns the offset after it.
async fn append(file: &Arc<dyn File>, offset: u64, part: Bytes) -> io::Result<u64> {
    let file = file.clone();
    runtime::blocking(move || file.write_at(offset, &part).map(|()| offset + part.len() as u64)).await
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
