//! The ballast: a file that holds disk space for the writes that free more.
//!
//! Removed messages return their space only through a checkpoint, which needs some space itself. The disk reserve provides that
//! while messages fill the disk, but another program can take the reserve too.
//!
//! Such a program may also take whatever becomes free. So the ballast is never removed as a whole: a write that finds the disk
//! full shortens it by its own size and is repeated at once, and the ballast grows back as soon as a file has been removed.
//!
//! The file's contents mean nothing. It is never read or synced, may be deleted while the server is stopped, and no error of it
//! is a failure of the disk.

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use restante_runtime as runtime;
use restante_runtime::{Disk, File, LockFile, OpenMode, Probe};

use crate::is_full;

/// The ballast's path in a data directory. Release 0.3 ignores unknown files there.
pub const BALLAST_FILE: &str = "checkpoint/ballast";

/// The unit in which most file systems allocate space.
const BLOCK_BYTES: u64 = 4096;
/// On a full disk, data is written in pieces of this size. That is the most that another program gains by winning one race.
const WRITE_BYTES: usize = 32 << 10;
/// The ballast grows in steps of this size, because a step that another program interrupts fails as a whole.
const GROWTH_BYTES: u64 = 256 << 10;
/// A write that fails although more than this is free lacks something other than space, such as a file descriptor.
const FULL_BYTES_MAX: u64 = 1 << 20;
/// The ballast shrinks only once it is over this many times larger than wanted, so that it does not follow every swing of a backlog.
const SHRINK_RATIO: u64 = 2;

/// The ballast of a data directory. Cheap to clone. All methods but [`Self::bytes`] and [`Self::is_short`] block.
#[derive(Debug, Clone)]
pub struct Ballast(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    /// `None` until the file exists. Locked while its length changes.
    file: Mutex<Option<Arc<dyn File>>>,
    bytes: AtomicU64,
    wanted_bytes: AtomicU64,
    /// Whether the file is from an earlier run. A copy of the data directory may have made it sparse.
    may_be_sparse: AtomicBool,
}

impl Ballast {
    /// A ballast that holds no space until it is [resized](Self::resize).
    pub fn empty(disk: Arc<dyn Disk>) -> Self {
        Self(Arc::new(Shared {
            disk,
            file: Mutex::default(),
            bytes: 0.into(),
            wanted_bytes: 0.into(),
            may_be_sparse: false.into(),
        }))
    }

    /// Opens the ballast that an earlier run has left, if there is one. It writes nothing.
    pub fn open(disk: Arc<dyn Disk>) -> Self {
        let ballast = Self::empty(disk);
        if let Ok(file) = ballast.0.disk.open(BALLAST_FILE, OpenMode::Existing) {
            ballast.0.wanted_bytes.store(ballast.measure(&*file), Ordering::Relaxed);
            ballast.0.may_be_sparse.store(true, Ordering::Relaxed);
            *ballast.0.file.lock() = Some(file);
        }
        ballast
    }

    /// The space that the ballast holds now, in bytes.
    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Whether the ballast holds less than it should, because the disk has no space for more.
    pub fn is_short(&self) -> bool {
        self.bytes() < self.0.wanted_bytes.load(Ordering::Relaxed)
    }

    /// Makes the ballast hold at least `bytes`, as far as the disk has space. Call it periodically, to take space that has become free.
    pub fn resize(&self, bytes: u64) {
        self.0.wanted_bytes.store(bytes, Ordering::Relaxed);
        let mut file = self.0.file.lock();
        if file.is_none() && bytes > 0 {
            *file = self.0.disk.open(BALLAST_FILE, OpenMode::Create).ok();
        }
        let Some(file) = file.as_deref() else { return };
        if self.measure(file) / SHRINK_RATIO > bytes {
            self.truncate(file, bytes);
        }
        if self.0.may_be_sparse.swap(false, Ordering::Relaxed) {
            let _ = file.allocate(self.bytes());
        }
        self.grow(file);
    }

    /// The data directory, with writes that fall back on the ballast. Its free space does not include the ballast, so that
    /// a caller who checks it first needs the ballast only for small files.
    pub fn protected_disk(&self) -> Arc<dyn Disk> {
        Arc::new(BallastDisk { ballast: self.clone(), counts_as_free: false })
    }

    /// Like [`Self::protected_disk`], but its free space includes the ballast.
    pub fn extended_disk(&self) -> Arc<dyn Disk> {
        Arc::new(BallastDisk { ballast: self.clone(), counts_as_free: true })
    }

    /// Reads and remembers the length of `file`. After an error, it may be anything between the old and the requested one.
    fn measure(&self, file: &dyn File) -> u64 {
        let bytes = file.len().unwrap_or_else(|_| self.bytes());
        self.0.bytes.store(bytes, Ordering::Relaxed);
        bytes
    }

    /// Returns whether `file` was shortened to `bytes`.
    fn truncate(&self, file: &dyn File, bytes: u64) -> bool {
        file.set_len(bytes).inspect(|()| self.0.bytes.store(bytes, Ordering::Relaxed)).is_ok()
    }

    fn grow(&self, file: &dyn File) {
        loop {
            let bytes = self.bytes();
            let missing = self.0.wanted_bytes.load(Ordering::Relaxed).saturating_sub(bytes);
            if missing == 0 {
                return;
            }
            let free = self.0.disk.free_bytes().unwrap_or(0);
            let step = missing.min(if free > missing + FULL_BYTES_MAX { missing } else { free.min(GROWTH_BYTES) });
            if step == 0 {
                return;
            }
            // A file system may demand free space for the whole range, although most of it is allocated already.
            let write_zeros = |_| file.write_at(bytes, &vec![0; step.min(GROWTH_BYTES) as usize]);
            let grown = file.allocate(bytes + step).or_else(write_zeros);
            if self.measure(file) <= bytes || grown.is_err() {
                return;
            }
        }
    }

    /// Takes back the space that a removed file has freed.
    fn refill(&self) {
        if self.is_short()
            && let Some(file) = self.0.file.lock().as_deref()
        {
            self.grow(file);
        }
    }

    /// Calls `write`, which must be idempotent and needs about `bytes` of space. If the disk is full, shrinks the ballast file and
    /// retries, until the write succeeds or the ballast is used up.
    fn retry<T>(&self, bytes: u64, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut result = write();
        if !result.as_ref().is_err_and(is_full) || self.bytes() == 0 {
            return result;
        }
        // The lock keeps the ballast from growing back into the space that it gives up.
        let file = self.0.file.lock();
        let Some(file) = file.as_deref() else { return result };
        while result.as_ref().is_err_and(is_full)
            && self.bytes() > 0
            && self.0.disk.free_bytes().is_ok_and(|free| free <= FULL_BYTES_MAX)
            && self.truncate(file, self.bytes().saturating_sub(bytes.max(1).next_multiple_of(BLOCK_BYTES)))
        {
            result = write();
            runtime::probe(Probe::BallastUsed);
        }
        result
    }
}

/// Returns the space of the ballast in a data directory that no server is going to use again.
pub(crate) fn discard(disk: &dyn Disk) {
    // The server that has used the directory may still have the file open, so removing it might free nothing.
    let _ = disk.open(BALLAST_FILE, OpenMode::Existing).and_then(|file| file.set_len(0));
}

#[derive(Debug)]
struct BallastDisk {
    ballast: Ballast,
    counts_as_free: bool,
}

impl BallastDisk {
    fn inner(&self) -> &dyn Disk {
        &*self.ballast.0.disk
    }
}

impl Disk for BallastDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = self.ballast.retry(0, || self.inner().open(path, mode))?;
        Ok(Arc::new(BallastedFile { file, ballast: self.ballast.clone() }))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.inner().list(path)
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        self.ballast.retry(0, || self.inner().create_directory(path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.ballast.retry(0, || self.inner().rename(from, to))?;
        self.ballast.refill();
        Ok(())
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner().rename_new(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.ballast.retry(0, || self.inner().remove(path))?;
        self.ballast.refill();
        Ok(())
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        self.inner().sync_directory(path)?;
        // A journaling file system frees the blocks of a removed file only once the removal is durable.
        self.ballast.refill();
        Ok(())
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.inner().lock()
    }

    fn lock_file(&self, path: &str) -> io::Result<Option<LockFile>> {
        self.inner().lock_file(path)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let held = if self.counts_as_free { self.ballast.bytes() } else { 0 };
        Ok(self.inner().free_bytes()?.saturating_add(held))
    }

    fn describe(&self) -> String {
        self.inner().describe()
    }
}

/// A file whose writes fall back on the ballast. Allocations do not, because only WAL segments are allocated.
#[derive(Debug)]
struct BallastedFile {
    file: Arc<dyn File>,
    ballast: Ballast,
}

impl File for BallastedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn evict_cache(&self, offset: u64, bytes: u64) {
        self.file.evict_cache(offset, bytes);
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        self.file.prefetch(offset, bytes);
    }

    fn start_writeback(&self, offset: u64, bytes: u64) {
        self.file.start_writeback(offset, bytes);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match self.file.write_at(offset, bytes) {
            Err(error) if is_full(&error) && self.ballast.bytes() > 0 => {
                let mut pieces = bytes.chunks(WRITE_BYTES).zip((offset..).step_by(WRITE_BYTES));
                pieces.try_for_each(|(piece, at)| {
                    self.ballast.retry(piece.len() as u64, || self.file.write_at(at, piece))
                })
            }
            written => written,
        }
    }

    fn appender(&self) -> Option<Arc<dyn File>> {
        self.file.appender()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.file.allocate(bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.ballast.retry(0, || self.file.set_len(bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FaultDisk;

    const MIB: u64 = 1 << 20;

    /// A disk without free space, which has a ballast of 2 MiB and the file `old` of 3 MiB.
    fn full_disk() -> (FaultDisk, Ballast) {
        let disk = FaultDisk::new();
        disk.create_directory("checkpoint").unwrap();
        disk.open("old", OpenMode::CreateNew).unwrap().allocate(3 * MIB).unwrap();
        Ballast::empty(Arc::new(disk.clone())).resize(2 * MIB);
        disk.faults(|faults| faults.capacity = Some(5 * MIB));
        (disk.clone(), Ballast::open(Arc::new(disk)))
    }

    #[test]
    fn write_takes_only_what_it_needs_and_a_removal_gives_it_back() {
        let (disk, ballast) = full_disk();
        let extended = ballast.extended_disk();
        assert_eq!([&ballast.protected_disk(), &extended].map(|disk| disk.free_bytes().unwrap()), [0, 2 * MIB]);
        let data = Vec::from_iter((0..MIB).map(|at| (at % 251) as u8));
        extended.open("new", OpenMode::CreateNew).unwrap().write_at(0, &data).unwrap();
        assert_eq!(disk.files()["new"], data);
        assert_eq!((ballast.bytes(), disk.free_bytes().unwrap()), (MIB, 0));
        extended.remove("old").unwrap();
        assert_eq!((ballast.bytes(), disk.free_bytes().unwrap()), (2 * MIB, 2 * MIB));
    }

    #[test]
    fn write_beyond_the_ballast_finds_the_disk_full() {
        let (_, ballast) = full_disk();
        let file = ballast.extended_disk().open("new", OpenMode::CreateNew).unwrap();
        assert!(is_full(&file.allocate(MIB).unwrap_err()));
        assert_eq!(ballast.bytes(), 2 * MIB, "an allocation takes nothing");
        assert!(is_full(&file.write_at(0, &vec![1; 3 * MIB as usize]).unwrap_err()));
    }

    #[test]
    fn ballast_grows_into_free_space_and_shrinks_late() {
        let (disk, ballast) = full_disk();
        disk.faults(|faults| faults.capacity = Some(6 * MIB));
        let sizes = [8 * MIB, 2 * MIB, MIB].map(|bytes| {
            ballast.resize(bytes);
            ballast.bytes()
        });
        assert_eq!(sizes, [3 * MIB, 3 * MIB, MIB]);
    }
}
