//! Reads logical records from one commit of the checkpoint, following pointers into message segments.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::records::holds_contents;

use super::database::{Entries, RecordVisitor, RedbFile, View};
use super::error::StorageError;
use super::inventory::{Inventory, Pointer};
use super::segments::{HEADER_BYTES, READ_BYTES, Segments};

/// The most records that an iterator reads ahead.
const BATCH_RECORDS_MAX: usize = 1024;

/// A key with the value that the index has for it, which is a pointer if the key holds contents.
pub type Entry = (Vec<u8>, Bytes);

/// One commit of the checkpoint. Its pages and segments stay on disk until it is dropped.
#[derive(Debug)]
pub struct Version {
    pub view: View,
    pub index: Arc<RedbFile>,
    pub inventory: Arc<Inventory>,
    segments: Arc<Segments>,
}

impl Version {
    /// Opens the latest commit of `index`, which stored `inventory`.
    pub fn new(index: Arc<RedbFile>, inventory: Inventory, segments: &Arc<Segments>) -> Result<Self, StorageError> {
        Ok(Self { view: View::new(&index)?, index, inventory: segments.pin(inventory), segments: segments.clone() })
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.view.get(key)? {
            Some(stored) if holds_contents(key) => {
                self.segments.read_values(&[(key, Pointer::decode(key, &stored)?)]).pop().transpose()
            }
            value => Ok(value),
        }
    }

    pub fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut values = self.view.get_all(keys)?;
        let present = keys.iter().zip(&mut values).filter_map(|(key, value)| Some((&key[..], value.as_mut()?)));
        self.resolve(present)?;
        Ok(values)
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
        for ((_, _, stored), value) in wanted.into_iter().zip(self.segments.read_values(&pointers)) {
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
        let mut first_contents = None;
        self.view.scan((from, to), last, &mut |key, value| {
            if holds_contents(key) {
                first_contents = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            visit(key, value)
        })?;
        let Some(from) = first_contents else { return Ok(()) };
        for record in self.records(Bound::Included(&from[..]), Bound::Included(to))? {
            let (key, value) = record?;
            if visit(&key, &value).is_break() {
                break;
            }
            *last = Some(key);
        }
        Ok(())
    }

    pub fn records(self: &Arc<Self>, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Result<Records, StorageError> {
        Ok(Records { entries: self.view.entries(from, to)?, ready: VecDeque::new(), version: self.clone() })
    }
}

/// Returns the length of an entry's logical value.
pub fn value_bytes((key, stored): &Entry) -> Result<usize, StorageError> {
    if !holds_contents(key) {
        return Ok(stored.len());
    }
    Ok((Pointer::decode(key, stored)?.length as usize).saturating_sub(HEADER_BYTES + key.len()))
}

/// An iterator over records in key order. It continues after a damaged value and ends after a redb error.
pub struct Records {
    entries: Entries,
    ready: VecDeque<Result<Entry, StorageError>>,
    version: Arc<Version>,
}

impl Records {
    /// Reads the next record, or the next consecutive records that hold contents.
    fn fill(&mut self) {
        let (mut pointers, mut bytes, mut other) = (Vec::new(), 0, None);
        while other.is_none() && pointers.len() < BATCH_RECORDS_MAX && bytes < READ_BYTES {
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
        let values = self.version.segments.read_values(&wanted);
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
