//! The state in a server's data when there is no cluster any more that could be asked for it.
//!
//! A majority of the disks is gone, and what is left is a log with a checkpoint. Which of its entries were committed
//! nobody can tell now. All that got a receipt and came here is among them, so all of them are applied. Of the rest
//! nobody was told what came of it: that it was accepted is an answer like any other.
//!
//! What this server never got cannot be there. Where the data of several servers is left, the one is taken that would win
//! an election: its last entry is the latest. If they are a majority it has everything, for the same reason as there.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use tokio::sync::oneshot;

use super::format::Encoder;
use crate::raft::{CheckpointMeta, Entry, Listener, LogId, LogStore, Office, StateMachine, TypeConfig, load};
use restante_proto::limits;
use restante_proto::{ClusterId, Incarnation, Name};
use restante_runtime as runtime;
use restante_runtime::{Disk, File};
use restante_state::{Effect, PostOffice};
use restante_storage::{Checkpoint, Log, LogSettings, StorageError, salvage};

/// Nobody waits for what applying brings.
struct Nobody;

impl Listener for Nobody {
    fn effect(&self, _: Effect<'_>) {}
    fn applied(&self, _: &PostOffice, _: LogId) {}
    fn installed(&self, _: &PostOffice, _: Option<LogId>) {}
}

/// See the module. Making one writes to the disk, which should be an [`Untouched`](super::Untouched) one.
pub struct Survivor {
    office: Arc<Office>,
}

impl Survivor {
    /// What the checkpoint on `disk`, whose state is `post_office`, and the log come to together.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] for damage; [`io::ErrorKind::StorageFull`] if `disk` has no room for what the log
    /// has behind the checkpoint; the disk's.
    pub async fn open(
        disk: Arc<dyn Disk>,
        checkpoint: Checkpoint,
        post_office: PostOffice,
        log: Log,
    ) -> io::Result<Self> {
        // Bodies may leave memory as soon as they are in the checkpoint.
        let office = Arc::new(Office::open(checkpoint, post_office, disk, Arc::new(Nobody), 0)?);
        apply(&office, log).await?;
        Ok(Self { office })
    }

    /// The same where the log on `disk` is damaged or gone: the checkpoint, and what can be read behind it up to the first
    /// damage.
    ///
    /// # Errors
    /// As there; the checkpoint has to be whole, or not there at all.
    pub async fn open_damaged(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let here = disk.clone();
        let read = runtime::blocking(move || {
            let checkpoint = Checkpoint::open(here.clone())?;
            let post_office = load(&checkpoint)?;
            let meta = checkpoint.meta()?.map(|bytes| CheckpointMeta::decode(&bytes)).transpose()?;
            let next = meta.and_then(|meta| meta.applied).map_or(0, |id| id.index + 1);
            let entries = salvage(&*here, 0, next)?;
            for name in here.list("log")? {
                here.remove(&format!("log/{name}"))?;
            }
            Ok::<_, io::Error>((checkpoint, post_office, entries))
        });
        let (checkpoint, post_office, entries) = read.await?;
        // They get a log that is whole.
        let segment_bytes = limits::SEGMENT_BYTES_DEFAULT;
        let settings = LogSettings { segment_bytes, cache_bytes: 0, shard: 0, reserve_bytes: 0 };
        let log = Log::open(disk.clone(), settings).await?;
        for entry in entries {
            let (sender, written) = oneshot::channel();
            log.append(vec![entry], Box::new(move |result| drop(sender.send(result))));
            written.await.map_err(io::Error::other)??;
        }
        Self::open(disk, checkpoint, post_office, log).await
    }

    /// The last entry that is in it; `None` if nothing ever came there. Of several, the one with the greatest is
    /// to be taken.
    pub fn last(&self) -> Option<LogId> {
        self.office.applied().0
    }

    /// The disks that vote, as far as is known there.
    pub fn voters(&self) -> BTreeSet<Incarnation> {
        let (_, membership) = self.office.applied();
        membership.membership().voter_ids().collect()
    }

    /// Whether these disks are a majority of those that vote. If so, and if none of them has a later last entry,
    /// everything that ever got a receipt is in it.
    pub fn is_majority(&self, disks: &BTreeSet<Incarnation>) -> bool {
        let (_, membership) = self.office.applied();
        // There are two lists while the membership changes, and it takes a majority of each.
        let lists = membership.membership().get_joint_config();
        !lists.is_empty() && lists.iter().all(|voters| voters.intersection(disks).count() * 2 > voters.len())
    }

    /// Writes it to an empty file, as the backup that `server` would have made of the cluster. `progress` is told the
    /// bytes so far. Nothing is synced.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub async fn write(
        &self,
        cluster: ClusterId,
        server: Name,
        file: Arc<dyn File>,
        mut progress: impl FnMut(u64),
    ) -> io::Result<()> {
        let checkpoint = self.office.checkpoint.clone();
        let read = runtime::blocking(move || {
            let reader = checkpoint.snapshot()?;
            let header = crate::backup::read_header(&reader, cluster, server, runtime::unix_millis())?;
            Ok::<_, StorageError>((reader, header))
        });
        let (reader, header) = read.await?;
        let header = header.ok_or_else(|| invalid("the state does not say where it stands"))?;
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

/// Applies all entries behind the state, and writes what comes of them to the checkpoint.
async fn apply(office: &Arc<Office>, log: Log) -> io::Result<()> {
    let mut log = LogStore::new(log, office.trouble.clone())?;
    let mut state_machine = StateMachine(office.clone());
    let last = RaftLogStorage::<TypeConfig>::get_log_state(&mut log).await?.last_log_id;
    let (applied, _) = office.applied();
    // A state that came from another server as a snapshot may be ahead of the log.
    let Some(last) = last.filter(|last| applied.is_none_or(|applied| *last > applied)) else { return Ok(()) };
    let mut next = applied.map_or(0, |id| id.index + 1);
    while next <= last.index {
        // A few at a time: there may be more than fits into memory.
        let entries = RaftLogReader::<TypeConfig>::limited_get_log_entries(&mut log, next, last.index + 1);
        let entries: Vec<Entry> = entries.await?;
        if entries.first().is_none_or(|entry| entry.log_id.index != next) {
            return Err(invalid(format!("entry {next} is missing in the log")));
        }
        next += entries.len() as u64;
        let entries = stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
        RaftStateMachine::<TypeConfig>::apply(&mut state_machine, entries).await?;
        // On a full disk a server would put it off.
        office.clone().checkpoint().await?;
        if office.stored() + 1 < next {
            let text = format!("no room for what the log has behind the checkpoint, up to entry {}", last.index);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
    }
    Ok(())
}

/// Writes `part` at `offset`, and says where it ends.
async fn append(file: &Arc<dyn File>, offset: u64, part: Bytes) -> io::Result<u64> {
    let file = file.clone();
    runtime::blocking(move || file.write_at(offset, &part).map(|()| offset + part.len() as u64)).await
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
