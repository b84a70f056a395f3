//! The write-ahead log, which stores a server's Raft entries and vote.
//!
//! One writer task does group commit: everything queued during a sync goes into the next batch. Batches are checksummed
//! per sector and appended to preallocated segment files. Recovery distinguishes a torn tail from damage.
//!
//! A failed write or sync poisons the WAL: every later call fails and nothing is retried, because the file's contents
//! are unknown. Damage found by a read does the same. A full disk does not: [`Wal::disk_full`] reports it while the
//! current segment still has space, and a write that does not fit fails without writing anything.

mod batch;
mod index;
mod newest;
mod record;
mod recovery;
mod scrub;
mod segment;
mod space;
mod state;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::oneshot;

use index::{Location, Lookup};
pub use recovery::salvage;
use restante_proto::ShardId;
use restante_runtime as runtime;
use restante_runtime::Disk;
pub use scrub::ScrubCursor;
use segment::Segment;
pub use state::is_full;
use state::{Item, Shared};

/// Configuration of a [`Wal`].
#[derive(Debug, Clone)]
pub struct WalSettings {
    /// Segment size in bytes, rounded up to whole sectors. Writes that outgrow it get larger segments.
    pub segment_bytes: u64,
    /// Bytes of recent entries to cache. Entries that are not yet durable stay in memory regardless.
    pub cache_bytes: u64,
    /// The shard that this WAL belongs to.
    pub shard: ShardId,
    /// Bytes of disk space to keep free. Below this [`Wal::disk_full`] is true; below half of it no file is added.
    pub reserve_bytes: u64,
}

/// A log entry. Both parts are opaque to the WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalEntry {
    /// The entry's log index.
    pub index: u64,
    /// Raft's metadata, which is small.
    pub head: Bytes,
    /// The payload.
    pub body: Bytes,
}

/// Keys of the small values stored alongside the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum MetaKey {
    /// This server's Raft vote.
    Vote = 1,
    /// The last entry known to be committed.
    Committed = 2,
    /// The Raft log id of the last purged entry.
    Purged = 3,
    /// The number of times that the server has started with this WAL.
    Boot = 4,
}

impl MetaKey {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Vote, Self::Committed, Self::Purged, Self::Boot].into_iter().find(|&key| key as u8 == byte)
    }
}

/// An error while opening or reading a WAL.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The files differ from what was written and must not be trusted.
    #[error("the WAL is damaged in segment {segment} at byte {offset}: {why}")]
    Damaged {
        /// The segment's number, or 0 if the damage is not in one segment.
        segment: u64,
        /// Byte offset within the segment.
        offset: u64,
        /// The check that failed.
        why: String,
    },
    /// A file was written by a newer version.
    #[error(
        "{path} was written by a newer version (format {on_read_error}, this version supports {known}); \
         upgrade this server"
    )]
    NewerFormat {
        /// The file's path.
        path: String,
        /// The file's format version.
        on_read_error: u32,
        /// The newest format version supported.
        known: u32,
    },
    /// An I/O operation failed.
    #[error("WAL I/O failed: {0}")]
    Io(#[from] io::Error),
}

impl From<WalError> for io::Error {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        }
    }
}

/// A callback invoked when a write is durable or has failed.
pub type Completion = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A server's write-ahead log. Cheap to clone.
///
/// Dropping the last handle closes the WAL. Pending writes are discarded and their callbacks are dropped without being
/// called.
pub struct Wal {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Clone for Wal {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone() }
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.handle.shared.state.lock();
        f.debug_struct("Wal").field("first", &state.index.first()).field("next", &state.index.next()).finish()
    }
}

impl Wal {
    /// Opens and recovers the WAL, creating it if none exists.
    ///
    /// # Errors
    /// Fails on a newer format, an I/O error or damage. After damage the caller should quarantine the directory.
    pub async fn open(disk: Arc<dyn Disk>, settings: WalSettings) -> Result<Self, WalError> {
        let shared = writer::open(disk, settings).await?;
        Ok(Self { handle: Arc::new(Handle { shared }) })
    }

    /// Appends entries that directly follow the last one. An empty log accepts any unpurged index.
    ///
    /// The entries are readable immediately. The writer task calls `done` when they are durable, in append order. On
    /// [`io::ErrorKind::StorageFull`] nothing was written: these entries and all later ones are removed, and the append
    /// can be retried.
    pub fn append(&self, entries: Vec<WalEntry>, done: Completion) {
        if let Err((done, error)) = self.handle.shared.append(entries, done) {
            done(Err(error));
        }
    }

    /// Removes all entries after `index`, or all entries for `None`. They become unreadable immediately, and the
    /// truncation is durable on return.
    ///
    /// # Errors
    /// Fails if the WAL is poisoned.
    pub async fn truncate_after(&self, index: impl Into<Option<u64>>) -> io::Result<()> {
        let next = index.into().map_or(0, |index| index + 1);
        self.wait(|done| Item::Truncate { next, done }).await
    }

    /// Removes the entries up to and including `up_to`, and the segments that hold nothing else. If `up_to` is past the
    /// last entry, await the purge before appending.
    ///
    /// # Errors
    /// Fails if the WAL is poisoned, or with [`io::ErrorKind::StorageFull`] if even the purge record does not fit.
    pub async fn purge(&self, up_to: u64) -> io::Result<()> {
        self.wait(|done| Item::PurgeBelow { floor: up_to + 1, done }).await
    }

    /// Sets a meta value. Durable on return.
    ///
    /// # Errors
    /// Fails if the WAL is poisoned, or with [`io::ErrorKind::StorageFull`] if the record does not fit.
    pub async fn put(&self, key: MetaKey, value: Bytes) -> io::Result<()> {
        self.wait(|done| Item::Meta { key, value, done: Some(done) }).await
    }

    /// Sets a meta value without a sync. It is written with the next batch and may be lost in a crash.
    ///
    /// # Errors
    /// Fails if the WAL is poisoned.
    pub fn put_lazy(&self, key: MetaKey, value: Bytes) -> io::Result<()> {
        self.handle.shared.put_lazy(key, value)
    }

    /// Makes the value of [`Wal::put_lazy`] durable, if no batch has written it yet.
    ///
    /// # Errors
    /// As for [`Wal::put`].
    pub async fn sync_lazy(&self, key: MetaKey) -> io::Result<()> {
        let pending = self.handle.shared.state.lock().lazy.get(&key).cloned();
        match pending {
            Some(value) => self.put(key, value).await,
            None => Ok(()),
        }
    }

    /// Returns the last durable meta value, or a later one from [`Wal::put_lazy`].
    pub fn get(&self, key: MetaKey) -> Option<Bytes> {
        self.handle.shared.state.lock().latest.get(&key).cloned()
    }

    async fn wait(&self, item: impl FnOnce(Completion) -> Item) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        let done: Completion = Box::new(move |result| {
            let _ = sender.send(result);
        });
        self.handle.shared.queue(item(done))?;
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the WAL is closed")))
    }

    /// Reads the entries in `range` in order, up to `max_bytes` in total. Returns at least one entry if the range has
    /// any.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] wrapping [`WalError::Damaged`] if an entry is corrupt. Also fails on an I/O error
    /// or if the WAL is poisoned.
    pub async fn read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<Vec<WalEntry>> {
        let (mut entries, runs) = self.handle.shared.plan_read(range, max_bytes)?;
        if runs.is_empty() {
            return Ok(entries.into_values().collect());
        }
        let read = runtime::blocking(move || {
            let mut read = Vec::new();
            for run in runs {
                read_run(&run, &mut read)?;
            }
            Ok::<_, WalError>(read)
        });
        let read = read.await.map_err(|error| self.on_read_error(error))?;
        entries.extend(read.into_iter().map(|entry| (entry.index, entry)));
        Ok(entries.into_values().collect())
    }

    /// Converts a read error, poisoning the WAL if it is damage.
    fn on_read_error(&self, error: WalError) -> io::Error {
        let error = scrub::eof_as_damage(error);
        let damaged = error.kind() == io::ErrorKind::InvalidData;
        if damaged {
            writer::poison(&self.handle.shared, &error).notify();
        }
        error
    }

    /// Returns the number of batches written since opening, and whether writes are pending. Pending writes with an
    /// unchanged count mean that the disk is stalled. A poisoned WAL has none.
    pub fn progress(&self) -> (u64, bool) {
        let state = self.handle.shared.state.lock();
        (state.batches, state.poisoned.is_none() && (state.writing || !state.queue.is_empty()))
    }

    /// Returns the number of segments that await removal or reuse.
    pub fn obsolete_segments(&self) -> usize {
        let state = self.handle.shared.state.lock();
        state.obsolete.len() + state.retired.len()
    }

    /// Returns the index of the first entry, if any.
    pub fn first_index(&self) -> Option<u64> {
        self.handle.shared.state.lock().index.first()
    }

    /// Returns the index of the last entry, if any, whether or not it is durable.
    pub fn last(&self) -> Option<u64> {
        let state = self.handle.shared.state.lock();
        state.index.first().map(|_| state.index.next() - 1)
    }

    /// Returns the index below which all entries are purged.
    pub fn purged_below(&self) -> u64 {
        self.handle.shared.state.lock().index.floor()
    }

    /// Returns the total size of the segment files in bytes.
    pub fn bytes_on_disk(&self) -> u64 {
        let state = self.handle.shared.state.lock();
        state.segments.values().chain(&state.spare).map(|segment| segment.bytes).sum()
    }

    /// Like [`Self::bytes_on_disk`], without the unwritten space by which segments exceed the configured size.
    pub fn bytes_in_use(&self) -> u64 {
        let shared = &self.handle.shared;
        let state = shared.state.lock();
        state.segments.values().chain(&state.spare).map(|segment| state.bytes_in_use(segment, &shared.settings)).sum()
    }

    /// Returns whether `bytes` of entries would fit after the queued writes. On a full disk they must fit in the
    /// current or spare segment, leaving a reserve for votes and purges.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        // The reserve also covers padding between batches.
        let reserved = (256 << 10).min(self.handle.shared.settings.segment_bytes / 4);
        let state = self.handle.shared.state.lock();
        let available = state.segment_free_bytes.max(state.spare.as_ref().map_or(0, |spare| spare.bytes));
        let layout = batch::Layout::of((bytes + state.queued_bytes() + state.writing_bytes) as usize);
        let needed = layout.bytes() as u64 + reserved;
        let is_full = state.full;
        drop(state);
        available >= needed || (!is_full && space::can_allocate(&self.handle.shared, bytes + reserved))
    }

    /// Returns the bytes made durable since opening. Checkpoints are scheduled by this count.
    pub fn bytes_written(&self) -> u64 {
        self.handle.shared.state.lock().written
    }

    /// Hints that entries below `index` are unlikely to be read again. Evicts them down to 1/32 of the cache,
    /// kept for slightly lagging followers if this server becomes leader. Early eviction lets memory be reused while it
    /// is still in the CPU cache.
    pub fn release_below(&self, index: u64) {
        let shared = &self.handle.shared;
        shared.state.lock().index.evict_below(index, shared.settings.cache_bytes / 32);
    }

    /// Returns the last entry of the newest segment that a purge up to at most `up_to` could delete while leaving at
    /// least `kept_bytes` of log.
    pub fn last_removable(&self, up_to: u64, kept_bytes: u64) -> Option<u64> {
        let state = self.handle.shared.state.lock();
        let mut bytes = 0;
        let (&oldest_kept, _) = state.ends.iter().rev().find(|(_, end)| {
            bytes += **end;
            bytes >= kept_bytes
        })?;
        let needed = state.index.segment_of(up_to + 1).unwrap_or(u64::MAX);
        state.index.last_before_segment(oldest_kept.min(needed)).filter(|last| *last <= up_to)
    }

    /// Returns a histogram of seconds per batch write and sync, including the wait for a blocking thread.
    pub fn sync_latency(&self) -> Histogram {
        self.handle.shared.state.lock().syncs.clone()
    }

    /// Returns whether free space is below the reserve or too low for another segment. Callers should then reject
    /// sends, so that admitted sends and acks still fit. Resets when space is freed.
    pub fn disk_full(&self) -> bool {
        self.handle.shared.state.lock().full
    }

    /// Tells the WAL that its disk has `free_bytes`. By itself it looks only when it needs a segment, and so would not notice
    /// that another program fills the disk.
    pub fn observe_free_space(&self, free_bytes: u64) {
        space::observe(&self.handle.shared, free_bytes);
    }

    /// Sets whether a full disk keeps the file of an obsolete segment for the next one. The WAL then goes on at any amount of
    /// free space, as long as it is purged. Otherwise it stops at half of the reserve, which is the default.
    pub fn set_recycling(&self, may_recycle: bool) {
        self.handle.shared.state.lock().may_recycle = may_recycle;
    }

    /// Closes the WAL for all handles so that a new WAL can take over the directory. Pending writes are discarded
    /// without calling their callbacks. On return, this WAL creates and removes no more files.
    pub async fn release(&self) {
        let shared = self.handle.shared.clone();
        shared.close();
        runtime::blocking(move || *shared.released.write() = true).await;
    }

    /// Returns the error that poisoned the WAL, if any.
    pub fn poisoned(&self) -> Option<io::Error> {
        self.handle.shared.state.lock().check().err()
    }
}

/// Adjacent entries in one segment, fetched with a single read.
struct ReadRun {
    segment: Segment,
    offset: u64,
    release: u64,
    /// The index and record length of each entry.
    entries: Vec<(u64, u32)>,
}

fn read_run(run: &ReadRun, into: &mut Vec<WalEntry>) -> Result<(), WalError> {
    let mut buffer = vec![0; (run.release - run.offset) as usize];
    run.segment.file.read_at(run.offset, &mut buffer)?;
    let read = Bytes::from(buffer);
    let mut rest = read.clone();
    let mut offset = run.offset;
    for &(index, bytes) in &run.entries {
        let record = record::copy_if_small(rest.split_to(bytes as usize), &read);
        let entry = record::read_entry(&record, run.segment.salt, index).ok_or_else(|| WalError::Damaged {
            segment: run.segment.number,
            offset,
            why: format!("checksum mismatch in entry {index}"),
        })?;
        into.push(entry);
        offset += u64::from(bytes);
    }
    Ok(())
}

impl Shared {
    /// Returns the cached entries of `range` and the disk reads needed for the rest.
    fn plan_read(&self, range: Range<u64>, max_bytes: u64) -> io::Result<(BTreeMap<u64, WalEntry>, Vec<ReadRun>)> {
        let state = self.state.lock();
        state.check()?;
        let mut entries = BTreeMap::new();
        let mut runs: Vec<ReadRun> = Vec::new();
        let mut bytes = 0;
        let from = range.start.max(state.index.first().unwrap_or(range.end));
        for index in from..range.end.min(state.index.next()) {
            let Some(lookup) = state.index.get(index) else { break };
            bytes += match &lookup {
                Lookup::Memory(entry) => (entry.head.len() + entry.body.len()) as u64,
                Lookup::Disk(location) => u64::from(location.bytes) - record::ENTRY_OVERHEAD as u64,
            };
            if bytes > max_bytes && index > from {
                break;
            }
            match lookup {
                Lookup::Memory(entry) => drop(entries.insert(index, entry)),
                Lookup::Disk(location) => add_to_runs(&mut runs, index, location, &state.segments),
            }
        }
        Ok((entries, runs))
    }
}

fn add_to_runs(runs: &mut Vec<ReadRun>, index: u64, location: Location, segments: &BTreeMap<u64, Segment>) {
    let end = location.offset + u64::from(location.bytes);
    if let Some(run) = runs.last_mut()
        && run.segment.number == location.segment
        && run.release == location.offset
    {
        run.entries.push((index, location.bytes));
        run.release = end;
        return;
    }
    let segment = segments.get(&location.segment).cloned();
    let segment = segment.unwrap_or_else(|| unreachable!("segments with live entries are never removed"));
    runs.push(ReadRun { segment, offset: location.offset, release: end, entries: vec![(index, location.bytes)] });
}
