//! A simulated disk that loses unsynced data on a power cut.
//!
//! File contents become durable only through [`File::sync`], and directory entries only through
//! [`Disk::sync_directory`]. A power cut keeps a random part of the rest: none, all or some sectors of each file, and a
//! prefix of each directory's changes. Synced data is lost only through a separate damage fault.
//!
//! A [`Drive`] is the device. The runner owns it, and it outlives crashes. A [`SimDisk`] is one process's handle to a
//! drive. It stops working when the process dies, so destructors cannot write after a crash.

pub(crate) mod ambush;
mod content;
mod damage;
mod directory;
mod file;
#[cfg(test)]
mod model_test;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use restante_runtime::{Disk, File, OpenMode};
use xxhash_rust::xxh3::xxh3_64;

use self::directory::{DirectoryNode, FileNode, Node, directory_at, parent_of, parts};
use self::file::SimFile;
use crate::env::context::{self, DiskCost};
use crate::rng::{SeededRng, seeded_rng};
use crate::trace::Event;

pub use self::content::SECTOR_BYTES;

/// The currently active disk faults. Probabilities are per operation.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct DiskFaults {
    /// Probability that a sync fails. The affected data never becomes durable unless it is rewritten.
    pub sync_error: f64,
    /// Probability that a read fails.
    pub read_error: f64,
    /// Probability that a write fails partway through.
    pub write_error: f64,
    /// Extra duration of each sync.
    pub sync_delay: Duration,
    /// Syncs that start before this simulated time stall until it.
    pub stuck_until: Duration,
}

/// The disk of one machine, owned by the runner.
#[derive(Debug, Clone)]
pub struct Drive(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    host: String,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    root: DirectoryNode,
    /// Identifies the process that has access. Handles of earlier processes fail.
    process: u64,
    locked: bool,
    used: Arc<AtomicU64>,
    limit: Option<u64>,
    faults: DiskFaults,
    /// Draws injected errors and the effects of power cuts.
    rng: SeededRng,
    /// Draws sync durations.
    delay_rng: SeededRng,
    sync_ms: RangeInclusive<u64>,
    /// Mutating operations left before the power fails.
    power_cut_countdown: Option<u32>,
    /// The countdown expired. Every operation fails until [`Drive::power_cut`] is called.
    powered_off: bool,
    /// The current process received an injected I/O error.
    failed: bool,
    /// Injected read errors that the current process received.
    failed_reads: u32,
    /// The current process hit the size limit, or queried free space while a limit was set.
    full: bool,
    /// Stalled syncs: when each completes, and the node that becomes durable then.
    stalled_syncs: Vec<(Duration, Node)>,
    /// Mutating operations left before the disk is copied, and the copy's seed.
    copy_request: Option<(u32, u64)>,
    copy: Option<Drive>,
    /// The image from [`Drive::save_image`].
    saved_image: Option<DirectoryNode>,
    /// The process during which synced data was last damaged or lost.
    damaged_in: Option<u64>,
    /// The files whose synced contents were changed in place.
    corrupted: Vec<Weak<FileNode>>,
    /// A temporary file that was created while too many unfinished ones were in its directory.
    leaked_temp_file: Option<String>,
}

/// Suffix of files that are still being written and will be renamed.
const TEMP_SUFFIX: &str = ".new";
/// Maximum number of temporary files in one directory.
const TEMP_FILES_MAX: usize = 2;
/// This directory allows only one temporary file, because each can be as large as the whole state; a writer must remove
/// leftovers first. After damage the usual limit applies, since a task may still be writing for the quarantined data.
const CHECKPOINT_DIR: &str = "checkpoint/";

impl Drive {
    /// Creates an empty disk for `host`. Each sync takes a random time in `sync_ms`.
    pub fn new(host: &str, seed: u64, sync_ms: RangeInclusive<u64>) -> Self {
        let state = State {
            root: DirectoryNode::default(),
            process: 0,
            locked: false,
            used: Arc::default(),
            limit: None,
            faults: DiskFaults::default(),
            rng: seeded_rng(seed, &format!("disk of {host}")),
            delay_rng: seeded_rng(seed, &format!("disk delays of {host}")),
            sync_ms,
            power_cut_countdown: None,
            powered_off: false,
            failed: false,
            failed_reads: 0,
            full: false,
            stalled_syncs: Vec::new(),
            copy_request: None,
            copy: None,
            saved_image: None,
            damaged_in: None,
            corrupted: Vec::new(),
            leaked_temp_file: None,
        };
        Self(Arc::new(Shared { host: host.to_owned(), state: Mutex::new(state) }))
    }

    /// Requests a copy of the disk after `changes` more mutating operations, just before the next one. With an odd
    /// `seed` the copy waits for the next sync, when the most data is unsynced.
    ///
    /// `seed` also seeds the copy's RNG. Collect the result with [`Drive::take_copy`].
    pub fn copy_before(&self, changes: u32, seed: u64) {
        let mut state = self.0.state.lock();
        state.copy_request = Some((changes, seed));
        state.copy = None;
    }

    /// Takes the requested copy, if it has been made. It is an independent drive with the same unsynced state, no
    /// latency and no faults.
    pub fn take_copy(&self) -> Option<Self> {
        self.0.state.lock().copy.take()
    }

    /// Makes a copy like that of [`Drive::take_copy`] immediately.
    pub fn copy_now(&self, seed: u64) -> Self {
        self.0.state.lock().to_drive(&self.0.host, seed)
    }

    /// Whether no damage occurred since the current process started, and none is left that its start may have missed.
    pub fn is_intact(&self) -> bool {
        let is_old = {
            let state = self.0.state.lock();
            state.damaged_in.is_none_or(|during| during < state.process)
        };
        is_old && !self.has_corrupted_checkpoint()
    }

    /// Whether the disk was never damaged.
    pub fn is_undamaged(&self) -> bool {
        self.0.state.lock().damaged_in.is_none()
    }

    /// Returns a handle for a new process. Earlier handles and their lock become invalid.
    pub fn attach(&self) -> SimDisk {
        let mut state = self.0.state.lock();
        state.end_process();
        SimDisk { shared: self.0.clone(), process: state.process }
    }

    /// Simulates a process crash. Unsynced writes stay in the page cache.
    pub fn process_died(&self) {
        self.0.state.lock().end_process();
    }

    /// Simulates a power cut, which loses a random part of the unsynced data.
    pub fn power_cut(&self) {
        self.lose_power(None);
    }

    /// Simulates a power cut that keeps only the first `sectors` unsynced sectors of each file.
    pub fn power_cut_after(&self, sectors: usize) {
        self.lose_power(Some(sectors));
    }

    fn lose_power(&self, first: Option<usize>) {
        let mut state = self.0.state.lock();
        state.end_process();
        state.power_cut_countdown = None;
        state.powered_off = false;
        // Syncs that are still stalled guarantee nothing, so their data is treated as unsynced.
        state.finish_stalled_syncs(context::with(context::Context::elapsed).unwrap_or_default());
        state.stalled_syncs.clear();
        let State { root, rng, .. } = &mut *state;
        directory::crash(root, first, rng);
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        let mut state = self.0.state.lock();
        state.end_process();
        state.damaged_in = Some(state.process);
        state.root = DirectoryNode::default();
        state.stalled_syncs.clear();
    }

    /// Allows `operations` more mutating operations, then cuts the power during the next.
    pub fn schedule_power_cut(&self, operations: u32) {
        self.0.state.lock().power_cut_countdown = Some(operations);
    }

    /// Whether a scheduled power cut has fired. The caller must then call [`Drive::power_cut`].
    pub fn is_powered_off(&self) -> bool {
        self.0.state.lock().powered_off
    }

    /// Sets the active faults and returns the previous ones.
    pub fn set_faults(&self, faults: DiskFaults) -> DiskFaults {
        std::mem::replace(&mut self.0.state.lock().faults, faults)
    }

    /// Sets the capacity in bytes; `None` is unlimited.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.0.state.lock().limit = bytes;
    }

    /// Lowers the capacity so that at most `bytes` are free.
    pub fn limit_free_space(&self, bytes: u64) {
        let mut state = self.0.state.lock();
        let limit = state.used.load(Ordering::Relaxed).saturating_add(bytes);
        state.limit = Some(state.limit.map_or(limit, |before| before.min(limit)));
    }

    /// Whether the current process received an injected I/O error.
    pub fn has_failed(&self) -> bool {
        self.0.state.lock().failed
    }

    /// Whether the current process could see that the disk is full or nearly full.
    pub fn has_been_full(&self) -> bool {
        self.0.state.lock().full
    }

    /// A `*.new` file that was created next to too many unfinished ones. Such leftovers would eventually fill a real
    /// disk.
    pub fn leaked_temp_file(&self) -> Option<String> {
        self.0.state.lock().leaked_temp_file.clone()
    }

    /// Bytes in use, in whole pages.
    pub fn used_bytes(&self) -> u64 {
        self.0.state.lock().used.load(Ordering::Relaxed)
    }
}

impl State {
    fn end_process(&mut self) {
        self.process += 1;
        self.locked = false;
        self.failed = false;
        self.failed_reads = 0;
        self.full = false;
    }

    fn to_drive(&self, host: &str, seed: u64) -> Drive {
        let drive = Drive::new(host, seed, 0..=0);
        {
            let mut copy = drive.0.state.lock();
            copy.root = directory::copy(&self.root, copy.used.clone());
        }
        drive
    }

    fn free(&self) -> u64 {
        // An unlimited disk reports 1 PiB.
        self.limit.unwrap_or(1 << 50).saturating_sub(self.used.load(Ordering::Relaxed))
    }

    fn fails(&mut self, probability: f64) -> bool {
        let fails = probability > 0.0 && self.rng.random_bool(probability);
        self.failed |= fails;
        fails
    }

    /// Completes the stalled syncs that are due by `now`. This runs before each operation, so that a later failure
    /// cannot undo them.
    fn finish_stalled_syncs(&mut self, now: Duration) {
        self.stalled_syncs.retain(|(until, node)| {
            if *until <= now {
                node.sync();
            }
            *until > now
        });
    }

    /// Makes `node` durable, now or when the stall ends, and charges the duration to the current blocking call.
    fn sync(&mut self, node: Node) {
        let drawn = Duration::from_millis(self.delay_rng.random_range(self.sync_ms.clone()));
        let slowed = self.faults.sync_delay;
        let now = context::with(context::Context::disk_time).unwrap_or_default();
        let stuck = self.faults.stuck_until.saturating_sub(now);
        if stuck.is_zero() {
            node.sync();
        } else {
            self.stalled_syncs.push((now + stuck, node));
        }
        let cost = DiskCost { total: drawn + slowed + stuck, slowed, stalled: !stuck.is_zero() };
        context::with(|run| run.add_cost(cost));
    }

    /// Charges the extra time that syncing a large checkpoint would take.
    fn add_checkpoint_delay(&mut self) {
        let max = context::with(context::Context::checkpoint_sync_ms).unwrap_or_default();
        if max > 0 {
            let all = Duration::from_millis(self.delay_rng.random_range(0..=max));
            context::with(|run| run.add_cost(DiskCost { total: all, ..DiskCost::default() }));
        }
    }
}

/// One process's handle to a [`Drive`].
#[derive(Debug, Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
    process: u64,
}

/// The kind of a disk operation. `Change` and `Sync` are mutating, and advance the power cut and copy countdowns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Change,
    Sync,
}

impl SimDisk {
    /// Starts an operation and returns the locked state, and whether the power fails during this operation. Fails if
    /// the process is dead or the power is off.
    fn begin(&self, access: Access) -> io::Result<(MutexGuard<'_, State>, bool)> {
        context::with(context::Context::count_disk_operation);
        let mut state = self.shared.state.lock();
        if state.process != self.process {
            return Err(io::Error::other("the process has exited"));
        }
        if state.powered_off {
            return Err(io::Error::other("the power is off"));
        }
        if !state.stalled_syncs.is_empty() {
            state.finish_stalled_syncs(context::with(context::Context::disk_time).unwrap_or_default());
        }
        let changes = access != Access::Read;
        if changes
            && let Some((left, seed)) = state.copy_request
            && (left > 0 || access == Access::Sync || seed.is_multiple_of(2))
        {
            state.copy_request = left.checked_sub(1).map(|left| (left, seed));
            if left == 0 {
                state.copy = Some(state.to_drive(&self.shared.host, seed));
            }
        }
        let cut = changes && state.power_cut_countdown == Some(0);
        if cut {
            state.powered_off = true;
            context::with(|run| run.kill(&self.shared.host));
        } else if changes {
            state.power_cut_countdown = state.power_cut_countdown.map(|left| left - 1);
        }
        Ok((state, cut))
    }

    /// Runs an atomic directory operation. If the power fails during it, it has no effect.
    fn directory_op<T>(
        &self,
        kind: &str,
        path: &str,
        access: Access,
        f: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        let result =
            self.begin(access).and_then(|(mut state, cut)| if cut { Err(power_loss_error()) } else { f(&mut state) });
        self.trace(kind, path, &[], &result);
        result.map_err(|error| self.with_context(error, kind, path))
    }

    fn trace<T>(&self, kind: &str, path: &str, fields: &[(&str, u64)], result: &io::Result<T>) {
        context::with(|run| {
            let text = result.as_ref().err().map(ToString::to_string);
            run.trace_as(
                &self.shared.host,
                &Event { kind, subject: path, fields, text: text.as_deref().unwrap_or("") },
            );
        });
    }

    fn with_context(&self, error: io::Error, kind: &str, path: &str) -> io::Error {
        let verb = kind.trim_start_matches("disk.");
        io::Error::new(error.kind(), format!("cannot {verb} {}/{path}: {error}", self.describe()))
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        // Opening an existing file does not mutate the disk.
        let access = if mode == OpenMode::Existing { Access::Read } else { Access::Change };
        let node = self.directory_op("disk.open", path, access, |state| {
            let (parent, name) = parent_of(&state.root, path)?;
            let mut parent = parent.lock();
            match (parent.get(name), mode) {
                (Some(Node::Directory(_)), _) => Err(ErrorKind::IsADirectory.into()),
                (Some(Node::File(_)), OpenMode::CreateNew) => Err(ErrorKind::AlreadyExists.into()),
                (Some(Node::File(file)), _) => Ok(file),
                (None, OpenMode::Existing) => Err(ErrorKind::NotFound.into()),
                (None, _) => {
                    let file = FileNode::new(state.used.clone());
                    let is_temp = |name: &String| name.ends_with(TEMP_SUFFIX);
                    let is_exclusive = path.starts_with(CHECKPOINT_DIR) && state.damaged_in.is_none();
                    let max = if is_exclusive { 1 } else { TEMP_FILES_MAX };
                    if name.ends_with(TEMP_SUFFIX) && parent.names().iter().filter(|name| is_temp(name)).count() >= max
                    {
                        state.leaked_temp_file = Some(path.to_owned());
                    }
                    parent.set(name, Some(Node::File(file.clone())));
                    Ok(file)
                }
            }
        })?;
        Ok(Arc::new(SimFile { disk: self.clone(), path: path.to_owned(), node }))
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        self.directory_op("disk.list", path, Access::Read, |state| match directory_at(&state.root, path) {
            Ok(directory) => Ok(directory.lock().names()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        })
    }

    fn create_directory(&self, path: &str) -> io::Result<()> {
        self.directory_op("disk.mkdir", path, Access::Change, |state| {
            let mut at = state.root.clone();
            for name in parts(path)? {
                let found = at.lock().get(name);
                let next = match found {
                    Some(Node::Directory(directory)) => directory,
                    Some(Node::File(_)) => return Err(ErrorKind::NotADirectory.into()),
                    None => {
                        let created = DirectoryNode::default();
                        at.lock().set(name, Some(Node::Directory(created.clone())));
                        created
                    }
                };
                at = next;
            }
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.directory_op("disk.rename", &format!("{from} {to}"), Access::Change, |state| {
            let (source, source_name) = parent_of(&state.root, from)?;
            let (target, target_name) = parent_of(&state.root, to)?;
            let Some(node) = source.lock().get(source_name) else { return Err(ErrorKind::NotFound.into()) };
            if from == to {
                return Ok(());
            }
            if to.strip_prefix(from).is_some_and(|rest| rest.starts_with('/')) {
                return Err(io::Error::new(ErrorKind::InvalidInput, "cannot move a directory into itself"));
            }
            let replaced = target.lock().get(target_name);
            match (&node, replaced) {
                (_, None) | (Node::File(_), Some(Node::File(_))) => {}
                (_, Some(Node::Directory(_))) => return Err(ErrorKind::DirectoryNotEmpty.into()),
                (Node::Directory(_), Some(Node::File(_))) => return Err(ErrorKind::NotADirectory.into()),
            }
            directory::rename((&source, source_name), (&target, target_name), node);
            Ok(())
        })
    }

    fn rename_new(&self, from: &str, to: &str) -> io::Result<()> {
        let taken = self.directory_op("disk.look", to, Access::Read, |state| {
            let (target, name) = parent_of(&state.root, to)?;
            let taken = target.lock().get(name).is_some();
            Ok(taken)
        });
        // The simulation is single-threaded, so the check and the rename are atomic.
        if taken? { Err(ErrorKind::AlreadyExists.into()) } else { self.rename(from, to) }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.directory_op("disk.remove", path, Access::Change, |state| {
            let (parent, name) = parent_of(&state.root, path)?;
            let mut parent = parent.lock();
            match parent.get(name) {
                Some(Node::File(_)) => parent.set(name, None),
                Some(Node::Directory(_)) => return Err(ErrorKind::IsADirectory.into()),
                None => return Err(ErrorKind::NotFound.into()),
            }
            Ok(())
        })
    }

    fn sync_directory(&self, path: &str) -> io::Result<()> {
        self.directory_op("disk.syncdir", path, Access::Change, |state| {
            let directory = directory_at(&state.root, path)?;
            let probability = state.faults.sync_error;
            if state.fails(probability) {
                return Err(injected_error());
            }
            state.sync(Node::Directory(directory));
            Ok(())
        })
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.open("lock", OpenMode::Create)?;
        self.directory_op("disk.lock", "", Access::Read, |state| {
            if state.locked {
                return Err(io::Error::new(ErrorKind::WouldBlock, "in use by another process"));
            }
            state.locked = true;
            Ok(())
        })?;
        Ok(Box::new(LockGuard(self.clone())))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.directory_op("disk.free", "", Access::Read, |state| {
            // A server that sees little free space may legitimately exit because of it.
            state.full |= state.limit.is_some();
            Ok(state.free())
        })
    }

    fn describe(&self) -> String {
        format!("the disk of {}", self.shared.host)
    }
}

struct LockGuard(SimDisk);

impl Drop for LockGuard {
    fn drop(&mut self) {
        let mut state = self.0.shared.state.lock();
        // A dead process's guard must not release its successor's lock.
        if state.process == self.0.process {
            state.locked = false;
        }
    }
}

/// Hashes `bytes` for the trace. All-zero buffers are very common, so they map to 0 without hashing.
fn digest(bytes: &[u8]) -> u64 {
    if content::is_zero(bytes) { 0 } else { xxh3_64(bytes) }
}

fn injected_error() -> io::Error {
    io::Error::other("input/output error")
}

fn power_loss_error() -> io::Error {
    io::Error::other("power failed during the operation")
}
