//! Test support: an in-memory disk with fault injection, and a runtime that runs blocking work inline.

use std::any::Any;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use restante_runtime as runtime;
use restante_runtime::{AnyOutput, BlockingWork, BoxFuture, Disk, File, OpenMode};

const SECTOR: usize = 512;

/// A small deterministic random number generator.
#[derive(Debug, Clone)]
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    #[allow(clippy::should_implement_trait, reason = "the sequence never ends, so an `Option` would only add noise")]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub fn coin(&mut self) -> bool {
        self.next() & 1 == 0
    }
}

thread_local! {
    static WALL_CLOCK_STARTED: Cell<Option<runtime::Instant>> = const { Cell::new(None) };
    static RNG_STATE: Cell<u64> = const { Cell::new(1) };
}

/// Spawns on tokio, runs blocking work inline after a few yields, and uses a seeded generator.
#[derive(Debug)]
pub struct TestRuntime;

impl TestRuntime {
    /// Lets this thread's wall clock, which otherwise stands still, follow the monotonic one.
    pub fn start_wall_clock() {
        WALL_CLOCK_STARTED.set(Some(runtime::now()));
    }

    /// Seeds this runtime and installs it for the rest of the thread's life. Each test runs on its own thread.
    pub fn install(seed: u64) {
        RNG_STATE.set(seed);
        std::mem::forget(runtime::install(&Self));
    }
}

impl runtime::Runtime for TestRuntime {
    #[expect(clippy::disallowed_methods, reason = "this implements the runtime")]
    fn spawn(&self, task: BoxFuture<'static, AnyOutput>) -> tokio::task::JoinHandle<AnyOutput> {
        tokio::spawn(task)
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, AnyOutput> {
        let yields = self.random_u64() as u32 % 3;
        Box::pin(async move {
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
            work()
        })
    }

    fn random_u64(&self) -> u64 {
        let mut rng = SplitMix64(RNG_STATE.get());
        let drawn = rng.next();
        RNG_STATE.set(rng.0);
        drawn
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.random_u64() as u8);
    }

    fn unix_millis(&self) -> u64 {
        let elapsed = WALL_CLOCK_STARTED.get().map(|started| runtime::now().saturating_duration_since(started));
        1_700_000_000_000 + elapsed.unwrap_or_default().as_millis() as u64
    }
}

#[derive(Debug, Clone)]
enum Write {
    Sector(usize, Vec<u8>),
    Length(usize),
}

#[derive(Debug, Default)]
struct Inode {
    cached: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Write>,
}

fn apply_write(bytes: &mut Vec<u8>, write: &Write) {
    match write {
        Write::Length(length) => bytes.resize(*length, 0),
        Write::Sector(sector, content) => {
            let end = sector * SECTOR + content.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[sector * SECTOR..end].copy_from_slice(content);
        }
    }
}

#[derive(Debug, Clone)]
enum NameOp {
    Link(String, u64),
    Unlink(String),
    Move(String, String),
}

fn apply_name(names: &mut BTreeMap<String, u64>, op: &NameOp) {
    match op {
        NameOp::Link(name, inode) => drop(names.insert(name.clone(), *inode)),
        NameOp::Unlink(name) => drop(names.remove(name)),
        NameOp::Move(from, to) => {
            let below = format!("{from}/");
            let moved: Vec<String> = names.keys().filter(|n| *n == from || n.starts_with(&below)).cloned().collect();
            for name in moved {
                if let Some(inode) = names.remove(&name) {
                    names.insert(format!("{to}{}", &name[from.len()..]), inode);
                }
            }
        }
    }
}

impl NameOp {
    fn names(&self) -> Vec<&str> {
        match self {
            Self::Link(name, _) | Self::Unlink(name) => vec![name],
            Self::Move(from, to) => vec![from, to],
        }
    }
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

#[derive(Debug, Default)]
struct Core {
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    pending_names: Vec<NameOp>,
    directories: BTreeSet<String>,
    generation: u64,
    dead: bool,
    locked: bool,
    faults: Faults,
}

/// The faults to inject.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// The process crashes during the operation that follows this many mutating operations.
    pub crash_after: Option<u64>,
    /// Operations of this kind fail.
    pub fails: Option<&'static str>,
    /// Clears `fails` after the first failure.
    pub fails_once: bool,
    /// The disk's capacity in bytes.
    pub capacity: Option<u64>,
    /// Injected bug: syncing a file does nothing.
    pub no_sync: bool,
    /// Injected bug: syncing a directory does nothing.
    pub no_directory_sync: bool,
}

/// An in-memory disk as seen by one process. The handle stops working after a crash or kill.
#[derive(Debug, Clone)]
pub struct FaultDisk {
    core: Arc<Mutex<Core>>,
    generation: u64,
}

impl Default for FaultDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl FaultDisk {
    pub fn new() -> Self {
        Self { core: Arc::default(), generation: 0 }
    }

    /// Simulates a power loss: unsynced writes are lost, kept or torn. Returns the next process's handle.
    pub fn crash(&self, rng: &mut SplitMix64) -> Self {
        let mut core = self.core.lock();
        let Core { inodes, durable_names, pending_names, .. } = &mut *core;
        for inode in inodes.values_mut() {
            let mode = rng.below(4);
            for write in std::mem::take(&mut inode.pending) {
                if mode == 1 || mode > 1 && rng.coin() {
                    apply_write(&mut inode.durable, &write);
                }
            }
            inode.cached = inode.durable.clone();
        }
        let mut lost = BTreeSet::new();
        for op in std::mem::take(pending_names) {
            if op.names().iter().any(|name| lost.contains(*name)) || rng.coin() {
                lost.extend(op.names().into_iter().map(str::to_owned));
            } else {
                apply_name(durable_names, &op);
            }
        }
        core.names = core.durable_names.clone();
        let generation = core.restart();
        drop(core);
        Self { core: self.core.clone(), generation }
    }

    /// Simulates a killed process: unsynced writes stay cached. Returns the next process's handle.
    pub fn kill(&self) -> Self {
        let generation = self.core.lock().restart();
        Self { core: self.core.clone(), generation }
    }

    pub fn faults<T>(&self, change: impl FnOnce(&mut Faults) -> T) -> T {
        change(&mut self.core.lock().faults)
    }

    pub fn is_dead(&self) -> bool {
        self.core.lock().dead
    }

    /// Returns a copy of every file's current contents.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let core = self.core.lock();
        core.names.iter().map(|(name, inode)| (name.clone(), core.inodes[inode].cached.clone())).collect()
    }

    /// Creates a disk on which `files` are durable.
    pub fn with(files: &BTreeMap<String, Vec<u8>>) -> Self {
        let disk = Self::new();
        {
            let mut core = disk.core.lock();
            for (name, bytes) in files {
                core.next_inode += 1;
                let inode = core.next_inode;
                core.inodes.insert(inode, Inode { cached: bytes.clone(), durable: bytes.clone(), pending: Vec::new() });
                core.names.insert(name.clone(), inode);
                core.directories.insert(parent(name).to_owned());
            }
            core.durable_names = core.names.clone();
        }
        disk
    }

    fn enter(&self, kind: &'static str) -> io::Result<parking_lot::MutexGuard<'_, Core>> {
        let mut core = self.core.lock();
        if core.dead || core.generation != self.generation {
            return Err(io::Error::other("the process is dead"));
        }
        if core.faults.fails == Some(kind) {
            core.faults.fails = core.faults.fails.filter(|_| !core.faults.fails_once);
            return Err(io::Error::other(format!("injected: {kind}")));
        }
        if !matches!(kind, "read" | "len" | "list")
            && let Some(left) = &mut core.faults.crash_after
        {
            match left.checked_sub(1) {
                Some(less) => *left = less,
                None => core.dead = true,
            }
        }
        Ok(core)
    }
}

impl Core {
    /// Starts a new process, invalidating the old one's handles.
    fn restart(&mut self) -> u64 {
        self.generation += 1;
        self.dead = false;
        self.locked = false;
        self.faults.crash_after = None;
        self.generation
    }

    fn used(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[inode].cached.len() as u64).sum()
    }

    fn done(&self) -> io::Result<()> {
        if self.dead { Err(io::Error::other("the process crashed during this operation")) } else { Ok(()) }
    }
}

#[derive(Debug)]
struct FaultFile {
    disk: FaultDisk,
    inode: u64,
}

impl FaultFile {
    fn write(&self, core: &mut Core, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let used = core.used();
        let capacity = core.faults.capacity;
        let inode = core.inodes.entry(self.inode).or_default();
        let end = offset + bytes.len();
        let grows = end.saturating_sub(inode.cached.len()) as u64;
        if grows > 0 && capacity.is_some_and(|capacity| used + grows > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if inode.cached.len() < end {
            inode.cached.resize(end, 0);
        }
        inode.cached[offset..end].copy_from_slice(bytes);
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let to = ((sector + 1) * SECTOR).min(inode.cached.len());
            let content = inode.cached[sector * SECTOR..to].to_vec();
            inode.pending.push(Write::Sector(sector, content));
        }
        Ok(())
    }
}

impl File for FaultFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.enter("len")?.inodes[&self.inode].cached.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let core = self.disk.enter("read")?;
        let from = core.inodes[&self.inode].cached.get(offset as usize..).unwrap_or_default();
        let from = from.get(..buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(from);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut core = self.disk.enter("write")?;
        if core.faults.fails == Some("write in part") {
            core.faults.fails = core.faults.fails.filter(|_| !core.faults.fails_once);
            let part = SplitMix64(offset).below(bytes.len() as u64) as usize;
            self.write(&mut core, offset as usize, &bytes[..part])?;
            return Err(io::Error::other("injected: partial write"));
        }
        self.write(&mut core, offset as usize, bytes)?;
        core.done()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut core = self.disk.enter("write")?;
        let used = core.used();
        let capacity = core.faults.capacity;
        let inode = core.inodes.entry(self.inode).or_default();
        let grows = bytes.saturating_sub(inode.cached.len() as u64);
        if grows > 0 && capacity.is_some_and(|capacity| used + grows > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        inode.cached.resize(bytes as usize, 0);
        inode.pending.push(Write::Length(bytes as usize));
        core.done()
    }

    fn sync(&self) -> io::Result<()> {
        let mut core = self.disk.enter("sync")?;
        core.done()?;
        if core.faults.no_sync {
            return Ok(());
        }
        if let Some(inode) = core.inodes.get_mut(&self.inode) {
            inode.pending.clear();
            inode.durable = inode.cached.clone();
        }
        Ok(())
    }
}

impl Disk for FaultDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let existing = self.enter("list")?.names.get(path).copied();
        let inode = match (existing, mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(inode), _) => inode,
            (None, OpenMode::Existing) => return Err(io::ErrorKind::NotFound.into()),
            (None, _) => {
                let mut core = self.enter("create")?;
                core.next_inode += 1;
                let inode = core.next_inode;
                core.inodes.insert(inode, Inode::default());
                core.names.insert(path.to_owned(), inode);
                core.pending_names.push(NameOp::Link(path.to_owned(), inode));
                core.done()?;
                inode
            }
        };
        Ok(Arc::new(FaultFile { disk: self.clone(), inode }))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let core = self.enter("list")?;
        let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
        let below = core.names.keys().chain(&core.directories).filter_map(|name| name.strip_prefix(&prefix));
        let names: BTreeSet<&str> =
            below.filter(|rest| !rest.is_empty()).map(|rest| rest.split('/').next().unwrap_or(rest)).collect();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        self.enter("create")?.directories.insert(path.to_owned());
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut core = self.enter("rename")?;
        let below = format!("{from}/");
        let files: Vec<_> = core.names.keys().filter(|n| *n == from || n.starts_with(&below)).cloned().collect();
        let directories: Vec<_> =
            core.directories.iter().filter(|n| *n == from || n.starts_with(&below)).cloned().collect();
        if files.is_empty() && directories.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        for name in directories {
            core.directories.remove(&name);
            core.directories.insert(format!("{to}{}", &name[from.len()..]));
        }
        let op = NameOp::Move(from.to_owned(), to.to_owned());
        apply_name(&mut core.names, &op);
        core.pending_names.push(op);
        core.done()
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        let taken = {
            let core = self.enter("rename")?;
            core.names.contains_key(to) || core.directories.contains(to)
        };
        if taken { Err(io::ErrorKind::AlreadyExists.into()) } else { self.rename(from, to) }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut core = self.enter("remove")?;
        if core.names.remove(path).is_none() {
            return Err(io::ErrorKind::NotFound.into());
        }
        core.pending_names.push(NameOp::Unlink(path.to_owned()));
        core.done()
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        let mut core = self.enter("sync directory")?;
        core.done()?;
        if core.faults.no_directory_sync {
            return Ok(());
        }
        for op in std::mem::take(&mut core.pending_names) {
            if op.names().iter().any(|name| parent(name) == path) {
                apply_name(&mut core.durable_names, &op);
            } else {
                core.pending_names.push(op);
            }
        }
        Ok(())
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let mut core = self.enter("list")?;
        if std::mem::replace(&mut core.locked, true) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(Unlock(self.clone())))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let core = self.enter("list")?;
        Ok(core.faults.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(core.used())))
    }

    fn describe(&self) -> String {
        "test disk".to_owned()
    }
}

struct Unlock(FaultDisk);

impl Drop for Unlock {
    fn drop(&mut self) {
        let mut core = self.0.core.lock();
        if core.generation == self.0.generation {
            core.locked = false;
        }
    }
}
