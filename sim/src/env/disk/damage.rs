//! Media damage: bit flips, lost writes, truncation and lost files. Unlike a power cut, it destroys synced data.

use std::sync::Arc;

use rand::RngExt;

use super::directory::{self, DirectoryNode, FileNode, Node, parent_of};
use super::{CHECKPOINT_DIR, Drive, SECTOR_BYTES};
use crate::rng::SeededRng;

impl Drive {
    /// Flips one bit in a random non-empty file whose path passes `filter`. Returns a description, or `None` if nothing
    /// was flipped.
    ///
    /// Unsynced sectors are never hit, because they are still in the page cache.
    pub fn flip(&self, filter: impl Fn(&str) -> bool, rng: &mut SeededRng) -> Option<String> {
        let (path, file) = self.choose_file(filter, rng)?;
        let (offset, bit) = file.content.lock().flip(rng)?;
        self.mark_corrupted(&file);
        Some(format!("bit {bit} of byte {offset} of {path}"))
    }

    /// Zeroes up to 16 consecutive synced sectors in a random non-empty file whose path passes `filter`. Returns a
    /// description, or `None` if no file matches.
    pub fn lose_write(&self, filter: impl Fn(&str) -> bool, rng: &mut SeededRng) -> Option<String> {
        let (path, file) = self.choose_file(filter, rng)?;
        let first = rng.random_range(0..file.content.lock().len()) / SECTOR_BYTES;
        let sectors = first..first + rng.random_range(1..=16);
        file.change(|content| content.zero_synced(sectors.clone()));
        self.mark_corrupted(&file);
        Some(format!("sectors {sectors:?} of {path}"))
    }

    /// Truncates a random non-empty file whose path passes `filter`. Returns a description, or `None` if no file
    /// matches.
    pub fn truncate(&self, filter: impl Fn(&str) -> bool, rng: &mut SeededRng) -> Option<String> {
        let (path, file) = self.choose_file(filter, rng)?;
        let before = file.content.lock().len();
        let after = match rng.random_range(0..3) {
            0 => 0,
            1 => before.saturating_sub(rng.random_range(1..=8192)),
            _ => rng.random_range(0..before),
        };
        file.change(|content| {
            content.set_len(after);
            content.sync();
        });
        self.mark_damaged();
        Some(format!("{path} truncated from {before} to {after} bytes"))
    }

    /// Removes a random non-empty file whose path passes `filter`, and returns its path.
    pub fn remove_file(&self, filter: impl Fn(&str) -> bool, rng: &mut SeededRng) -> Option<String> {
        let (path, _) = self.choose_file(filter, rng)?;
        self.remove_tree(&path).then_some(path)
    }

    /// Removes `path` recursively. Returns whether it existed.
    pub fn remove_tree(&self, path: &str) -> bool {
        let mut state = self.0.state.lock();
        let Ok((parent, name)) = parent_of(&state.root, path) else { return false };
        if parent.lock().get(name).is_none() {
            return false;
        }
        state.damaged_in = Some(state.process);
        parent.lock().set(name, None);
        directory::sync(&parent);
        true
    }

    /// Saves a crash-consistent image of the disk, like a file system snapshot.
    pub fn save_image(&self, rng: &mut SeededRng) {
        let mut state = self.0.state.lock();
        let image = directory::copy(&state.root, Arc::default());
        directory::crash(&image, None, rng);
        state.saved_image = Some(image);
    }

    /// Replaces the disk's contents with the saved image. Returns false if there is none.
    pub fn restore_image(&self) -> bool {
        let mut state = self.0.state.lock();
        let Some(image) = state.saved_image.take() else { return false };
        state.end_process();
        state.damaged_in = Some(state.process);
        state.root = directory::copy(&image, state.used.clone());
        state.stalled_syncs.clear();
        true
    }

    /// Counts the disk as damaged from now on if the current process saw enough reads fail. A server cannot tell
    /// repeated injected errors from an unreadable sector.
    pub fn mark_damaged_if_unreadable(&self) {
        /// A server must try a read this often before it reports damage.
        const READ_ATTEMPTS: u32 = 3;

        let failed_reads = self.0.state.lock().failed_reads;
        if failed_reads >= READ_ATTEMPTS {
            self.mark_damaged();
        }
    }

    /// Whether a file of the checkpoint was corrupted in place. A start does not read all of it, so such damage can
    /// outlast any number of restarts.
    pub(super) fn has_corrupted_checkpoint(&self) -> bool {
        let corrupted = self.0.state.lock().corrupted.clone();
        let is_corrupted = |file: &Arc<FileNode>| corrupted.iter().any(|other| other.as_ptr() == Arc::as_ptr(file));
        !corrupted.is_empty()
            && self.all_files().iter().any(|(path, file)| path.starts_with(CHECKPOINT_DIR) && is_corrupted(file))
    }

    fn mark_corrupted(&self, file: &Arc<FileNode>) {
        self.0.state.lock().corrupted.push(Arc::downgrade(file));
        self.mark_damaged();
    }

    fn mark_damaged(&self) {
        let mut state = self.0.state.lock();
        state.damaged_in = Some(state.process);
    }

    /// The paths of all files.
    pub fn files(&self) -> Vec<String> {
        self.all_files().into_iter().map(|(path, _)| path).collect()
    }

    /// The total length of the files whose path passes `filter`, in bytes.
    pub fn file_bytes(&self, filter: impl Fn(&str) -> bool) -> u64 {
        self.all_files().iter().filter(|(path, _)| filter(path)).map(|(_, file)| file.content.lock().len()).sum()
    }

    fn all_files(&self) -> Vec<(String, Arc<FileNode>)> {
        let mut files = Vec::new();
        collect("", &self.0.state.lock().root, &mut files);
        files
    }

    fn choose_file(&self, filter: impl Fn(&str) -> bool, rng: &mut SeededRng) -> Option<(String, Arc<FileNode>)> {
        let mut files = self.all_files();
        files.retain(|(path, file)| filter(path) && file.content.lock().len() > 0);
        (!files.is_empty()).then(|| files.swap_remove(rng.random_range(0..files.len())))
    }
}

fn collect(prefix: &str, directory: &DirectoryNode, files: &mut Vec<(String, Arc<FileNode>)>) {
    let directory = directory.lock();
    for name in directory.names() {
        let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}/{name}") };
        match directory.get(&name) {
            Some(Node::File(file)) => files.push((path, file)),
            Some(Node::Directory(below)) => collect(&path, &below, files),
            None => {}
        }
    }
}
