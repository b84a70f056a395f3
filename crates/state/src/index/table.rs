//! An ordered map that lives in the checkpoint and keeps only its recent changes in memory.
//!
//! A read consults the changes first and then the [`RecordStore`](crate::RecordStore). A row that is inserted and
//! removed between two checkpoints never reaches the disk. Where a row is has no influence on any result.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use rangemap::RangeSet;
use restante_proto::storage::records::{Change, PackedRecords};
use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::records::{self, BadRecord, Kind, RowKey};
use super::store::SharedStore;

/// Approximate memory of one changed row, including its share of the map and of a flush, in bytes.
pub(crate) const CHANGED_ROW_BYTES: u64 = 320;

/// A scan adds a key range to `Table::gaps` if it has skipped at least this many deleted or overwritten rows.
const GAP_ROWS_MIN: usize = 3;

/// The value type of a table.
pub(crate) trait Row: Clone + Serialize + DeserializeOwned {
    /// The kind of its checkpoint records.
    const KIND: Kind;
    /// Whether the table is searched with [`Table::first`]. Keeping the order makes every change slower.
    const ORDERED: bool = true;
}

/// The number of rows in a table, and the wrapping sum of their [`records::hash`]es.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub rows: u64,
    pub checksum: u64,
}

/// A row that may differ from the checkpoint.
#[derive(Debug)]
struct Changed<V> {
    /// `None` if the row was removed.
    value: Option<V>,
    /// What the row contributes to the table's checksum. Rows are hashed when they are flushed, not when they change.
    counted: u64,
    /// Whether the checkpoint may have a record for the key. A failed flush may still have taken effect.
    may_be_stored: bool,
    /// Whether the last flush has this version of the row.
    taken: bool,
}

impl<V> Changed<V> {
    /// A row as it is in the checkpoint, where its hash is `counted`.
    fn stored(counted: u64, value: V) -> Self {
        Self { value: Some(value), counted, may_be_stored: true, taken: false }
    }
}

/// A map from `N` numbers to a row.
#[derive(Debug)]
pub(crate) struct Table<const N: usize, V> {
    store: SharedStore,
    changed: FxHashMap<[u64; N], Changed<V>>,
    /// The keys of the changed rows that are not removed, if [`Row::ORDERED`].
    order: BTreeSet<[u64; N]>,
    /// The new rows that were given to the last flush, in key order, until it is durable. They count as stored.
    written: Vec<([u64; N], V)>,
    summary: Summary,
    /// Number of changed rows that are not removed. If that is all rows, no read needs the store.
    in_memory: u64,
    /// For each range that [`Table::first_in`] has searched since the last flush: no row in it that is only in the
    /// store precedes this key. `None` if there is no such row.
    stored_from: FxHashMap<[[u64; N]; 2], Option<[u64; N]>>,
    /// Key ranges whose rows on disk are all deleted or overwritten in memory. Scans skip these ranges; otherwise a bulk
    /// deletion would read the same deleted rows again and again, in quadratic time.
    gaps: Mutex<RangeSet<[u64; N]>>,
    /// Holds the row that is being encoded.
    scratch: Vec<u8>,
}

impl<const N: usize, V> Default for Table<N, V> {
    fn default() -> Self {
        Self::open(SharedStore::default(), Summary::default())
    }
}

impl<const N: usize, V> Table<N, V> {
    /// Opens the table whose records are in `store`.
    pub fn open(store: SharedStore, summary: Summary) -> Self {
        Self {
            store,
            changed: FxHashMap::default(),
            order: BTreeSet::new(),
            written: Vec::new(),
            summary,
            in_memory: 0,
            stored_from: FxHashMap::default(),
            gaps: Mutex::default(),
            scratch: Vec::new(),
        }
    }
}

impl<const N: usize, V: Row> Table<N, V> {
    pub fn len(&self) -> u64 {
        self.summary.rows
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn changed_bytes(&self) -> u64 {
        (self.changed.len() + self.written.len()) as u64 * CHANGED_ROW_BYTES
    }

    fn is_all_in_memory(&self) -> bool {
        self.in_memory == self.summary.rows
    }

    pub fn get(&self, key: [u64; N]) -> io::Result<Option<Cow<'_, V>>> {
        match self.changed.get(&key) {
            Some(changed) => Ok(changed.value.as_ref().map(Cow::Borrowed)),
            None if self.is_all_in_memory() => Ok(None),
            None => Ok(read(&self.store, &self.written, key)?.and_then(|stored| stored.value).map(Cow::Owned)),
        }
    }

    pub fn get_mut(&mut self, key: [u64; N]) -> io::Result<Option<&mut V>> {
        let is_all_in_memory = self.is_all_in_memory();
        let changed = match self.changed.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_all_in_memory => return Ok(None),
            Entry::Vacant(entry) => match read(&self.store, &self.written, key)? {
                Some(stored) => {
                    self.order.extend(V::ORDERED.then_some(key));
                    self.in_memory += 1;
                    entry.insert(stored)
                }
                None => return Ok(None),
            },
        };
        changed.taken = false;
        Ok(changed.value.as_mut())
    }

    /// Adds a row without reading the store. The table must have no row at `key`.
    pub fn insert(&mut self, key: [u64; N], value: V) {
        let changed =
            self.changed.entry(key).or_insert(Changed { value: None, counted: 0, may_be_stored: false, taken: false });
        changed.value = Some(value);
        changed.taken = false;
        self.order.extend(V::ORDERED.then_some(key));
        self.summary.rows = self.summary.rows.saturating_add(1);
        self.in_memory += 1;
    }

    /// Adds or replaces a row.
    pub fn put(&mut self, key: [u64; N], value: V) -> io::Result<()> {
        match self.get_mut(key)? {
            Some(row) => *row = value,
            None => self.insert(key, value),
        }
        Ok(())
    }

    pub fn remove(&mut self, key: [u64; N]) -> io::Result<Option<V>> {
        let is_all_in_memory = self.is_all_in_memory();
        let entry = self.changed.entry(key);
        let was_in_memory = matches!(entry, Entry::Occupied(_));
        let removed = match entry {
            Entry::Vacant(_) if is_all_in_memory => return Ok(None),
            Entry::Occupied(entry) if !entry.get().may_be_stored => entry.remove().value,
            Entry::Occupied(entry) => {
                let changed = entry.into_mut();
                changed.taken = false;
                changed.value.take()
            }
            Entry::Vacant(entry) => {
                read(&self.store, &self.written, key)?.and_then(|stored| entry.insert(stored).value.take())
            }
        };
        if V::ORDERED {
            self.order.remove(&key);
        }
        self.summary.rows = self.summary.rows.saturating_sub(u64::from(removed.is_some()));
        self.in_memory -= u64::from(was_in_memory && removed.is_some());
        Ok(removed)
    }

    /// Like [`Self::remove`], for a row that is known to be `value`. It does not read the store.
    pub fn remove_known(&mut self, key: [u64; N], value: &V) -> io::Result<()> {
        let Entry::Vacant(entry) = self.changed.entry(key) else { return self.remove(key).map(drop) };
        let counted = hash_row(V::KIND, key, value, &mut self.scratch);
        entry.insert(Changed { value: None, counted, may_be_stored: true, taken: false });
        self.summary.rows = self.summary.rows.saturating_sub(1);
        Ok(())
    }

    /// The first row with a key in `from..=to`.
    pub fn first(&self, from: [u64; N], to: [u64; N]) -> io::Result<Option<([u64; N], Cow<'_, V>)>> {
        self.first_with(from, to, |_, _| false)
    }

    /// Like [`Self::first`], but skips the store if `is_first` can tell from a changed row that none precedes it.
    pub fn first_with(
        &self,
        from: [u64; N],
        to: [u64; N],
        is_first: impl FnOnce([u64; N], &V) -> bool,
    ) -> io::Result<Option<([u64; N], Cow<'_, V>)>> {
        if from > to || self.summary.rows == 0 {
            return Ok(None);
        }
        debug_assert!(V::ORDERED);
        let changed = self.order.range(from..).next().filter(|key| **key <= to);
        let changed = changed.and_then(|key| Some((*key, self.changed.get(key)?.value.as_ref()?)));
        let mut stored = None;
        if !self.is_all_in_memory() && !changed.is_some_and(|(key, value)| is_first(key, value)) {
            stored = self.first_stored(from, changed.map_or(to, |(key, _)| key))?;
        }
        let stored = stored.map(|(key, value)| (key, Cow::Owned(value)));
        Ok(stored.or(changed.map(|(key, value)| (key, Cow::Borrowed(value)))))
    }

    /// Like [`Self::first`], for a range that is searched again and again with the same bounds. It passes over each
    /// removed row of the store only once.
    pub fn first_in(&mut self, from: [u64; N], to: [u64; N]) -> io::Result<Option<([u64; N], V)>> {
        let changed = self.order.range(from..=to).next().copied();
        if !self.is_all_in_memory()
            && let Some(start) = self.stored_from.get(&[from, to]).copied().unwrap_or(Some(from))
            && changed.is_none_or(|changed| start < changed)
        {
            let stored = self.first_stored(start, to)?;
            self.stored_from.insert([from, to], stored.as_ref().map(|(key, _)| *key));
            if stored.as_ref().is_some_and(|(key, _)| changed.is_none_or(|changed| *key < changed)) {
                return Ok(stored);
            }
        }
        Ok(changed.and_then(|key| Some((key, self.changed.get(&key)?.value.clone()?))))
    }

    /// The first row in `from..=to` that has not changed since it was stored.
    fn first_stored(&self, from: [u64; N], to: [u64; N]) -> io::Result<Option<([u64; N], V)>> {
        let written = self.written[self.written.partition_point(|(key, _)| *key < from)..].iter();
        let written = written.take_while(|(key, _)| *key <= to).find(|(key, _)| !self.changed.contains_key(key));
        let to = written.map_or(to, |(key, _)| *key);
        let mut gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let mut stored = Ok(None);
        let mut passed = 0;
        let mut last_passed = from;
        let mut resume_at = Some(gaps.get(&from).map_or(from, |gap| gap.end));
        while let Some(start) = resume_at.take().filter(|start| *start <= to) {
            self.store.scan(&RowKey::new(V::KIND, start), &RowKey::new(V::KIND, to), &mut |key, value| {
                stored = records::ids_of(key).and_then(|key| {
                    if !self.changed.contains_key(&key) {
                        return Ok(Some((key, records::decode_all(value)?)));
                    }
                    passed += 1;
                    last_passed = key;
                    resume_at = gaps.get(&key).map(|gap| gap.end);
                    Ok(None)
                });
                match (&stored, resume_at) {
                    (Ok(None), None) => ControlFlow::Continue(()),
                    _ => ControlFlow::Break(()),
                }
            })?;
        }
        if passed >= GAP_ROWS_MIN && from < last_passed {
            gaps.insert(from..last_passed);
        }
        Ok(stored.map_err(unreadable)?.or_else(|| written.cloned()))
    }

    /// Passes the encoded rows in `from..=to` to `takes` until it declines one, or one has changed since the last durable
    /// flush. The rows that it takes leave the summary. The caller must not read them again, and must give their removal to
    /// [`Self::take_changes_with`].
    pub fn discount_stored(
        &mut self,
        from: [u64; N],
        to: [u64; N],
        mut takes: impl FnMut([u64; N], &[u8]) -> bool,
    ) -> io::Result<()> {
        if self.is_all_in_memory() {
            return Ok(());
        }
        let written = self.written.get(self.written.partition_point(|(key, _)| *key < from)).map(|(key, _)| *key);
        self.store.scan(&RowKey::new(V::KIND, from), &RowKey::new(V::KIND, to), &mut |key, value| {
            let is_unchanged =
                |ids: &[u64; N]| written.is_none_or(|first| *ids < first) && !self.changed.contains_key(ids);
            if !records::ids_of(key).is_ok_and(|ids| is_unchanged(&ids) && takes(ids, value)) {
                return ControlFlow::Break(());
            }
            self.summary.rows = self.summary.rows.saturating_sub(1);
            self.summary.checksum = self.summary.checksum.wrapping_sub(records::hash(key, value));
            ControlFlow::Continue(())
        })
    }

    /// The table's current summary. Takes time proportional to the number of changed rows.
    pub fn summary(&self) -> Summary {
        let mut scratch = Vec::new();
        let checksum = self.changed.iter().fold(self.summary.checksum, |sum, (key, changed)| {
            sum.wrapping_sub(changed.counted)
                .wrapping_add(changed.value.as_ref().map_or(0, |value| hash_row(V::KIND, *key, value, &mut scratch)))
        });
        Summary { checksum, ..self.summary }
    }

    /// Appends the changes since the last durable flush, in key order, and returns the summary that includes them.
    pub fn take_changes(&mut self, out: &mut Vec<Change>) -> Summary {
        self.take_changes_with(std::iter::empty(), out)
    }

    /// Like [`Self::take_changes`], and also writes `others`, whose keys ascend. They are new rows that were never inserted,
    /// and the removals of [discounted](Self::discount_stored) rows. That saves most of the work per row.
    pub fn take_changes_with(
        &mut self,
        others: impl Iterator<Item = ([u64; N], Option<V>)>,
        out: &mut Vec<Change>,
    ) -> Summary {
        // Rows are left here only if the last flush was lost.
        for (key, value) in std::mem::take(&mut self.written) {
            if let Entry::Vacant(entry) = self.changed.entry(key) {
                entry.insert(Changed::stored(hash_row(V::KIND, key, &value, &mut self.scratch), value));
                self.order.extend(V::ORDERED.then_some(key));
                self.in_memory += 1;
            }
        }
        let mut rows: Vec<_> = self.changed.iter_mut().map(|(key, changed)| (*key, changed)).collect();
        rows.sort_unstable_by_key(|(key, _)| *key);
        let mut rows = rows.into_iter().peekable();
        let mut others = others.peekable();
        let mut put = |key, value: Option<&V>| {
            let key = RowKey::new(V::KIND, key);
            let encoded =
                PackedRecords::push(out, &key, |buffer| value.into_iter().for_each(|it| records::put(buffer, it)));
            value.map_or(0, |_| records::hash(&key, encoded))
        };
        loop {
            if let Some((key, value)) = others.next_if(|(key, _)| rows.peek().is_none_or(|(other, _)| key < other)) {
                self.summary.checksum = self.summary.checksum.wrapping_add(put(key, value.as_ref()));
                self.summary.rows = self.summary.rows.saturating_add(value.is_some().into());
                self.written.extend(value.map(|value| (key, value)));
            } else if let Some((key, changed)) = rows.next() {
                let hash = put(key, changed.value.as_ref());
                self.summary.checksum = self.summary.checksum.wrapping_sub(changed.counted).wrapping_add(hash);
                changed.counted = hash;
                changed.may_be_stored = true;
                changed.taken = true;
            } else {
                return self.summary;
            }
        }
    }

    /// Drops the rows from memory that have not changed since they were last taken.
    pub fn changes_durable(&mut self) {
        self.changed.retain(|_, changed| !changed.taken);
        self.changed.shrink_to_fit();
        self.written = Vec::new();
        let present = || self.changed.iter().filter(|(_, changed)| changed.value.is_some()).map(|(key, _)| *key);
        self.in_memory = present().count() as u64;
        self.order = present().filter(|_| V::ORDERED).collect();
        self.stored_from = Default::default();
        self.gaps = Default::default();
    }
}

/// What a row contributes to the checksum of its table.
pub(crate) fn hash_row<const N: usize>(
    kind: Kind,
    key: [u64; N],
    value: &impl Serialize,
    scratch: &mut Vec<u8>,
) -> u64 {
    scratch.clear();
    records::put(scratch, value);
    records::hash(&RowKey::new(kind, key), scratch)
}

/// Reads a row from `written` or from the store.
fn read<const N: usize, V: Row>(
    store: &SharedStore,
    written: &[([u64; N], V)],
    key: [u64; N],
) -> io::Result<Option<Changed<V>>> {
    if let Ok(position) = written.binary_search_by_key(&key, |(key, _)| *key) {
        let value = written[position].1.clone();
        return Ok(Some(Changed::stored(hash_row(V::KIND, key, &value, &mut Vec::new()), value)));
    }
    let key = RowKey::new(V::KIND, key);
    let Some(bytes) = store.get(&key)? else { return Ok(None) };
    Ok(Some(Changed::stored(records::hash(&key, &bytes), records::decode_all(&bytes).map_err(unreadable)?)))
}

pub(super) fn unreadable(error: BadRecord) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use proptest::prelude::*;

    use super::*;
    use crate::index::store::{MemoryStore, RecordStore, RecordVisitor};

    impl Row for u8 {
        const KIND: Kind = Kind::Run;
    }

    /// Counts the records that scans visit.
    #[derive(Debug, Default)]
    struct CountingStore(MemoryStore, AtomicU64);

    impl RecordStore for CountingStore {
        fn get(&self, key: &[u8]) -> io::Result<Option<bytes::Bytes>> {
            self.0.get(key)
        }

        fn scan(&self, from: &[u8], to: &[u8], visit: RecordVisitor<'_>) -> io::Result<()> {
            self.0.scan(from, to, &mut |key, value| {
                self.1.fetch_add(1, Ordering::Relaxed);
                visit(key, value)
            })
        }
    }

    #[test]
    fn searches_pass_over_removed_rows_in_linear_time() {
        const ROWS: u64 = 1000;
        for ascends in [true, false] {
            let store = Arc::new(CountingStore::default());
            let mut changes = Vec::new();
            let mut table = Table::<1, u8>::open(SharedStore(store.clone()), Summary::default());
            (0..=ROWS).for_each(|key| table.insert([key], 0));
            table.take_changes(&mut changes);
            store.0.apply(&changes);
            table.changes_durable();
            for step in 0..ROWS {
                let (key, from, next) =
                    if ascends { (step, 0, step + 1) } else { (ROWS - 1 - step, ROWS - 1 - step, ROWS) };
                table.remove([key]).unwrap();
                assert_eq!(table.first([from], [ROWS]).unwrap().map(|(key, _)| key), Some([next]));
            }
            assert!(store.1.load(Ordering::Relaxed) < 10 * ROWS, "visited {:?} records", store.1);
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_whatever_is_flushed(steps in prop::collection::vec((0..8u8, 0..6u64, any::<u8>()), 0..80)) {
            let store = Arc::new(MemoryStore::default());
            let mut table = Table::<1, u8>::open(SharedStore(store.clone()), Summary::default());
            let mut map = BTreeMap::new();
            let mut flush = None;
            for (step, key, value) in steps {
                match step {
                    0..=2 => {
                        match table.get_mut([key]).unwrap() {
                            Some(existing) => *existing = value,
                            None => table.insert([key], value),
                        }
                        map.insert(key, value);
                    }
                    3 | 4 => assert_eq!(table.remove([key]).unwrap(), map.remove(&key)),
                    5 => drop(table.take_changes(flush.insert(Vec::new()))),
                    // A flush can take effect without being reported as durable.
                    _ => {
                        if let Some(changes) = flush.take() {
                            store.apply(&changes);
                            if step == 6 {
                                table.changes_durable();
                            }
                        }
                    }
                }
                for from in 0..6 {
                    let first = table.first([from], [4]).unwrap().map(|([key], value)| (key, *value));
                    assert_eq!(first, map.iter().map(|(k, v)| (*k, *v)).find(|(key, _)| (from..=4).contains(key)));
                    assert_eq!(table.get([from]).unwrap().as_deref(), map.get(&from));
                }
                let first = table.first_in([1], [4]).unwrap().map(|([key], value)| (key, value));
                assert_eq!(first, map.range(1..=4).next().map(|(key, value)| (*key, *value)));
                assert_eq!(table.first_in([1], [2]).unwrap().map(|([key], _)| key), map.range(1..=2).next().map(|(key, _)| *key));
                let mut fresh = Table::<1, u8>::default();
                map.iter().for_each(|(key, value)| fresh.insert([*key], *value));
                assert_eq!(table.summary(), fresh.summary());
            }
        }
    }
}
