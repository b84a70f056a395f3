//! A backup, made for a client that carries it away.
//!
//! What has to be in it is everything that was accepted before it was asked for: a barrier says up to where that is, and
//! the first checkpoint that reaches so far is what is sent. It is read as a snapshot is, a chunk at a time and only when
//! the client asks for more, so that a client that is slow costs no memory. It costs disk: the checkpoint keeps what the
//! backup still has to read. So there are few at a time, and one that is too slow ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Abort;
use super::hub::SessionId;
use super::node::{BARRIER, Node};
use crate::metrics::limits::Limit;
use restante_proto::backup::Encoder;
use restante_proto::client::{Reply, Request};
use restante_proto::limits;
use restante_proto::{Nonce, Refusal};
use restante_runtime as runtime;
use restante_storage::{Checkpoint, SnapshotReader, StorageError};

/// How long a client waits before it is told that the backup is not ready yet.
const NOT_YET: Duration = Duration::from_secs(1);
/// How often to look for the checkpoint.
const LOOK: Duration = Duration::from_millis(20);
/// How long the checkpoint may take.
const READY: Duration = Duration::from_secs(120);
/// Requests of one client that may wait. It asks for one part at a time.
const WAITING: usize = 4;

/// How many backups a server makes.
#[derive(Debug, Default)]
pub(super) struct Backups(Arc<AtomicUsize>);

/// One of them.
struct Place(Arc<AtomicUsize>);

impl Backups {
    fn take(&self, limit: usize) -> Option<Place> {
        let taken = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < limit).then_some(n + 1));
        taken.ok().map(|_| Place(self.0.clone()))
    }

    /// How many are made now.
    pub fn under_way(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Where a session's requests for backups go. The task behind it ends with the session.
#[derive(Default)]
pub(super) struct Desk(Mutex<Option<(mpsc::Sender<Request>, Abort<()>)>>);

impl Desk {
    /// Takes a request; the answer goes to the session.
    pub fn ask(&self, node: &Arc<Node>, session: SessionId, request: Request) {
        let mut task = self.0.lock();
        let (requests, _) = task.get_or_insert_with(|| {
            let (sender, requests) = mpsc::channel(WAITING);
            (sender, Abort(runtime::spawn(serve(node.clone(), session, requests))))
        });
        if let Err(error) = requests.try_send(request) {
            let (Request::Backup { nonce } | Request::ReadBackup { nonce, .. }) = error.into_inner() else { return };
            let refusal = ended("its client asks for more before it has what it asked for");
            node.hub.reply(session, &Reply::Refused { nonce: Some(nonce), refusal }, &[]);
        }
    }
}

/// A backup that was begun.
struct Begun {
    /// The nonce by which it was.
    id: Nonce,
    /// What has to be in it.
    least: u64,
    /// When the checkpoint is to be there.
    ready_by: restante_runtime::Instant,
    making: Option<Making>,
    _place: Place,
}

/// A backup that is read.
struct Making {
    reader: SnapshotReader,
    checkpoint: Checkpoint,
    /// How large the checkpoint's file was.
    size: u64,
    /// `None` when the end is in `ready`.
    encoder: Option<Encoder>,
    after: Option<Vec<u8>>,
    complete: bool,
    /// What has been made and not been sent.
    ready: Bytes,
    /// What has been sent, in bytes.
    sent: u64,
}

async fn serve(node: Arc<Node>, session: SessionId, mut requests: mpsc::Receiver<Request>) {
    let mut begun: Option<Begun> = None;
    loop {
        let request = if begun.is_none() {
            requests.recv().await
        } else {
            match runtime::timeout(node.settings.backup_idle, requests.recv()).await {
                Ok(request) => request,
                Err(_) => {
                    tracing::warn!("a backup was not asked for any more: it ends");
                    begun = None;
                    continue;
                }
            }
        };
        match request {
            None => return,
            Some(Request::Backup { nonce }) => {
                begun = None;
                let reply = match begin(&node, nonce).await {
                    Ok(new) => {
                        begun = Some(new);
                        Reply::BackupBegun { nonce }
                    }
                    Err(refusal) => Reply::Refused { nonce: Some(nonce), refusal },
                };
                node.hub.reply(session, &reply, &[]);
            }
            Some(Request::ReadBackup { nonce, backup, offset }) => {
                match read(&node, begun.as_mut().filter(|b| b.id == backup), offset).await {
                    Ok((bytes, last)) => {
                        node.hub.reply(session, &Reply::BackupPart { nonce, offset, last }, &bytes);
                        if last {
                            runtime::probe("a backup made");
                            begun = None;
                        }
                    }
                    Err(refusal) => {
                        // Whoever asks for what was never begun has none that ends.
                        if begun.take().is_some() {
                            tracing::warn!(%refusal, "a backup ends");
                        }
                        node.hub.reply(session, &Reply::Refused { nonce: Some(nonce), refusal }, &[]);
                    }
                }
            }
            Some(_) => {}
        }
    }
}

fn ended(why: impl Into<String>) -> Refusal {
    Refusal::BackupEnded { why: why.into() }
}

/// Finds out what has to be in it.
async fn begin(node: &Node, id: Nonce) -> Result<Begun, Refusal> {
    let limit = node.settings.backups;
    let Some(place) = node.backups.take(limit) else {
        node.metrics.hit(Limit::Backups);
        return Err(Refusal::TooManyBackups { limit: limit as u64 });
    };
    match runtime::timeout(BARRIER, node.catch_up()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => return Err(Refusal::NoLeader),
    }
    let least = node.office.applied().0.map_or(0, |id| id.index);
    tracing::info!(least, "a backup begins");
    Ok(Begun { id, least, ready_by: runtime::now() + READY, making: None, _place: place })
}

/// The part at `offset`, and whether it is the last one. No bytes if there is none yet.
async fn read(node: &Arc<Node>, begun: Option<&mut Begun>, offset: u64) -> Result<(Bytes, bool), Refusal> {
    let begun = begun.ok_or_else(|| ended("this server knows nothing of it, or it was not asked for in a minute"))?;
    if begun.making.is_none() {
        let waits_until = runtime::now() + NOT_YET;
        begun.making = loop {
            if let Some(making) = checkpoint_at(node, begun.least).await? {
                break Some(making);
            }
            if runtime::now() >= begun.ready_by {
                return Err(ended(format!("the state could not be written to the checkpoint within {READY:?}")));
            }
            if runtime::now() >= waits_until {
                return Ok((Bytes::new(), false));
            }
            runtime::sleep(LOOK).await;
        };
    }
    let Some(making) = &mut begun.making else { return Ok((Bytes::new(), false)) };
    if offset != making.sent {
        return Err(ended(format!("{offset} was asked for where {} comes next", making.sent)));
    }
    making.go_on(node).await?;
    let part = making.ready.split_to(making.ready.len().min(limits::BACKUP_PART_BYTES));
    making.sent += part.len() as u64;
    Ok((part, making.encoder.is_none() && making.ready.is_empty()))
}

/// The checkpoint, if it reaches as far as `least`. If not, one is asked for.
async fn checkpoint_at(node: &Arc<Node>, least: u64) -> Result<Option<Making>, Refusal> {
    let checkpoint = node.office.checkpoint.clone();
    let (cluster, server, made_unix_ms) = (node.me.cluster, node.me.name.clone(), runtime::unix_millis());
    let looked = runtime::blocking(move || {
        let reader = checkpoint.snapshot()?;
        let header = crate::backup::read_header(&reader, cluster, server, made_unix_ms)?;
        let Some(header) = header.filter(|header| header.applied >= least) else { return Ok(None) };
        let size = checkpoint.bytes_on_disk()?;
        Ok::<_, StorageError>(Some((reader, checkpoint, size, header)))
    });
    let found = looked.await.map_err(|error| failed(node, error))?;
    let Some((reader, checkpoint, size, header)) = found else {
        if node.log.disk_full() {
            return Err(Refusal::DiskFull);
        }
        // Nothing comes of it while one is being written, which may end before `least`: it is asked for until it is there.
        return match node.raft.trigger().snapshot().await {
            Ok(()) => Ok(None),
            Err(_) => Err(Refusal::Stopping),
        };
    };
    let (encoder, ready) = Encoder::begin(&header);
    Ok(Some(Making { reader, checkpoint, size, encoder: Some(encoder), after: None, complete: false, ready, sent: 0 }))
}

impl Making {
    /// Makes the next part, if the one before is sent.
    async fn go_on(&mut self, node: &Arc<Node>) -> Result<(), Refusal> {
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
        let (chunk, size) = chunk.await.map_err(|error| failed(node, error))?;
        let grown = size.saturating_sub(self.size);
        let is_full = node.log.disk_full();
        if is_full || grown > limits::BACKUP_GROWTH_BYTES.max(self.size) {
            runtime::probe("a backup that was too slow");
            let why = if is_full {
                format!("the disk of server {} is full, and a backup keeps it from making room", node.me.name)
            } else {
                format!(
                    "it is read so slowly that the checkpoint has grown by {grown} bytes meanwhile; write it to a faster disk"
                )
            };
            return Err(ended(why));
        }
        self.ready = encoder.chunk(&chunk);
        self.complete = chunk.end;
        self.after = chunk.last_key;
        Ok(())
    }
}

/// A backup that cannot be read is of no consequence to the server, but the checkpoint may be: after an error nobody can read it.
fn failed(node: &Node, error: StorageError) -> Refusal {
    let refusal = ended(error.to_string());
    node.office.trouble.meet(&error.into());
    refusal
}
