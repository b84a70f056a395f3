//! Deep copies of a directory tree, including its unsynced state.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{Change, Directory, DirectoryNode, FileNode, Node};

/// Copies the tree under `root` and counts its files in `used`. A node that is referenced several times is copied once
/// and stays shared.
pub(in crate::env::disk) fn copy(root: &DirectoryNode, used: Arc<AtomicU64>) -> DirectoryNode {
    TreeCopier { used, files: FxHashMap::default(), directories: FxHashMap::default() }.directory(root)
}

/// Maps the address of each original node to its copy.
struct TreeCopier {
    used: Arc<AtomicU64>,
    files: FxHashMap<*const FileNode, Arc<FileNode>>,
    directories: FxHashMap<*const Mutex<Directory>, DirectoryNode>,
}

impl TreeCopier {
    fn directory(&mut self, original: &DirectoryNode) -> DirectoryNode {
        if let Some(copy) = self.directories.get(&Arc::as_ptr(original)) {
            return copy.clone();
        }
        let copy = DirectoryNode::default();
        self.directories.insert(Arc::as_ptr(original), copy.clone());
        let (now, durable, pending) = {
            let original = original.lock();
            (original.current.clone(), original.durable.clone(), original.pending.clone())
        };
        let now = self.names(now);
        let durable = self.names(durable);
        let pending = pending.into_iter().map(|change| self.change(change)).collect();
        *copy.lock() = Directory { current: now, durable, pending };
        copy
    }

    fn names(&mut self, names: BTreeMap<String, Node>) -> BTreeMap<String, Node> {
        names.into_iter().map(|(name, node)| (name, self.node(&node))).collect()
    }

    fn change(&mut self, change: Change) -> Change {
        let names = change.names.into_iter().map(|(name, node)| (name, node.map(|node| self.node(&node)))).collect();
        let after = change.depends_on.map(|(directory, name, node)| {
            let directory = directory.upgrade().map_or_else(Weak::new, |it| Arc::downgrade(&self.directory(&it)));
            (directory, name, self.node(&node))
        });
        Change { names, depends_on: after }
    }

    fn node(&mut self, original: &Node) -> Node {
        match original {
            Node::Directory(original) => Node::Directory(self.directory(original)),
            Node::File(original) => {
                let copy = self.files.entry(Arc::as_ptr(original)).or_insert_with(|| {
                    let copy = FileNode::new(self.used.clone());
                    copy.change(|content| content.clone_from(&original.content.lock()));
                    copy
                });
                Node::File(copy.clone())
            }
        }
    }
}
