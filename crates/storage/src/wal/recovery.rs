//! Recovers the WAL at startup, distinguishing a torn tail from damage.
//!
//! * Each segment's first batch records where the previous segment ends. Every segment but the last must have valid
//!   batches exactly up to there.
//! * The last segment is read until a sector fails verification. An all-zero sector was never written, so nothing after
//!   it was acked: batch N+1 is written only after N is synced. The tail is **torn** and is cut, unless a valid later
//!   batch proves that the zeros are damage.
//! * A nonzero bad sector is always **damage**, because segments start as zeros and sector writes are atomic. In a
//!   reused file, a sector that still holds what it held before counts as zeros.
//! * The marker in [`super::newest`] detects the loss of whole trailing segments.
//!
//! A torn tail is cut by zeroing and syncing it, which needs no free space. After a crash during the cut, the tail is
//! still torn and is cut again.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::batch::{self, Header, SECTOR, SectorKind};
use super::index::{Index, Location};
use super::newest::NewestMarker;
use super::record::{self, Record, Start, read_entry, take_record};
use super::segment::{self, EntryName, FIRST_BATCH, Segment};
use super::{MetaKey, WalEntry, WalError, newest};
use restante_proto::ShardId;
use restante_runtime as runtime;
use restante_runtime::{Disk, Probe};

/// A scan reads this much at a time, or a quarter of a small segment.
const SCAN_BYTES: u64 = 1 << 20;

/// The result of recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The live entries.
    pub index: Index,
    /// The latest meta values.
    pub meta: BTreeMap<MetaKey, Bytes>,
    /// The segments that contain batches, by number.
    pub segments: BTreeMap<u64, Segment>,
    /// The offset at which each segment's batches end.
    pub ends: BTreeMap<u64, u64>,
    /// The segment and offset for the next batch.
    pub end: Option<(Segment, u64)>,
    /// A preallocated, unused segment.
    pub spare: Option<Segment>,
    /// The number of the next batch.
    pub next_batch: u64,
    /// The number of the next segment to create.
    pub next_segment: u64,
    /// The segment and offset of a torn tail that was cut, for logging.
    pub torn_tail: Option<(u64, u64)>,
}

/// Reads the WAL of `shard`, cuts a torn tail and makes the result durable. Caches up to `cache_bytes` of the newest
/// entries, which are applied next.
///
/// # Errors
/// Fails on damage, a newer format or an I/O error.
pub fn recover(disk: &dyn Disk, shard: ShardId, cache_bytes: u64) -> Result<Recovered, WalError> {
    disk.create_directory(segment::DIRECTORY)?;
    disk.sync_directory("")?;
    let marker = newest::read(disk)?;
    let mut numbers = Vec::new();
    let mut leftovers = Vec::new();
    let mut last = marker.map_or(0, |marker| marker.newest);
    for name in disk.list(segment::DIRECTORY)? {
        match segment::parse(&name) {
            EntryName::Segment(number) => numbers.push(number),
            EntryName::Leftover(number) => {
                last = last.max(number);
                leftovers.push(name);
            }
            EntryName::Foreign => {}
        }
    }
    let next_segment = numbers.iter().copied().fold(last, u64::max) + 1;
    segment::remove_leftovers(disk, &leftovers)?;

    let (mut all, mut extra) = open_all(disk, shard, &numbers)?;
    let used = all.iter().rposition(|(_, segment_start)| segment_start.start().is_some()).map_or(0, |last| last + 1);
    newest::check(marker, &numbers, used.checked_sub(1).map_or(0, |last| all[last].0.number))?;
    let mut replay = Replay { cache_bytes, ..Replay::default() };
    let mut ends = BTreeMap::new();
    let mut end = None;
    let mut torn_tail = None;
    for at in 0..used {
        let (segment, segment_start) = &all[at];
        let Some(start) = segment_start.start() else {
            return Err(damage(segment, FIRST_BATCH, "the first batch is missing, but a later segment was written"));
        };
        if at > 0 && start.previous != all[at - 1].0.number {
            return Err(damage(segment, FIRST_BATCH, &format!("the preceding segment {} is missing", start.previous)));
        }
        let expected_end =
            all.get(at + 1).and_then(|(_, segment_start)| segment_start.start()).map(|start| start.previous_end);
        let (reached, tail) = replay.segment(segment, expected_end)?;
        ends.insert(segment.number, reached);
        if at + 1 == used {
            end = Some((segment.clone(), reached, tail));
        }
    }
    replay.finish()?;

    // The last batch may exist only in the page cache, and a failed sync may even have marked those pages clean.
    // Rewrite it before syncing.
    if let Some((segment, reached, tail)) = &end {
        if *tail == Tail::Torn {
            zero_tail(segment, *reached)?;
            torn_tail = Some((segment.number, *reached));
        }
        segment.file.write_at(replay.last_at, &replay.last)?;
        segment.file.sync()?;
    }
    let mut spare = None;
    for (segment, segment_start) in &all[used..] {
        if spare.is_some() {
            extra.push(segment.number);
            continue;
        }
        if matches!(segment_start, SegmentStart::Unwritten(Tail::Torn)) {
            zero_tail(segment, FIRST_BATCH)?;
            torn_tail = Some((segment.number, FIRST_BATCH));
        }
        // Sync even a clean-looking spare: the previous process may have zeroed it and crashed before the sync.
        segment.file.sync()?;
        spare = Some(segment.clone());
    }
    // Update the marker before removing segments, so that it never names a missing one.
    let current = end.as_ref().map_or(0, |(segment, ..)| segment.number);
    let now = NewestMarker { newest: spare.as_ref().map_or(current, |spare| spare.number), current };
    if marker != Some(now) {
        newest::write(disk, now)?;
    }
    extra.into_iter().try_for_each(|number| segment::remove(disk, number))?;
    disk.sync_directory(segment::DIRECTORY)?;
    all.truncate(used);
    Ok(Recovered {
        index: replay.index,
        meta: replay.meta,
        segments: all.into_iter().map(|(segment, _)| (segment.number, segment)).collect(),
        ends,
        end: end.map(|(segment, reached, _)| (segment, reached)),
        spare,
        next_batch: replay.next_batch.unwrap_or(1),
        next_segment,
        torn_tail,
    })
}

/// An open segment and the state of its first batch.
type Opened = (Segment, SegmentStart);

/// Opens the segments in `numbers`, which must ascend, and separately returns the numbers of skipped spares.
///
/// An undersized spare is normally removed before a larger one is created, but stays if the disk is too full to update
/// the marker. It is not a gap, because the next used segment names a different predecessor.
fn open_all(disk: &dyn Disk, shard: ShardId, numbers: &[u64]) -> Result<(Vec<Opened>, Vec<u64>), WalError> {
    let mut all = Vec::new();
    let mut skipped = Vec::new();
    // The predecessor named by the next used segment.
    let mut previous = None;
    for &number in numbers.iter().rev() {
        let segment = segment::open(disk, shard, number)?;
        let segment_start = read_start(&segment)?;
        match segment_start.start() {
            Some(start) => previous = Some(start.previous),
            None if previous.is_some_and(|previous| previous < number) => {
                skipped.push(number);
                continue;
            }
            None => {}
        }
        all.push((segment, segment_start));
    }
    all.reverse();
    Ok((all, skipped))
}

/// Reads the entries from index `next` on from a damaged WAL, for offline recovery. Damage before `next` is skipped,
/// because the checkpoint covers it; the result ends at the first damage after it. The server must never vote with this
/// data again. Blocks.
///
/// # Errors
/// Fails on a newer format or an I/O error.
pub fn salvage(disk: &dyn Disk, shard: ShardId, next: u64) -> Result<Vec<WalEntry>, WalError> {
    let mut entries: Vec<WalEntry> = Vec::new();
    let mut next_batch = None;
    for name in disk.list(segment::DIRECTORY)? {
        let EntryName::Segment(number) = segment::parse(&name) else { continue };
        let segment = match segment::open(disk, shard, number) {
            // Without the header's salt nothing in the segment can be verified.
            Err(WalError::Damaged { .. }) => continue,
            opened => opened?,
        };
        let mut offset = FIRST_BATCH;
        loop {
            let (header, bytes) = match read_batch(&segment, offset) {
                Ok(BatchRead::Batch(header, bytes)) => (header, Bytes::from(bytes)),
                Ok(BatchRead::End) => break,
                // The next batch may start at any sector.
                Ok(BatchRead::Unwritten { .. }) | Err(WalError::Damaged { .. }) => {
                    offset += SECTOR as u64;
                    continue;
                }
                Err(error) => return Err(error),
            };
            // Stop at a missing batch, which may have appended or truncated entries.
            if next_batch.is_some_and(|expected| expected != header.number) && !entries.is_empty() {
                return Ok(entries);
            }
            next_batch = Some(header.number + 1);
            offset += header.layout.bytes() as u64;
            let mut rest = header.payload(&bytes);
            loop {
                let from = rest;
                match take_record(&mut rest) {
                    None => break,
                    Some(Record::Entry { index }) if index == next + entries.len() as u64 => {
                        let record = bytes.slice_ref(&from[..from.len() - rest.len()]);
                        entries.extend(read_entry(&record, segment.salt, index));
                    }
                    Some(Record::Truncate(end)) => entries.truncate(end.saturating_sub(next) as usize),
                    Some(_) => {}
                }
            }
        }
    }
    Ok(entries)
}

/// The result of reading a batch.
pub(super) enum BatchRead {
    /// A verified batch and its bytes.
    Batch(Header, Vec<u8>),
    /// At least one sector of the batch was never written.
    Unwritten {
        /// The first offset at which a later batch could start.
        resume_at: u64,
    },
    /// The offset is at the end of the segment.
    End,
}

/// Reads the batch at `offset` and verifies all its sectors.
pub(super) fn read_batch(segment: &Segment, offset: u64) -> Result<BatchRead, WalError> {
    if offset >= segment.bytes {
        return Ok(BatchRead::End);
    }
    let mut sector = [0; SECTOR];
    segment.file.read_at(offset, &mut sector)?;
    let mut kind = batch::classify(&sector, segment.salt);
    if kind == SectorKind::Bad {
        segment.clear_stale(offset, &mut sector)?;
        kind = batch::classify(&sector, segment.salt);
    }
    let header = match kind {
        SectorKind::Header(header) => header,
        SectorKind::Unwritten => return Ok(BatchRead::Unwritten { resume_at: offset + SECTOR as u64 }),
        SectorKind::Bad => return Err(damage(segment, offset, "batch header checksum mismatch")),
    };
    let resume_at = offset + header.layout.bytes() as u64;
    if resume_at > segment.bytes {
        return Err(damage(segment, offset, "a batch extends past the end of the segment"));
    }
    let mut bytes = vec![0; header.layout.bytes()];
    segment.file.read_at(offset, &mut bytes)?;
    if header.check(&bytes, segment.salt).is_ok() {
        return Ok(BatchRead::Batch(header, bytes));
    }
    segment.clear_stale(offset, &mut bytes)?;
    match header.check(&bytes, segment.salt) {
        Err(bad) if !bad.unwritten => {
            let at = offset + (bad.sector * SECTOR) as u64;
            Err(damage(segment, at, &format!("sector checksum mismatch in batch {}", header.number)))
        }
        _ => Ok(BatchRead::Unwritten { resume_at }),
    }
}

/// The part of a segment after its last batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tail {
    /// Empty or all zeros.
    Clean,
    /// Contains a partially written batch.
    Torn,
}

/// The state of a segment's first batch.
enum SegmentStart {
    /// It was written and begins with this record.
    Written(Start),
    /// It was not written, or only partially.
    Unwritten(Tail),
}

impl SegmentStart {
    fn start(&self) -> Option<&Start> {
        match self {
            Self::Written(start) => Some(start),
            Self::Unwritten(_) => None,
        }
    }
}

/// Reads the start record of a segment.
fn read_start(segment: &Segment) -> Result<SegmentStart, WalError> {
    match read_batch(segment, FIRST_BATCH)? {
        BatchRead::Batch(header, bytes) => match take_record(&mut header.payload(&bytes)) {
            Some(Record::Start(start)) => Ok(SegmentStart::Written(start)),
            _ => Err(damage(segment, FIRST_BATCH, "the first batch has no start record")),
        },
        BatchRead::Unwritten { resume_at } => {
            Ok(SegmentStart::Unwritten(classify_tail(segment, FIRST_BATCH, resume_at)?))
        }
        BatchRead::End => Ok(SegmentStart::Unwritten(Tail::Clean)),
    }
}

/// Classifies the bytes after `end`, where the valid batches end. A partial batch may extend to `resume_at`; any later
/// batch header is damage. Reads each sector only once, since this scans whole segments of zeros.
fn classify_tail(segment: &Segment, end: u64, resume_at: u64) -> Result<Tail, WalError> {
    // A span of more than one sector means that a batch header was written.
    let mut tail = if resume_at > end + SECTOR as u64 { Tail::Torn } else { Tail::Clean };
    let mut found = None;
    scan(segment, resume_at, &mut |at, sectors| {
        if batch::is_zero(sectors) {
            return Ok(true);
        }
        tail = Tail::Torn;
        for (i, sector) in sectors.chunks_exact(SECTOR).enumerate() {
            if found.is_none() && matches!(batch::classify(sector, segment.salt), SectorKind::Header(_)) {
                found = Some(at + (i * SECTOR) as u64);
            }
        }
        Ok(found.is_none())
    })?;
    match found {
        None => Ok(tail),
        Some(later) => {
            Err(damage(segment, end, &format!("a batch is missing, but a later one exists at byte {later}")))
        }
    }
}

/// Zeroes the segment from offset `from`. The caller must sync.
fn zero_tail(segment: &Segment, from: u64) -> io::Result<()> {
    scan(segment, from, &mut |at, sectors| {
        if !batch::is_zero(sectors) {
            segment.file.write_at(at, &vec![0; sectors.len()])?;
        }
        Ok(true)
    })
}

/// Passes the segment from offset `from` to `each` in pieces, until it returns `false`. Stale sectors are zeros.
fn scan(segment: &Segment, from: u64, each: &mut dyn FnMut(u64, &[u8]) -> io::Result<bool>) -> io::Result<()> {
    let piece_bytes = segment.bytes.div_ceil(4).next_multiple_of(SECTOR as u64).min(SCAN_BYTES);
    let mut buffer = vec![0; piece_bytes as usize];
    let mut at = from;
    while at < segment.bytes {
        let length = (segment.bytes - at).min(piece_bytes) as usize;
        if at > from {
            runtime::probe(Probe::WalScanContinued);
        }
        segment.file.read_at(at, &mut buffer[..length])?;
        segment.clear_stale(at, &mut buffer[..length])?;
        if !each(at, &buffer[..length])? {
            break;
        }
        at += length as u64;
    }
    Ok(())
}

/// The state built while replaying records in order.
#[derive(Default)]
struct Replay {
    index: Index,
    /// Bytes of the newest entries to cache.
    cache_bytes: u64,
    meta: BTreeMap<MetaKey, Bytes>,
    next_batch: Option<u64>,
    /// The index range of entries whose segments are gone. A later purge or truncate record must cover it.
    missing: Option<(u64, u64)>,
    /// The last batch read, which is at offset `last_at`.
    last: Bytes,
    last_at: u64,
}

impl Replay {
    /// Replays a segment up to `expected_end`, or up to its tail for `None`. Returns where the batches end and the
    /// state of the tail.
    fn segment(&mut self, segment: &Segment, expected_end: Option<u64>) -> Result<(u64, Tail), WalError> {
        let mut offset = FIRST_BATCH;
        let mut tail = Tail::Clean;
        while expected_end.is_none_or(|end| offset < end) {
            match read_batch(segment, offset)? {
                BatchRead::Batch(header, bytes) => {
                    if self.next_batch.is_some_and(|next| next != header.number) {
                        let why = format!("batch {} is out of sequence", header.number);
                        return Err(damage(segment, offset, &why));
                    }
                    let bytes = Bytes::from(bytes);
                    self.batch(segment, offset, &header, &bytes)?;
                    self.next_batch = Some(header.number + 1);
                    self.last_at = offset;
                    offset += header.layout.bytes() as u64;
                    self.last = bytes;
                }
                BatchRead::Unwritten { .. } | BatchRead::End if expected_end.is_some() => {
                    return Err(damage(segment, offset, "a batch is missing, but a later segment was written"));
                }
                BatchRead::Unwritten { resume_at } => {
                    tail = classify_tail(segment, offset, resume_at)?;
                    break;
                }
                BatchRead::End => break,
            }
        }
        if expected_end.is_some_and(|end| offset != end) {
            return Err(damage(segment, offset, "the segment does not end at the offset recorded in the next segment"));
        }
        Ok((offset, tail))
    }

    fn batch(&mut self, segment: &Segment, offset: u64, header: &Header, bytes: &Bytes) -> Result<(), WalError> {
        let bad = |why: &str| damage(segment, offset, why);
        let payload = header.payload(bytes);
        let mut rest = payload;
        let mut records = 0;
        while !rest.is_empty() {
            let from = payload.len() - rest.len();
            let record = take_record(&mut rest).ok_or_else(|| bad("a record is malformed"))?;
            records += 1;
            match record {
                Record::Entry { index } => {
                    let location = Location {
                        segment: segment.number,
                        offset: offset + (header.layout.payload_at() + from) as u64,
                        bytes: (payload.len() - rest.len() - from) as u32,
                    };
                    let expected = match self.missing {
                        Some((_, end)) if self.index.first().is_none() => index == end.max(self.index.floor()),
                        _ => self.index.accepts(index),
                    };
                    if !expected {
                        return Err(bad(&format!("entry {index} is out of sequence")));
                    }
                    let record =
                        record::copy_if_small(bytes.slice_ref(&payload[from..][..location.bytes as usize]), bytes);
                    let entry = read_entry(&record, segment.salt, index)
                        .ok_or_else(|| bad(&format!("checksum mismatch in entry {index}")))?;
                    self.index.push_durable(index, location, entry);
                    self.index.evict(self.cache_bytes);
                }
                Record::Truncate(next) => {
                    self.index.truncate(next);
                    self.missing =
                        self.missing.map(|(from, end)| (from, end.min(next))).filter(|(from, end)| from < end);
                }
                Record::PurgeBelow(floor) => {
                    self.index.purge_below(floor);
                    self.missing = self.missing.filter(|&(_, end)| end > floor);
                }
                Record::Meta(key, value) => {
                    self.meta.insert(key, Bytes::copy_from_slice(value));
                }
                Record::Start(start) => {
                    if self.next_batch.is_none() {
                        self.index.purge_below(start.floor);
                        self.missing = (start.base < start.next).then_some((start.base, start.next));
                    } else if start.next.max(start.floor) != self.next() || start.floor != self.index.floor() {
                        return Err(bad("the start record disagrees with the preceding segments"));
                    }
                }
            }
        }
        if records != header.records {
            return Err(bad("the record count does not match the batch header"));
        }
        Ok(())
    }

    fn next(&self) -> u64 {
        match self.missing {
            Some((_, end)) if self.index.first().is_none() => end.max(self.index.floor()),
            _ => self.index.next(),
        }
    }

    fn finish(&self) -> Result<(), WalError> {
        match self.missing {
            None => Ok(()),
            Some((from, end)) => Err(WalError::Damaged {
                segment: 0,
                offset: 0,
                why: format!("the segments with entries {from} to {} are missing", end - 1),
            }),
        }
    }
}

pub(super) fn damage(segment: &Segment, offset: u64, why: &str) -> WalError {
    WalError::Damaged { segment: segment.number, offset, why: why.to_owned() }
}
