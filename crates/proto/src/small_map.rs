//! An ordered map that holds a single entry without allocating.
//!
//! A [`BTreeMap`] allocates room for 11 entries with its first, and most clients have one subscription and one producer.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::iter::Chain;
use std::ops::{Range, RangeBounds};
use std::{fmt, mem, option};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A map with the order, the encoding and the complexity of a [`BTreeMap`].
#[derive(Clone, PartialEq, Eq)]
pub struct SmallMap<K, V>(Entries<K, V>);

#[derive(Clone, PartialEq, Eq)]
enum Entries<K, V> {
    One(K, V),
    /// Never has exactly one entry, so that equal maps have the same variant.
    Tree(BTreeMap<K, V>),
}

/// The inline entry, or the entries that the tree's iterator `I` yields.
pub type Iter<'a, K, V, I = btree_map::Iter<'a, K, V>> = Chain<option::IntoIter<(&'a K, &'a V)>, I>;

impl<K, V> SmallMap<K, V> {
    /// Returns an empty map.
    pub const fn new() -> Self {
        Self(Entries::Tree(BTreeMap::new()))
    }

    /// The tree that holds the entries, unless there is exactly one.
    pub fn as_tree(&self) -> Option<&BTreeMap<K, V>> {
        if let Entries::Tree(tree) = &self.0 { Some(tree) } else { None }
    }

    fn inline(&self) -> Option<(&K, &V)> {
        if let Entries::One(key, value) = &self.0 { Some((key, value)) } else { None }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.as_tree().map_or(1, BTreeMap::len)
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The entries, in key order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        self.inline().into_iter().chain(self.as_tree().map(BTreeMap::iter).unwrap_or_default())
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// The values, in key order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    /// The value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match &self.0 {
            Entries::One(own, value) => (own.borrow() == key).then_some(value),
            Entries::Tree(tree) => tree.get(key),
        }
    }

    /// Whether `key` has a value.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    /// The entries whose keys are in `range`, in order.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V, btree_map::Range<'_, K, V>>
    where
        K: Borrow<Q>,
    {
        let inline = self.inline().filter(|&(key, _)| range.contains::<Q>(key.borrow()));
        inline.into_iter().chain(self.as_tree().map(|tree| tree.range(range)).unwrap_or_default())
    }

    /// Sets the value of `key`, and returns its previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match &mut self.0 {
            Entries::One(own, previous) if *own == key => return Some(mem::replace(previous, value)),
            Entries::One(..) => self.0 = Entries::Tree(mem::take(self).into_iter().chain([(key, value)]).collect()),
            Entries::Tree(tree) if tree.is_empty() => self.0 = Entries::One(key, value),
            Entries::Tree(tree) => return tree.insert(key, value),
        }
        None
    }

    /// Removes `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.remove_entry(key).map(|(_, value)| value)
    }

    /// Removes `key`, and returns its entry.
    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Entries::Tree(tree) = &mut self.0 else {
            return if self.contains_key(key) { mem::take(self).into_iter().next() } else { None };
        };
        let removed = tree.remove_entry(key);
        *self = mem::take(tree).into();
        removed
    }

    /// Removes the entries whose keys are in `range`, and passes them to `removed` in order.
    pub fn remove_range(&mut self, range: Range<K>, removed: impl FnMut((K, V))) {
        match &mut self.0 {
            Entries::One(key, _) if range.contains(key) => mem::take(self).into_iter().for_each(removed),
            Entries::One(..) => {}
            Entries::Tree(tree) => {
                tree.extract_if(range, |_, _| true).for_each(removed);
                *self = mem::take(tree).into();
            }
        }
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> From<BTreeMap<K, V>> for SmallMap<K, V> {
    fn from(tree: BTreeMap<K, V>) -> Self {
        if tree.len() > 1 {
            return Self(Entries::Tree(tree));
        }
        tree.into_iter().next().map_or_else(Self::new, |(key, value)| Self(Entries::One(key, value)))
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        BTreeMap::from_iter(entries).into()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SmallMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| _ = self.insert(key, value));
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type Item = (K, V);
    type IntoIter = Chain<option::IntoIter<(K, V)>, btree_map::IntoIter<K, V>>;

    fn into_iter(self) -> Self::IntoIter {
        let (inline, tree) = match self.0 {
            Entries::One(key, value) => (Some((key, value)), BTreeMap::new()),
            Entries::Tree(tree) => (None, tree),
        };
        inline.into_iter().chain(tree)
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Serialize, V: Serialize> Serialize for SmallMap<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self)
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SmallMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        BTreeMap::<K, V>::deserialize(from).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_and_encodes_like_a_btree_map() {
        // Every sequence of four steps, each one of three operations on one of three keys.
        for steps in 0..9_u32.pow(4) {
            let mut map = SmallMap::<u32, u32>::new();
            let mut tree = BTreeMap::new();
            for index in 0..4 {
                let step = steps / 9_u32.pow(index) % 9;
                let key = step % 3;
                match step / 3 {
                    0 => assert_eq!(map.insert(key, index), tree.insert(key, index)),
                    1 => assert_eq!(map.remove(&key), tree.remove(&key)),
                    _ => {
                        let mut removed = Vec::new();
                        map.remove_range(key..key + 2, |entry| removed.push(entry));
                        assert!(tree.extract_if(key..key + 2, |_, _| true).eq(removed));
                    }
                }
                assert_eq!((map.len(), map.get(&1)), (tree.len(), tree.get(&1)));
                assert_eq!(map.as_tree().is_none(), tree.len() == 1);
                assert!(map.range(1..).eq(tree.range(1..)) && map.keys().rev().eq(tree.keys().rev()));
            }
            let encoded = postcard::to_allocvec(&tree).unwrap();
            assert_eq!(postcard::to_allocvec(&map).unwrap(), encoded);
            assert_eq!(postcard::from_bytes::<SmallMap<u32, u32>>(&encoded).unwrap(), map);
            assert!(map.into_iter().eq(tree));
        }
    }
}
