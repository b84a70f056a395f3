//! Reads logical records from one commit of the checkpoint: from the catalog and the sorted files, following pointers
//! into message segments.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use restante_proto::storage::records::{FIRST_ID_END, holds_contents};

use super::database::{self, RecordVisitor, RedbFile, View};
use super::error::StorageError;
use super::files::Files;
use super::inventory::Inventory;
use super::parts::{PageChecksums, read_part};
use super::record::{HEADER_BYTES, Pointer};
use super::segments::read_values;
use super::sorted::cursor::Cursor;
use super::sorted::reader::{BlockReader, Caching};
use super::sorted::tree::{Level, Tree, TreeKind};

/// The most records that an iterator reads ahead.
const BATCH_RECORDS_MAX: usize = 1024;
/// Number of scans that can be continued.
const PAUSED_SCANS_MAX: usize = 8;
/// A paused scan passes over at most this many entries to reach the start of the next. A new search is cheaper beyond that.
const SKIPPED_ENTRIES_MAX: usize = 16;

/// A key with the value that is stored for it, which is a pointer if the key holds contents.
pub type Entry = (Vec<u8>, Bytes);

/// A scan within the keys of one kind and first id, such as the offsets of one log.
///
/// The state machine reads such ranges one row at a time. Each scan would otherwise search every level again.
#[derive(Debug)]
struct PausedScan {
    cursor: Cursor,
    /// No key from this one up to the cursor's has a value.
    from: Vec<u8>,
}

/// One commit of the checkpoint. Its pages and files stay on disk until it is dropped.
#[derive(Debug)]
pub struct Version {
    pub view: View,
    pub catalog: Arc<RedbFile>,
    pub inventory: Arc<Inventory>,
    files: Arc<Files>,
    blocks: Arc<BlockReader>,
    /// Most recent last.
    paused: Mutex<Vec<PausedScan>>,
}

impl Version {
    /// Opens the latest commit of `catalog`, which stored `inventory`.
    pub fn new(
        catalog: Arc<RedbFile>,
        inventory: Inventory,
        files: &Arc<Files>,
        blocks: &Arc<BlockReader>,
    ) -> Result<Self, StorageError> {
        let view = View::new(&catalog)?;
        let inventory = files.pin(inventory);
        Ok(Self { view, catalog, inventory, files: files.clone(), blocks: blocks.clone(), paused: Mutex::default() })
    }

    fn tree(&self, kind: TreeKind) -> &Tree {
        &self.inventory.trees[kind as usize]
    }

    /// Returns the value of `key`, or the pointer to it if the key holds contents.
    pub fn stored(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match TreeKind::of(key) {
            Some(kind) => self.blocks.get(kind, self.tree(kind), key),
            None => self.view.get(key),
        }
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.stored(key)? {
            Some(stored) if holds_contents(key) => {
                read_values(&self.files, &[(key, Pointer::decode(key, &stored)?)]).pop().transpose()
            }
            value => Ok(value),
        }
    }

    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut values = keys.iter().map(|key| self.stored(key)).collect::<Result<Vec<_>, _>>()?;
        let present = keys.iter().zip(&mut values).filter_map(|(key, value)| Some((&key[..], value.as_mut()?)));
        self.resolve(present)?;
        Ok(values)
    }

    pub fn get_part(
        &self,
        key: &[u8],
        checksums: &PageChecksums,
        range: Range<usize>,
    ) -> Result<Option<Bytes>, StorageError> {
        let Some(stored) = self.stored(key)?.filter(|_| holds_contents(key)) else { return Ok(None) };
        read_part(&self.files, (key, Pointer::decode(key, &stored)?), checksums, range)
    }

    /// Replaces the pointers among `entries` with the values that they point to.
    pub fn resolve<'a>(&self, entries: impl Iterator<Item = (&'a [u8], &'a mut Bytes)>) -> Result<(), StorageError> {
        let mut wanted = Vec::new();
        for (key, stored) in entries.filter(|(key, _)| holds_contents(key)) {
            wanted.push((key, Pointer::decode(key, stored)?, stored));
        }
        // Compaction moves records, so the order of the keys is not always that of the files.
        wanted.sort_by_key(|(_, pointer, _)| *pointer);
        let pointers: Vec<_> = wanted.iter().map(|(key, pointer, _)| (*key, *pointer)).collect();
        for ((_, _, stored), value) in wanted.into_iter().zip(read_values(&self.files, &pointers)) {
            *stored = value?;
        }
        Ok(())
    }

    /// Calls `visit` for the records in `from..=to` until it breaks. `last` is the key that was visited last, so a
    /// scan that failed can be resumed.
    pub fn scan(
        self: &Arc<Self>,
        (from, to): (&[u8], &[u8]),
        last: &mut Option<Vec<u8>>,
        visit: RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        if from > to {
            return Ok(());
        }
        if let (Some(kind), Some(prefix), None) = (TreeKind::of(from), from.get(..FIRST_ID_END), &last)
            && to.starts_with(prefix)
            && !holds_contents(from)
        {
            return self.scan_prefix(kind, (from, to), last, visit);
        }
        let levels = self.inventory.trees.iter().flat_map(|tree| &tree.levels);
        if levels.flat_map(|level| level.files_within(from, to)).next().is_none() {
            return self.view.scan((from, to), last, visit);
        }
        for record in self.records(last.as_deref().map_or(Bound::Included(from), Bound::Excluded), Some(to))? {
            let (key, value) = record?;
            if visit(&key, &value).is_break() {
                break;
            }
            *last = Some(key);
        }
        Ok(())
    }

    /// The part of [`Self::scan`] for keys that have the same kind and first id.
    fn scan_prefix(
        &self,
        kind: TreeKind,
        (from, to): (&[u8], &[u8]),
        last: &mut Option<Vec<u8>>,
        visit: RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        let tree = self.tree(kind);
        let mut scan = match self.resume(tree, from)? {
            Some(scan) => scan,
            None => {
                // The scan may be continued up to the end of the prefix.
                let end = [&from[..FIRST_ID_END], &[u8::MAX; 64]].concat();
                let hash = kind.filter_hash(from);
                let is_wanted = |level: &Level| {
                    level.files_within(from, &end).try_fold(false, |is_found, file| {
                        Ok(is_found || kind != TreeKind::Backlog || self.blocks.may_contain(file, hash)?)
                    })
                };
                let cursor = Cursor::open(&self.blocks, &tree.levels, from, Caching::Use, is_wanted)?;
                PausedScan { cursor, from: from.to_vec() }
            }
        };
        while let Some((key, value)) = scan.cursor.entry().filter(|(key, _)| *key <= to) {
            if let Some(value) = tree.live(value) {
                if visit(key, value) == ControlFlow::Break(()) {
                    break;
                }
                key.clone_into(last.get_or_insert_default());
                key.clone_into(&mut scan.from);
                scan.from.push(0);
            } else {
                self.blocks.skipped[kind as usize].fetch_add(1, Ordering::Relaxed);
            }
            scan.cursor.advance(&self.blocks, &tree.levels)?;
        }
        let mut paused = self.paused.lock();
        if paused.len() == PAUSED_SCANS_MAX {
            paused.remove(0);
        }
        paused.push(scan);
        Ok(())
    }

    /// Takes a paused scan that is at `from` or shortly before it, and moves it there.
    fn resume(&self, tree: &Tree, from: &[u8]) -> Result<Option<PausedScan>, StorageError> {
        let mut paused = self.paused.lock();
        let is_before = |scan: &PausedScan| scan.from.starts_with(&from[..FIRST_ID_END]) && &scan.from[..] <= from;
        let Some(mut scan) = paused.iter().rposition(is_before).map(|position| paused.remove(position)) else {
            return Ok(None);
        };
        drop(paused);
        for skipped in 0..SKIPPED_ENTRIES_MAX {
            if scan.cursor.entry().is_none_or(|(key, _)| key >= from) {
                if skipped > 0 {
                    from.clone_into(&mut scan.from);
                }
                return Ok(Some(scan));
            }
            scan.cursor.advance(&self.blocks, &tree.levels)?;
        }
        Ok(None)
    }

    /// Iterates over the stored entries from `from` up to and including `to`, in key order.
    pub fn entries(self: &Arc<Self>, from: Bound<&[u8]>, to: Option<&[u8]>) -> Result<Entries, StorageError> {
        let start = match from {
            Bound::Included(key) => key.to_vec(),
            Bound::Excluded(key) => [key, &[0]].concat(),
            Bound::Unbounded => Vec::new(),
        };
        let open = |tree: &Tree| Cursor::open(&self.blocks, &tree.levels, &start, Caching::Bypass, |_| Ok(true));
        Ok(Entries {
            catalog: self.view.entries(from, to.map_or(Bound::Unbounded, Bound::Included))?.peekable(),
            cursors: self.inventory.trees.iter().map(open).collect::<Result<_, _>>()?,
            to: to.map(<[u8]>::to_vec),
            has_failed: false,
            version: self.clone(),
        })
    }

    /// Like [`Self::entries`], with the contents in place of the pointers.
    pub fn records(self: &Arc<Self>, from: Bound<&[u8]>, to: Option<&[u8]>) -> Result<Records, StorageError> {
        Ok(Records { entries: self.entries(from, to)?, ready: VecDeque::new() })
    }
}

/// Returns the length of an entry's logical value.
pub fn value_bytes((key, stored): &Entry) -> Result<usize, StorageError> {
    if !holds_contents(key) {
        return Ok(stored.len());
    }
    Ok((Pointer::decode(key, stored)?.length as usize).saturating_sub(HEADER_BYTES + key.len()))
}

/// An iterator over the entries of the catalog and of all trees.
pub struct Entries {
    catalog: Peekable<database::Entries>,
    /// One for each tree.
    cursors: Vec<Cursor>,
    to: Option<Vec<u8>>,
    has_failed: bool,
    version: Arc<Version>,
}

impl Iterator for Entries {
    type Item = Result<Entry, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_failed {
            let current = self.cursors.iter().enumerate().filter_map(|(at, cursor)| Some((cursor.entry()?, at)));
            let first = current.min_by_key(|((key, _), _)| *key);
            let first = first.filter(|((key, _), _)| self.to.as_deref().is_none_or(|to| *key <= to));
            let Some(((key, value), at)) = first else { return self.catalog.next() };
            if let Some(entry) = self.catalog.next_if(|it| it.as_ref().map_or(true, |(other, _)| &other[..] < key)) {
                return Some(entry);
            }
            let tree = &self.version.inventory.trees[at];
            let entry = tree.live(value).map(|value| (key.to_vec(), Bytes::copy_from_slice(value)));
            if let Err(error) = self.cursors[at].advance(&self.version.blocks, &tree.levels) {
                self.has_failed = true;
                return Some(Err(error));
            }
            if entry.is_some() {
                return entry.map(Ok);
            }
        }
        None
    }
}

/// An iterator over records in key order. It continues after a damaged value, and ends after any other error.
pub struct Records {
    entries: Entries,
    ready: VecDeque<Result<Entry, StorageError>>,
}

impl Records {
    /// Reads the next record, or the next consecutive records that hold contents.
    fn fill(&mut self) {
        let mut pointers = Vec::new();
        let mut bytes = 0;
        let mut other = None;
        let batch_bytes = self.entries.version.files.settings.batch_bytes as u64;
        while other.is_none() && pointers.len() < BATCH_RECORDS_MAX && bytes < batch_bytes {
            match self.entries.next() {
                Some(Ok((key, stored))) if holds_contents(&key) => match Pointer::decode(&key, &stored) {
                    Ok(pointer) => {
                        bytes += u64::from(pointer.length);
                        pointers.push((key, pointer));
                    }
                    Err(error) => other = Some(Err(error)),
                },
                Some(entry) => other = Some(entry),
                None => break,
            }
        }
        let wanted: Vec<_> = pointers.iter().map(|(key, pointer)| (&key[..], *pointer)).collect();
        let values = read_values(&self.entries.version.files, &wanted);
        self.ready.extend(pointers.into_iter().zip(values).map(|((key, _), value)| value.map(|value| (key, value))));
        self.ready.extend(other);
    }
}

impl Iterator for Records {
    type Item = Result<(Vec<u8>, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.is_empty() {
            self.fill();
        }
        self.ready.pop_front()
    }
}
