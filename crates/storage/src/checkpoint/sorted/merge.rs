//! Merges levels, to bound their number and to free the space of removed and expired values.
//!
//! A merge proceeds in key order, one file at a time. Each step is a commit after which the tree is complete, and the
//! input files that it has passed are removed. So a merge needs room for about one file per level, delays a flush by one
//! step at most, and continues after a restart. It never changes the value of a key.

use std::collections::BTreeSet;

use restante_runtime as runtime;
use restante_runtime::Probe;

use super::cursor::Cursor;
use super::reader::{BlockReader, Caching};
use super::tree::{Level, SortedFile, Tree, TreeKind};
use super::writer::LevelWriter;
use crate::checkpoint::error::StorageError;
use crate::checkpoint::files::NewFiles;

/// A step reads at most about this multiple of what it may write.
const READ_FACTOR: u64 = 4;
/// A level or a tree below this fraction of the file size is too small for the cost of a merge to matter.
const SMALL_DIVISOR: u64 = 8;
/// Merging an entry costs about as much as passing over this many in a scan.
const SKIPS_PER_ENTRY: u64 = 2;

/// What decides whether a merge is due.
#[derive(Debug, Clone, Copy)]
pub struct Policy<'a> {
    pub kind: TreeKind,
    /// See [`CheckpointSettings::sorted_file_bytes`](crate::CheckpointSettings::sorted_file_bytes).
    pub file_bytes: u64,
    /// The free space that compaction may use, in bytes.
    pub room: u64,
    /// The numbers of the files that stay on disk for a snapshot reader.
    pub exported: &'a BTreeSet<u64>,
    /// See [`BlockReader::skipped`].
    pub skipped: u64,
}

impl Policy<'_> {
    /// Levels are merged once together they are this many times as large as the largest of them. A backlog is mostly
    /// payloads that are soon read and removed, so it is rewritten less often than the trees in which keys are looked up.
    fn fanout(self) -> u64 {
        if self.kind == TreeKind::Backlog { 16 } else { 4 }
    }

    /// Whether the tree's removed and expired values take enough space, or enough of the scans' time, to merge all of its
    /// levels.
    pub fn is_wasteful(self, tree: &Tree) -> bool {
        let dead: u64 = tree.files().map(|file| file.tombstones + expired_values(tree, file)).sum();
        let values: u64 = tree.files().map(|file| file.values).sum();
        let is_small = tree.levels.iter().map(Level::bytes).sum::<u64>() <= self.file_bytes / SMALL_DIVISOR;
        // The other rows are also overwritten, so one tombstone can hide several values.
        let divisor = if self.kind == TreeKind::Other { 4 } else { 2 };
        dead > 0 && (is_small || dead >= values / divisor || self.skipped >= SKIPS_PER_ENTRY * values)
    }

    /// The most by which a merge of `levels` can grow the files at any time, in bytes. An input file is removed only when
    /// the merge has passed its last key, and an exported one not even then.
    fn space_needed(self, levels: &[Level]) -> u64 {
        let held = |level: &Level| {
            let exported = level.files.iter().filter(|file| self.exported.contains(&file.footer.file));
            exported.map(|file| file.bytes()).sum::<u64>() + level.files.iter().map(|it| it.bytes()).max().unwrap_or(0)
        };
        (levels.iter().map(held).sum::<u64>() + self.file_bytes).min(levels.iter().map(Level::bytes).sum())
    }

    /// Whether a merge of `levels` may start. Most of the room is left to the flushes that free space, and to the WAL.
    fn fits(self, levels: &[Level]) -> bool {
        self.space_needed(levels) <= self.room / 3
    }

    /// The position of the first of the newest levels that are due for a merge by their size, and fit.
    fn first_of_similar(self, levels: &[Level]) -> Option<usize> {
        let mut largest = 0;
        let mut total = 0;
        let mut first = None;
        for (position, level) in levels.iter().enumerate().rev() {
            let bytes = level.bytes().max(self.file_bytes.div_ceil(SMALL_DIVISOR));
            largest = largest.max(bytes);
            total += bytes;
            if total >= largest * self.fanout() && self.fits(&levels[position..]) {
                first = Some(position);
            }
        }
        first
    }

    /// Returns the position of the level that the next step adds to, after starting a merge if one is due. The newest
    /// merge is the smallest, and goes first. One that no longer fits is abandoned.
    pub fn choose(self, tree: &mut Tree) -> Option<usize> {
        let inputs = |position: usize| &tree.levels[position + 1..][..tree.levels[position].inputs];
        if (0..tree.levels.len()).any(|position| self.space_needed(inputs(position)) > self.room / 2) {
            abandon_merges(tree);
        }
        let running = tree.levels.iter().rposition(|level| level.inputs > 0);
        let first_free = running.map_or(0, |position| position + tree.levels[position].inputs + 1);
        let first = if tree.levels.first()?.inputs == 0 && self.is_wasteful(tree) && self.fits(&tree.levels) {
            abandon_merges(tree);
            0
        } else {
            match self.first_of_similar(tree.levels.get(first_free..)?) {
                Some(first) => first_free + first,
                None => return running,
            }
        };
        tree.levels.insert(first, Level { inputs: tree.levels.len() - first, ..Level::default() });
        Some(first)
    }
}

/// Makes the outputs and inputs of unfinished merges ordinary levels, so that a new merge can include newer tombstones.
fn abandon_merges(tree: &mut Tree) {
    tree.levels.iter_mut().for_each(|level| level.inputs = 0);
    tree.remove_empty_levels();
}

/// Estimates how many values of `file` have expired.
pub(super) fn expired_values(tree: &Tree, file: &SortedFile) -> u64 {
    let Some((oldest, newest)) = file.stored else { return 0 };
    let span = u128::from(newest.0.saturating_sub(oldest.0)) + 1;
    let passed = u128::from(tree.expired_before.0.saturating_sub(oldest.0)).min(span);
    (u128::from(file.values) * passed).div_ceil(span) as u64
}

/// Continues the merge into the level at `output`, until it has written about one file.
pub fn step(
    reader: &BlockReader,
    new: &mut NewFiles,
    (kind, tree): (TreeKind, &mut Tree),
    output: usize,
) -> Result<(), StorageError> {
    let max_bytes = new.settings().sorted_file_bytes;
    let inputs = output + 1..output + 1 + tree.levels[output].inputs;
    let older = &tree.levels[..output];
    let levels = &tree.levels[inputs.clone()];
    let mut cursor = Cursor::open(reader, levels, &[], Caching::Bypass, |_| Ok(true))?;
    let mut writer = LevelWriter::new(kind);
    let mut read = 0;
    // A tombstone stands for a value of about this size, which the cursor reads and passes over.
    let entries: u64 = tree.files().map(|file| file.values + file.tombstones).sum();
    let entry_bytes = tree.files().map(|file| file.bytes()).sum::<u64>() / entries.max(1);
    while let Some((key, value)) = cursor.entry()
        && (read == 0 || (writer.bytes() < max_bytes && read < READ_FACTOR * max_bytes))
    {
        read += key.len() as u64 + value.map_or(entry_bytes, |value| value.len() as u64);
        match value {
            None if older.iter().any(|level| level.file_with(key).is_some()) => {
                runtime::probe(Probe::TombstoneKeptForOlderLevel);
                writer.add(new, key, None)?;
            }
            _ => tree.live(value).map_or(Ok(()), |value| writer.add(new, key, Some([value, &[]])))?,
        }
        cursor.advance(reader, levels)?;
    }
    let next = cursor.entry().map(|(key, _)| key);
    if next.is_some() {
        runtime::probe(Probe::MergeContinued);
    }
    for level in &mut tree.levels[inputs] {
        level.files.drain(..next.map_or(level.files.len(), |next| level.position_of(next)));
        level.start = next.unwrap_or_default().max(&level.start).to_vec();
    }
    tree.levels[output].files.extend(writer.finish(new)?);
    tree.remove_empty_levels();
    Ok(())
}
