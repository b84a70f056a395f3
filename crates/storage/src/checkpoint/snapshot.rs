//! A checkpoint on its way to another server, in chunks.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use restante_proto::records::{Chunk, ChunkRecords};

use super::database::{Records, RedbFile, View};
use super::error::StorageError;
use super::{Inner, temporary};
use restante_proto::records::Change;

/// The checkpoint as it was at one moment, consistent while writing goes on. A cheap clone. All calls block.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    view: Arc<View>,
    // The file stays open as long as somebody reads it, even if another checkpoint has taken its place.
    open: Arc<RedbFile>,
    /// How large that was.
    bytes: u64,
    inner: Weak<Inner>,
}

impl SnapshotReader {
    pub(super) fn new(inner: &Arc<Inner>) -> Result<Self, StorageError> {
        let open = inner.current()?;
        let (view, bytes) = (Arc::new(View::new(&open)?), open.blocks().len()?);
        Ok(Self { view, open, bytes, inner: Arc::downgrade(inner) })
    }

    /// Whether it takes room that the disk is short of. Nothing is written over what it reads, so that the file grows; and one that
    /// was replaced is there until nobody reads it. What any file grows by under traffic is no reason: a server that lags would never get
    /// a snapshot.
    fn is_in_the_way(&self) -> Result<bool, StorageError> {
        let Some(inner) = self.inner.upgrade().filter(|inner| inner.short_of_room.load(Ordering::Relaxed)) else {
            return Ok(false);
        };
        let is_current = inner.open.lock().as_ref().is_some_and(|open| Arc::ptr_eq(open, &self.open));
        Ok(!is_current || self.open.blocks().len()? > self.bytes + self.bytes / 4)
    }

    /// The meta value of that moment.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.view.meta()
    }

    /// The value of `key` at that moment.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.view.get(key)
    }

    /// All keys behind `after` in order, with their values.
    ///
    /// # Errors
    /// Damage; the disk's; also of each record.
    pub fn records(&self, after: Option<&[u8]>) -> Result<Records, StorageError> {
        self.view.records(after)
    }

    /// The chunk that follows the key `after`, of about `max_bytes`: at least one record, if there is one.
    ///
    /// # Errors
    /// [`StorageError::TooSlow`], after which it is to be dropped and begun anew; damage; the disk's.
    pub fn chunk(&self, after: Option<&[u8]>, max_bytes: usize) -> Result<Chunk, StorageError> {
        if self.is_in_the_way()? {
            tracing::warn!("the disk runs out of room: whoever takes the checkpoint so slowly has to begin anew");
            return Err(StorageError::TooSlow);
        }
        let mut body = Vec::new();
        let mut last_key = None;
        let mut records = 0u32;
        let mut end = true;
        for record in self.view.records(after)? {
            let (key, value) = record?;
            if records > 0 && body.len() + 8 + key.len() + value.len() > max_bytes {
                end = false;
                break;
            }
            body.extend_from_slice(&(key.len() as u32).to_le_bytes());
            body.extend_from_slice(&(value.len() as u32).to_le_bytes());
            body.extend_from_slice(&key);
            body.extend_from_slice(&value);
            records += 1;
            last_key = Some(key);
        }
        Ok(Chunk::encode(after.unwrap_or_default(), &body, records, last_key, end))
    }
}

/// Takes a snapshot in, beside the checkpoint, and replaces that in the end. All calls block. What is dropped
/// unfinished leaves a file that the next writer or the next start removes.
#[derive(Debug)]
pub struct SnapshotWriter {
    inner: Arc<Inner>,
    number: u64,
    open: RedbFile,
    last_key: Vec<u8>,
    end: bool,
}

impl SnapshotWriter {
    pub(super) fn new(inner: Arc<Inner>, number: u64) -> Result<Self, StorageError> {
        let path = temporary(number);
        RedbFile::create(&*inner.disk, &path, inner.cache_bytes)?;
        let open = RedbFile::open(&*inner.disk, &path, inner.cache_bytes)?;
        Ok(Self { inner, number, open, last_key: Vec::new(), end: false })
    }

    /// Takes in the next chunk.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`]: it is damaged, or another one comes next; the disk's, also that it is full: then it is
    /// all begun again when there is room.
    pub fn chunk(&mut self, chunk: &Bytes) -> Result<(), StorageError> {
        let ChunkRecords { after, records, end } =
            ChunkRecords::read(chunk).map_err(|bad| StorageError::BadChunk(bad.0))?;
        if self.end || after != self.last_key {
            return Err(StorageError::BadChunk("a chunk is missing, or came twice"));
        }
        let mut changes = Vec::with_capacity(records.len());
        for (key, value) in records {
            // No key is empty, so the first one is above what `last_key` begins with, too.
            if key <= self.last_key {
                return Err(StorageError::BadChunk("the keys are out of order"));
            }
            self.last_key = key.to_vec();
            changes.push(Change::Put { key: key.to_vec(), head: Vec::new(), content: value });
        }
        self.inner.check_room(&changes)?;
        // Nothing counts before the end, so nothing needs to be synced before it.
        self.open.apply(&changes, None, false)?;
        self.end = end;
        Ok(())
    }

    /// Takes in records that are made here, keys ascending.
    ///
    /// # Errors
    /// The disk's.
    pub fn put(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.open.apply(changes, None, false)
    }

    /// [`SnapshotWriter::finish`] of one that was made here.
    ///
    /// # Errors
    /// As there.
    pub fn complete(mut self, meta: &[u8]) -> Result<(), StorageError> {
        self.end = true;
        self.finish(meta)
    }

    /// Whether the last chunk is in.
    pub fn is_complete(&self) -> bool {
        self.end
    }

    /// The last chunk is in: with `meta` as its meta value the snapshot is made durable. That is all that needs room on
    /// the disk, and the checkpoint is as it was.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`]: the last chunk is not in; the disk's.
    pub fn seal(self, meta: &[u8]) -> Result<SealedSnapshot, StorageError> {
        if !self.end {
            return Err(StorageError::BadChunk("it is not complete"));
        }
        self.open.apply(&[], Some(meta), true)?;
        self.open.close()?;
        Ok(SealedSnapshot { inner: self.inner, number: self.number })
    }

    /// [`SnapshotWriter::seal`] and [`SealedSnapshot::install`].
    ///
    /// # Errors
    /// As there.
    pub fn finish(self, meta: &[u8]) -> Result<(), StorageError> {
        self.seal(meta)?.install()
    }
}

/// A snapshot that is whole and durable beside the checkpoint. If it is dropped, the next writer or the next start removes it.
#[derive(Debug)]
pub struct SealedSnapshot {
    inner: Arc<Inner>,
    number: u64,
}

impl SealedSnapshot {
    /// It becomes the checkpoint, durably and at once. Readers of the one before go on reading that. Blocks.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`]: another one was begun since; the disk's, after which it is unknown which of the two
    /// the next start will find. Both are whole.
    pub fn install(self) -> Result<(), StorageError> {
        self.inner.replace(self.number)
    }
}
