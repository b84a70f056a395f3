//! The map that holds all of the model's data.

use std::borrow::Borrow;
use std::ops::{Deref, Index, IndexMut};

use rpds::RedBlackTreeMapSync;

/// An ordered map whose clones share their entries. Indexing panics if the key is missing.
#[derive(Debug, Clone)]
pub struct Table<K: Ord, V>(RedBlackTreeMapSync<K, V>);

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Number of entries.
    pub fn count(&self) -> u64 {
        self.0.size() as u64
    }

    /// The keys of the values that satisfy `condition`, in order.
    pub fn keys_where(&self, condition: impl Fn(&V) -> bool) -> Vec<K> {
        self.iter().filter(|(_, value)| condition(value)).map(|(key, _)| key.clone()).collect()
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key)
    }

    pub(crate) fn put(&mut self, key: K, value: V) {
        self.0.insert_mut(key, value);
    }

    pub(crate) fn take(&mut self, key: &K) -> Option<V> {
        let value = self.get(key)?.clone();
        self.0.remove_mut(key);
        Some(value)
    }

    pub(crate) fn remove_where(&mut self, condition: impl Fn(&V) -> bool) {
        for key in self.keys_where(condition) {
            self.0.remove_mut(&key);
        }
    }

    /// Changes every key and value.
    pub(crate) fn rewrite(&mut self, change: impl Fn(&mut K, &mut V)) {
        for (key, value) in std::mem::take(self).iter() {
            let mut key = key.clone();
            let mut value = value.clone();
            change(&mut key, &mut value);
            self.put(key, value);
        }
    }
}

impl<K: Ord, V> Default for Table<K, V> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<K: Ord, V> Deref for Table<K, V> {
    type Target = RedBlackTreeMapSync<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K: Ord, V> Index<&K> for Table<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.0.get(key).expect("the key is in the table")
    }
}

impl<K: Ord + Clone, V: Clone> IndexMut<&K> for Table<K, V> {
    #[track_caller]
    fn index_mut(&mut self, key: &K) -> &mut V {
        self.0.get_mut(key).expect("the key is in the table")
    }
}
