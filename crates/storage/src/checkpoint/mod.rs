//! The state on disk up to some log index: keys and values in redb, and one opaque meta value that says up to where.
//!
//! * [`database`]: one redb file, its tables, every value with a CRC32C over its key and itself, since redb checks
//!   none on an ordinary read.
//! * [`snapshot`]: the way to another server.
//! * [`compaction`]: giving room back to the disk.
//! * [`blocks`]: the file, which notices what changes in it while it is open.
//! * [`backend`], [`error`]: redb over [`restante_runtime::Disk`], and its errors and panics as ours.
//!
//! The changes of a flush are one redb transaction: there is no state between for a crash to uncover. redb writes
//! pages out while a transaction grows beyond its cache, so a large one costs disk and not memory.
//!
//! A crash while redb makes a file leaves one that will not open. So every file is made under a temporary name, closed,
//! renamed, and the directory synced; left-overs are removed at start.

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

const BEGUN_ANEW: &str = "another snapshot was begun meanwhile";

fn temporary(number: u64) -> String {
    format!("{DIRECTORY}/{number}.new")
}

/// The checkpoint of one server. A cheap clone. All calls block. When the last clone is dropped without
/// [`Checkpoint::close`], that is as if the process had died: nothing is written, and the next start verifies more.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    disk: Arc<dyn Disk>,
    cache_bytes: usize,
    /// `None` after an error that leaves unknown what is on disk.
    open: Mutex<Option<Arc<RedbFile>>>,
    /// One writes at a time.
    writing: Mutex<()>,
    temporaries: AtomicU64,
    /// Damage that a flush met.
    damage: Mutex<Option<String>>,
    /// See [`Checkpoint::end`]. Changes with `open` locked.
    ended: AtomicBool,
    /// See [`Checkpoint::set_short_of_room`].
    short_of_room: AtomicBool,
}

impl Checkpoint {
    /// Opens the checkpoint, or makes an empty one where there is none. Verifies every page of it.
    ///
    /// # Errors
    /// Damage, after which the caller sets the directory aside; a newer format; the disk's.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, StorageError> {
        Self::open_with_cache(disk, limits::CHECKPOINT_CACHE_BYTES_DEFAULT)
    }

    /// The same, with so much memory for redb's pages.
    ///
    /// # Errors
    /// As there.
    pub fn open_with_cache(disk: Arc<dyn Disk>, cache_bytes: usize) -> Result<Self, StorageError> {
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
        // What the last process renamed, it may not have lived to sync.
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
        let (ended, short_of_room) = (AtomicBool::new(false), AtomicBool::new(false));
        let inner = Inner { disk, cache_bytes, open, writing, temporaries, damage, ended, short_of_room };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The meta value of the last flush, or of the snapshot that was taken in since.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn meta(&self) -> Result<Option<Bytes>, StorageError> {
        self.read(View::meta)
    }

    /// The value of `key`.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read(|view| view.get(key))
    }

    /// The values of several keys, as of one moment: quicker than one after the other.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.read(|view| view.get_all(keys))
    }

    /// Reads from the latest state. A flush that finds no room costs its readers the file, and opens it again before it is over.
    fn read<T>(&self, work: impl Fn(&View) -> Result<T, StorageError>) -> Result<T, StorageError> {
        let read = || work(&View::new(&*self.inner.current()?)?);
        match read() {
            Err(StorageError::GivenUp) => {
                drop(self.inner.writing.lock());
                read()
            }
            done => done,
        }
    }

    /// Applies `changes`, in their order, and sets the meta value: durable when it returns, and all of it or nothing.
    /// Sorted by key it is fastest by far.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`], after which everything is as before and it can be tried again; any other
    /// error of the disk, after which the checkpoint must be opened anew; damage.
    pub fn flush(&self, changes: &[Change], meta: &[u8]) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        self.inner.check_room(changes)?;
        let open = self.inner.current()?;
        let flushed = open.apply(changes, Some(meta), true);
        if let Err(error) = &flushed {
            drop(open);
            self.inner.after_failure(error);
        }
        flushed
    }

    /// Shows `each` all keys in order with their values, until it breaks.
    ///
    /// # Errors
    /// Damage, at the first place where it is found; the disk's.
    pub fn scan(&self, each: &mut dyn FnMut(Vec<u8>, Bytes) -> ControlFlow<()>) -> Result<(), StorageError> {
        for record in self.snapshot()?.records(None)? {
            let (key, value) = record?;
            if each(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The checkpoint as it is now, to be read while writing goes on.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn snapshot(&self) -> Result<SnapshotReader, StorageError> {
        SnapshotReader::new(&self.inner)
    }

    /// Says whether the disk is about to be full. As long as it is, whoever carries away a [`SnapshotReader`]'s chunks has to be done
    /// before the file grows for it.
    pub fn set_short_of_room(&self, is_short: bool) {
        self.inner.short_of_room.store(is_short, Ordering::Relaxed);
    }

    /// Begins to take in another server's snapshot. It makes a file beside the checkpoint; what an earlier writer
    /// left there is removed.
    ///
    /// # Errors
    /// The disk's.
    pub fn snapshot_writer(&self) -> Result<SnapshotWriter, StorageError> {
        self.remove_unfinished()?;
        let number = self.inner.temporaries.fetch_add(1, Ordering::Relaxed);
        SnapshotWriter::new(self.inner.clone(), number)
    }

    /// Removes what a writer left that did not come to its end, and a sealed snapshot that was not installed. Nothing after
    /// [`Checkpoint::end`].
    ///
    /// # Errors
    /// The disk's.
    pub fn remove_unfinished(&self) -> Result<(), StorageError> {
        let _open = self.inner.open.lock();
        if self.inner.ended.load(Ordering::Relaxed) {
            return Ok(());
        }
        for name in self.inner.disk.list(DIRECTORY)? {
            if name.ends_with(".new") {
                self.inner.disk.remove(&format!("{DIRECTORY}/{name}"))?;
            }
        }
        Ok(())
    }

    /// What was found damaged when it was needed, if anything was. Does not block: while its file is being opened again, that
    /// one is not asked.
    pub fn damage(&self) -> Option<String> {
        let found = self.inner.damage.lock().clone();
        found.or_else(|| {
            let open = self.inner.open.try_lock()?.clone();
            let damaged = open.is_some_and(|open| open.blocks().is_damaged());
            damaged.then(|| changed().to_string())
        })
    }

    /// Bytes of its file.
    ///
    /// # Errors
    /// The disk's.
    pub fn bytes_on_disk(&self) -> Result<u64, StorageError> {
        Ok(self.inner.current()?.blocks().len()?)
    }

    /// Reads about `max_bytes` of the file from the medium, from `block` on ([`BLOCK_BYTES`] each), and compares them with what was written:
    /// call it again with what it gives until that is `None`. Nothing is done about what is found.
    ///
    /// # Errors
    /// Damage; the disk's.
    pub fn scrub(&self, block: u64, max_bytes: u64) -> Result<Option<u64>, StorageError> {
        let open = self.inner.current()?;
        let is_gone = || {
            let names = self.inner.disk.list(DIRECTORY)?;
            Ok::<_, io::Error>(!names.iter().any(|name| format!("{DIRECTORY}/{name}") == PATH))
        };
        if block == 0 && is_gone()? {
            // It may just be replaced by a snapshot, which happens under this lock.
            let _writing = self.inner.writing.lock();
            if is_gone()? {
                return Err(StorageError::broken("its file is gone"));
            }
        }
        match open.blocks().scrub(block, max_bytes.div_ceil(BLOCK_BYTES).max(1)) {
            // It was opened again meanwhile, and what is written to it since looks like damage from here.
            Err(_) if open.is_detached() => Ok(Some(block)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(StorageError::broken(error)),
            scrubbed => Ok(scrubbed?),
        }
    }

    /// Nothing takes its place any more, nor is anything beside it removed: the directory is about to belong to another one, while something
    /// may still be at work on this one.
    pub fn end(&self) {
        let _open = self.inner.open.lock();
        self.inner.ended.store(true, Ordering::Relaxed);
    }

    /// Closes the file so that it is found clean, if nobody else reads it.
    ///
    /// # Errors
    /// The disk's.
    pub fn close(self) -> Result<(), StorageError> {
        let _writing = self.inner.writing.lock();
        match self.inner.open.lock().take().map(Arc::try_unwrap) {
            Some(Ok(open)) => open.close(),
            Some(Err(_)) | None => Ok(()),
        }
    }
}

/// What is known of damage that was met by somebody else.
fn changed() -> StorageError {
    StorageError::broken("it has changed since it was written")
}

impl Inner {
    fn current(&self) -> Result<Arc<RedbFile>, StorageError> {
        let open = self.open.lock().clone();
        open.ok_or_else(|| match *self.damage.lock() {
            Some(_) => StorageError::GivenUp,
            None => StorageError::Io(io::Error::other("the checkpoint is closed, or has failed before")),
        })
    }

    /// Looks for space first: finding none in the middle of a transaction costs a verification of the whole file. A
    /// removal counts little, though it may have a page written anew: what is refused here could be what makes room.
    fn check_room(&self, changes: &[Change]) -> Result<(), StorageError> {
        const SLACK: u64 = 1 << 20;
        let bytes: u64 = changes.iter().map(Change::bytes).sum();
        let free = self.disk.free_bytes()?;
        if free < bytes.saturating_mul(2).saturating_add(SLACK) {
            let text = format!("{} has {free} bytes left; {bytes} are to be written", self.disk.describe());
            return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
        }
        Ok(())
    }

    /// redb does nothing more after an I/O error. If there was only no space, it is opened again; the readers of
    /// before lose their file, since redb will use its pages for something else.
    fn after_failure(&self, error: &StorageError) {
        let mut open = self.open.lock();
        let old = open.take();
        let metas = old.as_ref().map(|old| old.metas()).unwrap_or_default();
        // A reader may have met the damage first: redb tells whoever writes only that something has failed.
        let damage = match error {
            StorageError::Damaged { .. } => Some(error.to_string()),
            _ => old.as_ref().filter(|old| old.blocks().is_damaged()).map(|_| changed().to_string()),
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
            let again = self.open_again(&metas);
            if let Err(why) = &again {
                tracing::error!(%why, "the checkpoint found no room, and cannot be opened again");
                if let StorageError::Damaged { .. } = why {
                    self.damage.lock().get_or_insert_with(|| why.to_string());
                }
            }
            *open = again.ok().map(Arc::new);
        }
    }

    /// Opens the file again, in which one of these meta values has to be. If redb finds the last transaction damaged,
    /// it goes back to the one before: what is flushed from then on would lack the changes of the last one.
    fn open_again(&self, metas: &[Option<Bytes>]) -> Result<RedbFile, StorageError> {
        let again = RedbFile::open(&*self.disk, PATH, self.cache_bytes)?;
        if again.metas().iter().all(|meta| metas.contains(meta)) { Ok(again) } else { Err(changed()) }
    }

    /// The closed file of that number becomes the checkpoint.
    fn replace(&self, number: u64) -> Result<(), StorageError> {
        let _writing = self.writing.lock();
        let path = temporary(number);
        let begun_anew = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        // All of it is verified first, which takes long if it is large: until then the one before is there for its readers.
        let new = match RedbFile::open(&*self.disk, &path, self.cache_bytes) {
            Err(StorageError::Io(error)) if begun_anew(&error) => return Err(StorageError::BadChunk(BEGUN_ANEW)),
            new => Arc::new(new?),
        };
        let mut open = self.open.lock();
        if self.ended.load(Ordering::Relaxed) {
            return Err(StorageError::BadChunk(BEGUN_ANEW));
        }
        let moved = match self.disk.rename(&path, PATH) {
            Err(error) if begun_anew(&error) => return Err(StorageError::BadChunk(BEGUN_ANEW)),
            // Without room for a name nothing has changed, and the one before is still good.
            Err(error) if crate::is_full(&error) => return Err(error.into()),
            moved => moved,
        };
        // If this fails, whether the old or the new one is there is unknown.
        *open = None;
        moved.and_then(|()| self.disk.sync_directory(DIRECTORY))?;
        *open = Some(new);
        Ok(())
    }
}
