//! An ordered map that lives in the checkpoint and keeps only its recent changes in memory.
//!
//! A read consults the changes first and then the [`RecordStore`](crate::RecordStore). A row that is inserted and
//! removed between two checkpoints never reaches the disk. Where a row is has no influence on any result.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::io;
use std::ops::ControlFlow;

use bytes::Bytes;
use restante_proto::records::Change;
use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::records::{self, BadRecord, Kind};
use super::store::SharedStore;

/// Approximate memory of one changed row, including its share of the map and of a flush, in bytes.
pub(crate) const CHANGED_ROW_BYTES: u64 = 320;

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

/// A map from `N` numbers to a row.
#[derive(Debug)]
pub(crate) struct Table<const N: usize, V> {
    store: SharedStore,
    changed: FxHashMap<[u64; N], Changed<V>>,
    /// The keys of the changed rows that are not removed, if [`Row::ORDERED`].
    order: BTreeSet<[u64; N]>,
    summary: Summary,
    /// Number of changed rows that are not removed. If that is all rows, no read needs the store.
    in_memory: u64,
    /// For each range that [`Table::first_in`] has searched since the last flush: no row in it that is only in the
    /// store precedes this key. `None` if there is no such row.
    stored_from: FxHashMap<[[u64; N]; 2], Option<[u64; N]>>,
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
            summary,
            in_memory: 0,
            stored_from: FxHashMap::default(),
        }
    }
}

impl<const N: usize, V: Row> Table<N, V> {
    pub fn len(&self) -> u64 {
        self.summary.rows
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn changed_bytes(&self) -> u64 {
        self.changed.len() as u64 * CHANGED_ROW_BYTES
    }

    fn is_all_in_memory(&self) -> bool {
        self.in_memory == self.summary.rows
    }

    pub fn get(&self, key: [u64; N]) -> io::Result<Option<Cow<'_, V>>> {
        match self.changed.get(&key) {
            Some(changed) => Ok(changed.value.as_ref().map(Cow::Borrowed)),
            None if self.is_all_in_memory() => Ok(None),
            None => Ok(read(&self.store, key)?.and_then(|stored| stored.value).map(Cow::Owned)),
        }
    }

    pub fn get_mut(&mut self, key: [u64; N]) -> io::Result<Option<&mut V>> {
        let is_all_in_memory = self.is_all_in_memory();
        let changed = match self.changed.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if is_all_in_memory => return Ok(None),
            Entry::Vacant(entry) => match read(&self.store, key)? {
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
        (changed.value, changed.taken) = (Some(value), false);
        self.order.extend(V::ORDERED.then_some(key));
        self.summary.rows = self.summary.rows.saturating_add(1);
        self.in_memory += 1;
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
            Entry::Vacant(entry) => read(&self.store, key)?.and_then(|stored| entry.insert(stored).value.take()),
        };
        if V::ORDERED {
            self.order.remove(&key);
        }
        self.summary.rows = self.summary.rows.saturating_sub(u64::from(removed.is_some()));
        self.in_memory -= u64::from(was_in_memory && removed.is_some());
        Ok(removed)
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
        let ([from, to], mut stored) = ([from, to].map(|ids| records::key(V::KIND, &ids)), Ok(None));
        self.store.scan(&from, &to, &mut |key, value| {
            stored = records::ids_of(key).and_then(|key| match self.changed.contains_key(&key) {
                true => Ok(None),
                false => Ok(Some((key, records::decode_all(value)?))),
            });
            if matches!(stored, Ok(None)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        stored.map_err(unreadable)
    }

    /// The table's current summary. Takes time proportional to the number of changed rows.
    pub fn summary(&self) -> Summary {
        let checksum = self.changed.iter().fold(self.summary.checksum, |sum, (key, changed)| {
            sum.wrapping_sub(changed.counted)
                .wrapping_add(changed.value.as_ref().map_or(0, |value| hash_row(key, value)))
        });
        Summary { checksum, ..self.summary }
    }

    /// Appends the changes since the last durable flush, in key order, and returns the summary that includes them.
    pub fn take_changes(&mut self, out: &mut Vec<Change>) -> Summary {
        let mut rows: Vec<_> = self.changed.iter_mut().collect();
        rows.sort_unstable_by_key(|(key, _)| **key);
        for (key, changed) in rows {
            let key = records::key(V::KIND, key);
            let head = changed.value.as_ref().map(records::encode);
            let hash = head.as_ref().map_or(0, |head| records::hash(&key, head));
            self.summary.checksum = self.summary.checksum.wrapping_sub(changed.counted).wrapping_add(hash);
            (changed.counted, changed.may_be_stored, changed.taken) = (hash, true, true);
            out.push(match head {
                Some(head) => Change::Put { key, head, content: Bytes::new() },
                None => Change::Remove { key },
            });
        }
        self.summary
    }

    /// Drops the rows from memory that have not changed since they were last taken.
    pub fn changes_durable(&mut self) {
        self.changed.retain(|_, changed| !changed.taken);
        self.changed.shrink_to_fit();
        self.order.retain(|key| self.changed.contains_key(key));
        self.in_memory = self.changed.values().filter(|changed| changed.value.is_some()).count() as u64;
        self.stored_from = FxHashMap::default();
    }
}

/// What a row contributes to the checksum of its table.
pub(crate) fn hash_row<V: Row>(key: &[u64], value: &V) -> u64 {
    records::hash(&records::key(V::KIND, key), &records::encode(value))
}

/// Reads a row from the store.
fn read<const N: usize, V: Row>(store: &SharedStore, key: [u64; N]) -> io::Result<Option<Changed<V>>> {
    let key = records::key(V::KIND, &key);
    let Some(bytes) = store.get(&key)? else { return Ok(None) };
    let value = Some(records::decode_all(&bytes).map_err(unreadable)?);
    Ok(Some(Changed { value, counted: records::hash(&key, &bytes), may_be_stored: true, taken: false }))
}

fn unreadable(error: BadRecord) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::index::store::MemoryStore;

    impl Row for u8 {
        const KIND: Kind = Kind::Run;
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_whatever_is_flushed(steps in prop::collection::vec((0..8u8, 0..6u64, any::<u8>()), 0..80)) {
            let store = Arc::new(MemoryStore::default());
            let mut table = Table::<1, u8>::open(SharedStore(store.clone()), Summary::default());
            let (mut map, mut flush) = (BTreeMap::new(), None);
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
