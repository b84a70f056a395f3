//! Streams a backup to a client.
//!
//! A backup must contain everything acked before it was requested. A read barrier gives that log index, and the first
//! checkpoint that covers it is exported. Chunks are read only on demand, so a slow client costs no memory. It does
//! cost disk space, because the checkpoint keeps the pages that the export still needs. Concurrent backups are
//! therefore limited, and one that is too slow is aborted.
//!
//! The export starts only after the other servers had time to confirm the checkpoint's state, so that a server that has just diverged
//! does not pass that state on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_proto::storage::backup::Encoder;
use restante_proto::{ErrorCode, Timestamp, limits};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};
use restante_storage::{Checkpoint, SnapshotReader, StorageError};

use crate::pool::PoolPermit;
use crate::replica::Replica;

/// How long a read waits for the checkpoint before returning an empty part.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether the checkpoint is ready.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The backup is aborted if no suitable checkpoint exists after this long.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a backup waits for a majority to confirm its state. Servers that lag cannot answer, so it then goes on unless one
/// has contradicted.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A backup in progress, read part by part. Dropping it ends the backup.
pub struct BackupReader {
    replica: Arc<Replica>,
    /// The checkpoint must cover at least this log index.
    min_index: u64,
    /// When to give up waiting for the checkpoint.
    checkpoint_deadline: Instant,
    export: Option<Export>,
    /// Whether it may continue on a full disk.
    is_urgent: bool,
    /// Counts a client's backup against their limit.
    _slot: Option<PoolPermit>,
}

impl BackupReader {
    /// Starts a backup of everything applied so far.
    pub(crate) fn new(replica: Arc<Replica>, slot: Option<PoolPermit>) -> Self {
        let min_index = replica.store.applied().0.map_or(0, |id| id.index);
        tracing::debug!(min_index, "backup started");
        Self {
            replica,
            min_index,
            checkpoint_deadline: runtime::now() + CHECKPOINT_TIMEOUT,
            export: None,
            is_urgent: false,
            _slot: slot,
        }
    }

    /// Starts a backup of at least the entries up to `min_index`. On a full disk it continues unless it holds much space.
    pub(crate) fn urgent(replica: Arc<Replica>, min_index: u64) -> Self {
        Self { min_index, is_urgent: true, ..Self::new(replica, None) }
    }

    /// The log index and the UTC of the state, once a part has been returned.
    pub(crate) fn position(&self) -> Option<(u64, Timestamp)> {
        self.export.as_ref().map(|export| export.position)
    }

    /// Returns the part at `offset` and whether it is the last. The part is empty while the checkpoint is not ready, or
    /// not verified.
    ///
    /// # Errors
    /// The backup failed and cannot be continued: `offset` is out of order, the reader is too slow, other servers contradict the
    /// state, or storage failed.
    pub async fn read(&mut self, offset: u64) -> Result<(Bytes, bool), ErrorCode> {
        let replica = &self.replica;
        let poll_deadline = runtime::now() + POLL_TIMEOUT;
        if self.export.is_none() {
            self.export = loop {
                if let Some(export) = open_export(replica, self.min_index, self.is_urgent).await? {
                    break Some(export);
                }
                if runtime::now() >= self.checkpoint_deadline {
                    return Err(aborted(format!("no checkpoint was written within {CHECKPOINT_TIMEOUT:?}")));
                }
                if runtime::now() >= poll_deadline {
                    return Ok((Bytes::new(), false));
                }
                runtime::sleep(CHECKPOINT_POLL_INTERVAL).await;
            };
        }
        let Some(export) = &mut self.export else { return Ok((Bytes::new(), false)) };
        if offset != export.sent {
            return Err(aborted(format!("offset {offset} was requested, but the next offset is {}", export.sent)));
        }
        while export.sent == 0 && export.awaits_verification(replica)? {
            if runtime::now() >= poll_deadline {
                return Ok((Bytes::new(), false));
            }
            runtime::sleep(CHECKPOINT_POLL_INTERVAL).await;
        }
        export.fill(replica, self.is_urgent).await?;
        let part = export.ready.split_to(export.ready.len().min(limits::BACKUP_PART_BYTES));
        export.sent += part.len() as u64;
        Ok((part, export.encoder.is_none() && export.ready.is_empty()))
    }
}

struct Export {
    reader: SnapshotReader,
    checkpoint: Checkpoint,
    position: (u64, Timestamp),
    /// When to stop waiting for a majority to confirm the state.
    verification_deadline: Instant,
    /// Size of the checkpoint file when the export started, in bytes.
    size: u64,
    /// Size of the stored messages at that time, in bytes.
    state_bytes: u64,
    /// `None` once the trailer has been written to `ready`.
    encoder: Option<Encoder>,
    after: Option<Vec<u8>>,
    complete: bool,
    /// Encoded bytes not yet sent.
    ready: Bytes,
    /// Bytes sent so far.
    sent: u64,
}

fn aborted(reason: impl Into<String>) -> ErrorCode {
    ErrorCode::BackupAborted { reason: reason.into() }
}

/// Starts the export if the checkpoint covers `min_index`. Otherwise triggers a checkpoint and returns `None`.
async fn open_export(replica: &Arc<Replica>, min_index: u64, is_urgent: bool) -> Result<Option<Export>, ErrorCode> {
    let checkpoint = replica.store.checkpoint.clone();
    let cluster = replica.me.cluster;
    let server = replica.me.name.clone();
    let made_unix_ms = runtime::unix_millis();
    let is_secured = replica.settings.auth.is_some();
    let opening = runtime::blocking(move || {
        let reader = checkpoint.snapshot()?;
        let header = super::read_header(&reader, cluster, server, made_unix_ms, is_secured)?;
        let Some(header) = header.filter(|header| header.applied >= min_index) else { return Ok(None) };
        let size = checkpoint.bytes_on_disk()?;
        Ok::<_, StorageError>(Some((reader, checkpoint, size, header)))
    });
    let found = opening.await.map_err(|error| read_failed(replica, error))?;
    let Some((reader, checkpoint, size, header)) = found else {
        let lacks_space = if is_urgent { replica.store.is_waiting_for_space() } else { replica.wal.disk_full() };
        if lacks_space {
            return Err(ErrorCode::DiskFull);
        }
        // A checkpoint that is being written may end before `min_index`, so try to start one on every poll.
        replica.store.start_checkpoint();
        return Ok(None);
    };
    let (encoder, ready) = Encoder::begin(&header);
    let position = (header.applied, header.utc);
    Ok(Some(Export {
        reader,
        checkpoint,
        position,
        verification_deadline: runtime::now() + VERIFICATION_TIMEOUT,
        size,
        state_bytes: replica.store.state_machine.lock().stored_bytes(),
        encoder: Some(encoder),
        after: None,
        complete: false,
        ready,
        sent: 0,
    }))
}

impl Export {
    /// Whether the comparison of effect hashes has yet to reach the checkpoint. Fails if it has found a difference.
    fn awaits_verification(&self, replica: &Replica) -> Result<bool, ErrorCode> {
        let comparison = replica.store.comparison.lock();
        if comparison.has_verified(self.position.0) {
            return Ok(false);
        }
        let is_overdue = runtime::now() >= self.verification_deadline;
        if is_overdue && comparison.is_in_doubt() {
            let name = &replica.me.name;
            return Err(aborted(format!(
                "the state of server {name} differs from that of others; see `restante status`"
            )));
        }
        Ok(!is_overdue)
    }

    /// Encodes the next chunk into `ready` once the previous one has been sent.
    async fn fill(&mut self, replica: &Arc<Replica>, is_urgent: bool) -> Result<(), ErrorCode> {
        if !self.ready.is_empty() {
            return Ok(());
        }
        let Some(encoder) = &mut self.encoder else { return Ok(()) };
        if self.complete {
            self.ready = self.encoder.take().map(Encoder::end).unwrap_or_default();
            return Ok(());
        }
        let reader = self.reader.clone();
        let checkpoint = self.checkpoint.clone();
        let after = self.after.take();
        let chunk_bytes = replica.settings.backup_chunk_bytes;
        let chunk = runtime::blocking(move || {
            let chunk = reader.chunk(after.as_deref(), chunk_bytes)?;
            Ok((chunk, checkpoint.bytes_on_disk()?))
        });
        let (chunk, size) = chunk.await.map_err(|error| read_failed(replica, error))?;
        let grown = size.saturating_sub(self.size);
        let held = || grown + self.state_bytes.saturating_sub(replica.store.state_machine.lock().stored_bytes());
        let is_full = replica.wal.disk_full() && (!is_urgent || held() > replica.settings.disk_reserve_bytes / 2);
        if is_full || grown > limits::BACKUP_GROWTH_BYTES.max(self.size) {
            runtime::probe(Probe::BackupTooSlow);
            let reason = if is_full {
                format!("the disk of server {} is full, and the backup prevents reclaiming space", replica.me.name)
            } else {
                format!(
                    "the backup is being read too slowly: the checkpoint grew by {grown} bytes \
                         meanwhile. Write the backup to a faster disk"
                )
            };
            return Err(aborted(reason));
        }
        self.ready = encoder.chunk(&chunk);
        if !chunk.end {
            runtime::probe(Probe::BackupContinued);
        }
        self.complete = chunk.end;
        self.after = chunk.last_key;
        Ok(())
    }
}

/// Aborts the backup and reports the storage error to the node: the checkpoint is unreadable after an error.
fn read_failed(replica: &Replica, error: StorageError) -> ErrorCode {
    let code = aborted(error.to_string());
    replica.store.failure.record(&error.into());
    code
}
