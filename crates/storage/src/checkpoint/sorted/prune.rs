//! Frees the dead entries of one file at a time, for a disk that is too full for a [merge](super::merge).
//!
//! A file is replaced with a copy of its live entries, in the same level. That needs room for the copy only, and none if
//! nothing is live. Nothing records which files have dead entries, so a **sweep** reads all that may have some, oldest
//! first. Values thus go before the tombstones that hide them.

use std::slice;
use std::sync::Arc;

use super::block::{Block, BlockBuilder};
use super::cursor::Cursor;
use super::merge::{Policy, expired_values};
use super::reader::{BlockReader, Caching};
use super::tree::{Level, SortedFile, Tree, TreeKind};
use super::writer::LevelWriter;
use crate::checkpoint::error::StorageError;
use crate::checkpoint::files::NewFiles;

/// A file is worth copying if at least this fraction of it is dead.
const DEAD_DIVISOR: u64 = 8;

/// The progress of the sweep through one tree.
#[derive(Debug, Default)]
pub struct Sweep {
    /// The tree, the room in bytes and the number of exported files when the sweep began.
    began: Option<(Tree, u64, usize)>,
    /// The lowest number of a file that the sweep has yet to read.
    next: u64,
}

impl Sweep {
    /// Returns the next file to read, as the positions of its level and of the file. A finished sweep is repeated only if
    /// it could end differently.
    pub fn next(&mut self, tree: &Tree, policy: Policy<'_>) -> Option<(usize, usize)> {
        let first_from = |number: u64| {
            let levels = tree.levels.iter().enumerate();
            let files = levels.flat_map(|(at, level)| level.files.iter().enumerate().map(move |it| (at, it.0, it.1)));
            let due = files.filter(|(at, _, file)| file.footer.file >= number && may_have_dead(tree, *at, file));
            due.min_by_key(|(.., file)| file.footer.file)
        };
        let mut found = self.began.as_ref().and_then(|_| first_from(self.next));
        let is_unchanged = |(before, room, exported): &(Tree, u64, usize)| {
            before == tree && room.abs_diff(policy.room) <= room / 4 && *exported == policy.exported.len()
        };
        if found.is_none() && !self.began.as_ref().is_some_and(is_unchanged) {
            self.began = Some((tree.clone(), policy.room, policy.exported.len()));
            found = first_from(0);
        }
        let (level, position, file) = found?;
        self.next = file.footer.file + 1;
        Some((level, position))
    }
}

/// The files with tombstones that are newer than `file`, which is in the level at `level`, and overlap it.
fn hiding<'a>(tree: &'a Tree, level: usize, file: &'a SortedFile) -> impl Iterator<Item = Level> + 'a {
    tree.levels[level + 1..].iter().filter_map(|newer| {
        let files = newer.files_within(&file.first_key, &file.last_key).filter(|file| file.tombstones > 0);
        let files: Vec<_> = files.cloned().collect();
        (!files.is_empty()).then(|| Level { files, start: newer.start.clone(), inputs: 0 })
    })
}

fn may_have_dead(tree: &Tree, level: usize, file: &SortedFile) -> bool {
    file.tombstones + expired_values(tree, file) > 0
        || file.first_key < tree.levels[level].start
        || hiding(tree, level, file).next().is_some()
}

/// The live entries of a file that is to be replaced.
#[derive(Debug)]
pub struct Pruned {
    level: usize,
    position: usize,
    live: Option<Block>,
}

impl Pruned {
    /// Reads the file at `position` of a level. Returns `None` unless its copy is worth writing and fits.
    pub fn read(
        reader: &BlockReader,
        tree: &Tree,
        (level, position): (usize, usize),
        policy: Policy<'_>,
    ) -> Result<Option<Self>, StorageError> {
        let file = &tree.levels[level].files[position];
        let newer = Vec::from_iter(hiding(tree, level, file));
        let only = Level::of(vec![Arc::clone(file)]);
        let mut cursor = Cursor::open(reader, slice::from_ref(&only), &[], Caching::Bypass, |_| Ok(true))?;
        let mut live = BlockBuilder::default();
        let mut dead_bytes = 0;
        while let Some((key, value)) = cursor.entry() {
            let is_in = |levels| reader.newest_entry(policy.kind, levels, key).map(|found| found.is_some());
            let is_live = key >= &tree.levels[level].start[..]
                && !is_in(&newer)?
                && if value.is_some() { tree.live(value).is_some() } else { is_in(&tree.levels[..level])? };
            if is_live {
                live.add(key, value.map(|value| [value, &[]]));
            } else {
                dead_bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
            }
            cursor.advance(reader, slice::from_ref(&only))?;
        }
        // On a large disk, tombstones would fill the room long before a fixed share of the files is dead.
        let tree_bytes: u64 = tree.levels.iter().map(Level::bytes).sum();
        let divisor = DEAD_DIVISOR.max(tree_bytes / policy.room.max(1));
        let live_bytes = live.bytes().len() as u64;
        let is_due = dead_bytes > 0
            && dead_bytes >= (dead_bytes + live_bytes) / divisor
            && live_bytes <= policy.room
            && (live_bytes == 0 || !policy.exported.contains(&file.footer.file));
        Ok(is_due.then(|| Self { level, position, live: Block::decode(live.into_bytes()) }))
    }

    /// Writes the copy, and puts it in the place of the file.
    pub fn write(self, new: &mut NewFiles, kind: TreeKind, tree: &mut Tree) -> Result<(), StorageError> {
        let mut writer = LevelWriter::new(kind);
        for (key, value) in self.live.iter().flat_map(|block| (0..block.len()).map(|index| block.entry(index))) {
            writer.add(new, key, value.map(|value| [value, &[]]))?;
        }
        tree.levels[self.level].files.splice(self.position..=self.position, writer.finish(new)?);
        tree.remove_empty_levels();
        Ok(())
    }
}
