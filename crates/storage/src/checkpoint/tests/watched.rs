//! A disk for tests that count or interrupt a checkpoint's I/O.

use std::any::Any;
use std::fmt;

use super::*;
use restante_runtime::File;

/// Receives the kind, path and size of each operation before it happens, and may make it fail.
type Hook = Arc<dyn Fn(&'static str, &str, u64) -> io::Result<()> + Send + Sync>;

/// A [`FaultDisk`] that reports its operations.
#[derive(Clone)]
pub struct WatchedDisk {
    pub disk: FaultDisk,
    hook: Arc<Mutex<Option<Hook>>>,
    /// Each open file has a clone.
    pub open_files: Arc<()>,
}

impl fmt::Debug for WatchedDisk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("WatchedDisk")
    }
}

pub type Log = Arc<Mutex<Vec<(&'static str, u64)>>>;

impl WatchedDisk {
    pub fn new(disk: &FaultDisk) -> Arc<Self> {
        Arc::new(Self { disk: disk.clone(), hook: Arc::default(), open_files: Arc::new(()) })
    }

    pub fn watch(&self, hook: impl Fn(&'static str, &str, u64) -> io::Result<()> + Send + Sync + 'static) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    pub fn stop_watching(&self) {
        let hook = self.hook.lock().take();
        drop(hook);
    }

    /// Starts logging the operations on the files with a wanted path.
    pub fn log(&self, is_wanted: fn(&str) -> bool) -> Log {
        let log = Log::default();
        let shared = log.clone();
        self.watch(move |kind, path, bytes| {
            if is_wanted(path) {
                shared.lock().push((kind, bytes));
            }
            Ok(())
        });
        log
    }

    /// Makes the disk full for one write or creation, after `count` others. Returns whether that has happened.
    pub fn fill_after(&self, count: u64) -> impl Fn() -> bool + use<> {
        let seen = Arc::new(AtomicU64::new(0));
        let shared = seen.clone();
        self.watch(move |kind, _, _| {
            let fails = matches!(kind, "write" | "create") && shared.fetch_add(1, Ordering::Relaxed) == count;
            if fails { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        });
        move || seen.load(Ordering::Relaxed) > count
    }

    fn report(&self, kind: &'static str, path: &str, bytes: u64) -> io::Result<()> {
        let hook = self.hook.lock().clone();
        hook.map_or(Ok(()), |hook| hook(kind, path, bytes))
    }
}

pub fn sizes(log: &Log, kind: &str) -> Vec<u64> {
    log.lock().iter().filter(|(logged, _)| *logged == kind).map(|(_, bytes)| *bytes).collect()
}

impl Disk for WatchedDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.report(if mode == OpenMode::Existing { "open" } else { "create" }, path, 0)?;
        Ok(Arc::new(WatchedFile { file: self.disk.open(path, mode)?, path: path.to_owned(), disk: self.clone() }))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.report("rename", from, 0).and_then(|()| self.disk.rename(from, to))
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename_new(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.report("remove", path, 0).and_then(|()| self.disk.remove(path))
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        self.report("sync", path, 0).and_then(|()| self.disk.sync_directory(path))
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }
}

#[derive(Debug)]
struct WatchedFile {
    file: Arc<dyn File>,
    path: String,
    disk: WatchedDisk,
}

impl File for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk.report("read", &self.path, buffer.len() as u64).and_then(|()| self.file.read_at(offset, buffer))
    }

    fn prefetch(&self, _: u64, bytes: u64) {
        self.disk.report("prefetch", &self.path, bytes).unwrap();
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.report("write", &self.path, bytes.len() as u64).and_then(|()| self.file.write_at(offset, bytes))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.report("sync", &self.path, 0).and_then(|()| self.file.sync())
    }
}
