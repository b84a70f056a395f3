//! Finds the bindings of a headers exchange by the headers of a message.
//!
//! The index is a trie. A binding with `x-match: all` is the path of its compared arguments, in the order of their names. One with
//! `any` has a path of length one for each argument. A search follows only the paths that the message has, so its work does not
//! grow with the bindings that want other values.
//!
//! A node is identified by the hash of its path. A collision only adds a candidate, which the router compares in full.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::Id;
use restante_proto::routing::{Arguments, Value};
use restante_proto::wire::frame;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::entry::work::WorkBudget;

/// The node of the empty path.
const ROOT: u64 = 0;
/// Hashing this many bytes of a header takes one unit of work.
const HASHED_BYTES_PER_UNIT: u64 = 256;

/// The headers that a message needs to match a binding, sorted by name. AMQP's void value matches any value.
pub(crate) type HeaderPath<'a> = Vec<(&'a String, &'a Value)>;

#[derive(Debug, Default, PartialEq)]
struct Node {
    /// Number of paths that lead through it or end at it.
    paths: u64,
    /// The bindings with a path that ends at it.
    bindings: BTreeSet<Id>,
}

/// The ids of the bindings, by the headers that they match.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct BindingHeaders(BTreeMap<u64, Node>);

fn edge(name: &str, value: &Value) -> u64 {
    xxh3_64(&frame::encode(&(name, value)))
}

fn child(node: u64, edge: u64) -> u64 {
    xxh3_64_with_seed(&edge.to_le_bytes(), node)
}

/// The nodes of a path, from the root on.
fn nodes_of(path: &HeaderPath<'_>) -> Vec<u64> {
    let mut nodes = vec![ROOT];
    for (index, (name, value)) in path.iter().enumerate() {
        nodes.push(child(nodes[index], edge(name, value)));
    }
    nodes
}

impl BindingHeaders {
    pub fn insert(&mut self, path: &HeaderPath<'_>, id: Id) {
        for (depth, hash) in nodes_of(path).into_iter().enumerate() {
            let node = self.0.entry(hash).or_default();
            node.paths += 1;
            node.bindings.extend((depth == path.len()).then_some(id));
        }
    }

    pub fn remove(&mut self, path: &HeaderPath<'_>, id: Id) {
        for hash in nodes_of(path) {
            let Some(node) = self.0.get_mut(&hash) else { continue };
            node.paths -= 1;
            node.bindings.remove(&id);
            if node.paths == 0 {
                self.0.remove(&hash);
            }
        }
    }

    /// The bindings that may match a message with the header `table`. The result is incomplete if `work` is spent.
    pub fn matching(&self, table: &Arguments, work: &mut WorkBudget) -> BTreeSet<Id> {
        let mut reached = vec![ROOT];
        for (name, value) in table {
            let bytes = name.len() + if let Value::Text(text) | Value::Other(_, text) = value { text.len() } else { 0 };
            work.spend(reached.len() as u64 + bytes as u64 / HASHED_BYTES_PER_UNIT);
            if work.is_spent() {
                break;
            }
            let edges = [Some(edge(name, &Value::Void)), (*value != Value::Void).then(|| edge(name, value))];
            for index in 0..reached.len() {
                let node = reached[index];
                let children = edges.into_iter().flatten().map(|edge| child(node, edge));
                reached.extend(children.filter(|child| self.0.contains_key(child)));
            }
        }
        reached.iter().filter_map(|node| self.0.get(node)).flat_map(|node| &node.bindings).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(tenant: u64) -> Arguments {
        [("kind", "order".to_owned()), ("tenant", tenant.to_string())]
            .into_iter()
            .map(|(name, text)| (name.to_owned(), Value::Text(text)))
            .collect()
    }

    fn index_of(tenants: u64) -> BindingHeaders {
        let mut index = BindingHeaders::default();
        (0..tenants).for_each(|tenant| index.insert(&table(tenant).iter().collect(), Id(tenant)));
        index
    }

    #[test]
    fn work_does_not_grow_with_bindings_that_want_other_values() {
        let units = |tenants| {
            let mut work = WorkBudget::of(u64::MAX);
            assert_eq!(index_of(tenants).matching(&table(1), &mut work), BTreeSet::from([Id(1)]));
            work.spent()
        };
        assert_eq!(units(2), units(2000));
    }

    #[test]
    fn removing_a_binding_leaves_the_index_of_the_others() {
        let mut index = index_of(3);
        index.remove(&table(2).iter().collect(), Id(2));
        assert_eq!(index, index_of(2));
    }
}
