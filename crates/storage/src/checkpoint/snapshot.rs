//! A checkpoint on its way to another server, in chunks.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use restante_proto::records::{Chunk, ChunkRecords};

use super::database::{Records, RedbFile, View};
use super::error::StorageError;
use super::{Inner, temporary};
use restante_proto::records::Change;

/// A consistent view of the checkpoint, isolated from later writes. Cheap to clone. All methods block.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    view: Arc<View>,
    // Keeps the file open even after another checkpoint replaces it.
    open: Arc<RedbFile>,
    /// The file's size when the reader was created.
    bytes: u64,
    inner: Weak<Inner>,
}

impl SnapshotReader {
    pub(super) fn new(inner: &Arc<Inner>) -> Result<Self, StorageError> {
        let open = inner.current()?;
        let (view, bytes) = (Arc::new(View::new(&open)?), open.blocks().len()?);
        Ok(Self { view, open, bytes, inner: Arc::downgrade(inner) })
    }

    /// Returns whether this reader pins space on a nearly full disk, by holding a replaced file or by preventing page
    /// reuse. Growth of up to a quarter is tolerated, or a lagging server would never get a snapshot under load.
    fn pins_needed_space(&self) -> Result<bool, StorageError> {
        let Some(inner) = self.inner.upgrade().filter(|inner| inner.low_on_space.load(Ordering::Relaxed)) else {
            return Ok(false);
        };
        let is_current = inner.open.lock().as_ref().is_some_and(|open| Arc::ptr_eq(open, &self.open));
        Ok(!is_current || self.open.blocks().len()? > self.bytes + self.bytes / 4)
    }

    /// Returns the meta value.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.view.meta()
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.view.get(key)
    }

    /// Calls `visit` for the records with keys in `from..=to`, in key order, until it breaks.
    pub fn scan_range(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> std::ops::ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let first = self.get(from)?.map(|value| Ok((from.to_vec(), value)));
        for record in first.into_iter().chain(self.records(Some(from))?) {
            let (key, value) = record?;
            if key.as_slice() > to || visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Iterates over the records after key `after`, in key order.
    ///
    /// # Errors
    /// The call and each item fail on damage or an I/O error.
    pub fn records(&self, after: Option<&[u8]>) -> Result<Records, StorageError> {
        self.view.records(after)
    }

    /// Encodes the records after key `after` into a chunk of about `max_bytes`. The chunk has at least one record if
    /// any remain.
    ///
    /// # Errors
    /// Fails on damage or an I/O error. After [`StorageError::ReaderTooSlow`], drop the reader and start over.
    pub fn chunk(&self, after: Option<&[u8]>, max_bytes: usize) -> Result<Chunk, StorageError> {
        if self.pins_needed_space()? {
            tracing::warn!("disk space is low; aborting a slow snapshot or backup reader, which must start over");
            return Err(StorageError::ReaderTooSlow);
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

/// Writes a snapshot to a temporary file that finally replaces the checkpoint. All methods block. If the writer is
/// dropped unfinished, the next writer or the next startup removes the file.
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

    /// Adds the next chunk.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if it is corrupt or out of order, or an I/O error. After a full disk the transfer
    /// must restart.
    pub fn chunk(&mut self, chunk: &Bytes) -> Result<(), StorageError> {
        let ChunkRecords { after, records, end } =
            ChunkRecords::read(chunk).map_err(|bad| StorageError::BadChunk(bad.0))?;
        if self.end || after != self.last_key {
            return Err(StorageError::BadChunk("missing or duplicate chunk"));
        }
        let mut changes = Vec::with_capacity(records.len());
        for (key, value) in records {
            // Keys are never empty, so the first key also exceeds the initially empty `last_key`.
            if key <= self.last_key {
                return Err(StorageError::BadChunk("the keys are out of order"));
            }
            self.last_key = key.to_vec();
            changes.push(Change::Put { key: key.to_vec(), head: Vec::new(), content: value });
        }
        self.inner.check_space(&changes)?;
        // The file is unused until it is sealed, so it needs no sync yet.
        self.open.apply(&changes, None, false)?;
        self.end = end;
        Ok(())
    }

    /// Adds locally produced records in ascending key order.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn put(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.open.apply(changes, None, false)
    }

    /// Like [`SnapshotWriter::finish`], for a snapshot built with [`SnapshotWriter::put`].
    ///
    /// # Errors
    /// As for [`SnapshotWriter::finish`].
    pub fn complete(mut self, meta: &[u8]) -> Result<(), StorageError> {
        self.end = true;
        self.finish(meta)
    }

    /// Returns whether the last chunk has been added.
    pub fn is_complete(&self) -> bool {
        self.end
    }

    /// Sets the meta value and makes the snapshot durable, without touching the checkpoint. Installing it needs no
    /// further disk space.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if the last chunk is missing, or an I/O error.
    pub fn seal(self, meta: &[u8]) -> Result<SealedSnapshot, StorageError> {
        if !self.end {
            return Err(StorageError::BadChunk("the last chunk is missing"));
        }
        self.open.apply(&[], Some(meta), true)?;
        self.open.close()?;
        Ok(SealedSnapshot { inner: self.inner, number: self.number })
    }

    /// Seals and installs the snapshot.
    ///
    /// # Errors
    /// As for [`SnapshotWriter::seal`] and [`SealedSnapshot::install`].
    pub fn finish(self, meta: &[u8]) -> Result<(), StorageError> {
        self.seal(meta)?.install()
    }
}

/// A complete, durable snapshot that is ready to install. If it is dropped, the next writer or the next startup removes
/// its file.
#[derive(Debug)]
pub struct SealedSnapshot {
    inner: Arc<Inner>,
    number: u64,
}

impl SealedSnapshot {
    /// Atomically and durably replaces the checkpoint. Existing readers keep the old one. Blocks.
    ///
    /// # Errors
    /// [`StorageError::BadChunk`] if a newer snapshot has been started. After an I/O error the next startup may find
    /// either file; both are complete.
    pub fn install(self) -> Result<(), StorageError> {
        self.inner.replace(self.number)
    }
}
