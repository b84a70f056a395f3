//! State shared by the WAL's handles, its writer and its background tasks.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::Notify;

use super::index::Index;
use super::segment::{Retired, Segment};
use super::{Completion, MetaKey, WalEntry, WalSettings, batch, record};
use restante_runtime::{Disk, Instant};

/// A queued write.
pub enum Item {
    /// Appends entries, each paired with its index ticket.
    Entries { entries: Vec<(WalEntry, u64)>, bytes: usize, done: Completion },
    /// Removes the entries from `next` on.
    Truncate { next: u64, done: Completion },
    /// Removes the entries below `floor`.
    PurgeBelow { floor: u64, done: Completion },
    /// Sets a meta value.
    Meta { key: MetaKey, value: Bytes, done: Option<Completion> },
}

impl Item {
    /// Returns the encoded size of the item's records.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Entries { bytes, .. } => *bytes,
            Self::Truncate { .. } | Self::PurgeBelow { .. } => record::BOUND_BYTES,
            Self::Meta { value, .. } => record::meta_bytes(value),
        }
    }

    /// Returns the item's completion callback.
    pub fn into_done(self) -> Option<Completion> {
        match self {
            Self::Entries { done, .. } | Self::Truncate { done, .. } | Self::PurgeBelow { done, .. } => Some(done),
            Self::Meta { done, .. } => done,
        }
    }
}

/// A cloneable copy of an I/O error.
#[derive(Debug, Clone)]
pub struct Failure {
    kind: io::ErrorKind,
    text: String,
}

impl Failure {
    /// Copies the kind and message of `error`.
    pub fn new(error: &io::Error) -> Self {
        Self { kind: error.kind(), text: error.to_string() }
    }

    /// Converts back to an I/O error.
    pub fn error(&self) -> io::Error {
        io::Error::new(self.kind, self.text.clone())
    }
}

/// A segment that holds only purged entries.
pub struct Obsolete {
    pub number: u64,
    /// The CRC of each sector, if the file can be reused.
    pub checksums: Option<Vec<u32>>,
    /// Whether the file still has the name of a segment, and nothing reads it.
    pub is_recyclable: bool,
}

impl From<Retired> for Obsolete {
    /// A retired file that is not needed any more.
    fn from(file: Retired) -> Self {
        Self { number: file.number, checksums: None, is_recyclable: false }
    }
}

/// The WAL's mutable state.
pub struct State {
    pub index: Index,
    /// Durable meta values.
    pub meta: BTreeMap<MetaKey, Bytes>,
    /// Meta values as readers see them, including lazy ones that are not yet durable.
    pub latest: BTreeMap<MetaKey, Bytes>,
    /// Meta values to write with the next batch.
    pub lazy: BTreeMap<MetaKey, Bytes>,
    pub queue: VecDeque<Item>,
    /// The segments that contain batches.
    pub segments: BTreeMap<u64, Segment>,
    /// The offset at which each segment's batches end.
    pub ends: BTreeMap<u64, u64>,
    /// A preallocated segment.
    pub spare: Option<Segment>,
    /// The allocator task is running.
    pub allocating: bool,
    /// Segments that await removal, oldest first.
    pub obsolete: VecDeque<Obsolete>,
    /// The CRC of each sector of the newest segments that were created in this run. Only those can be reused.
    pub checksums: BTreeMap<u64, Vec<u32>>,
    /// The files that await reuse.
    pub retired: Vec<Retired>,
    /// See [`super::Wal::set_recycling`].
    pub may_recycle: bool,
    /// When the last segment was created.
    pub created_at: Instant,
    /// The cleaner task is running.
    pub cleaning: bool,
    /// The minimum size of the next segment, raised when a large write is waiting.
    pub wanted_bytes: u64,
    pub next_segment: u64,
    /// Free space is below the reserve or too low for another segment.
    pub full: bool,
    /// The last attempt to create a segment ran out of space.
    pub no_space: bool,
    pub closed: bool,
    pub poisoned: Option<Failure>,
    /// Unused bytes in the current segment.
    pub segment_free_bytes: u64,
    /// Bytes written since opening.
    pub written: u64,
    /// Batches written since opening.
    pub batches: u64,
    /// Seconds per batch write and sync.
    pub syncs: Histogram,
    /// A batch is being written.
    pub writing: bool,
    /// The size of that batch's items, not yet subtracted from `segment_free_bytes`.
    pub writing_bytes: u64,
    /// The size of the last durable batch.
    pub last_batch_bytes: u64,
}

impl State {
    /// Returns whether a large enough spare segment exists.
    pub fn has_spare(&self) -> bool {
        self.spare.as_ref().is_some_and(|spare| spare.bytes >= self.wanted_bytes)
    }

    /// Returns the size of the writes that wait for a batch.
    pub fn queued_bytes(&self) -> u64 {
        self.queue.iter().map(|item| item.bytes() as u64).sum()
    }

    /// Returns what `segment` counts toward the limits on the log's size. An enlarged one counts only as it fills, or it
    /// would displace entries that are still needed.
    pub fn bytes_in_use(&self, segment: &Segment, settings: &WalSettings) -> u64 {
        let written = self.ends.get(&segment.number).copied().unwrap_or(0);
        written.max(segment.bytes.min(settings.segment_bytes))
    }

    /// Queues a segment for removal. It is forgotten first, or the scrubber would report it missing.
    pub fn make_obsolete(&mut self, number: u64) {
        self.ends.remove(&number);
        // A read that is still running would take the next segment's data for damage.
        let is_unread = self.segments.remove(&number).is_some_and(|segment| Arc::strong_count(&segment.file) == 1);
        let checksums = self.checksums.remove(&number).filter(|_| is_unread);
        self.obsolete.push_back(Obsolete { number, checksums, is_recyclable: is_unread });
    }

    /// Fails if the WAL is poisoned.
    pub fn check(&self) -> io::Result<()> {
        match &self.poisoned {
            Some(failure) => Err(failure.error()),
            None => Ok(()),
        }
    }
}

/// The state, configuration and wakeups of one WAL.
pub struct Shared {
    pub disk: Arc<dyn Disk>,
    pub settings: WalSettings,
    pub state: Mutex<State>,
    /// Wakes the writer after an item is queued or a segment allocation finishes.
    pub work: Notify,
    /// Wakes the allocator when space may have been freed.
    pub space: Notify,
    /// Wakes the cleaner when segments become obsolete.
    pub garbage: Notify,
    /// Read-locked while files are created or removed. Set by [`super::Wal::release`].
    pub released: RwLock<bool>,
}

impl Shared {
    /// Adds entries to the index and the queue.
    pub fn append(&self, entries: Vec<WalEntry>, done: Completion) -> Result<(), (Completion, io::Error)> {
        let mut state = self.state.lock();
        if let Err(error) = state.check() {
            drop(state);
            return Err((done, error));
        }
        let bytes = entries.iter().map(record::entry_bytes).sum();
        let contiguous = entries.windows(2).all(|two| two[0].index + 1 == two[1].index);
        let follows = entries.first().is_none_or(|first| state.index.accepts(first.index));
        if !contiguous || !follows || bytes > batch::PAYLOAD_BYTES_MAX / 2 {
            let why = format!("the entries are too large or not contiguous (next index: {})", state.index.next());
            drop(state);
            return Err((done, io::Error::new(io::ErrorKind::InvalidInput, why)));
        }
        let entries = entries.into_iter().map(|entry| (entry.clone(), state.index.push_pending(entry))).collect();
        state.queue.push_back(Item::Entries { entries, bytes, done });
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Queues an item other than an append.
    pub fn queue(&self, item: Item) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        if let Item::Truncate { next, .. } = &item {
            state.index.truncate(*next);
        }
        state.queue.push_back(item);
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Sets a meta value to be written with the next batch.
    pub fn put_lazy(&self, key: MetaKey, value: Bytes) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check()?;
        state.lazy.insert(key, value.clone());
        state.latest.insert(key, value);
        Ok(())
    }

    /// Stops the background tasks.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.work.notify_one();
        self.space.notify_one();
        self.garbage.notify_one();
    }

    /// Makes every later call fail with `error`, and returns the queued items.
    pub fn poison(&self, error: &io::Error) -> VecDeque<Item> {
        let mut state = self.state.lock();
        state.poisoned.get_or_insert_with(|| Failure::new(error));
        std::mem::take(&mut state.queue)
    }
}

/// Returns whether `error` means that the disk is full rather than failing.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
