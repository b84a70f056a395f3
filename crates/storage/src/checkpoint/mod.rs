//! The checkpoint: the state up to some log index, as key-value records plus one opaque meta value.
//!
//! Callers see only the logical records. Their kind decides where they are stored:
//!
//! | records | stored in |
//! |---|---|
//! | the catalog | the *catalog file*, a redb database |
//! | the message state | immutable *sorted files* |
//! | the values of keys that [hold contents] | *message segments*, with a pointer in a sorted file |
//!
//! A flush syncs its segments and sorted files first. One redb transaction then commits the catalog's changes and the
//! new list of files, so the flush is atomic across crashes. A file is removed once neither the durable list nor a
//! reader refers to it.
//!
//! Every value in the catalog file has a CRC32C over its key and data, because redb verifies nothing on an ordinary read.
//!
//! A crash while redb creates a file leaves it unopenable. Catalog files are therefore created under a temporary name,
//! closed, renamed and synced. That rename also installs the other files of a snapshot. Leftovers are removed at startup.
//!
//! [hold contents]: restante_proto::storage::records::holds_contents

mod appender;
mod backend;
mod blocks;
mod compaction;
mod database;
mod error;
mod files;
mod inventory;
mod parts;
mod record;
mod scrub;
mod segments;
mod snapshot;
mod sorted;
#[cfg(test)]
mod tests;
mod version;

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

pub use blocks::BLOCK_BYTES;
pub use error::StorageError;
pub use parts::PageChecksums;
pub use record::{is_message_segment, is_sorted_file};
pub use restante_proto::storage::records::{Chunk, ChunkRecords};
pub use scrub::CheckpointCursor;
pub use snapshot::{SealedSnapshot, SnapshotReader, SnapshotWriter};
pub use version::Records;

use appender::Appender;
use compaction::Compaction;
pub use database::RecordVisitor;
use database::{Edit, RedbFile, View};
use files::Files;
use inventory::Inventory;
use record::FileId;
use restante_proto::limits;
use restante_proto::storage::records::{Change, holds_contents};
use restante_runtime::Disk;
use sorted::reader::{BlockReader, Caching};
use sorted::tree::{Tree, TreeKind};
use version::Version;

const DIRECTORY: &str = "checkpoint";
const PATH: &str = "checkpoint/state.redb";
/// The copy that [`Checkpoint::compact_catalog`] writes.
const REWRITTEN_PATH: &str = "checkpoint/state.tmp";
/// Free space that a flush needs in addition to that for its changes.
const SPARE_BYTES: u64 = 1 << 20;

const SUPERSEDED: &str = "superseded by a newer snapshot";

fn temporary(number: u64) -> String {
    format!("{DIRECTORY}/{number}.new")
}

/// The sizes of a checkpoint's caches, files and background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointSettings {
    /// The size of the caches, in bytes. An eighth is for the pages of the catalog file, and the rest for the blocks and
    /// filters of sorted files.
    pub cache_bytes: usize,
    /// The size at which a block of a sorted file is full, in bytes. Its last record may extend beyond it.
    pub block_bytes: usize,
    /// The size of a page of a sorted file's filter, in bytes. With pages of one block, finding a page in the cache would
    /// cost more than probing it.
    pub filter_page_bytes: usize,
    /// The size at which a sorted file is full, in bytes. One step of a merge writes about as much.
    pub sorted_file_bytes: u64,
    /// The size at which a message segment is full, in bytes. Its last record may extend beyond it.
    pub segment_bytes: u64,
    /// How much one step of [`Checkpoint::compact`] reads of a segment, in bytes. A step reads at least one record.
    pub compaction_step_bytes: u64,
    /// Bytes of records that an iterator reads ahead, and that one transaction copies when the catalog is rewritten.
    /// Records are collected into writes of half this size.
    pub batch_bytes: usize,
    /// How many message segments and sorted files stay open for reading.
    pub open_files: usize,
}

impl CheckpointSettings {
    /// The catalog is read once, at a start. Later only flushes use its cache.
    fn catalog_cache_bytes(&self) -> usize {
        self.cache_bytes / 8
    }
}

impl Default for CheckpointSettings {
    fn default() -> Self {
        Self {
            cache_bytes: limits::CHECKPOINT_CACHE_BYTES_DEFAULT,
            block_bytes: 4096,
            filter_page_bytes: 32 << 10,
            sorted_file_bytes: 8 << 20,
            segment_bytes: 64 << 20,
            compaction_step_bytes: 4 << 20,
            batch_bytes: 1 << 20,
            open_files: 64,
        }
    }
}

/// The disk space that a checkpoint uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointUsage {
    /// The size of the catalog file, in bytes.
    pub catalog_bytes: u64,
    /// The approximate size of the records in the catalog file, in bytes.
    pub catalog_live_bytes: u64,
    /// The number of sorted files, including those that only a reader or an incoming snapshot needs.
    pub sorted_files: u64,
    /// The size of those files, in bytes.
    pub sorted_bytes: u64,
    /// The highest number of sorted files that one lookup may have to consult.
    pub levels: u64,
    /// The number of message segments, including those that only a reader or an incoming snapshot needs.
    pub segments: u64,
    /// The size of those segments, in bytes.
    pub segment_bytes: u64,
    /// The part of `segment_bytes` that is still pointed to.
    pub segment_live_bytes: u64,
}

impl CheckpointUsage {
    /// The size of all files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.catalog_bytes + self.sorted_bytes + self.segment_bytes
    }
}

/// A server's checkpoint. Cheap to clone. All methods block, but reads do not wait for writes.
///
/// Dropping the last clone without [`Checkpoint::close`] behaves like a crash: nothing is written.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    inner: Arc<Inner>,
}

/// Locks are taken in the order of the fields, and those of `files` last.
#[derive(Debug)]
struct Inner {
    disk: Arc<dyn Disk>,
    settings: CheckpointSettings,
    /// Serializes writers.
    writing: Mutex<Compaction>,
    /// Locked from the start of a transaction until the catalog file has been reopened if it failed.
    committing: Mutex<()>,
    /// The latest commit, which all reads share. `None` after an error that leaves the catalog file's contents unknown.
    current: Mutex<Option<Arc<Version>>>,
    files: Arc<Files>,
    blocks: Arc<BlockReader>,
    next_temporary: AtomicU64,
    /// See [`Checkpoint::set_low_on_space`].
    low_on_space: AtomicBool,
    /// See [`Checkpoint::withhold_from_compaction`].
    withheld_bytes: AtomicU64,
}

impl Checkpoint {
    /// Opens the checkpoint with the default settings. See [`Self::open_with`].
    ///
    /// # Errors
    /// As for [`Self::open_with`].
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, StorageError> {
        Self::open_with(disk, CheckpointSettings::default())
    }

    /// Opens the checkpoint, creating an empty one if none exists. Verifies every page of the catalog file, the
    /// length of every other file and the footer of every sorted file. It reads nothing else of the message state.
    ///
    /// # Errors
    /// Fails on a newer format, an I/O error or damage. After damage the caller should quarantine the directory.
    pub fn open_with(disk: Arc<dyn Disk>, settings: CheckpointSettings) -> Result<Self, StorageError> {
        disk.create_directory(DIRECTORY)?;
        disk.sync_directory("")?;
        let mut temporaries = 0;
        let mut exists = false;
        let mut found = Vec::new();
        for name in disk.list(DIRECTORY)? {
            let path = format!("{DIRECTORY}/{name}");
            exists |= path == PATH;
            found.extend(FileId::parse(&path));
            if let Some(number) = name.strip_suffix(".new") {
                temporaries = temporaries.max(number.parse().unwrap_or(0));
            }
            if name.ends_with(".new") || path == REWRITTEN_PATH {
                disk.remove(&path)?;
            }
        }
        // The previous process may have crashed between a rename and its sync.
        disk.sync_directory(DIRECTORY)?;
        if !exists {
            // An empty catalog file would make the others look unused.
            if !found.is_empty() {
                return Err(StorageError::damaged_file(format!(
                    "{PATH} is missing, but there are files that it lists"
                )));
            }
            temporaries += 1;
            let path = temporary(temporaries);
            RedbFile::create(&*disk, &path, settings.catalog_cache_bytes())?;
            disk.rename(&path, PATH)?;
            disk.sync_directory(DIRECTORY)?;
        }
        // Opening commits and syncs, so what it finds is durable before any file is removed.
        let catalog = RedbFile::open(&*disk, PATH, settings.catalog_cache_bytes())?;
        let inventory = View::new(&catalog)?.inventory()?;
        let files = Arc::new(Files::open(disk.clone(), settings, &inventory, &found)?);
        let blocks = Arc::new(BlockReader::new(files.clone(), settings.cache_bytes - settings.catalog_cache_bytes()));
        for file in inventory.trees.iter().flat_map(Tree::files) {
            blocks.block(file, file.footer, Caching::Use)?;
        }
        let version = Version::new(Arc::new(catalog), inventory, &files, &blocks)?;
        let inner = Inner {
            disk,
            settings,
            writing: Mutex::default(),
            committing: Mutex::new(()),
            current: Mutex::new(Some(Arc::new(version))),
            files,
            blocks,
            next_temporary: AtomicU64::new(temporaries + 1),
            low_on_space: AtomicBool::new(false),
            withheld_bytes: AtomicU64::new(0),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the meta value of the last flush or installed snapshot.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.read(|version| version.view.meta())
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read(|version| version.get(key))
    }

    /// Returns the values of `keys` from one consistent view. Contents that are adjacent on disk are read together, and
    /// are slices of one buffer of up to 1 MiB.
    ///
    /// # Errors
    /// Fails on damage or an I/O error.
    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.read(|version| version.get_all(keys))
    }

    /// Returns the bytes in `range` of the contents of `key`, and reads only the pages that hold them.
    ///
    /// Returns `None` if the key has no value, or if what was read does not match `checksums`. [`Self::get`] then tells whether
    /// the value was removed, replaced or damaged.
    ///
    /// # Errors
    /// Fails on damage to the index or an I/O error.
    pub fn get_part(
        &self,
        key: &[u8],
        checksums: &PageChecksums,
        range: Range<usize>,
    ) -> Result<Option<Bytes>, StorageError> {
        self.read(|version| version.get_part(key, checksums, range.clone()))
    }

    /// Calls `visit` for the records with keys in `from..=to`, in key order, until it breaks. If the catalog file is reopened
    /// after a full disk, the scan continues after the last visited key and may then see a later flush.
    ///
    /// # Errors
    /// Fails at the first damaged record or on an I/O error.
    pub fn scan_range(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> Result<(), StorageError> {
        let mut last = None;
        self.read(|version| version.scan((from, to), &mut last, visit))
    }

    /// Reads from the latest commit. A commit that hits a full disk detaches and reopens the catalog file, so wait for it and
    /// retry.
    fn read<T>(&self, mut work: impl FnMut(&Arc<Version>) -> Result<T, StorageError>) -> Result<T, StorageError> {
        let mut version = self.inner.current()?;
        loop {
            let result = work(&version);
            if !matches!(result, Err(StorageError::Detached)) {
                return result;
            }
            drop(self.inner.committing.lock());
            let latest = self.inner.current()?;
            if Arc::ptr_eq(&latest, &version) {
                return result;
            }
            version = latest;
        }
    }

    /// Returns the free bytes that [`Self::flush`] requires for `changes`. Changes to the catalog count twice, because they
    /// leave pages partly empty. Removals do not count although they write tombstones: rejecting them could block the
    /// flush that frees space.
    pub fn space_needed(changes: &[Change]) -> u64 {
        /// A record's header in the segment, and its pointer in a sorted file.
        const POINTER_BYTES: u64 = 40;
        /// A record's lengths, and its share of an index and a filter.
        const OVERHEAD_BYTES: u64 = 16;
        let bytes = |(key, value): (&[u8], Option<[&[u8]; 2]>)| {
            let Some([head, content]) = value else { return 0 };
            let bytes = (key.len() + head.len() + content.len()) as u64 + OVERHEAD_BYTES;
            match TreeKind::of(key) {
                Some(_) if holds_contents(key) => bytes + key.len() as u64 + POINTER_BYTES,
                Some(_) => bytes,
                None => 2 * bytes,
            }
        };
        changes.iter().flat_map(Change::records).map(bytes).sum::<u64>() + SPARE_BYTES
    }

    /// Atomically applies `changes` in order and sets the meta value. Durable on return. Much faster if `changes` is
    /// sorted by key.
    ///
    /// # Errors
    /// After [`io::ErrorKind::StorageFull`] the flush has happened entirely or not at all, and can be repeated. After
    /// damage or any other I/O error the checkpoint must be reopened.
    pub fn flush(&self, changes: &[Change], meta: &[u8]) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        if self.inner.files.is_released() {
            return Err(StorageError::Detached);
        }
        self.inner.files.remove_retired()?;
        self.inner.check_space(Self::space_needed(changes))?;
        self.inner.commit_changes(changes, Some(meta), None)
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

    /// Sets whether the disk is nearly full. While it is, [`SnapshotReader::chunk`] fails for readers that keep
    /// much space from being freed, and [`Self::compact`] frees smaller shares of dead space.
    pub fn set_low_on_space(&self, is_low: bool) {
        self.inner.low_on_space.store(is_low, Ordering::Relaxed);
    }

    /// Sets how many bytes of the free space compaction leaves to flushes.
    pub fn withhold_from_compaction(&self, bytes: u64) {
        self.inner.withheld_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Starts receiving a snapshot into new files, removing any left by an earlier writer.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn snapshot_writer(&self) -> Result<SnapshotWriter, StorageError> {
        let number = self.inner.next_temporary.fetch_add(1, Ordering::Relaxed);
        self.inner.replace_incoming(Some(number))?;
        SnapshotWriter::new(self.inner.clone(), number)
    }

    /// Removes the files of unfinished or uninstalled snapshots. Does nothing after [`Checkpoint::release`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_unfinished(&self) -> Result<(), StorageError> {
        self.inner.replace_incoming(None)
    }

    /// Returns the damage found by reads, flushes and compaction, if any. Never blocks, so it skips a catalog file that is
    /// being reopened.
    pub fn damage(&self) -> Option<String> {
        self.inner.files.damage().or_else(|| {
            let current = self.inner.current.try_lock()?;
            let damaged = current.as_ref().is_some_and(|version| version.catalog.blocks().is_damaged());
            damaged.then(|| changed_on_disk().to_string())
        })
    }

    /// Returns the disk space in use.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn usage(&self) -> Result<CheckpointUsage, StorageError> {
        let others = self.inner.files.unreferenced();
        let version = self.inner.current()?;
        let inventory = &version.inventory;
        let total = version.inventory.total();
        Ok(CheckpointUsage {
            catalog_bytes: version.catalog.blocks().len()?,
            catalog_live_bytes: inventory.catalog_bytes,
            sorted_files: inventory.trees.iter().flat_map(Tree::files).count() as u64 + others.sorted_files,
            sorted_bytes: inventory.sorted_bytes() + others.sorted_bytes,
            levels: inventory.trees.iter().map(|tree| tree.levels.len() as u64).max().unwrap_or(0),
            segments: inventory.segments.len() as u64 + others.segments,
            segment_bytes: total.bytes + others.segment_bytes,
            segment_live_bytes: total.live,
        })
    }

    /// Returns the size of all of the checkpoint's files, in bytes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn bytes_on_disk(&self) -> Result<u64, StorageError> {
        self.usage().map(|usage| usage.bytes())
    }

    /// Stops this checkpoint from changing, replacing or removing files, after waiting for a flush or a step of
    /// compaction. Call it before handing the directory to a new checkpoint while background work may still use this
    /// one.
    pub fn release(&self) {
        self.inner.files.release();
        drop(self.inner.writing.lock());
    }

    /// Closes the catalog file cleanly, unless a reader still has it open.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn close(self) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        let current = self.inner.current.lock().take();
        // The version must be gone before the catalog file can be unwrapped.
        let catalog = current.map(|version| version.catalog.clone());
        catalog.and_then(Arc::into_inner).map_or(Ok(()), RedbFile::close)
    }
}

/// The error for damage that another caller detected.
fn changed_on_disk() -> StorageError {
    StorageError::damaged_file("the file changed after it was written")
}

impl Inner {
    fn current(&self) -> Result<Arc<Version>, StorageError> {
        let current = self.current.lock().clone();
        current.ok_or_else(|| match self.files.damage() {
            Some(_) => StorageError::Detached,
            None => StorageError::Io(io::Error::other("the checkpoint is closed or failed earlier")),
        })
    }

    /// Checks free space up front, because running out during a transaction forces a verification of the whole catalog file.
    fn check_space(&self, needed: u64) -> Result<(), StorageError> {
        let free = self.disk.free_bytes()?;
        if free < needed {
            let text = format!(
                "not enough disk space in {}: {free} bytes free, and the checkpoint needs {needed}",
                self.disk.describe()
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
        }
        Ok(())
    }

    /// Creates an empty catalog file at `path` and opens it.
    fn create_catalog(&self, path: &str) -> Result<RedbFile, StorageError> {
        let cache_bytes = self.settings.catalog_cache_bytes();
        RedbFile::create(&*self.disk, path, cache_bytes)?;
        RedbFile::open(&*self.disk, path, cache_bytes)
    }

    /// Removes the files of the incoming snapshot, and makes `next` the incoming one.
    fn replace_incoming(&self, next: Option<u64>) -> Result<(), StorageError> {
        self.files.replace_incoming(next, || {
            let mut names = self.disk.list(DIRECTORY)?.into_iter().filter(|name| name.ends_with(".new"));
            names.try_for_each(|name| self.disk.remove(&format!("{DIRECTORY}/{name}")))
        })
    }

    /// Applies `changes` durably, without appending to the segment `excluded`. `writing` must be locked.
    fn commit_changes(
        &self,
        changes: &[Change],
        meta: Option<&[u8]>,
        excluded: Option<u64>,
    ) -> Result<(), StorageError> {
        // The sort is stable, so this keeps the last change to each key.
        let mut sorted = Vec::from_iter(changes);
        if !sorted.is_sorted_by(|a, b| a.key() < b.key()) {
            sorted.reverse();
            sorted.sort_by_key(|change| change.key());
            sorted.dedup_by_key(|change| change.key());
        }
        self.commit(meta, excluded, |appender, base, inventory| {
            appender.store(sorted.into_iter(), Some(base), inventory)
        })
    }

    /// Makes a commit of the files that `write` adds to the inventory and of the edits that it returns. `writing` must be
    /// locked.
    fn commit<'a>(
        &self,
        meta: Option<&[u8]>,
        excluded: Option<u64>,
        write: impl FnOnce(&mut Appender, &Version, &mut Inventory) -> Result<Vec<Edit<'a>>, StorageError>,
    ) -> Result<(), StorageError> {
        let version = self.current()?;
        let catalog = version.catalog.clone();
        let mut inventory = Inventory::clone(&version.inventory);
        let mut appender = Appender::for_commit(self.files.clone(), &inventory, excluded);
        let written = write(&mut appender, &version, &mut inventory);
        drop(version);
        let committed = match written.and_then(|edits| appender.sync(&mut inventory).map(|()| edits)) {
            Ok(edits) => self.commit_edits(catalog, &edits, inventory, meta),
            // A failed sync must not be retried.
            Err(error @ StorageError::Io(_)) if !error.is_full() => {
                self.after_failure(&error);
                Err(error)
            }
            Err(error) => Err(error),
        };
        // Without a current version it is unknown which files are needed, so leave them to the next startup.
        let Ok(durable) = self.current() else { return committed };
        let settled = appender.settle(&durable.inventory, committed.is_ok());
        match settled.and_then(|()| self.files.remove_retired()) {
            Err(error) if committed.as_ref().err().is_none_or(StorageError::is_full) => Err(self.files.track(error)),
            _ => committed,
        }
    }

    fn commit_edits(
        &self,
        catalog: Arc<RedbFile>,
        edits: &[Edit<'_>],
        mut inventory: Inventory,
        meta: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        let _committing = self.committing.lock();
        inventory.next_file = self.files.next_number();
        let committed = catalog.commit(edits, &mut inventory, meta);
        let version = committed.and_then(|()| Version::new(catalog, inventory, &self.files, &self.blocks));
        self.publish(version.inspect_err(|error| self.after_failure(error))?);
        Ok(())
    }

    /// Makes `version`, which must be durable, the current one, and retires the files that it no longer has.
    fn publish(&self, version: Version) {
        let inventory = version.inventory.clone();
        let old = self.current.lock().replace(Arc::new(version));
        if let Some(old) = old {
            let retired = old.inventory.difference(&inventory);
            self.blocks.sweep(&retired, &inventory.files());
            self.files.retire(retired);
        }
    }

    /// Discards the database, which redb disables after an I/O error, and reopens it if the disk was only full. Old
    /// readers are detached because redb will reuse their pages.
    fn after_failure(&self, error: &StorageError) {
        let mut current = self.current.lock();
        let Some(old) = current.take() else { return };
        self.files.track(error.duplicate());
        // If a reader hit the damage first, redb gives the writer only a generic error.
        if old.catalog.blocks().is_damaged() {
            self.files.track(changed_on_disk());
        }
        old.catalog.detach();
        let before = old.inventory.clone();
        drop(old);
        if error.is_full() {
            match self.reopen(before.commit) {
                Ok(version) => {
                    self.files.retire(before.difference(&version.inventory));
                    *current = Some(Arc::new(version));
                }
                Err(why) => {
                    tracing::error!(%why, "cannot reopen the checkpoint after the disk filled up");
                    self.files.track(why);
                }
            }
        }
    }

    /// Reopens the catalog file and checks that it has `commit` or the failed one after it. redb silently rolls back a damaged
    /// last transaction, and later flushes would then lack its changes.
    fn reopen(&self, commit: u64) -> Result<Version, StorageError> {
        let version = self.open_version(PATH)?;
        if (commit..=commit + 1).contains(&version.inventory.commit) { Ok(version) } else { Err(changed_on_disk()) }
    }

    fn open_version(&self, path: &str) -> Result<Version, StorageError> {
        let catalog = RedbFile::open(&*self.disk, path, self.settings.catalog_cache_bytes())?;
        let inventory = View::new(&catalog)?.inventory()?;
        Version::new(Arc::new(catalog), inventory, &self.files, &self.blocks)
    }

    /// Replaces the catalog file with the closed file at `path`, which may be that of the incoming snapshot numbered
    /// `snapshot`. `writing` must be locked.
    fn replace(&self, path: &str, snapshot: Option<u64>) -> Result<(), StorageError> {
        let superseded = |error: StorageError| match error {
            StorageError::Io(error) if error.kind() == io::ErrorKind::NotFound => StorageError::BadChunk(SUPERSEDED),
            error => error,
        };
        if self.files.is_released() {
            return Err(StorageError::BadChunk(SUPERSEDED));
        }
        // Readers use the old file until the new one is verified and its name is durable.
        let new = self.open_version(path).map_err(superseded)?;
        let installed = match self.files.install(path, PATH, snapshot, &new.inventory).map_err(superseded) {
            Err(error) if error.is_full() || matches!(error, StorageError::BadChunk(_)) => return Err(error),
            renamed => renamed.and_then(|()| Ok(self.disk.sync_directory(DIRECTORY)?)),
        };
        match installed {
            Ok(()) => self.publish(new),
            // It is unknown which file has the name, so close the checkpoint.
            Err(_) => *self.current.lock() = None,
        }
        installed
    }
}
