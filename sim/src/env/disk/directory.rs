//! Directory entries: the visible ones, and those that survive a power cut.

mod copy;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rand::RngExt;

use super::content::{Content, Survival};
use crate::rng::SeededRng;

pub(super) use copy::copy;

/// A file's contents, shared by its directory entries and open handles.
#[derive(Debug)]
pub(super) struct FileNode {
    pub(super) content: Mutex<Content>,
    /// Bytes in use on the whole disk.
    used: Arc<AtomicU64>,
}

impl FileNode {
    pub(super) fn new(used: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self { content: Mutex::default(), used })
    }

    /// Mutates the contents and updates the disk's usage counter.
    pub(super) fn change<R>(&self, f: impl FnOnce(&mut Content) -> R) -> R {
        let mut content = self.content.lock();
        let before = content.used_bytes();
        let value = f(&mut content);
        let after = content.used_bytes();
        // If the file shrank, the wrapped difference makes this a subtraction.
        self.used.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        value
    }
}

impl Drop for FileNode {
    fn drop(&mut self) {
        self.used.fetch_sub(self.content.get_mut().used_bytes(), Ordering::Relaxed);
    }
}

/// The target of a directory entry.
#[derive(Debug, Clone)]
pub(super) enum Node {
    File(Arc<FileNode>),
    Directory(DirectoryNode),
}

impl Node {
    /// Makes a file's contents or a directory's entries durable.
    pub(super) fn sync(&self) {
        match self {
            Self::File(file) => file.change(Content::sync),
            Self::Directory(directory) => sync(directory),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(left), Self::File(right)) => Arc::ptr_eq(left, right),
            (Self::Directory(left), Self::Directory(right)) => Arc::ptr_eq(left, right),
            _ => false,
        }
    }
}

pub(super) type DirectoryNode = Arc<Mutex<Directory>>;

#[derive(Debug, Default)]
pub(super) struct Directory {
    current: BTreeMap<String, Node>,
    durable: BTreeMap<String, Node>,
    /// Changes since the last sync, oldest first.
    pending: Vec<Change>,
}

/// An atomic change to a directory.
#[derive(Debug, Clone)]
struct Change {
    /// The new target of each name; `None` removes the entry.
    names: Vec<(String, Option<Node>)>,
    /// For a move across directories, the new entry, which must become durable first. A power cut can then leave both
    /// names, but never neither.
    depends_on: Option<(Weak<Mutex<Directory>>, String, Node)>,
}

impl Directory {
    pub(super) fn get(&self, name: &str) -> Option<Node> {
        self.current.get(name).cloned()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.current.keys().cloned().collect()
    }

    pub(super) fn set(&mut self, name: &str, node: Option<Node>) {
        self.change(Change { names: vec![(name.to_owned(), node)], depends_on: None });
    }

    fn change(&mut self, change: Change) {
        put(&mut self.current, change.names.clone());
        self.pending.push(change);
    }
}

fn put(names: &mut BTreeMap<String, Node>, changes: Vec<(String, Option<Node>)>) {
    for (name, node) in changes {
        match node {
            Some(node) => names.insert(name, node),
            None => names.remove(&name),
        };
    }
}

/// Renames an entry. Within one directory this is atomic, as on journaling file systems.
pub(super) fn rename(source: (&DirectoryNode, &str), target: (&DirectoryNode, &str), node: Node) {
    let from = (source.1.to_owned(), None);
    let to = (target.1.to_owned(), Some(node.clone()));
    if Arc::ptr_eq(source.0, target.0) {
        source.0.lock().change(Change { names: vec![to, from], depends_on: None });
    } else {
        target.0.lock().change(Change { names: vec![to], depends_on: None });
        let after = Some((Arc::downgrade(target.0), target.1.to_owned(), node));
        source.0.lock().change(Change { names: vec![from], depends_on: after });
    }
}

/// Makes the entries of `directory` durable.
pub(super) fn sync(directory: &DirectoryNode) {
    let pending = std::mem::take(&mut directory.lock().pending);
    make_durable(directory, pending);
}

/// Persists `changes` and their dependencies. Holds one directory lock at a time, since either directory may be the
/// other's ancestor.
fn make_durable(directory: &DirectoryNode, changes: Vec<Change>) {
    for change in changes {
        if let Some((target, name, node)) = change.depends_on
            && let Some(target) = target.upgrade()
        {
            let due = target.lock().take_pending_through(&name, &node);
            make_durable(&target, due);
        }
        put(&mut directory.lock().durable, change.names);
    }
}

impl Directory {
    fn take_pending_through(&mut self, name: &str, node: &Node) -> Vec<Change> {
        let holds = |change: &Change| {
            change.names.iter().any(|(n, to)| n == name && to.as_ref().is_some_and(|to| to.is_same(node)))
        };
        match self.pending.iter().position(holds) {
            Some(at) => self.pending.drain(..=at).collect(),
            None => Vec::new(),
        }
    }
}

/// Simulates a power cut. Each directory keeps a random prefix of its unsynced changes, as with a journal. Each
/// remaining file then keeps random unsynced sectors, or the `first` ones if that is set.
pub(super) fn crash(root: &DirectoryNode, first: Option<usize>, rng: &mut SeededRng) {
    let mut directories = Vec::new();
    collect(root, &mut directories);
    for directory in &directories {
        let mut pending = std::mem::take(&mut directory.lock().pending);
        let kept = match Survival::draw(rng) {
            Survival::Nothing => 0,
            Survival::Everything => pending.len(),
            Survival::Some | Survival::First(_) => rng.random_range(0..=pending.len()),
        };
        pending.truncate(kept);
        make_durable(directory, pending);
    }
    for directory in &directories {
        let mut directory = directory.lock();
        directory.current = directory.durable.clone();
    }
    crash_files(root, first, rng);
}

fn collect(directory: &DirectoryNode, found: &mut Vec<DirectoryNode>) {
    if found.iter().any(|known| Arc::ptr_eq(known, directory)) {
        return;
    }
    found.push(directory.clone());
    let below: Vec<Node> = {
        let directory = directory.lock();
        directory.current.values().chain(directory.durable.values()).cloned().collect()
    };
    for node in below {
        if let Node::Directory(node) = node {
            collect(&node, found);
        }
    }
}

fn crash_files(directory: &DirectoryNode, first: Option<usize>, rng: &mut SeededRng) {
    for node in directory.lock().current.values() {
        match node {
            Node::File(file) => {
                let tear = first.map_or_else(|| Survival::draw(rng), Survival::First);
                file.change(|content| content.crash(tear, rng));
            }
            Node::Directory(directory) => crash_files(directory, first, rng),
        }
    }
}

/// Finds the directory at `path`.
pub(super) fn directory_at(root: &DirectoryNode, path: &str) -> io::Result<DirectoryNode> {
    let mut at = root.clone();
    for name in parts(path)? {
        let next = at.lock().get(name);
        at = match next {
            Some(Node::Directory(directory)) => directory,
            Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
            None => return Err(io::ErrorKind::NotFound.into()),
        };
    }
    Ok(at)
}

/// Returns the parent directory of `path` and the last path component.
pub(super) fn parent_of<'a>(root: &DirectoryNode, path: &'a str) -> io::Result<(DirectoryNode, &'a str)> {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    if name.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "empty file name"));
    }
    parts(name)?;
    Ok((directory_at(root, parent)?, name))
}

/// Splits `path` into components, rejecting empty ones, `.` and `..`.
pub(super) fn parts(path: &str) -> io::Result<Vec<&str>> {
    if path.is_empty() {
        return Ok(Vec::new());
    }
    let parts: Vec<&str> = path.split('/').collect();
    if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "path escapes the data directory"));
    }
    Ok(parts)
}
