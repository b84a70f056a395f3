//! A checkpoint on its way to another server, in chunks.

use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use restante_proto::storage::records::{Change, Chunk, ChunkRecords};

use super::appender::Appender;
use super::compaction::Compaction;
use super::database::{RecordVisitor, RedbFile};
use super::error::StorageError;
use super::inventory::{Inventory, SegmentSize};
use super::record::FileId;
use super::version::{Records, Version, value_bytes};
use super::{Checkpoint, Inner, temporary};

/// The bytes of a chunk's record that hold the lengths of its key and value.
const LENGTHS_BYTES: usize = 8;

/// A consistent view of the checkpoint, isolated from later writes. Cheap to clone. All methods block.
///
/// The reader keeps its files on disk even after the checkpoint has stopped using them.
#[derive(Debug, Clone)]
pub struct SnapshotReader {
    version: Arc<Version>,
    /// Keeps compaction away from the files of `version`.
    _exported: Arc<Inventory>,
    /// The catalog file's size when the reader was created.
    catalog_bytes: u64,
    inner: Weak<Inner>,
}

impl SnapshotReader {
    pub(super) fn new(inner: &Arc<Inner>) -> Result<Self, StorageError> {
        let version = inner.current()?;
        let catalog_bytes = version.catalog.blocks().len()?;
        let _exported = inner.files.export(&version.inventory);
        Ok(Self { version, _exported, catalog_bytes, inner: Arc::downgrade(inner) })
    }

    /// Returns whether this reader pins space on a nearly full disk, by holding a replaced catalog file, or sorted files and
    /// contents that were removed since it started, or by preventing page reuse. A quarter of the checkpoint's size is tolerated, or
    /// a lagging server would never get a snapshot under load.
    fn pins_needed_space(&self) -> Result<bool, StorageError> {
        let Some(inner) = self.inner.upgrade().filter(|inner| inner.low_on_space.load(Ordering::Relaxed)) else {
            return Ok(false);
        };
        let Version { catalog, inventory, .. } = &*self.version;
        let Some(current) = inner.current().ok().filter(|current| Arc::ptr_eq(&current.catalog, catalog)) else {
            return Ok(true);
        };
        let died = |(number, before): (&u64, &SegmentSize)| match current.inventory.segments.get(number) {
            Some(now) => now.dead().saturating_sub(before.dead()),
            None => before.bytes,
        };
        let merged =
            inventory.difference(&current.inventory).into_iter().filter(|(id, _)| matches!(id, FileId::Sorted(_)));
        let dead: u64 = inventory.segments.iter().map(died).chain(merged.map(|(_, bytes)| bytes)).sum();
        let growth = catalog.blocks().len()?.saturating_sub(self.catalog_bytes);
        Ok(dead + growth > (self.catalog_bytes + inventory.total().bytes + inventory.sorted_bytes()) / 4)
    }

    /// Returns the meta value.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.version.view.meta()
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.version.get(key)
    }

    /// Calls `visit` for the records with keys in `from..=to`, in key order, until it breaks.
    ///
    /// # Errors
    /// Fails at the first damaged record or on an I/O error.
    pub fn scan_range(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> Result<(), StorageError> {
        self.version.scan((from, to), &mut None, visit)
    }

    /// Iterates over the records after key `after`, in key order.
    ///
    /// # Errors
    /// The call and each item fail on damage or an I/O error.
    pub fn records(&self, after: Option<&[u8]>) -> Result<Records, StorageError> {
        self.version.records(after.map_or(Bound::Unbounded, Bound::Excluded), None)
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
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut end = true;
        for entry in self.version.entries(after.map_or(Bound::Unbounded, Bound::Excluded), None)? {
            let entry = entry?;
            let length = LENGTHS_BYTES + entry.0.len() + value_bytes(&entry)?;
            if !entries.is_empty() && bytes + length > max_bytes {
                end = false;
                break;
            }
            bytes += length;
            entries.push(entry);
        }
        self.version.resolve(entries.iter_mut().map(|(key, value)| (&key[..], value)))?;
        let mut body = Vec::with_capacity(bytes);
        for (key, value) in &entries {
            body.extend_from_slice(&(key.len() as u32).to_le_bytes());
            body.extend_from_slice(&(value.len() as u32).to_le_bytes());
            body.extend_from_slice(key);
            body.extend_from_slice(value);
        }
        let records = entries.len() as u32;
        Ok(Chunk::encode(after.unwrap_or_default(), &body, records, entries.pop().map(|(key, _)| key), end))
    }
}

/// Writes a snapshot to new message segments and sorted files, and to a temporary catalog file that finally replaces the checkpoint's. All
/// methods block. If the writer is dropped unfinished, the next writer or the next startup removes the files.
#[derive(Debug)]
pub struct SnapshotWriter {
    inner: Arc<Inner>,
    number: u64,
    catalog: RedbFile,
    appender: Appender,
    inventory: Inventory,
    last_key: Vec<u8>,
    end: bool,
    /// Records were lost, so the snapshot must not be sealed.
    has_failed: bool,
}

impl SnapshotWriter {
    pub(super) fn new(inner: Arc<Inner>, number: u64) -> Result<Self, StorageError> {
        let catalog = inner.create_catalog(&temporary(number))?;
        let appender = Appender::for_snapshot(inner.files.clone(), number);
        let inventory = Inventory::default();
        Ok(Self { inner, number, catalog, appender, inventory, last_key: Vec::new(), end: false, has_failed: false })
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
        // Keys are never empty, so the first key also exceeds the initially empty `last_key`.
        let keys = std::iter::once(&self.last_key[..]).chain(records.iter().map(|(key, _)| &key[..]));
        if !keys.is_sorted_by(|a, b| a < b) {
            return Err(StorageError::BadChunk("the keys are out of order"));
        }
        let put = |(key, content): (Bytes, Bytes)| Change::Put { key: key.to_vec(), head: Vec::new(), content };
        let changes: Vec<Change> = records.into_iter().map(put).collect();
        self.inner.check_space(Checkpoint::space_needed(&changes))?;
        self.put(&changes)?;
        if let Some(last) = changes.last() {
            self.last_key = last.key().to_vec();
        }
        self.end = end;
        Ok(())
    }

    /// Adds locally produced records in ascending key order.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn put(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.check_intact()?;
        self.has_failed = true;
        let edits = self.appender.store(changes.iter(), None, &mut self.inventory)?;
        self.catalog.stage(&edits, &mut self.inventory)?;
        self.inner.files.set_incoming_bytes(self.number, self.inventory.total().bytes, self.appender.sorted_bytes())?;
        self.has_failed = false;
        Ok(())
    }

    fn check_intact(&self) -> Result<(), StorageError> {
        if self.has_failed { Err(StorageError::BadChunk("an earlier chunk could not be written")) } else { Ok(()) }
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
    pub fn seal(mut self, meta: &[u8]) -> Result<SealedSnapshot, StorageError> {
        if !self.end {
            return Err(StorageError::BadChunk("the last chunk is missing"));
        }
        self.check_intact()?;
        self.appender.sync(&mut self.inventory)?;
        self.inner.files.set_incoming_bytes(
            self.number,
            self.inventory.total().bytes,
            self.inventory.sorted_bytes(),
        )?;
        self.inventory.next_file = self.inner.files.next_number();
        self.catalog.commit(&[], &mut self.inventory, Some(meta))?;
        self.catalog.close()?;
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
/// its files.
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
    /// either checkpoint; both are complete.
    pub fn install(self) -> Result<(), StorageError> {
        let mut compaction = self.inner.writing.lock();
        self.inner.replace(&temporary(self.number), Some(self.number))?;
        *compaction = Compaction::default();
        self.inner.files.remove_retired()
    }
}
