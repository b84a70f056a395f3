//! A map of bounded size, for tables whose keys strangers choose.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

/// A table keeps at least this many of its newest entries, and at most twice as many.
pub(super) const ENTRIES_KEPT: usize = 8192;

/// A key of fixed size.
pub(super) type Key = [u8; 32];

/// The key for a list of strings. Different lists have different keys.
pub(super) fn key_of(parts: &[&[u8]]) -> Key {
    let add = |hasher: Sha256, part: &&[u8]| hasher.chain_update((part.len() as u64).to_le_bytes()).chain_update(part);
    parts.iter().fold(Sha256::new(), add).finalize().into()
}

/// The most recently inserted entries.
pub(super) struct Recent<V> {
    new: BTreeMap<Key, V>,
    old: BTreeMap<Key, V>,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self { new: BTreeMap::new(), old: BTreeMap::new() }
    }
}

impl<V> Recent<V> {
    pub fn get(&self, key: &Key) -> Option<&V> {
        self.new.get(key).or_else(|| self.old.get(key))
    }

    pub fn get_mut(&mut self, key: &Key) -> Option<&mut V> {
        self.new.get_mut(key).or_else(|| self.old.get_mut(key))
    }

    pub fn remove(&mut self, key: &Key) -> Option<V> {
        self.new.remove(key).or(self.old.remove(key))
    }

    pub fn insert(&mut self, key: Key, value: V) {
        self.new.insert(key, value);
        if self.new.len() >= ENTRIES_KEPT {
            self.old = std::mem::take(&mut self.new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_newest_entries_in_bounded_memory() {
        let key = |number: usize| key_of(&[&number.to_le_bytes()]);
        let mut table = Recent::default();
        let count = 3 * ENTRIES_KEPT + 5;
        (0..count).for_each(|number| table.insert(key(number), number));
        assert!((count - ENTRIES_KEPT..count).all(|number| table.get(&key(number)) == Some(&number)));
        assert!(table.new.len() + table.old.len() <= 2 * ENTRIES_KEPT);
    }

    #[test]
    fn keys_depend_on_where_parts_end() {
        assert_ne!(key_of(&[b"ab", b"c"]), key_of(&[b"a", b"bc"]));
    }
}
