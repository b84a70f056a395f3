//! The WAL's writer task.
//!
//! It drains the queue into one batch, writes and syncs it, and calls the callbacks. The next batch accumulates during
//! the sync.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use rand::Rng as _;
use tokio::sync::Notify;

use super::batch::{BatchBuilder, Layout, SECTOR};
use super::index::{Bounds, Location};
use super::newest::NewestMarker;
use super::record::{self, Start};
use super::segment::{FIRST_BATCH, Segment};
use super::state::{Failure, Item, Shared, State};
use super::{Completion, MetaKey, WalError, WalSettings, recovery, space};
use restante_runtime as runtime;
use restante_runtime::{Disk, Probe};

/// The target maximum size of a batch.
const BATCH_BYTES: usize = 8 << 20;
/// A batch up to this size indicates a light load, with little other work to do during its sync.
const SMALL_BATCH_BYTES: usize = 8 << 10;
/// A batch smaller than this that reaches unwritten space is padded with up to twice this many zeros. The first write
/// to a block also updates file system metadata, which on ext4 slowed a 4 KiB batch by 10% and a 64 KiB batch by 50%.
/// For larger batches the zeros cost more than they save.
const ZERO_FILL_BYTES: u64 = 64 << 10;
/// Space kept for non-entry records in the last segment. A purge must always fit, or a full WAL could never be emptied.
const META_RESERVE_BYTES: u64 = 64 << 10;
/// The batch buffer is reused up to this capacity, to avoid page faults on every batch.
const BUFFER_BYTES_MAX: usize = 2 << 20;

/// Recovers the WAL and starts its tasks.
pub async fn open(disk: Arc<dyn Disk>, mut settings: WalSettings) -> Result<Arc<Shared>, WalError> {
    settings.segment_bytes = settings.segment_bytes.max(8 * SECTOR as u64).next_multiple_of(SECTOR as u64);
    let salt = runtime::rng().next_u64();
    let args = (disk.clone(), settings.clone());
    let recovered = runtime::blocking(move || {
        let (disk, settings) = args;
        let mut recovered = recovery::recover(&*disk, settings.shard, settings.cache_bytes)?;
        if recovered.end.is_none() && recovered.spare.is_none() {
            let number = recovered.next_segment;
            recovered.next_segment += 1;
            let marker = NewestMarker { newest: number, current: 0 };
            recovered.spare =
                Some(space::create_segment(&*disk, &settings, marker, salt, settings.segment_bytes, None)?);
        }
        Ok::<_, WalError>(recovered)
    })
    .await?;
    if let Some((segment, offset)) = recovered.torn_tail {
        runtime::probe(Probe::TornTailTruncated);
        tracing::warn!(segment, offset, "discarded a partially written batch at the end of the WAL");
    }
    let bounds = recovered.index.bounds();
    let state = State {
        index: recovered.index,
        latest: recovered.meta.clone(),
        meta: recovered.meta,
        lazy: BTreeMap::new(),
        queue: VecDeque::new(),
        segments: recovered.segments,
        ends: recovered.ends,
        spare: recovered.spare,
        allocating: false,
        obsolete: VecDeque::new(),
        checksums: BTreeMap::new(),
        retired: Vec::new(),
        may_recycle: false,
        created_at: runtime::now(),
        cleaning: false,
        wanted_bytes: 0,
        next_segment: recovered.next_segment,
        full: false,
        no_space: false,
        closed: false,
        poisoned: None,
        written: 0,
        batches: 0,
        syncs: Histogram::new(exponential_buckets(0.000_1, 2.0, 19)),
        writing: false,
        writing_bytes: 0,
        last_batch_bytes: 0,
        segment_free_bytes: 0,
    };
    let state = Mutex::new(state);
    let ended = RwLock::new(false);
    let [work, space, garbage] = [(); 3].map(|()| Notify::new());
    let shared = Arc::new(Shared { disk, settings, state, work, space, garbage, released: ended });
    space::start_allocator(&shared);
    let writer = Writer {
        shared: shared.clone(),
        current: recovered.end,
        appending: None,
        initialized_to: 0,
        bounds,
        next_batch: recovered.next_batch,
        buffer: Vec::new(),
    };
    runtime::spawn(writer.run());
    Ok(shared)
}

/// Callbacks to fail once no lock is held.
pub struct FailedCallbacks(Vec<Completion>, Failure);

impl FailedCallbacks {
    /// Calls each callback with the error.
    pub fn notify(self) {
        for done in self.0 {
            done(Err(self.1.error()));
        }
    }
}

/// Poisons the WAL and returns the callbacks of the queued writes.
pub fn poison(shared: &Shared, error: &io::Error) -> FailedCallbacks {
    tracing::error!(%error, "the WAL failed and accepts no more writes");
    let queue = shared.poison(error);
    FailedCallbacks(queue.into_iter().filter_map(Item::into_done).collect(), Failure::new(error))
}

struct Writer {
    shared: Arc<Shared>,
    /// The segment and offset for the next batch.
    current: Option<(Segment, u64)>,
    /// The current segment's append handle, opened at its first batch in this run. See [`Segment::for_appending`].
    appending: Option<Segment>,
    /// The offset up to which the current segment is known to be written, including zero padding.
    initialized_to: u64,
    /// The index range of the durable log.
    bounds: Bounds,
    next_batch: u64,
    /// The reusable batch buffer.
    buffer: Vec<u8>,
}

/// The writer's next action.
enum Step {
    Write(Work),
    Reject(Vec<Item>),
    Wait,
    Stop,
}

/// The contents of one batch.
struct Work {
    items: Vec<Item>,
    /// Lazy meta values to include.
    lazy: BTreeMap<MetaKey, Bytes>,
    /// Whether the batch starts a new segment.
    roll: bool,
}

impl Work {
    fn take(state: &mut State, count: usize, roll: bool) -> Step {
        let items: Vec<Item> = state.queue.drain(..count).collect();
        state.writing = true;
        state.writing_bytes = items.iter().map(|item| item.bytes() as u64).sum();
        Step::Write(Self { items, lazy: std::mem::take(&mut state.lazy), roll })
    }
}

/// Poisons the WAL when the writer stops for any reason, so that no caller waits forever.
struct PoisonOnDrop(Arc<Shared>);

impl Drop for PoisonOnDrop {
    fn drop(&mut self) {
        // Drop the callbacks rather than call them: the process, real or simulated, may be shutting down.
        drop(self.0.poison(&io::Error::other("the WAL writer has stopped")));
    }
}

impl Writer {
    async fn run(mut self) {
        let _guard = PoisonOnDrop(self.shared.clone());
        loop {
            match self.next_step() {
                Step::Stop => return,
                Step::Wait => {
                    space::ensure_spare(&self.shared);
                    self.shared.work.notified().await;
                }
                Step::Reject(items) => self.reject(items),
                // On failure the WAL is already poisoned and all callbacks have been called.
                Step::Write(work) => match self.write(work).await {
                    Ok(()) => {}
                    Err(_) => return,
                },
            }
        }
    }

    /// Chooses the next action under the state lock.
    fn next_step(&self) -> Step {
        let mut state = self.shared.state.lock();
        if state.closed || state.poisoned.is_some() {
            return Step::Stop;
        }
        let Some(first) = state.queue.front() else { return Step::Wait };
        let lazy: usize = state.lazy.values().map(|value| record::meta_bytes(value)).sum();
        let meta: usize = state.meta.values().map(|value| record::meta_bytes(value)).sum();
        let first = first.bytes();
        let mut bytes = first;
        let mut count = 1;
        while let Some(item) = state.queue.get(count)
            && bytes + item.bytes() <= BATCH_BYTES
        {
            bytes += item.bytes();
            count += 1;
        }
        let available = self.current.as_ref().map_or(0, |(segment, at)| segment.bytes - at);
        let reserved = if state.spare.is_some() { 0 } else { self.meta_reserve() };
        if Layout::of(bytes + lazy).bytes() as u64 + reserved <= available {
            return Work::take(&mut state, count, false);
        }
        let size_in_new_segment =
            |bytes: usize| Layout::of(record::START_BYTES + meta + bytes + lazy).bytes() as u64 + FIRST_BATCH;
        if let Some(spare) = &state.spare {
            // Take only what fits, so that many small items do not force an oversized segment.
            while count > 1 && size_in_new_segment(bytes) > spare.bytes {
                count -= 1;
                bytes -= state.queue[count].bytes();
            }
            if size_in_new_segment(bytes) <= spare.bytes {
                return Work::take(&mut state, count, true);
            }
            state.wanted_bytes = size_in_new_segment(first);
            return Step::Wait;
        }
        // No spare exists, so take what fits in the current segment.
        let mut bytes = lazy;
        let mut fits = 0;
        for item in state.queue.iter().take(count) {
            let reserved = if matches!(item, Item::Entries { .. }) { self.meta_reserve() } else { 0 };
            if Layout::of(bytes + item.bytes()).bytes() as u64 + reserved > available {
                break;
            }
            bytes += item.bytes();
            fits += 1;
        }
        if fits > 0 {
            return Work::take(&mut state, fits, false);
        }
        if !state.no_space {
            state.wanted_bytes = state.wanted_bytes.max(size_in_new_segment(first));
            return Step::Wait;
        }
        // Retry with the normal segment size, which may fit when a larger one does not.
        state.wanted_bytes = 0;
        Step::Reject(take_rejected(&mut state))
    }

    /// Returns the bytes that entries must leave free in the last segment. Admission demands more, for padding.
    fn meta_reserve(&self) -> u64 {
        META_RESERVE_BYTES.min(self.shared.settings.segment_bytes / 8)
    }

    /// Fails `items` with a full-disk error. None of them was written.
    fn reject(&self, items: Vec<Item>) {
        let text = format!("not enough disk space in {} for the WAL", self.shared.disk.describe());
        let error = io::Error::new(io::ErrorKind::StorageFull, text);
        // A rejected truncation already took effect in memory, and later appends would contradict the disk. Poison the
        // WAL.
        let has_truncate = items.iter().any(|item| matches!(item, Item::Truncate { .. }));
        let callbacks = has_truncate.then(|| poison(&self.shared, &error));
        self.complete(items, &Err(&error));
        if let Some(callbacks) = callbacks {
            callbacks.notify();
        }
    }

    /// Writes one batch, calls its callbacks and schedules obsolete segments for removal.
    async fn write(&mut self, work: Work) -> io::Result<()> {
        let Work { items, lazy, roll } = work;
        let mut start = None;
        let mut meta = BTreeMap::new();
        if roll {
            let mut state = self.shared.state.lock();
            let Bounds { floor, base, next } = self.bounds;
            let (previous, previous_end) = self.current.as_ref().map_or((0, 0), |(s, at)| (s.number, *at));
            start = Some(Start { previous, previous_end, floor, base, next });
            let Some(spare) = state.spare.take() else {
                unreachable!("only the writer takes a spare that is large enough")
            };
            state.wanted_bytes = 0;
            state.segments.insert(spare.number, spare.clone());
            self.initialized_to = if spare.is_reused { spare.bytes } else { 0 };
            self.current = Some((spare, FIRST_BATCH));
            meta = state.meta.clone();
        }
        let Some((segment, at)) = self.current.clone() else { unreachable!("the first batch rolls") };
        for item in &items {
            match item {
                Item::Entries { entries, .. } => entries.iter().for_each(|(entry, _)| self.bounds.push(entry.index)),
                Item::Truncate { next, .. } => self.bounds.truncate(*next),
                Item::PurgeBelow { floor, .. } => self.bounds.purge_below(*floor),
                Item::Meta { .. } => {}
            }
        }
        let number = self.next_batch;
        let initialized_to = self.initialized_to;
        let buffer = std::mem::take(&mut self.buffer);
        let open = self.appending.take();
        let started = runtime::now();
        let is_small = items.iter().map(Item::bytes).sum::<usize>() <= SMALL_BATCH_BYTES;
        let write = move || {
            let segment = open.filter(|open| open.number == segment.number).unwrap_or_else(|| segment.for_appending());
            let size = start.map_or(0, |_| record::START_BYTES)
                + meta.values().chain(lazy.values()).map(|value| record::meta_bytes(value)).sum::<usize>()
                + items.iter().map(Item::bytes).sum::<usize>();
            let mut builder = BatchBuilder::new(buffer, size);
            let payload = builder.payload();
            let mut records = start.iter().len() + meta.len() + lazy.len();
            start.iter().for_each(|start| record::put_start(payload, start));
            meta.iter().chain(&lazy).for_each(|(&key, value)| record::put_meta(payload, key, value));
            let mut locations = Vec::new();
            for item in &items {
                records += put_item(payload, item, &segment, at, &mut locations);
            }
            let (mut batch, checksums) = builder.seal(segment.salt, number, records as u32);
            let bytes = batch.len() as u64;
            assert!(at + bytes <= segment.bytes, "`next_step` checked that the batch fits");
            if bytes < ZERO_FILL_BYTES && at + bytes > initialized_to {
                let end = segment.bytes.min((at + bytes).next_multiple_of(ZERO_FILL_BYTES) + ZERO_FILL_BYTES);
                batch.resize((end - at) as usize, 0);
            }
            let written = write_batch(&segment, at, &batch);
            ((items, lazy), locations, checksums, initialized_to.max(at + batch.len() as u64), written, batch, segment)
        };
        let (items, locations, checksums, initialized_to, written, buffer, segment) =
            if is_small { runtime::blocking_briefly(write).await } else { runtime::blocking(write).await };
        let bytes = (checksums.len() * SECTOR) as u64;
        let segment_number = segment.number;
        self.appending = Some(segment);
        self.initialized_to = initialized_to;
        if buffer.capacity() <= BUFFER_BYTES_MAX {
            self.buffer = buffer;
        }
        let (items, lazy) = items;
        if let Err(error) = written {
            runtime::probe(Probe::WalWriteFailed);
            // Fail this batch's callbacks before the queued ones, to keep their order.
            let callbacks = poison(&self.shared, &error);
            self.complete(items, &Err(&error));
            callbacks.notify();
            return Err(error);
        }
        if let Some((_, at)) = &mut self.current {
            *at += bytes;
        }
        self.next_batch += 1;
        let obsolete = {
            let mut state = self.shared.state.lock();
            if let Some(all) = state.checksums.get_mut(&segment_number) {
                all[at as usize / SECTOR..][..checksums.len()].copy_from_slice(&checksums);
            }
            state.written += bytes;
            state.batches += 1;
            state.last_batch_bytes = bytes;
            state.syncs.observe(runtime::now().saturating_duration_since(started).as_secs_f64());
            if let Some((segment, at)) = &self.current {
                state.ends.insert(segment.number, *at);
            }
            state.segment_free_bytes = self.current.as_ref().map_or(0, |(segment, at)| segment.bytes - at);
            state.writing_bytes = 0;
            state.meta.extend(lazy);
            for (index, ticket, location) in locations {
                state.index.mark_durable(index, ticket, location);
            }
            state.index.evict(self.shared.settings.cache_bytes);
            self.apply_durable(&mut state, &items)
        };
        if !obsolete.is_empty() {
            obsolete.into_iter().for_each(|number| self.shared.state.lock().make_obsolete(number));
            space::start_cleaner(&self.shared);
        }
        self.shared.state.lock().writing = false;
        if roll {
            // Only now: the next spare's marker declares that this segment has a durable batch.
            space::ensure_spare(&self.shared);
        }
        self.complete(items, &Ok(()));
        Ok(())
    }

    /// Applies the meta values and purges of a durable batch. Returns the segments that became obsolete.
    fn apply_durable(&self, state: &mut State, items: &[Item]) -> Vec<u64> {
        let mut purged = false;
        for item in items {
            match item {
                Item::Meta { key, value, .. } => {
                    state.meta.insert(*key, value.clone());
                    state.latest.insert(*key, value.clone());
                }
                Item::PurgeBelow { floor, .. } => {
                    state.index.purge_below(*floor);
                    purged = true;
                }
                Item::Entries { .. } | Item::Truncate { .. } => {}
            }
        }
        let current = self.current.as_ref().map_or(0, |(segment, _)| segment.number);
        // A queued truncation has removed entries from the index that are still live on disk, so keep their segments.
        let truncate_pending = state.queue.iter().any(|item| matches!(item, Item::Truncate { .. }));
        if !purged || truncate_pending {
            return Vec::new();
        }
        let oldest = state.index.oldest_segment(current);
        state.segments.range(..oldest).map(|(&number, _)| number).collect()
    }

    fn complete(&self, items: Vec<Item>, result: &Result<(), &io::Error>) {
        for done in items.into_iter().filter_map(Item::into_done) {
            done(result.map_err(|error| Failure::new(error).error()));
        }
    }
}

/// Dequeues the writes that do not fit: all appends if one is at the front, otherwise just the front item.
fn take_rejected(state: &mut State) -> Vec<Item> {
    if !matches!(state.queue.front(), Some(Item::Entries { .. })) {
        return state.queue.pop_front().into_iter().collect();
    }
    let queue = std::mem::take(&mut state.queue);
    let (entries, others): (VecDeque<_>, _) = queue.into_iter().partition(|item| matches!(item, Item::Entries { .. }));
    state.queue = others;
    state.index.discard_pending();
    entries.into()
}

/// Writes and syncs a batch, and zeroes it again if that fails.
///
/// After a failure the batch is never acked and the file's contents are unknown. A failed write may leave a partial
/// sector, which recovery would report as damage. A failed sync may mark pages clean that never reached the disk, so
/// later reads would see data that a power loss removes. Overwriting the batch with zeros dirties those pages again,
/// and a second sync then makes it as if never written. Earlier batches are already synced and unaffected.
///
/// If the rollback fails too, recovery finds a torn tail, a complete batch that it rewrites and syncs, or a corrupt
/// sector that leads to quarantine.
fn write_batch(segment: &Segment, at: u64, batch: &[u8]) -> io::Result<()> {
    let written = segment.file.write_at(at, batch).and_then(|()| segment.file.sync());
    if written.is_err() {
        let undone = segment.file.write_at(at, &vec![0; batch.len()]).and_then(|()| segment.file.sync());
        match undone {
            Ok(()) => tracing::warn!("rolled back a failed WAL write"),
            Err(error) => tracing::warn!(%error, "cannot roll back a failed WAL write"),
        }
    }
    written
}

fn put_item(
    payload: &mut Vec<u8>,
    item: &Item,
    segment: &Segment,
    at: u64,
    locations: &mut Vec<(u64, u64, Location)>,
) -> usize {
    match item {
        Item::Entries { entries, .. } => {
            for (entry, ticket) in entries {
                let offset = at + payload.len() as u64;
                record::put_entry(payload, segment.salt, entry);
                let bytes = (at + payload.len() as u64 - offset) as u32;
                locations.push((entry.index, *ticket, Location { segment: segment.number, offset, bytes }));
            }
            return entries.len();
        }
        Item::Truncate { next, .. } => record::put_truncate(payload, *next),
        Item::PurgeBelow { floor, .. } => record::put_purge_below(payload, *floor),
        Item::Meta { key, value, .. } => record::put_meta(payload, *key, value),
    }
    1
}
