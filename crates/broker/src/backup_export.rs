//! Streams a backup to a client.
//!
//! A backup must contain everything acked before it was requested. A read barrier gives that log index, and the first
//! checkpoint that covers it is exported. Chunks are read only on demand, so a slow client costs no memory. It does
//! cost disk space, because the checkpoint keeps the pages that the export still needs. Concurrent backups are
//! therefore limited, and one that is too slow is aborted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::AbortOnDrop;
use super::hub::SessionId;
use super::node::{Node, READ_BARRIER_TIMEOUT};
use crate::metrics::limits::Limit;
use restante_proto::backup::Encoder;
use restante_proto::client::{Reply, Request};
use restante_proto::limits;
use restante_proto::{ErrorCode, RequestId};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_storage::{Checkpoint, SnapshotReader, StorageError};

/// How long a read waits for the checkpoint before returning an empty part.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether the checkpoint is ready.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The backup is aborted if no suitable checkpoint exists after this long.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// Queued backup requests per connection. A well-behaved client has only one outstanding.
const REQUEST_QUEUE_CAPACITY: usize = 4;

/// Counts the backups in progress on this server.
#[derive(Debug, Default)]
pub(super) struct BackupSlots(Arc<AtomicUsize>);

/// One slot in [`BackupSlots`], released on drop.
struct BackupSlot(Arc<AtomicUsize>);

impl BackupSlots {
    fn try_acquire(&self, limit: usize) -> Option<BackupSlot> {
        let taken = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < limit).then_some(n + 1));
        taken.ok().map(|_| BackupSlot(self.0.clone()))
    }

    pub fn in_progress(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for BackupSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Handles one connection's backup requests on a task that is started on demand and aborted on drop.
#[derive(Default)]
pub(super) struct BackupWorker(Mutex<Option<(mpsc::Sender<Request>, AbortOnDrop<()>)>>);

impl BackupWorker {
    /// Queues a request. The reply goes to the session's outbox.
    pub fn submit(&self, node: &Arc<Node>, session: SessionId, request: Request) {
        let mut task = self.0.lock();
        let (requests, _) = task.get_or_insert_with(|| {
            let (sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
            (sender, AbortOnDrop(runtime::spawn(serve(node.clone(), session, requests))))
        });
        if let Err(error) = requests.try_send(request) {
            let (Request::Backup { request_id } | Request::ReadBackup { request_id, .. }) = error.into_inner() else {
                return;
            };
            let code = aborted("the client requested another part before receiving the previous one");
            node.registry.reply(session, &Reply::Rejected { request_id: Some(request_id), error_code: code }, &[]);
        }
    }
}

struct ActiveBackup {
    /// The id of the request that started the backup.
    id: RequestId,
    /// The checkpoint must cover at least this log index.
    min_index: u64,
    /// When to give up waiting for the checkpoint.
    checkpoint_deadline: restante_runtime::Instant,
    export: Option<Export>,
    _slot: BackupSlot,
}

struct Export {
    reader: SnapshotReader,
    checkpoint: Checkpoint,
    /// Size of the checkpoint file when the export started, in bytes.
    size: u64,
    /// `None` once the trailer has been written to `ready`.
    encoder: Option<Encoder>,
    after: Option<Vec<u8>>,
    complete: bool,
    /// Encoded bytes not yet sent.
    ready: Bytes,
    /// Bytes sent so far.
    sent: u64,
}

async fn serve(node: Arc<Node>, session: SessionId, mut requests: mpsc::Receiver<Request>) {
    let mut active: Option<ActiveBackup> = None;
    loop {
        let request = if active.is_none() {
            requests.recv().await
        } else {
            match runtime::timeout(node.settings.backup_idle_timeout, requests.recv()).await {
                Ok(request) => request,
                Err(_) => {
                    tracing::warn!("aborting an idle backup");
                    active = None;
                    continue;
                }
            }
        };
        match request {
            None => return,
            Some(Request::Backup { request_id }) => {
                active = None;
                let reply = match begin(&node, request_id).await {
                    Ok(new) => {
                        active = Some(new);
                        Reply::BackupStarted { request_id }
                    }
                    Err(code) => Reply::Rejected { request_id: Some(request_id), error_code: code },
                };
                node.registry.reply(session, &reply, &[]);
            }
            Some(Request::ReadBackup { request_id, backup, offset }) => {
                match read(&node, active.as_mut().filter(|b| b.id == backup), offset).await {
                    Ok((bytes, last)) => {
                        node.registry.reply(session, &Reply::BackupPart { request_id, offset, last }, &bytes);
                        if last {
                            runtime::probe(Probe::BackupCompleted);
                            active = None;
                        }
                    }
                    Err(code) => {
                        // Log only if a backup was in progress.
                        if active.take().is_some() {
                            tracing::warn!(%code, "backup aborted");
                        }
                        node.registry.reply(
                            session,
                            &Reply::Rejected { request_id: Some(request_id), error_code: code },
                            &[],
                        );
                    }
                }
            }
            Some(_) => {}
        }
    }
}

fn aborted(reason: impl Into<String>) -> ErrorCode {
    ErrorCode::BackupAborted { reason: reason.into() }
}

/// Reserves a slot and determines the log index that the backup must cover.
async fn begin(node: &Node, id: RequestId) -> Result<ActiveBackup, ErrorCode> {
    let limit = node.settings.backups;
    let Some(slot) = node.backups.try_acquire(limit) else {
        node.metrics.hit(Limit::Backups);
        return Err(ErrorCode::TooManyBackups { limit: limit as u64 });
    };
    match runtime::timeout(READ_BARRIER_TIMEOUT, node.read_barrier()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => return Err(ErrorCode::NoLeader),
    }
    let min_index = node.store.applied().0.map_or(0, |id| id.index);
    tracing::info!(min_index, "backup started");
    Ok(ActiveBackup {
        id,
        min_index,
        checkpoint_deadline: runtime::now() + CHECKPOINT_TIMEOUT,
        export: None,
        _slot: slot,
    })
}

/// Returns the part at `offset` and whether it is the last. The part is empty while the checkpoint is not ready.
async fn read(node: &Arc<Node>, active: Option<&mut ActiveBackup>, offset: u64) -> Result<(Bytes, bool), ErrorCode> {
    let active = active
        .ok_or_else(|| aborted("unknown backup: it was not started on this connection, or it timed out while idle"))?;
    if active.export.is_none() {
        let poll_deadline = runtime::now() + POLL_TIMEOUT;
        active.export = loop {
            if let Some(export) = open_export(node, active.min_index).await? {
                break Some(export);
            }
            if runtime::now() >= active.checkpoint_deadline {
                return Err(aborted(format!("no checkpoint was written within {CHECKPOINT_TIMEOUT:?}")));
            }
            if runtime::now() >= poll_deadline {
                return Ok((Bytes::new(), false));
            }
            runtime::sleep(CHECKPOINT_POLL_INTERVAL).await;
        };
    }
    let Some(export) = &mut active.export else { return Ok((Bytes::new(), false)) };
    if offset != export.sent {
        return Err(aborted(format!("offset {offset} was requested, but the next offset is {}", export.sent)));
    }
    export.fill(node).await?;
    let part = export.ready.split_to(export.ready.len().min(limits::BACKUP_PART_BYTES));
    export.sent += part.len() as u64;
    Ok((part, export.encoder.is_none() && export.ready.is_empty()))
}

/// Starts the export if the checkpoint covers `min_index`. Otherwise triggers a checkpoint and returns `None`.
async fn open_export(node: &Arc<Node>, min_index: u64) -> Result<Option<Export>, ErrorCode> {
    let checkpoint = node.store.checkpoint.clone();
    let (cluster, server, made_unix_ms) = (node.me.cluster, node.me.name.clone(), runtime::unix_millis());
    let opening = runtime::blocking(move || {
        let reader = checkpoint.snapshot()?;
        let header = crate::backup::read_header(&reader, cluster, server, made_unix_ms)?;
        let Some(header) = header.filter(|header| header.applied >= min_index) else { return Ok(None) };
        let size = checkpoint.bytes_on_disk()?;
        Ok::<_, StorageError>(Some((reader, checkpoint, size, header)))
    });
    let found = opening.await.map_err(|error| read_failed(node, error))?;
    let Some((reader, checkpoint, size, header)) = found else {
        if node.log.disk_full() {
            return Err(ErrorCode::DiskFull);
        }
        // The trigger is ignored while a checkpoint is being written, and that one may end before `min_index`, so
        // trigger on every poll.
        return match node.raft.trigger().snapshot().await {
            Ok(()) => Ok(None),
            Err(_) => Err(ErrorCode::Stopping),
        };
    };
    let (encoder, ready) = Encoder::begin(&header);
    Ok(Some(Export { reader, checkpoint, size, encoder: Some(encoder), after: None, complete: false, ready, sent: 0 }))
}

impl Export {
    /// Encodes the next chunk into `ready` once the previous one has been sent.
    async fn fill(&mut self, node: &Arc<Node>) -> Result<(), ErrorCode> {
        if !self.ready.is_empty() {
            return Ok(());
        }
        let Some(encoder) = &mut self.encoder else { return Ok(()) };
        if self.complete {
            self.ready = self.encoder.take().map(Encoder::end).unwrap_or_default();
            return Ok(());
        }
        let (reader, checkpoint, after) = (self.reader.clone(), self.checkpoint.clone(), self.after.take());
        let chunk = runtime::blocking(move || {
            let chunk = reader.chunk(after.as_deref(), limits::BACKUP_CHUNK_BYTES)?;
            Ok((chunk, checkpoint.bytes_on_disk()?))
        });
        let (chunk, size) = chunk.await.map_err(|error| read_failed(node, error))?;
        let grown = size.saturating_sub(self.size);
        let is_full = node.log.disk_full();
        if is_full || grown > limits::BACKUP_GROWTH_BYTES.max(self.size) {
            runtime::probe(Probe::BackupTooSlow);
            let reason = if is_full {
                format!("the disk of server {} is full, and the backup prevents reclaiming space", node.me.name)
            } else {
                format!(
                    "the backup is being read too slowly: the checkpoint grew by {grown} bytes \
                         meanwhile. Write the backup to a faster disk"
                )
            };
            return Err(aborted(reason));
        }
        self.ready = encoder.chunk(&chunk);
        self.complete = chunk.end;
        self.after = chunk.last_key;
        Ok(())
    }
}

/// Aborts the backup and reports the storage error to the node: the checkpoint is unreadable after an error.
fn read_failed(node: &Node, error: StorageError) -> ErrorCode {
    let code = aborted(error.to_string());
    node.store.failure.record(&error.into());
    code
}
