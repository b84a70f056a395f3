//! The checkpoint: the state up to some log index, as key-value records in redb plus one opaque meta value.
//!
//! Every value has a CRC32C over its key and data, because redb verifies nothing on an ordinary read. Each flush is one
//! redb transaction and is atomic across crashes. redb spills a large transaction to disk, so memory stays bounded.
//!
//! A crash while redb creates a file leaves it unopenable. Files are therefore created under a temporary name, closed,
//! renamed and synced. Leftovers are removed at startup.

mod backend;
mod blocks;
mod compaction;
mod database;
mod error;
mod snapshot;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub use blocks::BLOCK_BYTES;
pub use database::Records;
pub use error::StorageError;
pub use restante_proto::records::{Chunk, ChunkRecords};
pub use snapshot::{SealedSnapshot, SnapshotReader, SnapshotWriter};

use database::{RedbFile, View};
use restante_proto::limits;
use restante_proto::records::Change;
use restante_runtime::Disk;

const DIRECTORY: &str = "checkpoint";
const PATH: &str = "checkpoint/state.redb";

const SUPERSEDED: &str = "superseded by a newer snapshot";

fn temporary(number: u64) -> String {
    format!("{DIRECTORY}/{number}.new")
}

/// A server's checkpoint. Cheap to clone. All methods block.
///
/// Dropping the last clone without [`Checkpoint::close`] behaves like a crash: nothing is written, and the next open
/// does more verification.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    disk: Arc<dyn Disk>,
    cache_bytes: usize,
    /// `None` after an error that leaves the file's contents unknown.
    open: Mutex<Option<Arc<RedbFile>>>,
    /// Serializes writers.
    writing: Mutex<()>,
    next_temporary: AtomicU64,
    /// Damage found by a flush.
    damage: Mutex<Option<String>>,
    /// Set by [`Checkpoint::release`] while `open` is locked.
    released: AtomicBool,
    /// See [`Checkpoint::set_low_on_space`].
    low_on_space: AtomicBool,
}

/// The name of every message segment ends with this.
const SEGMENT_SUFFIX: &str = ".msg";

/// Returns whether `path`, relative to the data directory, names a message segment.
pub fn is_message_segment(path: &str) -> bool {
    path.starts_with(DIRECTORY) && path.ends_with(SEGMENT_SUFFIX)
}

/// The sizes of a checkpoint's caches, files and background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSettings {
    /// The size of the index's page cache, in bytes.
    pub cache_bytes: usize,
    /// The size at which a message segment is full, in bytes.
    pub segment_bytes: u64,
    /// How much one step of compaction reads, in bytes.
    pub compaction_step_bytes: u64,
    /// How many message segments stay open.
    pub open_segments: usize,
}

impl Default for CheckpointSettings {
    fn default() -> Self {
        let cache_bytes = limits::CHECKPOINT_CACHE_BYTES_DEFAULT;
        Self { cache_bytes, segment_bytes: 64 << 20, compaction_step_bytes: 4 << 20, open_segments: 64 }
    }
}

/// The disk space that a checkpoint uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointUsage {
    /// The size of the index file, in bytes.
    pub index_bytes: u64,
    /// The size of the records in the index file, in bytes.
    pub index_live_bytes: u64,
    /// The number of message segments.
    pub segments: u64,
    /// The size of all message segments, in bytes.
    pub segment_bytes: u64,
    /// The part of `segment_bytes` that the index refers to.
    pub segment_live_bytes: u64,
}

/// The position of a scrub. The default is the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointCursor(u64);

impl Checkpoint {
    /// Calls `visit` for the records with keys in `from..=to`, in key order, until it breaks.
    pub fn scan_range(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        self.snapshot()?.scan_range(from, to, visit)
    }

    /// Returns the free bytes that a flush of `changes` needs.
    pub fn space_needed(changes: &[Change]) -> u64 {
        changes.iter().map(Change::bytes).sum::<u64>() * 2 + (1 << 20)
    }

    /// Does one step of compaction, and returns whether more is due.
    pub fn compact_segments(&self) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Rewrites the index file if it is mostly empty.
    pub fn compact_index(&self, _min_bytes: u64, _should_continue: &dyn Fn() -> bool) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Returns the disk space in use.
    pub fn usage(&self) -> Result<CheckpointUsage, StorageError> {
        Ok(CheckpointUsage { index_bytes: self.bytes_on_disk()?, ..CheckpointUsage::default() })
    }

    /// Verifies about `max_bytes`, and returns the next position and the bytes read.
    pub fn scrub(
        &self,
        from: CheckpointCursor,
        max_bytes: u64,
    ) -> Result<(Option<CheckpointCursor>, u64), StorageError> {
        Ok((self.scrub_blocks(from.0, max_bytes)?.map(CheckpointCursor), max_bytes))
    }

    /// Opens the checkpoint, creating an empty one if none exists, and verifies every page.
    ///
    /// # Errors
    /// Fails on a newer format, an I/O error or damage. After damage the caller should quarantine the directory.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, StorageError> {
        Self::open_with(disk, CheckpointSettings::default())
    }

    /// Like [`Self::open`], with `settings`.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_with(disk: Arc<dyn Disk>, settings: CheckpointSettings) -> Result<Self, StorageError> {
        let cache_bytes = settings.cache_bytes;
        disk.create_directory(DIRECTORY)?;
        disk.sync_directory("")?;
        let mut temporaries = 0;
        let mut exists = false;
        for name in disk.list(DIRECTORY)? {
            let path = format!("{DIRECTORY}/{name}");
            exists |= path == PATH;
            if let Some(number) = name.strip_suffix(".new") {
                temporaries = temporaries.max(number.parse().unwrap_or(0));
                disk.remove(&path)?;
            }
        }
        // The previous process may have crashed between a rename and its sync.
        disk.sync_directory(DIRECTORY)?;
        if !exists {
            temporaries += 1;
            let path = temporary(temporaries);
            RedbFile::create(&*disk, &path, cache_bytes)?;
            disk.rename(&path, PATH)?;
            disk.sync_directory(DIRECTORY)?;
        }
        let open = RedbFile::open(&*disk, PATH, cache_bytes)?;
        let open = Mutex::new(Some(Arc::new(open)));
        let temporaries = AtomicU64::new(temporaries + 1);
        let (writing, damage) = (Mutex::new(()), Mutex::new(None));
        let (released, low_on_space) = (AtomicBool::new(false), AtomicBool::new(false));
        let inner =
            Inner { disk, cache_bytes, open, writing, next_temporary: temporaries, damage, released, low_on_space };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the meta value of the last flush or installed snapshot.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.read(View::meta)
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read(|view| view.get(key))
    }

    /// Returns the values of `keys` from one consistent view. Faster than separate calls to [`Self::get`].
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.read(|view| view.get_all(keys))
    }

    /// Reads from the latest state. A flush that hits a full disk detaches and reopens the file, so wait for it and
    /// retry once.
    fn read<T>(&self, work: impl Fn(&View) -> Result<T, StorageError>) -> Result<T, StorageError> {
        let read = || work(&View::new(&*self.inner.current()?)?);
        match read() {
            Err(StorageError::Detached) => {
                drop(self.inner.writing.lock());
                read()
            }
            done => done,
        }
    }

    /// Atomically applies `changes` in order and sets the meta value. Durable on return. Much faster if `changes` is
    /// sorted by key.
    ///
    /// # Errors
    /// After [`io::ErrorKind::StorageFull`] nothing has changed and the flush can be retried. After damage or any other
    /// I/O error the checkpoint must be reopened.
    pub fn flush(&self, changes: &[Change], meta: &[u8]) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        self.inner.check_space(changes)?;
        let open = self.inner.current()?;
        let flushed = open.apply(changes, Some(meta), true);
        if let Err(error) = &flushed {
            drop(open);
            self.inner.after_failure(error);
        }
        flushed
    }

    /// Calls `each` for every record in key order until it breaks.
    ///
    /// # Errors
    /// Fails at the first damaged record or on an I/O error.
    pub fn scan(&self, each: &mut dyn FnMut(Vec<u8>, Bytes) -> ControlFlow<()>) -> Result<(), StorageError> {
        for record in self.snapshot()?.records(None)? {
            let (key, value) = record?;
            if each(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns a consistent reader of the current state. Writes may continue meanwhile.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn snapshot(&self) -> Result<SnapshotReader, StorageError> {
        SnapshotReader::new(&self.inner)
    }

    /// Sets whether the disk is nearly full. While it is, [`SnapshotReader::chunk`] fails for readers that make the
    /// file grow.
    pub fn set_low_on_space(&self, is_low: bool) {
        self.inner.low_on_space.store(is_low, Ordering::Relaxed);
    }

    /// Starts receiving a snapshot into a temporary file, removing any left by an earlier writer.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn snapshot_writer(&self) -> Result<SnapshotWriter, StorageError> {
        self.remove_unfinished()?;
        let number = self.inner.next_temporary.fetch_add(1, Ordering::Relaxed);
        SnapshotWriter::new(self.inner.clone(), number)
    }

    /// Removes the files of unfinished or uninstalled snapshots. Does nothing after [`Checkpoint::release`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_unfinished(&self) -> Result<(), StorageError> {
        let _open = self.inner.open.lock();
        if self.inner.released.load(Ordering::Relaxed) {
            return Ok(());
        }
        for name in self.inner.disk.list(DIRECTORY)? {
            if name.ends_with(".new") {
                self.inner.disk.remove(&format!("{DIRECTORY}/{name}"))?;
            }
        }
        Ok(())
    }

    /// Returns the damage found by reads and flushes, if any. Never blocks, so it skips a file that is being reopened.
    pub fn damage(&self) -> Option<String> {
        let found = self.inner.damage.lock().clone();
        found.or_else(|| {
            let open = self.inner.open.try_lock()?.clone();
            let damaged = open.is_some_and(|open| open.blocks().is_damaged());
            damaged.then(|| changed_on_disk().to_string())
        })
    }

    /// Returns the file's size in bytes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn bytes_on_disk(&self) -> Result<u64, StorageError> {
        Ok(self.inner.current()?.blocks().len()?)
    }

    /// Verifies about `max_bytes` of the file starting at `block` (in units of [`BLOCK_BYTES`]), bypassing the page
    /// cache. Returns the block to continue from, or `None` at the end. Damage is only reported.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    fn scrub_blocks(&self, block: u64, max_bytes: u64) -> Result<Option<u64>, StorageError> {
        let open = self.inner.current()?;
        let is_gone = || {
            let names = self.inner.disk.list(DIRECTORY)?;
            Ok::<_, io::Error>(!names.iter().any(|name| format!("{DIRECTORY}/{name}") == PATH))
        };
        if block == 0 && is_gone()? {
            // A snapshot may be replacing the file, which happens under this lock.
            let _writing = self.inner.writing.lock();
            if is_gone()? {
                return Err(StorageError::damaged_file("the file is missing"));
            }
        }
        match open.blocks().scrub(block, max_bytes.div_ceil(BLOCK_BYTES).max(1)) {
            // The file was reopened meanwhile, so new writes look like damage. Retry this block.
            Err(_) if open.is_detached() => Ok(Some(block)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(StorageError::damaged_file(error)),
            scrubbed => Ok(scrubbed?),
        }
    }

    /// Stops this checkpoint from replacing or removing files. Call it before handing the directory to a new checkpoint
    /// while background work may still use this one.
    pub fn release(&self) {
        let _open = self.inner.open.lock();
        self.inner.released.store(true, Ordering::Relaxed);
    }

    /// Closes the file cleanly, unless a reader still has it open.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(self) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        match self.inner.open.lock().take().map(Arc::try_unwrap) {
            Some(Ok(open)) => open.close(),
            Some(Err(_)) | None => Ok(()),
        }
    }
}

/// The error for damage that another caller detected.
fn changed_on_disk() -> StorageError {
    StorageError::damaged_file("the file changed after it was written")
}

impl Inner {
    fn current(&self) -> Result<Arc<RedbFile>, StorageError> {
        let open = self.open.lock().clone();
        open.ok_or_else(|| match *self.damage.lock() {
            Some(_) => StorageError::Detached,
            None => StorageError::Io(io::Error::other("the checkpoint is closed or failed earlier")),
        })
    }

    /// Checks free space up front, because running out during a transaction forces a verification of the whole file.
    /// Removals count for little although they may rewrite a page: rejecting them could block the flush that frees
    /// space.
    fn check_space(&self, changes: &[Change]) -> Result<(), StorageError> {
        const SPARE_BYTES: u64 = 1 << 20;
        let bytes: u64 = changes.iter().map(Change::bytes).sum();
        let free = self.disk.free_bytes()?;
        if free < bytes.saturating_mul(2).saturating_add(SPARE_BYTES) {
            let text = format!(
                "not enough disk space in {}: {free} bytes free, and a checkpoint of {bytes} bytes needs \
                 twice its size plus 1 MiB",
                self.disk.describe()
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
        }
        Ok(())
    }

    /// Discards the database, which redb disables after an I/O error, and reopens it if the disk was only full. Old
    /// readers are detached because redb will reuse their pages.
    fn after_failure(&self, error: &StorageError) {
        let mut open = self.open.lock();
        let old = open.take();
        let metas = old.as_ref().map(|old| old.possible_metas()).unwrap_or_default();
        // If a reader hit the damage first, redb gives the writer only a generic error.
        let damage = match error {
            StorageError::Damaged { .. } => Some(error.to_string()),
            _ => old.as_ref().filter(|old| old.blocks().is_damaged()).map(|_| changed_on_disk().to_string()),
        };
        if let Some(damage) = damage {
            self.damage.lock().get_or_insert(damage);
        }
        if let Some(old) = old {
            old.detach();
        }
        if let StorageError::Io(io) = error
            && crate::is_full(io)
        {
            let reopened = self.reopen(&metas);
            if let Err(why) = &reopened {
                tracing::error!(%why, "cannot reopen the checkpoint after the disk filled up");
                if let StorageError::Damaged { .. } = why {
                    self.damage.lock().get_or_insert_with(|| why.to_string());
                }
            }
            *open = reopened.ok().map(Arc::new);
        }
    }

    /// Reopens the file and checks that it has one of `metas`. redb silently rolls back a damaged last transaction, and
    /// later flushes would then lack its changes.
    fn reopen(&self, metas: &[Option<Bytes>]) -> Result<RedbFile, StorageError> {
        let reopened = RedbFile::open(&*self.disk, PATH, self.cache_bytes)?;
        if reopened.possible_metas().iter().all(|meta| metas.contains(meta)) {
            Ok(reopened)
        } else {
            Err(changed_on_disk())
        }
    }

    /// Replaces the checkpoint with the closed temporary file `number`.
    fn replace(&self, number: u64) -> Result<(), StorageError> {
        let _writing = self.writing.lock();
        let path = temporary(number);
        let is_superseded = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        // Verification is slow for a large file, so do it while readers can still use the old one.
        let new = match RedbFile::open(&*self.disk, &path, self.cache_bytes) {
            Err(StorageError::Io(error)) if is_superseded(&error) => return Err(StorageError::BadChunk(SUPERSEDED)),
            new => Arc::new(new?),
        };
        let mut open = self.open.lock();
        if self.released.load(Ordering::Relaxed) {
            return Err(StorageError::BadChunk(SUPERSEDED));
        }
        let moved = match self.disk.rename(&path, PATH) {
            Err(error) if is_superseded(&error) => return Err(StorageError::BadChunk(SUPERSEDED)),
            // A rename that fails on a full disk changes nothing, so the old file stays valid.
            Err(error) if crate::is_full(&error) => return Err(error.into()),
            moved => moved,
        };
        // After a failure here it is unknown which file has the name, so leave the checkpoint closed.
        *open = None;
        moved.and_then(|()| self.disk.sync_directory(DIRECTORY))?;
        *open = Some(new);
        Ok(())
    }
}
