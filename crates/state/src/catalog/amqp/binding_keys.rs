//! Finds the bindings of one exchange by their keys.
//!
//! The sorted keys also serve as a trie of words, so a long pattern takes no more memory than its text. A node of that trie is
//! a **path**: a prefix of a key, with a dot after each word.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use restante_proto::Id;

use crate::entry::work::WorkBudget;

/// The ids of the bindings, by the paths of their keys.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct BindingKeys(BTreeMap<String, BTreeSet<Id>>);

/// The empty key has no words, so `*` does not match it.
fn path_of(key: &str) -> String {
    if key.is_empty() { String::new() } else { [key, "."].concat() }
}

impl BindingKeys {
    pub fn insert(&mut self, key: &str, id: Id) {
        self.0.entry(path_of(key)).or_default().insert(id);
    }

    pub fn remove(&mut self, key: &str, id: Id) {
        let path = path_of(key);
        if self.0.get_mut(&path).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.0.remove(&path);
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Id> {
        self.0.values().flatten()
    }

    pub fn equal_to(&self, key: &str) -> impl Iterator<Item = &Id> + use<'_> {
        self.0.get(&path_of(key)).into_iter().flatten()
    }

    /// The bindings whose patterns match `key`. The result is incomplete if `work` is spent.
    ///
    /// All patterns advance together, so a node is visited at most once per word, however many `#` precede it.
    pub fn matching(&self, key: &str, work: &mut WorkBudget) -> impl Iterator<Item = &Id> + use<'_> {
        let mut nodes = BTreeSet::new();
        let mut buffer = String::new();
        self.enter(Some(""), &mut nodes, &mut buffer);
        work.spend(nodes.len() as u64);
        for word in key.split('.').filter(|_| !key.is_empty()) {
            for node in std::mem::take(&mut nodes) {
                if work.is_spent() {
                    break;
                }
                let before = nodes.len();
                let repeated = (node == "#." || node.ends_with(".#.")).then_some(node);
                for next in [repeated, self.child(node, word, &mut buffer), self.child(node, "*", &mut buffer)] {
                    self.enter(next, &mut nodes, &mut buffer);
                }
                work.spend((1 + word.len() / 256 + nodes.len() - before) as u64);
            }
        }
        nodes.into_iter().filter_map(|node| self.0.get(node)).flatten()
    }

    /// Adds a node to `nodes`, with those that follow it if `#` stands for no word.
    fn enter<'a>(&'a self, mut next: Option<&'a str>, nodes: &mut BTreeSet<&'a str>, buffer: &mut String) {
        while let Some(node) = next
            && nodes.insert(node)
        {
            next = self.child(node, "#", buffer);
        }
    }

    fn child(&self, node: &str, word: &str, buffer: &mut String) -> Option<&str> {
        buffer.clear();
        buffer.extend([node, word, "."]);
        let (path, _) = self.0.range::<str, _>((Bound::Included(buffer.as_str()), Bound::Unbounded)).next()?;
        path.get(..buffer.len()).filter(|prefix| *prefix == buffer.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units_to_match(patterns: impl Iterator<Item = String>, key: &str, matches: usize) -> u64 {
        let mut keys = BindingKeys::default();
        let mut work = WorkBudget::of(u64::MAX);
        patterns.zip(0..).for_each(|(pattern, id)| keys.insert(&pattern, Id(id)));
        assert_eq!(keys.matching(key, &mut work).count(), matches);
        work.spent()
    }

    #[test]
    fn work_does_not_grow_with_unrelated_patterns() {
        let units = |count| units_to_match((0..count).map(|id| format!("user.{id}.#")), "user.0.login", 1);
        assert_eq!(units(1), units(1000));
    }

    #[test]
    fn work_is_not_exponential_in_wildcards() {
        let pattern = "#.a.".repeat(60) + "b";
        let key = "a.".repeat(120) + "c";
        assert!(units_to_match(std::iter::once(pattern), &key, 0) <= 2 * 121 * 121);
    }
}
