//! Message segments: append-only files that hold the contents of messages.
//!
//! A segment is a sequence of records. It has no header, and its committed length is in the [`Inventory`].
//!
//! ```text
//! crc u32 · key length u32 · value length u32 · key · value
//! ```
//!
//! The CRC32C covers the rest of the record and is seeded with the record's position, so a misplaced record fails
//! verification. The key lets compaction look up whether the index still points to the record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use crc32c::crc32c_append;
use parking_lot::Mutex;

use super::error::StorageError;
use super::inventory::{Inventory, Pointer};
use super::{CheckpointSettings, DIRECTORY, SUPERSEDED};
use restante_runtime as runtime;
use restante_runtime::{Disk, File, OpenMode, Probe};

const SUFFIX: &str = ".msg";
pub const HEADER_BYTES: usize = 12;
/// Adjacent records are read together up to this size.
pub const READ_BYTES: u64 = 1 << 20;

fn path(number: u64) -> String {
    format!("{DIRECTORY}/{number:016}{SUFFIX}")
}

/// Returns the number of the message segment at `path`, if it is one.
pub fn number(path: &str) -> Option<u64> {
    let number = path.strip_prefix(DIRECTORY)?.strip_prefix('/')?.strip_suffix(SUFFIX)?.parse().ok()?;
    (self::path(number) == path && number < u64::MAX / 2).then_some(number)
}

/// Returns whether `path`, relative to the data directory, names a message segment.
pub fn is_message_segment(path: &str) -> bool {
    number(path).is_some()
}

/// Returns the initial value of the checksum of the record at `offset`.
pub fn crc_seed(segment: u64, offset: u32) -> u32 {
    (segment as u32).wrapping_mul(0x9e37_79b1) ^ offset
}

fn damaged(segment: u64, what: &str) -> StorageError {
    StorageError::damaged_file(format!("message segment {} {what}", path(segment)))
}

/// A verified record.
#[derive(Debug)]
pub struct Record {
    pub pointer: Pointer,
    bytes: Bytes,
    value_at: usize,
}

impl Record {
    /// Returns the length of the record that `bytes` starts with, or `None` if its header is incomplete.
    fn length(bytes: &[u8]) -> Option<u64> {
        Some(HEADER_BYTES as u64 + u64::from(u32_at(bytes, 4)?) + u64::from(u32_at(bytes, 8)?))
    }

    /// Verifies that `bytes` is exactly the record that was written at `offset`.
    fn verify(segment: u64, offset: u64, bytes: Bytes) -> Option<Self> {
        let (offset, length) = (u32::try_from(offset).ok()?, u32::try_from(bytes.len()).ok()?);
        let (crc, value_at) = (u32_at(&bytes, 0)?, HEADER_BYTES + u32_at(&bytes, 4)? as usize);
        let is_intact =
            Self::length(&bytes) == Some(length.into()) && crc == crc32c_append(crc_seed(segment, offset), &bytes[4..]);
        is_intact.then_some(Self { pointer: Pointer { segment, offset, length, crc }, bytes, value_at })
    }

    pub fn key(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..self.value_at]
    }

    pub fn into_value(mut self) -> Bytes {
        bytes::Buf::advance(&mut self.bytes, self.value_at);
        self.bytes
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// The message segments of a checkpoint directory.
#[derive(Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    /// A segment of this length is full.
    pub segment_bytes: u64,
    handles_max: usize,
    /// The open files, most recently used last.
    handles: Mutex<Vec<(u64, Arc<dyn File>)>>,
    /// Locked while files are created, renamed or removed. Reads never lock it.
    names: Mutex<Names>,
    /// Set while `names` is locked. The directory may have a new owner.
    released: AtomicBool,
    damage: Mutex<Option<String>>,
}

#[derive(Debug, Default)]
struct Names {
    next: u64,
    /// The inventories that readers may be using.
    in_use: Vec<Weak<Inventory>>,
    /// The inventories of snapshot readers, which unlike other readers can last for hours.
    exported: Vec<Weak<Inventory>>,
    /// The length of each segment that no durable checkpoint refers to, and that is yet to be removed.
    retired: BTreeMap<u64, u64>,
    incoming: Option<Incoming>,
}

/// The segments of the snapshot that is being received.
#[derive(Debug)]
struct Incoming {
    snapshot: u64,
    segments: BTreeSet<u64>,
    bytes: u64,
}

impl Names {
    fn incoming(&mut self, snapshot: u64) -> Result<&mut Incoming, StorageError> {
        let incoming = self.incoming.as_mut().filter(|incoming| incoming.snapshot == snapshot);
        incoming.ok_or(StorageError::BadChunk(SUPERSEDED))
    }
}

impl Segments {
    /// Checks that the segments of `inventory` are complete, without reading them. Then removes what else was left by
    /// a crash: their uncommitted tails, and the other segments among `found`.
    pub fn open(
        disk: Arc<dyn Disk>,
        settings: &CheckpointSettings,
        inventory: &Inventory,
        found: &[u64],
    ) -> Result<Self, StorageError> {
        let next = found.iter().map(|number| number + 1).fold(inventory.next_segment.max(1), u64::max);
        let unused = found.iter().filter(|number| !inventory.segments.contains_key(number));
        let segments = Self {
            disk,
            // A pointer has 32 bits for the offset.
            segment_bytes: settings.segment_bytes.clamp(1, u32::MAX.into()),
            handles_max: settings.open_segments.max(1),
            handles: Mutex::default(),
            names: Mutex::new(Names { next, retired: unused.map(|number| (*number, 0)).collect(), ..Names::default() }),
            released: AtomicBool::new(false),
            damage: Mutex::default(),
        };
        let mut tails = Vec::new();
        for (&number, size) in &inventory.segments {
            let bytes = segments.open_file(number)?.len()?;
            if bytes < size.bytes {
                return Err(damaged(number, &format!("has {bytes} bytes instead of {}", size.bytes)));
            }
            if bytes > size.bytes {
                tails.push((number, size.bytes));
            }
        }
        for (number, bytes) in tails {
            segments.truncate(number, bytes)?;
        }
        segments.remove_retired()?;
        Ok(segments)
    }

    /// Dead bytes up to this many in a segment are not worth any work.
    pub fn slack_bytes(&self) -> u64 {
        self.segment_bytes / 64
    }

    /// Returns the first damage that was passed to [`Self::track`].
    pub fn damage(&self) -> Option<String> {
        self.damage.lock().clone()
    }

    /// Remembers `error` if it is damage, and returns it.
    pub fn track(&self, error: StorageError) -> StorageError {
        if let StorageError::Damaged { .. } = error {
            self.damage.lock().get_or_insert_with(|| error.to_string());
        }
        error
    }

    /// Stops opening, creating and removing files.
    pub fn release(&self) {
        let _names = self.names.lock();
        self.released.store(true, Ordering::SeqCst);
    }

    pub fn is_released(&self) -> bool {
        self.released.load(Ordering::SeqCst)
    }

    /// Opens a segment that must exist.
    pub fn open_file(&self, number: u64) -> Result<Arc<dyn File>, StorageError> {
        let opened = self.disk.open(&path(number), OpenMode::Existing);
        match opened {
            _ if self.is_released() => Err(StorageError::Detached),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(damaged(number, "is missing")),
            opened => Ok(opened?),
        }
    }

    fn handle(&self, number: u64) -> Result<Arc<dyn File>, StorageError> {
        let cached = {
            let mut handles = self.handles.lock();
            handles.iter().rposition(|(open, _)| *open == number).map(|at| {
                let file = handles[at].1.clone();
                handles[at..].rotate_left(1);
                file
            })
        };
        if let Some(file) = cached {
            return Ok(file);
        }
        let file = self.open_file(number)?;
        let mut handles = self.handles.lock();
        if handles.len() >= self.handles_max {
            handles.remove(0);
        }
        handles.push((number, file.clone()));
        Ok(file)
    }

    /// Returns the values that `wanted` points to, in the same order. Adjacent records share one read and one buffer.
    pub fn read_values(&self, wanted: &[(&[u8], Pointer)]) -> Vec<Result<Bytes, StorageError>> {
        let mut values = Vec::with_capacity(wanted.len());
        let mut rest = wanted;
        while let [(_, first), following @ ..] = rest {
            let (start, mut end, mut count) = (first.start(), first.end(), 1);
            for (_, next) in following {
                // A gap no longer than the record at most doubles the memory that the values keep alive.
                let is_near = next.segment == first.segment
                    && (end..=end + u64::from(next.length)).contains(&next.start())
                    && next.end() - start <= READ_BYTES;
                if !is_near {
                    break;
                }
                (end, count) = (next.end(), count + 1);
            }
            let (together, later) = rest.split_at(count);
            rest = later;
            match self.read_ahead(first.segment, start, end) {
                Ok(bytes) => values.extend(together.iter().map(|(key, pointer)| {
                    let bytes = bytes.slice((pointer.start() - start) as usize..(pointer.end() - start) as usize);
                    match Record::verify(pointer.segment, pointer.start(), bytes) {
                        Some(record) if record.pointer == *pointer && record.key() == *key => Ok(record.into_value()),
                        _ => {
                            let why =
                                format!("checksum mismatch in {} at byte {}", path(first.segment), pointer.offset);
                            Err(self.track(StorageError::damaged(key, &why)))
                        }
                    }
                })),
                Err(error) => {
                    let error = self.track(error);
                    values.extend(together.iter().map(|_| Err(error.duplicate())));
                }
            }
        }
        values
    }

    /// Reads `start..end`, and hints at what follows whenever a read crosses a multiple of [`READ_BYTES`]. The hints
    /// stay ahead of any number of sequential readers, while scattered reads seldom cause one.
    fn read_ahead(&self, number: u64, start: u64, end: u64) -> Result<Bytes, StorageError> {
        runtime::probe(Probe::MessageSegmentRead);
        let file = self.handle(number)?;
        let bytes = read(&*file, number, start, end)?;
        if start / READ_BYTES != end / READ_BYTES {
            file.prefetch(end, 2 * READ_BYTES);
        }
        Ok(bytes)
    }

    /// Creates a segment for the checkpoint, or for the incoming snapshot numbered `snapshot`. Its name is durable
    /// after [`Self::sync_directory`].
    pub fn create(&self, snapshot: Option<u64>) -> Result<(u64, Arc<dyn File>), StorageError> {
        let mut names = self.names.lock();
        if self.is_released() {
            return Err(snapshot.map_or(StorageError::Detached, |_| StorageError::BadChunk(SUPERSEDED)));
        }
        let number = names.next;
        if let Some(snapshot) = snapshot {
            names.incoming(snapshot)?.segments.insert(number);
        }
        names.next += 1;
        Ok((number, self.disk.open(&path(number), OpenMode::CreateNew)?))
    }

    pub fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory(DIRECTORY)
    }

    /// Returns a number that is higher than that of any segment so far.
    pub fn next_number(&self) -> u64 {
        self.names.lock().next
    }

    /// Removes an uncommitted tail. This only frees space: the tail is never read, and appending overwrites it.
    pub fn truncate(&self, number: u64, bytes: u64) -> Result<(), StorageError> {
        match self.open_file(number)?.set_len(bytes) {
            Err(error) if crate::is_full(&error) => Ok(()),
            truncated => Ok(truncated?),
        }
    }

    /// Keeps the segments of `inventory` on disk until the result is dropped.
    pub fn pin(&self, inventory: Inventory) -> Arc<Inventory> {
        let inventory = Arc::new(inventory);
        let mut names = self.names.lock();
        names.in_use.retain(|inventory| inventory.strong_count() > 0);
        names.in_use.push(Arc::downgrade(&inventory));
        inventory
    }

    /// Lists the segments of `inventory` in [`Self::exported`] until the result is dropped.
    pub fn export(&self, inventory: &Inventory) -> Arc<Inventory> {
        let inventory = Arc::new(inventory.clone());
        let mut names = self.names.lock();
        names.exported.retain(|inventory| inventory.strong_count() > 0);
        names.exported.push(Arc::downgrade(&inventory));
        inventory
    }

    /// Returns the segments that snapshot readers keep on disk.
    pub fn exported(&self) -> BTreeSet<u64> {
        let inventories: Vec<_> = self.names.lock().exported.iter().filter_map(Weak::upgrade).collect();
        inventories.iter().flat_map(|inventory| inventory.segments.keys().copied()).collect()
    }

    /// Marks segments, given with their lengths, for removal. No durable checkpoint may refer to them.
    pub fn retire(&self, segments: impl Iterator<Item = (u64, u64)>) {
        self.names.lock().retired.extend(segments);
    }

    /// Removes the retired segments that no reader has pinned.
    pub fn remove_retired(&self) -> Result<(), StorageError> {
        let mut names = self.names.lock();
        if names.retired.is_empty() || self.is_released() {
            return Ok(());
        }
        let in_use: Vec<_> = names.in_use.iter().filter_map(Weak::upgrade).collect();
        let is_unused = |number: &u64| !in_use.iter().any(|inventory| inventory.segments.contains_key(number));
        let unused: Vec<u64> = names.retired.keys().copied().filter(is_unused).collect();
        if unused.is_empty() {
            return Ok(());
        }
        let removed = unused.into_iter().try_for_each(|number| {
            // The space is free only once the file is closed, too.
            self.handles.lock().retain(|(open, _)| *open != number);
            remove_if_present(&*self.disk, &path(number))?;
            runtime::probe(Probe::MessageSegmentRemoved);
            names.retired.remove(&number);
            Ok(())
        });
        match removed.and_then(|()| self.sync_directory()) {
            // Some file systems need space to remove a file. The next call tries again.
            Err(error) if crate::is_full(&error) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Returns the number and total length of the segments that are retired or belong to an incoming snapshot.
    pub fn unreferenced(&self) -> (u64, u64) {
        let names = self.names.lock();
        let (count, bytes) = names.incoming.as_ref().map_or((0, 0), |next| (next.segments.len(), next.bytes));
        ((count + names.retired.len()) as u64, bytes + names.retired.values().sum::<u64>())
    }

    /// Abandons the incoming snapshot, if any, and makes `next` the incoming one. `remove_index` must remove the
    /// abandoned index file. Does nothing after [`Self::release`].
    pub fn replace_incoming(
        &self,
        next: Option<u64>,
        remove_index: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), StorageError> {
        {
            let mut names = self.names.lock();
            if self.is_released() {
                return next.map_or(Ok(()), |_| Err(StorageError::BadChunk(SUPERSEDED)));
            }
            let next = next.map(|snapshot| Incoming { snapshot, segments: BTreeSet::new(), bytes: 0 });
            if let Some(abandoned) = std::mem::replace(&mut names.incoming, next) {
                names.retired.extend(abandoned.segments.into_iter().map(|number| (number, 0)));
            }
            remove_index()?;
        }
        self.remove_retired()
    }

    /// Records the total length of the segments of the incoming snapshot.
    pub fn set_incoming_bytes(&self, snapshot: u64, bytes: u64) -> Result<(), StorageError> {
        self.names.lock().incoming(snapshot)?.bytes = bytes;
        Ok(())
    }

    /// Renames the index file at `from` to `to`. With `snapshot`, the file belongs to that incoming snapshot, whose
    /// segments become the checkpoint's unless the disk is full.
    pub fn install(
        &self,
        from: &str,
        to: &str,
        snapshot: Option<u64>,
        inventory: &Inventory,
    ) -> Result<(), StorageError> {
        let mut names = self.names.lock();
        if self.is_released() {
            return Err(StorageError::BadChunk(SUPERSEDED));
        }
        if let Some(snapshot) = snapshot {
            names.incoming(snapshot)?;
        }
        let renamed = self.disk.rename(from, to);
        // A rename that fails on a full disk changes nothing. After any other error the segments may be needed.
        if !renamed.as_ref().is_err_and(crate::is_full)
            && let Some(installed) = names.incoming.take_if(|_| snapshot.is_some())
        {
            let unused = installed.segments.into_iter().filter(|number| !inventory.segments.contains_key(number));
            names.retired.extend(unused.map(|number| (number, 0)));
        }
        Ok(renamed?)
    }
}

pub fn remove_if_present(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn read(file: &dyn File, number: u64, start: u64, end: u64) -> Result<Bytes, StorageError> {
    let mut bytes = vec![0; (end - start) as usize];
    match file.read_at(start, &mut bytes) {
        Ok(()) => Ok(bytes.into()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(damaged(number, &format!("has fewer than {end} bytes")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Verifies the records, live or not, in about `max_bytes` of segment `number`. `start` is the offset of a record, and
/// `end` the segment's committed length. Passes at least one record to `each`, and returns the offset of the next.
pub fn read_records(
    file: &dyn File,
    number: u64,
    (start, end): (u64, u64),
    max_bytes: u64,
    mut each: impl FnMut(Record) -> Result<(), StorageError>,
) -> Result<u64, StorageError> {
    let mismatch = |at: u64| damaged(number, &format!("has a checksum mismatch in the record at byte {at}"));
    let mut bytes = read(file, number, start, end.min(start.saturating_add(max_bytes.max(HEADER_BYTES as u64))))?;
    let first = Record::length(&bytes).filter(|length| start + length <= end).ok_or_else(|| mismatch(start))?;
    if first > bytes.len() as u64 {
        bytes = read(file, number, start, start + first)?;
    }
    let mut at = start;
    while let Some(length) = Record::length(&bytes).filter(|length| *length <= bytes.len() as u64) {
        each(Record::verify(number, at, bytes.split_to(length as usize)).ok_or_else(|| mismatch(at))?)?;
        at += length;
    }
    if at == start { Err(mismatch(start)) } else { Ok(at) }
}
